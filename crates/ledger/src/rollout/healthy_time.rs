//! Decides whether a fleet's time counts for the fleets that follow it with `after`.

use std::time::Duration;

use oast_model::fleet::{InstanceState, InstanceView, ObservedFleet, ServiceReport};
use oast_model::time::Timestamp;

use crate::state::{FleetRecord, Ledger, Rollout};

/// How long a service counts as unhealthy after its second exit, and after each further one.
const EXIT_MEMORY: Duration = Duration::from_secs(10 * 60);

/// Whether the fleet is healthy, if its record says otherwise or is old. Without an observation it is
/// not. `required` is its entry in [`Ledger::required_times`].
pub fn health_change(
    ledger: &Ledger,
    fleet: &FleetRecord,
    seen: Option<&ObservedFleet>,
    required: Duration,
    now: Timestamp,
) -> Option<bool> {
    let is_old = fleet.needs_confirmation(required, now);
    if required.is_zero() && fleet.track.is_counting() && !is_old {
        return None;
    }
    let good = fleet.good_release()?;
    let since = fleet.running_since(&good.version)?;
    let active = fleet.active.and_then(|id| ledger.rollouts().get(&id));
    let batch = active.and_then(Rollout::open_batch);
    let keeps_exiting = |service: &ServiceReport| {
        let is_recent = |exit: Timestamp| exit >= since && now.since(exit) < EXIT_MEMORY;
        service.restarts > 1 && service.restarted_at.is_some_and(is_recent)
    };
    let is_ill = |view: &InstanceView| {
        let mut services = view.guest.iter().flat_map(|report| &report.services);
        let is_down = !view.healthy && view.state != InstanceState::Creating;
        (is_down || services.any(keeps_exiting))
            && fleet.runs(view, &good)
            && batch.is_none_or(|batch| !batch.instances.contains(&view.name))
    };
    let instances = seen.map_or(&[][..], |seen| &seen.instances);
    let healthy = instances.iter().any(InstanceView::available) && !instances.iter().any(is_ill);
    (healthy != fleet.track.is_counting() || (healthy && is_old)).then_some(healthy)
}
