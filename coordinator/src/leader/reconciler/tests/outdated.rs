//! A worker is sent nothing that needs a feature which it lacks.

use oast_model::feature::Feature;
use oast_model::resource::DriftPolicy;
use oast_model::task::{AttemptOutcome, TaskReport};

use super::*;

const MISSING: Feature = Feature::DriftReports;

/// A farm of the newest version whose only worker lacks [`MISSING`].
fn farm_with_outdated_worker() -> Farm {
    let mut farm = Farm::new();
    for to in 1..=oast_ledger::state::VERSION {
        farm.apply(Command::RaiseVersion { to });
    }
    let session = farm.connect();
    let mut names = WorkerFeatures::announcement();
    names.retain(|name| name != MISSING.name());
    let connected = farm.reconciler.term_state.session_mut(session);
    let worker = &mut connected.expect("connected").session;
    worker.capabilities.insert("bake".to_owned());
    worker.features = WorkerFeatures::from_hello(&names, &worker.capabilities);
    farm
}

#[test]
fn a_worker_stops_watching_a_fleet_that_gets_a_newer_key() {
    let watched_fleets = |farm: &mut Farm| {
        farm.turn().into_iter().find_map(|action| match action {
            LeaderAction::Send {
                note: WorkerMessage::Observe(watches),
                ..
            } => Some(watches.len()),
            _ => None,
        })
    };
    let mut farm = farm_with_outdated_worker();
    let web = farm.declare_web();
    assert_eq!(watched_fleets(&mut farm), Some(1));
    let mut spec = farm
        .ledger
        .fleets()
        .get(&web)
        .expect("declared")
        .spec
        .clone();
    spec.drift = DriftPolicy::Report;
    farm.apply(Command::ApplyResource {
        resource: Box::new(Resource::Fleet(spec)),
        expected: None,
    });
    assert_eq!(watched_fleets(&mut farm), Some(0));
    let note = farm.reconciler.term_state().note(&web).unwrap_or_default();
    assert!(note.contains("`drift-reports`"), "{note}");
}

#[test]
fn a_lease_that_its_worker_would_not_understand_ends_without_being_sent() {
    let mut farm = farm_with_outdated_worker();
    let grant = Command::GrantLease {
        task: *farm.ledger.tasks().keys().next().expect("the source task"),
        worker: name("w1"),
        incarnation: 7,
    };
    let CommandReply::Lease(token) = farm.apply(grant.clone()) else {
        panic!("no lease")
    };
    let missing = FeatureSet::from_iter([MISSING]);
    let report = Box::new(TaskReport::Finished(AttemptOutcome::Outdated { missing }));
    let handover = CommandRequest {
        principal: Principal::worker("w1"),
        request_id: None,
        command: Command::Report { token, report },
    };
    assert!(farm.ledger.apply(farm.applied, handover).result.is_ok());
    farm.apply(grant);
    let actions = farm.turn();
    let is_message = |action: &LeaderAction| matches!(action, LeaderAction::Send { .. });
    assert!(!actions.iter().any(is_message), "{actions:?}");
    assert_eq!(kinds(&farm.settle(actions)), [EXPIRE]);
    assert!(farm.turn().is_empty(), "the task waits for another worker");
}

#[test]
fn a_shell_opens_only_on_a_worker_that_understands_the_recipe() {
    let farm = farm_with_outdated_worker();
    let has_worker = |features: FeatureSet| {
        let (state, layer) = (farm.reconciler.term_state(), Digest::of(b"layer"));
        let owner = (&name("shop"), &oast_model::site::PlacementRule::ANYWHERE);
        let worker = state.shell_worker(&farm.ledger, owner, "amd64", features, layer);
        worker.is_some()
    };
    assert!(has_worker(FeatureSet::EMPTY));
    assert!(!has_worker(FeatureSet::from_iter([MISSING])));
}
