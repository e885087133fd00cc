//! No team holds more than its quota and what it may borrow.
//!
//! Usage is counted from the leases themselves, independently of the ledger's indices. Lowering a
//! quota revokes nothing, so the limit applies only to a team whose usage has increased.

use std::collections::BTreeMap;

use oast_ledger::state::Ledger;
use oast_model::names::TeamName;
use oast_model::priority::PriorityBand;

use super::Wrong;
use super::regions::first_name;

/// The last usage and limit of every team that has a quota.
#[derive(Clone, Debug, Default)]
pub struct Quotas(BTreeMap<String, (u32, u32)>);

impl Quotas {
    /// Compares what every team holds with its quota.
    pub fn compare(&mut self, ledger: &Ledger) -> Wrong {
        let held = match held(ledger) {
            Ok(held) => held,
            Err(wrong) => return Some(wrong),
        };
        let mut wrong = None;
        for (name, team) in ledger.teams().iter() {
            let Some(quota) = team.spec.slot_quota() else {
                continue;
            };
            let held = held.get(name).copied().unwrap_or(0);
            let before = self
                .0
                .insert(first_name(name.as_str()), (held, quota.limit()));
            // One entry may both grant a lease and lower the quota.
            let (before, limit) = before.unwrap_or((0, 0));
            let limit = limit.max(quota.limit());
            if held > limit && held > before {
                wrong = Some(format!(
                    "team `{name}` holds {held} slots, its limit is {limit}"
                ));
            }
        }
        wrong
    }
}

fn held(ledger: &Ledger) -> Result<BTreeMap<&TeamName, u32>, String> {
    let mut held: BTreeMap<&TeamName, u32> = BTreeMap::new();
    for (_, lease) in ledger.leases().iter() {
        let Some(task) = ledger.tasks().get(&lease.task) else {
            return Err(format!("a lease of {}, which is no task", lease.task));
        };
        if PriorityBand::of(task).counts_against_quota() {
            *held.entry(&task.team).or_default() += 1;
        }
    }
    Ok(held)
}
