//! The outbox's backlog and problems as metrics.

use oast_daemon::metrics::{Metric, MetricsRegistry};
use oast_ledger::delivery::delivery_problems;
use oast_ledger::state::{Ledger, OutboxDestination};

use super::status::{LabelledValues, ObjectGauges};
use crate::ledger_client::LedgerClient;

/// Registers the gauges.
pub(super) fn register_gauges(metrics: &MetricsRegistry, farm: LedgerClient) {
    let gauges = [Metric::OutboxMessages, Metric::DeliveryProblems];
    let gauges = gauges.map(|metric| ObjectGauges::new(metrics, metric));
    metrics.on_scrape(move || {
        let values = farm.leading().map(|_| outbox_series(&farm.view()));
        for (gauges, values) in gauges.iter().zip(values.unwrap_or_default()) {
            gauges.replace(values);
        }
    });
}

/// The series of the gauges in [`register_gauges`], in their order.
fn outbox_series(ledger: &Ledger) -> [LabelledValues; 2] {
    let add = |values: &mut LabelledValues, destination: &OutboxDestination, count: u64| {
        if let Some(spec) = ledger.destination_spec(destination) {
            let labels = vec![spec.team().to_string(), destination.kind().to_owned()];
            *values.entry(labels).or_default() += count;
        }
    };
    let [mut waiting, mut problems] = <[LabelledValues; 2]>::default();
    for destination in ledger.destinations().keys() {
        add(&mut waiting, destination, 0);
        add(&mut problems, destination, 0);
    }
    for (key, _) in ledger.outbox().iter().filter(|(_, it)| it.is_waiting) {
        add(&mut waiting, &key.destination, 1);
    }
    for problem in delivery_problems(ledger) {
        add(&mut problems, problem.destination, 1);
    }
    [waiting, problems]
}
