//! Deletes a resource only if it is still the one that the user was shown.
//!
//! A key stays with an object that moves to another team, so the key alone does not identify what
//! the user agreed to delete.

use oast_model::names::TeamName;
use oast_model::principal::{AccessVerb, Principal};
use oast_model::resource::ResourceKind;
use serde::{Deserialize, Serialize};

use super::{ApplyContext, CommandRejection, CommandReply, Ledger, ScopedKind, resources};

/// A resource as it was listed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PruneTarget {
    /// Its kind.
    pub kind: ResourceKind,
    /// Its key.
    pub key: String,
    /// Its team.
    pub team: TeamName,
    /// Its revision.
    pub revision: u64,
}

impl Ledger {
    /// Checks that the principal may delete the resource, and that it has not changed.
    ///
    /// # Errors
    /// The call is denied, the team has no such resource, it has another revision, or it came from
    /// another team.
    pub fn check_prune(
        &self,
        who: &Principal,
        target: &PruneTarget,
    ) -> Result<(), CommandRejection> {
        let scope = (target.kind != ResourceKind::Team).then_some(&target.team);
        self.check_access(who, AccessVerb::Manage, scope)?;
        let key = target.key.as_str();
        let stored_resource = match target.kind {
            ResourceKind::Team => self.teams.get(key).map(|it| (&it.spec.name, it.revision)),
            ResourceKind::Fleet => self.fleets.get(key).map(|it| (&it.spec.team, it.revision)),
            ResourceKind::Repository => {
                let stored_resource = self.repositories.get(key);
                stored_resource.map(|it| (&it.spec.team, it.revision))
            }
        };
        // Its new team's files may not declare it yet.
        let was_moved = match target.kind {
            ResourceKind::Fleet => self.was_moved(ScopedKind::Fleet, key),
            ResourceKind::Repository => self.was_moved(ScopedKind::Repository, key),
            ResourceKind::Team => false,
        };
        let kind = target.kind.as_str();
        match stored_resource.filter(|(team, _)| **team == target.team) {
            Some(_) if was_moved => Err(CommandRejection::Forbidden(format!(
                "{kind} `{key}` came from another team and is never pruned: declare it, or delete it with `oast resource delete`"
            ))),
            Some((_, actual)) if actual == target.revision => Ok(()),
            Some((_, actual)) => Err(CommandRejection::Moved {
                name: format!("{kind} `{key}`"),
                expected: target.revision,
                actual,
            }),
            None => Err(CommandRejection::NotFound {
                kind: kind.to_lowercase(),
                name: target.key.clone(),
            }),
        }
    }
}

pub(super) fn delete_target(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    who: &Principal,
    target: &PruneTarget,
) -> Result<CommandReply, CommandRejection> {
    ledger.check_prune(who, target)?;
    resources::delete(ledger, cx, who, target.kind, &target.key)
}
