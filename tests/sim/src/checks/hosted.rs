//! An acknowledged push is never lost, and a migration of the store skips no phase.

use std::collections::{BTreeMap, BTreeSet};

use oast_ledger::state::{
    AppliedCommand, Command, CommandRequest, HostedAction, HostedChange, Ledger, MigrationPhase,
    PlacementChange,
};
use oast_model::digest::Digest;
use oast_model::ids::Seq;

use super::Wrong;

/// The key of the one hosted repository.
pub const REPOSITORY: &str = "hosted";

/// What the accepted pushes have left. Each has a pack of its own, which identifies it.
#[derive(Debug, Default)]
pub struct HostedPushes {
    accepted: BTreeSet<Digest>,
    refs: BTreeMap<String, String>,
    /// The packs that hold their objects now.
    packs: BTreeSet<Digest>,
    /// The results of compactions.
    merged: BTreeSet<Digest>,
}

impl HostedPushes {
    /// A command was applied.
    pub fn applied(
        &mut self,
        ledger: &Ledger,
        request: &CommandRequest,
        applied: &AppliedCommand,
    ) -> Wrong {
        if let (Command::ChangeHosted(change), Ok(_)) = (&request.command, &applied.result)
            && let Some(wrong) = self.follow(ledger, change)
        {
            return Some(wrong);
        }
        let record = ledger.hosted_records().get(REPOSITORY);
        // The folder still has what a cancelled migration has imported.
        if record.is_none() && !ledger.hosts_repositories() && !ledger.is_store_migrating() {
            self.refs.clear();
            self.packs.clear();
        }
        let refs = ledger.hosted_refs(REPOSITORY, "");
        let refs = refs.map(|(name, target)| (name, &target.object));
        let expected = self.refs.iter().map(|(name, id)| (name.as_str(), id));
        let packs = record.into_iter().flat_map(|record| &record.packs);
        let packs: BTreeSet<Digest> = packs.map(|pack| pack.blob).collect();
        (!refs.eq(expected) || packs != self.packs)
            .then(|| "the hosted repository differs from what was pushed".to_owned())
    }

    /// A repeated request gets its first answer again, and must not count twice.
    fn follow(&mut self, ledger: &Ledger, change: &HostedChange) -> Wrong {
        match &change.action {
            HostedAction::Push {
                pack: Some(pack),
                updates,
                ..
            } if self.accepted.insert(pack.blob) => {
                if change.is_import == ledger.hosts_repositories() {
                    return Some("a push was accepted on the wrong side of the switch".to_owned());
                }
                self.packs.insert(pack.blob);
                for (name, update) in updates {
                    let before = match &update.new {
                        Some(new) => self.refs.insert(name.clone(), new.object.clone()),
                        None => self.refs.remove(name),
                    };
                    if before != update.old {
                        return Some(format!("a push to {name} replaced one that it never saw"));
                    }
                }
            }
            HostedAction::Compact { replaced, pack, .. } if self.merged.insert(pack.blob) => {
                self.packs.retain(|blob| !replaced.contains(blob));
                self.packs.insert(pack.blob);
            }
            _ => {}
        }
        None
    }

    /// A client was told that its request has succeeded.
    pub fn acknowledged(&self, request: &CommandRequest) -> Wrong {
        let Command::ChangeHosted(change) = &request.command else {
            return None;
        };
        let HostedAction::Push { pack, .. } = change.action else {
            return None;
        };
        (!self.accepted.contains(&pack?.blob))
            .then(|| "a push was acknowledged and is not in the log".to_owned())
    }
}

/// The phase of the newest migration, and all confirmations.
#[derive(Debug, Default)]
pub struct MigrationPhases {
    last: Option<(Seq, MigrationPhase)>,
    confirmed: BTreeSet<(Seq, &'static str, u64)>,
}

impl MigrationPhases {
    /// A command was applied.
    pub fn applied(
        &mut self,
        ledger: &Ledger,
        request: &CommandRequest,
        applied: &AppliedCommand,
    ) -> Wrong {
        use MigrationPhase::{Cancelled, Checking, Copying, Done, Failed, Switching};
        let mut members: &[u64] = &[];
        match (&request.command, &applied.result) {
            (
                Command::PlaceStore(PlacementChange::Confirm {
                    migration,
                    phase,
                    member,
                }),
                Ok(_),
            ) => {
                self.confirmed.insert((*migration, phase.name(), *member));
            }
            (Command::PlaceStore(PlacementChange::Advance { members: all, .. }), _) => {
                members = all
            }
            _ => {}
        }
        let (id, phase) = ledger.last_store_migration().map(|it| (it.id, it.phase))?;
        let before = self.last.replace((id, phase));
        let is_same = before.is_some_and(|(known, _)| known == id);
        let from = before.map(|(_, from)| from);
        let is_right = match (is_same, from, phase) {
            (false, None | Some(Cancelled | Failed), Checking)
            | (true, Some(Checking), Failed)
            | (true, Some(Checking | Copying | Switching), Cancelled) => true,
            (true, Some(from @ Checking), Copying)
            | (true, Some(from @ Copying), Switching)
            | (true, Some(from @ Switching), Done) => {
                let follows = |member: &u64| self.confirmed.contains(&(id, from.name(), *member));
                !members.is_empty() && members.iter().all(follows)
            }
            _ => is_same && from == Some(phase),
        };
        (!is_right || ledger.store_account().is_some() != (phase == Done))
            .then(|| format!("migration {id} went from {from:?} to {phase:?} too early"))
    }
}
