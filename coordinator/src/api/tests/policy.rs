//! A fleet's rollout policy through the API.

use oast_ledger::state::{Command, VERSION};
use oast_model::fleet::ObservedFleet;
use oast_proto::v1;
use tonic::Code;

use super::audited::recorded;
use super::group::publish;
use super::{ADMIN, FLEET, Member, http, refusal};
use crate::web::tests::{form_of, sign_in};

#[tokio::test(flavor = "multi_thread")]
async fn an_excluded_version_is_explained_everywhere_and_needs_an_override() {
    let member = Member::start().await;
    member.lead(Command::RaiseVersion { to: VERSION }).await;
    let policy = "  rollout: { after: { fleet: web-trial }, gates: [{ approval: {} }] }\n";
    let applied = member.apply(&format!("{FLEET}{policy}")).await.unwrap();
    assert!(applied.notes.concat().contains("web-trial"), "{applied:?}");
    let run = publish(&member, 'a', b"disk").await;
    *member.eye.seen.lock().unwrap() = Some(ObservedFleet::default());

    let asked = v1::GetRunRequest { run };
    let run = member.runs(ADMIN).get_run(asked).await.unwrap();
    let fleets = run.into_inner().fleets;
    assert_eq!(
        (&*fleets[0].fleet, &*fleets[0].result),
        ("web-prod", "failed")
    );
    assert!(fleets[0].reason.contains("`web-trial`"), "{fleets:?}");

    let plan = async |override_policy: bool| {
        let asked = v1::PlanRolloutRequest {
            fleet: "web-prod".into(),
            version: "web:1".into(),
            override_policy,
            intends_start: false,
            ..v1::PlanRolloutRequest::default()
        };
        let plan = member.fleets(ADMIN).plan_rollout(asked).await;
        plan.unwrap().into_inner()
    };
    let (bound, free) = (plan(false).await, plan(true).await);
    assert!(bound.problem.contains("excludes web:1"), "{bound:?}");
    assert!(bound.text.contains("approval"), "{}", bound.text);
    assert!(free.problem.is_empty() && !free.text.contains("approval"));

    let begin = async |token: &str, reason: &str| {
        let asked = v1::BeginRolloutRequest {
            fleet: "web-prod".into(),
            version: "web:1".into(),
            override_reason: reason.into(),
            ..v1::BeginRolloutRequest::default()
        };
        member.fleets(token).begin_rollout(asked).await
    };
    let operator = member.token("deployer", "operator", "payments").await;
    let excluded = (Code::PermissionDenied, "POLICY".to_owned());
    assert_eq!(refusal(begin(&operator, "").await), excluded);
    let asked = v1::PlanRolloutRequest {
        fleet: "web-prod".into(),
        version: "web:1".into(),
        override_policy: false,
        intends_start: true,
        ..v1::PlanRolloutRequest::default()
    };
    let planned = member.fleets(&operator).plan_rollout(asked).await;
    assert_eq!(refusal(planned), excluded);
    for (who, what) in [
        ("farm", "requested a rollout"),
        ("deployer", "called Fleets.BeginRollout"),
        ("deployer", "called Fleets.PlanRollout"),
    ] {
        let record = recorded(&member, who, what).await;
        assert_eq!(
            [record.object, record.team],
            ["fleet web-prod to web:1", "payments"]
        );
        assert!(record.refused.contains("`web-trial`"), "{}", record.refused);
    }
    let denied = refusal(begin(&operator, "outage").await);
    assert_eq!(denied.0, Code::PermissionDenied);
    let fleet = begin(ADMIN, "outage").await.unwrap().into_inner();
    assert_eq!(fleet.policy[0], "after web-trial");
    let asked = v1::GetRolloutRequest {
        rollout: fleet.active_rollout,
    };
    let rollout = member.fleets(ADMIN).get_rollout(asked).await.unwrap();
    assert_eq!(rollout.into_inner().overridden.unwrap().reason, "outage");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_page_offers_a_promotion_only_if_it_would_start_and_deleting_its_source_warns() {
    let member = Member::start().await;
    member.lead(Command::RaiseVersion { to: VERSION }).await;
    member.apply(FLEET).await.unwrap();
    let declare = async |policy: &str| {
        let live = FLEET.replace("web-prod", "live").replace("8080", "8081");
        let live = format!("{live}  rollout: {{ after: {{ fleet: web-prod }}, {policy} }}\n");
        member.apply(&live).await.unwrap().notes.concat()
    };
    let operator = member.token("deployer", "operator", "payments").await;
    let viewer = member.token("reader", "viewer", "payments").await;
    let cookie = sign_in(&member, &operator).await;
    let is_offered = async |cookie: &str| {
        let (_, page) = http(&member, "GET", "/fleets/live", &[("cookie", cookie)], "").await;
        page.contains("Promote web:1 to live")
    };
    declare("sources: {}").await;
    publish(&member, 'a', b"disk").await;
    assert!(!is_offered(&cookie).await, "it has not succeeded yet");
    member.conclude_rollout().await;

    let notes = declare("sources: { repositories: [typo] }").await;
    assert!(notes.contains("has no repository typo"), "{notes}");
    assert!(!is_offered(&cookie).await, "the policy excludes it");
    let notes = declare("sources: {}").await;
    assert!(notes.contains("which first published image web"), "{notes}");
    assert!(is_offered(&cookie).await);
    assert!(!is_offered(&sign_in(&member, &viewer).await).await);
    for (version, expected) in [("", 404), ("web:1", 303)] {
        let body = format!("form={}&seq=1&on=live&version={version}", form_of(&cookie));
        let headers = [("cookie", cookie.as_str())];
        let (code, text) = http(&member, "POST", "/act/promote-version", &headers, &body).await;
        assert_eq!(code, expected, "{text}");
    }
    let view = member.farm.read().await.unwrap();
    let (_, rollout) = view.rollouts().iter().next().unwrap();
    assert!(rollout.fleet.as_str() == "live" && !rollout.rollback);
    assert!(!is_offered(&cookie).await, "it is rolling out");

    let empty = FLEET.replace("count: 3", "count: 0");
    member.apply(&empty).await.unwrap();
    let delete = v1::DeleteResourceRequest {
        kind: "Fleet".into(),
        name: "web-prod".into(),
        ..v1::DeleteResourceRequest::default()
    };
    let deleted = member.resources(ADMIN).delete_resource(delete).await;
    let warnings = deleted.unwrap().into_inner().warnings.concat();
    assert!(
        warnings.starts_with("fleet `live` cannot accept"),
        "{warnings}"
    );
}
