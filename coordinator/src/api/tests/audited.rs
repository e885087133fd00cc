//! The audit log as administrators read it.

use oast_attest::dsse::DsseEnvelope;
use oast_daemon::clock::{Clock as _, SystemClock};
use oast_ledger::state::Command;
use oast_model::audit::{AuditRecord, ChainVerifier};
use oast_proto::v1;

use super::{ADMIN, FLEET, Member, PATIENCE, http};

pub(super) async fn records(member: &Member) -> Vec<v1::AuditRecord> {
    let asked = v1::ListAuditRequest {
        after: Some(0),
        page_size: 500,
        ..v1::ListAuditRequest::default()
    };
    let listed = member.operator(ADMIN).list_audit(asked).await.unwrap();
    listed.into_inner().changes
}

/// Waits for the first record of this actor and action.
pub(super) async fn recorded(member: &Member, who: &str, what: &str) -> v1::AuditRecord {
    let end = SystemClock.monotonic() + PATIENCE;
    loop {
        let found = records(member).await;
        let mut all = found.iter();
        if let Some(record) = all.find(|record| record.who == who && record.what == what) {
            return record.clone();
        }
        assert!(SystemClock.monotonic() < end, "{who} {what}: {found:#?}");
        SystemClock
            .sleep(std::time::Duration::from_millis(50))
            .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_and_refusals_are_recorded_in_one_chain() {
    let member = Member::start().await;
    for to in 1..=3 {
        member.lead(Command::RaiseVersion { to }).await;
    }
    member.secret("npm", b"value").await;
    let viewer = member.token("eve", "viewer", "payments").await;
    let set = v1::SetSecretRequest {
        team: "payments".into(),
        name: "npm".into(),
        value: b"hers".to_vec().into(),
        ..v1::SetSecretRequest::default()
    };
    for _ in 0..3 {
        let refused = member.resources(&viewer).set_secret(set.clone()).await;
        refused.expect_err("she only looks");
    }
    let end = SystemClock.monotonic() + PATIENCE;
    let found = loop {
        let found = records(&member).await;
        if found.iter().any(|record| record.who == "eve") {
            break found;
        }
        assert!(SystemClock.monotonic() < end, "{found:?}");
        SystemClock
            .sleep(std::time::Duration::from_millis(50))
            .await;
    };
    let eve = found.iter().find(|record| record.who == "eve").unwrap();
    assert_eq!(eve.what, "called Resources.SetSecret");
    assert_eq!(eve.object, "secret npm");
    assert!(eve.refused.contains("needs the role admin"), "{eve:?}");
    let objects: Vec<&str> = found.iter().map(|record| record.object.as_str()).collect();
    assert!(objects.contains(&"secret npm"), "{objects:?}");
    let mut chain = ChainVerifier::default();
    for record in &found {
        assert!(!record.record.contains("value"), "no value is recorded");
        let record: AuditRecord = serde_json::from_str(&record.record).unwrap();
        chain.follow(&record, None).unwrap();
    }
    assert_eq!(chain.last, found.len() as u64);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_to_another_teams_object_is_recorded_for_its_owner() {
    let member = Member::with_two_teams().await;
    member.apply(FLEET).await.unwrap();
    let eve = member.token("eve", "admin", "ads").await;
    for name in ["missing", "web-prod"] {
        let delete = v1::DeleteResourceRequest {
            kind: "Fleet".into(),
            name: name.into(),
            ..v1::DeleteResourceRequest::default()
        };
        let answer = member.resources(&eve).delete_resource(delete).await;
        assert_eq!(answer.unwrap_err().code(), tonic::Code::NotFound);
    }
    let submissions = vec![v1::SubmitRunRequest {
        request_id: "1".into(),
        team: "payments".into(),
        tree: member.tree("x"),
        ..v1::SubmitRunRequest::default()
    }];
    let batch = v1::SubmitRunsRequest { submissions };
    member.runs(&eve).batch_submit_runs(batch).await.unwrap();

    let hidden = recorded(&member, "eve", "called Resources.DeleteResource").await;
    assert_eq!([hidden.object, hidden.team], ["fleet web-prod", "payments"]);
    let denied = recorded(&member, "eve", "submitted a run").await;
    assert_eq!(denied.object, "team payments");
    assert!(denied.refused.contains("role operator there"), "{denied:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn actions_without_a_ledger_command_are_recorded() {
    let member = Member::with_two_teams().await;
    let mut admin = member.operator(ADMIN);
    let save = v1::SaveSnapshotRequest::default();
    admin.save_snapshot(save).await.unwrap();
    // A learner of the in-memory network, which never starts.
    let add = v1::AddLearnersRequest {
        request_id: "add".into(),
        addresses: vec!["learner.invalid:7444".into()],
    };
    admin.add_learners(add).await.unwrap();
    let bo = member.token("bo", "viewer", "ads").await;
    let mut sign_in = member.sign_in(&bo);
    sign_in.sign_out(v1::SignOutRequest {}).await.unwrap();
    let recover = v1::RecoverAdminRequest::default();
    admin.recover_admin(recover).await.unwrap_err();
    http(&member, "POST", "/sign-in", &[], "to=&token=mistyped").await;

    let recovery = "requested an administrator token for";
    for (who, what, object, is_denied) in [
        ("admin", "downloaded", "a snapshot", false),
        ("admin", "added", "learners at learner.invalid:7444", false),
        ("bo", "signed out of", "token of bo", false),
        ("anonymous", recovery, "the farm", true),
        ("anonymous", "signed in to", "the farm", true),
    ] {
        let record = recorded(&member, who, what).await;
        assert_eq!(record.object, object);
        assert_eq!(!record.refused.is_empty(), is_denied, "{record:?}");
        assert!(!record.record.contains("mistyped"), "no token is recorded");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_leader_signs_the_chain_once_per_change_with_the_farms_key() {
    let member = Member::with_two_teams().await;
    member.secret("npm", b"value").await;
    for _ in 0..2 {
        member.seal_audit_log().await;
        member.farm.read().await.unwrap();
    }
    let key = member.secrets.public_keys().await.unwrap()[0];
    let (mut chain, mut seals) = (ChainVerifier::default(), 0);
    for record in records(&member).await {
        let record: AuditRecord = serde_json::from_str(&record.record).unwrap();
        let seal = (!record.seal.is_empty()).then(|| {
            let envelope = DsseEnvelope::read(record.seal.as_bytes()).unwrap();
            serde_json::from_slice(&envelope.open(&key).unwrap()).unwrap()
        });
        seals += usize::from(seal.is_some());
        chain.follow(&record, seal.as_ref()).unwrap();
    }
    assert_eq!(seals, 1);
    assert!(chain.signed + 1 >= chain.last && chain.last > 1);
}
