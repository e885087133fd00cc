//! Where the store is, and its migration from a folder to an account
//! (docs/design/storage.md#migration).
//!
//! ```text
//! Begin --> Checking --Advance--> Copying --Advance--> Switching --Advance--> Done
//!              |  \                  |                     |
//!              |   `-Fail-> Failed   |                     |
//!              `---------------------+-------Cancel--------+--> Cancelled
//! ```
//!
//! Members apply a command at different times. Each therefore confirms a phase once it follows it,
//! and the next phase begins when all have. No two members are more than one phase apart.

use std::collections::{BTreeMap, BTreeSet};

use oast_model::audit::AuditRecord;
use oast_model::ids::Seq;
use oast_model::principal::{AccessVerb, Principal, PrincipalKind};
use oast_model::time::Timestamp;
use serde::{Deserialize, Serialize};

use super::store::{self, StoreIdentity};
use crate::state::{ApplyContext, CommandRejection, CommandReply, Ledger};

/// Where the farm's bulk data is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StorePlacement<'a> {
    /// In the folders that the members' configuration names.
    Folder,
    /// In those folders, while it is copied to an account.
    Migrating(&'a StoreMigration),
    /// In the container with this URL.
    Account(&'a str),
}

/// How far a migration is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MigrationPhase {
    /// Members test the container, and still use only the folder.
    Checking,
    /// Members read from the folder and write to both, while the leader copies.
    Copying,
    /// Members read from the account and write to both. Git pushes wait.
    Switching,
    /// The store is in the account.
    Done,
    /// An administrator ended it. The store is in the folder.
    Cancelled,
    /// The container cannot be used. The store is in the folder.
    Failed,
}

impl MigrationPhase {
    /// The phases of a migration that has not ended.
    pub const OPEN: [MigrationPhase; 3] = [Self::Checking, Self::Copying, Self::Switching];

    /// Whether the migration has not ended.
    pub fn is_open(self) -> bool {
        Self::OPEN.contains(&self)
    }

    /// The name in messages, metrics and the API.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Checking => "checking",
            Self::Copying => "copying",
            Self::Switching => "switching",
            Self::Done => "done",
            Self::Cancelled => "cancelled",
            Self::Failed => "failed",
        }
    }
}

/// One attempt to move the store to an account.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreMigration {
    /// The number of the command that began it.
    pub id: Seq,
    /// The container's URL.
    pub url: String,
    /// When it began.
    pub began_at: Timestamp,
    /// How far it is.
    pub phase: MigrationPhase,
    /// The members that follow this phase.
    pub confirmed: BTreeSet<u64>,
    /// The sections of immutable objects that are copied and verified, with their objects and bytes.
    /// A new leader skips them.
    pub verified: BTreeMap<String, (u64, u64)>,
    /// Why it failed; otherwise empty.
    pub problem: String,
}

/// A change of the store's place.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PlacementChange {
    /// Makes a container the store without copying. The leader of a new farm does so once; only a
    /// farm administrator replaces the record.
    RecordAccount {
        /// The container's URL.
        url: String,
        /// The id that it carries.
        identity: StoreIdentity,
    },
    /// A farm administrator begins a migration.
    Begin {
        /// The container's URL.
        url: String,
    },
    /// A farm administrator ends the open migration.
    Cancel,
    /// A member follows a phase.
    Confirm {
        /// The migration.
        migration: Seq,
        /// The phase.
        phase: MigrationPhase,
        /// The member.
        member: u64,
    },
    /// A member cannot use the container. Only while it is being checked.
    Fail {
        /// The migration.
        migration: Seq,
        /// The member, cause and fix.
        problem: String,
    },
    /// The leader has copied and verified a section.
    Verify {
        /// The migration.
        migration: Seq,
        /// The prefix of the section's names.
        section: String,
        /// The number of its objects.
        objects: u64,
        /// Their size.
        bytes: u64,
    },
    /// The leader has done the work of a phase.
    Advance {
        /// The migration.
        migration: Seq,
        /// The phase.
        from: MigrationPhase,
        /// The members of the group, which must all have confirmed it.
        members: Vec<u64>,
    },
}

impl Ledger {
    /// Where the store is.
    pub fn store_placement(&self) -> StorePlacement<'_> {
        match (self.store_account(), self.last_store_migration()) {
            (Some(url), _) => StorePlacement::Account(url),
            (None, Some(open)) if open.phase.is_open() => StorePlacement::Migrating(open),
            (None, _) => StorePlacement::Folder,
        }
    }

    /// The container's URL, if the store is in an account and the folders are not used.
    pub fn store_account(&self) -> Option<&str> {
        self.farm().account.as_deref()
    }

    /// Whether the store is being copied to an account.
    pub fn is_store_migrating(&self) -> bool {
        matches!(self.store_placement(), StorePlacement::Migrating(_))
    }

    /// The newest migration, also if it has ended.
    pub fn last_store_migration(&self) -> Option<&StoreMigration> {
        self.farm().migration.as_ref()
    }

    /// Puts the store in this container, or else in a folder. This is not a command and is valid
    /// only on restored state that is not yet replicated.
    pub fn relocate_store(&mut self, url: Option<String>, identity: StoreIdentity) {
        let farm = self.farm_mut();
        farm.keeps_repositories |= farm.account.is_some();
        (farm.account, farm.store, farm.migration) = (url, Some(identity), None);
    }

    /// Cancels an open migration in a new cluster. The old cluster owns the container and may have
    /// switched to it, and the confirmations are those of its members.
    pub(crate) fn abandon_migration(&mut self) {
        if self.is_store_migrating() {
            enter_phase(self, MigrationPhase::Cancelled);
        }
    }

    /// The verb and object of an administrator's change in the audit log.
    pub(super) fn describe_placement(
        &self,
        change: &PlacementChange,
    ) -> Option<(&'static str, String)> {
        Some(match change {
            PlacementChange::RecordAccount { url, identity } => (
                "accepted",
                format!("the store {} in {url}", identity.artifacts),
            ),
            PlacementChange::Begin { url } => ("began", audit_object(url)),
            PlacementChange::Cancel => {
                ("cancelled", audit_object(&self.last_store_migration()?.url))
            }
            _ => return None,
        })
    }
}

fn audit_object(url: &str) -> String {
    format!("the store's migration to {url}")
}

/// The answer to a change that an open migration forbids.
pub(super) fn migration_open_error() -> CommandRejection {
    CommandRejection::WrongState(
        "the store is migrating: wait for it to finish, or run `oast operator store migrate --cancel`"
            .to_owned(),
    )
}

pub(crate) fn change_placement(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    who: &Principal,
    change: PlacementChange,
) -> Result<CommandReply, CommandRejection> {
    match &change {
        PlacementChange::RecordAccount { .. } if who.kind == PrincipalKind::Farm => {}
        PlacementChange::RecordAccount { .. }
        | PlacementChange::Begin { .. }
        | PlacementChange::Cancel => ledger.check_access(who, AccessVerb::Manage, None)?,
        _ => ledger.require_leader(who)?,
    }
    match change {
        PlacementChange::RecordAccount { url, identity } => {
            record_account(ledger, cx, who, url, identity)
        }
        PlacementChange::Begin { url } => begin_migration(ledger, cx, url),
        PlacementChange::Cancel => cancel_migration(ledger),
        PlacementChange::Confirm {
            migration,
            phase,
            member,
        } => {
            let is_new = in_phase(ledger, migration, phase)?.confirmed.insert(member);
            Ok(done_or_unchanged(is_new))
        }
        PlacementChange::Fail { migration, problem } => {
            in_phase(ledger, migration, MigrationPhase::Checking)?.problem = problem;
            enter_phase(ledger, MigrationPhase::Failed);
            audit_end(ledger, cx, "gave up");
            Ok(CommandReply::Done)
        }
        PlacementChange::Verify {
            migration,
            section,
            objects,
            bytes,
        } => {
            let open = in_phase(ledger, migration, MigrationPhase::Copying)?;
            let before = open.verified.insert(section, (objects, bytes));
            Ok(done_or_unchanged(before != Some((objects, bytes))))
        }
        PlacementChange::Advance {
            migration,
            from,
            members,
        } => advance_migration(ledger, cx, migration, from, &members),
    }
}

fn done_or_unchanged(is_changed: bool) -> CommandReply {
    match is_changed {
        true => CommandReply::Done,
        false => CommandReply::Unchanged,
    }
}

fn record_account(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    who: &Principal,
    url: String,
    identity: StoreIdentity,
) -> Result<CommandReply, CommandRejection> {
    let is_moved = ledger.store_account() != Some(url.as_str());
    if ledger.is_store_migrating() {
        return Err(migration_open_error());
    }
    if is_moved && who.kind == PrincipalKind::Farm && ledger.farm().store.is_some() {
        return Err(CommandRejection::WrongState(format!(
            "the farm's store is not in {url}, and only an administrator can move it"
        )));
    }
    let recorded = store::record_identity(ledger, cx, who, identity)?;
    if !is_moved {
        return Ok(recorded);
    }
    let farm = ledger.farm_mut();
    (farm.account, farm.migration) = (Some(url), None);
    Ok(CommandReply::Done)
}

fn begin_migration(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    url: String,
) -> Result<CommandReply, CommandRejection> {
    let refusal = match ledger.store_placement() {
        StorePlacement::Account(known) if known == url => return Ok(CommandReply::Unchanged),
        StorePlacement::Migrating(open) if open.url == url => return Ok(CommandReply::Unchanged),
        StorePlacement::Account(known) => {
            format!("the store is already in {known}, and only a store in a folder can be migrated")
        }
        StorePlacement::Migrating(open) => format!(
            "the store is migrating to {}: run `oast operator store migrate --cancel` first",
            open.url
        ),
        StorePlacement::Folder if ledger.farm().store.is_none() => {
            "the farm has not recorded its store yet: see `oast operator store status`".to_owned()
        }
        StorePlacement::Folder => {
            ledger.farm_mut().migration = Some(StoreMigration {
                id: cx.seq,
                url,
                began_at: cx.now,
                phase: MigrationPhase::Checking,
                confirmed: BTreeSet::new(),
                verified: BTreeMap::new(),
                problem: String::new(),
            });
            return Ok(CommandReply::Done);
        }
    };
    Err(CommandRejection::WrongState(refusal))
}

fn cancel_migration(ledger: &mut Ledger) -> Result<CommandReply, CommandRejection> {
    match ledger.store_placement() {
        StorePlacement::Folder => Ok(CommandReply::Unchanged),
        StorePlacement::Account(url) => Err(CommandRejection::WrongState(format!(
            "the store is already in {url}, so no migration can be cancelled"
        ))),
        StorePlacement::Migrating(_) => {
            enter_phase(ledger, MigrationPhase::Cancelled);
            crate::state::workers::cleanup_records::discard_imports(ledger);
            Ok(CommandReply::Done)
        }
    }
}

fn advance_migration(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    migration: Seq,
    from: MigrationPhase,
    members: &[u64],
) -> Result<CommandReply, CommandRejection> {
    let open = in_phase(ledger, migration, from)?;
    if let Some(member) = members.iter().find(|one| !open.confirmed.contains(one)) {
        return Err(CommandRejection::WrongState(format!(
            "member {member} has not confirmed the phase {}",
            from.name()
        )));
    }
    match from {
        MigrationPhase::Checking => enter_phase(ledger, MigrationPhase::Copying),
        MigrationPhase::Copying => enter_phase(ledger, MigrationPhase::Switching),
        MigrationPhase::Switching => {
            let url = open.url.clone();
            ledger.farm_mut().account = Some(url);
            enter_phase(ledger, MigrationPhase::Done);
            audit_end(ledger, cx, "finished");
        }
        MigrationPhase::Done | MigrationPhase::Cancelled | MigrationPhase::Failed => {
            let message = "the migration has ended".to_owned();
            return Err(CommandRejection::WrongState(message));
        }
    }
    Ok(CommandReply::Done)
}

/// The migration, unless the sender's knowledge of it is outdated.
fn in_phase(
    ledger: &mut Ledger,
    id: Seq,
    phase: MigrationPhase,
) -> Result<&mut StoreMigration, CommandRejection> {
    let last = ledger.last_store_migration();
    if !last.is_some_and(|last| (last.id, last.phase) == (id, phase)) {
        return Err(CommandRejection::WrongState(format!(
            "migration {id} is not in the phase {}",
            phase.name()
        )));
    }
    let last = ledger.farm_mut().migration.as_mut();
    Ok(last.expect("it was just found"))
}

fn enter_phase(ledger: &mut Ledger, phase: MigrationPhase) {
    if let Some(migration) = &mut ledger.farm_mut().migration {
        migration.phase = phase;
        migration.confirmed.clear();
    }
}

/// Only the commands of users are audited by themselves.
fn audit_end(ledger: &mut Ledger, cx: &ApplyContext, what: &str) {
    let Some(migration) = ledger.last_store_migration() else {
        return;
    };
    let record = AuditRecord {
        who: "farm".to_owned(),
        what: what.to_owned(),
        object: audit_object(&migration.url),
        reason: migration.problem.clone(),
        ..AuditRecord::default()
    };
    ledger.push_audit(cx, record);
}
