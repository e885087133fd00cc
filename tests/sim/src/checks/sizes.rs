//! An autoscaled fleet stays within its bounds, keeps its size when it is declared again, never scales
//! in during a rollout, and creates added instances on its good version.

use std::collections::{BTreeMap, BTreeSet};

use oast_ledger::rollout::{PROGRESS_DEADLINE, instance_names};
use oast_ledger::state::{
    AppliedCommand, BeginBatch, Command, CommandRequest, FleetRecord, Ledger,
};
use oast_model::names::{FleetName, InstanceName, SetName};
use oast_model::task::BatchAction;

use super::Wrong;
use crate::coverage::Coverage;

/// What the checker knows of each fleet with `scale`.
#[derive(Debug, Default)]
pub struct Sizes {
    fleets: BTreeMap<FleetName, KnownFleet>,
}

#[derive(Debug, Default)]
struct KnownFleet {
    counts: BTreeMap<SetName, u32>,
    generation: u64,
    /// Every instance that the fleet has ever declared.
    named: BTreeSet<InstanceName>,
    /// Instances that a batch has deployed and none has removed. A rollout's surplus instance has the
    /// name that the next scale-out declares.
    deployed: BTreeSet<InstanceName>,
    /// Declared instances that a scale-out named first and no batch has touched, with the time of that.
    added: BTreeMap<InstanceName, u64>,
}

impl Sizes {
    /// Observes a command as its client sent it; `ledger` is the resulting state.
    pub fn applied(
        &mut self,
        ledger: &Ledger,
        (request, applied): (&CommandRequest, &AppliedCommand),
        now_ms: u64,
        coverage: &mut Coverage,
    ) -> Wrong {
        let command = applied.result.is_ok().then_some(&request.command);
        let mut before = std::mem::take(&mut self.fleets);
        let mut wrong = None;
        for (name, fleet) in ledger.fleets().iter() {
            if fleet.spec.scale.is_none() || fleet.deleting {
                continue;
            }
            let mut known = before.remove(name).unwrap_or_default();
            let problem = match command {
                Some(Command::ScaleFleet(order)) if order.fleet == *name => {
                    known.check_scaled(fleet, now_ms, coverage)
                }
                Some(Command::BeginBatch(begin)) if begin.fleet == *name => {
                    known.check_batch(ledger, fleet, begin, now_ms)
                }
                _ => known.check_kept(fleet),
            };
            wrong = wrong.or_else(|| problem.map(|problem| format!("fleet {name} {problem}")));
            let sets = fleet.spec.sets.iter();
            known.counts = sets.map(|set| (set.name.clone(), set.count)).collect();
            known.generation = fleet.generation;
            // Once the fleet has shrunk, the name is free for a rollout's surplus instance.
            let declared: BTreeSet<InstanceName> = instance_names(&fleet.spec).collect();
            known.added.retain(|name, _| declared.contains(name));
            known.named.extend(declared);
            self.fleets.insert(name.clone(), known);
        }
        wrong
    }
}

impl KnownFleet {
    fn check_kept(&self, fleet: &FleetRecord) -> Wrong {
        fleet.spec.sets.iter().find_map(|set| {
            let (before, bounds) = (*self.counts.get(&set.name)?, set.reach?);
            let (name, now) = (&set.name, set.count);
            (now != before.clamp(bounds.least, bounds.most)).then(|| {
                format!("went from {before} to {now} instances in set {name} without scaling")
            })
        })
    }

    fn check_scaled(&mut self, fleet: &FleetRecord, now_ms: u64, coverage: &mut Coverage) -> Wrong {
        let is_new =
            |name: &InstanceName| !self.named.contains(name) && !self.deployed.contains(name);
        let new = instance_names(&fleet.spec).filter(is_new);
        self.added.extend(new.map(|name| (name, now_ms)));
        if fleet.generation != self.generation {
            return Some("got a new generation by scaling".to_owned());
        }
        fleet.spec.sets.iter().find_map(|set| {
            let (before, bounds) = (*self.counts.get(&set.name)?, set.reach?);
            let (name, now) = (&set.name, set.count);
            match (now.cmp(&before), fleet.active) {
                _ if !(bounds.least..=bounds.most).contains(&now) => {
                    return Some(format!(
                        "has {now} instances in set {name}, beyond its bounds"
                    ));
                }
                (std::cmp::Ordering::Less, Some(id)) => {
                    return Some(format!("scaled in during {id}"));
                }
                (std::cmp::Ordering::Less, None) => coverage.fault("fleet scaled in"),
                (std::cmp::Ordering::Greater, Some(_)) => coverage.fault("rollout scaled out"),
                _ => {}
            }
            None
        })
    }

    fn check_batch(
        &mut self,
        ledger: &Ledger,
        fleet: &FleetRecord,
        begin: &BeginBatch,
        now_ms: u64,
    ) -> Wrong {
        match begin.action {
            BatchAction::Deploy(_) => self.deployed.extend(begin.instances.iter().cloned()),
            BatchAction::Remove => self.deployed.retain(|name| !begin.instances.contains(name)),
            BatchAction::Restart | BatchAction::Hold => {}
        }
        let good = fleet.good.as_ref()?;
        let record = ledger.versions().get(good);
        let active = fleet.active.and_then(|id| ledger.rollouts().get(&id));
        let is_usable = record.is_some_and(|record| record.revoked.is_none())
            && active.is_none_or(|rollout| rollout.hooks.barrier().is_none());
        let is_other = matches!(&begin.action, BatchAction::Deploy(version) if version != good);
        let deadline = fleet
            .strategy
            .progress_deadline
            .unwrap_or(PROGRESS_DEADLINE);
        let mut wrong = None;
        for name in &begin.instances {
            // The leader's clock may be somewhat ahead of the log's.
            let is_recent = |at: u64| now_ms < at + deadline.as_millis() / 2;
            if self.added.remove(name).is_some_and(is_recent) && is_other && is_usable {
                wrong = Some(format!(
                    "creates the added instance {name} on another version than {good}"
                ));
            }
        }
        wrong
    }
}
