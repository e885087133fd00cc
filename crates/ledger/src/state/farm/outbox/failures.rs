//! Writes the notifications about fleets and jobs that fail or recover.
//!
//! Fleets that one command finds in the same state share a message, because a lost worker, region or
//! database is one problem.

use std::collections::BTreeMap;

use oast_model::names::{FleetName, TeamName};
use oast_model::resource::NotificationEvent;
use oast_model::task::CommandEnd;

use super::message::truncate_to_line;
use super::notices::{TopicState, announce_notice, key_of, of_version, resolve_notices};
use super::{IncidentNotice, NoticeTopic, OutboxMessage, TeamNotice};
use crate::state::{
    ApplyContext, FaultSeverity, FleetRecord, INCIDENT_CHANGES_MAX, IncidentEvent, Ledger,
    ReleaseChange, RolloutPhase,
};

/// The further fleets whose problems a message describes.
const OTHER_REPORTS_MAX: usize = 4;

/// Announces what their teams have not been told about these fleets.
pub(super) fn fleets_changed<'a>(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    names: impl IntoIterator<Item = &'a FleetName>,
) {
    let mut groups: BTreeMap<(TeamName, Option<&str>), Vec<TeamNotice>> = BTreeMap::new();
    for name in names {
        let fleet = ledger.fleets.get_shared(name);
        let Some(fleet) = fleet.filter(|it| !ledger.rules_of(&it.spec.team).is_empty()) else {
            continue;
        };
        for command in fleet.commands.jobs.keys() {
            job_changed(ledger, cx, &fleet, command);
        }
        let Some(event) = fleet.incidents.events.last() else {
            continue;
        };
        let cause = event.report.as_ref().map(|_| event.announced.as_u64());
        let team = &fleet.spec.team;
        if replace_cause(ledger, team, NoticeTopic::Health(name.clone()), cause) {
            let state = event.report.as_ref().map(|report| report.fault.state());
            let group = groups.entry((team.clone(), state)).or_default();
            group.push(incident_notice(ledger, &fleet, event));
        }
    }
    for ((team, _), notices) in groups {
        announce_together(ledger, cx, &team, &notices);
    }
}

/// Remembers what a team is told about a topic; `None` says that all is well. Returns whether that is
/// news.
fn replace_cause(
    ledger: &mut Ledger,
    team: &TeamName,
    topic: NoticeTopic,
    cause: Option<u64>,
) -> bool {
    if ledger.topics.get(&topic).map(|state| state.cause) == cause {
        return false;
    }
    match cause {
        Some(cause) => {
            let state = TopicState {
                team: team.clone(),
                is_active: true,
                cause,
            };
            ledger.topics.insert(topic, state);
        }
        None => drop(ledger.topics.remove(&topic)),
    }
    true
}

const fn event_of(has_failed: bool) -> NotificationEvent {
    match has_failed {
        true => NotificationEvent::Failure,
        false => NotificationEvent::Recovery,
    }
}

fn job_changed(ledger: &mut Ledger, cx: &ApplyContext, fleet: &FleetRecord, command: &str) {
    // The lost farm may have reported an execution from before a restore.
    let result = fleet.job_result(command);
    let Some((execution, end)) = result.filter(|(one, _)| !ledger.is_in_doubt(one.id.0)) else {
        return;
    };
    let (name, team) = (&fleet.spec.name, &fleet.spec.team);
    let has_failed = *end != CommandEnd::Succeeded;
    let topic = NoticeTopic::Job(name.clone(), command.to_owned());
    // Further failures have the same cause, and so are no news.
    if replace_cause(ledger, team, topic.clone(), has_failed.then_some(0)) {
        let version = &execution.release.version;
        let notice = TeamNotice {
            job: Some((command.to_owned(), end.clone())),
            ..of_version(ledger, event_of(has_failed), team, name, version)
        };
        // A rule that wants only one of the two events may still hold the other.
        resolve_notices(ledger, cx, team, &topic);
        announce_notice(ledger, cx, &topic, &notice);
    }
}

fn incident_notice(ledger: &Ledger, fleet: &FleetRecord, event: &IncidentEvent) -> TeamNotice {
    let (name, team) = (&fleet.spec.name, &fleet.spec.team);
    // After a restore, the ledger does not know what the instances run.
    let is_known = fleet.restore.is_none();
    let may_be_release = event
        .severity()
        .is_some_and(|severity| is_known && severity != FaultSeverity::Unknown);
    let change = last_change(ledger, fleet).filter(|_| may_be_release);
    let version = change.as_ref().map(|change| &change.to.version);
    let kind = event_of(event.report.is_some());
    let notice = match version.or(fleet.good.as_ref()) {
        Some(version) if is_known => of_version(ledger, kind, team, name, version),
        Some(version) => TeamNotice {
            fleet: Some(name.clone()),
            repository: ledger.source_of_version(version, team).0,
            ..TeamNotice::new(kind, team.clone())
        },
        None => TeamNotice {
            fleet: Some(name.clone()),
            ..TeamNotice::new(kind, team.clone())
        },
    };
    let added = change.as_ref().and_then(|change| {
        ledger.commits_added(&change.to.version, &change.from.as_ref()?.version)
    });
    let active = fleet.active.and_then(|id| ledger.rollouts.get(&id));
    let is_returning =
        active.is_some_and(|it| it.rollback || it.phase == RolloutPhase::RollingBack);
    let target = ledger.rollback_target(fleet).filter(|target| {
        let is_undone = |change: &ReleaseChange| {
            !change.is_rollback && change.from.as_ref().map(|from| &from.version) == Some(target)
        };
        may_be_release && !is_returning && change.as_ref().is_none_or(is_undone)
    });
    let of_change = |text: fn(&ReleaseChange) -> &Option<String>| {
        text(change.as_ref()?).as_deref().map(truncate_to_line)
    };
    let (subject, author) = (of_change(|it| &it.subject), of_change(|it| &it.author));
    let incident = IncidentNotice {
        report: event.report.clone(),
        began_at: fleet.incidents.beginnings().last().unwrap_or(event.at),
        at: event.at,
        commits: added.map_or(0, |added| u32::try_from(added.count()).unwrap_or(u32::MAX)),
        way_back: target.map(|target| ledger.rollback_revision(fleet, &target).of(&target)),
        change,
        others: Vec::new(),
        other_reports: Vec::new(),
    };
    TeamNotice {
        subject,
        author,
        incident: Some(Box::new(incident)),
        ..notice
    }
}

fn last_change(ledger: &Ledger, fleet: &FleetRecord) -> Option<ReleaseChange> {
    let active = fleet.active.and_then(|id| ledger.rollouts.get(&id));
    let change = active.and_then(|rollout| ledger.release_change(rollout));
    change.or_else(|| fleet.incidents.last_change.as_deref().cloned())
}

/// Gives each rule the first of the notices that it wants, with the fleets of the others.
fn announce_together(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    team: &TeamName,
    notices: &[TeamNotice],
) {
    for rule in ledger.rules_of(team).to_vec() {
        let mut wanted = notices.iter().filter(|notice| {
            rule.wants(
                notice.event,
                notice.fleet.as_ref(),
                notice.repository.as_ref(),
            )
        });
        let Some(mut notice) = wanted.next().cloned() else {
            continue;
        };
        let (Some(fleet), Some(incident)) = (&notice.fleet, &mut notice.incident) else {
            continue;
        };
        let reports = (wanted.clone()).map_while(|other| other.incident.as_ref()?.report.clone());
        incident.other_reports = reports.take(OTHER_REPORTS_MAX).collect();
        let others = wanted.filter_map(|other| other.fleet.clone());
        incident.others = others.take(INCIDENT_CHANGES_MAX).collect();
        let topic = NoticeTopic::Incident(fleet.clone(), cx.seq);
        let key = key_of(team, &rule.name, &topic);
        ledger.put_message(cx, &key, OutboxMessage::Notice(Box::new(notice)));
    }
}
