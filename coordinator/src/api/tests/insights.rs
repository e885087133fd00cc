//! Pipeline histories, comparisons, search and delivery metrics, through the API and the pages.

use oast_proto::v1;
use tonic::{Code, Status};

use super::group::{PIPELINE, publish, publish_pipeline};
use super::{ADMIN, FLEET, Member, http};
use crate::web::tests::{form_of, sign_in};

/// The pipeline of [`PIPELINE`] with an input and without its rollout, so that its runs end.
fn pipeline_without_rollout() -> String {
    let (file, _) = PIPELINE.split_once("rollout:").unwrap();
    file.replace("candidate", "stable") + "inputs:\n  flavor: { default: plain }\n"
}

async fn history_of(member: &Member, branch: &str) -> v1::PipelineHistory {
    let request = v1::GetPipelineHistoryRequest {
        pipeline: "web".into(),
        branch: branch.into(),
        ..v1::GetPipelineHistoryRequest::default()
    };
    let history = member.insights(ADMIN).get_pipeline_history(request).await;
    history.unwrap().into_inner()
}

async fn search_as(member: &Member, token: &str, query: &str) -> v1::SearchResults {
    let query = query.to_owned();
    let mut client = member.insights(token);
    let results = client.search(v1::SearchRequest { query }).await;
    results.unwrap().into_inner()
}

async fn compare(member: &Member, names: [&str; 3]) -> Result<v1::ReleaseComparison, Status> {
    let [from, to, fleet] = names.map(str::to_owned);
    let request = v1::CompareReleasesRequest { from, to, fleet };
    let comparison = member.insights(ADMIN).compare_releases(request).await?;
    Ok(comparison.into_inner())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_history_has_the_finished_builds_of_its_branch_and_those_that_still_roll_out() {
    let member = Member::with_two_teams().await;
    member.apply(FLEET).await.unwrap();
    let finished = publish_pipeline(&member, 'a', b"one", &pipeline_without_rollout()).await;
    let history = history_of(&member, "").await;
    assert_eq!(history.inputs[0].default_value.as_deref(), Some("plain"));
    let rolling_out = publish(&member, 'b', b"two").await;
    // This run has not been built.
    member.see('c').await;
    let history = history_of(&member, "").await;
    let runs = history.runs.iter().filter_map(|timed| timed.run.as_ref());
    let ids: Vec<&String> = runs.map(|run| &run.id).collect();
    assert_eq!(ids, [&rolling_out, &finished]);
    assert!(history.runnable && history.branch == "main");
    let other = history_of(&member, "gone").await;
    assert!(other.runs.is_empty() && !other.runnable);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_run_button_starts_one_run_with_its_inputs_and_needs_an_operator() {
    let member = Member::with_two_teams().await;
    publish_pipeline(&member, 'a', b"one", &pipeline_without_rollout()).await;
    let viewer = member.token("viewer", "viewer", "payments").await;
    let operator = member.token("operator", "operator", "payments").await;
    let fields = "team=payments&repository=web&branch=main&seq=1&input.flavor=mint";
    for (token, expected) in [(viewer, 403), (operator, 303)] {
        let cookie = sign_in(&member, &token).await;
        let headers = [("cookie", cookie.as_str())];
        let (_, page) = http(&member, "GET", "/pipelines/payments/web", &headers, "").await;
        assert_eq!(page.contains("input.flavor"), expected == 303, "{page}");
        let own = form_of(&cookie);
        for (form, expected) in [("other", 403), (&*own, expected), (&*own, expected)] {
            let body = format!("form={form}&{fields}");
            let (code, page) = http(&member, "POST", "/act/run", &headers, &body).await;
            assert_eq!(code, expected, "{page}");
        }
    }
    let view = member.farm.read().await.unwrap();
    let runs = view.runs().iter();
    let flavors: Vec<&str> = runs.map(|(_, run)| &*run.inputs["flavor"]).collect();
    assert_eq!(flavors, ["mint"]);
    let path = format!("/runs/{}", view.runs().keys().next().unwrap());
    let (_, page) = http(&member, "GET", &path, &[], "").await;
    assert!(page.contains("flavor=mint"), "{page}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_comparison_shows_what_it_can_and_explains_the_rest() {
    let member = Member::with_two_teams().await;
    let file = pipeline_without_rollout();
    publish_pipeline(&member, 'a', b"one", &file).await;
    publish_pipeline(&member, 'b', b"two", &file).await;
    member.apply(FLEET).await.unwrap();
    let found = compare(&member, ["web:1", "web@stable", ""]).await.unwrap();
    assert_eq!(found.to.unwrap().version, "web:2");
    assert_eq!(found.commits.unwrap().added[0].id, "b".repeat(40));
    assert!(found.settings_note.contains("no fleet was named"));
    assert_eq!((found.package_count, &*found.packages_note), (0, ""));
    // These versions name layers that the store does not have.
    assert!(found.files_note.starts_with("Files were not compared"));
    let found = compare(&member, ["web:1", "web:2+7", "web-prod"]).await;
    assert!(found.unwrap().settings_note.contains("that revision"));
    for (names, code) in [
        (["web:1", "web:2+7", ""], Code::InvalidArgument),
        (["web:1", "web:9", ""], Code::NotFound),
        (["web-prod", "web:2", ""], Code::FailedPrecondition),
    ] {
        assert_eq!(compare(&member, names).await.unwrap_err().code(), code);
    }
    let (code, page) = http(&member, "GET", "/compare?from=web:1&to=web:2", &[], "").await;
    assert!(code == 200 && page.contains("bbbbbbbb"), "{page}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_search_follows_a_commit_to_its_fleets_and_finds_nothing_of_other_teams() {
    let member = Member::with_two_teams().await;
    member.apply(FLEET).await.unwrap();
    let run = publish(&member, 'a', b"one").await;
    let names = |results: &v1::SearchResults| -> Vec<String> {
        let hits = results.hits.iter();
        hits.map(|hit| format!("{} {}", hit.kind, hit.name))
            .collect()
    };
    let found = search_as(&member, ADMIN, " AAAAAAA ").await;
    assert_eq!(
        names(&found),
        [format!("run {run}"), "version web:1".into()]
    );
    let deployment = &found.deployments[0];
    assert_eq!(
        [&*deployment.fleet, &*deployment.state],
        ["web-prod", "deploying"]
    );
    assert_eq!(
        names(&search_as(&member, ADMIN, "web").await),
        ["fleet web-prod", "pipeline web", "image web"]
    );
    let release = search_as(&member, ADMIN, "web:1+1").await;
    assert_eq!(names(&release), ["version web:1"]);
    let missing = search_as(&member, ADMIN, "web:9+1").await;
    assert!(
        missing.hits.is_empty() && missing.warnings.is_empty(),
        "{missing:?}"
    );
    let other = member.token("other", "admin", "ads").await;
    for query in ["aaaaaaa", run.as_str(), "web:1", "web", "payments/web"] {
        assert!(!search_as(&member, ADMIN, query).await.hits.is_empty());
        let found = search_as(&member, &other, query).await;
        let counts = [
            found.hits.len(),
            found.deployments.len(),
            found.packages.len(),
        ];
        assert_eq!(counts, [0; 3], "{query}");
    }
    let (_, page) = http(&member, "GET", "/search?q=aaaaaaa", &[], "").await;
    assert!(page.contains("being deployed"), "{page}");
}

#[tokio::test(flavor = "multi_thread")]
async fn delivery_metrics_cover_the_callers_fleets_for_at_most_a_year() {
    let member = Member::with_two_teams().await;
    member.apply(FLEET).await.unwrap();
    publish(&member, 'a', b"one").await;
    let other = member.token("other", "admin", "ads").await;
    let request = |days| v1::GetDeliveryMetricsRequest {
        days,
        ..v1::GetDeliveryMetricsRequest::default()
    };
    for (token, fleets) in [(ADMIN, 1), (other.as_str(), 0)] {
        let metrics = member
            .insights(token)
            .get_delivery_metrics(request(0))
            .await;
        let metrics = metrics.unwrap().into_inner();
        assert_eq!((metrics.days, metrics.fleets.len()), (30, fleets));
        // The rollout has not ended.
        assert!(metrics.fleets.iter().all(|fleet| fleet.changes == 0));
    }
    let refused = member
        .insights(ADMIN)
        .get_delivery_metrics(request(366))
        .await;
    assert_eq!(refused.unwrap_err().code(), Code::InvalidArgument);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rollout_of_the_stable_release_is_not_a_deployment() {
    let member = Member::with_two_teams().await;
    member.apply(FLEET).await.unwrap();
    publish(&member, 'a', b"one").await;
    member.conclude_rollout().await;
    let again = v1::BeginRolloutRequest {
        request_id: "again".into(),
        fleet: "web-prod".into(),
        version: "web:1".into(),
        ..v1::BeginRolloutRequest::default()
    };
    member.fleets(ADMIN).begin_rollout(again).await.unwrap();
    member.conclude_rollout().await;
    let request = v1::GetDeliveryMetricsRequest::default();
    let metrics = member.insights(ADMIN).get_delivery_metrics(request).await;
    let fleet = metrics.unwrap().into_inner().fleets.remove(0);
    assert_eq!((fleet.deployments, fleet.changes), (1, 1));
}
