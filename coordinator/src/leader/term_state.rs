//! The leader's in-memory state for one term: sessions, heartbeat times and observations.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use oast_daemon::build_info::BuildInfo;
use oast_ledger::autoscale::ScalingOutlook;
use oast_ledger::schedule::SchedulableWorker;
use oast_ledger::state::{FleetRecord, Ledger};
use oast_model::digest::Digest;
use oast_model::feature::FeatureSet;
use oast_model::fleet::{FleetWatch, ObservedFleet};
use oast_model::ids::LeaseToken;
use oast_model::names::{FleetName, TeamName, WorkerName};
use oast_model::site::PlacementRule;
use oast_model::time::Timestamp;

use super::quarantine::WatchQuarantine;

/// Identifies a session, so that late messages from an old one can be recognized.
pub type SessionId = u64;

/// A connected worker.
#[derive(Debug)]
pub struct ConnectedWorker {
    /// The scheduler's view of the worker.
    pub session: SchedulableWorker,
    /// The version and commit of its binary.
    pub build: BuildInfo,
    /// When it connected.
    pub connected_at: Timestamp,
    /// Tokens that it holds or has been sent.
    pub told: BTreeSet<LeaseToken>,
    /// Ended leases that the worker was notified of but has not released, each with the applied
    /// sequence of that message.
    pub over: BTreeMap<LeaseToken, u64>,
    /// The last list of fleets to watch, to send it only when it changes.
    pub watching: Vec<FleetWatch>,
    /// The worker is shutting down.
    pub leaving: bool,
}

/// An observation with the session that made it.
#[derive(Debug)]
struct SessionObservation {
    by: SessionId,
    observation: ObservedFleet,
}

/// The in-memory state of one term.
#[derive(Debug, Default)]
pub struct TermState {
    term: Option<u64>,
    /// The monotonic time at which this member became the leader for this term.
    since: Duration,
    next: SessionId,
    sessions: BTreeMap<SessionId, ConnectedWorker>,
    /// When each worker incarnation was last heard from in this term.
    heard: BTreeMap<(WorkerName, u64), Duration>,
    seen: BTreeMap<FleetName, SessionObservation>,
    notes: BTreeMap<FleetName, String>,
    outlooks: BTreeMap<FleetName, ScalingOutlook>,
    pub(super) quarantine: WatchQuarantine,
}

impl TermState {
    /// Handles a leadership change. A new term, or none, clears all state. Returns the sessions
    /// that end.
    pub(super) fn enter(&mut self, term: Option<u64>, now: Duration) -> Vec<SessionId> {
        if self.term == term {
            return Vec::new();
        }
        let ended_sessions = self.sessions.keys().copied().collect();
        let next = self.next;
        *self = TermState {
            term,
            since: now,
            next,
            ..TermState::default()
        };
        ended_sessions
    }

    /// The term that this state belongs to.
    pub fn term(&self) -> Option<u64> {
        self.term
    }

    /// Admits a session and returns the older ones of the same worker, which it replaces.
    pub(super) fn connect(
        &mut self,
        connected: ConnectedWorker,
        now: Duration,
    ) -> (SessionId, Vec<SessionId>) {
        let worker = connected.session.worker.clone();
        let older: Vec<SessionId> = self
            .sessions
            .iter()
            .filter(|(_, other)| other.session.worker == worker)
            .map(|(id, _)| *id)
            .collect();
        for id in &older {
            self.disconnect(*id);
        }
        self.quarantine
            .record_connect(&worker, connected.session.incarnation);
        self.next += 1;
        self.heard
            .insert((worker, connected.session.incarnation), now);
        self.sessions.insert(self.next, connected);
        (self.next, older)
    }

    /// Removes a session and its observations. Its leases remain until they expire.
    pub(super) fn disconnect(&mut self, id: SessionId) {
        if let Some(lost) = self.sessions.remove(&id).filter(|lost| !lost.leaving) {
            let fleets = lost.watching.into_iter().map(|watch| watch.fleet.name);
            self.quarantine.record_disconnect(
                lost.session.worker,
                lost.session.incarnation,
                fleets.collect(),
            );
        }
        self.seen.retain(|_, seen| seen.by != id);
    }

    /// Records that a session's worker is alive. False if the session has ended.
    pub(super) fn record_alive(&mut self, id: SessionId, now: Duration) -> bool {
        let Some(connected) = self.sessions.get(&id) else {
            return false;
        };
        let key = (
            connected.session.worker.clone(),
            connected.session.incarnation,
        );
        self.heard.insert(key, now);
        true
    }

    pub(super) fn session_mut(&mut self, id: SessionId) -> Option<&mut ConnectedWorker> {
        self.sessions.get_mut(&id)
    }

    /// Records a heartbeat's held leases and processed sequence. True if the worker released an
    /// ended lease.
    pub(super) fn record_held_leases(
        &mut self,
        id: SessionId,
        held_leases: &BTreeSet<LeaseToken>,
        obeyed: u64,
    ) -> bool {
        let Some(connected) = self.sessions.get_mut(&id) else {
            return false;
        };
        let before = connected.over.len();
        let is_acknowledged = |told_at: u64| told_at <= obeyed;
        connected
            .over
            .retain(|token, told_at| !is_acknowledged(*told_at) || held_leases.contains(token));
        connected.over.len() < before
    }

    /// Whether a connected worker is known not to act on a lease: it never received it, or has
    /// stopped after it ended.
    pub(super) fn has_released(
        &self,
        worker: &WorkerName,
        incarnation: u64,
        token: LeaseToken,
    ) -> bool {
        let mut sessions = self.sessions.values();
        let connected = sessions.find(|connected| {
            connected.session.worker == *worker && connected.session.incarnation == incarnation
        });
        connected.is_some_and(|connected| {
            !connected.told.contains(&token) && !connected.over.contains_key(&token)
        })
    }

    /// Stores a session's fleet observation, unless another session watches that fleet. A worker
    /// that reconnects sends its observations before it is assigned any watch.
    pub(super) fn observe(&mut self, id: SessionId, fleet: FleetName, observation: ObservedFleet) {
        let watches = |connected: &ConnectedWorker| {
            let mut watches = connected.watching.iter();
            watches.any(|watch| watch.fleet.name == fleet)
        };
        let sender = self.sessions.get(&id);
        if sender.is_some_and(|sender| watches(sender) || !self.sessions.values().any(watches)) {
            self.seen.insert(
                fleet,
                SessionObservation {
                    by: id,
                    observation,
                },
            );
        }
    }

    /// Drops the observations of withheld fleets, and of workers that no longer work for the fleet's team, or
    /// that do not understand its keys. The second check costs more, and covers only the `due` fleets.
    pub(super) fn drop_foreign_observations(&mut self, view: &Ledger, due: &BTreeSet<&FleetName>) {
        let sessions = &self.sessions;
        self.seen.retain(|fleet, seen| {
            let fleet_session = view.fleets().get(fleet).zip(sessions.get(&seen.by));
            fleet_session.is_none_or(|(fleet, by)| {
                view.works_for(by.session.worker.as_str(), &fleet.spec.team)
                    && !self.quarantine.is_withheld(&fleet.spec.name)
                    && (!due.contains(&fleet.spec.name)
                        || by.session.features.supports(view.fleet_features(fleet)))
            })
        });
    }

    /// Why a fleet has no observation, if that holds up a rollout, is cured by an upgrade or is due to
    /// its team's placement.
    pub(super) fn why_unobserved(&self, view: &Ledger, fleet: &FleetRecord) -> Option<String> {
        if let Some(note) = self.quarantine.describe(&fleet.spec.name) {
            return Some(note);
        }
        let (provider, required) = (fleet.spec.provider.as_str(), view.fleet_features(fleet));
        let workers = self.sessions.values().map(|connected| &connected.session);
        let candidates = workers.filter(|worker| {
            worker.providers.contains(provider)
                && view.works_for(worker.worker.as_str(), &fleet.spec.team)
        });
        let missing = candidates.map(|worker| worker.features.missing(required));
        let placement = view.team_placement(&fleet.spec.team);
        match missing.min_by_key(|missing| missing.iter().count()) {
            None if !placement.is_anywhere() => Some(format!(
                "its team's placement requires {placement}, and no worker with access to its \
                 provider matches"
            )),
            Some(missing) if !missing.is_empty() => Some(format!(
                "no worker with access to its provider supports {missing}: upgrade one of those \
                 workers"
            )),
            _ if fleet.active.is_none() => None,
            None => Some("no worker with access to its provider is connected".to_owned()),
            Some(_) => Some("its watcher has not reported yet".to_owned()),
        }
    }

    /// A worker that can open a team's shell within a pipeline's placement, if possible one that has
    /// the layer `near`.
    pub(super) fn shell_worker(
        &self,
        view: &Ledger,
        (team, placement): (&TeamName, &PlacementRule),
        arch: &str,
        features: FeatureSet,
        near: Digest,
    ) -> Option<(SessionId, WorkerName)> {
        let able = self.sessions().filter(|(_, connected)| {
            let session = &connected.session;
            let bakes = session.capabilities.contains("bake") && session.arch == arch;
            bakes
                && session.features.supports(features)
                && !session.cordoned
                && session.meets(placement)
                && view.works_for(session.worker.as_str(), team)
        });
        able.max_by_key(|(_, connected)| connected.session.cached.contains(&near))
            .map(|(id, connected)| (id, connected.session.worker.clone()))
    }

    /// The worker that watches a fleet.
    pub(super) fn watcher(&self, fleet: &FleetName) -> Option<(SessionId, WorkerName)> {
        let id = self.seen.get(fleet)?.by;
        Some((id, self.sessions.get(&id)?.session.worker.clone()))
    }

    /// Time since a worker incarnation was last heard from, within this term.
    pub fn silence(&self, worker: &WorkerName, incarnation: u64, now: Duration) -> Duration {
        let last_heard = self.heard.get(&(worker.clone(), incarnation)).copied();
        now.saturating_sub(last_heard.unwrap_or(self.since))
    }

    /// Sessions that have been unresponsive for the given time.
    pub(super) fn silent(&self, now: Duration, limit: Duration) -> Vec<SessionId> {
        let silence = |of: &SchedulableWorker| self.silence(&of.worker, of.incarnation, now);
        self.sessions
            .iter()
            .filter(|(_, connected)| silence(&connected.session) >= limit)
            .map(|(id, _)| *id)
            .collect()
    }

    /// Connected workers.
    pub fn sessions(&self) -> impl Iterator<Item = (SessionId, &ConnectedWorker)> + Clone {
        self.sessions.iter().map(|(id, connected)| (*id, connected))
    }

    pub(super) fn workers_and_quarantine(
        &mut self,
    ) -> (
        impl Iterator<Item = &ConnectedWorker> + Clone,
        &mut WatchQuarantine,
    ) {
        (self.sessions.values(), &mut self.quarantine)
    }

    pub(super) fn sessions_mut(
        &mut self,
    ) -> impl Iterator<Item = (SessionId, &mut ConnectedWorker)> {
        self.sessions
            .iter_mut()
            .map(|(id, connected)| (*id, connected))
    }

    /// The sessions as the scheduler sees them.
    pub fn schedule_sessions(&self) -> Vec<SchedulableWorker> {
        self.sessions
            .values()
            .map(|connected| connected.session.clone())
            .collect()
    }

    /// The latest observation of a fleet.
    pub fn observation(&self, fleet: &FleetName) -> Option<&ObservedFleet> {
        self.seen.get(fleet).map(|seen| &seen.observation)
    }

    /// The reconciler's latest status note for a fleet.
    pub fn note(&self, fleet: &FleetName) -> Option<String> {
        self.notes.get(fleet).cloned()
    }

    /// What the autoscaler last concluded for a fleet.
    pub fn outlook(&self, fleet: &FleetName) -> Option<&ScalingOutlook> {
        self.outlooks.get(fleet)
    }

    pub(super) fn set_outlooks(&mut self, outlooks: BTreeMap<FleetName, ScalingOutlook>) {
        self.outlooks = outlooks;
    }

    pub(super) fn set_note(&mut self, fleet: &FleetName, note: Option<String>) {
        match note {
            Some(note) => self.notes.insert(fleet.clone(), note),
            None => self.notes.remove(fleet),
        };
    }
}
