//! The teams' usage, quotas and unplaceable tasks as metrics.

use std::sync::Arc;

use oast_daemon::metrics::{Metric, MetricsRegistry};
use oast_ledger::schedule::{SchedulableWorker, is_unplaceable};
use oast_ledger::state::Ledger;
use oast_model::meter::UsageMonth;
use oast_model::priority::PriorityBand;
use oast_model::time::Timestamp;

use super::status::{LabelledValues, ObjectGauges};
use crate::leader::LeaderService;
use crate::leader::live_state::LeaderSight;
use crate::ledger_client::LedgerClient;

/// Registers the gauges.
pub(super) fn register_gauges(
    metrics: &MetricsRegistry,
    farm: LedgerClient,
    leader: Arc<LeaderService>,
) {
    let create = |metric| ObjectGauges::new(metrics, metric);
    let monthly = [
        Metric::TeamSlotSeconds,
        Metric::TeamStoredBytes,
        Metric::TeamGalleryVersions,
        Metric::TeamBakeVmSeconds,
        Metric::TeamInstanceSeconds,
    ];
    let monthly = monthly.map(create);
    let quotas = [Metric::TeamQuotaUsed, Metric::TeamQuotaLimit].map(create);
    let unplaceable = create(Metric::TasksUnplaceable);
    metrics.on_scrape(move || {
        let view = farm.leading().map(|_| farm.view());
        let (view, now) = (view.as_ref(), farm.clock().wall());
        let values = view.map(|view| usage_series(view, now));
        for (gauges, values) in monthly.iter().zip(values.unwrap_or_default()) {
            gauges.replace(values);
        }
        let values = view.map(|view| quota_series(view));
        for (gauges, values) in quotas.iter().zip(values.unwrap_or_default()) {
            gauges.replace(values);
        }
        let values = view.map(|view| unplaceable_series(view, &leader.sessions()));
        unplaceable.replace(values.unwrap_or_default());
    });
}

/// The previous month stays, so that its final figures are scraped.
fn usage_series(ledger: &Ledger, now: Timestamp) -> [LabelledValues; 5] {
    let current = UsageMonth::of(now);
    let mut series = <[LabelledValues; 5]>::default();
    for (team, meter) in ledger.meters_at(now) {
        for (month, usage) in meter.months.range(current.earlier(1)..=current) {
            let figures = [
                usage.slot_ms / 1000,
                usage.stored_bytes,
                usage.gallery_versions.into(),
                usage.bake_vm_ms / 1000,
                usage.instance_ms / 1000,
            ];
            for (values, figure) in series.iter_mut().zip(figures) {
                values.insert(vec![team.clone(), month.to_string()], figure);
            }
        }
    }
    series
}

fn quota_series(ledger: &Ledger) -> [LabelledValues; 2] {
    let [mut used, mut limits] = <[LabelledValues; 2]>::default();
    for team in ledger.teams().keys() {
        for quota in ledger.quota_standings(team) {
            let labels = vec![team.to_string(), quota.resource.to_owned()];
            used.insert(labels.clone(), quota.used);
            limits.insert(labels, quota.limit);
        }
    }
    [used, limits]
}

fn unplaceable_series(ledger: &Ledger, sessions: &[SchedulableWorker]) -> LabelledValues {
    let teams = ledger.teams().keys();
    let mut values: LabelledValues = teams.map(|team| (vec![team.to_string()], 0)).collect();
    for band in PriorityBand::ALL {
        for (lane, turns) in ledger.index().lanes(band) {
            // The tasks of a lane have the same requirements.
            let first = turns.get_min();
            if first.is_some_and(|first| is_unplaceable(ledger, first.task, sessions)) {
                *values.entry(vec![lane.team.to_string()]).or_default() += turns.len() as u64;
            }
        }
    }
    values
}
