//! Previews a rollout batch by batch, by running the planner to completion and assuming that every
//! batch succeeds.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use oast_model::fleet::{InstanceView, ObservedFleet, ReleaseRef};
use oast_model::gates::period_of;
use oast_model::names::{FleetName, InstanceName};
use oast_model::pipeline::RolloutGate;
use oast_model::resource::OrchestrationMode;
use oast_model::units::TimeSpan;

use super::PROGRESS_DEADLINE;
use super::selection::{BatchSelector, NextBatch, PlannedAction, SelectionInput};
use crate::state::{BatchKind, FleetRecord, HookTime, RolloutHook};

/// Maximum instance names printed per batch; larger batches show only the first and last.
const NAMES_SHOWN: usize = 6;

/// One planned batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedBatch {
    /// Its purpose.
    pub kind: BatchKind,
    /// The action to apply to its instances.
    pub act: PlannedAction,
    /// Its wave, from 0.
    pub wave: usize,
    /// Every instance by name.
    pub instances: Vec<InstanceName>,
    /// How long it has to stay healthy.
    pub soak: TimeSpan,
}

/// Provider calls by operation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CallForecast {
    /// Instances that are created.
    pub create: usize,
    /// Instances whose root is replaced.
    pub reimage: usize,
    /// Instances that are taken out of rotation, and put back.
    pub drain: usize,
    /// Instances that are deleted.
    pub delete: usize,
}

/// A complete rollout: what happens unless something interferes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RolloutPlan {
    /// The fleet.
    pub fleet: FleetName,
    /// The fleet's current release.
    pub from: Option<ReleaseRef>,
    /// Whether the instances may run something else than `from`, as after a restore.
    pub is_start_unknown: bool,
    /// The target release.
    pub to: ReleaseRef,
    /// The fleet's number of instances.
    pub total: u32,
    /// Every batch, in order.
    pub batches: Vec<PlannedBatch>,
    /// Instances that are left as they are, and why.
    pub protected: Vec<(InstanceName, String)>,
    /// Surge instances, which are deleted at the end.
    pub extra: Vec<InstanceName>,
    /// The expected provider calls.
    pub calls: CallForecast,
    /// Whether a reimage creates a new VM and deletes the old one, as in a Flexible set.
    pub replaces_vms: bool,
    /// The minimum duration: the sum of all soaks, or of the canary analyses where they are longer.
    pub at_least: Duration,
    /// The duration if every instance takes its full deadline, excluding waits for approvals and
    /// windows.
    pub at_most: Duration,
    /// Descriptions of conditions that waiting alone does not satisfy.
    pub waits_for: Vec<String>,
    /// The hooks that run before and after the batches.
    pub hooks: Vec<RolloutHook>,
    /// The number of the first batch that takes the last serving instances out of service.
    pub outage: Option<usize>,
}

impl RolloutPlan {
    /// Adds the rollout's hooks, which only the ledger knows.
    #[must_use]
    pub fn with_hooks(mut self, hooks: Vec<RolloutHook>) -> RolloutPlan {
        let timeouts = hooks.iter().map(|hook| hook.timeout.duration());
        self.at_most += timeouts.sum::<Duration>();
        RolloutPlan { hooks, ..self }
    }

    fn write_hooks(&self, f: &mut fmt::Formatter<'_>, time: HookTime) -> fmt::Result {
        for hook in self.hooks.iter().filter(|hook| hook.time == time) {
            let (time, command, timeout) = (time.as_str(), &hook.command, hook.timeout);
            write!(f, "     {time:<8}hook {command}, at most {timeout}")?;
            if hook.is_irreversible {
                write!(f, ", irreversible: a later failure pauses the rollout")?;
            }
            writeln!(f)?;
        }
        Ok(())
    }
}

/// Plans a fleet's complete rollout to a release.
///
/// # Errors
/// A one-sentence reason why the plan cannot complete.
pub fn forecast(
    fleet: &FleetRecord,
    observation: &ObservedFleet,
    to: &ReleaseRef,
    back: bool,
) -> Result<RolloutPlan, String> {
    let input = SelectionInput {
        fleet: &fleet.spec,
        strategy: &fleet.strategy,
        seen: observation,
        releases: &fleet.releases,
        wanted: to,
        rollout: None,
        in_repair: &[],
        haste: back,
        serves: fleet.good.is_some() || fleet.restore.is_some(),
    };
    let has_version = |view: &InstanceView| view.version.is_some();
    let mut plan = RolloutPlan {
        fleet: fleet.spec.name.clone(),
        from: fleet.good_release(),
        is_start_unknown: fleet.restore.is_some()
            || (fleet.is_untouched() && observation.instances.iter().any(has_version)),
        to: to.clone(),
        total: fleet.total(),
        batches: Vec::new(),
        protected: Vec::new(),
        extra: Vec::new(),
        calls: CallForecast::default(),
        replaces_vms: (fleet.spec.azure.as_ref())
            .is_some_and(|azure| azure.orchestration == OrchestrationMode::Flexible),
        at_least: Duration::ZERO,
        at_most: Duration::ZERO,
        waits_for: Vec::new(),
        hooks: Vec::new(),
        outage: None,
    };
    let Some(mut selector) = BatchSelector::of(&input) else {
        return Ok(plan);
    };
    let exist: BTreeSet<&InstanceName> = observation
        .instances
        .iter()
        .map(|view| &view.name)
        .collect();
    // An instance on standby that has the release is only admitted.
    let is_ready = |name: &&InstanceName| {
        back && observation
            .instance(name)
            .is_some_and(|view| view.healthy && fleet.runs(view, to))
    };
    let per_batch =
        fleet.strategy.healthy_deadline.duration() + fleet.spec.drain.timeout.duration();
    let measured = fleet.gates.iter().filter_map(measuring_time).max();
    loop {
        let choice = match selector.next() {
            NextBatch::Batch(choice) => choice,
            NextBatch::Blocked(why) => return Err(why),
            NextBatch::Nothing => break,
        };
        let instances = selector.names(&choice);
        let serving = selector.serving(&choice);
        if matches!(choice.act, PlannedAction::Deploy | PlannedAction::Prepare) {
            let there = instances.iter().filter(|name| exist.contains(*name));
            let there = there.count();
            plan.calls.reimage += there - instances.iter().filter(is_ready).count();
            plan.calls.create += instances.len() - there;
        }
        plan.calls.drain += serving;
        if serving > 0 && serving == selector.all_serving() {
            plan.outage.get_or_insert(plan.batches.len() + 1);
        }
        let measured = measured.filter(|_| !back && matches!(choice.act, PlannedAction::Deploy));
        let observed = choice.soak.duration().max(measured.unwrap_or_default());
        plan.at_least += observed;
        plan.at_most += observed + per_batch;
        plan.batches.push(PlannedBatch {
            kind: match choice.act {
                _ if back => BatchKind::Rolling,
                PlannedAction::Hold => BatchKind::Switch,
                _ if choice.canary || plan.batches.is_empty() => BatchKind::Canary,
                _ => BatchKind::Rolling,
            },
            act: choice.act,
            wave: choice.wave,
            instances,
            soak: choice.soak,
        });
        selector.assume_passed(&choice);
    }
    plan.protected = selector.protected();
    plan.extra = selector.spares_ready();
    plan.calls.delete = plan.extra.len();
    if !back {
        plan.waits_for = fleet.gates.iter().filter_map(waits_for).collect();
    }
    let limit = fleet
        .strategy
        .progress_deadline
        .unwrap_or(PROGRESS_DEADLINE);
    let slowest = limit.duration() * u32::try_from(plan.batches.len()).unwrap_or(u32::MAX);
    plan.at_most = plan.at_most.min(plan.at_least + slowest);
    Ok(plan)
}

/// The least time for which the built-in `compare` gate measures a batch.
fn measuring_time(gate: &RolloutGate) -> Option<Duration> {
    match gate {
        RolloutGate::Compare(gate) if gate.is_built_in => Some(period_of(gate)),
        _ => None,
    }
}

fn waits_for(gate: &RolloutGate) -> Option<String> {
    match gate {
        RolloutGate::Approval(approval) => {
            let who = match (approval.people, approval.by_others) {
                (1, false) => "an approval".to_owned(),
                (1, true) => "another user's approval".to_owned(),
                (people, false) => format!("approval from {people} people"),
                (people, true) => format!("approval from {people} other people"),
            };
            Some(format!("{who} {} the first batch", approval.when.as_str()))
        }
        RolloutGate::Window(window) => Some(format!(
            "the window `{}` for {}, {}",
            window.opens, window.length, window.timezone
        )),
        _ => measuring_time(gate).map(|time| {
            let seconds = time.as_secs();
            format!("the `compare` gate, which measures each batch for at least {seconds}s")
        }),
    }
}

/// The format shown to users and stored in golden files.
impl fmt::Display for RolloutPlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let from = match &self.from {
            _ if self.is_start_unknown => "what runs".to_owned(),
            Some(from) => from.to_string(),
            None => "nothing".to_owned(),
        };
        let plural = if self.total == 1 { "" } else { "s" };
        writeln!(
            f,
            "{}: {from} -> {}, {} instance{plural}",
            self.fleet, self.to, self.total
        )?;
        self.write_hooks(f, HookTime::Before)?;
        for (place, batch) in (1..).zip(&self.batches) {
            let kind = match (batch.act, batch.kind) {
                (PlannedAction::Prepare, _) => "prepare",
                (PlannedAction::Admit, _) => "admit",
                (PlannedAction::Hold, _) => "switch",
                (_, BatchKind::Canary) => "canary",
                _ => "batch",
            };
            let names = format_instance_names(&batch.instances);
            write!(f, "{place:>4} {kind:<8}{names}")?;
            if batch.soak.as_millis() > 0 {
                write!(f, "; soak for {}", batch.soak)?;
            }
            writeln!(f)?;
        }
        self.write_hooks(f, HookTime::After)?;
        if self.batches.is_empty() && self.hooks.is_empty() {
            writeln!(f, "     nothing to do")?;
            if self.from.as_ref() == Some(&self.to) {
                writeln!(
                    f,
                    "     `oast fleet restart` replaces healthy instances too"
                )?;
            }
        }
        if !self.extra.is_empty() {
            writeln!(
                f,
                "     then deletes {}",
                format_instance_names(&self.extra)
            )?;
        }
        for (name, why) in &self.protected {
            writeln!(f, "     leaves {name} as it is: {why}")?;
        }
        for what in &self.waits_for {
            writeln!(f, "     waits for {what}")?;
        }
        let CallForecast {
            create,
            reimage,
            drain,
            delete,
        } = self.calls;
        let calls = [
            (create, "create"),
            (
                reimage,
                if self.replaces_vms {
                    "replace"
                } else {
                    "reimage"
                },
            ),
            (drain, "drain"),
            (delete, "delete"),
        ];
        let calls: Vec<String> = calls
            .iter()
            .filter(|(count, _)| *count > 0)
            .map(|(count, what)| format!("{count} {what}"))
            .collect();
        if !calls.is_empty() {
            writeln!(f, "provider calls: {}", calls.join(", "))?;
        }
        let span = |time: Duration| {
            let millis = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
            TimeSpan::from_millis(millis)
        };
        writeln!(
            f,
            "estimated time: {} to {}",
            span(self.at_least),
            span(self.at_most)
        )
    }
}

fn format_instance_names(names: &[InstanceName]) -> String {
    let text =
        |names: &[InstanceName]| -> Vec<String> { names.iter().map(ToString::to_string).collect() };
    if names.len() <= NAMES_SHOWN {
        return text(names).join(", ");
    }
    let (first, last) = (&names[..NAMES_SHOWN - 2], &names[names.len() - 1]);
    format!("{} .. {last} ({})", text(first).join(", "), names.len())
}

#[cfg(test)]
mod tests {
    use oast_model::pipeline::CompareGate;

    use super::*;

    #[test]
    fn only_the_built_in_comparison_is_listed_with_its_time() {
        let gate = |is_built_in: bool| {
            RolloutGate::Compare(CompareGate {
                is_built_in,
                ..CompareGate::default()
            })
        };
        assert_eq!(measuring_time(&gate(true)), Some(Duration::from_secs(60)));
        assert!(waits_for(&gate(true)).is_some_and(|text| text.ends_with("at least 60s")));
        assert_eq!(waits_for(&gate(false)), None);
    }
}
