//! Rollout control: pause, resume, promote, approve and freeze.
//!
//! Every action is appended to the rollout, and the current state is derived from that list, so the
//! record and the state cannot disagree.

use std::collections::BTreeSet;

use oast_model::feature::Feature;
use oast_model::fleet::VersionRef;
use oast_model::ids::RolloutId;
use oast_model::names::FleetName;
use oast_model::pipeline::{ApprovalTime, RolloutGate};
use oast_model::principal::{AccessVerb, Principal};
use oast_model::reason::{ReasonCode, UserRemark};
use oast_model::task::CommandEnd;
use oast_model::time::Timestamp;
use serde::{Deserialize, Serialize};

use crate::state::{
    ApplyContext, BatchPhase, CommandRejection, CommandReply, HookState, Ledger, PolicyUse,
    Rollout, RolloutPhase,
};

/// Maximum user actions per rollout.
const SAID_MAX: usize = 200;

/// The author, reason and time of an action.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperatorStamp {
    /// The author.
    pub by: String,
    /// The reason; may be empty.
    pub reason: String,
    /// The time.
    pub at: Timestamp,
}

impl std::fmt::Display for OperatorStamp {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.reason.as_str() {
            "" => write!(f, "by {}", self.by),
            reason => write!(f, "by {}: {reason}", self.by),
        }
    }
}

/// A user action on an active rollout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RolloutControl {
    /// Starts no further batch. The current one is finished and evaluated.
    Pause,
    /// Continues a paused rollout, retrying a failed batch.
    Resume,
    /// Ends the current batch's soak.
    Promote,
    /// Skips all remaining soaks, canary steps and measured gates.
    PromoteAll,
    /// Gives an approval that the policy requires.
    Approve,
    /// Continues without the hook that paused the rollout. Since cluster version 4.
    SkipHook,
}

impl RolloutControl {
    /// The spelling that users write.
    pub const fn as_str(self) -> &'static str {
        match self {
            RolloutControl::Pause => "pause",
            RolloutControl::Resume => "resume",
            RolloutControl::Promote => "promote",
            RolloutControl::PromoteAll => "promote_all",
            RolloutControl::Approve => "approve",
            RolloutControl::SkipHook => "skip_hook",
        }
    }

    /// Parses an action name.
    pub fn read(text: &str) -> Option<RolloutControl> {
        [
            RolloutControl::Pause,
            RolloutControl::Resume,
            RolloutControl::Promote,
            RolloutControl::PromoteAll,
            RolloutControl::Approve,
            RolloutControl::SkipHook,
        ]
        .into_iter()
        .find(|steer| steer.as_str() == text)
    }
}

/// One recorded user action.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ControlRecord {
    /// The action.
    pub what: RolloutControl,
    /// The number of batches that had started.
    pub batches: u32,
    /// The author, reason and time.
    pub signed: OperatorStamp,
}

impl Rollout {
    /// Who paused it, unless it was resumed since.
    pub fn paused_by(&self) -> Option<&OperatorStamp> {
        let last = self
            .said
            .iter()
            .rfind(|said| matches!(said.what, RolloutControl::Pause | RolloutControl::Resume))?;
        (last.what == RolloutControl::Pause).then_some(&last.signed)
    }

    /// The distinct approvers.
    pub fn approvals(&self) -> BTreeSet<&str> {
        self.said
            .iter()
            .filter(|said| self.is_current_approval(said))
            .map(|said| said.signed.by.as_str())
            .collect()
    }

    /// Number of people who must approve at this time.
    fn approvers_needed(&self, when: ApprovalTime) -> usize {
        let needed = self.gates.iter().filter_map(|gate| match gate {
            RolloutGate::Approval(approval) if approval.when == when => {
                usize::try_from(approval.people).ok()
            }
            _ => None,
        });
        needed.max().unwrap_or(0)
    }

    /// The approval that is being collected. One before the first batch and one after it are
    /// separate decisions.
    fn approval_time(&self) -> ApprovalTime {
        let asks = |when: ApprovalTime| self.approvers_needed(when) > 0;
        let has_moved_on = !self.batches.is_empty() && asks(ApprovalTime::After);
        match asks(ApprovalTime::Before) && !has_moved_on {
            true => ApprovalTime::Before,
            false => ApprovalTime::After,
        }
    }

    /// Whether an action counts toward the approval that is being collected.
    fn is_current_approval(&self, approval: &ControlRecord) -> bool {
        let is_spent = approval.batches == 0
            && self.approval_time() == ApprovalTime::After
            && self.approvers_needed(ApprovalTime::Before) > 0;
        approval.what == RolloutControl::Approve && !is_spent
    }

    /// Number of approvals required.
    pub fn required_approvals(&self) -> usize {
        self.approvers_needed(self.approval_time())
    }

    /// Whether missing approvals block the next batch.
    pub fn awaits_approval(&self) -> bool {
        let has_passed_batch = self
            .batches
            .iter()
            .any(|batch| batch.phase == BatchPhase::Passed);
        let is_due = has_passed_batch || self.approval_time() == ApprovalTime::Before;
        is_due && self.approvals().len() < self.required_approvals()
    }

    /// Whether all remaining waits are skipped.
    pub fn skips_waits(&self) -> bool {
        self.back
            || self.is_restart()
            || self
                .said
                .iter()
                .any(|said| said.what == RolloutControl::PromoteAll)
    }

    /// Whether the batch at this index skips further soaking and measuring.
    pub fn is_promoted(&self, place: u32) -> bool {
        self.skips_waits()
            || self
                .said
                .iter()
                .any(|said| said.what == RolloutControl::Promote && said.batches == place + 1)
    }
}

/// Applies a user action to an active rollout.
pub(crate) fn apply_control(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    who: &Principal,
    id: RolloutId,
    what: RolloutControl,
    reason: String,
) -> Result<CommandReply, CommandRejection> {
    let not_found = || CommandRejection::NotFound {
        kind: "open rollout".into(),
        name: id.to_string(),
    };
    let open = ledger.rollouts.get(&id).ok_or_else(not_found)?;
    ledger.check_access(who, AccessVerb::Rollout, Some(&open.team))?;
    // A pause outlasts the decision. Nothing else could take effect before it.
    if let Some(fleet) = ledger.fleets.get(&open.fleet)
        && what != RolloutControl::Pause
    {
        fleet.check_decided()?;
    }
    let unsettled = open.hooks.unsettled().map(|hook| &hook.state);
    // Only a user can tell whether a hook with an unknown outcome has succeeded.
    let is_unknown = matches!(unsettled, Some(HookState::Ended(CommandEnd::Unknown(_))));
    let skips = matches!(what, RolloutControl::Promote | RolloutControl::PromoteAll)
        || (what == RolloutControl::SkipHook && !is_unknown);
    if skips && open.policy == PolicyUse::Enforced {
        ledger.check_access(who, AccessVerb::Override, Some(&open.team))?;
    }
    if open.phase == RolloutPhase::RollingBack
        && open.kind.is_some()
        && what != RolloutControl::Pause
    {
        return Err(CommandRejection::WrongState(format!(
            "rollout {id} is already rolling back"
        )));
    }
    if open.phase == RolloutPhase::RollingBack {
        return Err(CommandRejection::WrongState(format!(
            // Stored text: replicas of all versions must produce the same bytes.
            "rollout {id} is already rolling back, which cannot be paused"
        )));
    }
    let soaks = open
        .open_batch()
        .is_some_and(|batch| matches!(batch.phase, BatchPhase::Soaking { .. }));
    let place = u32::try_from(open.batches.len()).unwrap_or(u32::MAX);
    let unchanged = match what {
        RolloutControl::Pause => open.paused_by().is_some() || open.phase == RolloutPhase::Paused,
        RolloutControl::Resume => open.paused_by().is_none() && open.phase != RolloutPhase::Paused,
        RolloutControl::Promote if open.is_promoted(place.saturating_sub(1)) => true,
        RolloutControl::Promote if !soaks => {
            return Err(CommandRejection::WrongState(format!(
                "no batch of rollout {id} is soaking: there is nothing to promote"
            )));
        }
        RolloutControl::Promote => false,
        RolloutControl::PromoteAll => open.skips_waits(),
        RolloutControl::SkipHook if unsettled.is_none() => {
            return Err(CommandRejection::WrongState(format!(
                "no hook of rollout {id} has failed or has an unknown outcome: there is nothing to skip"
            )));
        }
        RolloutControl::SkipHook => false,
        RolloutControl::Approve if open.required_approvals() == 0 => {
            return Err(CommandRejection::WrongState(format!(
                "the policy of rollout {id} requires no approval"
            )));
        }
        RolloutControl::Approve => {
            if let Some(problem) = own_change(ledger, open, who) {
                return Err(CommandRejection::Forbidden(problem));
            }
            let mut approvers = open.approvals().into_iter();
            approvers.any(|approver| ledger.is_same_user(approver, &who.name))
        }
    };
    if unchanged {
        return Ok(CommandReply::Unchanged);
    }
    if open.said.len() >= SAID_MAX {
        return Err(CommandRejection::Exhausted(format!(
            "more than {SAID_MAX} actions were recorded for rollout {id}: abort it, or let it continue"
        )));
    }
    let continues = matches!(what, RolloutControl::Resume | RolloutControl::SkipHook);
    if continues
        && open.phase == RolloutPhase::Paused
        && let Some(reason) = ledger.earlier_rejection(open)
    {
        return Err(reason.into());
    }
    if continues && let Some(problem) = revocation_reason(ledger, &open.to) {
        return Err(CommandRejection::WrongState(problem.to_string()));
    }
    let rollout = ledger.rollouts.get_mut(&id).expect("found above");
    if continues && rollout.phase == RolloutPhase::Paused {
        rollout.hooks.settle(match what {
            RolloutControl::SkipHook => HookState::Skipped,
            _ => HookState::Pending,
        });
        // Paused => Planned | Rolling: the batch that failed is tried again.
        rollout.phase = rollout.phase_between();
        rollout.reason = None;
        rollout.clear_fault(cx.now);
    }
    rollout.said.push(ControlRecord {
        what,
        batches: place,
        signed: OperatorStamp {
            by: who.name.clone(),
            reason,
            at: cx.now,
        },
    });
    rollout.changed = cx.seq;
    Ok(CommandReply::Done)
}

/// Why this user's approval does not count; None if it does.
pub(super) fn own_change(ledger: &Ledger, open: &Rollout, who: &Principal) -> Option<String> {
    let by_others =
        |gate: &RolloutGate| matches!(gate, RolloutGate::Approval(approval) if approval.by_others);
    if !ledger.has(Feature::ApprovalByOthers) || !open.gates.iter().any(by_others) {
        return None;
    }
    let version = ledger.versions.get(&open.to);
    let did = match ledger.is_same_user(&open.requested_by, &who.name) {
        true => "requested this rollout",
        false if version.is_some_and(|version| version.is_by(ledger, &who.name)) => {
            "made this change"
        }
        false
            if open
                .authors
                .iter()
                .any(|by| ledger.is_author(by, &who.name)) =>
        {
            "made a part of this change"
        }
        false => return None,
    };
    // A pipeline cannot relax the gate of a fleet's policy.
    let place = match open.policy {
        PolicyUse::Enforced => "each approval gate, including the fleet's",
        PolicyUse::Unbound | PolicyUse::Overridden(_) => "the pipeline",
    };
    Some(format!(
        "`{}` {did}, and its policy requires another user's approval (or `approval: {{ allowRequester: true }}` in {place})",
        who.name
    ))
}

/// Why a version must not be rolled out; none when it may.
pub(crate) fn revocation_reason(ledger: &Ledger, version: &VersionRef) -> Option<ReasonCode> {
    let why = ledger.versions.get(version)?.revoked.as_ref()?;
    Some(ReasonCode::VersionRevoked {
        version: version.clone(),
        by: UserRemark::new(&why.by, Some(&why.reason)),
    })
}

/// Freezes one or all fleets, or unfreezes them if no reason is given. Rollbacks to a good version
/// are never blocked.
pub(crate) fn freeze_fleets(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    who: &Principal,
    fleet: Option<FleetName>,
    reason: Option<String>,
) -> Result<CommandReply, CommandRejection> {
    let frozen = reason.map(|reason| OperatorStamp {
        by: who.name.clone(),
        reason,
        at: cx.now,
    });
    let Some(name) = fleet else {
        ledger.check_access(who, AccessVerb::Rollout, None)?;
        if ledger.farm().frozen.is_some() == frozen.is_some() {
            return Ok(CommandReply::Unchanged);
        }
        ledger.farm_mut().frozen = frozen;
        return Ok(CommandReply::Done);
    };
    let not_found = || CommandRejection::NotFound {
        kind: "fleet".into(),
        name: name.to_string(),
    };
    let fleet_record = ledger.fleets.get(&name).ok_or_else(not_found)?;
    ledger.check_access(who, AccessVerb::Rollout, Some(&fleet_record.spec.team))?;
    if fleet_record.frozen.is_some() == frozen.is_some() {
        return Ok(CommandReply::Unchanged);
    }
    let fleet_record = ledger.fleets.get_mut(&name).expect("found above");
    fleet_record.frozen = frozen;
    fleet_record.changed = cx.seq;
    Ok(CommandReply::Done)
}

impl Ledger {
    /// The fleet-level or farm-wide freeze that applies to a fleet.
    pub fn frozen(&self, fleet: &FleetName) -> Option<&OperatorStamp> {
        let own = self.fleets.get(fleet)?.frozen.as_ref();
        own.or_else(|| self.farm().frozen.as_ref())
    }
}
