//! The leader's delivery of the outbox, mirroring `outbox.rs` of the coordinator.
//!
//! A result is proposed one turn after its request, so a leader can die between the two. Some
//! requests get no answer, and some of those arrive late.

use std::collections::BTreeMap;

use oast_ledger::delivery::DeliveryPlanner;
use oast_ledger::state::{
    Command, CommandRequest, DELIVERIES_MAX, DeliveryFailure, DeliveryResult, OutboxEntry,
    OutboxKey,
};
use oast_model::pipeline::SecretRef;
use oast_model::principal::Principal;
use oast_model::resource::{GitHostKind, GitHostSpec, NotificationRule, StatusSettings};

use crate::bugs::{Bug, planted};
use crate::member::{Input, Member, Node, Waiter};
use crate::plan::Plan;
use crate::queue::{MS, Micros, SECOND};
use crate::recipe::name;
use crate::world::World;

/// The deliveries of all leaders.
#[derive(Debug, Default)]
pub struct Deliveries {
    /// By term, which has one leader.
    terms: BTreeMap<u64, TermDeliveries>,
    /// Unanswered requests that still arrive, with their times.
    late: Vec<(Micros, OutboxKey, OutboxEntry)>,
}

#[derive(Debug)]
struct TermDeliveries {
    planner: DeliveryPlanner,
    unrecorded: Vec<DeliveryResult>,
}

impl Deliveries {
    /// The wait for late requests relies on the leader's calendar, so a jump comes without any.
    pub fn lose_late_requests(&mut self) {
        self.late.clear();
    }

    /// Whether no request is on its way.
    pub fn is_quiet(&self) -> bool {
        self.late.is_empty()
    }
}

/// A Repository's `host`.
pub fn host(plan: &Plan) -> Option<GitHostSpec> {
    plan.has_outbox().then(|| GitHostSpec {
        kind: Some(GitHostKind::Gitea),
        ..GitHostSpec::default()
    })
}

/// A Repository's `statuses`.
pub fn statuses(plan: &Plan) -> Option<StatusSettings> {
    plan.has_outbox().then(StatusSettings::default)
}

/// A Team's `notifications`.
pub fn rules(plan: &Plan) -> Vec<NotificationRule> {
    let rule = NotificationRule {
        name: "all".to_owned(),
        slack: Some(SecretRef {
            secret: name("channel"),
        }),
        teams: None,
        email: None,
        webhook: None,
        signing_key: None,
        events: Vec::new(),
        fleets: Vec::new(),
        repositories: Vec::new(),
    };
    Vec::from_iter(plan.has_outbox().then_some(rule))
}

impl World {
    /// One turn of a leader.
    pub fn deliver_outbox(&mut self, id: u64, node: &mut Node) {
        let now = self.now;
        let late = &mut self.deliveries.late;
        for (_, key, entry) in late.extract_if(.., |(at, ..)| *at <= now) {
            self.checks.outbox.receive(key, entry);
        }
        // A leader confirms its term before it sends.
        let is_newer = |other: &Member| {
            other
                .node
                .as_ref()
                .is_some_and(|it| it.leading > node.leading)
        };
        let is_behind = node.replica.mark().position.term < self.oracle.term();
        let is_replaced = is_behind || self.members.iter().any(is_newer);
        let Some(term) = node
            .leading
            .filter(|_| self.plan.has_outbox() && !is_replaced)
        else {
            return;
        };
        let wall = self.member(id).wall(now);
        let own = self.deliveries.terms.entry(term);
        let own = own.or_insert_with(|| TermDeliveries {
            planner: DeliveryPlanner::new(&node.view, wall),
            unrecorded: Vec::new(),
        });
        if !own.unrecorded.is_empty() {
            let count = own.unrecorded.len().min(DELIVERIES_MAX);
            let results: Vec<DeliveryResult> = own.unrecorded.drain(..count).collect();
            let waiter = Waiter::Deliveries(term, results.clone());
            let request = CommandRequest {
                principal: Principal::farm(),
                request_id: None,
                command: Command::RecordDeliveries { results },
            };
            node.inbox.push(Input::Propose(Box::new((waiter, request))));
        }
        let plan = own.planner.plan(&node.view, wall);
        own.unrecorded.extend(plan.expired);
        for delivery in plan.deliveries {
            let (key, entry) = (delivery.key.clone(), delivery.entry.clone());
            let mut attempt = Ok(1);
            if self.healing || !self.dice.chance(150) {
                if self.checks.outbox.receive(key, entry) {
                    self.coverage.fault("message delivered twice");
                }
            } else {
                self.coverage.fault("delivery unanswered");
                if entry.message.is_in_progress() && self.dice.chance(300) {
                    let at = now + self.dice.skewed(5 * MS, 10 * SECOND);
                    self.deliveries.late.push((at, key, entry));
                }
                if !planted(Bug::UnansweredDelivery) {
                    attempt = Err((DeliveryFailure::Unavailable, "no answer".to_owned()));
                }
            }
            let result = own.planner.finish(delivery, attempt, wall);
            own.unrecorded.push(result);
        }
    }

    /// Releases the entries of recorded results, and keeps the others for the next turn.
    pub fn on_deliveries_proposed(
        &mut self,
        term: u64,
        results: Vec<DeliveryResult>,
        is_recorded: bool,
    ) {
        let Some(own) = self.deliveries.terms.get_mut(&term) else {
            return;
        };
        match is_recorded {
            true => results.iter().for_each(|it| own.planner.release(&it.key)),
            false => own.unrecorded.extend(results),
        }
    }
}
