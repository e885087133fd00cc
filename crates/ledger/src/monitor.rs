//! Decides when a fleet has failed or recovered.
//!
//! ```text
//! well --a fault has lasted--> partial | unknown | outage --well for a while--> well
//!                              a worse fault has lasted: up; this one is gone for a while: down
//!                              another fault that is as bad has lasted: the same state again
//! ```
//!
//! A fault's time adds up until it has been gone for a minute, so a fleet that flaps has one long
//! incident. The ledger holds the state, and the monitor only the times. A new leader starts those
//! again, which delays an event and never repeats one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use oast_model::fleet::{InstanceView, ObservedFleet};
use oast_model::ids::Seq;
use oast_model::names::{FleetName, TeamName};
use oast_model::resource::ProviderKind;
use oast_model::time::Timestamp;

use crate::rollout::ExaminedFleet;
use crate::state::{
    FaultReport, FaultSeverity, FleetFault, FleetRecord, INCIDENT_CHANGES_MAX, IncidentChange,
    Ledger,
};

/// The time between two examinations.
pub const EXAMINATION_INTERVAL: Duration = Duration::from_secs(1);
/// The most time that one examination stands for. A leader that was stalled saw nothing meanwhile.
const STEP_MAX: Duration = Duration::from_secs(2);
/// How long a fault that users notice must last. A restart of a service takes less.
const FAILURE_WAIT: Duration = Duration::from_secs(10);
/// The same for what a worker's restart, a cloud's hiccup or a new certificate also causes.
const UNKNOWN_WAIT: Duration = Duration::from_secs(2 * 60);
/// The same for a shortage of instances, which a repair usually ends sooner.
const SHORTAGE_WAIT: Duration = Duration::from_secs(5 * 60);
/// A shortage counts if one of so many instances is missing. Large fleets always lack a few.
const ONE_MISSING_IN: usize = 10;
/// How long a fault must be gone. It doubles with each incident of the last hour after the second.
const RECOVERY_WAIT: Duration = Duration::from_secs(60);
const RECOVERY_DOUBLINGS_MAX: usize = 4;
const HOUR: Duration = Duration::from_secs(60 * 60);
/// A fleet whose own event is due within this time joins a related event of another fleet of its team.
const JOINING: Duration = Duration::from_secs(30);
/// Characters of a provider's error, or of an instance's note.
const TEXT_MAX: usize = 400;

/// What the leader knows of a fleet.
#[derive(Clone, Debug)]
pub enum FleetSighting<'a> {
    /// The latest observation.
    Fresh(&'a ObservedFleet),
    /// The observation is older than the last change of the instances.
    Outdated,
    /// No worker watches it, for this reason.
    Unwatched(String),
}

/// The leader's memory of how long each fleet has been as it is, for one term.
#[derive(Debug, Default)]
pub struct IncidentMonitor {
    examined_at: Option<Duration>,
    fleets: BTreeMap<FleetName, FleetTrend>,
}

/// The result of one examination.
enum ExaminedState {
    Well,
    /// The worst fault, how long it must last, and the other faults.
    Faulty(FaultReport, Duration, Vec<FleetFault>),
    /// Nothing is wrong, but no instance or request shows that the fleet works.
    Undecided,
}

#[derive(Debug, Default)]
struct FleetTrend {
    /// By the severity of the worst fault.
    spells: BTreeMap<FaultSeverity, StateSpell>,
    /// Each recent fault, even if a worse one hides it.
    faults: Vec<(FleetFault, StateSpell)>,
    /// The time without any fault.
    well: Option<StateSpell>,
    /// The time without the recorded severity.
    relief: Duration,
}

/// A state that may be interrupted.
#[derive(Clone, Copy, Debug)]
struct StateSpell {
    first_seen: Duration,
    last_seen: Duration,
    lasted: Duration,
}

/// An event that is due, or will be if the fleet stays as it is.
struct PendingEvent<'a> {
    team: &'a TeamName,
    relation: EventRelation,
    remaining: Duration,
    change: IncidentChange,
}

/// What events have in common if they may have the same cause.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum EventRelation {
    /// The state and the kind of the fault.
    Failure(&'static str, u8),
    /// The command that announced the failure.
    Recovery(Option<Seq>),
}

impl EventRelation {
    fn of(fleet: &FleetRecord, report: Option<&FaultReport>) -> EventRelation {
        let Some(FaultReport { fault, .. }) = report else {
            return EventRelation::Recovery(fleet.incidents.events.last().map(|it| it.announced));
        };
        let kind = match fault {
            FleetFault::OutOfService { .. } | FleetFault::Unobserved(_) => 0,
            FleetFault::Unreachable(_) | FleetFault::Requests { .. } => 1,
            FleetFault::Exits { .. } => 2,
            FleetFault::OutOfMemory { .. } => 3,
        };
        EventRelation::Failure(fault.state(), kind)
    }
}

impl IncidentMonitor {
    /// Examines all fleets, and returns what to record. `now` is monotonic, and `time` is the ledger's.
    pub fn examine<'a>(
        &mut self,
        ledger: &Ledger,
        now: Duration,
        time: Timestamp,
        sighting: impl Fn(&FleetRecord) -> FleetSighting<'a>,
    ) -> Vec<IncidentChange> {
        let before = self.examined_at.unwrap_or(now);
        if self.examined_at.is_some() && now < before + EXAMINATION_INTERVAL {
            return Vec::new();
        }
        self.examined_at = Some(now);
        let step = now.saturating_sub(before).min(STEP_MAX);
        let is_watched = |fleet: &FleetRecord| fleet.good.is_some() && !fleet.deleting;
        self.fleets
            .retain(|name, _| ledger.fleets().get(name).is_some_and(is_watched));
        let mut pending = Vec::new();
        for (name, fleet) in ledger.fleets().iter().filter(|(_, it)| is_watched(it)) {
            let finding = examine_fleet(ledger, fleet, sighting(fleet), time);
            let trend = self.fleets.entry(name.clone()).or_default();
            pending.extend(trend.advance(fleet, finding, (now, step), time));
        }
        due_together(pending)
    }
}

/// The events that are due, with those that join them.
fn due_together(mut pending: Vec<PendingEvent<'_>>) -> Vec<IncidentChange> {
    fn group_of<'a>(event: &PendingEvent<'a>) -> (&'a TeamName, EventRelation) {
        (event.team, event.relation)
    }
    let due = pending.iter().filter(|event| event.remaining.is_zero());
    let due: BTreeSet<(&TeamName, EventRelation)> = due.map(group_of).collect();
    pending.retain(|event| event.remaining <= JOINING && due.contains(&group_of(event)));
    pending.sort_by_key(|event| (group_of(event), event.remaining));
    let first = pending.into_iter().take(INCIDENT_CHANGES_MAX);
    first.map(|event| event.change).collect()
}

impl FleetTrend {
    fn advance<'a>(
        &mut self,
        fleet: &'a FleetRecord,
        finding: ExaminedState,
        (now, step): (Duration, Duration),
        time: Timestamp,
    ) -> Option<PendingEvent<'a>> {
        let is_recent = |spell: &StateSpell| now.saturating_sub(spell.last_seen) < RECOVERY_WAIT;
        self.spells.retain(|_, spell| is_recent(spell));
        self.faults.retain(|(_, spell)| is_recent(spell));
        let (report, wait) = match finding {
            ExaminedState::Undecided => return None,
            ExaminedState::Well => (None, None),
            ExaminedState::Faulty(report, wait, others) => {
                for fault in others.iter().chain([&report.fault]) {
                    let spell = StateSpell::after(self.spell_of(fault), now, step);
                    self.faults.retain(|(known, _)| !known.is_like(fault));
                    self.faults.push((fault.clone(), spell));
                }
                (Some(report), Some(wait))
            }
        };
        let severity = report.as_ref().map(|report| report.fault.severity());
        let mut spell = match severity {
            None => *self.well.insert(StateSpell::after(self.well, now, step)),
            Some(severity) => {
                let spell = StateSpell::after(self.spells.get(&severity).copied(), now, step);
                self.spells.insert(severity, spell);
                self.well = None;
                spell
            }
        };
        let recorded = fleet.incidents.severity();
        if severity == recorded {
            self.relief = Duration::ZERO;
            spell = self.spell_of_successor(fleet, &report.as_ref()?.fault, (now, time))?;
        } else {
            self.relief += step;
        }
        let recovery_wait = recovery_wait(fleet, time);
        let mut remaining = wait.unwrap_or(recovery_wait).saturating_sub(spell.lasted);
        if severity < recorded {
            remaining = remaining.max(recovery_wait.saturating_sub(self.relief));
        }
        let lasted = now.saturating_sub(spell.first_seen);
        Some(PendingEvent {
            team: &fleet.spec.team,
            relation: EventRelation::of(fleet, report.as_ref()),
            remaining,
            change: IncidentChange {
                fleet: fleet.spec.name.clone(),
                report,
                lasted_ms: u64::try_from(lasted.as_millis()).unwrap_or(u64::MAX),
            },
        })
    }

    fn spell_of(&self, fault: &FleetFault) -> Option<StateSpell> {
        let known = self.faults.iter().find(|(known, _)| known.is_like(fault));
        known.map(|(_, spell)| *spell)
    }

    /// The spell of a fault that began after the recorded one, or has outlasted it. Two faults that take
    /// turns thus give no stream of events.
    fn spell_of_successor(
        &self,
        fleet: &FleetRecord,
        fault: &FleetFault,
        (now, time): (Duration, Timestamp),
    ) -> Option<StateSpell> {
        let recorded = fleet.incidents.fault().filter(|it| !it.is_like(fault))?;
        let spell = self.spell_of(fault)?;
        let age = now.saturating_sub(spell.first_seen) + EXAMINATION_INTERVAL;
        let is_later = age < time.since(fleet.incidents.events.last()?.at);
        (is_later || self.spell_of(recorded).is_none()).then_some(spell)
    }
}

impl StateSpell {
    /// The spell after one more sighting.
    fn after(before: Option<StateSpell>, now: Duration, step: Duration) -> StateSpell {
        StateSpell {
            first_seen: before.map_or(now, |spell| spell.first_seen),
            last_seen: now,
            lasted: before.map_or(Duration::ZERO, |spell| spell.lasted + step),
        }
    }
}

/// Slowing recoveries bounds the messages of a fleet that keeps failing, and hides no failure.
fn recovery_wait(fleet: &FleetRecord, time: Timestamp) -> Duration {
    let beginnings = fleet.incidents.beginnings();
    let recent = beginnings.filter(|at| time.since(*at) < HOUR).count();
    RECOVERY_WAIT * (1 << recent.saturating_sub(2).min(RECOVERY_DOUBLINGS_MAX))
}

fn examine_fleet(
    ledger: &Ledger,
    fleet: &FleetRecord,
    sighting: FleetSighting<'_>,
    now: Timestamp,
) -> ExaminedState {
    let unobserved = |why: &str, wait: Duration| {
        let fault = FleetFault::Unobserved(shortened(why));
        ExaminedState::Faulty(fault.into(), wait, Vec::new())
    };
    let seen = match sighting {
        _ if fleet.total() == 0 => return ExaminedState::Well,
        FleetSighting::Outdated => return ExaminedState::Undecided,
        FleetSighting::Unwatched(why) => return unobserved(&why, UNKNOWN_WAIT),
        FleetSighting::Fresh(seen) => seen,
    };
    if let Some(error) = &seen.error {
        // Local instances end with their provider's daemon.
        let wait = match fleet.spec.provider {
            ProviderKind::Local => FAILURE_WAIT,
            _ => UNKNOWN_WAIT,
        };
        return unobserved(&format!("its provider is not responding: {error}"), wait);
    }
    let examination = ExaminedFleet {
        fleet,
        rollout: fleet.active.and_then(|id| ledger.rollouts().get(&id)),
        seen,
        now,
    };
    let faults = examination.faults().into_iter();
    let faults = faults.filter_map(|it| Some((wait_for(ledger, &examination, &it.fault)?, it)));
    let mut faults: Vec<(Duration, FaultReport)> = faults.collect();
    // A fault that needs a long wait must not delay another one.
    faults.sort_by_key(|(wait, it)| (*wait, std::cmp::Reverse(it.fault.severity())));
    let mut faults = faults.into_iter();
    if let Some((wait, mut report)) = faults.next() {
        report.line = report.line.as_deref().map(shortened);
        return ExaminedState::Faulty(report, wait, faults.map(|(_, it)| it.fault).collect());
    }
    match examination.missing_figures() {
        Some(missing) if missing.is_total => unobserved(&missing.reason, UNKNOWN_WAIT),
        _ if examination.serving().next().is_none() => ExaminedState::Undecided,
        _ if examination.unproven_recovery().is_some() => ExaminedState::Undecided,
        _ => ExaminedState::Well,
    }
}

/// How long a fault must last. `None` if it needs nobody's attention.
fn wait_for(
    ledger: &Ledger,
    examination: &ExaminedFleet<'_>,
    fault: &FleetFault,
) -> Option<Duration> {
    match *fault {
        FleetFault::OutOfService { .. } if is_growing(ledger, examination) => None,
        FleetFault::OutOfService { serving: 0, .. } => Some(FAILURE_WAIT),
        FleetFault::OutOfService { total, .. } => {
            let missing = (total as usize).saturating_sub(examination.accounted_for());
            // After a restore, the declared size may be an old one.
            let counts =
                missing * ONE_MISSING_IN >= total as usize && examination.fleet.restore.is_none();
            counts.then_some(SHORTAGE_WAIT)
        }
        FleetFault::Unreachable(_) | FleetFault::Unobserved(_) => Some(UNKNOWN_WAIT),
        FleetFault::Requests { .. } | FleetFault::Exits { .. } | FleetFault::OutOfMemory { .. } => {
            Some(FAILURE_WAIT)
        }
    }
}

/// Whether the fleet lacks only instances that were just added, and are still on their way.
fn is_growing(ledger: &Ledger, examination: &ExaminedFleet<'_>) -> bool {
    let ExaminedFleet { fleet, seen, .. } = *examination;
    let before = fleet.incidents.size_before_growth(examination.now);
    before.is_some_and(|before| examination.accounted_for() >= before as usize) && {
        let busy: BTreeSet<_> = ledger.busy_instances(fleet).into_iter().collect();
        let is_expected = |view: &InstanceView| view.available() || busy.contains(&view.name);
        seen.instances.iter().all(is_expected)
    }
}

fn shortened(text: &str) -> String {
    text.chars().take(TEXT_MAX).collect()
}
