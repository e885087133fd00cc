//! Renames a team, or moves objects to another team.
//!
//! No key changes, and neither does the name under which caches, instances and cloud resources know a
//! team. So no instance notices. See docs/design/access.md#names-and-owners.

mod rename;
mod selection;
mod transfer;

use oast_model::audit::AuditRecord;
use oast_model::names::TeamName;
use oast_model::principal::{AccessVerb, Principal};
use selection::MoveSelection;
use serde::{Deserialize, Serialize};

use crate::state::{
    ApplyContext, Ciphertext, CommandRejection, CommandReply, Ledger, ScopedKind, SecretScope,
    SecretVersionId,
};

/// A change of which team has which name or object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reorganization {
    /// Gives a team another name.
    Rename {
        /// Its present name.
        team: TeamName,
        /// Its new name.
        to: TeamName,
    },
    /// Gives an object, and those that cannot work without it, to another team.
    Move {
        /// The object's kind.
        kind: ScopedKind,
        /// Its key.
        key: String,
        /// The receiving team.
        to: TeamName,
    },
}

/// What a reorganization does, for the administrator who confirms it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReorganizationPlan {
    /// One line for each object that changes. Empty if everything is in place already.
    pub changes: Vec<String>,
    /// Consequences that may need a further step.
    pub notes: Vec<String>,
}

impl Ledger {
    /// Describes a reorganization without applying it.
    ///
    /// # Errors
    /// The rejection that the command would meet.
    pub fn plan_reorganization(
        &self,
        who: &Principal,
        change: &Reorganization,
    ) -> Result<ReorganizationPlan, CommandRejection> {
        self.check_access(who, AccessVerb::Manage, None)?;
        Ok(match change {
            Reorganization::Rename { team, to } => match rename::check(self, team, to)? {
                true => rename::plan(team, to),
                false => ReorganizationPlan::default(),
            },
            Reorganization::Move { kind, key, to } => {
                let selection = MoveSelection::of(self, *kind, key, to)?;
                let plan = selection.map(|selection| selection.plan(self));
                plan.unwrap_or_default()
            }
        })
    }
}

/// Applies a reorganization, and writes its audit records.
pub(crate) fn apply(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    who: &Principal,
    change: &Reorganization,
) -> Result<CommandReply, CommandRejection> {
    ledger.check_access(who, AccessVerb::Manage, None)?;
    // Stored text: replicas of all versions must produce the same bytes.
    let (what, object, teams) = match change {
        Reorganization::Rename { team, to } => {
            if !rename::check(ledger, team, to)? {
                return Ok(CommandReply::Unchanged);
            }
            rename::apply(ledger, cx, team, to);
            ("renamed", format!("team {team} to {to}"), vec![to.clone()])
        }
        Reorganization::Move { kind, key, to } => {
            let Some(selection) = MoveSelection::of(ledger, *kind, key, to)? else {
                return Ok(CommandReply::Unchanged);
            };
            transfer::move_selection(ledger, cx, &selection);
            let objects = selection.names().join(", ");
            let MoveSelection { from, to, .. } = selection;
            let object = format!("{objects} from team {from} to team {to}");
            ("moved", object, vec![from, to])
        }
    };
    for team in teams {
        let record = AuditRecord {
            who: who.name.clone(),
            token: who.token.clone().unwrap_or_default(),
            what: what.to_owned(),
            object: object.clone(),
            team: Some(team),
            ..AuditRecord::default()
        };
        ledger.push_audit(cx, record);
    }
    Ok(CommandReply::Done)
}

/// Files a secret's value under another team. The ledger cannot encrypt it again, so the value records
/// the team that its authentication tag covers.
pub(super) fn refile_value(scope: &mut SecretScope, value: &mut Ciphertext, to: &TeamName) {
    let (SecretScope::Team(team) | SecretScope::Fleet(team, _)) = scope;
    let from = std::mem::replace(team, to.clone());
    value.sealed_for.get_or_insert(from);
}

/// Gives the selected secret values to a team.
fn refile_values(ledger: &mut Ledger, which: impl Fn(&SecretVersionId) -> bool, to: &TeamName) {
    ledger.secret_values.rekey_where(which, |id, value| {
        refile_value(&mut id.scope, value, to);
    });
}

fn not_found_error(kind: &str, name: &str) -> CommandRejection {
    CommandRejection::NotFound {
        kind: kind.to_owned(),
        name: name.to_owned(),
    }
}
