//! The store's place, and its migration.

use crate::state::MigrationPhase::{Cancelled, Checking, Copying, Done, Failed, Switching};
use crate::state::tests::teams::users::audit_log;
use crate::state::tests::*;

const URL: &str = "https://farm.blob.core.windows.net/oast";
const OTHER: &str = "https://farm.blob.core.windows.net/other";

fn identity(id: &str) -> StoreIdentity {
    StoreIdentity {
        artifacts: id.to_owned(),
        git: id.to_owned(),
    }
}

fn folder_farm() -> World {
    let mut world = World::of_version(4);
    let identity = identity("1f");
    world.farm(Command::RecordStore { identity });
    world
}

fn by_admin(world: &mut World, change: PlacementChange) -> Result<CommandReply, CommandRejection> {
    let admin = Principal::user("ann", TeamRole::Admin, None);
    world.ask(admin, None, Command::PlaceStore(change))
}

fn by_farm(world: &mut World, change: PlacementChange) -> Result<CommandReply, CommandRejection> {
    world.ask(Principal::farm(), None, Command::PlaceStore(change))
}

fn begin(url: &str) -> PlacementChange {
    let url = url.to_owned();
    PlacementChange::Begin { url }
}

fn last(world: &World) -> &StoreMigration {
    world.ledger.last_store_migration().expect("one began")
}

fn confirm(world: &World, member: u64) -> PlacementChange {
    PlacementChange::Confirm {
        migration: last(world).id,
        phase: last(world).phase,
        member,
    }
}

fn advance(world: &World) -> PlacementChange {
    PlacementChange::Advance {
        migration: last(world).id,
        from: last(world).phase,
        members: vec![1, 2],
    }
}

fn verify(world: &World) -> PlacementChange {
    PlacementChange::Verify {
        migration: last(world).id,
        section: "chunks/0/".to_owned(),
        objects: 2,
        bytes: 30,
    }
}

fn fail(world: &World) -> PlacementChange {
    PlacementChange::Fail {
        migration: last(world).id,
        problem: "member 2 is refused".to_owned(),
    }
}

fn pass_phase(world: &mut World) {
    for change in [confirm(world, 1), confirm(world, 2), advance(world)] {
        assert_eq!(by_farm(world, change), Ok(CommandReply::Done));
    }
}

fn is_wrong_state(answer: &Result<CommandReply, CommandRejection>) -> bool {
    matches!(answer, Err(CommandRejection::WrongState(_)))
}

/// Adds a failed, a cancelled and a finished migration to the recorded log.
pub(crate) fn record(world: &mut World) {
    by_admin(world, begin(OTHER)).unwrap();
    by_farm(world, fail(world)).unwrap();
    by_admin(world, begin(URL)).unwrap();
    by_admin(world, PlacementChange::Cancel).unwrap();
    by_admin(world, begin(URL)).unwrap();
    pass_phase(world);
    by_farm(world, verify(world)).unwrap();
    pass_phase(world);
    pass_phase(world);
}

#[test]
fn each_phase_ends_only_when_every_member_has_confirmed_it() {
    let mut world = folder_farm();
    assert_eq!(world.ledger.store_placement(), StorePlacement::Folder);
    assert_eq!(Command::PlaceStore(begin(URL)).since(), 4);
    assert_eq!(by_admin(&mut world, begin(URL)), Ok(CommandReply::Done));
    for phase in [Checking, Copying, Switching] {
        assert_eq!(last(&world).phase, phase);
        assert!(world.ledger.is_store_migrating() && world.ledger.store_account().is_none());
        let repeated = by_admin(&mut world, begin(URL));
        assert_eq!(repeated, Ok(CommandReply::Unchanged));
        assert!(is_wrong_state(&by_admin(&mut world, begin(OTHER))));
        let (first, second, next) = (confirm(&world, 1), confirm(&world, 2), advance(&world));
        for reply in [CommandReply::Done, CommandReply::Unchanged] {
            assert_eq!(by_farm(&mut world, first.clone()), Ok(reply));
        }
        assert!(is_wrong_state(&by_farm(&mut world, next.clone())));
        by_farm(&mut world, second.clone()).unwrap();
        assert_eq!(by_farm(&mut world, next.clone()), Ok(CommandReply::Done));
        // A deposed leader and a slow member refer to the phase before.
        for late in [next, second] {
            assert!(is_wrong_state(&by_farm(&mut world, late)));
        }
    }
    assert_eq!(last(&world).phase, Done);
    assert_eq!(world.ledger.store_placement(), StorePlacement::Account(URL));
    assert_eq!(world.ledger.farm().store, Some(identity("1f")));
    let repeated = by_admin(&mut world, begin(URL));
    assert_eq!(repeated, Ok(CommandReply::Unchanged));
    for change in [begin(OTHER), PlacementChange::Cancel, advance(&world)] {
        assert!(by_admin(&mut world, change.clone()).is_err());
        assert!(is_wrong_state(&by_farm(&mut world, change)));
    }
}

#[test]
fn a_cancelled_migration_leaves_the_folder_and_nothing_that_the_next_one_trusts() {
    for passed in 0..3 {
        let mut world = folder_farm();
        by_admin(&mut world, begin(URL)).unwrap();
        for _ in 0..passed {
            pass_phase(&mut world);
            let (section, is_copying) = (verify(&world), last(&world).phase == Copying);
            assert_eq!(by_farm(&mut world, section).is_ok(), is_copying);
        }
        let late = confirm(&world, 1);
        for reply in [CommandReply::Done, CommandReply::Unchanged] {
            assert_eq!(by_admin(&mut world, PlacementChange::Cancel), Ok(reply));
        }
        assert_eq!(last(&world).phase, Cancelled);
        assert_eq!(world.ledger.store_placement(), StorePlacement::Folder);
        by_admin(&mut world, begin(URL)).unwrap();
        assert!(last(&world).verified.is_empty());
        assert!(is_wrong_state(&by_farm(&mut world, late)));
    }
}

#[test]
fn a_member_ends_a_migration_only_while_the_container_is_checked() {
    let mut world = folder_farm();
    by_admin(&mut world, begin(URL)).unwrap();
    let failure = fail(&world);
    by_farm(&mut world, failure).unwrap();
    assert_eq!(last(&world).phase, Failed);
    assert_eq!(last(&world).problem, "member 2 is refused");
    assert_eq!(world.ledger.store_placement(), StorePlacement::Folder);
    by_admin(&mut world, begin(URL)).unwrap();
    pass_phase(&mut world);
    let failure = fail(&world);
    assert!(is_wrong_state(&by_farm(&mut world, failure)));
}

#[test]
fn the_identity_is_recorded_before_a_migration_and_stays_during_it() {
    let mut world = World::of_version(4);
    assert!(is_wrong_state(&by_admin(&mut world, begin(URL))));
    let mut world = folder_farm();
    by_admin(&mut world, begin(URL)).unwrap();
    let (url, identity) = (OTHER.to_owned(), identity("2e"));
    let accept = Command::RecordStore {
        identity: identity.clone(),
    };
    let admin = Principal::user("ann", TeamRole::Admin, None);
    assert!(is_wrong_state(&world.ask(admin, None, accept)));
    let accept = PlacementChange::RecordAccount { url, identity };
    assert!(is_wrong_state(&by_admin(&mut world, accept)));
}

#[test]
fn the_leader_records_the_account_of_a_new_farm_and_only_an_administrator_replaces_it() {
    let account = |url: &str| PlacementChange::RecordAccount {
        url: url.to_owned(),
        identity: identity("1f"),
    };
    assert!(is_wrong_state(&by_farm(&mut folder_farm(), account(URL))));
    let mut world = World::of_version(4);
    for reply in [CommandReply::Done, CommandReply::Unchanged] {
        assert_eq!(by_farm(&mut world, account(URL)), Ok(reply));
    }
    assert!(world.ledger.farm().id.is_some());
    assert_eq!(world.ledger.store_account(), Some(URL));
    assert!(is_wrong_state(&by_farm(&mut world, account(OTHER))));
    assert_eq!(by_admin(&mut world, account(OTHER)), Ok(CommandReply::Done));
    assert_eq!(world.ledger.store_account(), Some(OTHER));
    world.ledger.relocate_store(None, identity("2e"));
    assert_eq!(world.ledger.store_placement(), StorePlacement::Folder);
}

#[test]
fn only_farm_administrators_begin_and_cancel_and_only_members_take_steps() {
    let mut world = folder_farm();
    by_admin(&mut world, begin(URL)).unwrap();
    let is_denied = |answer| matches!(answer, Err(CommandRejection::Denied(_)));
    let steps = [confirm(&world, 1), fail(&world), verify(&world)];
    for step in steps.into_iter().chain([advance(&world)]) {
        assert!(is_denied(by_admin(&mut world, step)));
    }
    let (url, identity) = (URL.to_owned(), identity("1f"));
    let accept = PlacementChange::RecordAccount { url, identity };
    for who in [
        Principal::user("bob", TeamRole::Viewer, None),
        Principal::user("bob", TeamRole::Operator, None),
        Principal::user("bob", TeamRole::Admin, Some(name("payments"))),
        Principal::worker("w1"),
    ] {
        for change in [begin(URL), PlacementChange::Cancel, accept.clone()] {
            let command = Command::PlaceStore(change);
            assert!(is_denied(world.ask(who.clone(), None, command)));
        }
    }
}

#[test]
fn the_beginning_and_every_end_are_audited() {
    let mut world = folder_farm();
    record(&mut world);
    let expected = [
        ("began", OTHER),
        ("gave up", OTHER),
        ("began", URL),
        ("cancelled", URL),
        ("began", URL),
        ("finished", URL),
    ];
    let expected = expected.map(|(what, url)| format!("{what} the store's migration to {url}"));
    assert!(audit_log(&world).ends_with(&expected));
}

#[test]
fn a_new_cluster_does_not_continue_the_old_ones_migration() {
    for (passed, phase) in [(0, Cancelled), (2, Cancelled), (3, Done)] {
        let mut world = folder_farm();
        by_admin(&mut world, begin(URL)).unwrap();
        for _ in 0..passed {
            pass_phase(&mut world);
        }
        world.ledger.begin_epoch(100, world.now);
        assert_eq!(last(&world).phase, phase);
    }
}
