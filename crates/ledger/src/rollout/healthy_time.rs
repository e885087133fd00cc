//! Decides whether a fleet's time counts for the fleets that follow it with `after`.

use std::time::Duration;

use oast_model::fleet::{InstanceState, InstanceView, ObservedFleet, ServiceReport};
use oast_model::time::Timestamp;

use super::faults::{failed_requests, keeps_exiting, ran_out_of_memory};
use crate::state::{FleetRecord, Ledger, Rollout};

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
    let crashes = |service: &ServiceReport| {
        keeps_exiting(service, since, now) || ran_out_of_memory(service, since, now)
    };
    let is_ill = |view: &InstanceView| {
        let mut services = view.guest.iter().flat_map(|report| &report.services);
        let is_down = !view.healthy && view.state != InstanceState::Creating;
        (is_down || services.any(crashes))
            && fleet.runs(view, &good)
            && batch.is_none_or(|batch| !batch.instances.contains(&view.name))
    };
    let instances = seen.map_or(&[][..], |seen| &seen.instances);
    let mut releases = seen.iter().flat_map(|seen| &seen.releases);
    let fails_requests = releases
        .any(|figures| failed_requests(figures).is_some() && figures.release == good.to_string());
    let healthy = instances.iter().any(InstanceView::available)
        && !instances.iter().any(is_ill)
        && !fails_requests;
    (healthy != fleet.track.is_counting() || (healthy && is_old)).then_some(healthy)
}
