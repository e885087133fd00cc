//! An independent replay of the committed log, against which the members are compared.
//!
//! Whichever member applies an entry first feeds it to the oracle. The oracle has every command
//! with its result, in order, which is the checkers' input.

use std::collections::VecDeque;

use oast_coordinator::state_machine::ArchivedRecord;
use oast_ledger::state::{
    AppliedCommand, Command, CommandReply, CommandRequest, Ledger, PrunedRecord, RUN,
    Reorganization, Rollout, RolloutRecord, RunRecord, ScopedKind,
};
use oast_model::codec;
use oast_model::ids::RolloutId;
use oast_replication::consensus::entry;
use oast_replication::consensus::machine::{CommandPosition, StateChanges, StateMachine as _};
use oast_replication::store::log::LogStore as _;
use oast_replication::store::state::AppliedMark;
use raft::eraftpb::EntryType;

use crate::bugs::{Bug, planted};
use crate::checks::digests::Point;
use crate::checks::promises::Outside;
use crate::checks::{boundary, expiry, hosted, sharing};
use crate::machine::{SimMachine, SimView};
use crate::member::Node;
use crate::world::World;

/// Number of finished runs that clients may retry.
const FINISHED: usize = 12;
/// Records that are pruned at once.
const PRUNED: usize = 2;

/// The reference state machine.
#[derive(Debug)]
pub struct Oracle {
    machine: SimMachine,
    index: u64,
    /// The term of that entry.
    term: u64,
    now_ms: u64,
    /// Newest finished runs, as the history has them.
    finished: VecDeque<RunRecord>,
    /// The history records that have not been pruned yet, and the total number of records.
    kept: VecDeque<PrunedRecord>,
    records: u64,
}

impl Default for Oracle {
    fn default() -> Self {
        Oracle {
            machine: SimMachine::empty(),
            // The initial index of every log.
            index: 1,
            term: 0,
            now_ms: 0,
            finished: VecDeque::new(),
            kept: VecDeque::new(),
            records: 0,
        }
    }
}

impl Oracle {
    /// The state after the newest entry that any member has applied.
    pub fn ledger(&self) -> &Ledger {
        self.machine.ledger()
    }

    /// The same history and position with another ledger.
    pub fn with_ledger(&self, ledger: &Ledger) -> Oracle {
        let machine = SimMachine::load(&mut ledger.records().map(Ok));
        Oracle {
            machine: machine.expect("a ledger's own records are a good state"),
            finished: self.finished.clone(),
            kept: self.kept.clone(),
            ..*self
        }
    }

    /// Continues at the start of a restored log, and returns the state there.
    pub fn restart_at(&mut self, mark: AppliedMark) -> SimView {
        self.term = mark.position.term;
        if planted(Bug::UnheldRestore) {
            self.machine.enforce_restored_state(mark);
        }
        let _ = self.machine.take_changes();
        self.machine.view()
    }

    /// Recently finished runs.
    pub fn finished(&self) -> impl Iterator<Item = &RunRecord> {
        self.finished.iter()
    }

    /// The oldest history records: either some that are no longer referenced, or one that may be.
    pub fn prunable(&self) -> Vec<PrunedRecord> {
        let free = |record: &&PrunedRecord| {
            self.ledger()
                .referenced_by(record.kind, record.id)
                .is_none()
        };
        let found: Vec<PrunedRecord> = self
            .kept
            .iter()
            .filter(free)
            .take(PRUNED)
            .cloned()
            .collect();
        match found.len() < PRUNED {
            true => self.kept.iter().take(1).cloned().collect(),
            false => found,
        }
    }

    /// Records the history changes of an entry.
    fn archive(&mut self, changes: StateChanges) {
        for number in changes.pruned {
            self.kept.retain(|record| record.number != number);
        }
        for bytes in changes.history {
            self.records += 1;
            let Ok(record) = codec::decode::<ArchivedRecord>(&bytes) else {
                continue;
            };
            let team = match record.kind {
                RUN => codec::decode::<RunRecord>(&record.bytes).ok().map(|run| {
                    let team = run.run.team.clone();
                    self.finished.push_back(run);
                    team
                }),
                _ => codec::decode::<RolloutRecord>(&record.bytes)
                    .ok()
                    .and_then(|rollout| {
                        let fleet = self.ledger().fleets().get(&rollout.rollout.fleet)?;
                        Some(fleet.spec.team.clone())
                    }),
            };
            if self.finished.len() > FINISHED {
                self.finished.pop_front();
            }
            if let Some(team) = team {
                self.kept.push_back(PrunedRecord {
                    number: self.records,
                    kind: record.kind,
                    id: record.id,
                    team,
                });
            }
        }
    }

    /// The term of the newest entry that any member has applied.
    pub fn term(&self) -> u64 {
        self.term
    }

    /// How many records the history has.
    pub fn records(&self) -> u64 {
        self.records
    }

    /// The newest entry that any member has applied.
    pub fn index(&self) -> u64 {
        self.index
    }
}

impl World {
    /// Replays the entries that a member was the first to apply, and checks its state.
    pub fn feed(&mut self, id: u64, node: &Node) {
        let mark = node.replica.mark();
        let applied = mark.position.index;
        if applied > self.oracle.index {
            let log = node.replica.log();
            let entries = log.entries(self.oracle.index + 1, applied + 1, u64::MAX);
            let entries = entries.unwrap_or_default();
            let first = entries.first().map(|entry| entry.index);
            if first != Some(self.oracle.index + 1) {
                self.violate(format!(
                    "member {id} has applied up to {applied}, but nobody has applied {}",
                    self.oracle.index + 1
                ));
                return;
            }
            for entry in entries {
                self.oracle.index = entry.index;
                self.oracle.term = entry.term;
                if entry.get_entry_type() == EntryType::EntryNormal && !entry.data.is_empty() {
                    self.interpret(entry.index, entry.term, entry.data.clone());
                }
                // This brings the digest up to date, too.
                let changes = self.oracle.machine.take_changes();
                let digest = changes.digest.unwrap_or_default();
                self.oracle.archive(changes);
                let point = Point {
                    term: entry.term,
                    now_ms: self.oracle.now_ms,
                    digest,
                };
                self.checks.digests.reached(entry.index, point);
                let wrong = self.checks.leases.compare(self.oracle.ledger());
                self.record_violation(wrong);
                let wrong = self.checks.quotas.compare(self.oracle.ledger());
                self.record_violation(wrong);
            }
            let wrong = self.checks.revocations.check_state(self.oracle.ledger());
            self.record_violation(wrong);
            let wrong = self.checks.replicas.check_state(self.oracle.ledger());
            self.record_violation(wrong);
            let wrong = sharing::check_revocations(self.oracle.ledger());
            self.record_violation(wrong);
            let wrong = boundary::check_owners(self.oracle.ledger());
            self.record_violation(wrong);
            self.trace.record(self.now, 7, applied);
        }
        let point = Point {
            term: mark.position.term,
            now_ms: mark.now_ms,
            digest: node.replica.machine().exact_digest(),
        };
        let wrong = self.checks.digests.compare(id, applied, &point);
        self.record_violation(wrong);
    }

    fn interpret(&mut self, index: u64, term: u64, data: bytes::Bytes) {
        let Ok(envelope) = entry::decode(index, data) else {
            self.violate(format!("entry {index} cannot be read"));
            return;
        };
        self.oracle.now_ms = self.oracle.now_ms.max(envelope.now_ms);
        for (ordinal, logged) in (0..).zip(envelope.commands) {
            let request = match SimMachine::decode(logged.kind, &logged.body) {
                Ok(request) => request,
                Err(error) => {
                    self.violate(format!("entry {index}: {error}"));
                    return;
                }
            };
            let at = CommandPosition {
                index,
                term,
                ordinal,
                now_ms: self.oracle.now_ms,
            };
            let protected = match &request.command {
                Command::ExpireVersions { image, .. } => {
                    let (ledger, cloud) = (self.oracle.ledger(), &self.cloud);
                    let late = &self.checks.late;
                    Some(expiry::Protected::of(image, ledger, cloud, late, self.now))
                }
                _ => None,
            };
            let applied = self.oracle.machine.apply(at, request.clone());
            self.checks.grants.follow(self.oracle.ledger());
            let wrong = protected.and_then(|protected| protected.check(self.oracle.ledger()));
            self.record_violation(wrong);
            self.check_applied(&request, &applied);
        }
    }

    fn check_applied(&mut self, request: &CommandRequest, applied: &AppliedCommand) {
        let now = self.now;
        self.coverage.transition(&request.command, &applied.result);
        if self.trace.keeps_text() {
            self.trace.log(
                now,
                format_args!(
                    "{} {} -> {}{}",
                    applied.seq,
                    crate::coverage::command_name(&request.command),
                    crate::coverage::answer_name(&applied.result),
                    crate::checks::detail(request, applied),
                ),
            );
        }
        let wrong = self
            .checks
            .leases
            .applied(now, request, applied, self.oracle.ledger());
        self.record_violation(wrong);
        let ledger = self.oracle.ledger();
        let wrong = self.checks.commands.applied(ledger, request, applied);
        self.record_violation(wrong);
        let is_calm = self.plan.has_user();
        let wrong = self.checks.incidents.applied(request, applied, is_calm);
        self.record_violation(wrong);
        self.follow_restore(request, applied);
        if let Some(remote) = self.remotes.get(&0).filter(|_| self.plan.has_user()) {
            let outside = Outside {
                ledger: self.oracle.ledger(),
                cloud: &self.cloud,
                remote,
                now,
            };
            let wrong = self.checks.promises.applied(&outside, request, applied);
            self.record_violation(wrong);
        }
        let wrong = self
            .checks
            .steps
            .applied(request, applied, self.oracle.ledger());
        self.record_violation(wrong);
        let wrong = self.checks.submissions.applied(request, applied);
        self.record_violation(wrong);
        let ledger = self.oracle.ledger();
        let wrong = self
            .checks
            .triggers
            .applied(ledger, &self.remotes, request, applied);
        self.record_violation(wrong);
        let wrong = self
            .checks
            .pulls
            .applied(self.oracle.ledger(), request, applied);
        self.record_violation(wrong);
        let (ledger, now_ms) = (self.oracle.ledger(), self.oracle.now_ms);
        let wrong = self
            .checks
            .policies
            .applied(ledger, request, applied, now_ms);
        self.record_violation(wrong);
        let (ledger, coverage) = (self.oracle.ledger(), &mut self.coverage);
        let wrong = (self.checks.sizes).applied(ledger, (request, applied), now_ms, coverage);
        self.record_violation(wrong);
        let ledger = self.oracle.ledger();
        let wrong = self.checks.pushes.applied(ledger, request, applied);
        self.record_violation(wrong);
        let ledger = self.oracle.ledger();
        let wrong = self.checks.migrations.applied(ledger, request, applied);
        self.record_violation(wrong);
        let ledger = self.oracle.ledger();
        self.checks.service.applied(ledger, request, applied);
        self.checks.effects.applied(ledger);
        self.checks.revocations.applied(ledger, &request.command);
        self.checks.releases.applied(ledger, applied);
        if let (Command::Reorganize(change), Ok(CommandReply::Done)) =
            (&request.command, &applied.result)
        {
            self.coverage.fault(match change {
                Reorganization::Rename { .. } => "team renamed",
                Reorganization::Move { key, .. } if key == hosted::REPOSITORY => {
                    "hosted repository moved"
                }
                Reorganization::Move {
                    kind: ScopedKind::Repository,
                    ..
                } => "repository moved",
                Reorganization::Move { .. } => "fleet moved",
            });
        }
        let started = ledger.rollouts().get(&RolloutId(applied.seq));
        if started.is_some_and(Rollout::changes_only_settings) {
            self.coverage.fault("settings rolled out");
        }
        if matches!(
            (&request.command, &applied.result),
            (Command::ExpireLease { .. }, Ok(_))
        ) {
            self.coverage.fault("lease expired");
        }
    }
}
