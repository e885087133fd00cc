//! Selects the entries to deliver next.
//!
//! At most one request per entry is in flight, so the messages of a subject arrive in order. The
//! exception is a request whose sender has given up or was replaced as leader: it may arrive late and
//! overwrite a newer status. A result that is posted in such a period is posted again after it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use oast_model::task::EndStatus;
use oast_model::time::Timestamp;

use super::limits::{HOUR, Importance, RateAccount};
use crate::state::{
    DeliveryFailure, DeliveryOutcome, DeliveryResult, Ledger, NOTICE_BURST, OutboxDestination,
    OutboxEntry, OutboxKey, OutboxMessage, REPEAT_AFTER, ReportedState, RolloutStanding, StageKind,
};

/// Deliveries in flight.
const IN_FLIGHT_MAX: usize = 128;
/// Deliveries in flight to one working destination on a Git host.
const PARALLEL_MAX: usize = 4;
/// The period in which a rule gets at most [`NOTICE_BURST`] notifications of one topic.
const BURST_PERIOD: Duration = Duration::from_secs(30 * 60);
/// How long the first status of a monorepo's pipeline waits for the run to be read. Most such runs
/// are skipped, and each pending status would double their cost.
const READING_GRACE: Duration = Duration::from_secs(5 * 60);
/// How long an undelivered message is kept.
const WAITING_KEPT: Duration = Duration::from_secs(7 * 24 * 60 * 60);
/// How long a delivered message is remembered.
const SETTLED_KEPT: Duration = Duration::from_secs(24 * 60 * 60);
/// How long a commit's failure is remembered, so that a skipped run does not turn it into a success.
const FAILURE_KEPT: Duration = Duration::from_secs(90 * 24 * 60 * 60);
/// Undelivered messages per destination.
const WAITING_MAX: usize = 2_000;
/// Delivered messages that are remembered per destination, and as many failures of commits.
const SETTLED_MAX: usize = 200;

/// An entry that the leader should send now.
#[derive(Clone, Debug)]
pub struct PlannedDelivery {
    /// Its key.
    pub key: OutboxKey,
    /// The entry as it was planned.
    pub entry: OutboxEntry,
    account: RateAccount,
    started: Timestamp,
}

/// The work of one turn.
#[derive(Clone, Debug, Default)]
pub struct DeliveryPlan {
    /// The entries to send.
    pub deliveries: Vec<PlannedDelivery>,
    /// The removals to propose.
    pub expired: Vec<DeliveryResult>,
    /// The destination of each removed message that was never delivered.
    pub dropped: Vec<OutboxDestination>,
    /// Some messages only wait for time to pass.
    pub has_backlog: bool,
}

/// The leader's memory of its deliveries during one term.
#[derive(Clone, Debug, Default)]
pub struct DeliveryPlanner {
    /// The time of each recent request.
    requests: BTreeMap<RateAccount, Vec<Timestamp>>,
    /// The entries whose results the ledger does not have yet.
    busy: BTreeSet<OutboxKey>,
    /// Until when an older request may still arrive for an entry.
    doubts: BTreeMap<OutboxKey, Timestamp>,
}

/// An account's use of its limits during one turn.
#[derive(Default)]
struct AccountUse {
    /// The requests within each of its limits.
    used: Vec<u32>,
    /// The results that are or will be due, for which the hourly limit keeps room.
    owed: u32,
    is_throttled: bool,
}

type Row<'a> = (&'a OutboxKey, &'a OutboxEntry);

impl DeliveryPlanner {
    /// The planner of a new leader. The ledger must have everything that earlier leaders committed.
    pub fn new(ledger: &Ledger, now: Timestamp) -> DeliveryPlanner {
        let mut planner = DeliveryPlanner::default();
        for (destination, record) in ledger.destinations().iter() {
            let spec = ledger.destination_spec(destination);
            if let Some(account) = spec.and_then(RateAccount::of) {
                let times = planner.requests.entry(account).or_default();
                for (end, count) in &record.requests {
                    times.extend((0..*count).map(|_| now.min(*end)));
                }
            }
        }
        for (key, entry) in ledger.outbox().iter() {
            if entry.is_waiting || entry.message.is_in_progress() {
                planner.doubts.insert(key.clone(), now + REPEAT_AFTER);
            }
        }
        planner
    }

    /// Plans a turn. Each planned entry stays busy until [`DeliveryPlanner::release`].
    pub fn plan(&mut self, ledger: &Ledger, now: Timestamp) -> DeliveryPlan {
        self.forget(now);
        let mut plan = DeliveryPlan::default();
        let mut accounts: BTreeMap<&OutboxDestination, RateAccount> = BTreeMap::new();
        let mut uses: BTreeMap<RateAccount, AccountUse> = BTreeMap::new();
        let mut due: Vec<(Importance, Row<'_>)> = Vec::new();
        let rows: Vec<Row<'_>> = ledger.outbox().iter().collect();
        for rows in rows.chunk_by(|a, b| a.0.destination == b.0.destination) {
            let rows = self.expire(ledger, rows, now, &mut plan);
            let Some(destination) = rows.first().map(|&(key, _)| &key.destination) else {
                continue;
            };
            let spec = ledger.destination_spec(destination);
            let record = ledger.destinations().get(destination);
            let (Some(account), Some(record)) = (spec.and_then(RateAccount::of), record) else {
                continue;
            };
            let usage = uses.entry(account.clone());
            let usage = usage.or_insert_with(|| self.use_of(&account, now));
            usage.is_throttled |= record.is_throttled(now);
            accounts.insert(destination, account);
            for (key, entry) in rows {
                let importance = Importance::of(destination, entry);
                let is_status = matches!(destination, OutboxDestination::Statuses(_));
                usage.owed += u32::from(match entry.message.is_in_progress() {
                    true => is_status || entry.shows_progress,
                    false => entry.is_waiting && importance == Importance::Result,
                });
                if entry.is_waiting
                    && !self.busy.contains(key)
                    && !ledger.is_in_doubt(entry.revision)
                {
                    plan.has_backlog = true;
                    // The failures may be those of one commit, so each other one gets an attempt.
                    let is_untried = entry.failures == 0 && destination.repository().is_some();
                    if now >= earliest_delivery(entry)
                        && (is_untried || now >= record.not_before)
                        && !may_yet_be_skipped(ledger, destination, entry, now)
                    {
                        due.push((importance, (key, entry)));
                    }
                }
            }
        }
        // Notifications keep their order. A status that fails again and again lets others pass.
        due.sort_by_key(|(importance, (_, entry))| {
            let is_notice = matches!(entry.message, OutboxMessage::Notice(_));
            let failures = if is_notice { 0 } else { entry.failures };
            (failures, *importance, entry.revision)
        });
        for (importance, (key, entry)) in due {
            let account = &accounts[&key.destination];
            let usage = uses.get_mut(account).expect("inserted with the account");
            let cost = account.cost(entry);
            if usage.has_room(account, importance, cost) && self.has_slot(ledger, key) {
                usage.used.iter_mut().for_each(|used| *used += cost);
                let times = self.requests.entry(account.clone()).or_default();
                times.extend((0..cost).map(|_| now));
                self.busy.insert(key.clone());
                plan.deliveries.push(PlannedDelivery {
                    key: key.clone(),
                    entry: entry.clone(),
                    account: account.clone(),
                    started: now,
                });
            }
        }
        plan
    }

    /// Turns the end of an attempt into the result to propose. A success has its number of requests.
    pub fn finish(
        &mut self,
        delivery: PlannedDelivery,
        attempt: Result<u32, (DeliveryFailure, String)>,
        now: Timestamp,
    ) -> DeliveryResult {
        let PlannedDelivery {
            key,
            entry,
            account,
            started,
        } = delivery;
        let mut estimated = account.cost(&entry);
        let times = self.requests.entry(account).or_default();
        times.retain(|time| {
            let is_estimate = estimated > 0 && *time == started;
            estimated -= u32::from(is_estimate);
            !is_estimate
        });
        let was_in_progress = entry.message.is_in_progress();
        let outcome = match attempt {
            Ok(requests) => {
                times.extend((0..requests).map(|_| now));
                let is_result = matches!(entry.message, OutboxMessage::Run(_)) && !was_in_progress;
                let repeat = is_result && self.doubts.get(&key).is_some_and(|end| started < *end);
                DeliveryOutcome::Delivered { requests, repeat }
            }
            Err((failure, message)) => {
                if was_in_progress && failure == DeliveryFailure::Unavailable {
                    self.doubts.insert(key.clone(), now + REPEAT_AFTER);
                }
                DeliveryOutcome::Failed { failure, message }
            }
        };
        DeliveryResult {
            key,
            revision: entry.revision,
            was_in_progress,
            outcome,
        }
    }

    /// Lets an entry be planned again, once the ledger has its result.
    pub fn release(&mut self, key: &OutboxKey) {
        self.busy.remove(key);
    }

    fn forget(&mut self, now: Timestamp) {
        let busy = &self.busy;
        self.doubts
            .retain(|key, end| now < *end || busy.contains(key));
        self.requests.retain(|account, times| {
            let periods = account.limits().iter().map(|(period, _)| *period);
            let longest = periods.max().unwrap_or_default();
            // A clock that was set back must not keep requests in the future.
            times.iter_mut().for_each(|time| *time = now.min(*time));
            times.retain(|time| now.since(*time) < longest);
            !times.is_empty()
        });
    }

    fn use_of(&self, account: &RateAccount, now: Timestamp) -> AccountUse {
        let times = self.requests.get(account).map_or(&[][..], Vec::as_slice);
        let within = |(period, _): &(Duration, u32)| {
            let count = times.iter().filter(|it| now.since(**it) < *period).count();
            u32::try_from(count).unwrap_or(u32::MAX)
        };
        AccountUse {
            used: account.limits().iter().map(within).collect(),
            ..AccountUse::default()
        }
    }

    /// Whether another request may start. Notifications and deployments go one at a time to keep their
    /// order, and so do the attempts on a destination that fails.
    fn has_slot(&self, ledger: &Ledger, key: &OutboxKey) -> bool {
        let record = ledger.destinations().get(&key.destination);
        let is_working = record.is_some_and(|record| record.problem.is_none());
        let limit = match key.destination {
            OutboxDestination::Statuses(_) | OutboxDestination::Checks(_) if is_working => {
                PARALLEL_MAX
            }
            _ => 1,
        };
        let same = self.busy.iter();
        let same = same.filter(|busy| busy.destination == key.destination);
        self.busy.len() < IN_FLIGHT_MAX && same.count() < limit
    }

    /// Plans the removals among one destination's entries, and returns the others.
    fn expire<'a>(
        &mut self,
        ledger: &Ledger,
        rows: &[Row<'a>],
        now: Timestamp,
        plan: &mut DeliveryPlan,
    ) -> Vec<Row<'a>> {
        let mut newest_first = rows.to_vec();
        newest_first.sort_by_key(|(_, entry)| std::cmp::Reverse(entry.revision));
        let (mut waiting, mut settled, mut failed) = (0, 0, 0);
        let mut deployed = BTreeSet::new();
        newest_first.retain(|&(key, entry)| {
            let age = now.since(entry.changed_at);
            let (is_open, is_outdated) = match &entry.message {
                OutboxMessage::Rollout(it) => {
                    // Creating an older deployment would make it the fleet's active one.
                    let is_outdated = deployed.contains(&it.fleet) && !entry.shows_progress;
                    if it.standing == RolloutStanding::Succeeded {
                        deployed.insert(it.fleet.clone());
                    }
                    (ledger.rollouts().contains(&it.rollout), is_outdated)
                }
                OutboxMessage::Run(_) | OutboxMessage::Notice(_) => {
                    let mut runs = entry.open_runs.iter();
                    (runs.any(|id| ledger.runs().contains(id)), false)
                }
            };
            let is_over = if entry.is_waiting {
                waiting += 1;
                age > WAITING_KEPT || waiting > WAITING_MAX
            } else if shows_failure(entry) {
                failed += 1;
                age > FAILURE_KEPT || failed > SETTLED_MAX
            } else {
                settled += 1;
                age > SETTLED_KEPT || settled > SETTLED_MAX
            };
            if is_open || !(is_over || is_outdated) || !self.busy.insert(key.clone()) {
                return true;
            }
            if entry.is_waiting && !is_outdated {
                plan.dropped.push(key.destination.clone());
            }
            plan.expired.push(DeliveryResult {
                key: key.clone(),
                revision: entry.revision,
                was_in_progress: false,
                outcome: DeliveryOutcome::Expired,
            });
            false
        });
        newest_first
    }
}

impl AccountUse {
    fn has_room(&self, account: &RateAccount, importance: Importance, cost: u32) -> bool {
        let fits = |(&(period, limit), used): (&(Duration, u32), &u32)| {
            let is_reserved = period == HOUR && importance != Importance::Result;
            let reserved = if is_reserved { self.owed } else { 0 };
            used + reserved + cost <= importance.share_of(limit)
        };
        !self.is_throttled && account.limits().iter().zip(&self.used).all(fits)
    }
}

/// Whether a settled entry was delivered, and blocks a merge.
fn shows_failure(entry: &OutboxEntry) -> bool {
    let OutboxMessage::Run(run) = &entry.message else {
        return false;
    };
    let ReportedState::Ended(ending) = run.state else {
        return false;
    };
    entry.failures == 0 && !matches!(ending, EndStatus::Succeeded | EndStatus::Skipped)
}

/// Whether this is a commit's first status from a pipeline that shares its remote, and is still read.
fn may_yet_be_skipped(
    ledger: &Ledger,
    destination: &OutboxDestination,
    entry: &OutboxEntry,
    now: Timestamp,
) -> bool {
    let is_read = matches!(&entry.message, OutboxMessage::Run(run)
        if run.state == ReportedState::Running && run.stage == StageKind::Source);
    let has_siblings = || {
        let all = ledger.repositories();
        let own = destination.repository().and_then(|name| all.get(name));
        own.is_some_and(|own| {
            let mut others = all.iter().map(|(_, other)| &other.spec);
            others.any(|other| other.url == own.spec.url && other.name != own.spec.name)
        })
    };
    is_read
        && entry.created == entry.revision
        && now < entry.changed_at + READING_GRACE
        && has_siblings()
}

/// The earliest time of an entry's delivery. A topic that repeats is held back, and the notices that
/// arrive meanwhile become one.
fn earliest_delivery(entry: &OutboxEntry) -> Timestamp {
    match entry.recent.first() {
        Some(first) if entry.recent.len() >= NOTICE_BURST => {
            entry.not_before.max(*first + BURST_PERIOD)
        }
        _ => entry.not_before,
    }
}
