//! The leader times unhealthy instances, and replaces them only through a worker that can.

use oast_model::feature::Feature;

use super::*;

#[test]
fn an_unhealthy_instance_is_replaced_after_five_minutes_once_a_worker_can_do_that() {
    let mut farm = Farm::new();
    for to in 1..=oast_ledger::state::VERSION {
        farm.apply(Command::RaiseVersion { to });
    }
    let web = farm.declare_web();
    let mut record = farm.ledger.fleets().get(&web).expect("applied").clone();
    record.good = Some(name("web:1"));
    farm.load(&record);
    let seen = ObservedFleet {
        instances: vec![
            running_instance("a-0", true),
            running_instance("a-1", false),
        ],
        ..ObservedFleet::default()
    };
    // Returns the replacements that a turn proposes, and the fleet's note.
    let mut turn = |minutes: u64, is_current: bool| {
        farm.pass(Duration::from_secs(minutes * 60));
        // The previous session has timed out.
        let session = farm.connect();
        let mut names = WorkerFeatures::announcement();
        names.retain(|name| is_current || name != Feature::InstanceReplacement.name());
        let connected = farm.reconciler.term_state.session_mut(session);
        let worker = &mut connected.expect("connected").session;
        worker.features = WorkerFeatures::from_hello(&names, &worker.capabilities);
        farm.reconciler.observe(session, web.clone(), seen.clone());
        let replaces = farm.turn().into_iter().find_map(|action| match action {
            LeaderAction::Propose { command, .. } => match *command {
                Command::BeginBatch(batch) => Some(batch.terms.replaces),
                _ => None,
            },
            _ => None,
        });
        let note = farm.reconciler.term_state().note(&web);
        (replaces, note.unwrap_or_default())
    };
    assert_eq!(turn(0, true).0, None);
    let (replaces, note) = turn(4, true);
    assert!(replaces.is_none() && note.contains("starts at"), "{note}");
    let (replaces, note) = turn(2, false);
    assert!(replaces.is_none() && note.contains("worker"), "{note}");
    assert_eq!(turn(0, true).0, Some([(name("a-1"), 7)].into()));
}
