//! Statuses and offered actions, through the API and the pages.

use oast_ledger::state::{Command, CommandReply, RefLookup};
use oast_model::fleet::ObservedFleet;
use oast_model::task::{AttemptOutcome, CommitSummary};
use oast_proto::v1;

use super::group::{publish, work};
use super::{ADMIN, FLEET, Member, http};
use crate::web::tests::sign_in;

/// A farm whose fleet has an open rollout of web:1, with the ids of the run and the rollout.
async fn rolling_out() -> (Member, String, String) {
    let member = Member::with_two_teams().await;
    member.apply(FLEET).await.unwrap();
    let run = publish(&member, 'a', b"disk").await;
    let rollout = fleet(&member).await.active_rollout;
    (member, run, rollout)
}

async fn fleet(member: &Member) -> v1::Fleet {
    let fleet = "web-prod".to_owned();
    let answer = member
        .fleets(ADMIN)
        .get_fleet(v1::GetFleetRequest { fleet })
        .await;
    answer.unwrap().into_inner()
}

async fn rollout(member: &Member, token: &str, id: &str) -> v1::Rollout {
    let rollout = id.to_owned();
    let answer = member
        .fleets(token)
        .get_rollout(v1::GetRolloutRequest { rollout })
        .await;
    answer.unwrap().into_inner()
}

async fn pause(member: &Member, rollout: &str) {
    let asked = v1::SteerRolloutRequest {
        rollout: rollout.to_owned(),
        what: "pause".into(),
        reason: "wait\u{1b}[31m here".into(),
        ..v1::SteerRolloutRequest::default()
    };
    member.fleets(ADMIN).steer_rollout(asked).await.unwrap();
}

async fn page(member: &Member, cookie: &str, path: &str) -> String {
    let (code, page) = http(member, "GET", path, &[("cookie", cookie)], "").await;
    assert_eq!(code, 200, "{path}: {page}");
    page
}

async fn actions(member: &Member, cookie: &str, path: &str) -> Vec<String> {
    let page = page(member, cookie, path).await;
    let forms = page.split("action=\"/act/").skip(1);
    forms
        .map(|form| form.split('"').next().unwrap().to_owned())
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_paused_or_stalled_rollout_says_so_in_every_answer_and_page() {
    let (member, run, id) = rolling_out().await;
    *member.eye.seen.lock().unwrap() = Some(ObservedFleet {
        error: Some("connection refused".into()),
        ..ObservedFleet::default()
    });
    let stalled = rollout(&member, ADMIN, &id).await;
    assert_eq!(stalled.phase, "planned");
    assert_eq!(stalled.status.unwrap().state, "stalled");
    assert!(stalled.waiting.unwrap().text.contains("connection refused"));

    pause(&member, &id).await;
    let asked = v1::GetRunRequest { run: run.clone() };
    let shown_run = member
        .runs(ADMIN)
        .get_run(asked)
        .await
        .unwrap()
        .into_inner();
    let shown_fleet = fleet(&member).await;
    let asked = v1::ListPipelinesRequest::default();
    let listed = member.runs(ADMIN).list_pipelines(asked).await.unwrap();
    for status in [
        rollout(&member, ADMIN, &id).await.status,
        shown_fleet.status,
        shown_fleet.rollout_status,
        shown_run.status,
        listed.into_inner().pipelines.remove(0).status,
    ] {
        assert_eq!(status.unwrap().state, "paused");
    }
    let (run, id) = (format!("/runs/{run}"), format!("/rollouts/{id}"));
    for path in [
        "/",
        "/runs",
        "/rollouts",
        "/fleets",
        "/fleets/web-prod",
        &run,
        &id,
    ] {
        let page = page(&member, "", path).await;
        assert!(page.contains("</i> paused<"), "{path}: {page}");
        assert!(
            !page.contains("</i> rolling") && !page.contains('\u{1b}'),
            "{path}: {page}"
        );
    }
    assert!(page(&member, "", "/activity").await.contains("wait here"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_run_that_is_queued_behind_a_paused_rollout_is_paused() {
    let (member, _, id) = rolling_out().await;
    pause(&member, &id).await;
    let run = publish(&member, 'b', b"next disk").await;
    let shown = member.runs(ADMIN).get_run(v1::GetRunRequest { run }).await;
    assert_eq!(shown.unwrap().into_inner().status.unwrap().state, "paused");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fleet_on_a_revoked_version_needs_attention_and_its_labels_are_marked() {
    let (member, _, id) = rolling_out().await;
    pause(&member, &id).await;
    let instance = crate::web::tests::instance(0, "web:1", true);
    *member.eye.seen.lock().unwrap() = Some(ObservedFleet {
        instances: vec![instance],
        ..ObservedFleet::default()
    });
    let revoke = Command::RevokeVersion {
        version: "web:1".parse().unwrap(),
        reason: Some("leaked key".into()),
    };
    member.lead(revoke).await;
    let shown = fleet(&member).await;
    assert_eq!(shown.status.unwrap().state, "revoked");
    assert_eq!(
        (shown.revoked, shown.serving),
        (vec!["web:1".to_owned()], 1)
    );
    let overview = page(&member, "", "/").await;
    let first = overview.split("class=\"attention\"").nth(1).unwrap();
    let first = first.split("</li>").next().unwrap();
    assert!(
        first.contains("runs the revoked version web:1"),
        "{overview}"
    );
    for path in ["/fleets/web-prod", "/rollouts", "/runs", "/images"] {
        let page = page(&member, "", path).await;
        let label = "web:1</a> <span class=\"state bad\">✖ revoked";
        assert!(page.contains(label), "{path}: {page}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pages_offer_only_the_actions_that_the_ledger_accepts() {
    let (member, run, id) = rolling_out().await;
    let viewer_token = member.token("vera", "viewer", "payments").await;
    let operator_token = member.token("olga", "operator", "payments").await;
    let viewer = sign_in(&member, &viewer_token).await;
    let operator = sign_in(&member, &operator_token).await;
    let path = format!("/rollouts/{id}");
    assert_eq!(
        actions(&member, &operator, &path).await,
        ["pause", "abort-rollout"]
    );
    assert!(actions(&member, &viewer, &path).await.is_empty());
    // A run that rolls out cannot be cancelled.
    assert!(
        actions(&member, &operator, &format!("/runs/{run}"))
            .await
            .is_empty()
    );

    let freeze = Command::Freeze {
        fleet: None,
        reason: Some("holidays".into()),
    };
    member.lead(freeze).await;
    let offered = actions(&member, &operator, "/fleets/web-prod").await;
    assert!(
        !offered.contains(&"thaw".to_owned()),
        "only the farm is frozen"
    );
    let waiting = rollout(&member, &operator_token, &id)
        .await
        .waiting
        .unwrap();
    assert_eq!(waiting.way, "oast rollout unfreeze --all");
    assert!(waiting.refusal.contains("your role"), "{waiting:?}");
    assert_eq!(
        rollout(&member, ADMIN, &id).await.waiting.unwrap().refusal,
        ""
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_default_branch_needs_attention_whatever_other_branches_do() {
    let (member, _, _) = rolling_out().await;
    let CommandReply::Run(run) = member.see('b').await else {
        panic!("a run begins");
    };
    let invalid = AttemptOutcome::Failed {
        reason: "oast.yaml has 1 problem".into(),
        details: Vec::new(),
        no_file: false,
        commit: Some(CommitSummary {
            subject: "Add a cache".into(),
            author: "Ann".into(),
        }),
    };
    work(&member, &run.to_string(), invalid).await;
    let push = Command::ObserveRefs {
        repository: "web".parse().unwrap(),
        refs: [("release/1".to_owned(), "c".repeat(40))].into(),
        looked: RefLookup::default(),
        trace: None,
    };
    member.lead(push).await;
    let list = async |token: &str| {
        let asked = v1::ListPipelinesRequest::default();
        member
            .runs(token)
            .list_pipelines(asked)
            .await
            .unwrap()
            .into_inner()
            .pipelines
    };
    let [pipeline] = &list(ADMIN).await[..] else {
        panic!("there is one pipeline");
    };
    let branches = pipeline.branches.iter();
    let branches = branches.map(|one| {
        (
            one.branch.as_str(),
            one.status.as_ref().unwrap().state.as_str(),
        )
    });
    assert_eq!(
        branches.collect::<Vec<_>>(),
        [("main", "failed"), ("release/1", "source")]
    );
    assert_eq!(pipeline.status, pipeline.branches[0].status);
    assert!(
        list(&member.token("fred", "viewer", "ads").await)
            .await
            .is_empty()
    );
    let overview = page(&member, "", "/").await;
    let attention = overview.split("id=\"attention\"").nth(1).unwrap();
    let attention = attention.split("</section>").next().unwrap();
    for part in [
        "Add a cache",
        "web <span class=\"branch\">main</span>: oast.yaml has 1 problem",
    ] {
        assert!(attention.contains(part), "{part} in {attention}");
    }
}
