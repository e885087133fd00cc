//! The audit log: a hash chain of changes, denied requests and secret deliveries, stored in the
//! history and in every backup.
//!
//! From cluster version 3 on, it records changes by users and scripts. Runs are excluded, because
//! each run's own record names its initiator. Events without a command of their own arrive as
//! [`Command::NoteAudit`]. Each record holds its predecessor's digest, and the leader periodically
//! signs the newest. Retention prunes only the oldest records, only if a signature
//! covers them, and the pruning is itself recorded.

use oast_model::audit::AuditRecord;
use oast_model::codec;
use oast_model::digest::Digest;
use oast_model::feature::Feature;
use oast_model::fleet::VersionRef;
use oast_model::ids::{RolloutId, Seq};
use oast_model::names::{FleetName, SecretName, TeamName};
use oast_model::principal::{PrincipalKind, TeamRole};
use oast_model::reason::EndReason;
use oast_model::resource::{Resource, ResourceKind};
use oast_model::time::Timestamp;
use serde::{Deserialize, Serialize};

use crate::state::images::sharing::AudienceChange;
use crate::state::rollouts::policy;
use crate::state::teams::members::MemberAction;
use crate::state::version::is_default;
use crate::state::{
    AccessToken, ApplyContext, Command, CommandRejection, CommandReply, CommandRequest,
    HistoryRecord, KeyChangeCause, Ledger, PRUNE_MAX, RolloutControl, UserIdentity,
};

mod details;
#[cfg(test)]
mod tests;

/// Maximum audit records per command.
pub const NOTES_MAX: usize = 100;

/// Kind of an audit record in the history.
pub const AUDIT: u8 = b'a';

/// The newest record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditHead {
    /// Its number.
    pub number: u64,
    /// Its digest.
    pub digest: Digest,
    /// The number of the newest record that signs its predecessors; 0 if there is none.
    pub sealed: u64,
    /// The number of the newest pruned record; 0 if none was pruned.
    #[serde(default, skip_serializing_if = "is_default")]
    pub removed: u64,
}

/// A command's action, object, team and reason.
struct CommandSummary<'c> {
    what: &'static str,
    object: String,
    team: Option<TeamName>,
    reason: Option<&'c str>,
}

impl Ledger {
    /// Describes a request before it is applied. None if it is not audited.
    pub(crate) fn audit_record_for(&self, request: &CommandRequest) -> Option<AuditRecord> {
        let who = match (&request.principal.kind, &request.command) {
            (PrincipalKind::User, _) => &request.principal.name,
            // A sign-in: the farm creates the token.
            (_, Command::CreateToken { person, .. }) => &person.as_ref()?.name,
            _ => return None,
        };
        if !self.has(Feature::AuditLog) {
            return None;
        }
        let CommandSummary {
            what,
            object,
            team,
            reason,
        } = self.summarize_command(&request.command)?;
        let signed_in = request.principal.kind == PrincipalKind::Farm;
        let what = if signed_in { "signed in with" } else { what };
        let mut changes: Vec<String> = self.policy_change(&request.command).into_iter().collect();
        if self.has(Feature::TeamMembers) {
            changes.extend(self.change_details(&request.command));
        }
        Some(AuditRecord {
            who: who.clone(),
            token: request.principal.token.clone().unwrap_or_default(),
            what: what.to_owned(),
            object,
            team,
            reason: match changes.is_empty() {
                true => reason.unwrap_or_default().to_owned(),
                false => changes.join("; "),
            },
            ..AuditRecord::default()
        })
    }

    /// What a command changes in a fleet's rollout policy.
    fn policy_change(&self, command: &Command) -> Option<String> {
        let (name, after) = match command {
            Command::ApplyResource { resource, .. } | Command::ApplyHeld { resource, .. } => {
                match &**resource {
                    Resource::Fleet(fleet) => (fleet.name.as_str(), fleet.rollout.as_deref()),
                    Resource::Repository(_) | Resource::Team(_) => return None,
                }
            }
            Command::DeleteResource {
                kind: ResourceKind::Fleet,
                name,
            } => (name.as_str(), None),
            Command::PruneResource(target) if target.kind == ResourceKind::Fleet => {
                (target.key.as_str(), None)
            }
            _ => return None,
        };
        let before = self.fleets.get(name).and_then(|fleet| fleet.policy());
        policy::describe_change(before, after)
    }

    /// The object of an audited command, and the team that owns it.
    pub fn object_of(&self, command: &Command) -> Option<(String, Option<TeamName>)> {
        let summary = self.summarize_command(command)?;
        Some((summary.object, summary.team))
    }

    /// Appends a change to the audit log.
    pub(crate) fn audit(
        &mut self,
        cx: &ApplyContext,
        mut record: AuditRecord,
        answer: &CommandReply,
    ) {
        let started = self.rollouts.get(&RolloutId(cx.seq));
        if let Some(rollout) = started.filter(|rollout| rollout.changes_settings()) {
            // Stored text: replicas of all versions must produce the same bytes.
            let gap = if record.reason.is_empty() { "" } else { "; " };
            let (id, release) = (rollout.id, rollout.new_release());
            record.reason = format!("{}{gap}{id} brings release {release}", record.reason);
        }
        if *answer != CommandReply::Unchanged {
            self.push_audit(cx, record);
        }
    }

    pub(crate) fn push_audit(&mut self, cx: &ApplyContext, record: AuditRecord) {
        let before = self.farm().audit;
        let last = before.map_or(0, |before| before.number);
        let number = self.next_audit_number(last);
        let record = AuditRecord {
            at: cx.now,
            number,
            follows: (number != last + 1).then_some(last),
            before: before.map(|before| before.digest),
            ..record
        };
        let bytes = codec::encode(&record);
        self.advance_history_hash(AUDIT, &bytes);
        let sealed = match record.seal.as_str() {
            "" => before.map_or(0, |before| before.sealed),
            _ => record.number,
        };
        let removed = before.map_or(0, |before| before.removed);
        let farm = self.farm_mut();
        farm.history_seq = cx.seq;
        farm.audit = Some(AuditHead {
            number: record.number,
            digest: Digest::of(&bytes),
            sealed,
            removed: removed.max(record.removed),
        });
        self.history.push(HistoryRecord {
            seq: cx.seq,
            kind: AUDIT,
            id: Seq::from_u64(record.number),
            bytes,
        });
    }

    /// Names a user's new token with the role that it really grants, since `limit` only narrows it.
    fn describe_user_token(
        &self,
        name: &str,
        limit: TeamRole,
        team: Option<&TeamName>,
        person: &UserIdentity,
    ) -> String {
        let token = AccessToken {
            person: Some(person.clone()),
            ..AccessToken::user(name.to_owned(), limit, team.cloned(), Timestamp::default())
        };
        let role = self
            .highest_role(&token)
            .map_or("no role", TeamRole::as_str);
        let user = &person.name;
        let token = match self.check_binding(person) {
            Ok(Some(account)) => format!("token of {name} ({role}), binding {user} to {account}"),
            _ if person.farm.is_some() || person.account.is_some() => {
                format!("token of {name} ({role})")
            }
            _ => format!("token of {name} ({role}) for {user}"),
        };
        let settled = person.settles.iter();
        let settled =
            settled.map(|(entry, kind)| format!(", reading {entry} as a {}", kind.as_str()));
        std::iter::once(token).chain(settled).collect()
    }

    /// Summarizes a command for the audit log.
    fn summarize_command<'c>(&self, command: &'c Command) -> Option<CommandSummary<'c>> {
        let fleet = |name: &FleetName| {
            let team = self.fleets.get(name).map(|fleet| fleet.spec.team.clone());
            (format!("fleet {name}"), team)
        };
        let rollout = |id: &RolloutId| {
            let open = self.rollouts.get(id);
            let of = open.map_or_else(String::new, |open| format!(" of {}", open.fleet));
            (format!("{id}{of}"), open.map(|open| open.team.clone()))
        };
        let version = |version: &VersionRef| {
            let team = self.versions.get(version).map(|known| known.team.clone());
            (version.to_string(), team)
        };
        let secret =
            |team: &TeamName, name: &SecretName| (format!("secret {name}"), Some(team.clone()));
        let farm = |object: String| (object, None);
        let (what, (object, team), reason) = match command {
            Command::CreateToken {
                name,
                role,
                team,
                person: Some(person),
                ..
            } if self.has(Feature::UserBindings) => {
                let object = self.describe_user_token(name, *role, team.as_ref(), person);
                ("made", (object, team.clone()), None)
            }
            Command::ReleaseUser { name } => {
                let account = self.account_of(name);
                let from = account.map_or_else(String::new, |account| format!(" from {account}"));
                ("released", farm(format!("user {name}{from}")), None)
            }
            Command::CreateToken {
                name, role, team, ..
            } => {
                let object = format!("token of {name} ({})", role.as_str());
                ("made", (object, team.clone()), None)
            }
            Command::RevokeToken { name, .. } => {
                let mut known = self.tokens.iter().map(|(_, token)| &token.principal);
                let known = known.find(|who| who.name == *name);
                let team = known.and_then(|who| who.team.clone());
                ("revoked", (format!("token of {name}"), team), None)
            }
            Command::ChangeMember(change) => {
                let what = match change.action {
                    MemberAction::Grant(_) => "set the role of",
                    MemberAction::Remove | MemberAction::RemoveAndRevoke => "removed",
                    MemberAction::Revoke => "revoked the tokens of",
                };
                let team = Some(change.team.clone());
                (what, (change.member.to_string(), team), None)
            }
            Command::PruneResource(target) => {
                let object = format!("{} {}", target.kind.as_str().to_lowercase(), target.key);
                ("pruned", (object, Some(target.team.clone())), None)
            }
            Command::ApplyHeld { resource, .. } => {
                let object = format!(
                    "{} {}",
                    resource.kind().as_str().to_lowercase(),
                    resource.name()
                );
                let team = Some(resource.team().clone());
                ("applied, holding its settings,", (object, team), None)
            }
            Command::ApplyResource { resource, .. } => {
                let kind = resource.kind().as_str().to_lowercase();
                let object = format!("{kind} {}", resource.name());
                ("applied", (object, Some(resource.team().clone())), None)
            }
            Command::DeleteResource { kind, name } => {
                let object = format!("{} {name}", kind.as_str().to_lowercase());
                let team = match kind {
                    ResourceKind::Team => TeamName::new(name.as_str()).ok(),
                    ResourceKind::Repository => {
                        let known = self.repositories.get(name.as_str());
                        known.map(|known| known.spec.team.clone())
                    }
                    ResourceKind::Fleet => {
                        let known = self.fleets.get(name.as_str());
                        known.map(|known| known.spec.team.clone())
                    }
                };
                ("deleted", (object, team), None)
            }
            Command::SetSecret { team, name, .. } => ("set", secret(team, name), None),
            Command::StoreSecret(stored) => {
                let object = stored.scope.describe(&stored.name);
                ("set", (object, Some(stored.team().clone())), None)
            }
            Command::DeleteFleetSecret { fleet: of, name } => {
                let (of, team) = fleet(of);
                ("deleted", (format!("secret {name} of {of}"), team), None)
            }
            Command::SetSigningKey(change) => {
                let signing = farm(format!("the signing key to {}", change.id));
                match &change.cause {
                    KeyChangeCause::First => return None,
                    KeyChangeCause::Rotation { reason, force } => {
                        let what = if *force { "force-rotated" } else { "rotated" };
                        (what, signing, Some(reason))
                    }
                    KeyChangeCause::Reencryption => {
                        let object = format!("the encryption key to {}", change.private_key.key);
                        ("changed", farm(object), None)
                    }
                }
            }
            Command::DeleteSecret { team, name } => ("deleted", secret(team, name), None),
            Command::PermitRun { run } => {
                let open = self.runs.get(run).filter(|open| open.awaits_permission())?;
                let commit = open.origin.commit().unwrap_or_default();
                let object = format!("run {run} of commit {commit} from a fork");
                ("permitted", (object, Some(open.team.clone())), None)
            }
            Command::CancelRun { run, reason } => {
                let team = self.runs.get(run).map(|run| run.team.clone());
                ("cancelled", (format!("run {run}"), team), Some(reason))
            }
            Command::BeginRollout {
                fleet: name,
                version,
                by_hand,
            } => {
                let (object, team) = fleet(name);
                let to = version.as_ref();
                let to = to.map_or_else(String::new, |to| format!(" to {to}"));
                let is_rollback = by_hand.rollback || version.is_none();
                let (what, reason) = match &by_hand.override_reason {
                    Some(reason) => ("overrode the policy and began a rollout", reason),
                    None if is_rollback && self.has(Feature::ImmediateRollbacks) => {
                        ("rolled back", &by_hand.reason)
                    }
                    None => ("began a rollout", &by_hand.reason),
                };
                (what, (format!("{object}{to}"), team), Some(reason))
            }
            Command::AbortRollout {
                rollout: id,
                reason,
                ..
            } => match reason {
                EndReason::Text(note) => ("aborted", rollout(id), Some(note)),
                EndReason::Code(_) => ("aborted", rollout(id), None),
            },
            Command::SteerRollout {
                rollout: id,
                what,
                reason,
            } => {
                let what = match what {
                    RolloutControl::Pause => "paused",
                    RolloutControl::Resume => "resumed",
                    RolloutControl::Promote | RolloutControl::PromoteAll => "promoted",
                    RolloutControl::Approve => "approved",
                    RolloutControl::SkipHook => "skipped the hook of",
                };
                (what, rollout(id), Some(reason))
            }
            Command::RestartFleet {
                fleet: name,
                instances,
                reason,
            } => {
                let (object, team) = fleet(name);
                let names: Vec<&str> = instances.iter().map(|name| name.as_str()).collect();
                let object = match names.as_slice() {
                    [] => object,
                    names => format!("{} of {object}", names.join(", ")),
                };
                ("restarted", (object, team), Some(reason))
            }
            Command::StartCommand {
                fleet: name,
                start:
                    crate::state::CommandStart::Manual {
                        command, reason, ..
                    },
            } => {
                let (object, team) = fleet(name);
                (
                    "ran",
                    (format!("`{command}` on {object}"), team),
                    Some(reason),
                )
            }
            Command::CancelCommand {
                fleet: name,
                execution,
                reason,
            } => {
                let (object, team) = fleet(name);
                (
                    "cancelled",
                    (format!("{execution} of {object}"), team),
                    Some(reason),
                )
            }
            Command::Freeze {
                fleet: name,
                reason,
            } => {
                let what = if reason.is_some() { "froze" } else { "unfroze" };
                let all = || farm("every fleet".to_owned());
                (what, name.as_ref().map_or_else(all, fleet), reason.as_ref())
            }
            Command::DecideRestore(decision) => {
                let what = match decision.enforces {
                    true => "enforced the restored state on",
                    false => "kept what runs on",
                };
                let all = || farm("every fleet".to_owned());
                (what, decision.fleet.as_ref().map_or_else(all, fleet), None)
            }
            Command::MoveChannel {
                image,
                channel,
                number,
                ..
            } => {
                let to = number.map_or_else(|| " back".to_owned(), |to| format!(" to {to}"));
                let team = self.images.get(image).map(|image| image.team.clone());
                ("moved", (format!("{image}@{channel}{to}"), team), None)
            }
            Command::StartRescan { version: named } => ("rescanned", version(named), None),
            Command::RevokeVersion {
                version: named,
                reason,
            } => {
                let what = if reason.is_some() {
                    "revoked"
                } else {
                    "restored"
                };
                (what, version(named), reason.as_ref())
            }
            Command::DeleteVersion {
                version: named,
                keep_copies,
            } => {
                let (object, team) = version(named);
                let mut pending = self.pending_removals();
                let pending = pending.find(|one| one.removal.version == *named);
                let team = team.or_else(|| pending.map(|one| one.task.team.clone()));
                let what = match *keep_copies {
                    true => "deleted, without its gallery copies,",
                    false => "deleted",
                };
                (what, (object, team), None)
            }
            Command::DeleteChannel { image, channel } => {
                let team = self.images.get(image).map(|image| image.team.clone());
                ("deleted", (format!("{image}@{channel}"), team), None)
            }
            Command::ShareImage { image, change } => {
                let team = self.images.get(image).map(|image| image.team.clone());
                let (what, object) = match change {
                    AudienceChange::Grant(to) => ("shared", format!("image {image} with {to}")),
                    AudienceChange::Withdraw(to) => {
                        ("stopped sharing", format!("image {image} with {to}"))
                    }
                    AudienceChange::Clear => ("stopped sharing", format!("image {image}")),
                };
                (what, (object, team), None)
            }
            Command::RevokeLayer { layer, reason } => (
                "revoked",
                farm(format!("layer {}", layer.short())),
                Some(reason),
            ),
            Command::RecordStore { identity } => {
                let object = format!("the store {}", identity.artifacts);
                ("accepted", farm(object), None)
            }
            Command::PlaceStore(change) => {
                let (what, object) = self.describe_placement(change)?;
                (what, farm(object), None)
            }
            Command::ChangeExport { target, .. } => {
                ("forgot", farm(format!("the export to {target}")), None)
            }
            Command::HoldVersion { held } => {
                let what = if *held { "held" } else { "released" };
                (what, farm("the cluster version".to_owned()), None)
            }
            Command::CreateJoinToken { worker, .. } => {
                let who = worker
                    .as_ref()
                    .map_or("any worker", |worker| worker.as_str());
                ("made", farm(format!("join token of {who}")), None)
            }
            Command::RevokeJoinToken { id } => ("revoked", farm(format!("join token {id}")), None),
            Command::RemoveWorker { worker, reason } => {
                let what = if reason.is_some() {
                    "removed"
                } else {
                    "readmitted"
                };
                (what, farm(format!("worker {worker}")), reason.as_ref())
            }
            Command::DrainWorker { worker, reason } => {
                let what = if reason.is_some() {
                    "drained"
                } else {
                    "let work again"
                };
                (what, farm(format!("worker {worker}")), reason.as_ref())
            }
            Command::ReserveWorker { worker, teams } => {
                let teams: Vec<&str> = teams.iter().map(TeamName::as_str).collect();
                let whom = match teams.as_slice() {
                    [] => "everybody".to_owned(),
                    teams => teams.join(", "),
                };
                (
                    "reserved",
                    farm(format!("worker {worker} for {whom}")),
                    None,
                )
            }
            Command::ReleaseName { kind, name, .. } => {
                ("released", farm(format!("{} {name}", kind.as_str())), None)
            }
            // Runs have their own records, and the other commands are internal.
            _ => return None,
        };
        Some(CommandSummary {
            what,
            object,
            team,
            reason: reason.map(String::as_str),
        })
    }
}

/// Records events from members: denials and secret deliveries.
pub(crate) fn record_events(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    records: Vec<AuditRecord>,
) -> Result<CommandReply, CommandRejection> {
    if records.len() > NOTES_MAX {
        return Err(CommandRejection::Exhausted(format!(
            "one command can add at most {NOTES_MAX} records"
        )));
    }
    if records.is_empty() {
        return Ok(CommandReply::Unchanged);
    }
    for record in records {
        let audit_record = AuditRecord {
            seal: String::new(),
            removed: 0,
            ..record
        };
        ledger.push_audit(cx, audit_record);
    }
    Ok(CommandReply::Done)
}

/// Prunes the oldest records and records that it did.
pub(crate) fn trim_records(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    records: &[u64],
    last: u64,
) -> Result<CommandReply, CommandRejection> {
    if records.len() > PRUNE_MAX {
        return Err(CommandRejection::Exhausted(format!(
            "one command can remove at most {PRUNE_MAX} records"
        )));
    }
    let head = ledger.farm().audit;
    let (removed, sealed) = head.map_or((0, 0), |head| (head.removed, head.sealed));
    let numbers: Vec<u64> = ledger
        .audit_numbers_after(removed)
        .take(records.len())
        .collect();
    let is_next = *numbers.last().unwrap_or(&removed) == last;
    if !is_next || !records.is_sorted_by(|a, b| a < b) {
        return Err(CommandRejection::WrongState(format!(
            "audit records must be removed in order, starting at {}",
            ledger.next_audit_number(removed)
        )));
    }
    if records.is_empty() {
        return Ok(CommandReply::Unchanged);
    }
    if last >= sealed {
        return Err(CommandRejection::WrongState(format!(
            "record {last} of the audit log is not signed yet"
        )));
    }
    for (record, number) in records.iter().zip(numbers) {
        ledger.prune_record(*record, AUDIT, Seq::from_u64(number));
    }
    let audit_record = AuditRecord {
        who: "farm".to_owned(),
        what: "removed".to_owned(),
        object: format!("records up to {last}"),
        reason: match cx.has_codes {
            // Stored text: replicas of all versions must produce the same bytes.
            true => "they are older than the farm's retention period".to_owned(),
            false => "they are older than this farm keeps them".to_owned(),
        },
        removed: last,
        ..AuditRecord::default()
    };
    ledger.push_audit(cx, audit_record);
    Ok(CommandReply::Done)
}

/// Signs everything up to a record, which must be the newest.
pub(crate) fn seal_records(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    number: u64,
    seal: String,
) -> Result<CommandReply, CommandRejection> {
    let newest = ledger.farm().audit.map(|head| head.number);
    if newest != Some(number) {
        return Err(CommandRejection::WrongState(format!(
            "record {number} is not the newest of the audit log"
        )));
    }
    let record = AuditRecord {
        who: "farm".to_owned(),
        what: "signed".to_owned(),
        object: format!("records up to {number}"),
        seal,
        ..AuditRecord::default()
    };
    ledger.push_audit(cx, record);
    Ok(CommandReply::Done)
}
