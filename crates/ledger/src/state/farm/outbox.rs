//! The outbox: the statuses and notifications that the farm still has to deliver.
//!
//! ```text
//! a command changes a run, rollout or resource --> entry (newest message of its subject)
//! the leader delivers it --RecordDeliveries--> the entry is settled, and later expires
//! ```
//!
//! An entry is written by the command that causes it, so no crash can come between an event and its
//! entry. Entries hold facts; [`crate::delivery`] words and schedules them. A farm without `statuses`
//! and `notifications` stores nothing here. See
//! `docs/design/integrations.md#statuses-and-notifications`.

mod failures;
mod message;
mod notices;
mod rename;
mod results;
mod statuses;

use std::collections::{BTreeMap, BTreeSet};

use oast_model::feature::Feature;
use oast_model::ids::{RolloutId, RunId, Seq};
use oast_model::names::{FleetName, RepositoryName, SecretName, TeamName};
use oast_model::resource::{GitHostKind, NotificationRule, RepositorySpec};
use oast_model::time::Timestamp;
use serde::{Deserialize, Serialize};

use crate::state::version::is_default;
use crate::state::{ApplyContext, Ledger, Rollout, RunRecord};
use crate::table::RecordTable;
pub use message::{
    IncidentNotice, OutboxMessage, ReportedRollout, ReportedRun, ReportedState, RolloutStanding,
    TeamNotice,
};
pub(crate) use notices::TopicState;
pub(crate) use results::record_deliveries;
pub use results::{
    DELIVERIES_MAX, DeliveryFailure, DeliveryOutcome, DeliveryProblem, DeliveryResult,
    NOTICE_BURST, REPEAT_AFTER,
};

/// Where messages go. Each destination fails and recovers by itself.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OutboxDestination {
    /// The commit statuses of a repository.
    Statuses(RepositoryName),
    /// Its checks on GitHub.
    Checks(RepositoryName),
    /// Its deployments on GitHub.
    Deployments(RepositoryName),
    /// A notification rule.
    Rule {
        /// The rule's team.
        team: TeamName,
        /// The rule's name.
        name: String,
    },
}

impl OutboxDestination {
    /// Its repository, unless it is a rule.
    pub const fn repository(&self) -> Option<&RepositoryName> {
        match self {
            Self::Statuses(name) | Self::Checks(name) | Self::Deployments(name) => Some(name),
            Self::Rule { .. } => None,
        }
    }

    /// The name of its kind in messages and metrics.
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::Statuses(_) => "statuses",
            Self::Checks(_) => "checks",
            Self::Deployments(_) => "deployments",
            Self::Rule { .. } => "notifications",
        }
    }
}

/// What a notification is about.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NoticeTopic {
    /// A rollout's wait for approval. Each rollout has its own topic, so that none is held back.
    Approval(RolloutId),
    /// The pauses of a fleet's rollouts.
    Pause(FleetName),
    /// The rollbacks of a fleet.
    Rollback(FleetName),
    /// The revocation of the version that a fleet runs.
    Revocation(FleetName),
    /// The result of a repository's default branch.
    Branch(RepositoryName),
    /// Whether a repository can be reached.
    Connection(RepositoryName),
    /// Whether a fleet works. Its messages have the next topic.
    Health(FleetName),
    /// What one command found about this fleet and others. Each has its own topic, so that none is
    /// held back or replaced.
    Incident(FleetName, Seq),
    /// The result of a fleet's job.
    Job(FleetName, String),
}

/// What a message is about. A newer message replaces an older one of the same subject.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OutboxSubject {
    /// One status of a commit.
    Commit {
        /// Full commit id.
        commit: String,
        /// The status's name.
        context: String,
        /// The pull request, on a host that shows statuses on those. Since cluster version 5.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pull_request: Option<u64>,
    },
    /// The deployment of a rollout.
    Rollout(RolloutId),
    /// A topic of notifications.
    Topic(NoticeTopic),
}

/// The key of an entry.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct OutboxKey {
    /// Where it goes.
    pub destination: OutboxDestination,
    /// What it is about.
    pub subject: OutboxSubject,
}

/// The newest message of one subject for one destination.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutboxEntry {
    /// The message.
    pub message: OutboxMessage,
    /// The command that wrote the message. The result of an older revision settles nothing.
    pub revision: Seq,
    /// The command that created the entry.
    pub created: Seq,
    /// When the message was written.
    pub changed_at: Timestamp,
    /// The message has been neither delivered nor rejected.
    pub is_waiting: bool,
    /// The earliest time of its delivery.
    #[serde(default, skip_serializing_if = "is_default")]
    pub not_before: Timestamp,
    /// Failed attempts since the last delivery.
    #[serde(default, skip_serializing_if = "is_default")]
    pub failures: u32,
    /// The destination shows work in progress, so it must get a result.
    #[serde(default, skip_serializing_if = "is_default")]
    pub shows_progress: bool,
    /// How many undelivered notifications this one has replaced.
    #[serde(default, skip_serializing_if = "is_default")]
    pub replaced: u32,
    /// The times of a topic's last [`NOTICE_BURST`] deliveries, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub recent: Vec<Timestamp>,
    /// The open runs that share a commit's status.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub open_runs: BTreeSet<RunId>,
    /// The finished run that the status shows unless a newer one is open.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub finished: Option<Box<ReportedRun>>,
}

/// The delivery state of a destination that has had an entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DestinationRecord {
    /// Why the last delivery failed, until one succeeds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<DeliveryProblem>,
    /// The earliest time of the next attempt.
    #[serde(default, skip_serializing_if = "is_default")]
    pub not_before: Timestamp,
    /// The requests of the last hour by the end of their minute, so that a new leader keeps the rate
    /// limits.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub requests: BTreeMap<Timestamp, u32>,
}

/// What a destination's resource says about it.
#[derive(Clone, Copy, Debug)]
pub enum DestinationSpec<'a> {
    /// A repository with `statuses`.
    Repository(&'a RepositorySpec),
    /// A rule of this team.
    Rule(&'a TeamName, &'a NotificationRule),
}

impl<'a> DestinationSpec<'a> {
    /// The owning team.
    pub const fn team(self) -> &'a TeamName {
        match self {
            Self::Repository(spec) => &spec.team,
            Self::Rule(team, _) => team,
        }
    }
}

impl Ledger {
    /// The entries of the outbox.
    pub fn outbox(&self) -> &RecordTable<OutboxKey, OutboxEntry> {
        &self.outbox
    }

    /// The delivery state of the outbox's destinations.
    pub fn destinations(&self) -> &RecordTable<OutboxDestination, DestinationRecord> {
        &self.destinations
    }

    /// The declaration of a destination, if its resource asks for these messages.
    pub fn destination_spec(&self, destination: &OutboxDestination) -> Option<DestinationSpec<'_>> {
        if let OutboxDestination::Rule { team, name } = destination {
            let spec = &self.teams.get(team)?.spec;
            let rule = spec.notifications.iter().find(|rule| rule.name == *name)?;
            return Some(DestinationSpec::Rule(&spec.name, rule));
        }
        let spec = &self.repositories.get(destination.repository()?)?.spec;
        let settings = spec.statuses.as_ref()?;
        let is_wanted = match destination {
            OutboxDestination::Checks(_) => spec.github_app().is_some(),
            OutboxDestination::Deployments(_) => {
                let kind = spec.git_host().map(|host| host.kind);
                !settings.skip_deployments && kind == Some(GitHostKind::Github)
            }
            OutboxDestination::Statuses(_) | OutboxDestination::Rule { .. } => true,
        };
        is_wanted.then_some(DestinationSpec::Repository(spec))
    }

    /// A notification rule of the team that names this secret.
    pub fn rule_with(&self, team: &TeamName, secret: &SecretName) -> Option<&NotificationRule> {
        let mut rules = self.rules_of(team).iter();
        rules.find(|rule| rule.secrets().any(|named| named == secret))
    }

    fn rules_of(&self, team: &TeamName) -> &[NotificationRule] {
        let record = self.teams.get(team);
        record.map_or(&[], |record| &record.spec.notifications)
    }

    /// Writes the entries for what an accepted command has changed. It runs before the changed keys
    /// are taken for the index.
    pub(crate) fn fill_outbox(&mut self, cx: &ApplyContext) {
        if !self.has(Feature::CommitStatuses) {
            return;
        }
        let (teams, mut repositories) = (self.teams.touched(), self.repositories.touched());
        let (mut runs, mut rollouts) = (self.runs.touched(), self.rollouts.touched());
        let mut fleets = self.fleets.touched();
        if !teams.is_empty() || !repositories.is_empty() {
            self.drop_removed_destinations();
        }
        // A new rule is told what is wrong already, and any version may be one that a fleet runs.
        if !teams.is_empty() {
            rollouts.extend(self.rollouts.keys().copied());
            repositories.extend(self.repositories.keys().cloned());
        }
        if !teams.is_empty() || !self.versions.touched().is_empty() {
            fleets.extend(self.fleets.keys().cloned());
        }
        if !teams.is_empty() || !repositories.is_empty() || !fleets.is_empty() {
            notices::forget_removed(self);
        }
        // The lost farm may have reported their results.
        rollouts.retain(|id| !self.is_in_doubt(id.0));
        runs.retain(|id| !self.is_in_doubt(id.0));
        for id in rollouts {
            if let Some(rollout) = self.rollouts.get_shared(&id) {
                runs.extend(rollout.run);
                statuses::rollout_changed(self, cx, &rollout);
                notices::rollout_changed(self, cx, &rollout);
            }
        }
        for id in runs {
            if let Some(run) = self.runs.get_shared(&id) {
                statuses::run_changed(self, cx, &run, &[]);
            }
        }
        for name in &fleets {
            notices::fleet_changed(self, cx, name);
        }
        if self.has(Feature::Incidents) {
            failures::fleets_changed(self, cx, &fleets);
        }
        for name in repositories {
            notices::repository_changed(self, cx, &name);
        }
    }

    /// Writes the entries for a run that has left the live state.
    pub(crate) fn report_finished_run(&mut self, cx: &ApplyContext, record: &RunRecord) {
        if self.has(Feature::CommitStatuses) && !self.is_in_doubt(record.run.id.0) {
            statuses::run_changed(self, cx, &record.run, &record.tasks);
            notices::run_finished(self, cx, &record.run);
        }
    }

    /// Writes the entries for a rollout that has left the live state.
    pub(crate) fn report_finished_rollout(&mut self, cx: &ApplyContext, rollout: &Rollout) {
        if self.has(Feature::CommitStatuses) && !self.is_in_doubt(rollout.id.0) {
            statuses::rollout_changed(self, cx, rollout);
            notices::rollout_changed(self, cx, rollout);
        }
    }

    /// Makes `message` the newest of its subject, and returns the entry.
    fn put_message(
        &mut self,
        cx: &ApplyContext,
        key: &OutboxKey,
        message: OutboxMessage,
    ) -> &mut OutboxEntry {
        if !self.destinations.contains(&key.destination) {
            let record = DestinationRecord::default();
            self.destinations.insert(key.destination.clone(), record);
        }
        if !self.outbox.contains(key) {
            let entry = OutboxEntry {
                message: message.clone(),
                revision: cx.seq,
                created: cx.seq,
                changed_at: cx.now,
                is_waiting: true,
                not_before: Timestamp::EPOCH,
                failures: 0,
                shows_progress: false,
                replaced: 0,
                recent: Vec::new(),
                open_runs: BTreeSet::new(),
                finished: None,
            };
            self.outbox.insert(key.clone(), entry);
        }
        let entry = self.outbox.get_mut(key).expect("inserted above");
        if entry.message != message || matches!(message, OutboxMessage::Notice(_)) {
            entry.message = message;
            entry.revision = cx.seq;
            entry.changed_at = cx.now;
            entry.is_waiting = true;
            entry.not_before = Timestamp::EPOCH;
        }
        entry
    }

    fn drop_removed_destinations(&mut self) {
        let destination_keys = self.destinations.keys();
        let removed =
            destination_keys.filter(|destination| self.destination_spec(destination).is_none());
        for destination in removed.cloned().collect::<Vec<_>>() {
            self.destinations.remove(&destination);
            let keys = self.outbox.keys();
            let keys = keys.filter(|key| key.destination == destination);
            for key in keys.cloned().collect::<Vec<_>>() {
                self.outbox.remove(&key);
            }
        }
    }

    /// The repository and commit that a version was built from. An upload has neither, whatever
    /// commit it names.
    fn source_of_version(
        &self,
        version: &oast_model::fleet::VersionRef,
        team: &TeamName,
    ) -> (Option<RepositoryName>, Option<String>) {
        let Some(record) = self.versions.get(version) else {
            return (None, None);
        };
        let source = record.published.as_ref().map(|it| &it.source);
        if record.team != *team || source == Some(&crate::state::VersionSource::Upload) {
            return (None, None);
        }
        let repository = match source {
            Some(crate::state::VersionSource::Branch(branch)) => {
                let mut all = self.repositories.iter().map(|(_, record)| &record.spec);
                let is_named = |spec: &&RepositorySpec| {
                    spec.team == *team && Some(spec.name.bare()) == branch.repository
                };
                all.find(is_named).map(|spec| spec.name.clone())
            }
            _ => {
                let image = self.images.get(&version.image);
                image.and_then(|image| image.repository.clone())
            }
        };
        (repository, record.commit.clone())
    }
}
