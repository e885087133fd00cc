//! The same table for HTTP routes that change something or transfer data.

use oast_proto::v1;

use super::table;
use crate::api::tests::audited::recorded;
use crate::api::tests::hosted::repository;
use crate::api::tests::{ADMIN, http};
use crate::web::tests::{action_names, form_of, sign_in};

fn letter(code: u16) -> char {
    match code {
        401 => '-',
        403 => 'd',
        404 => 'n',
        _ => 'y',
    }
}

/// Read-only callers cannot push.
#[tokio::test(flavor = "multi_thread")]
async fn git_fetch_and_push_follow_the_role_of_the_token() {
    const BATCH: &str = "{\"operation\": \"download\", \"objects\": []}";
    // The SHA-256 of `abc`.
    const OBJECT: &str =
        "info/lfs/objects/ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
    let (table, _) = table().await;
    let site = repository("site", "payments", "site");
    table.member.apply(&site).await.unwrap();
    for (method, path, body, wanted) in [
        ("GET", "info/refs?service=git-upload-pack", "", "-nnyyyy"),
        ("GET", "info/refs?service=git-receive-pack", "", "-nndyyy"),
        ("POST", "git-upload-pack", "0000", "-nnyyyy"),
        ("POST", "git-receive-pack", "0000", "-nndyyy"),
        ("POST", "info/lfs/objects/batch", BATCH, "-nnyyyy"),
        ("PUT", OBJECT, "abc", "-nndyyy"),
        ("GET", OBJECT, "", "-nnyyyy"),
        // Locks are unsupported for every caller.
        ("POST", "info/lfs/locks/verify", "", "yyyyyyy"),
    ] {
        let mut found = String::new();
        for token in &table.tokens {
            let bearer = format!("Bearer {token}");
            let headers = [
                ("content-type", "application/vnd.git-lfs+json"),
                ("authorization", bearer.as_str()),
            ];
            let headers = &headers[..if token.is_empty() { 1 } else { 2 }];
            let path = format!("/git/site.git/{path}");
            let (code, _) = http(&table.member, method, &path, headers, body).await;
            found.push(letter(code));
        }
        assert_eq!(found, wanted, "{method} {path}");
    }
}

/// The callers are those of the other tables, without the worker and the two administrators: the
/// operator's action may remove the object.
#[tokio::test(flavor = "multi_thread")]
async fn every_page_action_needs_an_operator_of_the_team_and_denials_are_audited() {
    let (table, run) = table().await;
    let member = &table.member;
    let fleet = "web-prod".to_owned();
    let get = v1::GetFleetRequest {
        fleet: fleet.clone(),
    };
    let shown = member.fleets(ADMIN).get_fleet(get).await.unwrap();
    let rollout = shown.into_inner().active_rollout;
    let mut cookies = vec![String::new()];
    for token in &table.tokens[2..5] {
        cookies.push(sign_in(member, token).await);
    }
    let mut actions = action_names();
    actions.sort_by_key(|action| *action == "abort-rollout");
    for action in actions {
        let on = match action {
            "permit-run" | "cancel-run" | "retry-run" => &run,
            "abort-rollout" | "pause" | "resume" | "skip_hook" | "promote" | "approve" => &rollout,
            "roll-back" | "promote-version" | "restart" | "freeze" | "thaw" => &fleet,
            _ => panic!("{action} has no row"),
        };
        let mut found = String::new();
        for cookie in &cookies {
            let headers = [("cookie", cookie.as_str()), ("x-forwarded-for", "10.0.0.9")];
            let version = if action == "promote-version" {
                "web:1"
            } else {
                ""
            };
            let body = format!("form={}&seq=1&on={on}&version={version}", form_of(cookie));
            let (code, _) = http(member, "POST", &format!("/act/{action}"), &headers, &body).await;
            found.push(letter(code));
        }
        assert_eq!(found, "-ndy", "{action}");
    }
    for who in ["other", "viewer"] {
        let record = recorded(member, who, "pressed freeze on").await;
        assert_eq!([record.object, record.team], ["fleet web-prod", "payments"]);
        assert!(record.refused.contains("it needs the role"));
    }
}
