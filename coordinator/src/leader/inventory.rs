//! Asks workers what their providers run, for the decision after a restore or to complete it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use oast_daemon::clock::with_timeout;
use oast_daemon::telemetry::error_chain;
use oast_ledger::state::{Command, InventoryAnswer, Ledger};
use oast_model::codec;
use oast_model::feature::{Feature, FeatureSet};
use oast_model::fleet::{InventoryOrder, ProviderInventory};
use oast_model::names::WorkerName;
use oast_model::resource::ProviderKind;
use oast_proto::worker::v1 as wire;
use oast_proto::worker::v1::shell_from_worker::Message as FromWorker;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::LeaderService;
use super::term_state::SessionId;

/// How long a listing may take. It is below a client's deadline.
const LISTING_MAX: Duration = Duration::from_secs(7);
/// The pause between looks for a worker whose listing is missing. It doubles while listings fail.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(60);

impl LeaderService {
    /// Until shutdown, reserves the fleets of the providers that the decision has left out, as soon as
    /// a worker can list them.
    pub async fn take_late_inventories(self: Arc<Self>, shutdown: CancellationToken) {
        let mut pause = PAUSE_MIN;
        loop {
            let round = async {
                self.clock.sleep(pause).await;
                self.take_missing_inventories().await
            };
            pause = match shutdown.run_until_cancelled(round).await {
                None => return,
                Some(true) => PAUSE_MIN,
                Some(false) => (pause * 2).min(PAUSE_MAX),
            };
        }
    }

    /// Returns false if anything has failed.
    async fn take_missing_inventories(&self) -> bool {
        if self.farm.leading().is_none() || self.farm.view().farm().missing_listings.is_empty() {
            return true;
        }
        let answers = self.inventories_of(Ledger::awaits_listing).await;
        let mut has_succeeded = true;
        for answer in &answers {
            if let Err(error) = &answer.result {
                let (worker, provider) = (&answer.worker, answer.provider.as_str());
                warn!(%worker, provider, error, "Failed to list a provider after the restore; will retry.");
                has_succeeded = false;
            }
        }
        let decision = self.farm.view().late_decision(&answers);
        if let Some(command) = decision.map(Command::DecideRestore)
            && let Err(error) = self.farm.write_as_leader(command).await
        {
            warn!(error = %error_chain(&error), "Failed to record a provider's listing; will retry.");
            has_succeeded = false;
        }
        has_succeeded
    }

    /// The answers of the workers that were asked.
    pub(super) async fn take_inventories(&self) -> Vec<InventoryAnswer> {
        self.inventories_of(|_, _, _| true).await
    }

    async fn inventories_of(
        &self,
        is_wanted: fn(&Ledger, &WorkerName, ProviderKind) -> bool,
    ) -> Vec<InventoryAnswer> {
        let view = &self.farm.view();
        let mut calls = Vec::new();
        for provider in [ProviderKind::Local, ProviderKind::Azure] {
            let mut workers = self.listing_workers(view, provider);
            workers.retain(|worker, _| is_wanted(view, worker, provider));
            for (worker, session) in workers {
                calls.push(async move {
                    let known = view
                        .fleets()
                        .iter()
                        .filter(|(_, fleet)| !fleet.is_untouched());
                    let order = InventoryOrder {
                        provider,
                        farm: view.farm().id.clone(),
                        known: known.map(|(name, _)| name.clone()).collect(),
                    };
                    let result = match session {
                        Some(session) => self.ask_for_inventory(session, &worker, &order).await,
                        None => Err("it runs an earlier version; upgrade it".to_owned()),
                    };
                    InventoryAnswer {
                        worker,
                        provider,
                        result,
                    }
                });
            }
        }
        join_all(calls).await
    }

    /// One worker for any team, and one for each team for which that one does not work. A worker that
    /// would not understand the request comes without its session.
    fn listing_workers(
        &self,
        view: &Ledger,
        provider: ProviderKind,
    ) -> BTreeMap<WorkerName, Option<SessionId>> {
        let feature = FeatureSet::from_iter([Feature::RestoreHolds]);
        let reconciler = self.reconciler();
        let sessions = reconciler.term_state().sessions();
        let mut workers: Vec<(WorkerName, Option<SessionId>)> = sessions
            .filter(|(_, one)| one.session.providers.contains(provider.as_str()))
            .map(|(id, one)| {
                let understands = one.session.features.certainly_supports(feature);
                (one.session.worker.clone(), understands.then_some(id))
            })
            .collect();
        drop(reconciler);
        workers.sort_by_key(|(name, id)| (view.reservation(name.as_str()).is_some(), id.is_none()));
        let of_teams = view.teams().keys().filter_map(|team| {
            workers
                .iter()
                .find(|(name, _)| view.works_for(name.as_str(), team))
        });
        of_teams.chain(workers.first()).cloned().collect()
    }

    async fn ask_for_inventory(
        &self,
        session: SessionId,
        worker: &WorkerName,
        order: &InventoryOrder,
    ) -> Result<ProviderInventory, String> {
        let request = wire::OpenShell {
            inventory: codec::encode(order).into(),
            ..wire::OpenShell::default()
        };
        let call = async {
            let mut end = self.call_worker(session, worker, request).await.ok()?;
            end.from.next().await?.ok()?.message
        };
        match with_timeout(&*self.clock, LISTING_MAX, call).await {
            Ok(Some(FromWorker::Inventory(bytes))) => {
                codec::decode(&bytes).map_err(|_| "its answer is not readable".to_owned())
            }
            Ok(Some(FromWorker::Failed(reason))) => Err(reason),
            _ => Err("it did not answer in time".to_owned()),
        }
    }
}
