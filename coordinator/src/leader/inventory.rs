//! Asks workers what their providers run, for the decision after a restore.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use oast_daemon::clock::with_timeout;
use oast_ledger::state::{InventoryAnswer, Ledger};
use oast_model::codec;
use oast_model::feature::{Feature, FeatureSet};
use oast_model::fleet::{InventoryOrder, ProviderInventory};
use oast_model::names::WorkerName;
use oast_model::resource::ProviderKind;
use oast_proto::worker::v1 as wire;
use oast_proto::worker::v1::shell_from_worker::Message as FromWorker;

use super::LeaderService;
use super::term_state::SessionId;

/// How long a listing may take. It is below a client's deadline.
const LISTING_MAX: Duration = Duration::from_secs(7);

impl LeaderService {
    /// The answers of the workers that were asked.
    pub(super) async fn take_inventories(&self) -> Vec<InventoryAnswer> {
        let view = &self.farm.view();
        let mut calls = Vec::new();
        for provider in [ProviderKind::Local, ProviderKind::Azure] {
            for (worker, session) in self.listing_workers(view, provider) {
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
