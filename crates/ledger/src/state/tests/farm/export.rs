//! The positions of exports, and what they keep from retention.

use oast_model::resource::RetentionPolicy;

use crate::retention::{HistoryCandidate, RetentionSweep};
use crate::state::tests::*;

const TARGET: ExportTarget = ExportTarget::LogAnalytics;

fn admin() -> Principal {
    Principal::user("ann", TeamRole::Admin, None)
}

fn command(change: ExportChange) -> Command {
    let target = TARGET;
    Command::ChangeExport { target, change }
}

fn start(world: &mut World, history: u64) -> ExportState {
    let changes = world.ledger.seq();
    world.farm(command(ExportChange::Start { history, changes }));
    world.ledger.export(TARGET).expect("it has started")
}

fn advance(state: &ExportState, history: u64) -> Command {
    command(ExportChange::Advance {
        started: state.started,
        progress: ExportProgress {
            history,
            ..state.progress
        },
    })
}

/// Each change, for the recording.
pub(crate) fn record(world: &mut World) {
    let state = start(world, 3);
    world.farm(advance(&state, 5));
    let forgotten = world.ask(admin(), None, command(ExportChange::Forget));
    forgotten.expect("an administrator may");
}

fn newest_world() -> World {
    let mut world = World::new(1);
    world.farm(Command::RaiseVersion { to: VERSION });
    world
}

#[test]
fn a_position_only_advances_and_only_an_administrator_forgets_it() {
    let mut world = newest_world();
    let state = start(&mut world, 3);
    assert_eq!(advance(&state, 5).since(), 4);
    assert!(state.awaits(3, AUDIT) && !state.awaits(3, RUN) && state.awaits(4, RUN));
    assert_eq!(world.farm(advance(&state, 5)), CommandReply::Done);
    for late in [5, 4] {
        assert_eq!(world.farm(advance(&state, late)), CommandReply::Unchanged);
    }
    assert_eq!(start(&mut world, 9).progress.history, 5);
    assert!(world.ask(admin(), None, advance(&state, 6)).is_err());

    let forget = || command(ExportChange::Forget);
    for (role, team) in [
        (TeamRole::Viewer, None),
        (TeamRole::Operator, None),
        (TeamRole::Admin, Some(name("payments"))),
    ] {
        let who = Principal::user("bob", role, team);
        assert!(world.ask(who, None, forget()).is_err(), "{role:?}");
    }
    for reply in [CommandReply::Done, CommandReply::Unchanged] {
        assert_eq!(world.ask(admin(), None, forget()), Ok(reply));
    }
    assert_eq!(start(&mut world, 9).earlier, 9);
    let stale = world.ask(Principal::farm(), None, advance(&state, 20));
    assert!(matches!(stale, Err(CommandRejection::WrongState(_))));
}

#[test]
fn retention_waits_a_week_for_an_export_and_then_counts_what_it_prunes() {
    let mut world = newest_world();
    let state = start(&mut world, 0);
    world.farm(advance(&state, 1));
    let ended = Timestamp::from_millis(1000);
    let records = [1, 2].map(|number| HistoryCandidate {
        number,
        kind: RUN,
        id: Seq::from_u64(number),
        team: name("payments"),
        at: ended,
    });
    let policy = RetentionPolicy { runs: 10, days: 1 };
    let expired = |world: &World, age: Duration| {
        let mut sweep = RetentionSweep::begin(&world.ledger, &policy);
        let (expired, _) = sweep.select_expired(&world.ledger, &policy, &records, ended + age);
        expired
    };
    let exported = expired(&world, EXPORT_HOLD);
    assert_eq!(exported.len(), 1);
    assert_eq!(exported[0].number, 1);

    let records = expired(&world, EXPORT_HOLD + Duration::from_secs(1));
    assert_eq!(records.len(), 2);
    world.farm(Command::PruneHistory { records });
    let losses = world.ledger.export(TARGET).expect("an export").losses();
    assert_eq!(losses[0], ("pruned", 1));
}
