//! The artifact store's backend for a container of a storage account.

use std::ops::Range;
use std::path::PathBuf;
use std::sync::{Arc, mpsc};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _};
use oast_artifacts::{
    BackendError, BackendErrorKind, ObjectInfo, ObjectVersion, PARALLEL_REQUESTS, PageVisitor,
    SplitLogs, StoreBackend, WriteCondition,
};
use oast_azure::container::{
    BlobCondition, BlobContainer, BlobFacts, BlobPage, ContainerAuthorization, ContainerMeter,
    ContainerSender, ContainerUrl, RequestOutcome,
};
use oast_azure::problem::ours;
use oast_azure::{AzureCredential, AzureError, CloudSettings};
use oast_daemon::clock::SystemClock;
use oast_daemon::metrics::{Counter, CounterFamily, HistogramFamily, Metric, MetricsRegistry};
use oast_daemon::task::in_place;
use serde::Deserialize;
use serde::de::Error as _;
use serde_json::Value;
use tokio::runtime::{Builder, Runtime};

use crate::settings::{SettingsError, own_identity, read_authorities};
use crate::vault::data_plane_client;

/// Threads that drive the connections. They mostly wait and encrypt.
const THREADS: usize = 2;

/// How a process reaches a storage account: the table `store_azure` of its configuration.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct AccountSettings {
    cloud: CloudSettings,
    credential: Option<AzureCredential>,
    sas_file: Option<PathBuf>,
    authorities: Option<PathBuf>,
}

impl AccountSettings {
    fn read(table: &Value) -> Result<AccountSettings, SettingsError> {
        let settings = Option::<AccountSettings>::deserialize(table);
        let settings = settings.map_err(SettingsError::Store)?.unwrap_or_default();
        if settings.credential.is_some() && settings.sas_file.is_some() {
            let both = "set either `credential` or `sas_file`, not both";
            return Err(SettingsError::Store(serde_json::Error::custom(both)));
        }
        Ok(settings)
    }
}

/// Checks the table `store_azure`, and the URL if there is one, without any request.
///
/// # Errors
/// The URL or a setting is invalid.
pub fn check_settings(url: Option<&str>, table: &Value) -> Result<(), SettingsError> {
    let suffix = AccountSettings::read(table)?
        .cloud
        .resolve()?
        .storage_suffix;
    if let Some(url) = url {
        ContainerUrl::new(url, &suffix)?;
    }
    Ok(())
}

/// Opens a container as the store's backend, with the table `store_azure`. Sends no request.
///
/// # Errors
/// The URL or a setting is invalid.
pub fn open_store_backend(
    url: &str,
    table: &Value,
    metrics: &MetricsRegistry,
) -> Result<Arc<dyn StoreBackend>, SettingsError> {
    let backend = AccountBackend::open(url, table, metrics)?;
    Ok(Arc::new(SplitLogs::new(Arc::new(backend))))
}

#[derive(Debug)]
struct AccountBackend {
    container: Arc<BlobContainer>,
    /// Its own, so that a call may block any thread, and works during its caller's shutdown.
    runtime: Option<Runtime>,
}

impl Drop for AccountBackend {
    fn drop(&mut self) {
        // Waiting for the threads would panic in async code.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl AccountBackend {
    fn open(
        url: &str,
        table: &Value,
        metrics: &MetricsRegistry,
    ) -> Result<AccountBackend, SettingsError> {
        let settings = AccountSettings::read(table)?;
        let authorities = read_authorities(settings.authorities.as_deref())?;
        let credential = settings.credential.unwrap_or_else(own_identity);
        let clock = SystemClock::shared();
        let (azure, access) =
            data_plane_client::<SettingsError>(&settings.cloud, &credential, &authorities, &clock)?;
        let url = ContainerUrl::new(url, &azure.cloud().storage_suffix)?;
        let authorization = match settings.sas_file {
            Some(path) => ContainerAuthorization::SasFile(path),
            None => ContainerAuthorization::Token(azure),
        };
        let meter = Arc::new(AccountMetrics {
            requests: metrics.counters(Metric::StoreRequests),
            seconds: metrics.histograms(Metric::StoreRequestSeconds),
            failures: metrics.counter(Metric::StoreFailures),
        });
        let sender = ContainerSender::new(access, authorization, meter);
        let runtime = Builder::new_multi_thread()
            .worker_threads(THREADS)
            .thread_name("store-account")
            .enable_all()
            .build();
        Ok(AccountBackend {
            container: Arc::new(BlobContainer::new(url, sender)),
            runtime: Some(runtime.map_err(SettingsError::Threads)?),
        })
    }

    /// Runs a call about one name on the backend's threads, and waits for it.
    fn call<T, Call>(
        &self,
        action: &'static str,
        name: &str,
        call: impl FnOnce(Arc<BlobContainer>, String) -> Call,
    ) -> Result<T, BackendError>
    where
        T: Send + 'static,
        Call: Future<Output = Result<T, AzureError>> + Send + 'static,
    {
        let (give, result) = mpsc::channel();
        let call = call(Arc::clone(&self.container), name.to_owned());
        let runtime = self.runtime.as_ref().expect("it is taken only on drop");
        runtime.spawn(async move { drop(give.send(call.await)) });
        let place = || format!("{}/{name}", self.container.url());
        match in_place(move || result.recv()) {
            Ok(result) => result.map_err(|problem| backend_error(action, place(), &problem)),
            Err(lost) => Err(BackendError::new(
                BackendErrorKind::Other,
                action,
                place(),
                lost,
            )),
        }
    }

    /// Passes on the pages of a listing until `visit` returns false.
    fn pages(
        &self,
        prefix: &str,
        by_folder: bool,
        mut visit: impl FnMut(BlobPage) -> bool,
    ) -> Result<(), BackendError> {
        let mut marker: Option<String> = None;
        loop {
            let from = marker.clone();
            let mut page = self.call("list", prefix, |container, prefix| async move {
                container.list(&prefix, by_folder, from).await
            })?;
            let next = page.next.take();
            if !visit(page) || next.is_none() {
                return Ok(());
            }
            if next == marker {
                let (kind, cause) = (BackendErrorKind::Other, "its listing has too many pages");
                return Err(BackendError::new(kind, "list", self.location(), cause));
            }
            marker = next;
        }
    }
}

impl StoreBackend for AccountBackend {
    fn location(&self) -> String {
        self.container.url().to_string()
    }

    fn stat(&self, name: &str) -> Result<Option<ObjectInfo>, BackendError> {
        self.call("look up", name, |container, name| async move {
            Ok(container.stat(&name).await?.map(object_info))
        })
    }

    fn get(&self, name: &str) -> Result<Option<(ObjectInfo, Bytes)>, BackendError> {
        self.call("read", name, |container, name| async move {
            let blob = container.get(&name).await?;
            Ok(blob.map(|(facts, bytes)| (object_info(facts), bytes)))
        })
    }

    fn get_range(&self, name: &str, range: Range<u64>) -> Result<Option<Bytes>, BackendError> {
        self.call("read", name, |container, name| async move {
            container.get_range(&name, range).await
        })
    }

    fn put(&self, name: &str, bytes: Bytes, condition: WriteCondition) -> Result<(), BackendError> {
        let condition = match condition {
            WriteCondition::Always => BlobCondition::Always,
            WriteCondition::Absent => BlobCondition::Absent,
            WriteCondition::Unchanged(version) => BlobCondition::Unchanged(version.0),
        };
        let put = self.call("write", name, |container, name| async move {
            container.put(&name, bytes, &condition).await
        });
        // Only a condition can make a write miss its blob.
        put.map_err(|err| match err.kind {
            BackendErrorKind::Missing => BackendError {
                kind: BackendErrorKind::ConditionFailed,
                ..err
            },
            _ => err,
        })
    }

    fn append(&self, name: &str, at: u64, bytes: Bytes) -> Result<u64, BackendError> {
        self.call("append to", name, |container, name| async move {
            container.append(&name, at, bytes).await
        })
    }

    fn touch(&self, name: &str) -> Result<(), BackendError> {
        self.call("touch", name, |container, name| async move {
            let always = BlobCondition::Always;
            container.set_trashed(&name, None, &always).await
        })
    }

    fn trash(
        &self,
        name: &str,
        version: &ObjectVersion,
        at: SystemTime,
    ) -> Result<(), BackendError> {
        let unchanged = BlobCondition::Unchanged(version.0.clone());
        self.call("move to the trash", name, |container, name| async move {
            container.set_trashed(&name, Some(at), &unchanged).await
        })
    }

    fn delete(
        &self,
        objects: &[(String, Option<ObjectVersion>)],
    ) -> Result<Vec<bool>, BackendError> {
        let objects = objects.to_vec();
        // Azure counts each delete of a batch as a request, so single ones cost the same.
        self.call("delete from", "", |container, _| {
            let deletes = objects.into_iter().map(move |(name, version)| {
                let container = Arc::clone(&container);
                let etag = version.map(|version| version.0);
                async move { container.delete(&name, etag.as_deref()).await }
            });
            let deletes = futures_util::stream::iter(deletes);
            deletes.buffered(PARALLEL_REQUESTS).try_collect()
        })
    }

    fn list(&self, prefix: &str, visit: &mut PageVisitor<'_>) -> Result<(), BackendError> {
        self.pages(prefix, false, |page| {
            let objects: Vec<ObjectInfo> = page.blobs.into_iter().map(object_info).collect();
            objects.is_empty() || visit(objects).is_continue()
        })
    }

    fn folders(&self, prefix: &str) -> Result<Vec<String>, BackendError> {
        let mut names = Vec::new();
        self.pages(prefix, true, |page| {
            let below = page.folders.iter();
            let below = below.filter_map(|path| path.strip_prefix(prefix)?.strip_suffix('/'));
            names.extend(below.map(str::to_owned));
            true
        })?;
        Ok(names)
    }
}

fn object_info(facts: BlobFacts) -> ObjectInfo {
    ObjectInfo {
        name: facts.name,
        size: facts.size,
        modified: facts.modified,
        version: ObjectVersion(facts.etag),
        trashed: facts.trashed,
    }
}

fn backend_error(action: &'static str, place: String, problem: &AzureError) -> BackendError {
    // An emulator answers so if the URL names no container.
    if problem.status == Some(400) && problem.has_code(ours::NO_CODE) {
        let cause = "the server rejected the request (400) without a reason; check that the URL \
             ends with the container (for an emulator: http://127.0.0.1:PORT/ACCOUNT/CONTAINER)";
        return BackendError::new(BackendErrorKind::Other, action, place, cause);
    }
    let (kind, fix) = match RequestOutcome::of(problem) {
        RequestOutcome::Absent => (BackendErrorKind::Missing, ""),
        RequestOutcome::Condition => (BackendErrorKind::ConditionFailed, ""),
        RequestOutcome::Full => (BackendErrorKind::Full, ""),
        RequestOutcome::Throttled => (
            BackendErrorKind::Unreachable,
            "; check for other clients that use the account, or ask Azure to raise its request \
             limit",
        ),
        RequestOutcome::Unreachable => (
            BackendErrorKind::Unreachable,
            "; check the network and the account's health",
        ),
        RequestOutcome::Denied => (
            BackendErrorKind::Denied,
            "; check `store_azure`, the identity's role on the container and the account's firewall",
        ),
        _ if problem.has_code("ContainerNotFound") => (
            BackendErrorKind::Other,
            "; create the container, or correct its URL",
        ),
        RequestOutcome::Done | RequestOutcome::Failed => (BackendErrorKind::Other, ""),
    };
    // Azure's messages have several lines, and `/readyz` has one for each part.
    let cause = problem.to_string().replace(['\r', '\n'], " ");
    BackendError::new(kind, action, place, format!("{cause}{fix}"))
}

#[derive(Debug)]
struct AccountMetrics {
    requests: CounterFamily,
    seconds: HistogramFamily,
    failures: Counter,
}

impl ContainerMeter for AccountMetrics {
    fn attempted(&self, operation: &'static str, outcome: RequestOutcome, took: Duration) {
        self.requests.with(&[operation, outcome.name()]).inc();
        self.seconds.with(&[operation]).observe(took);
        match outcome {
            RequestOutcome::Done
            | RequestOutcome::Absent
            | RequestOutcome::Condition
            | RequestOutcome::Throttled => {}
            RequestOutcome::Unreachable
            | RequestOutcome::Denied
            | RequestOutcome::Full
            | RequestOutcome::Failed => self.failures.inc(),
        }
    }
}
