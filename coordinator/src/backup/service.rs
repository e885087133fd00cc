//! A member's side of a backup: it plans one, reads its files, takes lost ones back, and records the
//! newest complete one.
//!
//! No call depends on an earlier one, so a client may change members at any time.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use oast_artifacts::{
    ArtifactStore, BackendError, StoreBackend, StoreError, StoreObject, WriteCondition,
};
use oast_daemon::metrics::{Metric, MetricsRegistry};
use oast_daemon::task::TaskRegistry;
use oast_ledger::state::Ledger;
use oast_model::feature::Feature;
use oast_model::principal::Principal;
use oast_model::time::Timestamp;
use serde::{Deserialize, Serialize};
use tonic::{Code, Status};

use super::index::{BackupArea, BackupIndex, is_relative_name};
use super::{inventory, lost_logs, repair, repositories};
use crate::audit::{self, AuditQueue};
use crate::ledger_client::{LedgerClient, WriteError};
use crate::operations::save::{BackupOrigin, save_backup};
use crate::status;
use crate::store::check::StoreCheckError;

/// The age at which `OastBackupOld` fires.
pub const BACKUP_OLD_MS: u64 = 2 * 24 * 60 * 60 * 1000;
/// The most bytes in one read: any chunk with its header.
const PIECE_BYTES: u64 = (1 << 20) + 4096;
/// The store's object that describes the newest complete backup.
pub(super) const LAST: &str = "backups/last";
/// How long a page shows the newest backup without reading it again.
const RECENT_FOR: Duration = Duration::from_secs(60);
/// A caller's reads, and its repairs, are recorded in the audit log once in this time.
const AUDIT_EVERY: Duration = Duration::from_secs(10 * 60);

/// The farm's newest complete backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct BackupRecord {
    pub(crate) made_at_ms: u64,
    pub(crate) bytes: u64,
    pub(crate) state_only: bool,
    /// The user, or `farm` for a schedule.
    pub(crate) by: String,
}

/// Serves backups. Clones share their state.
#[derive(Clone, Debug)]
pub struct BackupService {
    pub(super) farm: LedgerClient,
    pub(super) tasks: TaskRegistry,
    pub(super) metrics: MetricsRegistry,
    artifacts: ArtifactStore,
    git_dir: PathBuf,
    notes: AuditQueue,
    memory: Arc<Mutex<ServiceMemory>>,
}

#[derive(Debug, Default)]
pub(super) struct ServiceMemory {
    /// The newest backup for pages, and when it was read.
    recent: Option<(Duration, Option<BackupRecord>)>,
    /// When each user's and token's reads or repairs were last audited.
    audited: BTreeMap<(String, Option<String>, &'static str), Duration>,
    /// Whether this member has `[backup]`.
    pub(super) is_scheduled: bool,
    /// When and why its last scheduled backup failed.
    pub(super) problem: Option<(Timestamp, String)>,
}

impl BackupService {
    /// Creates the service for a member's store and folder of repositories.
    pub fn new(
        farm: LedgerClient,
        artifacts: ArtifactStore,
        git_dir: PathBuf,
        tasks: TaskRegistry,
        notes: AuditQueue,
        metrics: MetricsRegistry,
    ) -> BackupService {
        BackupService {
            farm,
            tasks,
            metrics,
            artifacts,
            git_dir,
            notes,
            memory: Arc::default(),
        }
    }

    pub(super) fn memory(&self) -> MutexGuard<'_, ServiceMemory> {
        self.memory.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether this member has a schedule, and why its last backup failed.
    pub(crate) fn schedule_state(&self) -> (bool, Option<String>) {
        let memory = self.memory();
        let problem = memory.problem.clone();
        (memory.is_scheduled, problem.map(|(_, why)| why))
    }

    /// Waits for every acknowledged write, and checks that this member can make a complete backup.
    pub(crate) async fn admit(&self) -> Result<(), Status> {
        let view = self.farm.read().await?;
        let since = Feature::ReplicatedSecrets.cluster_version();
        let supported = self.farm.check_cluster_version(since);
        supported.map_err(WriteError::TooNew)?;
        if let Some(why) = why_not_ready(&view) {
            let message =
                format!("a complete backup is not possible yet: {why}; see `oast doctor`");
            return Err(status::with_reason(
                Code::FailedPrecondition,
                "WRONG_STATE",
                message,
            ));
        }
        self.farm.store().check().await?;
        if !view.hosts_repositories() {
            self.farm.git_folder().check().await?;
        }
        Ok(())
    }

    /// Writes a snapshot to `out`, and lists what belongs to it. Call [`BackupService::admit`] first.
    pub(crate) async fn plan<W: Write + Send + 'static>(
        &self,
        who: &Principal,
        out: W,
    ) -> Result<(W, BackupIndex), Status> {
        self.note(who, "downloaded", "a snapshot for a backup".to_owned());
        let handle = self.farm.handle().clone();
        let (published, now_ms) = (handle.view(), self.farm.clock().wall().as_millis());
        let state = Arc::clone(&published);
        let saving = self.tasks.blocking("save-snapshot", move || {
            let status = handle.status().borrow().clone();
            let maker = BackupOrigin {
                status: &status,
                now_ms,
            };
            save_backup(&state, &*handle.history(), &maker, out)
        });
        let out = saving
            .await
            .map_err(|lost| status::internal_error(&lost))??;

        let mut index = empty_backup_index(&published.view);
        // Refs are read after the snapshot, so they include every commit that it names.
        let mut hosted = Vec::new();
        if !published.view.hosts_repositories() {
            let folder = self.git_dir.clone();
            let listing = move || repositories::list_repositories(&folder);
            let listing_task =
                self.farm
                    .git_folder()
                    .run(&self.tasks, "list-repositories", listing);
            hosted = listing_task
                .await?
                .map_err(|err| status::internal_error(&err))?;
        }
        let (store, state) = (self.artifacts.clone(), Arc::clone(&published));
        let listing = move || inventory::of_store(&store, &state.view);
        let listing_task = self
            .farm
            .store()
            .run(&self.tasks, "list-artifacts", listing);
        (index.entries, index.gaps) = listing_task.await?.map_err(|err| match err {
            StoreCheckError::Store(err) => store_status(&err),
            StoreCheckError::Stopped => Status::cancelled(err.to_string()),
        })?;
        index.entries.extend(hosted);

        // Afterwards, the history lacks every run whose logs retention had removed.
        self.farm.read().await?;
        let history = self.farm.handle().history();
        let searching = self.tasks.blocking("find-lost-logs", move || {
            let last = published.history.last;
            let lost_result =
                lost_logs::find_lost_logs(&published.view, &*history, last, &index.entries);
            lost_result.map(|lost_logs| BackupIndex { lost_logs, ..index })
        });
        let searched = searching
            .await
            .map_err(|lost| status::internal_error(&lost))?;
        Ok((out, searched.map_err(|err| status::internal_error(&err))?))
    }

    /// Checks that a caller may ask for this name, and records that it reads the farm's files.
    pub(crate) fn admit_read(
        &self,
        who: &Principal,
        area: BackupArea,
        name: &str,
    ) -> Result<(), Status> {
        let is_listed = match area {
            BackupArea::Store => inventory::is_fetchable(name),
            BackupArea::Git => repositories::is_fetchable(name),
        };
        if !is_relative_name(name) || !is_listed {
            let message = "there is no backup file with this name".to_owned();
            return Err(status::with_reason(
                Code::InvalidArgument,
                "INVALID",
                message,
            ));
        }
        self.note_once(who, "downloaded", "files for a backup");
        Ok(())
    }

    /// Stores an object from a backup, or returns the chunks that must come first.
    pub(crate) async fn put_back(
        &self,
        who: &Principal,
        name: &str,
        file: Bytes,
    ) -> Result<Vec<StoreObject>, Status> {
        let object = StoreObject::from_name(name);
        let object = object.ok_or_else(|| {
            status::invalid_field(
                "name",
                "the name does not refer to a chunk or manifest".to_owned(),
            )
        })?;
        let gate = self.farm.store();
        gate.require_room()?;
        // A migration waits for calls on a pinned store.
        let store = self.artifacts.pinned();
        let putting = move || {
            let verified = object.verify(&file);
            verified.map_err(|why| {
                status::invalid_field("data", format!("the data does not match {object}: {why}"))
            })?;
            let put = repair::put_back(&*store.backend(), object, file);
            put.map_err(|err| store_status(&err))
        };
        let lacking = gate.run(&self.tasks, "repair-object", putting).await??;
        self.note_once(who, "repaired", "the store from a backup");
        Ok(lacking)
    }

    /// The next bytes of a file from `offset` up to `end`. Empty if the file has none there.
    pub(crate) async fn read(
        &self,
        area: BackupArea,
        name: &str,
        offset: u64,
        end: u64,
    ) -> Result<Bytes, Status> {
        let (name, end) = (name.to_owned(), end.min(offset.saturating_add(PIECE_BYTES)));
        match area {
            BackupArea::Store => {
                let read = self.on_backend(move |backend| backend.get_range(&name, offset..end));
                Ok(read.await?.unwrap_or_default())
            }
            BackupArea::Git => {
                let path = self.git_dir.join(name);
                let reading = move || read_range(&path, offset, end);
                let read = self
                    .farm
                    .git_folder()
                    .run(&self.tasks, "read-for-backup", reading);
                read.await?.map_err(|err| status::internal_error(&err))
            }
        }
    }

    /// Records a complete backup, unless a newer one is recorded.
    pub(crate) async fn record(
        &self,
        who: &Principal,
        mut record: BackupRecord,
    ) -> Result<(), Status> {
        // A time in the future would silence the alert.
        let now_ms = self.farm.clock().wall().as_millis();
        record.made_at_ms = record.made_at_ms.min(now_ms);
        let is_newer =
            |last: &BackupRecord| (record.made_at_ms..=now_ms).contains(&last.made_at_ms);
        if !self.last().await?.as_ref().is_some_and(is_newer) {
            let json = serde_json::to_vec(&record).expect("a record has only strings and numbers");
            self.on_backend(move |backend| backend.put(LAST, json.into(), WriteCondition::Always))
                .await?;
            self.publish(&record);
            self.memory().recent = None;
        }
        // The released metric and alert count every kind of backup.
        let served = self.metrics.gauge(Metric::BackupTime);
        served.set(record.made_at_ms / 1000);
        let object = match record.state_only {
            true => "a backup of the state",
            false => "a backup",
        };
        self.note(who, "completed", object.to_owned());
        Ok(())
    }

    /// Reads the newest complete backup from the store, and updates the metrics.
    pub(crate) async fn last(&self) -> Result<Option<BackupRecord>, Status> {
        let object = self.on_backend(|backend| backend.get(LAST)).await?;
        // The next backup replaces a record that cannot be read.
        let record = object.and_then(|(_, json)| serde_json::from_slice(&json).ok());
        Ok(record.inspect(|record| self.publish(record)))
    }

    /// Like [`BackupService::last`], for a live page: an account bills each read.
    pub(crate) async fn recent_last(&self) -> Result<Option<BackupRecord>, Status> {
        let now = self.farm.clock().monotonic();
        let recent = self.memory().recent.clone();
        if let Some((_, last)) = recent.filter(|(read_at, _)| now < *read_at + RECENT_FOR) {
            return Ok(last);
        }
        let last = self.last().await?;
        self.memory().recent = Some((now, last.clone()));
        Ok(last)
    }

    fn publish(&self, record: &BackupRecord) {
        let time = self.metrics.gauge(Metric::CompleteBackupTime);
        time.set(record.made_at_ms / 1000);
        self.metrics
            .gauge(Metric::CompleteBackupBytes)
            .set(record.bytes);
    }

    async fn on_backend<T: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn StoreBackend) -> Result<T, BackendError> + Send + 'static,
    ) -> Result<T, Status> {
        let backend = self.artifacts.backend();
        let working = move || work(&*backend);
        let task = self
            .farm
            .store()
            .run(&self.tasks, "store-for-backup", working);
        task.await?.map_err(|err| store_status(&err.into()))
    }

    /// Audits an action that takes many calls.
    fn note_once(&self, who: &Principal, what: &'static str, object: &str) {
        let (now, mut memory) = (self.farm.clock().monotonic(), self.memory());
        memory.audited.retain(|_, at| now < *at + AUDIT_EVERY);
        let action = (who.name.clone(), who.token.clone(), what);
        memory.audited.entry(action).or_insert_with(|| {
            self.note(who, what, object.to_owned());
            now
        });
    }

    fn note(&self, who: &Principal, what: &str, object: String) {
        self.notes
            .add(audit::action_record(who, what, object, None));
    }
}

/// Why the ledger does not yet hold everything that is outside the store and the repositories.
pub(super) fn why_not_ready(ledger: &Ledger) -> Option<&'static str> {
    if ledger.keyring().private_key.is_none() {
        return Some("the signing key and the secrets have not been imported into the ledger");
    }
    let is_recorded = ledger.farm().store.is_some();
    (!is_recorded).then_some("the ledger has not recorded the store's identity")
}

/// An index without files.
fn empty_backup_index(ledger: &Ledger) -> BackupIndex {
    let keyring = ledger.keyring();
    let identity = ledger.farm().store.as_ref();
    BackupIndex {
        store_id: identity.map(|id| id.artifacts.clone()).unwrap_or_default(),
        git_id: identity.map(|id| id.git.clone()).unwrap_or_default(),
        account: ledger.store_account().map(str::to_owned),
        encryption_key: keyring.encryption_key.clone().unwrap_or_default(),
        repositories_in_ledger: ledger
            .hosts_repositories()
            .then(|| ledger.hosted_records().len()),
        ..BackupIndex::default()
    }
}

fn store_status(err: &StoreError) -> Status {
    match err.is_unreachable() {
        true => {
            let message = oast_daemon::telemetry::error_chain(err).to_string();
            status::with_reason(Code::Unavailable, "STORE_UNAVAILABLE", message)
        }
        false => status::internal_error(err),
    }
}

fn read_range(path: &Path, offset: u64, end: u64) -> io::Result<Bytes> {
    let mut file = match File::open(path) {
        Err(err) if err.kind() == io::ErrorKind::NotFound => return Ok(Bytes::new()),
        file => file?,
    };
    file.seek(SeekFrom::Start(offset))?;
    let mut bytes = Vec::new();
    file.take(end.saturating_sub(offset))
        .read_to_end(&mut bytes)?;
    Ok(bytes.into())
}
