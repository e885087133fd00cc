//! Fleets that need nothing take turns, and lose nothing by it.

use super::*;
use crate::leader::reconciler::resting::{RESTING_PER_TURN, RestingFleets};
use crate::leader::reconciler::turn::WATCHES_PER_STEP;

const ROUNDS: usize = 3;

/// A farm whose one worker watches many fleets without instances.
fn large_farm() -> (Farm, SessionId, Vec<FleetName>) {
    let mut farm = Farm::new();
    let web = farm.declare_web();
    let mut record = farm.ledger.fleets().get(&web).expect("declared").clone();
    for number in 1..ROUNDS * RESTING_PER_TURN {
        record.spec.name = name(&format!("f{number:02}"));
        farm.load(&record);
    }
    let session = farm.connect();
    farm.turn();
    let fleets: Vec<FleetName> = farm.ledger.fleets().keys().cloned().collect();
    for fleet in &fleets {
        let seen = ObservedFleet::default();
        farm.reconciler.observe(session, fleet.clone(), seen);
    }
    farm.turn();
    farm.pass(TURN_MAX);
    (farm, session, fleets)
}

/// Selects as a turn does, whose planner then finds nothing to do.
fn examine(farm: &mut Farm) -> (Vec<FleetName>, Duration) {
    let resting: &mut RestingFleets = &mut farm.reconciler.resting;
    let (due, next) = resting.due(&farm.ledger, &farm.reconciler.term_state, farm.now);
    for fleet in &due {
        resting.rest(farm.ledger.fleets().get(*fleet).expect("listed"));
    }
    (due.into_iter().cloned().collect(), next)
}

#[test]
fn every_idle_fleet_is_examined_within_the_maximum_interval_and_stays_watched() {
    let (mut farm, _, fleets) = large_farm();
    let (mut examined, mut took) = (BTreeSet::new(), Duration::ZERO);
    for _ in 0..ROUNDS {
        let (due, next) = examine(&mut farm);
        assert_eq!(due.len(), RESTING_PER_TURN);
        examined.extend(due);
        assert!(
            examine(&mut farm).0.is_empty(),
            "a further turn adds no work"
        );
        took += next;
        farm.pass(next);
    }
    assert!(examined.iter().eq(&fleets) && took <= TURN_MAX, "{took:?}");
    for _ in 0..ROUNDS {
        farm.pass(TURN_MAX / 2);
        assert!(farm.turn().is_empty(), "no watch changes");
    }
    let (_, worker) = farm.reconciler.term_state.sessions().next().expect("one");
    assert!(worker.watching.iter().map(|it| &it.fleet.name).eq(&fleets));
}

#[test]
fn an_idle_fleet_is_examined_at_once_after_a_change_an_observation_or_a_lost_watcher() {
    let (mut farm, session, fleets) = large_farm();
    // These have just had their turn.
    let (last, _) = examine(&mut farm);
    let seen = ObservedFleet::default();
    farm.reconciler.observe(session, last[0].clone(), seen);
    let mut record = farm.ledger.fleets().get(&last[1]).expect("listed").clone();
    farm.submit();
    record.changed = farm.ledger.seq();
    farm.load(&record);
    let (due, _) = examine(&mut farm);
    let is_due = [0, 1, 2].map(|place| due.contains(&last[place]));
    assert_eq!(is_due, [true, true, false]);

    farm.reconciler.disconnect(session);
    assert_eq!(examine(&mut farm).0, fleets);
}

#[test]
fn a_worker_with_many_fleets_hands_some_to_those_that_connect_later() {
    let (mut farm, _, fleets) = large_farm();
    farm.connect_as("w2");
    farm.connect_as("w3");
    let rotate = |farm: &mut Farm| -> Vec<Vec<FleetName>> {
        for _ in 0..ROUNDS {
            farm.pass(TURN_MAX / 2);
            farm.turn();
        }
        let names = |(_, worker): (SessionId, &ConnectedWorker)| -> Vec<FleetName> {
            worker
                .watching
                .iter()
                .map(|it| it.fleet.name.clone())
                .collect()
        };
        farm.reconciler.term_state.sessions().map(names).collect()
    };
    let spread = rotate(&mut farm);
    let loads: Vec<usize> = spread.iter().map(Vec::len).collect();
    assert_eq!(loads, [WATCHES_PER_STEP; 3]);
    let mut watched = spread.concat();
    watched.sort();
    assert_eq!(watched, fleets, "each has one watcher");
    assert_eq!(rotate(&mut farm), spread, "then they stay");
}
