//! Worker fleets, whose scale sets grow and shrink with the queue.
//!
//! ```text
//! file: count: 1, maxCount: 20  --> a set of 1 to 20 instances, initially 1
//! ResizeSet (by the leader) --> a new size in that range; the planner adds or removes instances
//! the same file reapplied   --> the size is unchanged
//! ```

use oast_model::names::{FleetName, SetName};
use oast_model::resource::FleetSpec;
use oast_model::time::Timestamp;
use serde::{Deserialize, Serialize};

use crate::state::fleets::incidents;
use crate::state::{ApplyContext, CommandRejection, CommandReply, FleetRecord, Ledger};

const DAY_MS: u64 = 24 * 60 * 60 * 1000;

/// Total machine time in one day above the sets' minimum sizes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolOvertime {
    /// Milliseconds on the UTC day of `until`.
    pub ms: u64,
    /// The time up to which usage is counted.
    pub until: Timestamp,
}

impl PoolOvertime {
    /// Advances the usage to `now`, with `machines` running above the minimum. It resets each day.
    fn up_to(self, now: Timestamp, machines: u32) -> PoolOvertime {
        let day = |at: Timestamp| at.as_millis() / DAY_MS;
        let (before, from) = match day(self.until) == day(now) {
            true => (self.ms, self.until),
            false => (0, Timestamp::from_millis(day(now) * DAY_MS)),
        };
        let ran = now.as_millis().saturating_sub(from.as_millis());
        PoolOvertime {
            ms: before.saturating_add(ran.saturating_mul(u64::from(machines))),
            until: now,
        }
    }
}

/// Number of machines above the sets' minimum sizes.
fn machines_above_minimum(fleet: &FleetSpec) -> u32 {
    let sets = fleet.sets.iter();
    sets.filter_map(|set| Some(set.count.saturating_sub(set.reach?.least)))
        .sum()
}

impl FleetRecord {
    /// Today's total machine time above the sets' minimum sizes.
    pub fn overtime(&self, now: Timestamp) -> PoolOvertime {
        self.overtime.up_to(now, machines_above_minimum(&self.spec))
    }
}

/// Preserves the autoscaled sizes of a redeclared fleet's sets, within their new bounds.
pub(crate) fn carry_over(before: &FleetSpec, spec: &mut FleetSpec) {
    // A service that begins to scale starts from the size at which it carries its load.
    let keeps_fixed = spec.scale.is_some();
    for set in &mut spec.sets {
        let old = before.sets.iter().find(|old| old.name == set.name);
        let old = old.filter(|old| old.reach.is_some() || keeps_fixed);
        if let (Some(reach), Some(old)) = (set.reach, old) {
            // Avoid `clamp`, which panics if the bounds are reversed.
            set.count = old.count.min(reach.most).max(reach.least);
        }
    }
}

/// Resizes a scale set.
pub(crate) fn resize_set(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    (name, set, count): (FleetName, SetName, u32),
    generation: u64,
) -> Result<CommandReply, CommandRejection> {
    if let Some(fleet) = ledger.fleets.get(&name)
        && let Some(set_spec) = fleet.spec.sets.iter().find(|one| one.name == set)
    {
        ledger.check_instance_quota(&fleet.spec.team, count.saturating_sub(set_spec.count))?;
    }
    let fleet = ledger
        .fleets
        .get_mut(&name)
        .ok_or_else(|| CommandRejection::NotFound {
            kind: "fleet".into(),
            name: name.to_string(),
        })?;
    if fleet.generation != generation {
        let why = format!("fleet `{name}` has changed since its queue was read");
        return Err(CommandRejection::WrongState(why));
    }
    if fleet.spec.scale.is_some() {
        let why = format!("fleet `{name}` is not a fleet of workers");
        return Err(CommandRejection::WrongState(why));
    }
    let (overtime, size) = (fleet.overtime(cx.now), fleet.total());
    let set_spec = fleet.spec.sets.iter_mut().find(|one| one.name == set);
    let set_spec = set_spec.filter(|one| {
        let within =
            |reach: oast_model::resource::SizeRange| (reach.least..=reach.most).contains(&count);
        one.reach.is_some_and(within)
    });
    let set_spec = set_spec.ok_or_else(|| {
        CommandRejection::WrongState(format!(
            "fleet `{name}` has no set `{set}` that may have {count} workers"
        ))
    })?;
    if set_spec.count == count {
        return Ok(CommandReply::Unchanged);
    }
    set_spec.count = count;
    fleet.overtime = overtime;
    // Reject batches that were planned for the old size.
    fleet.generation += 1;
    fleet.changed = cx.seq;
    incidents::record_growth(ledger, cx, &name, size);
    Ok(CommandReply::Done)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 60 * 60 * 1000;

    #[test]
    fn overtime_is_counted_by_machine_and_day() {
        let at = |hours: u64| Timestamp::from_millis(100 * DAY_MS + hours * HOUR);
        let morning = PoolOvertime::default().up_to(at(6), 0);
        assert_eq!(morning.ms, 0);
        let noon = morning.up_to(at(12), 2);
        assert_eq!(noon.ms, 12 * HOUR);
        assert_eq!(noon.up_to(at(13), 0).ms, 12 * HOUR);
        // The next day has hours of its own, those since midnight.
        assert_eq!(noon.up_to(at(25), 3).ms, 3 * HOUR);
        // A backward clock jump subtracts nothing.
        assert_eq!(noon.up_to(at(11), 5).ms, 12 * HOUR);
    }
}
