//! Turns each source of `scale` into a number of instances.

use std::collections::BTreeSet;

use oast_model::fleet::instances::instance_names;
use oast_model::fleet::{CpuLoad, ObservedFleet, QueriedLoad};
use oast_model::pipeline::Decimal;
use oast_model::resource::{ScalePolicy, ScaleQuery};
use oast_model::time::Timestamp;

use crate::rollout::is_window_open;
use crate::state::{FleetRecord, ScaleCause};

/// Keeps a quotient such as 2.1 / 0.7 from being rounded up to 4.
const ROUNDING_MARGIN: f64 = 1e-9;

/// The highest known demand of a fleet.
#[derive(Debug)]
pub(super) struct FleetDemand {
    /// At least the fleet's minimum.
    pub(super) size: u32,
    pub(super) cause: ScaleCause,
    /// Why the real demand may be higher.
    pub(super) gap: Option<String>,
}

impl FleetDemand {
    pub(super) fn of(
        fleet: &FleetRecord,
        policy: &ScalePolicy,
        observation: &ObservedFleet,
        wall: Timestamp,
    ) -> FleetDemand {
        let mut demand = FleetDemand {
            size: 0,
            cause: ScaleCause::Minimum,
            gap: None,
        };
        if let Some(target) = policy.cpu.filter(|_| fleet.total() > 0) {
            demand.add_cpu(target, observation);
        }
        if let Some(query) = &policy.prometheus {
            demand.add_query(query, observation.load.query.as_ref());
        }
        for item in &policy.schedule {
            let opens = item.window.opens.clone();
            match is_window_open(&item.window, wall) {
                Some(true) => demand.raise(item.count, ScaleCause::Schedule { opens }),
                Some(false) => {}
                None => demand.lacks(format!("the schedule `{opens}` cannot be evaluated")),
            }
        }
        demand.size = demand.size.max(fleet.spec.size_bounds().0);
        if let Some(gap) = scale_in_obstacle(fleet, observation) {
            demand.gap = Some(gap);
        }
        demand
    }

    fn raise(&mut self, size: u32, cause: ScaleCause) {
        if size > self.size || self.cause == ScaleCause::Minimum {
            (self.size, self.cause) = (size.max(self.size), cause);
        }
    }

    fn lacks(&mut self, why: String) {
        self.gap.get_or_insert(why);
    }

    /// Unmeasured instances count as idle, so their start never causes another scale-out.
    fn add_cpu(&mut self, target: u32, observation: &ObservedFleet) {
        let Some(CpuLoad {
            instances,
            thousandths,
        }) = observation.load.cpu.filter(|cpu| cpu.instances > 0)
        else {
            let why = match observation
                .instances
                .iter()
                .any(|view| view.guest.is_some())
            {
                true => "no instance has reported its CPU usage yet",
                false => "CPU usage is unknown because the image has no `app` services",
            };
            return self.lacks(why.to_owned());
        };
        let needed = thousandths.div_ceil(u64::from(target.max(1)) * 10);
        let percent = thousandths / u64::from(instances) / 10;
        let cause = ScaleCause::Cpu {
            percent: u32::try_from(percent).unwrap_or(u32::MAX),
            instances,
            target,
        };
        self.raise(u32::try_from(needed).unwrap_or(u32::MAX), cause);
        let serving = observation
            .instances
            .iter()
            .filter(|view| view.available())
            .count();
        if (instances as usize) < serving {
            self.lacks(format!(
                "only {instances} of {serving} instances are reporting CPU usage"
            ));
        }
    }

    fn add_query(&mut self, query: &ScaleQuery, result: Option<&QueriedLoad>) {
        let value: &Decimal = match result {
            Some(QueriedLoad::Value(value)) if value.value() >= 0.0 => value,
            Some(QueriedLoad::Value(value)) => {
                return self.lacks(format!("the query returned {}", value.as_str()));
            }
            Some(QueriedLoad::Unknown(why)) => return self.lacks(why.clone()),
            None => return self.lacks("the query has no result yet".to_owned()),
        };
        let needed = value.value() / query.per_instance.value() - ROUNDING_MARGIN;
        let cause = ScaleCause::Query {
            value: value.as_str().to_owned(),
            per_instance: query.per_instance.as_str().to_owned(),
        };
        // The conversion saturates.
        self.raise(needed.ceil() as u32, cause);
    }
}

/// A scale-in removes the last instances, which may be the only ones that work. Instances that it
/// would remove anyway do not hold it up, or a failed scale-out could never be undone.
fn scale_in_obstacle(fleet: &FleetRecord, observation: &ObservedFleet) -> Option<String> {
    let serving = observation.instances.iter().filter(|view| view.available());
    let serving: BTreeSet<_> = serving.map(|view| &view.name).collect();
    let mut smallest = fleet.spec.clone();
    for set in &mut smallest.sets {
        set.count = set.bounds().least;
    }
    let name = instance_names(&smallest).find(|name| !serving.contains(name))?;
    Some(format!("instance {name} is not serving"))
}
