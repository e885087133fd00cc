//! The least time in which any client could have done the same work.
//!
//! The operations of one machine form a chain: each one follows those that had ended when it began.
//! The tail of an operation is its own duration plus the longest sequence after it. A limit admits
//! the k-th call no earlier than `(k - burst) / rate`, and the best order sends long tails first:
//!
//! ```text
//! bound = the maximum, over limits and k, of (k - burst) / rate + the k-th longest tail
//! ```
//!
//! Responses and polling take no time here, every bucket starts full, and nothing waits for a
//! deletion. The bound is therefore never too high, and a real client cannot reach it.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::kind::Kind;
use crate::store::key;
use crate::throttle::Throttle;
use crate::time::Moment;
use crate::wire::json;
use crate::world::World;

/// One operation or script.
#[derive(Clone, Debug)]
struct ChainStep {
    began: Moment,
    ms: u64,
    /// The limits that admitted its call.
    limits: Vec<&'static str>,
}

/// The work since the last measurement.
#[derive(Debug, Default)]
pub struct WorkLog {
    /// VMs of one scale set with the same value of this tag replace each other, and share a chain.
    slot_tag: Option<String>,
    /// In the order in which the steps began.
    chains: BTreeMap<String, Vec<ChainStep>>,
}

impl WorkLog {
    /// The tails of all steps, longest first, by limit.
    fn tails(&self) -> BTreeMap<&'static str, Vec<u64>> {
        let mut by_limit: BTreeMap<_, Vec<u64>> = BTreeMap::new();
        for steps in self.chains.values() {
            // The longest tail among the steps from each index on.
            let mut longest = vec![0; steps.len() + 1];
            for (index, step) in steps.iter().enumerate().rev() {
                let ended = step.began.after(step.ms);
                let next = steps.partition_point(|other| other.began < ended);
                let tail = step.ms + longest[next];
                longest[index] = tail.max(longest[index + 1]);
                for limit in &step.limits {
                    by_limit.entry(*limit).or_default().push(tail);
                }
            }
        }
        for tails in by_limit.values_mut() {
            tails.sort_unstable_by(|a, b| b.cmp(a));
        }
        by_limit
    }

    /// The longest chain, and the bound that also has the limits.
    fn bounds(&self, throttle: &Throttle) -> (u64, u64) {
        let (mut path, mut bound) = (0, 0);
        for (limit, tails) in self.tails() {
            for (calls, tail) in (1..).zip(tails) {
                path = path.max(tail);
                bound = bound.max(throttle.admission_ms(limit, calls) + tail);
            }
        }
        (path, bound)
    }
}

impl World {
    /// Records that the call being answered keeps a resource busy, if a measurement is running.
    pub(crate) fn record_work(&mut self, resource: &str, ms: u64) {
        let Some(log) = &self.work_log else {
            return;
        };
        let chain = self.chain_of(resource, log.slot_tag.as_deref());
        let step = ChainStep {
            began: self.now,
            ms,
            limits: self.throttle.last_limits().to_vec(),
        };
        let log = self.work_log.get_or_insert_default();
        let chain = chain.unwrap_or_else(|| resource.to_owned());
        log.chains.entry(chain).or_default().push(step);
    }

    /// The chain of a VM or of an attached interface.
    fn chain_of(&self, resource: &str, slot_tag: Option<&str>) -> Option<String> {
        let mut found = self.store.get(resource)?;
        if let crate::state::State::Interface(Some(machine)) = &found.state {
            found = self.store.by_id(machine)?;
        }
        let set = json::text(&found.body, "properties.virtualMachineScaleSet.id");
        let slot = slot_tag.and_then(|tag| found.body["tags"][tag].as_str());
        match set.zip(slot) {
            Some((set, slot)) => Some(format!("{}#{slot}", key(set))),
            None => (found.kind == Kind::Machine).then(|| found.key()),
        }
    }

    /// Answers `POST /__sim/demand`, and starts the next measurement.
    pub(crate) fn measure_demand(&mut self, request: &Value) -> Value {
        let next = WorkLog {
            slot_tag: json::text(request, "slotTag").map(str::to_owned),
            ..WorkLog::default()
        };
        let log = self.work_log.replace(next).unwrap_or_default();
        let (path, bound) = log.bounds(&self.throttle);
        let mut demand = self.throttle.measure();
        let limits = json::number(&demand, "leastMs").unwrap_or_default();
        demand["criticalPathMs"] = path.into();
        demand["boundMs"] = bound.max(limits).into();
        demand
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::throttle::Charge;
    use crate::time::BEGINNING;
    use crate::wire::http::Method;

    fn step(began_ms: u64, ms: u64) -> ChainStep {
        ChainStep {
            began: BEGINNING.after(began_ms),
            ms,
            limits: vec!["writes"],
        }
    }

    fn bounds(chains: impl Iterator<Item = Vec<ChainStep>>) -> (u64, u64) {
        let mut throttle = Throttle::default();
        let write = Charge {
            method: Method::Put,
            kind: Some(Kind::Interface),
            list: false,
            action: "",
            creates: false,
            key: "a",
            subscription: "s",
            principal: "p",
        };
        throttle.admit(&write, BEGINNING).expect("a token");
        let chains = chains.enumerate().map(|(at, all)| (at.to_string(), all));
        let log = WorkLog {
            slot_tag: None,
            chains: chains.collect(),
        };
        log.bounds(&throttle)
    }

    #[test]
    fn pauses_of_the_client_and_overlapping_operations_do_not_count() {
        let chain = vec![step(0, 2000), step(500, 5000), step(90_000, 1000)];
        assert_eq!(bounds([chain].into_iter()), (6000, 6000));
    }

    #[test]
    fn the_last_long_operation_starts_when_the_bucket_admits_it() {
        // 200 writes pass at once and ten more each second. The short ones can go last.
        let chain = || vec![step(0, 60_000), step(70_000, 1000)];
        assert_eq!(bounds((0..300).map(|_| chain())), (61_000, 71_000));
    }
}
