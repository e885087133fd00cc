//! Samples every fleet's figures while this member leads, and stores each finished minute.

use std::collections::BTreeMap;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use oast_daemon::clock::with_timeout;
use oast_daemon::panic::lock_or_abort;
use oast_daemon::random;
use oast_daemon::telemetry::error_chain;
use oast_model::names::FleetName;
use oast_model::time::Timestamp;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::LeaderService;
use super::live_state::LeaderSight as _;
use crate::figures::meter::{FigureWrite, FleetMeter, SampleContext};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// The pause after a failed write, which may leave an object each time.
const RETRY: Duration = Duration::from_secs(60);
/// How long a member that stops tries to store its open minute.
const LAST_WRITE: Duration = Duration::from_secs(1);
/// The fleets of one blocking call.
const FLEETS_PER_CALL: usize = 16;

/// The meter of each fleet.
pub(super) type FleetMeters = BTreeMap<FleetName, FleetMeter>;

impl LeaderService {
    pub(super) fn fleet_meters(&self) -> MutexGuard<'_, FleetMeters> {
        lock_or_abort(&self.fleet_meters)
    }

    /// Runs until shutdown. A slow store does not delay the samples.
    pub async fn record_figures(self: Arc<Self>, shutdown: CancellationToken) {
        let sampling = async {
            loop {
                self.clock.sleep(SAMPLE_INTERVAL).await;
                self.sample_figures();
            }
        };
        let storing = async {
            loop {
                self.clock.sleep(SAMPLE_INTERVAL).await;
                let open = self.farm.leading().map(|_| self.clock.wall());
                if let Err(error) = self.store_figures(open).await {
                    warn!(error, "Failed to store the fleets' figures; will retry.");
                    self.clock.sleep(RETRY).await;
                }
            }
        };
        tokio::select! {
            () = shutdown.cancelled() => {}
            () = sampling => {}
            () = storing => {}
        }
        // The next leader's history shows what is lost.
        let _ = with_timeout(&*self.clock, LAST_WRITE, self.store_figures(None)).await;
    }

    fn sample_figures(&self) {
        let (view, leads) = (self.farm.view(), self.farm.leading().is_some());
        let is_needed = |name: &FleetName| leads && view.fleets().get(name).is_some();
        self.fleet_meters()
            .retain(|name, meter| is_needed(name) || !meter.is_stored());
        for (name, fleet) in view.fleets().iter().filter(|_| leads) {
            let releases = self.release_figures(name);
            let cx = SampleContext {
                now: self.clock.wall(),
                team: fleet.spec.team.as_str(),
                seq: view.seq().as_u64(),
            };
            if !releases.is_empty() {
                let mut meters = self.fleet_meters();
                meters.entry(name.clone()).or_default().sample(cx, releases);
            }
        }
    }

    /// Stores the minutes other than that of `open`. One fleet's failure does not stop the others.
    async fn store_figures(&self, open: Option<Timestamp>) -> Result<(), String> {
        let writer = u64::from_le_bytes(random::bytes());
        let next_write = |(name, meter): (&FleetName, &FleetMeter)| {
            Some((name.clone(), meter.next_write(open, writer)?))
        };
        let mut due: Vec<(FleetName, FigureWrite)> =
            self.fleet_meters().iter().filter_map(next_write).collect();
        let mut outcome = Ok(());
        while !due.is_empty() {
            let writes = due.split_off(due.len().saturating_sub(FLEETS_PER_CALL));
            // Until the call returns, nobody knows where these segments end.
            for (name, _) in &writes {
                self.record_figure_write(name, None);
            }
            let store = self.artifacts.clone();
            let append = move |(name, mut write): (FleetName, FigureWrite)| {
                let bytes = std::mem::take(&mut write.bytes).into();
                let appended = store.append_figures(&name.external(), &mut write.segment, bytes);
                appended.map(|()| (name, write))
            };
            let writing = move || Vec::from_iter(writes.into_iter().map(append));
            let results = self.farm.store().run(&self.tasks, "store-figures", writing);
            for result in results.await.map_err(|error| error.to_string())? {
                match result {
                    Ok((name, write)) => self.record_figure_write(&name, Some(&write)),
                    Err(error) => outcome = Err(error_chain(&error).to_string()),
                }
            }
        }
        outcome
    }

    fn record_figure_write(&self, fleet: &FleetName, stored: Option<&FigureWrite>) {
        if let Some(meter) = self.fleet_meters().get_mut(fleet) {
            meter.record_write(stored);
        }
    }
}
