//! Rollbacks that a user requests, with or without an active rollout.
//!
//! ```text
//! no active rollout                          --> a rollout to the target
//! the active rollout leads to the target     --> it continues
//! the target is the rollout's stable version --> the rollout is aborted
//! any other target                           --> the rollout ends, and one to the target starts
//! ```

use oast_model::fleet::VersionRef;
use oast_model::ids::RolloutId;
use oast_model::principal::Principal;
use oast_model::reason::{EndReason, ReasonCode, UserRemark};

use super::moves::MoveKind;
use super::rollout;
use super::rollout_control::revocation_reason;
use crate::state::fleets::revisions;
use crate::state::images::revoke_version;
use crate::state::{ApplyContext, CommandRejection, FleetRecord, Ledger, Rollout, RolloutPhase};

/// Maximum number of releases that a rollback offers.
const CHOICES_MAX: usize = 5;

impl Rollout {
    /// The version to which aborting it returns, if that release differs from the one that it brings.
    fn stable_version(&self) -> Option<&VersionRef> {
        let stable = self.from.as_ref().filter(|_| !self.is_repeat());
        stable.filter(|_| !self.rollback)
    }

    /// The release, user and words of the rollback that started or ended it. Its reason has only the
    /// version, which two releases can share.
    pub fn rollback_details(&self) -> Option<String> {
        let code = self.reason.as_ref()?.code()?;
        let ReasonCode::RollbackRequested { version, by } = &*code else {
            return None;
        };
        let (reached, revision) = match self.phase {
            RolloutPhase::RollingBack | RolloutPhase::RolledBack => {
                (self.from.as_ref(), self.settings.from)
            }
            _ => (Some(&self.to), self.settings.to),
        };
        Some(match reached == Some(version) {
            true => format!("{} by {by}", revision.of(version)),
            // Another rollout has taken over.
            false => format!("{version} by {by}"),
        })
    }
}

impl Ledger {
    /// Whether a rollout has a previous version to which it may return.
    pub(crate) fn can_return(&self, rollout: &Rollout) -> bool {
        rollout.from.is_some() && self.return_obstacle(rollout).is_none()
    }

    /// Why a rollout must not return to its previous version.
    pub(crate) fn return_obstacle(&self, rollout: &Rollout) -> Option<ReasonCode> {
        let fleet = rollout.fleet.clone();
        let kept = rollout
            .follows_restore
            .then_some(ReasonCode::KeptAfterRestore { fleet });
        let from = rollout.from.as_ref();
        from.and_then(|from| revocation_reason(self, from)).or(kept)
    }

    /// The version to which a rollback takes a fleet unless the user names one. During a rollout
    /// that is the stable version, and during a rollback the version that it is heading for. After a
    /// change of only settings it is the good version, which then gets its previous settings.
    pub fn rollback_target(&self, fleet: &FleetRecord) -> Option<VersionRef> {
        if fleet.restore.is_some() {
            return None;
        }
        let active = fleet.active.and_then(|id| self.rollouts.get(&id));
        let target = active.and_then(|rollout| match rollout.phase {
            RolloutPhase::RollingBack => rollout.stable_version(),
            _ if rollout.rollback => Some(&rollout.to),
            _ => rollout.stable_version(),
        });
        let target = target.filter(|version| revocation_reason(self, version).is_none());
        let target = target.cloned().or_else(|| self.settings_rollback(fleet));
        target.or_else(|| self.earlier_good_version(fleet))
    }

    /// The versions to offer for a rollback: the default target, and then the others that ran well
    /// on the fleet, most recent first. None while a restore leaves the most recent ones unknown.
    pub fn rollback_choices(&self, fleet: &FleetRecord) -> Vec<VersionRef> {
        if fleet.restore.is_some() {
            return Vec::new();
        }
        let mut choices: Vec<VersionRef> = self.rollback_target(fleet).into_iter().collect();
        let current = fleet.target.as_ref().map(|target| &target.version);
        let well = fleet.well.iter().map(|well| &well.version);
        for version in fleet.good.iter().chain(well).chain(&fleet.previous_good) {
            let record = self.versions.get(version);
            let is_usable = record.is_some_and(|record| record.revoked.is_none())
                && self.can_return_to(fleet, version)
                && !self.has_rejected(fleet, version);
            if is_usable && Some(version) != current && !choices.contains(version) {
                choices.push(version.clone());
            }
        }
        choices.truncate(CHOICES_MAX);
        choices
    }

    /// The active rollout, if aborting it is all that a rollback to this version takes.
    pub fn rollout_to_abort(&self, fleet: &FleetRecord, to: &VersionRef) -> Option<RolloutId> {
        let active = self.rollouts.get(&fleet.active?)?;
        let returns = active.from.as_ref() == Some(to) && self.can_return(active);
        returns.then_some(active.id)
    }
}

/// The reason that a rollback leaves on a rollout.
pub(super) fn rollback_reason(who: &Principal, to: &VersionRef, note: &str) -> ReasonCode {
    ReasonCode::RollbackRequested {
        version: to.clone(),
        by: UserRemark::new(&who.name, Some(note.trim()).filter(|note| !note.is_empty())),
    }
}

/// Carries out a rollback with the active rollout, if that can reach the target. Returns false and
/// changes nothing otherwise.
pub(super) fn redirect_rollout(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    id: RolloutId,
    to: &VersionRef,
    reason: &EndReason,
) -> bool {
    let active = ledger.rollouts.get(&id).expect("a fleet's active rollout");
    let name = active.fleet.clone();
    let fleet = ledger.fleets.get(&name).expect("a rollout's fleet");
    let is_moving = active.phase != RolloutPhase::Paused && active.paused_by().is_none();
    let is_under_way = match active.phase {
        RolloutPhase::RollingBack => active.wanted() == Some(to),
        _ => {
            (active.rollback || active.kind == Some(MoveKind::Return))
                && active.to == *to
                && is_moving
        }
    };
    if !is_under_way && ledger.rollout_to_abort(fleet, to).is_none() {
        return false;
    }
    // A queued version would undo the rollback as soon as it ends.
    revoke_version::drop_request(ledger, cx, &name, reason);
    if !is_under_way {
        rollout::roll_back(ledger, cx, id, reason.clone());
    }
    true
}

/// Rejects a rollback to the very version that the active rollout is bringing.
pub(super) fn check_target(active: &Rollout, to: &VersionRef) -> Result<(), CommandRejection> {
    let is_forward = !active.rollback
        && active.kind != Some(MoveKind::Return)
        && active.phase != RolloutPhase::RollingBack;
    match is_forward && active.to == *to {
        false => Ok(()),
        true => Err(CommandRejection::WrongState(format!(
            "rollout {} is bringing {to} already: wait for it to finish, or name another version",
            active.id
        ))),
    }
}

/// Ends the active rollout where it stands, which starts the rollback that is queued behind it.
pub(super) fn supersede_rollout(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    id: RolloutId,
    reason: &EndReason,
) {
    let active = ledger.rollouts.get(&id).expect("a fleet's active rollout");
    // A rollout away from a revoked version is probably the fix, and not what the user rejects,
    // unless it has failed.
    let has_failed = active.kind.is_some() && active.fault.is_some();
    let stable = active.stable_version();
    let is_rejected = stable
        .is_some_and(|stable| has_failed || revocation_reason(ledger, stable).is_none())
        && active.phase != RolloutPhase::RollingBack
        && active.kind != Some(MoveKind::Return)
        && active.blames_version();
    if is_rejected && active.changes_only_settings() {
        revisions::block_failed(ledger, id);
    } else if is_rejected {
        let (name, version) = (active.fleet.clone(), active.to.clone());
        let fleet = ledger.fleets.get_mut(&name).expect("a rollout's fleet");
        fleet.barred.insert(version);
    }
    rollout::interrupt(ledger, cx, id, reason);
    rollout::finish(ledger, cx, id, RolloutPhase::Failed, Vec::new());
}

/// Marks a rollout that has just started as a user's rollback.
pub(super) fn mark_as_rollback(ledger: &mut Ledger, id: RolloutId, reason: EndReason) {
    let rollout = ledger.rollouts.get(&id).expect("it has just started");
    let fleet = ledger
        .fleets
        .get(&rollout.fleet)
        .expect("a rollout's fleet");
    let earlier = fleet.well.iter().map(|well| &well.version);
    let mut candidates = earlier.chain(&fleet.previous_good).chain(&fleet.good);
    let ran_here = rollout.kind.is_none() && candidates.any(|version| *version == rollout.to);
    let rollout = ledger.rollouts.get_mut(&id).expect("found above");
    rollout.urgent = ran_here;
    if ran_here {
        // They were written for a later version, and no absent approver or server may stop a rollback.
        rollout.gates.clear();
    }
    rollout.reason = Some(reason);
}
