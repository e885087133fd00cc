//! One reconciler turn: compares actual with desired state and emits proposals and worker messages.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use oast_ledger::rollout::gate_probe;
use oast_ledger::schedule::{assign_tasks, unsupported_leases};
use oast_ledger::state::{Command, Ledger};
use oast_model::feature::Feature;
use oast_model::fleet::FleetWatch;
use oast_model::ids::LeaseToken;
use oast_model::names::{FleetName, WorkerName};
use oast_model::reason::ReasonCode;
use oast_model::time::Timestamp;
use tracing::info;

use super::{LeaderAction, LeaderReconciler, ProposalKey, TURN_MAX, TurnInput, WorkerMessage};
use crate::leader::term_state::{ConnectedWorker, SessionId};

/// Watchers whose numbers of fleets are within the same multiple of this count as equally loaded. A
/// handover reconnects to every instance, so small differences are left alone.
pub(super) const WATCHES_PER_STEP: usize = 16;

impl LeaderReconciler {
    /// Runs one turn and returns the time until the next is due if nothing changes.
    pub fn turn(&mut self, look: TurnInput<'_>) -> Duration {
        self.enter(look.term, look.now);
        let rested = self.expire_backoffs(look.now);
        let Some(term) = look.term else {
            return TURN_MAX;
        };
        if look.view.farm().name.is_empty() {
            return TURN_MAX;
        }
        let time = self.clock.read(term, look.now, look.wall, look.applied);
        if self.began.is_none_or(|(of, _)| of != term) {
            self.began = Some((term, time));
            self.unobserved.clear();
        }
        self.close_silent(look.now);
        self.term_state.quarantine.review(look.view, look.now);
        let (due, rotation) = self.resting.due(look.view, &self.term_state, look.now);
        self.term_state.drop_foreign_observations(look.view, &due);
        self.locate_workers(look.view);
        self.withdraw_unsupported(look.view);
        self.notify_workers(look.view, term);
        let pools = self.size_pools(look.view, time, look.now);
        let ready = self.grant(look.view, time);
        let expiry = self.expire(look.view, look.now);
        self.scale_fleets(look.view, (time, look.wall), look.now);
        let fleets = self
            .reconcile(look.view, &due, time, look.wall)
            .min(rotation);
        self.assign_watches(look.view, &due);
        self.record_incidents(look.view, time, look.now);
        let mut calendar = TURN_MAX;
        if !look.view.awaits_decision() {
            self.expire_versions(look.view, look.now);
            self.start_rescans(look.view, time, look.now);
            // Cron schedules use wall-clock time.
            calendar = self.fire_calendars(look.view, look.wall);
        }
        let calendar = calendar.min(self.start_jobs(look.view, look.wall));
        let next = ready.min(expiry).min(fleets).min(calendar).min(pools);
        next.min(rested).min(TURN_MAX)
    }

    /// Closes sessions that were unresponsive for a lease TTL, even if they are still connected;
    /// the worker must open a new one. Until then it gets no work, which would expire immediately.
    /// A delayed heartbeat gets no reply, which the worker would take as a lease renewal.
    fn close_silent(&mut self, now: Duration) {
        for session in self.term_state.silent(now, self.lease_ttl) {
            self.term_state.disconnect(session);
            self.acts.push(LeaderAction::Close { session });
        }
    }

    /// Ends the leases that their workers would not understand or may no longer have, before they are
    /// sent.
    fn withdraw_unsupported(&mut self, view: &Ledger) {
        let mut withdrawals = Vec::new();
        for (_, connected) in self.term_state.sessions() {
            let worker = &connected.session.worker;
            for (token, missing) in unsupported_leases(view, &connected.session) {
                if !connected.told.contains(&token) {
                    let (worker, missing) = (worker.clone(), missing.to_string());
                    withdrawals.push((token, ReasonCode::WorkerLacksFeatures { worker, missing }));
                }
            }
            for token in view
                .index()
                .leases_of(worker, connected.session.incarnation)
            {
                if !connected.told.contains(&token) && view.is_misplaced(token) {
                    let worker = worker.clone();
                    withdrawals.push((token, ReasonCode::WorkerMisplaced { worker }));
                }
            }
        }
        for (token, reason) in withdrawals {
            let reason = view.proposable_reason(reason);
            let command = Command::ExpireLease { token, reason };
            self.propose(ProposalKey::Expire(token), command);
        }
    }

    /// Sends each session its new leases and the tokens that have ended.
    fn notify_workers(&mut self, view: &Ledger, term: u64) {
        let applied = view.seq().as_u64();
        for (session, connected) in self.term_state.sessions_mut() {
            let (worker, incarnation) = (&connected.session.worker, connected.session.incarnation);
            // Do not assign a lease that is about to be expired.
            let doomed =
                |token: &LeaseToken| self.pending.contains_key(&ProposalKey::Expire(*token));
            let leases = || view.index().leases_of(worker, incarnation);
            let live = || leases().filter(|token| !doomed(token));
            if live().eq(connected.told.iter().copied()) {
                continue;
            }
            let live: BTreeSet<LeaseToken> = live().collect();
            let begin = live
                .difference(&connected.told)
                .filter_map(|token| view.assignment(*token))
                .collect();
            let ended_leases: Vec<LeaseToken> = connected.told.difference(&live).copied().collect();
            let over = ended_leases.iter().map(|token| (*token, applied));
            connected.over.extend(over);
            connected.told = live;
            let note = WorkerMessage::Assignments {
                term,
                applied,
                begin,
                ended: ended_leases,
            };
            self.acts.push(LeaderAction::Send { session, note });
        }
    }

    /// Proposes leases and returns the time until the next task becomes ready.
    fn grant(&mut self, view: &Ledger, time: Timestamp) -> Duration {
        let (workers, quarantine) = self.term_state.workers_and_quarantine();
        quarantine.begin_round(workers.clone());
        let sessions = workers.clone().map(|connected| &connected.session);
        let barred = move |task| quarantine.bar_workers(view, task, workers.clone());
        let schedule = assign_tasks(view, &self.overlay, sessions, &self.rules, time, barred);
        self.vacant = schedule.vacant.into();
        for grant in schedule.grants {
            if view.is_suspect_task(grant.task) {
                self.term_state.quarantine.record_grant(&grant);
            }
            let command = Command::GrantLease {
                task: grant.task,
                worker: grant.worker.clone(),
                incarnation: grant.incarnation,
            };
            self.propose(ProposalKey::Grant(grant.task), command);
            self.overlay.assume(grant);
        }
        let next = view.index().next_ready(time);
        next.map_or(TURN_MAX, |at| at.since(time) + Duration::from_millis(1))
    }

    /// Expires leases whose holders were unresponsive for a full TTL within this term.
    fn expire(&mut self, view: &Ledger, now: Duration) -> Duration {
        let mut next = TURN_MAX;
        for (worker, incarnation, tokens) in view.index().holders() {
            let silence = self.term_state.silence(worker, incarnation, now);
            if silence < self.lease_ttl {
                next = next.min(self.lease_ttl - silence);
                continue;
            }
            for token in tokens {
                let command = Command::ExpireLease {
                    token: *token,
                    reason: view.proposable_reason(silence_of(worker, silence)),
                };
                self.propose(ProposalKey::Expire(*token), command);
            }
        }
        next.min(self.release(view, now))
    }

    /// Releases instances whose workers have acknowledged losing their batch, or can no longer act
    /// on it.
    fn release(&mut self, view: &Ledger, now: Duration) -> Duration {
        let mut next = TURN_MAX;
        let fleets = view.fleets().iter();
        for holdover in fleets.flat_map(|(_, fleet)| &fleet.holdovers) {
            let (worker, incarnation) = (&holdover.worker, holdover.incarnation);
            let silence = self.term_state.silence(worker, incarnation, now);
            let reason = if self
                .term_state
                .has_released(worker, incarnation, holdover.token)
            {
                ReasonCode::AttemptReleased
            } else if silence >= self.lease_ttl {
                silence_of(worker, silence)
            } else {
                next = next.min(self.lease_ttl - silence);
                continue;
            };
            let (token, reason) = (holdover.token, view.proposable_reason(reason));
            self.propose(
                ProposalKey::Expire(token),
                Command::ExpireLease { token, reason },
            );
        }
        next
    }

    /// Each fleet is watched by one session that reaches its provider, understands its keys and
    /// works for its team. Fleets that are not due keep their watch.
    fn assign_watches(&mut self, view: &Ledger, due: &BTreeSet<&FleetName>) {
        let mut watches_by_session: BTreeMap<SessionId, Vec<FleetWatch>> = BTreeMap::new();
        let mut loads: BTreeMap<SessionId, usize> = BTreeMap::new();
        let mut watchers: BTreeMap<&FleetName, SessionId> = BTreeMap::new();
        for (id, connected) in self.term_state.sessions() {
            loads.insert(id, connected.watching.len());
            let names = connected.watching.iter().map(|watch| &watch.fleet.name);
            watchers.extend(
                names
                    .filter(|name| due.contains(name))
                    .map(|name| (name, id)),
            );
        }
        for (name, fleet) in view.fleets().iter().filter(|(name, _)| due.contains(name)) {
            let provider = fleet.spec.provider.as_str();
            let features = view.fleet_features(fleet);
            // An older watcher measures neither earlier batches nor an instance's own check.
            let mut preferred = features;
            if view.has(Feature::InstanceProfiles) {
                preferred.insert(Feature::InstanceProfiles);
            }
            let current = watchers.get(name).copied();
            if let Some(load) = current.and_then(|id| loads.get_mut(&id)) {
                *load -= 1;
            }
            if self.term_state.quarantine.is_withheld(name) {
                continue;
            }
            let watcher = self
                .term_state
                .sessions()
                .filter(|(_, ConnectedWorker { session, .. })| {
                    session.providers.contains(provider)
                        && session.features.supports(features)
                        && view.works_for(session.worker.as_str(), &fleet.spec.team)
                })
                // Prefer a worker that is known to have the features, then one that stays, then one where
                // no suspects meet, then one with few fleets, then the one that already watches it, then the
                // longest connected one.
                .min_by_key(|(id, connected)| {
                    let watches = current == Some(*id);
                    let is_certain = connected.session.features.certainly_supports(preferred);
                    let is_leaving = connected.session.cordoned && !watches;
                    let load = match watches && fleet.active.is_some() {
                        // A handover would interrupt the measurements of the rollout's gates.
                        true => 0,
                        false => loads[id] / WATCHES_PER_STEP,
                    };
                    let quarantine = &self.term_state.quarantine;
                    let is_mixed = quarantine.mixes_suspects(name, &connected.session.worker);
                    (!is_certain, is_leaving, is_mixed, load, !watches, *id)
                })
                .map(|(id, _)| id);
            if let Some(id) = watcher {
                *loads.entry(id).or_default() += 1;
                watches_by_session.entry(id).or_default().push(FleetWatch {
                    fleet: view.watched_fleet(fleet),
                    probe: fleet
                        .active
                        .and_then(|id| gate_probe(fleet, view.rollouts().get(&id)?)),
                    look: self.looks.number(name),
                    checks: fleet.checks.clone(),
                    keeps_probes: view.keeps_probes(fleet),
                    contents: view.contents_in_play(fleet),
                    farm: view.farm().id.clone(),
                    owner: Some(view.fleet_owner(&fleet.spec)),
                    daemons: view.daemon_versions(fleet, self.term_state.observation(name)),
                    windows_versions: view
                        .windows_versions(fleet, self.term_state.observation(name)),
                    polled_versions: view.polled_versions(fleet, self.term_state.observation(name)),
                });
            }
        }
        for (session, connected) in self.term_state.sessions_mut() {
            let mut list = watches_by_session.remove(&session).unwrap_or_default();
            let is_kept = |watch: &&FleetWatch| {
                !due.contains(&watch.fleet.name) && view.fleets().contains(&watch.fleet.name)
            };
            if list
                .iter()
                .eq(connected.watching.iter().filter(|watch| !is_kept(watch)))
            {
                continue;
            }
            list.extend(connected.watching.iter().filter(is_kept).cloned());
            list.sort_by(|one, other| one.fleet.name.cmp(&other.fleet.name));
            connected.watching.clone_from(&list);
            let note = WorkerMessage::Observe(list);
            self.acts.push(LeaderAction::Send { session, note });
        }
    }

    /// Fires due cron schedules. If several times were missed, only the last one fires.
    fn fire_calendars(&mut self, view: &Ledger, wall: Timestamp) -> Duration {
        let (due, rest) = self.calendars.due(view, wall);
        for calendar in due {
            let (team, pipeline) = calendar.clone();
            let key = ProposalKey::Cron(team.clone(), pipeline.clone());
            if self.pending.contains_key(&key) {
                continue;
            }
            let Some(due) = self.calendars.newest(view, &calendar, wall) else {
                continue;
            };
            info!(%pipeline, %team, %due, "A cron schedule is due.");
            let command = Command::FireCron {
                pipeline,
                team,
                due,
            };
            self.propose(key, command);
        }
        rest.unwrap_or(TURN_MAX)
    }
}

fn silence_of(worker: &WorkerName, silence: Duration) -> ReasonCode {
    ReasonCode::WorkerSilent {
        worker: worker.clone(),
        millis: u64::try_from(silence.as_millis()).unwrap_or(u64::MAX),
    }
}
