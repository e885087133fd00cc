//! Revoking a layer through the API.

use oast_ledger::state::Command;
use oast_proto::v1;
use tonic::Code;

use super::keys::baked_base;
use super::{ADMIN, Member, refusal};

/// Who may, what it is called by, what is answered, and that the store says so before the answer.
#[tokio::test(flavor = "multi_thread")]
async fn a_layer_is_revoked_by_its_key_or_the_beginning_of_it() {
    let member = Member::start().await;
    for to in [1, 2] {
        member.lead(Command::RaiseVersion { to }).await;
    }
    let layer = baked_base(&member).await;
    let ask = |layer: String, reason: &str, token: &str| {
        let mut images = member.images(token);
        let request = v1::RevokeLayerRequest {
            request_id: String::new(),
            layer,
            reason: reason.to_owned(),
        };
        async move { images.revoke_layer(request).await }
    };
    let key = layer.key.to_string();
    assert_eq!(
        refusal(ask(key.clone(), "x", "").await).0,
        Code::Unauthenticated
    );
    for (named, reason, code) in [
        (key.clone(), " ", Code::InvalidArgument),
        (key[..7].to_owned(), "x", Code::InvalidArgument),
        ("not a layer at all".to_owned(), "x", Code::InvalidArgument),
        ("00000000".to_owned(), "x", Code::NotFound),
    ] {
        assert_eq!(refusal(ask(named, reason, ADMIN).await).0, code);
    }
    assert!(!member.artifacts.is_revoked(layer.manifest));

    let told = ask(key[..10].to_owned(), "it was poisoned", ADMIN).await;
    let told = told.unwrap().into_inner();
    assert_eq!(
        (told.layers, told.versions.len(), told.runs.len()),
        (1, 0, 1)
    );
    assert!(member.artifacts.is_revoked(layer.manifest));
    let view = member.farm.view();
    assert!(view.layers().is_empty() && view.revoked().contains(&layer.manifest));
    let again = ask(layer.manifest.to_string(), "again", ADMIN).await;
    assert_eq!(again.unwrap().into_inner().layers, 0);
}

/// A member whose fleet `web-prod` has an open rollout of `web:1`.
async fn rolling_out() -> Member {
    let member = Member::start().await;
    for to in 1..=3 {
        member.lead(Command::RaiseVersion { to }).await;
    }
    member.apply(super::FLEET).await.unwrap();
    super::group::publish(&member, 'a', b"disk").await;
    member
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoked_version_is_exported_only_on_explicit_request() {
    let member = rolling_out().await;
    let revoke = Command::RevokeVersion {
        version: "web:1".parse().unwrap(),
        reason: Some("leaked key".into()),
    };
    member.lead(revoke).await;
    let export = async |allow_revoked| {
        let request = v1::ExportImageRequest {
            version: "web@candidate".into(),
            format: "raw".into(),
            allow_revoked,
        };
        member.images(ADMIN).export_image(request).await.map(drop)
    };
    let refused = export(false).await.unwrap_err();
    assert!(refused.message().contains("leaked key"), "{refused}");
    let expected = (Code::FailedPrecondition, "REVOKED".into());
    assert_eq!(refusal(Err::<(), _>(refused)), expected);
    export(true).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_plan_for_a_barred_version_names_the_rollout_to_retry() {
    let member = rolling_out().await;
    let view = member.farm.read().await.unwrap();
    let rollout = *view.rollouts().keys().next().unwrap();
    let abort = Command::AbortRollout {
        rollout,
        reason: Default::default(),
        errored: false,
    };
    member.lead(abort).await;
    *member.eye.seen.lock().unwrap() = Some(oast_model::fleet::ObservedFleet::default());
    let request = v1::PlanRolloutRequest {
        fleet: "web-prod".into(),
        version: "web:1".into(),
        ..v1::PlanRolloutRequest::default()
    };
    let plan = member.fleets(ADMIN).plan_rollout(request).await.unwrap();
    let problem = plan.into_inner().problem;
    assert!(
        problem.contains(&format!("`oast rollout retry {rollout}`")),
        "{problem}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rollback_during_a_rollout_returns_to_the_stable_version_at_every_cluster_version() {
    for version in [3, 4] {
        let member = rolling_out().await;
        member.conclude_rollout().await;
        super::group::publish(&member, 'b', b"second disk").await;
        if version == 4 {
            member.lead(Command::RaiseVersion { to: 4 }).await;
        }
        let request = v1::BeginRolloutRequest {
            fleet: "web-prod".into(),
            reason: "checkout errors".into(),
            ..v1::BeginRolloutRequest::default()
        };
        let fleet = member.fleets(ADMIN).begin_rollout(request).await.unwrap();
        let fleet = fleet.into_inner();
        assert_eq!([fleet.target, fleet.previous_good], ["web:1", "web:1"]);
        let request = v1::GetRolloutRequest {
            rollout: fleet.active_rollout,
        };
        let rollout = member.fleets(ADMIN).get_rollout(request).await.unwrap();
        let rollout = rollout.into_inner();
        assert_eq!([rollout.to, rollout.phase], ["web:2", "rolling_back"]);
        assert!(rollout.reason.ends_with(": checkout errors"));
    }
}
