//! The hooks, jobs and temporary instances of each fleet as metrics.

use std::collections::BTreeSet;

use oast_daemon::metrics::{Metric, MetricsRegistry};
use oast_ledger::state::Ledger;
use oast_model::task::CommandEnd;

use super::status::{LabelledValues, ObjectGauges};
use crate::ledger_client::LedgerClient;

/// Registers the gauges.
pub(super) fn register_gauges(metrics: &MetricsRegistry, farm: LedgerClient) {
    let gauges = [
        Metric::CommandOutcome,
        Metric::CommandLastSuccess,
        Metric::TemporaryInstances,
    ];
    let gauges = gauges.map(|metric| ObjectGauges::new(metrics, metric));
    metrics.on_scrape(move || {
        let values = farm.leading().map(|_| command_series(&farm.view()));
        for (gauges, values) in gauges.iter().zip(values.unwrap_or_default()) {
            gauges.replace(values);
        }
    });
}

/// The series of the gauges in [`register_gauges`], in their order.
fn command_series(ledger: &Ledger) -> [LabelledValues; 3] {
    let [mut outcomes, mut successes, mut instances] = <[LabelledValues; 3]>::default();
    for (name, fleet) in ledger.fleets().iter() {
        let labels = |more: &[&str]| -> Vec<String> {
            let own = [fleet.spec.team.as_str(), name.as_str()];
            own.iter()
                .chain(more)
                .map(|one| (*one).to_owned())
                .collect()
        };
        instances.insert(labels(&[]), fleet.commands.open().count() as u64);
        let mut seen_commands = BTreeSet::new();
        for execution in fleet.commands.executions.iter().rev() {
            let (Some(command), Some((at, end))) = (execution.command.name(), &execution.ended)
            else {
                continue;
            };
            if seen_commands.insert(command) {
                let cause = execution.cause.as_str();
                outcomes.insert(labels(&[command, cause, end.as_str()]), 1);
            }
            if *end == CommandEnd::Succeeded {
                let latest = successes.entry(labels(&[command]));
                latest.or_insert(at.as_millis() / 1000);
            }
        }
    }
    [outcomes, successes, instances]
}
