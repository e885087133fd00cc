//! A member's metrics: Raft ([`group`]), current work ([`work`], [`status`]) and finished work ([`ended`]).
//!
//! Only the leader reports the farm's work. Other members report 0, so a sum over all members gives
//! the farm's total.

use std::sync::Arc;

use oast_daemon::metrics::{Metric, MetricsRegistry};
use oast_replication::consensus::replica::RaftRole;

use crate::leader::LeaderService;
use crate::ledger_client::LedgerClient;

mod commands;
pub mod ended;
mod figures;
mod group;
mod outbox;
pub mod status;
mod team_members;
mod team_usage;
pub(crate) mod work;

/// Registers the member's gauges.
pub fn register_gauges(
    metrics: &MetricsRegistry,
    farm: &LedgerClient,
    leader: &Arc<LeaderService>,
) {
    group::register_gauges(metrics, farm);
    commands::register_gauges(metrics, farm.clone());
    outbox::register_gauges(metrics, farm.clone());
    team_members::register_gauges(metrics, farm.clone());
    work::register_gauges(metrics, farm.clone(), leader.clone());
    figures::register_gauges(metrics, farm.clone(), leader.clone());
    status::register_gauges(metrics, farm.clone(), leader.clone());
    team_usage::register_gauges(metrics, farm.clone(), leader.clone());
    let term = metrics.gauge(Metric::RaftTerm);
    let leads = metrics.gauge(Metric::RaftIsLeader);
    let commit = metrics.gauge(Metric::RaftCommitIndex);
    let applied = metrics.gauge(Metric::RaftAppliedIndex);
    let last = metrics.gauge(Metric::RaftLastIndex);
    let farm = farm.clone();
    metrics.on_scrape(move || {
        let status = farm.status().borrow().clone();
        term.set(status.term);
        leads.set(u64::from(status.role == RaftRole::Leader));
        commit.set(status.commit);
        applied.set(status.applied);
        last.set(status.last);
    });
}
