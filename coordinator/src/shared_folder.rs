//! The gate in front of each folder that the members share: the artifact store and the folder of
//! hosted repositories.
//!
//! Such a folder is usually a network mount, which can be full, hang, or be replaced by another
//! directory at any moment. Every use therefore goes through [`FolderGate::run`], which
//!
//! * runs it on a blocking thread, of which one folder occupies at most [`THREADS_MAX`],
//! * first compares the folder's id with the one in the ledger, and
//! * gives up when the periodic check (`operations::store`) reports a hang.
//!
//! The artifact store's gate also stands in front of a storage account.

mod account;

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use oast_artifacts::{BackendError, BackendErrorKind, CollectionGuard, StoreBackend};
use oast_daemon::clock::{SharedClock, with_timeout};
use oast_daemon::random;
use oast_daemon::task::TaskRegistry;
use oast_ledger::state::StoreIdentity;
use oast_model::names::scoped::external_name;
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;

use self::account::ExpectedAccount;
pub(crate) use self::account::{
    StoreLabel, claim_account, read_account_label, take_over_account, verify_account,
};

/// Blocking threads that may use one folder. The pool has 512, and the ledger's reads need some.
const THREADS_MAX: usize = 64;
/// How long a call waits for one of those threads.
const QUEUE_MAX: Duration = Duration::from_secs(60);

/// The directory of a hosted repository in their folder.
pub(crate) fn repository_path(folder: &Path, name: &str) -> PathBuf {
    folder.join(format!("{}.git", external_name(name)))
}

fn new_id() -> String {
    format!("{:016x}{:016x}", random::number(), random::number())
}

/// An id appears in messages, whatever its file holds.
fn printable_id(bytes: &[u8]) -> Option<String> {
    let id = bytes.iter().copied().filter(u8::is_ascii_alphanumeric);
    Some(id.take(64).map(char::from).collect::<String>()).filter(|id| !id.is_empty())
}

/// Which of the shared folders is meant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FolderKind {
    /// The artifact store.
    Artifacts,
    /// The hosted repositories, by default in `private_dir`.
    Git,
}

impl FolderKind {
    /// The name in metrics and the API.
    pub fn name(self) -> &'static str {
        match self {
            FolderKind::Artifacts => "store",
            FolderKind::Git => "git",
        }
    }

    /// This folder's part of the farm's record.
    pub fn id_in(self, identity: &StoreIdentity) -> &str {
        match self {
            FolderKind::Artifacts => &identity.artifacts,
            FolderKind::Git => &identity.git,
        }
    }

    fn id_file(self, folder: &Path) -> PathBuf {
        folder.join(format!("{}-id", self.name()))
    }

    /// The id that a folder carries, if any. Blocks.
    ///
    /// # Errors
    /// The folder cannot be read.
    pub fn read_id(self, folder: &Path) -> io::Result<Option<String>> {
        match fs::read(self.id_file(folder)) {
            Ok(bytes) => Ok(printable_id(&bytes)),
            Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(err) => Err(err),
        }
    }

    /// The id of a folder, which durably gets a new one if it has none. Blocks.
    pub(crate) fn read_or_create_id(self, folder: &Path) -> io::Result<String> {
        if let Some(id) = self.read_id(folder)? {
            return Ok(id);
        }
        let id = new_id();
        fs::create_dir_all(folder)?;
        let (draft, path) = (folder.join(format!(".id-{id}")), self.id_file(folder));
        let publish = || {
            let mut file = File::create_new(&draft)?;
            writeln!(file, "{id}")?;
            file.sync_all()?;
            // A link never replaces the id that another member has just written.
            if fs::hard_link(&draft, &path).is_err() && self.read_id(folder)?.is_none() {
                fs::rename(&draft, &path)?;
            }
            File::open(folder)?.sync_all()
        };
        let published = publish();
        // It may have been renamed, or never been created.
        let _ = fs::remove_file(&draft);
        published?;
        self.read_id(folder)?
            .ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    /// Checks that a folder carries the recorded id. Blocks.
    ///
    /// # Errors
    /// The folder is empty, foreign or unreadable.
    pub fn verify(self, folder: &Path, recorded: &str) -> Result<(), FolderFault> {
        match self.read_id(folder) {
            Ok(Some(id)) if id == recorded => Ok(()),
            Ok(Some(id)) => Err(FolderFault::wrong(
                FolderState::Foreign,
                folder,
                &format!("its ID is {id}, but the farm's is {recorded}"),
            )),
            Ok(None) => Err(FolderFault::wrong(
                FolderState::Empty,
                folder,
                &format!("it does not contain the file `{}-id`", self.name()),
            )),
            Err(err) => Err(FolderFault::io(folder, &err)),
        }
    }
}

/// The state of a folder, from best to worst. Members exchange the numbers, so keep them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u32)]
pub enum FolderState {
    /// It has not been checked, or the member does not say.
    #[default]
    Unknown = 0,
    /// It is the farm's, and works.
    Ready = 1,
    /// It works, and the ledger has no id to compare.
    Unrecorded = 2,
    /// It has less free space than the reserve.
    Full = 3,
    /// Most other members write to another folder.
    Unshared = 4,
    /// It cannot be read or written.
    Failing = 5,
    /// Its check does not finish.
    Hanging = 6,
    /// It lacks the farm's id or data.
    Empty = 7,
    /// It has another id, or another cluster owns it.
    Foreign = 8,
}

impl FolderState {
    /// The states that need an operator.
    pub const FAULTS: [FolderState; 6] = [
        FolderState::Full,
        FolderState::Unshared,
        FolderState::Failing,
        FolderState::Hanging,
        FolderState::Empty,
        FolderState::Foreign,
    ];

    /// The state that a peer announces with this number.
    pub fn from_code(code: u32) -> FolderState {
        let mut all = [FolderState::Ready, FolderState::Unrecorded]
            .into_iter()
            .chain(FolderState::FAULTS);
        all.find(|state| *state as u32 == code).unwrap_or_default()
    }

    /// The name in messages, metrics and the API.
    pub fn name(self) -> &'static str {
        match self {
            FolderState::Unknown => "unknown",
            FolderState::Ready => "ready",
            FolderState::Unrecorded => "unrecorded",
            FolderState::Full => "full",
            FolderState::Unshared => "unshared",
            FolderState::Failing => "failing",
            FolderState::Hanging => "hanging",
            FolderState::Empty => "empty",
            FolderState::Foreign => "foreign",
        }
    }

    /// Whether a member in this state should leave leadership to another. A full store is full for
    /// all of them.
    pub fn is_unfit(self) -> bool {
        self > FolderState::Full
    }

    /// Whether the folder is another one than the farm's.
    pub fn is_wrong(self) -> bool {
        matches!(self, FolderState::Empty | FolderState::Foreign)
    }
}

/// Why a folder cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct FolderFault {
    /// One of [`FolderState::FAULTS`].
    pub state: FolderState,
    /// The place, cause and fix.
    pub message: String,
}

impl FolderFault {
    pub(crate) fn new(state: FolderState, folder: &Path, advice: &str) -> FolderFault {
        let (folder, name) = (folder.display(), state.name());
        let message = format!("the shared folder {folder} is {name}: {advice}");
        FolderFault { state, message }
    }

    pub(crate) fn wrong(state: FolderState, folder: &Path, cause: &str) -> FolderFault {
        let advice = format!(
            "{cause}; mount the farm's folder there, or run `oast operator store accept` if it is \
             lost"
        );
        FolderFault::new(state, folder, &advice)
    }

    pub(crate) fn full(folder: &Path, cause: &str) -> FolderFault {
        let advice =
            format!("{cause}; increase its capacity, or run `oast operator store collect`");
        FolderFault::new(FolderState::Full, folder, &advice)
    }

    pub(crate) fn io(folder: &Path, err: &io::Error) -> FolderFault {
        match err.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                FolderFault::full(folder, &err.to_string())
            }
            _ => {
                let advice = format!("{err}; check its mount and ownership");
                FolderFault::new(FolderState::Failing, folder, &advice)
            }
        }
    }
}

/// The result of a folder's last check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FolderReport {
    /// The state.
    pub state: FolderState,
    /// The place, cause and fix of a fault; otherwise empty.
    pub problem: String,
    /// Available bytes, if they could be measured.
    pub free: Option<u64>,
}

impl FolderReport {
    fn fault(&self) -> FolderFault {
        FolderFault {
            state: self.state,
            message: self.problem.clone(),
        }
    }
}

impl From<FolderFault> for FolderReport {
    fn from(fault: FolderFault) -> FolderReport {
        FolderReport {
            state: fault.state,
            problem: fault.message,
            free: None,
        }
    }
}

/// Admits calls to one folder. It is open until it is told the folder's id or a fault. Clones share
/// the same gate.
#[derive(Clone, Debug)]
pub struct FolderGate(Arc<GateState>);

#[derive(Debug)]
struct GateState {
    kind: FolderKind,
    clock: SharedClock,
    threads: Arc<Semaphore>,
    /// Runs checks, which only read, so that shutdown need not wait for them.
    checks: TaskRegistry,
    expected: Mutex<Option<ExpectedStore>>,
    /// The container's URL, while the store is in a storage account.
    account: Mutex<Option<String>>,
    report: watch::Sender<FolderReport>,
}

/// What a gate verifies before a call.
#[derive(Clone, Debug)]
enum ExpectedStore {
    /// This folder carries this id.
    Folder(PathBuf, String),
    Account(Arc<ExpectedAccount>),
    /// Nothing may be used.
    Nothing(FolderFault),
}

impl ExpectedStore {
    fn verify(&self, kind: FolderKind) -> Result<(), FolderFault> {
        match self {
            ExpectedStore::Folder(folder, id) => kind.verify(folder, id),
            ExpectedStore::Account(account) => account.verify(),
            ExpectedStore::Nothing(fault) => Err(fault.clone()),
        }
    }
}

impl FolderGate {
    pub(crate) fn new(kind: FolderKind, clock: SharedClock) -> FolderGate {
        FolderGate(Arc::new(GateState {
            kind,
            checks: TaskRegistry::new(clock.clone(), CancellationToken::new()),
            clock,
            threads: Arc::new(Semaphore::new(THREADS_MAX)),
            expected: Mutex::default(),
            account: Mutex::default(),
            report: watch::Sender::new(FolderReport::default()),
        }))
    }

    /// Which folder this gate protects.
    pub fn kind(&self) -> FolderKind {
        self.0.kind
    }

    /// The result of the last check.
    pub fn report(&self) -> FolderReport {
        self.0.report.borrow().clone()
    }

    /// The container's URL, if this member uses a storage account now.
    pub fn account(&self) -> Option<String> {
        let account = self.0.account.lock();
        account.unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn set_account(&self, url: Option<String>) {
        let account = self.0.account.lock();
        *account.unwrap_or_else(PoisonError::into_inner) = url;
    }

    pub(crate) fn set_report(&self, report: FolderReport) {
        if let Some(ExpectedStore::Account(account)) = &*self.expected() {
            account.checked(report.state);
        }
        self.0.report.send_replace(report);
    }

    pub(crate) fn expect_id(&self, folder: &Path, id: &str) {
        *self.expected() = Some(ExpectedStore::Folder(folder.to_owned(), id.to_owned()));
    }

    pub(crate) fn expect_account(&self, backend: Arc<dyn StoreBackend>, id: &str, cluster: &str) {
        let account = Arc::new(ExpectedAccount::new(backend, id, cluster));
        *self.expected() = Some(ExpectedStore::Account(account));
    }

    /// Whether the account was last found to be another than the farm's.
    pub(crate) fn is_account_refused(&self) -> bool {
        matches!(&*self.expected(), Some(ExpectedStore::Account(account)) if account.is_refused())
    }

    /// Refuses every call with this fault, or without one stops verifying.
    pub(crate) fn set_refusal(&self, fault: Option<FolderFault>) {
        *self.expected() = fault.map(ExpectedStore::Nothing);
    }

    fn expected(&self) -> MutexGuard<'_, Option<ExpectedStore>> {
        let expected = self.0.expected.lock();
        expected.unwrap_or_else(PoisonError::into_inner)
    }

    /// Refuses bulk writes while free space is below the reserve, which is for logs and records.
    ///
    /// # Errors
    /// The folder is full.
    pub fn require_room(&self) -> Result<(), FolderFault> {
        let report = self.0.report.borrow();
        match report.state {
            FolderState::Full => Err(report.fault()),
            _ => Ok(()),
        }
    }

    /// Runs blocking work on the folder, if it is the farm's.
    ///
    /// # Errors
    /// The folder is wrong or hangs. After a hang, work that had begun still finishes later.
    pub async fn run<T: Send + 'static>(
        &self,
        tasks: &TaskRegistry,
        name: &'static str,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, FolderFault> {
        let (kind, expected) = (self.0.kind, self.expected().clone());
        let report = self.report();
        // Without an id, only the periodic check can recognize a wrong folder.
        if expected.is_none() && report.state.is_wrong() {
            return Err(report.fault());
        }
        let verified = move || {
            if let Some(expected) = expected {
                expected.verify(kind)?;
            }
            Ok(work())
        };
        self.run_unverified(tasks, name, verified).await?
    }

    /// Checks that the folder is the farm's and responds, before a use that is not one blocking call.
    ///
    /// # Errors
    /// As for [`FolderGate::run`].
    pub async fn check(&self) -> Result<(), FolderFault> {
        self.run(&self.0.checks, "check-folder", || ()).await
    }

    /// As [`FolderGate::check`], but trusts no earlier check of an account. Call it before deleting.
    pub(crate) async fn recheck(&self) -> Result<(), FolderFault> {
        let expected = self.expected().clone();
        let Some(ExpectedStore::Account(account)) = expected else {
            return self.check().await;
        };
        let comparing = move || account.compare();
        self.run_unverified(&self.0.checks, "check-folder", comparing)
            .await?
    }

    /// As [`FolderGate::run`], whichever folder is there.
    pub(crate) async fn run_unverified<T: Send + 'static>(
        &self,
        tasks: &TaskRegistry,
        name: &'static str,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, FolderFault> {
        let failing = |cause: String| FolderFault {
            state: FolderState::Failing,
            message: format!(
                "cannot use the shared folder `{}`: {cause}",
                self.0.kind.name()
            ),
        };
        let running = async {
            let thread = Arc::clone(&self.0.threads).acquire_owned();
            let Ok(Ok(thread)) = with_timeout(&*self.0.clock, QUEUE_MAX, thread).await else {
                return Err(failing("too many operations are waiting for it".to_owned()));
            };
            let counted = move || {
                // The thread counts until it returns, also if its caller has given up.
                let _thread = thread;
                work()
            };
            let result = tasks.blocking(name, counted).await;
            result.map_err(|lost| failing(lost.to_string()))
        };
        self.unless_hanging(running).await?
    }

    /// Awaits async work on the folder, and drops it if the folder hangs.
    ///
    /// # Errors
    /// The folder hangs.
    pub async fn unless_hanging<W: Future>(&self, work: W) -> Result<W::Output, FolderFault> {
        let mut reports = self.0.report.subscribe();
        let hang = async move {
            let hangs = |report: &FolderReport| report.state == FolderState::Hanging;
            let report = reports.wait_for(hangs).await;
            report.expect("the gate holds the sender").fault()
        };
        tokio::select! {
            // Biased, so that no work starts on a folder that is known to hang.
            biased;
            fault = hang => Err(fault),
            done = work => Ok(done),
        }
    }
}

impl CollectionGuard for FolderGate {
    fn confirm_owner(&self) -> Result<(), BackendError> {
        let expected = self.expected().clone();
        let verified = match expected {
            Some(ExpectedStore::Account(account)) => account.compare(),
            Some(other) => other.verify(self.0.kind),
            None => Ok(()),
        };
        verified.map_err(|fault| {
            BackendError::new(BackendErrorKind::Other, "collect", "the store", fault)
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::RwLock;

    use futures_util::future::join_all;
    use oast_daemon::clock::SystemClock;

    use super::*;

    fn gate() -> (FolderGate, TaskRegistry) {
        let tasks = TaskRegistry::new(SystemClock::shared(), CancellationToken::new());
        (
            FolderGate::new(FolderKind::Git, SystemClock::shared()),
            tasks,
        )
    }

    #[tokio::test]
    async fn every_call_notices_a_folder_that_was_replaced_and_its_return() {
        let ((gate, _), root) = (gate(), tempfile::tempdir().unwrap());
        let (folder, aside) = (root.path().join("git"), root.path().join("aside"));
        let id = gate.kind().read_or_create_id(&folder).unwrap();
        assert_eq!(gate.kind().read_or_create_id(&folder).unwrap(), id);
        gate.expect_id(&folder, &id);
        let refused = async || gate.check().await.err().map(|fault| fault.state);
        assert_eq!(refused().await, None);
        fs::rename(&folder, &aside).unwrap();
        assert_eq!(refused().await, Some(FolderState::Empty));
        gate.kind().read_or_create_id(&folder).unwrap();
        assert_eq!(refused().await, Some(FolderState::Foreign));
        fs::remove_dir_all(&folder).unwrap();
        fs::rename(&aside, &folder).unwrap();
        assert_eq!(refused().await, None);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_hang_takes_a_bounded_number_of_threads_and_releases_its_callers() {
        let (gate, tasks) = gate();
        let mount = Arc::new(RwLock::new(()));
        let (thaw, frozen) = std::sync::mpsc::channel::<()>();
        let (is_frozen, freezing) = std::sync::mpsc::channel();
        let server = Arc::clone(&mount);
        std::thread::spawn(move || {
            let _frozen = server.write().unwrap();
            is_frozen.send(()).unwrap();
            let _ = frozen.recv();
        });
        freezing.recv().unwrap();
        let call = || {
            let mount = Arc::clone(&mount);
            gate.run(&tasks, "read", move || drop(mount.read()))
        };
        let report_hang = async {
            while tasks.live().len() < THREADS_MAX {
                tokio::task::yield_now().await;
            }
            let fault = FolderFault::new(FolderState::Hanging, Path::new("git"), "a test");
            gate.set_report(fault.into());
        };
        let calls = join_all((0..3 * THREADS_MAX).map(|_| call()));
        let (results, ()) = tokio::join!(calls, report_hang);
        assert!(results.iter().all(Result::is_err));
        assert_eq!(call().await.unwrap_err().state, FolderState::Hanging);
        assert_eq!(tasks.live().len(), THREADS_MAX);

        drop(thaw);
        gate.set_report(FolderReport::default());
        assert_eq!(call().await, Ok(()));
    }
}
