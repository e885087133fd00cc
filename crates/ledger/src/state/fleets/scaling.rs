//! The size of an autoscaled fleet. It is the `count` of its sets, so the planner creates and removes
//! instances as it does after any resize. See docs/design/rollouts.md#autoscaling.

use std::collections::BTreeMap;
use std::fmt;

use oast_model::names::{FleetName, SetName};
use oast_model::time::Timestamp;
use serde::{Deserialize, Serialize};

use crate::state::{ApplyContext, CommandRejection, CommandReply, FleetRecord, Ledger};

/// The number of size changes that a fleet remembers.
const CHANGES_MAX: usize = 10;

/// A new size that the leader has decided on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScaleFleet {
    /// The fleet.
    pub fleet: FleetName,
    /// The revision of its declaration that the leader saw.
    pub revision: u64,
    /// The size that the leader saw.
    pub from: u32,
    /// The new sizes of the sets that change.
    pub sets: BTreeMap<SetName, u32>,
    /// The demand that decided.
    pub cause: ScaleCause,
}

/// Why a fleet has a size.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "code")]
pub enum ScaleCause {
    /// CPU usage.
    Cpu {
        /// The average usage in percent.
        percent: u32,
        /// The number of measured instances.
        instances: u32,
        /// The target in percent.
        target: u32,
    },
    /// The value of `scale.prometheus`.
    Query {
        /// The value.
        value: String,
        /// The part that one instance handles.
        per_instance: String,
    },
    /// An item of `scale.schedule`.
    Schedule {
        /// Its cron expression.
        opens: String,
    },
    /// Nothing needs more than the sets' `count`.
    Minimum,
    /// A new declaration excluded the previous size.
    Bounds,
}

impl fmt::Display for ScaleCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ScaleCause::Cpu {
                percent,
                instances,
                target,
            } => {
                let plural = if *instances == 1 { "" } else { "s" };
                write!(
                    f,
                    "CPU at {percent}% on {instances} instance{plural}, target {target}%"
                )
            }
            ScaleCause::Query {
                value,
                per_instance,
            } => write!(f, "query value {value}, {per_instance} per instance"),
            ScaleCause::Schedule { opens } => write!(f, "schedule `{opens}`"),
            ScaleCause::Minimum => f.write_str("no demand above the minimum"),
            ScaleCause::Bounds => f.write_str("new bounds were applied"),
        }
    }
}

/// One change of a fleet's size.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SizeChange {
    /// When it was decided.
    pub at: Timestamp,
    /// The size before.
    pub from: u32,
    /// The size after.
    pub to: u32,
    /// Why.
    pub cause: ScaleCause,
}

/// How an autoscaled fleet came to its size.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScalingRecord {
    /// The latest changes, oldest first.
    pub changes: Vec<SizeChange>,
    /// The size before the scale-outs whose instances are being created for the first time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub growing_from: Option<u32>,
}

impl ScalingRecord {
    fn record(&mut self, change: SizeChange) {
        self.growing_from = match change.to > change.from {
            true => self.growing_from.or(Some(change.from)),
            false => None,
        };
        self.changes.push(change);
        let excess = self.changes.len().saturating_sub(CHANGES_MAX);
        self.changes.drain(..excess);
    }

    /// When the fleet last grew.
    pub fn grew_at(&self) -> Option<Timestamp> {
        let last = self.changes.iter().rfind(|change| change.to > change.from);
        last.map(|change| change.at)
    }
}

/// Updates the record after a new declaration. `from` is the size before it.
pub(crate) fn record_redeclaration(fleet: &mut FleetRecord, from: u32, at: Timestamp) {
    let to = fleet.total();
    if fleet.spec.scale.is_none() {
        fleet.scaling = ScalingRecord::default();
    } else if from != to {
        let cause = ScaleCause::Bounds;
        fleet.scaling.record(SizeChange {
            at,
            from,
            to,
            cause,
        });
    }
}

/// Applies a new size. The generation stays, so that a rollout and a shown plan remain valid: the
/// ledger checks each batch against the size that the fleet has then.
pub(crate) fn scale_fleet(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    order: ScaleFleet,
) -> Result<CommandReply, CommandRejection> {
    let name = &order.fleet;
    let not_found = || CommandRejection::NotFound {
        kind: "fleet".into(),
        name: name.to_string(),
    };
    let fleet = ledger.fleets.get(name).ok_or_else(not_found)?;
    if let Some(problem) = scaling_objection(fleet, &order) {
        return Err(CommandRejection::WrongState(format!(
            "fleet `{name}` {problem}"
        )));
    }
    let sets = fleet.spec.sets.iter();
    let sizes = sets.map(|set| order.sets.get(&set.name).copied().unwrap_or(set.count));
    let added = sizes.sum::<u32>().saturating_sub(fleet.total());
    ledger.check_instance_quota(&fleet.spec.team, added)?;
    let fleet = ledger.fleets.get_mut(name).expect("found above");
    let mut is_changed = false;
    for set in &mut fleet.spec.sets {
        let count = order.sets.get(&set.name).copied().unwrap_or(set.count);
        is_changed |= std::mem::replace(&mut set.count, count) != count;
    }
    if !is_changed {
        return Ok(CommandReply::Unchanged);
    }
    let change = SizeChange {
        at: cx.now,
        from: order.from,
        to: fleet.total(),
        cause: order.cause,
    };
    fleet.scaling.record(change);
    fleet.changed = cx.seq;
    super::incidents::record_growth(ledger, cx, name, order.from);
    Ok(CommandReply::Done)
}

fn scaling_objection(fleet: &FleetRecord, order: &ScaleFleet) -> Option<String> {
    if fleet.spec.scale.is_none() || fleet.deleting {
        return Some("does not scale".to_owned());
    }
    if fleet.restore.is_some() {
        return Some("stays as it is after a restore".to_owned());
    }
    if fleet.good.is_none() {
        return Some("has no good release to scale".to_owned());
    }
    if (fleet.revision, fleet.total()) != (order.revision, order.from) {
        return Some("changed after its size was decided".to_owned());
    }
    order.sets.iter().find_map(|(name, count)| {
        let set = fleet.spec.sets.iter().find(|set| set.name == *name);
        match set.filter(|set| (set.bounds().least..=set.bounds().most).contains(count)) {
            None => Some(format!(
                "has no set `{name}` that may have {count} instances"
            )),
            Some(set) if *count < set.count && fleet.active.is_some() => {
                Some("does not scale in during a rollout".to_owned())
            }
            Some(_) => None,
        }
    })
}
