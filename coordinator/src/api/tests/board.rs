//! The board, the release page and the rollback dialog.

use oast_ledger::state::{Command, CommandReply};
use oast_model::commits::{CommitGraph, parse_log};
use oast_model::fleet::ObservedFleet;
use oast_proto::v1;

use super::group::{PIPELINE, finish_run_with, publish, publish_pipeline};
use super::{ADMIN, FLEET, Member, http};
use crate::web::tests::{form_of, instance, sign_in};

/// A farm with the fleet `web-prod`, and `live` after it.
async fn two_fleets() -> Member {
    let member = Member::with_two_teams().await;
    member.apply(FLEET).await.unwrap();
    let live = FLEET.replace("web-prod", "live").replace("8080", "8081");
    member.apply(&live).await.unwrap();
    member
}

async fn active_rollout(member: &Member) -> String {
    let view = member.farm.read().await.unwrap();
    view.rollouts().keys().next().unwrap().to_string()
}

async fn board(member: &Member, token: &str) -> Vec<v1::BoardService> {
    let asked = v1::GetBoardRequest::default();
    let answer = member.fleets(token).get_board(asked).await;
    answer.unwrap().into_inner().services
}

async fn page(member: &Member, cookie: &str, path: &str) -> String {
    let (code, page) = http(member, "GET", path, &[("cookie", cookie)], "").await;
    assert_eq!(code, 200, "{path}: {page}");
    page
}

async fn submit(member: &Member, cookie: &str, action: &str, fields: &str) {
    let body = format!("form={}&seq=1&{fields}", form_of(cookie));
    let path = format!("/act/{action}");
    let (code, text) = http(member, "POST", &path, &[("cookie", cookie)], &body).await;
    assert_eq!(code, 303, "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_board_orders_fleets_and_counts_the_pushes_between_them() {
    let member = two_fleets().await;
    let cookie = sign_in(&member, ADMIN).await;
    publish(&member, 'a', b"first").await;
    member.conclude_rollout().await;
    assert!(
        page(&member, &cookie, "/")
            .await
            .contains("Promote web:1 to live")
    );
    submit(&member, &cookie, "promote-version", "on=live&version=web:1").await;
    member.conclude_rollout().await;
    for (commit, disk) in [('b', b"second"), ('c', b"third!")] {
        publish(&member, commit, disk).await;
        member.conclude_rollout().await;
    }

    let services = board(&member, ADMIN).await;
    let [first, second] = &services[0].cells[..] else {
        panic!("there are two fleets: {services:?}");
    };
    assert_eq!((&*first.fleet, first.turn), ("web-prod", 1));
    assert_eq!((&*second.previous_fleet, second.turn), ("web-prod", 2));
    assert_eq!(second.commit.as_ref().unwrap().id, "a".repeat(40));
    let distance = second.distance.as_ref().unwrap();
    let ids: Vec<&str> = distance.added.iter().map(|one| &one.id[..1]).collect();
    assert_eq!((ids, distance.complete), (vec!["c", "b"], false));
    let text = page(&member, "", "/").await;
    assert!(text.contains("at least 2 commits ahead") && !text.contains("/act/"));
    let stranger = member.token("fred", "viewer", "ads").await;
    assert!(board(&member, &stranger).await.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_approval_is_one_incident_and_its_page_states_both_effects() {
    let member = two_fleets().await;
    publish(&member, 'a', b"first").await;
    member.conclude_rollout().await;
    let gated = format!("{PIPELINE}    gates: [{{ approval: {{ when: before }} }}]\n");
    publish_pipeline(&member, 'b', b"second", &gated).await;
    *member.eye.seen.lock().unwrap() = Some(ObservedFleet {
        instances: (0..3).map(|n| instance(n, "web:1", true)).collect(),
        ..ObservedFleet::default()
    });
    let id = active_rollout(&member).await;
    let home = page(&member, "", "/").await;
    assert_eq!(home.matches("0 of 1 approvals").count(), 1, "{home}");
    assert!(home.contains("Review web-prod"), "{home}");

    let path = format!("/rollouts/{id}");
    let viewer = member.token("vera", "viewer", "payments").await;
    let text = page(&member, &sign_in(&member, &viewer).await, &path).await;
    assert!(text.contains(" must approve") && !text.contains("/act/"));
    let operator = member.token("olga", "operator", "payments").await;
    let cookie = sign_in(&member, &operator).await;
    let text = page(&member, &cookie, &path).await;
    for part in [
        "Deploys web:2 to 3 instances of web-prod.",
        "blocks web:2 on web-prod.",
        "Commit bbbbbbbb",
        "/act/approve",
        "Reject web:2",
    ] {
        assert!(text.contains(part), "{part} in {text}");
    }
    submit(&member, &cookie, "approve", &format!("on={id}")).await;
    let text = page(&member, &cookie, &path).await;
    assert!(text.contains("by olga") && !text.contains("/act/approve"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_rollback_dialog_offers_five_good_releases_and_leaves_a_banner() {
    let member = two_fleets().await;
    for commit in '1'..='8' {
        publish(&member, commit, commit.to_string().as_bytes()).await;
        member.conclude_rollout().await;
    }
    let revoke = Command::RevokeVersion {
        version: "web:6".parse().unwrap(),
        reason: Some("leaked key".into()),
    };
    member.lead(revoke).await;
    let cookie = sign_in(&member, ADMIN).await;
    let text = page(&member, &cookie, "/fleets/web-prod").await;
    let choices = text.split("type=\"radio\" name=\"version\" value=\"");
    let choices: Vec<&str> = choices.skip(1).map(|rest| &rest[..5]).collect();
    assert_eq!(choices, ["web:7", "web:5", "web:4", "web:3", "web:2"]);

    let fields = "on=web-prod&version=web:5&reason=slow+checkout";
    submit(&member, &cookie, "roll-back", fields).await;
    member.conclude_rollout().await;
    let text = page(&member, "", "/fleets/web-prod").await;
    let banner = "Rolled back to web:5 by admin: slow checkout";
    assert!(text.contains(banner), "{text}");
    let home = page(&member, "", "/").await;
    assert_eq!(home.matches(banner).count(), 1, "{home}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rejected_release_says_so_in_its_reason() {
    let member = two_fleets().await;
    publish(&member, 'a', b"first").await;
    member.conclude_rollout().await;
    let gated = format!("{PIPELINE}    gates: [{{ approval: {{ when: before }} }}]\n");
    publish_pipeline(&member, 'b', b"second", &gated).await;
    let id = active_rollout(&member).await;
    let (cookie, path) = (sign_in(&member, ADMIN).await, format!("/rollouts/{id}"));
    let text = page(&member, &cookie, &path).await;
    assert!(
        text.contains("name=\"decision\" value=\"reject\""),
        "{text}"
    );
    let fields = format!("on={id}&decision=reject&reason=typo");
    submit(&member, &cookie, "abort-rollout", &fields).await;
    let text = page(&member, &cookie, &path).await;
    assert!(text.contains("release rejected: typo"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_promote_dialog_warns_of_a_version_that_the_fleet_rolled_back() {
    let member = two_fleets().await;
    let cookie = sign_in(&member, ADMIN).await;
    for (commit, version) in [('a', "web:1"), ('b', "web:2")] {
        publish(&member, commit, version.as_bytes()).await;
        member.conclude_rollout().await;
        assert!(!page(&member, &cookie, "/").await.contains("was rejected"));
        let fields = format!("on=live&version={version}");
        submit(&member, &cookie, "promote-version", &fields).await;
        member.conclude_rollout().await;
    }
    submit(
        &member,
        &cookie,
        "roll-back",
        "on=live&version=web:1&reason=slow",
    )
    .await;
    member.conclude_rollout().await;
    let text = page(&member, &cookie, "/").await;
    let warning = "web:2 was rejected or rolled back on live before.";
    assert!(text.contains(warning), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_commits_between_two_fleets_include_those_of_a_former_url() {
    let member = two_fleets().await;
    let cookie = sign_in(&member, ADMIN).await;
    let [a, b, c] = ["a", "b", "c"].map(|digit| digit.repeat(40));
    let graph = CommitGraph::of(&parse_log(&format!(
        "{c} {b}\0ann\n{b} {a}\0ann\n{a} \0ann"
    )));
    for commit in ['a', 'b', 'c'] {
        if commit == 'c' {
            let mut spec = member
                .farm
                .view()
                .repositories()
                .get("web")
                .unwrap()
                .spec
                .clone();
            spec.url = "https://example.com/moved.git".parse().unwrap();
            let resource = Box::new(oast_model::resource::Resource::Repository(spec));
            member
                .lead(Command::ApplyResource {
                    resource,
                    expected: None,
                })
                .await;
        }
        let CommandReply::Run(run) = member.see(commit).await else {
            panic!("a run begins");
        };
        let run = run.to_string();
        finish_run_with(&member, &run, run.as_bytes(), PIPELINE, Some(graph.clone())).await;
        member.conclude_rollout().await;
        if commit == 'a' {
            submit(&member, &cookie, "promote-version", "on=live&version=web:1").await;
            member.conclude_rollout().await;
        }
    }
    let services = board(&member, ADMIN).await;
    let distance = services[0].cells[1].distance.as_ref().unwrap();
    let ids: Vec<&String> = distance.added.iter().map(|one| &one.id).collect();
    assert_eq!((ids, distance.complete), (vec![&c, &b], true));
}
