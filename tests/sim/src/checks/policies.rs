//! No rollout starts with a version that its fleet's policy excludes, without the policy's gates,
//! or before the fleet that precedes it in its pipeline has succeeded.
//!
//! The checker keeps its own account of what clients declared, where versions came from and what
//! each fleet ran. It trusts the ledger only for which version is a fleet's good one, and for the
//! first Repository of an image, which must then stay its home.

use std::collections::BTreeMap;
use std::time::Duration;

use oast_ledger::state::{
    AppliedCommand, Command, CommandReply, CommandRequest, Ledger, Rollout, RolloutControl,
    ScopedKind,
};
use oast_model::fleet::VersionRef;
use oast_model::ids::{RolloutId, RunId};
use oast_model::names::{FleetName, ImageName, RepositoryName};
use oast_model::pipeline::{ApprovalTime, RolloutGate};
use oast_model::principal::TeamRole;
use oast_model::resource::{FleetPolicy, Resource};
use oast_model::task::RunOrigin;

use super::Wrong;
use crate::recipe::{Recipe, name};

/// Declared policies, and the facts that they refer to.
#[derive(Clone, Debug, Default)]
pub struct Policies {
    declared: BTreeMap<FleetName, FleetPolicy>,
    /// The Repository and branch of each run; None for an upload.
    branches: BTreeMap<RunId, Option<(RepositoryName, String)>>,
    /// The home of each image.
    homes: BTreeMap<ImageName, RepositoryName>,
    /// Each fleet's good versions with the time at which they became so, oldest first.
    good: BTreeMap<FleetName, Vec<(VersionRef, u64)>>,
}

impl Policies {
    /// Observes a command as its client sent it; `ledger` is the resulting state.
    pub fn applied(
        &mut self,
        ledger: &Ledger,
        request: &CommandRequest,
        applied: &AppliedCommand,
        now_ms: u64,
    ) -> Wrong {
        self.record(ledger, request, applied, now_ms);
        if let Some(problem) = self.record_homes(ledger) {
            return Some(problem);
        }
        if let (Command::BeginBatch(begin), Ok(_)) = (&request.command, &applied.result) {
            return check_approved(ledger.rollouts().get(&begin.rollout?)?);
        }
        let rollout = ledger.rollouts().get(&RolloutId(applied.seq))?;
        let is_overridden = request.principal.role == TeamRole::Admin
            && matches!(&request.command, Command::BeginRollout { by_hand, .. } if by_hand.override_reason.is_some());
        let is_return =
            rollout.run.is_none() && self.time_on(&rollout.fleet, &rollout.to, now_ms).is_some();
        let problem = self.check_order(ledger, rollout, now_ms).or_else(|| {
            let policy = self.declared.get(&rollout.fleet);
            let policy = policy.filter(|_| !is_overridden && !is_return)?;
            self.check_policy(ledger, rollout, policy, now_ms)
        })?;
        let (id, to, fleet) = (rollout.id, &rollout.to, &rollout.fleet);
        Some(format!("{id} of {to} started on {fleet} {problem}"))
    }

    fn record(
        &mut self,
        ledger: &Ledger,
        request: &CommandRequest,
        applied: &AppliedCommand,
        now_ms: u64,
    ) {
        for run in applied
            .touched
            .runs
            .iter()
            .filter_map(|id| ledger.runs().get(id))
        {
            self.branches
                .entry(run.id)
                .or_insert_with(|| match &run.origin {
                    RunOrigin::Git { branch, .. } => {
                        Some((run.repository.clone()?, branch.clone()))
                    }
                    RunOrigin::Upload { .. } => None,
                });
        }
        for key in &applied.touched.fleets {
            let Some(fleet) = ledger.fleets().get(key) else {
                self.declared.remove(key);
                self.good.remove(key);
                continue;
            };
            let history = self.good.entry(key.clone()).or_default();
            if fleet.good.as_ref() != history.last().map(|(version, _)| version) {
                history.extend(fleet.good.clone().map(|version| (version, now_ms)));
            }
            // A repeated request gets its first reply, but touches no fleet.
            if let Command::ApplyResource { resource, .. } = &request.command
                && let Resource::Fleet(spec) = &**resource
                && applied.result == Ok(CommandReply::Revision(fleet.revision))
            {
                self.declared.remove(key);
                let policy = spec.rollout.as_deref().cloned();
                self.declared
                    .extend(policy.map(|policy| (key.clone(), policy)));
            }
        }
    }

    /// Checks that no image has left a home that still exists.
    fn record_homes(&mut self, ledger: &Ledger) -> Wrong {
        self.homes
            .retain(|image, _| ledger.images().contains(image));
        for (image, record) in ledger.images().iter() {
            let home = record.home.as_ref();
            let Some(home) = home.filter(|home| self.homes.get(image) != Some(*home)) else {
                continue;
            };
            if let Some(before) = self.homes.insert(image.clone(), home.clone())
                && ledger.owner_of(ScopedKind::Repository, before.as_str()) == Some(&record.team)
            {
                return Some(format!("{home} took image {image} from {before}"));
            }
        }
        None
    }

    /// The longest period for which a version was a fleet's good one.
    fn time_on(&self, fleet: &FleetName, version: &VersionRef, now_ms: u64) -> Option<Duration> {
        let history = self.good.get(fleet)?;
        let ends = history.iter().skip(1).map(|(_, since)| *since);
        let periods = history.iter().zip(ends.chain([now_ms]));
        let own = periods.filter(|((good, _), _)| good == version);
        let longest = own.map(|((_, since), until)| until - since).max();
        longest.map(Duration::from_millis)
    }

    fn check_order(&self, ledger: &Ledger, rollout: &Rollout, now_ms: u64) -> Wrong {
        let run = ledger.runs().get(&rollout.run?)?;
        if Recipe::of(&run.origin, &run.inputs).is_parallel() {
            return None;
        }
        let fleets = run.pipeline.as_ref()?.rollout.iter().map(|one| &one.fleet);
        let mut earlier = fleets.take_while(|fleet| **fleet != rollout.fleet);
        let open = earlier.find(|fleet| self.time_on(fleet, &rollout.to, now_ms).is_none())?;
        Some(format!("before it had succeeded on {open}"))
    }

    fn check_policy(
        &self,
        ledger: &Ledger,
        rollout: &Rollout,
        policy: &FleetPolicy,
        now_ms: u64,
    ) -> Wrong {
        let is_irreversible = rollout.hooks.list.iter().any(|hook| hook.is_irreversible);
        let is_advanced = |gate: &RolloutGate| {
            let mut early = gate.clone();
            if let RolloutGate::Approval(approval) = &mut early {
                approval.when = ApprovalTime::Before;
            }
            is_irreversible && rollout.gates.contains(&early)
        };
        if let Some(gate) = policy
            .gates
            .iter()
            .find(|gate| !rollout.gates.contains(gate) && !is_advanced(gate))
        {
            return Some(format!("without the {} gate of its policy", gate.as_str()));
        }
        if (&rollout.strategy, rollout.on_failure) != (&policy.strategy, policy.on_failure) {
            return Some("with other settings than its policy's".to_owned());
        }
        let branch = self
            .branches
            .get(&ledger.versions().get(&rollout.to)?.run)?;
        let sources = policy.sources.as_ref();
        // The simulated policies name branches without wildcards.
        let is_accepted = match branch {
            None => policy.after.is_none() && sources.is_none_or(|sources| sources.uploads),
            Some((repository, branch)) => sources.is_none_or(|sources| {
                let home = self.homes.get(&rollout.to.image).map(RepositoryName::bare);
                let is_listed = match sources.repositories.as_slice() {
                    [] => home == Some(repository.bare()),
                    listed => listed.contains(&repository.bare()),
                };
                is_listed && sources.branches.contains(branch)
            }),
        };
        if !is_accepted {
            return Some(match branch {
                Some((repository, branch)) => {
                    format!("although it comes from {branch} of {repository}")
                }
                None => "although it comes from an upload".to_owned(),
            });
        }
        let after = policy.after.as_ref()?;
        let on: FleetName =
            name(&ledger.key_for(ScopedKind::Fleet, &rollout.team, after.fleet.as_str()));
        if ledger.fleets().get(&on)?.barred.contains(&rollout.to) {
            return Some(format!("although {on} rejected it"));
        }
        let ran = self.time_on(&on, &rollout.to, now_ms);
        let is_proven = ran.is_some_and(|ran| ran >= after.duration.duration());
        (!is_proven).then(|| format!("before it had run on {on} for {}", after.duration))
    }
}

/// Checks a rollout that has started a batch.
fn check_approved(rollout: &Rollout) -> Wrong {
    let is_early = |gate: &RolloutGate| matches!(gate, RolloutGate::Approval(approval) if approval.when == ApprovalTime::Before);
    let mut said = rollout.said.iter();
    let is_approved = said.any(|said| said.what == RolloutControl::Approve);
    let is_first = rollout.batches.len() == 1 && rollout.wanted() == Some(&rollout.to);
    let is_forward = !rollout.back && rollout.from.as_ref() != Some(&rollout.to);
    (is_first && is_forward && rollout.gates.iter().any(is_early) && !is_approved)
        .then(|| format!("{} changed instances before its approval", rollout.id))
}
