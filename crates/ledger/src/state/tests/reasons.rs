//! Reasons are codes, and a user's words decide nothing.

use oast_model::reason::ReasonCode;

use super::*;
use crate::state::rollouts::rollout_start::superseded_reason;

/// Ends a queued request by revoking its version with these words. Returns the farm and the run.
fn revoke_queued(version: u32, words: &str) -> (World, Run) {
    let mut world = World::new(2);
    world.farm(Command::RaiseVersion { to: version });
    let runs = ["c1", "c2"].map(|commit| {
        world.layer = (Digest::of(commit.as_bytes()), Digest::of(commit.as_bytes()));
        let run = world.push(commit);
        while world.work() {}
        run
    });
    let command = Command::RevokeVersion {
        version: world.version(2),
        reason: Some(words.to_owned()),
    };
    let request = CommandRequest {
        principal: Principal::user("ann", TeamRole::Admin, None),
        request_id: None,
        command,
    };
    world.ledger.apply(world.now, request).result.unwrap();
    let mut history = world.ledger.drain().history.into_iter();
    let record = history
        .find(|record| record.kind == b'r' && record.id == runs[1].0)
        .unwrap();
    let record: RunRecord = oast_model::codec::decode(&record.bytes).unwrap();
    (world, record.run)
}

#[test]
fn a_users_words_do_not_turn_a_failure_into_a_superseded_run() {
    let words = "its key is superseded: fleet owners, rotate yours";
    let (world, run) = revoke_queued(VERSION, words);
    assert_eq!(superseded_reason(&world.ledger, &run), None);
    // The logs of that release must replay as they did.
    let (world, run) = revoke_queued(4, words);
    assert!(superseded_reason(&world.ledger, &run).is_some());
}

#[test]
fn a_reason_reads_the_same_whether_it_is_stored_as_a_code_or_as_a_sentence() {
    let words = "a team has at most one key\nand goes on from there";
    for (version, is_code) in [(4, false), (VERSION, true)] {
        let reason = revoke_queued(version, words).1.reason.unwrap();
        assert_eq!(matches!(reason, EndReason::Code(_)), is_code);
        assert_eq!(
            reason.to_string(),
            format!("web:2 was revoked by ann: {words}")
        );
        let Some(ReasonCode::VersionRevoked { by, .. }) = reason.code().as_deref().cloned() else {
            panic!("{reason:?}")
        };
        assert_eq!(by.note.as_deref(), Some(words));
    }
}
