//! Keeps a renamed team's notifications, so that none is lost or sent again.

use oast_model::names::TeamName;

use super::{OutboxDestination, OutboxMessage};
use crate::state::Ledger;

impl Ledger {
    pub(crate) fn rename_in_outbox(&mut self, from: &TeamName, to: &TeamName) {
        let is_own = |destination: &OutboxDestination| matches!(destination, OutboxDestination::Rule { team, .. } if team == from);
        let rename = |destination: &mut OutboxDestination| {
            if let OutboxDestination::Rule { team, .. } = destination {
                team.clone_from(to);
            }
        };
        self.destinations.rekey_where(is_own, |key, _| rename(key));
        self.outbox.rekey_where(
            |key| is_own(&key.destination),
            |key, entry| {
                rename(&mut key.destination);
                if let OutboxMessage::Notice(notice) = &mut entry.message {
                    notice.team.clone_from(to);
                }
            },
        );
        let topics = &mut self.topics;
        topics.update_where(|one| one.team == *from, |one| one.team.clone_from(to));
    }
}
