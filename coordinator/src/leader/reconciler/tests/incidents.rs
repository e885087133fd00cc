//! The leader records an outage once, and only when all members understand that.

use super::*;

/// The seconds in which a leader proposes incidents, while no instance is healthy for a minute.
fn proposals_in_a_minute(farm: &mut Farm, fleet: &FleetName) -> Vec<u64> {
    let seen = ObservedFleet {
        instances: ["a-0", "a-1"].map(|it| running_instance(it, false)).into(),
        ..ObservedFleet::default()
    };
    let session = farm.connect();
    let proposes = |_: &u64| {
        farm.pass(Duration::from_secs(1));
        farm.reconciler.record_alive(session, farm.now);
        farm.reconciler
            .observe(session, fleet.clone(), seen.clone());
        let mut actions = farm.turn();
        actions.retain(|action| {
            matches!(action, LeaderAction::Propose { key, .. } if *key == ProposalKey::Incidents)
        });
        !farm.settle(actions).is_empty()
    };
    (0..60).filter(proposes).collect()
}

#[test]
fn an_outage_is_recorded_after_ten_seconds_and_not_again_by_the_next_leader() {
    let mut farm = Farm::new();
    for to in 1..=4 {
        farm.apply(Command::RaiseVersion { to });
    }
    let web = farm.declare_web();
    let mut record = farm.ledger.fleets().get(&web).expect("applied").clone();
    record.good = Some(name("web:1"));
    farm.load(&record);
    assert!(proposals_in_a_minute(&mut farm, &web).is_empty());
    farm.apply(Command::RaiseVersion { to: 5 });
    assert_eq!(proposals_in_a_minute(&mut farm, &web), [10]);
    farm.term = Some(2);
    assert!(proposals_in_a_minute(&mut farm, &web).is_empty());
}
