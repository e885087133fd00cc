//! The failures and recoveries of a fleet, and the changes that may explain them.
//!
//! [`crate::monitor`] decides when a fault has lasted, and the outbox announces the result. Two
//! consecutive events are never alike, so a repeated command records nothing.

use std::time::Duration;

use oast_model::feature::Feature;
use oast_model::ids::{RolloutId, Seq};
use oast_model::names::FleetName;
use oast_model::release::{ReleaseRef, SettingChange};
use oast_model::time::Timestamp;
use serde::{Deserialize, Serialize};

use super::fault::{FaultReport, FaultSeverity, FleetFault};
use crate::state::version::is_default;
use crate::state::{ApplyContext, CommandRejection, CommandReply, Ledger, Rollout, RolloutPhase};

/// Fleets in one command.
pub const INCIDENT_CHANGES_MAX: usize = 256;
/// The events that a fleet remembers.
const EVENTS_MAX: usize = 20;
/// The changed settings that a fleet remembers of its last change.
const SETTINGS_MAX: usize = 40;
/// A fault that begins this soon after another is the same news. When a database stops,
/// requests fail first and health checks later.
const SAME_NEWS: Duration = Duration::from_secs(60);
/// How long added instances may take to start.
const GROWTH_MAX: Duration = Duration::from_secs(15 * 60);

/// A fleet's recent failures. Since [`Feature::Incidents`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FleetIncidents {
    /// Oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub events: Vec<IncidentEvent>,
    /// The last finished rollout that left another release on its instances.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_change: Option<Box<ReleaseChange>>,
    /// When it last grew, and from which size.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub growth: Option<(Timestamp, u32)>,
}

/// A failure, a change of its severity or kind, or a recovery.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IncidentEvent {
    /// When the leader first saw this state.
    pub at: Timestamp,
    /// `None` for a recovery.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub report: Option<FaultReport>,
    /// The command whose message covers it.
    pub announced: Seq,
}

/// The leader's finding about one fleet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IncidentChange {
    /// The fleet.
    pub fleet: FleetName,
    /// `None` if it has recovered.
    pub report: Option<FaultReport>,
    /// For how long it has been so.
    pub lasted_ms: u64,
}

/// What a rollout has changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReleaseChange {
    /// The rollout.
    pub rollout: RolloutId,
    /// When its first batch began.
    pub at: Timestamp,
    /// The release before it.
    pub from: Option<ReleaseRef>,
    /// The release that it brought.
    pub to: ReleaseRef,
    /// The first settings that differ.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub settings: Vec<SettingChange>,
    /// The first line of the commit's message, if a run asked for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subject: Option<String>,
    /// That commit's author.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub author: Option<String>,
    /// It was a user's rollback.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_rollback: bool,
}

impl IncidentEvent {
    /// `None` for a recovery.
    pub fn severity(&self) -> Option<FaultSeverity> {
        self.report.as_ref().map(|report| report.fault.severity())
    }
}

impl FleetIncidents {
    /// The severity of the failure that has not ended.
    pub fn severity(&self) -> Option<FaultSeverity> {
        self.events.last()?.severity()
    }

    /// The fault that has not ended.
    pub(crate) fn fault(&self) -> Option<&FleetFault> {
        Some(&self.events.last()?.report.as_ref()?.fault)
    }

    /// Whether the last event already says this.
    fn has_recorded(&self, report: Option<&FaultReport>) -> bool {
        match (self.fault(), report) {
            (Some(recorded), Some(report)) => recorded.is_like(&report.fault),
            (recorded, report) => recorded.is_none() && report.is_none(),
        }
    }

    /// Whether the open incident has had a fault of this kind.
    fn has_had(&self, fault: &FleetFault) -> bool {
        let mut reports = self.events.iter().rev().map_while(|it| it.report.as_ref());
        reports.any(|report| report.fault.is_same_kind(fault))
    }

    /// When each remembered incident began, oldest first.
    pub fn beginnings(&self) -> impl Iterator<Item = Timestamp> + '_ {
        let incidents = self.events.split(|event| event.report.is_none());
        incidents.filter_map(|events| Some(events.first()?.at))
    }

    /// The size before the instances that may still be starting were added.
    pub fn size_before_growth(&self, now: Timestamp) -> Option<u32> {
        let recent = self.growth.filter(|(at, _)| now.since(*at) < GROWTH_MAX);
        recent.map(|(_, size)| size)
    }

    fn record(&mut self, cx: &ApplyContext, report: Option<FaultReport>, lasted: Duration) {
        let last = self.events.last();
        let at = (cx.now - lasted).max(last.map_or(Timestamp::EPOCH, |last| last.at));
        let severity = report.as_ref().map(|report| report.fault.severity());
        let is_covered = |last: &&IncidentEvent| match (last.severity(), severity) {
            (Some(FaultSeverity::Partial), Some(FaultSeverity::Outage)) => {
                at.since(last.at) < SAME_NEWS && self.beginnings().last() == Some(last.at)
            }
            (Some(FaultSeverity::Outage), Some(FaultSeverity::Partial)) => true,
            (before, now) if before == now => {
                let is_known = report.iter().any(|it| self.has_had(&it.fault));
                is_known || at.since(last.at) < SAME_NEWS
            }
            _ => false,
        };
        // A long incident keeps its beginning.
        let oldest = usize::from(self.events.iter().all(|it| it.report.is_some()));
        let announced = last.filter(is_covered).map_or(cx.seq, |it| it.announced);
        self.events.push(IncidentEvent {
            at,
            report,
            announced,
        });
        if self.events.len() > EVENTS_MAX {
            self.events.remove(oldest);
        }
    }
}

impl Ledger {
    /// What a rollout has changed so far, if anything.
    pub(crate) fn release_change(&self, rollout: &Rollout) -> Option<ReleaseChange> {
        let (from, to) = (rollout.old_release(), rollout.new_release());
        let at = rollout.batches.first()?.began_at;
        let run = rollout.run.and_then(|id| self.runs.get(&id));
        let run = run.filter(|run| run.version() == Some(&rollout.to));
        let settings = rollout.settings.changes.iter().take(SETTINGS_MAX);
        (from.as_ref() != Some(&to)).then(|| ReleaseChange {
            rollout: rollout.id,
            at,
            // After a restore, the fleet may have run anything.
            from: from.filter(|_| !rollout.follows_restore),
            to,
            settings: settings.cloned().collect(),
            subject: run.and_then(|run| run.subject.clone()),
            author: run.and_then(|run| run.author.clone()),
            is_rollback: rollout.rollback,
        })
    }
}

/// Remembers what a rollout that ends in this phase leaves on its fleet.
pub(crate) fn record_change(ledger: &mut Ledger, id: RolloutId, phase: RolloutPhase) {
    let rollout = ledger.rollouts.get(&id).expect("an open rollout");
    if ledger.has(Feature::Incidents)
        && phase != RolloutPhase::RolledBack
        && let Some(change) = ledger.release_change(rollout)
        && let Some(fleet) = ledger.fleets.get_mut(&rollout.fleet)
    {
        fleet.incidents.last_change = Some(Box::new(change));
    }
}

/// Remembers that a fleet of `before` instances has grown, if it has.
pub(crate) fn record_growth(ledger: &mut Ledger, cx: &ApplyContext, name: &FleetName, before: u32) {
    if ledger.has(Feature::Incidents)
        && let Some(fleet) = ledger.fleets.get_mut(name)
        && fleet.total() > before
    {
        let earlier = fleet.incidents.size_before_growth(cx.now);
        fleet.incidents.growth = Some((cx.now, earlier.map_or(before, |size| size.min(before))));
    }
}

/// Applies [`crate::state::Command::RecordIncidents`]. Findings about removed fleets are ignored.
pub(crate) fn record_incidents(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    changes: Vec<IncidentChange>,
) -> Result<CommandReply, CommandRejection> {
    if changes.len() > INCIDENT_CHANGES_MAX {
        return Err(CommandRejection::Exhausted(format!(
            "one command can record the incidents of at most {INCIDENT_CHANGES_MAX} fleets"
        )));
    }
    let mut reply = CommandReply::Unchanged;
    for change in changes {
        let fleet = ledger.fleets.get(&change.fleet);
        if fleet.is_none_or(|fleet| fleet.incidents.has_recorded(change.report.as_ref())) {
            continue;
        }
        let fleet = ledger.fleets.get_mut(&change.fleet).expect("found above");
        let lasted = Duration::from_millis(change.lasted_ms);
        fleet.incidents.record(cx, change.report, lasted);
        fleet.changed = cx.seq;
        reply = CommandReply::Done;
    }
    Ok(reply)
}
