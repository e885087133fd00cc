//! Reports the delay and the losses of the ledger's exports. Every leader does, because one that
//! lacks a destination's keys is a cause of delay.

use std::collections::BTreeMap;
use std::time::Duration;

use oast_daemon::metrics::Metric;
use oast_ledger::state::ExportState;
use oast_model::export::ExportTarget;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::api::ApiService;
use crate::gauges::status::{LabelledValues, ObjectGauges};

/// How often the delay is measured. It needs the history, which a scrape must not wait for.
const INTERVAL: Duration = Duration::from_secs(2);

/// Runs until shutdown.
pub(super) async fn run(
    api: ApiService,
    configured: Vec<ExportTarget>,
    shutdown: CancellationToken,
) {
    let gauges = [Metric::ExportDelay, Metric::ExportLosses];
    let gauges = gauges.map(|metric| ObjectGauges::new(&api.metrics, metric));
    let mut before: BTreeMap<ExportTarget, ExportState> = BTreeMap::new();
    loop {
        let exports = api
            .farm
            .leading()
            .map(|_| api.farm.view().farm().exports.clone());
        let exports = exports.unwrap_or_default();
        let [mut delays, mut losses] = <[LabelledValues; 2]>::default();
        for (target, export) in &exports {
            let destination = target.as_str();
            match before.get(target) {
                None if !configured.contains(target) => warn!(
                    destination,
                    "One of the farm's exports is missing from this leader's `[export]` section. \
                     Configure it, or run `oast operator export forget`."
                ),
                Some(before) if export.pruned > before.pruned => {
                    let count = export.pruned - before.pruned;
                    warn!(
                        destination,
                        count, "Records were pruned before they were exported."
                    );
                }
                _ => {}
            }
            // If the history cannot be read, everything since the start may be waiting.
            let longest = api.farm.clock().wall().since(export.started_at);
            let delay = api.export_delay(*export).await.unwrap_or(longest);
            delays.insert(vec![destination.to_owned()], delay.as_secs());
            for (cause, count) in export.losses() {
                losses.insert(vec![destination.to_owned(), cause.to_owned()], count);
            }
        }
        for (gauges, values) in gauges.iter().zip([delays, losses]) {
            gauges.replace(values);
        }
        before = exports;
        tokio::select! {
            biased;
            () = shutdown.cancelled() => return,
            () = api.farm.clock().sleep(INTERVAL) => {}
        }
    }
}
