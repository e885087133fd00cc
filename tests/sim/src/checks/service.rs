//! Rollouts, repairs and restarts, whether sequential or concurrent, never take more instances out
//! of service than a fleet's policy allows.
//!
//! This is checked from the cloud's side. A crash is not attributed to the farm, so a batch may
//! rely on the instances that were serving when it was planned, and may take down again those that
//! were not. Nor is a call that arrives after its lease has ended: the cloud still accepts it, and
//! the leader finds the instance out of service and plans accordingly. A batch is measured against
//! the fleet as declared when the batch started, because requesting more instances meanwhile does
//! not increase the number that serve. Instances that a later scale-in gave up are not missing.
//!
//! An extra instance that a batch creates and holds out of service does not count, because it did
//! not exist before. A deleted one counts as missing, whatever keeps the others from serving.
//!
//! This applies only from cluster version 2. Before that, a batch that hands back its work treats
//! the instances that it drained as serving (`FleetRecord::holdovers` in the ledger).

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;

use oast_ledger::rollout::instance_names;
use oast_ledger::state::{
    AppliedCommand, Command, CommandReply, CommandRequest, FleetRecord, Ledger,
};
use oast_model::feature::Feature;
use oast_model::ids::TaskId;
use oast_model::names::{FleetName, InstanceName};
use oast_model::task::BatchAction;

use super::Wrong;
use crate::cloud::{Call, Seen};

/// The instances that were taken out of service and are not serving again yet.
#[derive(Debug, Default)]
pub struct Service {
    out: BTreeSet<(FleetName, InstanceName)>,
    decided: BTreeMap<TaskId, Decided>,
}

/// The state that a batch may rely on.
#[derive(Debug)]
struct Decided {
    /// The fleet's instances.
    own: BTreeSet<InstanceName>,
    /// How many of them may be out of service.
    budget: usize,
    /// Extra instances that served.
    extra: usize,
    /// Instances that were not serving.
    out: Vec<InstanceName>,
    /// It deletes extra instances.
    removes: bool,
}

impl Service {
    /// Observes an applied command; `ledger` is the resulting state.
    pub fn applied(&mut self, ledger: &Ledger, request: &CommandRequest, applied: &AppliedCommand) {
        let (Command::BeginBatch(begin), Ok(CommandReply::Task(task))) =
            (&request.command, &applied.result)
        else {
            return;
        };
        let Some(fleet) = ledger.fleets().get(&begin.fleet) else {
            return;
        };
        // Until a rollout has succeeded, a fleet has no service that its surge instances could keep up.
        if fleet.good.is_none() && begin.action == BatchAction::Remove {
            return;
        }
        let own: BTreeSet<InstanceName> = instance_names(&fleet.spec).collect();
        let decided = Decided {
            own,
            budget: allowed(fleet),
            extra: begin.terms.spare as usize,
            out: begin.unavailable.clone(),
            removes: begin.action == BatchAction::Remove,
        };
        self.decided.insert(*task, decided);
    }

    /// A call changed something; `seen` is the fleet after it, `served` whether the instance served
    /// before.
    pub fn changed(&mut self, ledger: &Ledger, call: &Call, seen: &[Seen], served: bool) -> Wrong {
        let serving: BTreeSet<&InstanceName> = seen
            .iter()
            .filter(|one| one.serves())
            .map(|one| &one.name)
            .collect();
        self.out
            .retain(|(of, name)| *of != call.fleet || !serving.contains(name));
        let live = ledger.leases().get(&call.token).is_some();
        if !live || !served || serving.contains(&call.instance) {
            return None;
        }
        self.out.insert((call.fleet.clone(), call.instance.clone()));
        let Decided {
            own,
            budget,
            extra,
            out: before,
            removes,
        } = self.decided.get(&call.task)?;
        if !removes && (before.contains(&call.instance) || !own.contains(&call.instance)) {
            return None;
        }
        let out = self.out.iter();
        let out = out.filter(|(of, name)| *of == call.fleet && own.contains(name));
        let mut out: Vec<&InstanceName> = out.map(|(_, name)| name).collect();
        let extra_now = serving.iter().filter(|name| !own.contains(**name)).count();
        let fleet = ledger.fleets().get(&call.fleet);
        if let Some(fleet) = fleet {
            out.retain(|name| instance_names(&fleet.spec).any(|declared| declared == **name));
        }
        let (budget, extra) = match removes {
            // A rollout that started meanwhile may have its own policy.
            true => (fleet.map_or(0, allowed).max(*budget), extra_now),
            false => (*budget, extra_now.max(*extra)),
        };
        let wrong = ledger.has(Feature::RolloutSteering) && out.len() > budget + extra;
        wrong.then(|| {
            let cause = if *removes { " after a removal" } else { "" };
            format!(
                "{} by {}: {out:?} of {} are out of service{cause}, {budget} may be beside {extra} extra ones",
                call.operation, call.token, call.fleet
            )
        })
    }
}

/// How many instances the fleet's policy allows to be out of service.
fn allowed(fleet: &FleetRecord) -> usize {
    let total = NonZeroU32::new(fleet.total());
    total.map_or(0, |total| fleet.strategy.max_unavailable.of(total)) as usize
}
