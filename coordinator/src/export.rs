//! Exports the farm's records while this member is the leader.
//!
//! ```text
//! change feed -> phases.rs (every member) ------.
//! observations -> instances.rs (leader) --------+-> send -> ChangeExport
//! history, with the logs of its runs -----------'
//! ```
//!
//! A position is recorded only after the destination has answered for everything before it, so a
//! leader that stops in between causes duplicates and never a loss. See
//! `docs/design/integrations.md#the-export`.

mod instances;
mod monitor;
mod phases;
mod session;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use instances::InstanceRecords;
use oast_daemon::metrics::{CounterFamily, Metric};
use oast_daemon::task::TaskPolicy;
use oast_ledger::state::{Command, ExportChange, ExportState};
use oast_model::export::ExportTarget;
use oast_model::feature::Feature;
use oast_outbox::export::ExportDestination;
use phases::PhaseBacklog;
use session::ExportSession;
use tokio_util::sync::CancellationToken;
use tracing::{debug, info};

use crate::api::ApiService;
use crate::config::ExportConfig;

/// The time between two checks of the term, and between two attempts to use the ledger.
const TURN: Duration = Duration::from_millis(250);

/// The destinations of a member's `[export]`.
pub type ExportDestinations = Vec<(ExportTarget, Arc<dyn ExportDestination>)>;

/// Exports to one destination.
struct LeaderExporter {
    api: ApiService,
    target: ExportTarget,
    destination: Arc<dyn ExportDestination>,
    /// The name in the records.
    farm: String,
    every: Duration,
    /// Always empty for traces.
    phases: PhaseBacklog,
    requests: CounterFamily,
}

/// Starts the exporters, and the monitor of the ledger's exports.
pub(crate) fn spawn_exporters(
    api: &ApiService,
    farm: &str,
    config: &ExportConfig,
    data_dir: &Path,
    destinations: ExportDestinations,
    shutdown: &CancellationToken,
) {
    let configured = destinations.iter().map(|(target, _)| *target).collect();
    let monitor = monitor::run(api.clone(), configured, shutdown.clone());
    api.tasks
        .spawn("watch-exports", TaskPolicy::SERVICE, monitor);
    for (target, destination) in destinations {
        let phases = PhaseBacklog::default();
        if target == ExportTarget::LogAnalytics {
            let collecting = phases
                .clone()
                .run(api.clone(), data_dir.to_owned(), shutdown.clone());
            api.tasks
                .spawn("collect-phases", TaskPolicy::SERVICE, collecting);
        }
        let exporter = LeaderExporter {
            api: api.clone(),
            target,
            destination,
            farm: config.farm.as_deref().unwrap_or(farm).to_owned(),
            every: config.flush_every.duration(),
            phases,
            requests: api.metrics.counters(Metric::ExportRequests),
        };
        let running = exporter.run(shutdown.clone());
        api.tasks.spawn("export", TaskPolicy::SERVICE, running);
    }
}

impl LeaderExporter {
    /// Runs until shutdown. The end of a term drops the request in flight.
    async fn run(self, shutdown: CancellationToken) {
        let farm = &self.api.farm;
        loop {
            let term = farm.leading();
            let term_ends = async {
                while farm.leading() == term {
                    farm.clock().sleep(TURN).await;
                }
            };
            tokio::select! {
                biased;
                () = shutdown.cancelled() => return,
                () = term_ends => {}
                () = self.lead(), if term.is_some() => {}
            }
        }
    }

    /// Exports from the ledger's position, until an administrator forgets it.
    async fn lead(&self) {
        let export = self.position().await;
        let (destination, history) = (self.target.as_str(), export.progress.history);
        info!(destination, history, "Exporting the farm's records.");
        let farm = &self.api.farm;
        let forgotten = async {
            let started = || farm.view().export(self.target).map(|it| it.started);
            while started() == Some(export.started) {
                farm.clock().sleep(TURN).await;
            }
        };
        let instances = InstanceRecords::new(self.destination.encoder(&self.farm));
        let lists_instances = self.target == ExportTarget::LogAnalytics;
        tokio::select! {
            () = forgotten => {}
            () = instances.collect(&self.api, self.every), if lists_instances => {}
            () = ExportSession::new(self, export).deliver(&instances) => {}
        }
    }

    /// The position that the last leader has left, or a new one.
    async fn position(&self) -> ExportState {
        let farm = &self.api.farm;
        loop {
            if let Ok(view) = farm.read().await
                && view.has(Feature::LeaderExport)
                && !view.farm().name.is_empty()
            {
                if let Some(export) = view.export(self.target) {
                    return export;
                }
                let state = farm.handle().view();
                let (history, changes) = (state.history.last, state.view.seq());
                if self.propose(ExportChange::Start { history, changes }).await {
                    continue;
                }
            }
            farm.clock().sleep(TURN).await;
        }
    }

    /// Returns whether the ledger has accepted the change.
    async fn propose(&self, change: ExportChange) -> bool {
        let target = self.target;
        let command = Command::ChangeExport { target, change };
        let write_result = self.api.farm.write_as_leader(command).await;
        let failed = |error: &_| debug!(%error, "Failed to record an export; will retry.");
        write_result.inspect_err(failed).is_ok()
    }
}
