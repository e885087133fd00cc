//! Explains what blocks a rollout's next batch. Shared by the leader, the web UI and the CLI.

use std::fmt;

use oast_model::fleet::{GateOutcome, GateReading, ObservedFleet};
use oast_model::pipeline::RolloutGate;
use oast_model::time::Timestamp;

use super::plan::{pending_gate, saw_last_batch};
use super::readiness::obstacles_of;
use super::services::pending_poll;
use crate::state::{BatchPhase, OperatorStamp, Rollout, RolloutPhase};

/// What a rollout waits for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RolloutWait {
    /// A batch failed, and the policy waits for a user's decision.
    Failure(String),
    /// A user paused it.
    Held(OperatorStamp),
    /// The fleet, or the whole farm, is frozen.
    Frozen(OperatorStamp),
    /// Approvals are outstanding.
    Approval {
        /// The number of approvals given.
        have: usize,
        /// The number of approvals required.
        need: usize,
    },
    /// No window of its policy is open.
    Window(String),
    /// Its newest batch must stay healthy until this time.
    Soak(Timestamp),
    /// The soak has ended, and a gate has not passed yet.
    Gate(String),
    /// The fleet's instances cannot be observed.
    Provider(String),
    /// Its version has no full replica on Azure yet. Holds the reason if no fast copy helps.
    Replica(Option<String>),
    /// The cloud would reject the fleet's settings, or leave it unreachable.
    Misconfigured(String),
    /// The hook with this command is running.
    Hook(String),
    /// The farm was restored, and an operator decides whether it continues.
    Restored,
}

/// External conditions that can block a rollout.
#[derive(Clone, Copy, Debug)]
pub struct WaitContext<'a> {
    /// The freeze that applies, if any.
    pub frozen: Option<&'a OperatorStamp>,
    /// The evaluated deployment windows.
    pub windows: &'a [GateReading],
    /// The provider's observation, if available.
    pub seen: Option<&'a ObservedFleet>,
    /// The caller's current time.
    pub now: Timestamp,
}

impl RolloutWait {
    /// What an active rollout is waiting for. A decision that a user must take comes first, then an
    /// unreachable provider.
    pub fn of(rollout: &Rollout, around: &WaitContext<'_>) -> Option<RolloutWait> {
        let wait = RolloutWait::by_policy(rollout, around);
        let needs_user = matches!(
            wait,
            Some(RolloutWait::Failure(_) | RolloutWait::Held(_) | RolloutWait::Approval { .. })
        );
        match around.seen.and_then(|seen| seen.error.as_ref()) {
            Some(error) if !needs_user && rollout.ended_at.is_none() => {
                Some(RolloutWait::Provider(error.clone()))
            }
            _ if needs_user => wait,
            _ => (around.seen.and_then(|seen| obstacles_of(rollout, seen)))
                .map(RolloutWait::Misconfigured)
                .or(wait),
        }
    }

    /// What the policy makes a rollout wait for. None while a batch is running or during a rollback.
    fn by_policy(rollout: &Rollout, around: &WaitContext<'_>) -> Option<RolloutWait> {
        let is_open = rollout.ended_at.is_none();
        let is_paused = rollout.phase == RolloutPhase::Paused;
        if let Some(hook) = rollout.hooks.active().filter(|_| is_open && !is_paused) {
            return Some(RolloutWait::Hook(hook.command.clone()));
        }
        if !is_open || rollout.phase == RolloutPhase::RollingBack {
            return None;
        }
        let Some(batch) = rollout.open_batch() else {
            let wait = RolloutWait::between(rollout, around.frozen, around.windows);
            return wait
                .or_else(|| Some(RolloutWait::Replica(rollout.missing_replica()?.reason())));
        };
        if let Some(pause) = rollout.paused_by() {
            return Some(RolloutWait::Held(pause.clone()));
        }
        if batch.phase == BatchPhase::Running {
            return None;
        }
        let place = rollout.batches.len() - 1;
        if rollout.is_promoted(u32::try_from(place).unwrap_or(u32::MAX)) {
            return None;
        }
        let Some(start) = batch.soak_start() else {
            let reason = "the soak was interrupted, and will start again";
            return Some(RolloutWait::Provider(reason.to_owned()));
        };
        let end = start + batch.soak.unwrap_or(rollout.strategy.soak).duration();
        if around.now < end {
            return Some(RolloutWait::Soak(end));
        }
        let observation = around
            .seen
            .filter(|observation| saw_last_batch(observation, rollout));
        let Some(observation) = observation else {
            // Only the leader has gate measurements.
            let measured = |gate: &RolloutGate| {
                !matches!(gate, RolloutGate::Approval(_) | RolloutGate::Window(_))
            };
            let any = rollout.gates.iter().any(measured);
            return any.then(|| RolloutWait::Gate("its gates have not passed yet".to_owned()));
        };
        let instances = rollout.evaluated_instances(place);
        let unread = pending_poll(instances, observation, end)
            .or_else(|| pending_gate(rollout, instances.len(), &observation.readings));
        unread.map(RolloutWait::Gate)
    }

    /// What a rollout is waiting for between two batches.
    pub(super) fn between(
        rollout: &Rollout,
        frozen: Option<&OperatorStamp>,
        windows: &[GateReading],
    ) -> Option<RolloutWait> {
        if rollout.phase == RolloutPhase::Paused {
            let why = rollout.reason.clone().unwrap_or_else(|| "it failed".into());
            return Some(RolloutWait::Failure(why.to_string()));
        }
        if rollout.phase == RolloutPhase::RollingBack || rollout.ignores_pauses() {
            return None;
        }
        if let Some(pause) = rollout.paused_by() {
            return Some(RolloutWait::Held(pause.clone()));
        }
        if let Some(frozen) = frozen.filter(|_| rollout.move_kind().rules().freeze) {
            return Some(RolloutWait::Frozen(frozen.clone()));
        }
        if rollout.awaits_approval() {
            return Some(RolloutWait::Approval {
                have: rollout.approvals().len(),
                need: rollout.required_approvals(),
            });
        }
        let mut windows = windows.iter();
        let closed = windows.find(|reading| reading.outcome != GateOutcome::Open)?;
        Some(RolloutWait::Window(closed.measured.clone()))
    }

    /// A machine-readable name.
    pub const fn kind(&self) -> &'static str {
        match self {
            RolloutWait::Failure(_) => "failure",
            RolloutWait::Held(_) => "held",
            RolloutWait::Frozen(_) => "frozen",
            RolloutWait::Approval { .. } => "approval",
            RolloutWait::Window(_) => "window",
            RolloutWait::Soak(_) => "soak",
            RolloutWait::Gate(_) => "gate",
            RolloutWait::Provider(_) => "provider",
            RolloutWait::Replica(_) => "replica",
            RolloutWait::Hook(_) => "hook",
            RolloutWait::Misconfigured(_) => "misconfigured",
            RolloutWait::Restored => "restored",
        }
    }

    /// The command that unblocks the rollout; empty if only waiting helps.
    pub fn unblock_command(&self, rollout: &Rollout, is_called_off: bool) -> String {
        let fleet = &rollout.fleet;
        match self {
            RolloutWait::Failure(_) if is_called_off => {
                format!("oast rollout abort {fleet}")
            }
            RolloutWait::Failure(_) | RolloutWait::Held(_) => {
                format!("oast rollout resume {fleet}")
            }
            RolloutWait::Frozen(_) => format!("oast rollout unfreeze {fleet}"),
            RolloutWait::Approval { .. } => format!("oast rollout approve {fleet}"),
            RolloutWait::Soak(_) => format!("oast rollout skip-soak {fleet}"),
            RolloutWait::Window(_)
            | RolloutWait::Gate(_)
            | RolloutWait::Provider(_)
            | RolloutWait::Misconfigured(_)
            | RolloutWait::Restored
            | RolloutWait::Hook(_)
            | RolloutWait::Replica(_) => String::new(),
        }
    }

    /// A one-sentence explanation with the fix.
    pub(super) fn advice(
        &self,
        rollout: &Rollout,
        is_called_off: bool,
        can_return: bool,
    ) -> String {
        let way = self.unblock_command(rollout, is_called_off);
        match self {
            RolloutWait::Failure(_) => {
                let of_abort = match can_return {
                    true => "to roll back",
                    false => "to end it as failed, without a rollback",
                };
                let effect = match is_called_off {
                    true => of_abort.to_owned(),
                    false => format!("to retry, or `abort` {of_abort}"),
                };
                let fix = rollout.awaits_fix().then(|| {
                    format!(
                        "; `oast rollout start {} VERSION` replaces it with a fix",
                        rollout.fleet
                    )
                });
                format!("{self}: use `{way}` {effect}{}", fix.unwrap_or_default())
            }
            RolloutWait::Held(_) => format!("{self}; run `{way}` to continue"),
            RolloutWait::Approval { .. } => format!("{self}; to approve, run `{way}`"),
            RolloutWait::Frozen(_)
            | RolloutWait::Window(_)
            | RolloutWait::Soak(_)
            | RolloutWait::Provider(_)
            | RolloutWait::Misconfigured(_)
            | RolloutWait::Restored
            | RolloutWait::Hook(_)
            | RolloutWait::Replica(_)
            | RolloutWait::Gate(_) => self.to_string(),
        }
    }
}

impl fmt::Display for RolloutWait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RolloutWait::Failure(why) => write!(f, "paused, because {why}"),
            RolloutWait::Held(held) => write!(f, "paused {held}"),
            RolloutWait::Frozen(frozen) => write!(f, "frozen {frozen}"),
            RolloutWait::Approval { have, need } => {
                write!(f, "awaiting approval ({have} of {need})")
            }
            RolloutWait::Window(next) => write!(f, "waiting for its window: {next}"),
            RolloutWait::Soak(end) => write!(f, "soaking until {end}"),
            RolloutWait::Provider(why) => {
                write!(f, "waiting for the state of its instances: {why}")
            }
            RolloutWait::Replica(None) => f.write_str("waiting for the full replica on Azure"),
            RolloutWait::Replica(Some(why)) => {
                write!(f, "waiting for the full replica on Azure, because {why}")
            }
            RolloutWait::Misconfigured(why) => write!(f, "cannot start, because {why}"),
            RolloutWait::Restored => f.write_str("waiting for `oast operator reconcile`"),
            RolloutWait::Hook(command) => write!(f, "waiting for hook `{command}`"),
            RolloutWait::Gate(why) => write!(f, "waiting, because {why}"),
        }
    }
}
