//! The farm is saved, works on, loses all its members and is restored. The cloud, the workers, the
//! Git remote and the user live through it.

use oast_coordinator::operations::restore::new_log_start;
use oast_ledger::state::{
    AppliedCommand, Command, CommandReply, CommandRequest, FleetRecord, RestoreDecision,
};
use oast_model::fleet::ProviderInventory;
use oast_model::names::FleetName;
use oast_model::principal::{Principal, TeamRole};
use oast_model::time::Timestamp;
use oast_replication::store::state::{AppliedMark, StateStore as _};

use crate::checks::Checks;
use crate::checks::restores::FleetVerdict;
use crate::disk::Crash;
use crate::event::Event;
use crate::member::{Input, Node, SavedHistory, Waiter};
use crate::queue::{MS, SECOND};
use crate::world::World;
use crate::world::oracle::Oracle;

/// What a backup holds, with the simulation's own account of that moment.
#[derive(Debug)]
pub struct SimBackup {
    mark: AppliedMark,
    history: SavedHistory,
    oracle: Oracle,
    checks: Checks,
}

/// What happens next.
#[derive(Debug)]
pub enum RestoreStep {
    Save,
    Lose(Box<SimBackup>),
    Restore(Box<SimBackup>),
    Decide,
}

impl World {
    /// Schedules the next step within these seconds.
    pub(super) fn schedule_restore_step(&mut self, least: u64, most: u64) {
        let pause = self.dice.range(least * SECOND, most * SECOND);
        self.queue.put(self.now + pause, Event::Restore);
    }

    pub(super) fn on_restore_step(&mut self) {
        match std::mem::replace(&mut self.restore, RestoreStep::Decide) {
            RestoreStep::Save => match self.save_backup() {
                Some(backup) => {
                    self.restore = RestoreStep::Lose(Box::new(backup));
                    self.schedule_restore_step(0, 25);
                }
                None => {
                    self.restore = RestoreStep::Save;
                    self.queue.put(self.now + 10 * MS, Event::Restore);
                }
            },
            RestoreStep::Lose(backup) => {
                for id in self.present() {
                    self.crash(id, Crash::PowerLost);
                }
                self.checks.promises.is_farm_lost = true;
                self.restore = RestoreStep::Restore(backup);
                // Longer than a lease, and than any message of the lost farm is delayed.
                self.schedule_restore_step(9, 12);
            }
            RestoreStep::Restore(backup) => {
                self.restore_backup(*backup);
                self.schedule_restore_step(2, 10);
            }
            RestoreStep::Decide if self.oracle.ledger().awaits_decision() => {
                self.decide_after_restore();
                self.schedule_restore_step(1, 3);
            }
            RestoreStep::Decide => {}
        }
    }

    fn leading_node(&self) -> Option<&Node> {
        self.members[self.leader()? as usize - 1].node.as_deref()
    }

    /// The leader's state, unless another member has applied more.
    fn save_backup(&self) -> Option<SimBackup> {
        let state = self.leading_node()?.replica.state();
        (state.mark().position.index == self.oracle.index()).then_some(())?;
        Some(SimBackup {
            mark: state.mark(),
            history: SavedHistory {
                tail: state.history(),
                records: state.history_reader().read(1, usize::MAX).ok()?,
            },
            oracle: self.oracle.with_ledger(self.oracle.ledger()),
            checks: self.checks.of_log(),
        })
    }

    fn restore_backup(&mut self, backup: SimBackup) {
        self.coverage.fault("backup restored");
        let (mut ledger, now) = (backup.oracle.ledger().clone(), self.now);
        self.trace
            .log(now, format_args!("restored to {}", ledger.seq()));
        let epoch = ledger.seq().next_epoch(self.member(1).wall(now));
        ledger.begin_epoch(epoch, Timestamp::from_millis(backup.mark.now_ms));
        let mark = AppliedMark {
            position: new_log_start(backup.mark.position, epoch),
            ..backup.mark
        };
        self.oracle = backup.oracle.with_ledger(&ledger);
        let view = self.oracle.restart_at(mark);
        self.checks.rewind(backup.checks);
        self.checks.restores.begin(&ledger);
        for id in self.present() {
            self.member(id).restore(&view, mark, &backup.history);
            self.start_member(id);
        }
    }

    /// Decides for one fleet or for the farm, with the leader's observations as `Fleets.Reconcile` does.
    fn decide_after_restore(&mut self) {
        let fleets: Vec<FleetName> = self.oracle.ledger().fleets().keys().cloned().collect();
        let fleet = self.dice.pick(&fleets).clone();
        let fleet = self.dice.chance(400).then_some(fleet);
        let enforces = self.dice.chance(300);
        let Some(node) = self.leading_node() else {
            return;
        };
        let sizes = |fleet: &FleetRecord| {
            let seen = node.reconciler.term_state().observation(&fleet.spec.name);
            Some((fleet.spec.name.clone(), fleet.compare_instances(seen).ok()?))
        };
        let open = node.view.fleets_to_decide(fleet.as_ref(), enforces);
        let mut lost = ProviderInventory::default();
        for (id, instance) in &self.temporary {
            lost.executions
                .entry(instance.purpose.0.clone())
                .or_default()
                .insert(*id);
        }
        let request = CommandRequest {
            principal: Principal::user("operator".to_owned(), TeamRole::Admin, None),
            request_id: None,
            command: Command::DecideRestore(RestoreDecision {
                matching: open.into_iter().filter_map(sizes).collect(),
                fleet,
                enforces,
                lost,
                unlisted: Vec::new(),
            }),
        };
        self.input(node.id, Input::Propose(Box::new((Waiter::Nobody, request))));
    }

    /// Passes an applied command to the checker of restores.
    pub(super) fn follow_restore(&mut self, request: &CommandRequest, applied: &AppliedCommand) {
        if !self.plan.restores() {
            return;
        }
        let ledger = self.oracle.ledger();
        match (&request.command, &applied.result) {
            (Command::DecideRestore(decision), Ok(CommandReply::Done)) => {
                for (fleet, verdict) in self.checks.restores.decide(decision, ledger) {
                    self.coverage.fault(match verdict {
                        FleetVerdict::Matched => "restored fleet matched",
                        FleetVerdict::Kept => "restored fleet kept",
                        FleetVerdict::Enforced => "restored fleet enforced",
                    });
                    if verdict != FleetVerdict::Kept {
                        self.checks.promises.accept_backup(&fleet);
                    }
                }
            }
            (Command::ConcludeRollout { .. }, Ok(_)) => {
                let is_managed = |name: &&FleetName| {
                    let fleet = ledger.fleets().get(*name);
                    fleet.is_some_and(|fleet| fleet.restore.is_none())
                };
                for fleet in applied.touched.fleets.iter().filter(is_managed) {
                    self.checks.restores.end_kept_state(fleet);
                }
            }
            (Command::BeginBatch(begin), Ok(_)) => {
                let wrong = self.checks.restores.check_batch(ledger, &begin.fleet);
                self.record_violation(wrong);
            }
            _ => {}
        }
        let wrong = self.checks.restores.check_versions(self.oracle.ledger());
        self.record_violation(wrong);
    }
}
