//! Once the farm rests, every commit shows its final status and every notification has arrived.

use std::collections::BTreeMap;
use std::time::Duration;

use oast_ledger::state::{
    Ledger, NOTICE_BURST, OutboxDestination, OutboxEntry, OutboxKey, OutboxMessage,
};
use oast_model::time::Timestamp;

use super::Wrong;
use super::regions::first_name;
use crate::recipe::name;

/// A longer wait comes from a calendar that jumped, and may outlast the simulation.
const WAIT_MAX: Duration = Duration::from_secs(31);

/// What the destinations have received last, by subject.
#[derive(Debug, Default)]
pub struct Destinations(BTreeMap<OutboxKey, OutboxEntry>);

impl Destinations {
    /// Records a request that arrives. Returns whether it repeats the previous one.
    pub fn receive(&mut self, key: OutboxKey, entry: OutboxEntry) -> bool {
        let revision = entry.revision;
        let before = self.0.insert(under_first_name(key), entry);
        before.is_some_and(|before| before.revision == revision)
    }

    /// Compares the destinations with a ledger in which no run or rollout is open.
    pub fn check_final(&self, ledger: &Ledger, now: Timestamp) -> Wrong {
        ledger.outbox().iter().find_map(|(key, entry)| {
            if entry.message.is_in_progress() {
                return Some(format!(
                    "{key:?} is in progress, although its work has ended"
                ));
            }
            let retry = ledger.destinations().get(&key.destination)?.not_before;
            let is_held = entry.recent.len() >= NOTICE_BURST
                || retry.max(entry.not_before).since(now) > WAIT_MAX;
            let is_withdrawn = matches!(&entry.message, OutboxMessage::Notice(it) if it.is_resolved)
                && entry.not_before != Timestamp::EPOCH;
            let shown = self.0.get(&under_first_name(key.clone()));
            let shown = shown.map(|shown| shown.revision);
            let is_right = shown == Some(entry.revision) || is_withdrawn;
            let may_wait = entry.is_waiting && is_held;
            (!is_right && !may_wait)
                .then(|| format!("{key:?} shows revision {shown:?}, not {}", entry.revision))
        })
    }
}

/// A rule's destination is the same after its team was renamed.
fn under_first_name(mut key: OutboxKey) -> OutboxKey {
    if let OutboxDestination::Rule { team, .. } = &mut key.destination {
        *team = name(&first_name(team.as_str()));
    }
    key
}
