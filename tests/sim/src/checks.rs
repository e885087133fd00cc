//! The invariants, one per file and separate from the code that generates the workload.
//!
//! A checker observes events and reports any violation.

pub mod boundary;
pub mod commands;
pub mod digests;
pub mod effects;
pub mod expiry;
pub mod hosted;
pub mod incidents;
pub mod leaders;
pub mod leases;
pub mod outbox;
pub mod policies;
pub mod promises;
pub mod pull_requests;
pub mod quotas;
pub mod regions;
pub mod registers;
pub mod releases;
pub mod replicas;
pub mod restores;
pub mod revoked;
pub mod service;
pub mod sharing;
pub mod sizes;
pub mod steps;
pub mod submissions;
pub mod triggers;
pub mod votes;

use oast_ledger::state::{AppliedCommand, Command, CommandReply, CommandRequest};
use oast_model::task::TaskReport;

/// A violation, described in one sentence.
pub type Wrong = Option<String>;

/// All checkers.
#[derive(Debug, Default)]
pub struct Checks {
    /// No secret crosses to another team.
    pub boundary: boundary::Boundary,
    /// A team gets only the images that are shared with it.
    pub grants: sharing::Grants,
    /// A command starts at most once.
    pub commands: commands::Commands,
    /// Instances that an expiry cannot know of.
    pub late: expiry::LateInstances,
    /// One leader per term.
    pub leaders: leaders::Leaders,
    /// One vote per member and term.
    pub votes: votes::Votes,
    /// Equal states at equal positions.
    pub digests: digests::Digests,
    /// At most one live token per task.
    pub leases: leases::Leases,
    /// Nothing finished is done again.
    pub steps: steps::Steps,
    /// Rollouts keep their order and their fleets' policies.
    pub policies: policies::Policies,
    /// Pull requests publish nothing, and forks wait for permission.
    pub pulls: pull_requests::PullRequests,
    /// No team exceeds its quota.
    pub quotas: quotas::Quotas,
    /// Changes in the cloud are correctly ordered.
    pub effects: effects::Effects,
    /// Enough instances are in service.
    pub service: service::Service,
    /// Autoscaled fleets have the right size.
    pub sizes: sizes::Sizes,
    /// Acknowledged runs exist, once.
    pub submissions: submissions::Submissions,
    /// Branches and calendars follow their remotes.
    pub triggers: triggers::Triggers,
    /// Only small batches start before a full replica exists.
    pub replicas: replicas::Replicas,
    /// A revision has one content, and its secrets stay in its fleet.
    pub releases: releases::Releases,
    /// Statuses end right, and no notification is lost.
    pub outbox: outbox::Destinations,
    /// No acknowledged push is lost.
    pub pushes: hosted::HostedPushes,
    /// A migration skips no phase.
    pub migrations: hosted::MigrationPhases,
    /// Nothing uses a revoked layer.
    pub revocations: revoked::Revocations,
    /// Registers are linearizable.
    pub registers: registers::Registers,
    /// Rollouts keep their promises, whatever the user does.
    pub promises: promises::Promises,
    /// A restored farm changes nothing before the decision, and issues no number again.
    pub restores: restores::Restores,
    /// No alarm is false.
    pub incidents: incidents::Incidents,
}

impl Checks {
    /// A copy of the checkers that follow the log, for a backup. The others follow the world.
    pub fn of_log(&self) -> Checks {
        Checks {
            commands: self.commands.clone(),
            leases: self.leases.clone(),
            policies: self.policies.clone(),
            promises: self.promises.clone(),
            pulls: self.pulls.clone(),
            quotas: self.quotas.clone(),
            steps: self.steps.clone(),
            submissions: self.submissions.clone(),
            triggers: self.triggers.clone(),
            ..Checks::default()
        }
    }

    /// Returns the checkers that follow the log to a copy from [`Checks::of_log`].
    pub fn rewind(&mut self, saved: Checks) {
        self.commands = saved.commands;
        self.digests = saved.digests;
        self.leases = saved.leases;
        self.policies = saved.policies;
        self.promises.rewind(saved.promises);
        self.pulls = saved.pulls;
        self.quotas = saved.quotas;
        self.steps = saved.steps;
        self.submissions = saved.submissions;
        self.triggers = saved.triggers;
    }
}

/// More about a command, for the trace.
pub fn detail(request: &CommandRequest, applied: &AppliedCommand) -> String {
    let what = match &request.command {
        Command::GrantLease { task, worker, .. } => format!("{task} to {worker}"),
        Command::ExpireLease { token, .. } => format!("{token}"),
        Command::BeginIncarnation {
            worker,
            incarnation,
        } => format!("{worker} {incarnation}"),
        Command::Report { token, report } => match &**report {
            TaskReport::StepAbandoned { step } => format!("{token} abandons step {step}"),
            TaskReport::StepStarted { step } => format!("{token} begins step {step}"),
            TaskReport::StepFinished { step, .. } => format!("{token} has done step {step}"),
            TaskReport::ImagesResolved(pins) => format!("{token} pins {} images", pins.len()),
            TaskReport::Finished(outcome) => {
                let text = format!("{outcome:?}");
                let word = text.split(['(', ' ']).next().unwrap_or_default();
                format!("{token} {word}")
            }
        },
        Command::BeginBatch(begin) => format!(
            "{} generation {} {:?} {:?}",
            begin.fleet, begin.generation, begin.instances, begin.action
        ),
        Command::JudgeBatch {
            rollout,
            batch,
            open,
            reason,
            ..
        } => format!("{rollout} batch {batch} open {open}: {reason}"),
        Command::ConcludeRollout { rollout, .. } | Command::AbortRollout { rollout, .. } => {
            rollout.to_string()
        }
        Command::SubmitRun(submit) => submit.cause.clone(),
        Command::StartRun { submit, worker, .. } => format!("{} to {worker}", submit.cause),
        Command::ScaleFleet(order) => format!("{} {:?}", order.fleet, order.sets),
        Command::StartCommand { fleet, start } => format!("{fleet} {start:?}"),
        Command::CancelRun { run, .. } => run.to_string(),
        Command::Reorganize(change) => format!("{change:?}"),
        Command::DecideRestore(decision) => format!("{decision:?}"),
        Command::RevokeLayer { layer, .. } => layer.short(),
        _ => String::new(),
    };
    let answer = match &applied.result {
        Ok(CommandReply::Run(run)) => format!(" = {run}"),
        Ok(CommandReply::Lease(token)) => format!(" = {token}"),
        Ok(CommandReply::Task(task)) => format!(" = {task}"),
        Ok(_) => String::new(),
        Err(rejected) => format!(": {rejected}"),
    };
    format!(" {what}{answer}")
}
