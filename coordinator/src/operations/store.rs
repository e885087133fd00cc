//! Watches the shared folders, and records their identity in the ledger
//! (docs/design/storage.md#identity).
//!
//! ```text
//! every PAUSE, per folder:  check on a thread of its own --> gate, readiness, metrics, log, peers
//! on the leader:            no identity yet, folders fit --> RecordStore
//!                           folders unfit, a voter's fit --> transfer leadership
//! ```
//!
//! A storage account replaces both folders. The monitor switches to it when the ledger does.

mod account;
mod check;
mod follow;
mod identity;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use oast_artifacts::{ArtifactStore, LocalSpace, StoreBackend};
use oast_daemon::health::ComponentHealth;
use oast_daemon::metrics::{Counter, GaugeFamily, Metric, MetricsRegistry};
use oast_daemon::task::{TaskPolicy, TaskRegistry};
use oast_ledger::state::StoreIdentity;
use oast_model::feature::Feature;
use oast_replication::consensus::change::MembershipChange;
use tokio::sync::oneshot::{self, error::TryRecvError};
use tracing::{error, info, warn};

use self::account::AccountSigns;
pub use self::account::{AccountEvidence, check_account};
use self::check::{FolderCheck, FolderFinding};
use self::identity::adopt_leader_store;
pub(crate) use self::identity::{identify_store, record_command};
pub use self::identity::{read_account_copy, read_identity_copy};
use super::shared::peers_with_markers;
use crate::ledger_client::LedgerClient;
use crate::shared_folder::{FolderFault, FolderGate, FolderKind, FolderReport, FolderState};
use crate::store_place::{ConfiguredStore, StorePlace};

/// How often the ledger and running checks are looked at.
const TURN: Duration = Duration::from_millis(100);
/// Interval between the checks of a folder.
const PAUSE: Duration = Duration::from_secs(2);
/// A folder hangs if its check takes longer.
const HANG: Duration = Duration::from_secs(10);
/// A check that hangs is repeated after this long, because a new mount does not release it.
const RETRY: Duration = Duration::from_secs(30);
/// Checks of one folder that may hang at once, besides the newest.
const STUCK_MAX: usize = 32;
/// How long peers' markers may be missing. Members of earlier versions write one every 10 s.
const UNSHARED: Duration = Duration::from_secs(12);
/// How long an unfit leader waits. If the fault affects all members, they have reported it by then.
const YIELD: Duration = Duration::from_secs(4);
/// The same with an account, which peers check only after this member has reported its fault.
const ACCOUNT_YIELD: Duration = Duration::from_secs(20);
/// How long a starting member waits for its first checks.
const FIRST_CHECKS: Duration = Duration::from_secs(2);
/// Interval at which a lasting fault is logged again.
const REMIND: Duration = Duration::from_secs(300);

/// A member's folders.
#[derive(Clone, Debug)]
pub struct StoreLocation {
    /// The artifact store.
    pub artifacts: ArtifactStore,
    /// Where it is.
    pub place: StorePlace,
    /// Where the configuration puts it.
    pub configured: ConfiguredStore,
    /// What it keeps on this member while it is in an account.
    pub local: LocalSpace,
    /// The folder of hosted repositories.
    pub git_dir: PathBuf,
    /// The member's own directory.
    pub data_dir: PathBuf,
    /// Bytes to keep free in each shared folder.
    pub reserve: u64,
}

impl StoreLocation {
    fn path(&self, kind: FolderKind) -> &Path {
        match kind {
            FolderKind::Artifacts => &self.configured.folder,
            FolderKind::Git => &self.git_dir,
        }
    }
}

/// Checks a member's shared folders, and acts on the results.
#[derive(Debug)]
pub struct StoreMonitor {
    farm: LedgerClient,
    tasks: TaskRegistry,
    location: StoreLocation,
    folders: [WatchedFolder; 2],
    /// The ledger's record at the last turn.
    identity: Option<StoreIdentity>,
    /// The backend, while the store is in an account.
    account: Option<Arc<dyn StoreBackend>>,
    /// Why the store that the ledger names could not be opened.
    unopened: Option<FolderFault>,
    /// The signs when the account's last check began.
    signs: AccountSigns,
    failures: Counter,
    /// Since when this member has been unfit, or when it last tried to hand over.
    unfit_since: Option<Duration>,
    /// When the identity may be proposed again.
    next_adoption: Duration,
    health: ComponentHealth,
    free_bytes: GaugeFamily,
    faults: GaugeFamily,
}

#[derive(Debug)]
struct WatchedFolder {
    gate: FolderGate,
    /// When the newest check began; none if one is due at once.
    began: Option<Duration>,
    running: Option<oneshot::Receiver<FolderFinding>>,
    /// Abandoned checks whose threads have not returned.
    stuck: Vec<oneshot::Receiver<FolderFinding>>,
    /// Since when most peers' markers have been missing.
    alone_since: Option<Duration>,
    /// When its fault was last logged.
    logged: Duration,
}

impl WatchedFolder {
    fn new(gate: &FolderGate) -> WatchedFolder {
        WatchedFolder {
            gate: gate.clone(),
            began: None,
            running: None,
            stuck: Vec::new(),
            alone_since: None,
            logged: Duration::ZERO,
        }
    }

    /// The result of the running check, once it has one or is overdue.
    fn poll(&mut self, path: &Path, now: Duration) -> Option<FolderReport> {
        let is_stuck = |check: &mut oneshot::Receiver<FolderFinding>| {
            matches!(check.try_recv(), Err(TryRecvError::Empty))
        };
        self.stuck.retain_mut(is_stuck);
        let age = now.saturating_sub(self.began.unwrap_or(now));
        match self.running.as_mut()?.try_recv() {
            Ok(finding) => {
                self.running = None;
                Some(self.judge(finding, path, now))
            }
            Err(TryRecvError::Closed) => {
                self.running = None;
                None
            }
            Err(TryRecvError::Empty) if age < HANG => None,
            Err(TryRecvError::Empty) => {
                if age >= RETRY && self.stuck.len() < STUCK_MAX {
                    self.stuck.extend(self.running.take());
                }
                let state = FolderState::Hanging;
                let advice =
                    |what: &str| format!("its check did not finish within {HANG:?}; check {what}");
                let fault = match self.gate.account() {
                    Some(url) => {
                        let advice = advice("the network, `store_azure` and the account's health");
                        FolderFault::of_account(state, &url, &advice)
                    }
                    None => FolderFault::new(state, path, &advice("the file server")),
                };
                Some(fault.into())
            }
        }
    }

    fn judge(&mut self, finding: FolderFinding, path: &Path, now: Duration) -> FolderReport {
        self.alone_since = finding.is_alone.then(|| self.alone_since.unwrap_or(now));
        // Markers in the other folder only decide its adoption: earlier versions write none there.
        match self
            .alone_since
            .filter(|_| self.gate.kind() == FolderKind::Artifacts)
        {
            Some(since) if now.saturating_sub(since) >= UNSHARED => {
                let advice = "other members do not write to it; `store_dir` must be a single \
                     folder that all members share, such as an NFS share";
                FolderFault::new(FolderState::Unshared, path, advice).into()
            }
            _ => finding.report,
        }
    }

    fn publish(&mut self, report: FolderReport, now: Duration) {
        let (folder, before) = (self.gate.kind().name(), self.gate.report().state);
        let is_fault = |state: FolderState| FolderState::FAULTS.contains(&state);
        let is_due = report.state != before || now.saturating_sub(self.logged) >= REMIND;
        if is_fault(report.state) && is_due {
            error!(folder, problem = %report.problem, "A shared folder cannot be used.");
            self.logged = now;
        } else if is_fault(before) && !is_fault(report.state) {
            info!(folder, "The shared folder is available again.");
        }
        self.gate.set_report(report);
    }
}

impl StoreMonitor {
    /// Runs the first checks, but does not wait long for a folder that hangs.
    pub async fn start(
        farm: LedgerClient,
        tasks: TaskRegistry,
        location: StoreLocation,
        health: ComponentHealth,
        metrics: &MetricsRegistry,
    ) -> StoreMonitor {
        let clock = farm.clock().clone();
        let mut monitor = StoreMonitor {
            folders: [farm.store(), farm.git_folder()].map(WatchedFolder::new),
            farm,
            tasks,
            location,
            identity: None,
            account: None,
            unopened: None,
            signs: AccountSigns::default(),
            failures: metrics.counter(Metric::StoreFailures),
            unfit_since: None,
            next_adoption: Duration::ZERO,
            health,
            free_bytes: metrics.gauges(Metric::StoreFreeBytes),
            faults: metrics.gauges(Metric::StoreFault),
        };
        monitor.warn_of_configuration();
        monitor.set_gates();
        let end = clock.monotonic() + FIRST_CHECKS;
        monitor.turn();
        while monitor.state() == FolderState::Unknown && clock.monotonic() < end {
            clock.sleep(TURN / 10).await;
            monitor.turn();
        }
        monitor
    }

    /// Runs until it is dropped.
    pub async fn run(mut self) {
        loop {
            self.farm.clock().sleep(TURN).await;
            self.turn();
            self.lead();
        }
    }

    /// The worst state of the folders. Unknown unless one is faulty or both were checked.
    fn state(&self) -> FolderState {
        let [store, git] = self.folders.each_ref().map(|one| one.gate.report().state);
        if self.account.is_some() {
            return store;
        }
        match store.min(git) == FolderState::Unknown && store.max(git) < FolderState::Full {
            true => FolderState::Unknown,
            false => store.max(git),
        }
    }

    fn turn(&mut self) {
        let now = self.farm.clock().monotonic();
        self.follow_ledger();
        // An account replaces the second folder.
        let watched = self.account.as_ref().map_or(self.folders.len(), |_| 1);
        let signs = self.account.is_some().then(|| self.account_signs());
        for index in 0..watched {
            let folder = &mut self.folders[index];
            let kind = folder.gate.kind();
            if let Some(report) = folder.poll(self.location.path(kind), now) {
                for fault in FolderState::FAULTS {
                    let gauge = self.faults.with(&[kind.name(), fault.name()]);
                    gauge.set(u64::from(report.state == fault));
                }
                if let Some(free) = report.free {
                    self.free_bytes.with(&[kind.name()]).set(free);
                }
                folder.publish(report, now);
            }
            let state = folder.gate.report().state;
            let pause = signs.map_or(PAUSE, |signs| {
                account::check_interval(state, self.signs, signs)
            });
            let is_due = folder.began.is_none_or(|began| now >= began + pause);
            if is_due && folder.running.is_none() {
                self.signs = signs.unwrap_or_default();
                self.folders[index].running = Some(self.begin_check(kind));
                self.folders[index].began = Some(now);
            }
        }
        let state = self.state();
        self.farm.handle().set_store_state(state as u32);
        let mut reports = self.folders.iter().map(|folder| folder.gate.report());
        match (state, reports.find(|report| report.state == state)) {
            (FolderState::Unknown, _) | (_, None) => {}
            (FolderState::Ready | FolderState::Unrecorded, _) => self.health.ready(),
            (_, Some(report)) if state.is_unfit() && self.has_fit_peer() => {
                self.health.not_ready(report.problem);
            }
            // A load balancer must keep a member, or nobody could roll back.
            (_, Some(report)) => self.health.degraded(report.problem),
        }
    }

    fn has_fit_peer(&self) -> bool {
        let peers = self.farm.status().borrow().answered.clone();
        let own = self.farm.handle().member();
        let mut others = peers.iter().filter(|peer| **peer != own);
        others.any(|peer| has_farm_store(&self.farm, *peer))
    }

    fn account_signs(&self) -> AccountSigns {
        let own = self.farm.handle().member();
        let peers = self.farm.status().borrow().answered.clone();
        let is_faulty =
            |peer: &u64| *peer != own && state_of(&self.farm, *peer) >= FolderState::Full;
        AccountSigns {
            failures: self.failures.get().to_bits(),
            faulty_peers: peers.into_iter().filter(is_faulty).count(),
            is_refused: self.farm.store().is_account_refused(),
        }
    }

    /// Starts a check outside the blocking pool, on a thread that shutdown does not wait for.
    fn begin_check(&self, kind: FolderKind) -> oneshot::Receiver<FolderFinding> {
        let check = self.check(kind);
        let (give, finding) = oneshot::channel();
        let checking = move || drop(give.send(check()));
        let started = self
            .tasks
            .thread("check-store", TaskPolicy::BACKGROUND, checking);
        if let Err(error) = started {
            warn!(%error, "Failed to check a shared folder; will retry.");
        }
        finding
    }

    fn check(&self, kind: FolderKind) -> Box<dyn FnOnce() -> FolderFinding + Send> {
        if let Some(backend) = self.account.clone() {
            let evidence = match &self.identity {
                Some(identity) => AccountEvidence::Id(identity.artifacts.clone()),
                None if self.farm.view().farm().name.is_empty() => AccountEvidence::Unknown,
                None => AccountEvidence::Unused,
            };
            let member = self.farm.handle().member().to_string();
            let cluster = self.farm.handle().cluster().to_owned();
            let unopened = self.unopened.clone();
            return Box::new(move || {
                let report = |state: FolderState| FolderReport {
                    state,
                    ..FolderReport::default()
                };
                let check = || check_account(&*backend, &evidence, &cluster, &member);
                let checked = unopened.map_or_else(check, Err);
                FolderFinding {
                    report: checked.map_or_else(FolderReport::from, report),
                    is_alone: false,
                }
            });
        }
        let mut peers = peers_with_markers(&self.farm);
        // A member that reports another fault writes no marker.
        peers.retain(|peer| {
            let state = state_of(&self.farm, *peer);
            state < FolderState::Full || state == FolderState::Unshared
        });
        let check = FolderCheck::new(kind, &self.location, &self.farm, peers);
        Box::new(move || check.run())
    }

    /// Starts the leader's duties as tasks, so that checks continue without a quorum.
    fn lead(&mut self) {
        let (now, state) = (self.farm.clock().monotonic(), self.state());
        self.unfit_since = state.is_unfit().then(|| self.unfit_since.unwrap_or(now));
        if self.farm.leading().is_none() {
            return;
        }
        let patience = self.account.as_ref().map_or(YIELD, |_| ACCOUNT_YIELD);
        if self
            .unfit_since
            .is_some_and(|since| now >= since + patience)
        {
            self.unfit_since = Some(now);
            let yielding = hand_over(self.farm.clone());
            self.tasks
                .spawn("yield-leadership", TaskPolicy::BACKGROUND, yielding);
        }
        let is_shared = self.folders.iter().all(|one| one.alone_since.is_none());
        let may_adopt = self.identity.is_none() && self.farm.view().has(Feature::RecordedStore);
        let is_fit = matches!(state, FolderState::Unrecorded | FolderState::Full);
        if may_adopt && is_shared && is_fit && now >= self.next_adoption {
            self.next_adoption = now + HANG;
            let adopting =
                adopt_leader_store(self.farm.clone(), self.tasks.clone(), self.location.clone());
            self.tasks
                .spawn("record-store", TaskPolicy::BACKGROUND, adopting);
        }
    }
}

/// Transfers leadership to a voter whose folders work, if there is one.
async fn hand_over(farm: LedgerClient) {
    let mut peers = farm.status().borrow().peers.clone();
    peers.sort_by_key(|peer| std::cmp::Reverse(peer.matched));
    for peer in peers {
        let heir = peer.member;
        let is_fit = has_farm_store(&farm, heir) && farm.handle().has_room(heir);
        // Raft refuses learners, silent members and members with a wrong clock.
        let transfer = MembershipChange::Transfer(Some(heir));
        if is_fit && farm.handle().change("", transfer).await.is_ok() {
            warn!(heir, "The store is unusable; transferring leadership.");
            return;
        }
    }
}

/// The state of a member's folders; unknown if the member is silent.
pub fn state_of(farm: &LedgerClient, member: u64) -> FolderState {
    let is_heard = farm.status().borrow().answered.contains(&member);
    match is_heard || member == farm.handle().member() {
        true => FolderState::from_code(farm.handle().store_state_of(member)),
        false => FolderState::Unknown,
    }
}

/// Whether a member reports that it has the farm's folders, and that they respond.
pub fn has_farm_store(farm: &LedgerClient, member: u64) -> bool {
    match state_of(farm, member) {
        FolderState::Ready | FolderState::Full => true,
        FolderState::Unrecorded => farm.view().farm().store.is_none(),
        _ => false,
    }
}
