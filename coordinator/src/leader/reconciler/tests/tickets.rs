//! Only a fleet's watcher and the holders of its leases are entitled to a ticket.

use oast_ledger::state::{BeginBatch, TicketPurpose};
use oast_model::task::BatchAction;
use oast_proto::worker::v1::IssueTicketRequest;

use super::*;
use crate::leader::tickets::entitled_fleet;

fn purpose(farm: &Farm, worker: &str, fleet: &str, token: u64) -> Option<TicketPurpose> {
    let asked = IssueTicketRequest {
        fleet: fleet.to_owned(),
        token,
        ..IssueTicketRequest::default()
    };
    let found = entitled_fleet(&farm.ledger, farm.reconciler.term_state(), worker, &asked);
    found.map(|(_, purpose)| purpose)
}

#[test]
fn a_ticket_needs_the_watch_or_a_live_lease_of_that_worker_on_that_fleet() {
    let mut farm = Farm::new();
    let web = farm.declare_web();
    let mut record = farm.ledger.fleets().get(&web).expect("applied").clone();
    record.good = Some(name("web:1"));
    farm.load(&record);
    let mut other = record.clone();
    other.spec.name = name("other");
    farm.load(&other);
    let watcher = farm.connect();
    farm.turn();
    farm.connect_as("w2");
    assert_eq!(purpose(&farm, "w1", "web", 0), Some(TicketPurpose::Watch));
    assert_eq!(purpose(&farm, "w2", "web", 0), None);
    assert_eq!(purpose(&farm, "w1", "absent", 0), None);
    farm.reconciler.disconnect(watcher);
    assert_eq!(purpose(&farm, "w1", "web", 0), None);

    let CommandReply::Task(task) = farm.apply(Command::BeginBatch(BeginBatch {
        fleet: web,
        generation: record.generation,
        rollout: None,
        instances: vec![name("a-0")],
        action: BatchAction::Restart,
        unavailable: vec![name("a-0")],
        terms: Default::default(),
    })) else {
        panic!("no task");
    };
    let (worker, incarnation) = (name("w1"), 7);
    let CommandReply::Lease(token) = farm.apply(Command::GrantLease {
        task,
        worker,
        incarnation,
    }) else {
        panic!("no lease");
    };
    let token = token.as_u64();
    assert_eq!(
        purpose(&farm, "w1", "web", token),
        Some(TicketPurpose::Batch)
    );
    assert_eq!(purpose(&farm, "w2", "web", token), None);
    assert_eq!(purpose(&farm, "w1", "other", token), None);
    // A restart of the worker ends its leases.
    farm.apply(Command::BeginIncarnation {
        worker: name("w1"),
        incarnation: 8,
    });
    assert_eq!(purpose(&farm, "w1", "web", token), None);
}
