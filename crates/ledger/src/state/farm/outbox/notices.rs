//! Writes the entries of notifications.
//!
//! Most events are conditions that last, such as a pause. The ledger remembers which are active, so
//! each is announced once, however many commands touch its object.

use std::time::Duration;

use oast_model::fleet::VersionRef;
use oast_model::names::{FleetName, RepositoryName, TeamName};
use oast_model::reason::{EndReason, ReasonCode, released};
use oast_model::resource::NotificationEvent;
use oast_model::task::EndStatus;
use serde::{Deserialize, Serialize};

use super::message::{bounded_details, bounded_reason, text_reason, truncate_to_line};
use super::statuses::standing_of;
use super::{
    NoticeTopic, OutboxDestination, OutboxKey, OutboxMessage, OutboxSubject, RolloutStanding,
    TeamNotice,
};
use crate::state::rollouts::rollout_start::superseded_reason;

use crate::state::{ApplyContext, Ledger, Rollout, Run};

/// More changed keys than fit into a line of a message, which then ends with an ellipsis.
const SETTINGS_MAX: usize = 40;
/// How long a repository must stay unreachable before the team is told. The leader repeats a
/// failed scan after a minute, and this leaves time for that result.
const UNREACHABLE_GRACE: Duration = Duration::from_secs(80);

/// What a team with rules was last told about a topic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TopicState {
    pub(super) team: TeamName,
    /// Only a branch is also remembered while all is well, so that an older run changes nothing.
    pub(super) is_active: bool,
    /// The number of the run, rollout, version or command that caused it.
    pub(super) cause: u64,
}

/// Announces a rollout's wait for approval, its pause and its rollback.
pub(super) fn rollout_changed(ledger: &mut Ledger, cx: &ApplyContext, rollout: &Rollout) {
    if ledger.rules_of(&rollout.team).is_empty() {
        return;
    }
    let (standing, cause) = (standing_of(rollout), rollout.id.0.as_u64());
    let about = |ledger: &Ledger, event: NotificationEvent, version: &VersionRef| {
        let run = rollout.run.and_then(|id| ledger.runs.get(&id));
        let run = run.filter(|run| run.version() == Some(version));
        TeamNotice {
            rollout: Some(rollout.id),
            subject: run
                .and_then(|run| run.subject.as_deref())
                .map(truncate_to_line),
            author: run
                .and_then(|run| run.author.as_deref())
                .map(truncate_to_line),
            ..of_version(ledger, event, &rollout.team, &rollout.fleet, version)
        }
    };
    let reason = bounded_reason(rollout.reason.as_ref());
    let approval = (standing == RolloutStanding::AwaitingApproval).then(|| {
        let changes = rollout
            .settings
            .changes
            .iter()
            .filter(|_| rollout.kind.is_some());
        TeamNotice {
            settings: changes.take(SETTINGS_MAX).cloned().collect(),
            ..about(ledger, NotificationEvent::Approval, &rollout.to)
        }
    });
    set_condition(
        ledger,
        cx,
        NoticeTopic::Approval(rollout.id),
        cause,
        approval,
    );
    let pause = (standing == RolloutStanding::Paused).then(|| {
        let user = rollout.paused_by();
        TeamNotice {
            by: user.map(|stamp| stamp.by.clone()),
            reason: user.map_or_else(|| reason.clone(), |stamp| text_reason(&stamp.reason)),
            ..about(ledger, NotificationEvent::Paused, &rollout.to)
        }
    });
    let topic = NoticeTopic::Pause(rollout.fleet.clone());
    set_condition(ledger, cx, topic, cause, pause);
    let (undone, restored, by) = match (standing, &rollout.from) {
        _ if rollout.was_corrected() => return,
        (RolloutStanding::RolledBack, from) => (&rollout.to, from.clone(), None),
        // A user's rollback has taken over its instances, and is announced when it ends.
        (RolloutStanding::Failed, Some(_)) if rollout.debt.is_empty() && !rollout.is_repeat() => {
            return;
        }
        (RolloutStanding::Failed, _) => (&rollout.to, None, None),
        (RolloutStanding::Succeeded, Some(from)) if rollout.rollback => {
            let by = rollout.requested_by.clone();
            (from, Some(rollout.to.clone()), Some(by))
        }
        _ => return,
    };
    let is_unchanged = rollout.kind.is_some() && rollout.batches.is_empty();
    let reason = reason.map(|cause| match is_unchanged {
        true => ReasonCode::FleetUnchanged {
            fleet: rollout.fleet.clone(),
            cause: Box::new(cause),
        }
        .into(),
        false => cause,
    });
    let notice = TeamNotice {
        restored,
        by,
        reason,
        ..about(ledger, NotificationEvent::Rollback, undone)
    };
    let topic = NoticeTopic::Rollback(rollout.fleet.clone());
    announce_notice(ledger, cx, &topic, &notice);
}

/// Announces that the version of a fleet is revoked.
pub(super) fn fleet_changed(ledger: &mut Ledger, cx: &ApplyContext, name: &FleetName) {
    let Some(fleet) = ledger.fleets.get(name) else {
        return;
    };
    let team = &fleet.spec.team;
    if ledger.rules_of(team).is_empty() {
        return;
    }
    let good = fleet.good.as_ref();
    let cause = good.map_or(0, |version| u64::from(version.number));
    let notice = good.and_then(|version| {
        let revocation = ledger.versions.get(version)?.revoked.as_ref()?;
        Some(TeamNotice {
            by: Some(revocation.by.clone()),
            reason: text_reason(&revocation.reason),
            ..of_version(ledger, NotificationEvent::Revoked, team, name, version)
        })
    });
    let topic = NoticeTopic::Revocation(name.clone());
    set_condition(ledger, cx, topic, cause, notice);
}

/// Announces that a repository cannot be reached.
pub(super) fn repository_changed(ledger: &mut Ledger, cx: &ApplyContext, name: &RepositoryName) {
    let Some(record) = ledger.repositories.get(name) else {
        return;
    };
    let team = &record.spec.team;
    if ledger.rules_of(team).is_empty() {
        return;
    }
    let error = record.poll_error.as_ref().filter(|problem| match problem {
        EndReason::Code(code) => !matches!(code, ReasonCode::RefsIgnored { .. }),
        EndReason::Text(text) => !released::reads_as_ignored_refs(text),
    });
    let notice = error.map(|error| {
        let branch = ledger.default_branch(name).map(str::to_owned);
        let key = branch.clone().map(|branch| (name.clone(), branch));
        let head = key.and_then(|key| ledger.refs.get(&key));
        TeamNotice {
            repository: Some(name.clone()),
            branch,
            commit: head.map(|head| head.commit.clone()),
            reason: bounded_reason(Some(error)),
            ..TeamNotice::new(NotificationEvent::Unreachable, team.clone())
        }
    });
    set_condition(ledger, cx, NoticeTopic::Connection(name.clone()), 0, notice);
}

/// Announces that a default branch is broken or fixed.
pub(super) fn run_finished(ledger: &mut Ledger, cx: &ApplyContext, run: &Run) {
    let is_broken = match run.ending {
        _ if superseded_reason(ledger, run).is_some() => return,
        Some(EndStatus::Failed | EndStatus::Errored) => true,
        Some(EndStatus::Succeeded) => false,
        Some(EndStatus::Cancelled | EndStatus::Skipped) | None => return,
    };
    let (Some(name), Some(branch)) = (&run.repository, run.origin.branch()) else {
        return;
    };
    if ledger.rules_of(&run.team).is_empty() || ledger.default_branch(name) != Some(branch) {
        return;
    }
    let head = ledger.refs.get(&(name.clone(), branch.to_owned()));
    let is_head = head.map(|head| head.commit.as_str()) == run.origin.commit();
    let (topic, cause) = (NoticeTopic::Branch(name.clone()), run.id.0.as_u64());
    let topic_state = ledger.topics.get(&topic);
    // The retry of an old commit, or a run that a newer one has overtaken, is not the branch's result.
    if !(is_head || run.is_push())
        || topic_state.is_some_and(|topic_state| topic_state.cause > cause)
    {
        return;
    }
    let was_broken = topic_state.is_some_and(|topic_state| topic_state.is_active);
    let state = TopicState {
        team: run.team.clone(),
        is_active: is_broken,
        cause,
    };
    ledger.topics.insert(topic.clone(), state);
    let event = match (was_broken, is_broken) {
        (false, true) => NotificationEvent::Broken,
        (true, false) => NotificationEvent::Fixed,
        _ => return,
    };
    let notice = TeamNotice {
        repository: Some(name.clone()),
        branch: Some(truncate_to_line(branch)),
        commit: run.origin.commit().map(str::to_owned),
        subject: run.subject.as_deref().map(truncate_to_line),
        author: run.author.as_deref().map(truncate_to_line),
        run: Some(run.id),
        reason: bounded_reason(run.reason.as_ref()).filter(|_| is_broken),
        details: bounded_details(&run.details),
        ..TeamNotice::new(event, run.team.clone())
    };
    // A rule that wants only one of the two events may still hold the other.
    resolve_notices(ledger, cx, &run.team, &topic);
    announce_notice(ledger, cx, &topic, &notice);
}

/// Forgets the topics of deleted resources, and of teams without rules.
pub(super) fn forget_removed(ledger: &mut Ledger) {
    let exists = |topic: &NoticeTopic| match topic {
        NoticeTopic::Approval(id) => ledger.rollouts.contains(id),
        NoticeTopic::Pause(name)
        | NoticeTopic::Rollback(name)
        | NoticeTopic::Revocation(name)
        | NoticeTopic::Health(name)
        | NoticeTopic::Incident(name, _) => ledger.fleets.contains(name),
        NoticeTopic::Job(name, command) => {
            let fleet = ledger.fleets.get(name);
            fleet.is_some_and(|fleet| fleet.commands.jobs.contains_key(command))
        }
        NoticeTopic::Branch(name) | NoticeTopic::Connection(name) => {
            ledger.repositories.contains(name)
        }
    };
    let topics = ledger.topics.iter();
    let removed =
        topics.filter(|(topic, state)| !exists(topic) || ledger.rules_of(&state.team).is_empty());
    let removed: Vec<NoticeTopic> = removed.map(|(topic, _)| topic.clone()).collect();
    for topic in removed {
        ledger.topics.remove(&topic);
    }
}

pub(super) fn of_version(
    ledger: &Ledger,
    event: NotificationEvent,
    team: &TeamName,
    fleet: &FleetName,
    version: &VersionRef,
) -> TeamNotice {
    let (repository, commit) = ledger.source_of_version(version, team);
    let record = ledger.versions.get(version);
    TeamNotice {
        fleet: Some(fleet.clone()),
        repository,
        version: Some(version.clone()),
        commit,
        run: record.filter(|it| it.team == *team).map(|it| it.run),
        ..TeamNotice::new(event, team.clone())
    }
}

/// Announces a condition when it begins. `notice` is `None` while it does not hold.
fn set_condition(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    topic: NoticeTopic,
    cause: u64,
    notice: Option<TeamNotice>,
) {
    let Some(notice) = notice else {
        if let Some(ended_topic) = ledger.topics.remove(&topic) {
            resolve_notices(ledger, cx, &ended_topic.team, &topic);
        }
        return;
    };
    let topic_state = ledger.topics.get(&topic);
    if topic_state.is_none_or(|topic_state| topic_state.cause != cause) {
        announce_notice(ledger, cx, &topic, &notice);
        let state = TopicState {
            team: notice.team,
            is_active: true,
            cause,
        };
        ledger.topics.insert(topic, state);
    }
}

pub(super) fn key_of(team: &TeamName, rule: &str, topic: &NoticeTopic) -> OutboxKey {
    OutboxKey {
        destination: OutboxDestination::Rule {
            team: team.clone(),
            name: rule.to_owned(),
        },
        subject: OutboxSubject::Topic(topic.clone()),
    }
}

/// Gives a notice to each rule that wants it.
pub(super) fn announce_notice(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    topic: &NoticeTopic,
    notice: &TeamNotice,
) {
    let (fleet, repository) = (notice.fleet.as_ref(), notice.repository.as_ref());
    let rules = ledger.rules_of(&notice.team).iter();
    let rules = rules.filter(|rule| rule.wants(notice.event, fleet, repository));
    let keys = rules.map(|rule| key_of(&notice.team, &rule.name, topic));
    for key in keys.collect::<Vec<_>>() {
        let waiting = ledger.outbox.get(&key).filter(|entry| entry.is_waiting);
        let replaced = waiting.map_or(0, |entry| entry.replaced.saturating_add(1));
        let message = OutboxMessage::Notice(Box::new(notice.clone()));
        let entry = ledger.put_message(cx, &key, message);
        entry.replaced = replaced;
        if notice.event == NotificationEvent::Unreachable {
            entry.not_before = cx.now + UNREACHABLE_GRACE;
        }
    }
}

/// Marks the undelivered notices of a condition that has ended. They are still sent, unless the
/// condition ended within its grace period.
pub(super) fn resolve_notices(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    team: &TeamName,
    topic: &NoticeTopic,
) {
    let rules = ledger.rules_of(team).iter();
    let keys = rules.map(|rule| key_of(team, &rule.name, topic));
    for key in keys.collect::<Vec<_>>() {
        let entry = ledger.outbox.get_mut(&key);
        if let Some(entry) = entry.filter(|entry| entry.is_waiting)
            && let OutboxMessage::Notice(notice) = &mut entry.message
        {
            notice.is_resolved = true;
            entry.is_waiting = cx.now >= entry.not_before || entry.replaced > 0;
        }
    }
}
