//! A worker outside a team's placement gets no task, watch, ticket or shell of that team.

use oast_model::site::{PlacementRule, WorkerPlacement};
use oast_proto::worker::v1::IssueTicketRequest;

use super::*;
use crate::leader::tickets::entitled_fleet;

fn region(region: &str) -> WorkerPlacement {
    WorkerPlacement {
        regions: vec![name(region)],
        labels: Vec::new(),
        workers: Vec::new(),
    }
}

fn keep_in(farm: &mut Farm, wanted: &str) {
    let team = TeamSpec {
        placement: Some(region(wanted)),
        ..TeamSpec::new(name("shop"))
    };
    farm.apply(Command::ApplyResource {
        resource: Box::new(Resource::Team(team)),
        expected: None,
    });
}

/// A farm whose only worker, in region `here`, connected before the cluster version rose.
fn upgraded_farm() -> Farm {
    let mut farm = Farm::new();
    let session = farm.connect();
    let connected = farm.reconciler.term_state.session_mut(session);
    let worker = &mut connected.expect("connected").session;
    worker.capabilities.insert("bake".to_owned());
    for to in 1..=oast_ledger::state::VERSION {
        farm.apply(Command::RaiseVersion { to });
    }
    farm
}

#[test]
fn a_narrower_placement_ends_watches_tickets_and_shells() {
    let mut farm = upgraded_farm();
    let web = farm.declare_web();
    let has_shell = |farm: &Farm, pipeline: &PlacementRule| {
        let (state, owner) = (farm.reconciler.term_state(), (&name("shop"), pipeline));
        let (features, near) = (FeatureSet::EMPTY, Digest::of(b"layer"));
        let worker = state.shell_worker(&farm.ledger, owner, "amd64", features, near);
        worker.is_some()
    };
    let access = |farm: &Farm| {
        let asked = IssueTicketRequest {
            fleet: "web".to_owned(),
            ..IssueTicketRequest::default()
        };
        let state = farm.reconciler.term_state();
        [
            state.sessions().any(|(_, one)| !one.watching.is_empty()),
            entitled_fleet(&farm.ledger, state, "w1", &asked).is_some(),
            has_shell(farm, &PlacementRule::ANYWHERE),
        ]
    };
    keep_in(&mut farm, "here");
    // The first turn records the site.
    farm.turn();
    farm.turn();
    assert_eq!(access(&farm), [true; 3]);
    let abroad = PlacementRule::ANYWHERE.narrowed(Some(&region("there")));
    assert!(!has_shell(&farm, &abroad));

    keep_in(&mut farm, "there");
    assert_eq!(access(&farm), [true, false, false]);
    farm.turn();
    assert_eq!(access(&farm), [false; 3]);
    let note = farm.reconciler.term_state().note(&web).unwrap_or_default();
    assert!(note.contains("placement requires region `there`"), "{note}");
}

#[test]
fn a_lease_outside_a_new_placement_ends_without_being_sent() {
    let mut farm = upgraded_farm();
    let actions = farm.turn();
    assert_eq!(kinds(&farm.settle(actions)), [GRANT]);
    keep_in(&mut farm, "there");
    let actions = farm.turn();
    let is_message = |action: &LeaderAction| matches!(action, LeaderAction::Send { .. });
    assert!(!actions.iter().any(is_message), "{actions:?}");
    assert_eq!(kinds(&farm.settle(actions)), [EXPIRE]);
    assert!(farm.turn().is_empty(), "the task waits for another worker");
}
