//! The promises of `docs/reference/rollouts.md`, judged by what the instances answer.
//!
//! The ledger says only which rollouts exist and how they ended. What ran, what failed, and who wrote
//! which commit come from the cloud and the remote. The budget of a batch is checked in `service`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use oast_ledger::state::{
    AppliedCommand, BatchPhase, Command, CommandReply, CommandRequest, Ledger, Rollout,
    RolloutControl, RolloutPhase,
};
use oast_model::fleet::VersionRef;
use oast_model::fleet::instances::has_set_of;
use oast_model::ids::RolloutId;
use oast_model::names::{FleetName, InstanceName};
use oast_model::pipeline::RolloutGate;

use super::Wrong;
use crate::cloud::{Cloud, Content};
use crate::queue::{MS, Micros};
use crate::remote::Remote;

/// The time in which the leader must notice a failure, not counting stalls that the simulation injects.
const REACTION: Micros = 1_500 * MS;

/// The world after a command.
#[derive(Debug)]
pub struct Outside<'a> {
    pub ledger: &'a Ledger,
    pub cloud: &'a Cloud,
    pub remote: &'a Remote,
    pub now: Micros,
}

impl Outside<'_> {
    fn serving(&self, fleet: &FleetName) -> Vec<Content> {
        let all = self.cloud.observe(fleet, self.now).into_iter();
        all.filter(|seen| seen.serves())
            .filter_map(|seen| self.cloud.content(fleet, &seen.name))
            .collect()
    }

    /// The position of a version's commit.
    fn place(&self, version: &VersionRef) -> Option<usize> {
        self.remote
            .place(self.ledger.versions().get(version)?.commit.as_ref()?)
    }
}

/// What customers have seen.
#[derive(Clone, Debug, Default)]
pub struct Promises {
    /// The etag of each instance that served at the last visit.
    serving: BTreeMap<(FleetName, InstanceName), u64>,
    /// Each open rollout after its last change.
    open: BTreeMap<RolloutId, Rollout>,
    /// When an instance that a rollout had put into service first failed.
    failed_at: BTreeMap<RolloutId, Micros>,
    /// When the simulation held back a decision about each fleet.
    stalls: Vec<(FleetName, Range<Micros>)>,
    /// What each fleet ran after each of its successful rollouts.
    ran: BTreeMap<FleetName, Vec<Content>>,
    /// The versions that a user has rolled back on the first fleet.
    rejected: BTreeSet<VersionRef>,
    /// `ran` in the restored state, which an operator may enforce.
    ran_at_backup: BTreeMap<FleetName, Vec<Content>>,
    /// No member runs, so none can react.
    pub is_farm_lost: bool,
}

fn is_advancing(rollout: &Rollout) -> bool {
    !matches!(
        rollout.phase,
        RolloutPhase::Paused | RolloutPhase::RollingBack
    )
}

fn is_first_fleet(rollout: &Rollout) -> bool {
    rollout.fleet.as_str() == "web"
}

impl Promises {
    /// Notes that the simulation holds back a decision about a fleet.
    pub fn record_stall(&mut self, fleet: FleetName, time: Range<Micros>) {
        self.stalls.push((fleet, time));
    }

    /// Follows a restore of the state that `saved` had seen. Rejections after it are lost with the log.
    pub fn rewind(&mut self, saved: Promises) {
        self.open = saved.open;
        self.rejected = saved.rejected;
        self.ran_at_backup = saved.ran;
        self.failed_at.clear();
        self.is_farm_lost = false;
    }

    /// The operator has made the restored state of a fleet its stable one, or found it running.
    pub fn accept_backup(&mut self, fleet: &FleetName) {
        let ran = self.ran_at_backup.remove(fleet).unwrap_or_default();
        self.ran.insert(fleet.clone(), ran);
    }

    /// How much of this time a fleet's decisions were held back.
    fn stalled_time(&self, fleet: &FleetName, time: &Range<Micros>) -> Micros {
        let own = self.stalls.iter().filter(|(name, _)| name == fleet);
        own.map(|(_, stall)| {
            stall
                .end
                .min(time.end)
                .saturating_sub(stall.start.max(time.start))
        })
        .sum()
    }

    /// Asks every instance.
    pub fn visit(&mut self, ledger: &Ledger, cloud: &Cloud, now: Micros) -> Wrong {
        let before = std::mem::take(&mut self.serving);
        for (fleet, record) in ledger.fleets().iter() {
            let active = record.active.filter(|_| !record.awaits_decision());
            let rollout = active.and_then(|id| ledger.rollouts().get(&id));
            for seen in cloud.observe(fleet, now) {
                let key = (fleet.clone(), seen.name.clone());
                let has_served = before.get(&key) == Some(&seen.etag);
                if seen.serves() {
                    self.serving.insert(key, seen.etag);
                } else if has_served && !seen.is_worn {
                    return Some(format!(
                        "promise 1: {fleet}/{} left service without being replaced",
                        seen.name
                    ));
                }
                let Some(rollout) = rollout.filter(|open| {
                    open.run.is_some() && is_advancing(open) && open.to == seen.version
                }) else {
                    continue;
                };
                // A batch that a worker still holds is judged when it reports.
                let is_held = rollout.open_batch().is_some_and(|batch| {
                    batch.soak_start().is_none() && batch.instances.contains(&seen.name)
                });
                let is_skipped = rollout.said.iter().any(|said| {
                    matches!(
                        said.what,
                        RolloutControl::Promote
                            | RolloutControl::PromoteAll
                            | RolloutControl::Resume
                    )
                });
                let has_gate = !is_skipped
                    && rollout
                        .gates
                        .iter()
                        .any(|gate| matches!(gate, RolloutGate::Http(_)));
                let is_declared = has_set_of(&record.spec, &seen.name);
                let is_updated = rollout
                    .batches
                    .iter()
                    .rfind(|batch| batch.instances.contains(&seen.name))
                    .is_some_and(|batch| !matches!(batch.phase, BatchPhase::Failed { .. }));
                if has_served
                    && is_updated
                    && is_declared
                    && !is_held
                    && (!seen.healthy || (has_gate && !seen.gate_open))
                {
                    self.failed_at.entry(rollout.id).or_insert(now);
                }
            }
        }
        let is_timed = !cloud.is_cured && !self.is_farm_lost;
        self.failed_at
            .retain(|id, _| is_timed && ledger.rollouts().get(id).is_some_and(is_advancing));
        let (id, _) = self.failed_at.iter().find(|(id, at)| {
            let fleet = &ledger.rollouts().get(*id).expect("retained above").fleet;
            now > **at + REACTION + self.stalled_time(fleet, &(**at..now))
        })?;
        Some(format!(
            "promise 3: {id} goes on, although an instance that it updated has failed"
        ))
    }

    /// Observes an applied command.
    pub fn applied(
        &mut self,
        outside: &Outside<'_>,
        request: &CommandRequest,
        applied: &AppliedCommand,
    ) -> Wrong {
        let mut wrong = None;
        for id in &applied.touched.rollouts {
            let found = match (self.open.remove(id), outside.ledger.rollouts().get(id)) {
                (Some(ended), None) => self.check_end(outside, &ended, &request.command),
                (_, Some(rollout)) => {
                    self.open.insert(*id, rollout.clone());
                    self.check_step(outside, rollout, request, applied)
                }
                (None, None) => None,
            };
            wrong = wrong.or(found);
        }
        wrong
    }

    fn check_step(
        &mut self,
        outside: &Outside<'_>,
        rollout: &Rollout,
        request: &CommandRequest,
        applied: &AppliedCommand,
    ) -> Wrong {
        let (id, to) = (rollout.id, &rollout.to);
        if is_first_fleet(rollout) {
            self.rejected.remove(to);
        }
        if !is_advancing(rollout) {
            self.failed_at.remove(&id);
        }
        let needs_approval = rollout
            .gates
            .iter()
            .any(|gate| matches!(gate, RolloutGate::Approval(_)));
        let is_approved = rollout
            .said
            .iter()
            .any(|said| said.what == RolloutControl::Approve);
        if needs_approval && !is_approved && rollout.hooks.irreversible.is_some() {
            return Some(format!(
                "promise 6: an irreversible hook of {id} ran before its approval"
            ));
        }
        let (running, ..) = self.ran.get(&rollout.fleet)?.last()?;
        let (old, new) = (outside.place(running)?, outside.place(to)?);
        match (&request.command, &applied.result) {
            (Command::BeginBatch(begin), Ok(_))
                if begin.rollout.is_some() && rollout.run.is_some() && is_advancing(rollout) =>
            {
                if self.rejected.contains(to) && running != to {
                    return Some(format!(
                        "promise 4: {id} spreads {to}, which the first fleet rolled back"
                    ));
                }
                (new < old)
                    .then(|| format!("promise 5: {id} replaces commit {old} with {new} unasked"))
            }
            (
                Command::SteerRollout {
                    what: RolloutControl::Approve,
                    ..
                },
                Ok(CommandReply::Done),
            ) => {
                let own = (old + 1..=new)
                    .find(|place| Remote::author(*place) == request.principal.name)?;
                Some(format!(
                    "promise 6: the author of commit {own} approved {id}"
                ))
            }
            _ => None,
        }
    }

    fn check_end(&mut self, outside: &Outside<'_>, rollout: &Rollout, command: &Command) -> Wrong {
        if !matches!(command, Command::ConcludeRollout { .. }) || rollout.is_restart() {
            return None;
        }
        let (id, serving) = (rollout.id, outside.serving(&rollout.fleet));
        let ran = self.ran.entry(rollout.fleet.clone()).or_default();
        if rollout.phase == RolloutPhase::RollingBack {
            let other = serving.iter().find(|content| ran.last() != Some(content))?;
            return Some(format!(
                "promise 2: after {id} was rolled back, {other:?} serves instead of {:?}",
                ran.last()
            ));
        }
        if let Some(other) = serving
            .iter()
            .find(|content| content.0 != rollout.to || **content != serving[0])
        {
            return Some(format!(
                "promise 7: {id} of {} succeeded, but {other:?} serves",
                rollout.to
            ));
        }
        // Late versions may all have failed in the last moment.
        let all = outside
            .cloud
            .observe(&rollout.fleet, outside.now)
            .into_iter();
        let worn = all
            .filter(|seen| seen.version == rollout.to && !seen.draining)
            .filter_map(|seen| outside.cloud.content(&rollout.fleet, &seen.name));
        let content = serving.into_iter().chain(worn).next()?;
        let is_new = !ran.contains(&content);
        if rollout.rollback && rollout.changes_version() && is_first_fleet(rollout) {
            let last_time = ran.iter().rposition(|content| content.0 == rollout.to);
            let passed_over = last_time.map_or(&[][..], |place| &ran[place + 1..]);
            self.rejected.extend(
                passed_over
                    .iter()
                    .map(|content| content.0.clone())
                    .chain(rollout.from.clone()),
            );
        }
        ran.push(content);
        (rollout.settings.is_restored && is_new).then(|| {
            format!(
                "promise 2: the rollback {id} brought {:?}, which never ran",
                ran.last()
            )
        })
    }
}
