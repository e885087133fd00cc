//! The load of autoscaled fleets: it jumps every few seconds, is sometimes unknown, and ends.

use oast_model::fleet::{CpuLoad, FleetLoad, InstanceView};
use oast_model::resource::{FleetSpec, ScalePolicy, SizeRange};
use oast_model::units::TimeSpan;

use crate::queue::{Micros, SECOND};
use crate::rng::Rng;

/// The time for which a load lasts.
const LOAD_PERIOD: Micros = 3 * SECOND;
/// From this time on the fleets are idle, so that the world can converge.
const LOAD_END: Micros = 72 * SECOND;
/// The instances that each set may have above its `count`.
const HEADROOM: u32 = 2;

/// Lets a fleet scale by CPU.
pub fn make_scalable(fleet: &mut FleetSpec) {
    for set in &mut fleet.sets {
        set.reach = Some(SizeRange {
            least: set.count,
            most: set.count + HEADROOM,
        });
    }
    fleet.scale = Some(Box::new(ScalePolicy {
        cpu: Some(50),
        prometheus: None,
        schedule: Vec::new(),
        scale_in_after: TimeSpan::from_secs(2),
        warmup: TimeSpan::from_secs(0),
        window: TimeSpan::from_secs(1),
    }));
}

/// What a worker measures.
pub fn measure(fleet: &FleetSpec, instances: &[InstanceView], now: Micros) -> FleetLoad {
    let mut rng = Rng::new(now / LOAD_PERIOD).fork("load");
    let is_over = now >= LOAD_END;
    let is_known = fleet.scale.is_some() && (is_over || !rng.chance(150));
    let serving = instances.iter().filter(|view| view.available()).count() as u64;
    let cpu = CpuLoad {
        instances: serving as u32,
        thousandths: match is_over || rng.chance(400) {
            true => 0,
            false => rng.range(1_500, 4_000).min(serving * 1_000),
        },
    };
    FleetLoad {
        cpu: (is_known && serving > 0).then_some(cpu),
        query: None,
    }
}
