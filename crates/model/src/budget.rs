//! Rate limiting for cloud API calls: computes when a call can be sent without being throttled.
//!
//! Each limit is a token bucket, and a call takes one token from every bucket that applies. The
//! caller learns how long to wait and its tokens are reserved, so it need not retry and callers are
//! served in order.
//!
//! ```text
//! level     2    1    0   -1   -2
//! wait      0    0   one refill, two, three ...        of the call's emptiest bucket
//! ```
//!
//! Calls for serving instances have priority, because they must not wait behind a hundred bakes.
//! Only they may reserve tokens arbitrarily far ahead. Other calls reserve only for the near
//! future; beyond that they are queued and given a time to retry.
//!
//! A token reserved for later lowers the bucket's capacity until it is used. Otherwise a burst
//! could exceed the capacity of the cloud's own bucket.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// One token, in units of what a refill of one token per minute adds in a millisecond.
const TOKEN: i64 = 60_000;
/// One in this many tokens of a full bucket is held back, because calls are not sent exactly at
/// their reserved time.
const SPARE: i64 = 10;
/// A refill rate, in tokens per minute, above that of any cloud.
const REFILL_MAX: u32 = 1_000_000;
/// Longer than any bucket takes to fill, in milliseconds.
const LONG: i64 = 24 * 3600 * 1000;
/// The full share of a refill, in thousandths.
const WHOLE: i64 = 1000;
/// The minimum share, no matter how often other clients compete.
const LEAST: i64 = 20;
/// Milliseconds in which the farm's share of a refill recovers from nothing to all.
const FORGIVEN: i64 = 20 * 60_000;
/// Signs of other clients within this many milliseconds count as one.
const ONE_NEWS: u64 = 10_000;
/// Number of buckets above which full ones are dropped.
const BUCKETS: usize = 1024;

/// How many milliseconds ahead low-priority calls may reserve: enough to saturate a limit, with
/// little delay for others.
const NEAR: u64 = 300;

/// The priority of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallerRank {
    /// Has priority, because serving instances depend on it.
    First,
    /// A low-priority call on its first attempt.
    New,
    /// A low-priority call whose turn in the queue has come.
    Called,
}

/// The response to a request for a permit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PermitDecision {
    /// Send the call in this many milliseconds.
    Send(u64),
    /// Retry in this many milliseconds. No tokens were taken.
    Again(u64),
}

/// One rate limit of a cloud that applies to a call.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RateLimit {
    /// The bucket's name, which identifies the limited operation and its scope.
    pub bucket: String,
    /// Tokens refilled per minute; at least 1.
    pub per_minute: u32,
    /// The bucket's capacity in tokens.
    pub burst: u32,
}

/// Rate-limit information from a cloud's response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LimitFeedback {
    /// The limit concerned.
    pub limit: RateLimit,
    /// The remaining tokens, if the response reports them.
    pub left: Option<u32>,
    /// Milliseconds for which the cloud accepts no calls.
    pub closed_ms: u64,
    /// This limit may have throttled a call that had a permit, which means that other clients use
    /// it.
    pub crowded: bool,
}

/// The farm's share of a refill, and when it was determined.
#[derive(Clone, Copy, Debug)]
struct RefillShare {
    thousandths: i64,
    since: u64,
}

#[derive(Clone, Debug)]
struct TokenBucket {
    level: i64,
    /// The time of the last update, in milliseconds.
    at: u64,
    per_minute: i64,
    /// None unless another client appears to share this limit.
    share: Option<RefillShare>,
    brim: i64,
    /// The times at which reserved tokens will be used, ascending.
    later: Vec<u64>,
    /// Tokens for queued callers that will retry.
    line: i64,
}

fn elapsed_between(from: u64, to: u64) -> i64 {
    i64::try_from(to.saturating_sub(from)).unwrap_or(i64::MAX)
}

impl TokenBucket {
    /// The farm's share of a refill, in thousandths. It recovers over time, because other clients
    /// leave.
    fn share(&self, now: u64) -> i64 {
        self.share.map_or(WHOLE, |share| {
            let grown = elapsed_between(share.since, now).min(FORGIVEN) * WHOLE / FORGIVEN;
            (share.thousandths + grown).min(WHOLE)
        })
    }

    fn fill(&mut self, now: u64) {
        self.later.retain(|at| *at > now);
        let elapsed = elapsed_between(self.at, now).min(LONG);
        let later = i64::try_from(self.later.len()).unwrap_or(i64::MAX);
        let filled = self.level + elapsed * self.per_minute * self.share(now) / WHOLE;
        // If the capacity has dropped below the level, keep the excess.
        let brim = (self.brim - later * TOKEN).max(self.level);
        self.line = (self.line - (filled - self.level)).max(0);
        self.level = filled.min(brim);
        self.at = self.at.max(now);
    }

    /// Milliseconds until the bucket has a token.
    fn wait(&self, now: u64) -> u64 {
        self.time_to_refill((TOKEN - self.level).max(0), now)
    }

    /// Milliseconds until `missing` has been refilled.
    fn time_to_refill(&self, missing: i64, now: u64) -> u64 {
        let missing = missing.saturating_mul(WHOLE);
        let refill = (self.per_minute * self.share(now)).max(1);
        u64::try_from(missing)
            .unwrap_or(0)
            .div_ceil(refill.unsigned_abs())
    }

    fn halve_share(&mut self, now: u64) {
        // Calls throttled at about the same time count as one signal.
        if self.share.is_some_and(|share| share.since + ONE_NEWS > now) {
            return;
        }
        self.share = Some(RefillShare {
            thousandths: (self.share(now) / 2).max(LEAST),
            since: now,
        });
    }
}

/// The rate limits of all clouds that calls have encountered so far.
#[derive(Clone, Debug)]
pub struct CallBudget {
    buckets: BTreeMap<String, TokenBucket>,
    /// Usage before this time is unknown, so every bucket is assumed to have been empty then.
    began: u64,
    forget_at: usize,
}

impl CallBudget {
    /// Creates a budget that replaces a lost one, whose calls may have emptied every bucket. `now`,
    /// like all times here, is in milliseconds of any monotonic clock.
    pub fn drained_at(now: u64) -> CallBudget {
        CallBudget {
            buckets: BTreeMap::new(),
            began: now,
            forget_at: BUCKETS,
        }
    }

    fn bucket(&mut self, limit: &RateLimit, now: u64) -> &mut TokenBucket {
        let began = self.began;
        let bucket = self.buckets.entry(limit.bucket.clone());
        let bucket = bucket.or_insert_with(|| {
            let brim = i64::from(limit.burst) * TOKEN;
            TokenBucket {
                level: 0,
                at: began,
                per_minute: i64::from(limit.per_minute.clamp(1, REFILL_MAX)),
                share: None,
                brim: (brim - brim / SPARE).max(TOKEN),
                later: Vec::new(),
                line: 0,
            }
        });
        bucket.fill(now);
        bucket
    }

    /// Decides when a call may be sent. Takes a token from each limit if that is soon or the call
    /// has priority.
    ///
    /// # Errors
    /// The required wait, if it exceeds `within`. No tokens are taken.
    pub fn request_permit(
        &mut self,
        limits: &[RateLimit],
        rank: CallerRank,
        now: u64,
        within: u64,
    ) -> Result<PermitDecision, u64> {
        // The limits that this call must queue for. Waiting for a narrow limit does not block
        // others at a wide one.
        let mut short = Vec::new();
        let mut turn = 0;
        for limit in limits {
            let bucket = self.bucket(limit, now);
            let wait = bucket.wait(now);
            let is_short = match rank {
                CallerRank::First => false,
                CallerRank::New => bucket.line > 0 || wait > NEAR,
                CallerRank::Called => wait > NEAR,
            };
            if is_short {
                let behind = bucket.time_to_refill(bucket.line + TOKEN, now);
                turn = turn.max(behind).max(wait.saturating_sub(NEAR));
                short.push(limit);
            }
        }
        if short.is_empty() {
            return self.reserve(limits, now, within).map(PermitDecision::Send);
        }
        if turn > within {
            return Err(turn);
        }
        for limit in short {
            self.bucket(limit, now).line += TOKEN;
        }
        Ok(PermitDecision::Again(turn))
    }

    /// Takes a token from each limit and returns the milliseconds until the call may be sent.
    ///
    /// # Errors
    /// The required wait, if it exceeds `within`. No tokens are taken.
    pub fn reserve(&mut self, limits: &[RateLimit], now: u64, within: u64) -> Result<u64, u64> {
        let mut wait = 0;
        for limit in limits {
            wait = wait.max(self.bucket(limit, now).wait(now));
        }
        if wait > within {
            return Err(wait);
        }
        for limit in limits {
            let bucket = self.bucket(limit, now);
            bucket.level -= TOKEN;
            if wait > 0 {
                let place = bucket.later.partition_point(|at| *at <= now + wait);
                bucket.later.insert(place, now + wait);
            }
        }
        self.drop_full_buckets(now);
        Ok(wait)
    }

    /// Corrects a bucket from the cloud's feedback. It can only lower the count: other clients may
    /// share the bucket, while a higher count may just omit calls in flight.
    pub fn apply_feedback(&mut self, feedback: &LimitFeedback, now: u64) {
        let bucket = self.bucket(&feedback.limit, now);
        if let Some(left) = feedback.left {
            let later = i64::try_from(bucket.later.len()).unwrap_or(i64::MAX);
            bucket.level = bucket.level.min((i64::from(left) - later) * TOKEN);
        }
        if feedback.closed_ms > 0 {
            let closed = i64::try_from(feedback.closed_ms).unwrap_or(i64::MAX);
            let open = TOKEN - closed.min(LONG) * bucket.per_minute;
            bucket.level = bucket.level.min(open);
        }
        if feedback.crowded {
            bucket.halve_share(now);
        }
    }

    /// Drops full buckets, which would be re-created in the same state. Most belong to a single VM
    /// that was deleted long ago.
    fn drop_full_buckets(&mut self, now: u64) {
        if self.buckets.len() < self.forget_at {
            return;
        }
        let began = self.began;
        self.buckets.retain(|_, bucket| {
            bucket.fill(now);
            let fresh = elapsed_between(began, now).min(LONG) * bucket.per_minute;
            let is_full = bucket.level >= fresh.min(bucket.brim);
            !is_full || !bucket.later.is_empty() || bucket.share(now) < WHOLE
        });
        self.forget_at = BUCKETS.max(self.buckets.len() * 2);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: u64 = 60_000;

    fn limit(bucket: &str, per_minute: u32, burst: u32) -> RateLimit {
        RateLimit {
            bucket: bucket.to_owned(),
            per_minute,
            burst,
        }
    }

    /// A budget whose buckets are full.
    fn budget() -> (CallBudget, u64) {
        (CallBudget::drained_at(0), 1_000 * MINUTE)
    }

    #[test]
    fn calls_wait_their_turn_for_the_emptiest_bucket() {
        let (mut budget, now) = budget();
        let (own, all) = (limit("own", 4, 10), limit("all", 600, 200));
        let call = [all.clone(), own.clone()];
        let waits: Vec<_> = (0..11)
            .map(|_| budget.reserve(&call, now, MINUTE))
            .collect();
        assert_eq!(waits[..9], [Ok(0); 9], "nine of ten");
        assert_eq!(waits[9..], [Ok(15_000), Ok(30_000)], "four a minute");
        // A call that does not need that one does not wait for it.
        assert_eq!(budget.reserve(&[all], now, 0), Ok(0));
        assert_eq!(budget.reserve(&[own], now, 40_000), Err(45_000));
    }

    #[test]
    fn a_new_budget_starts_with_empty_buckets() {
        let mut budget = CallBudget::drained_at(7 * MINUTE);
        let own = [limit("own", 4, 12)];
        assert_eq!(budget.reserve(&own, 7 * MINUTE, MINUTE), Ok(15_000));
        let other = [limit("other", 4, 12)];
        assert_eq!(budget.reserve(&other, 8 * MINUTE, 0), Ok(0));
    }

    #[test]
    fn server_feedback_about_other_clients_drains_the_bucket() {
        let (mut budget, now) = budget();
        let all = limit("all", 60, 200);
        let heard = |left, closed_ms| LimitFeedback {
            limit: all.clone(),
            left,
            closed_ms,
            crowded: false,
        };
        let call = std::slice::from_ref(&all);
        budget.apply_feedback(&heard(Some(500), 0), now);
        assert_eq!(budget.reserve(call, now, 0), Ok(0));
        budget.apply_feedback(&heard(Some(0), 0), now);
        assert_eq!(budget.reserve(call, now, MINUTE), Ok(1_000));
        budget.apply_feedback(&heard(None, 30_000), now);
        assert_eq!(budget.reserve(call, now, MINUTE), Ok(30_000));
    }

    #[test]
    fn after_throttling_the_budget_temporarily_uses_half_of_the_refill_rate() {
        let (mut budget, now) = budget();
        let all = limit("all", 60, 200);
        let crowded = LimitFeedback {
            limit: all.clone(),
            left: Some(0),
            closed_ms: 0,
            crowded: true,
        };
        budget.apply_feedback(&crowded, now);
        // News of the same moment.
        budget.apply_feedback(&crowded, now + 50);
        let call = [all];
        assert_eq!(budget.reserve(&call, now + 50, MINUTE), Ok(2_000));
        let later = now + 30 * MINUTE;
        let waits: Vec<_> = (0..181)
            .map(|_| budget.reserve(&call, later, MINUTE))
            .collect();
        assert_eq!(waits[179..], [Ok(0), Ok(1_000)], "all of it is back");
    }

    /// The cloud's bucket: full at the beginning, and it refuses.
    struct Cloud {
        level: i64,
        at: u64,
        limit: RateLimit,
    }

    impl Cloud {
        fn call(&mut self, now: u64) -> bool {
            let gone = i64::try_from(now - self.at).expect("a short test");
            let full = i64::from(self.limit.burst) * TOKEN;
            self.level = (self.level + gone * i64::from(self.limit.per_minute)).min(full);
            self.at = now;
            let admitted = self.level >= TOKEN;
            self.level -= if admitted { TOKEN } else { 0 };
            admitted
        }
    }

    #[test]
    fn the_cloud_refuses_no_call_that_was_reserved() {
        // Pseudo-random, the same every time.
        let mut dice = 88_172_645_463_325_252_u64;
        let mut roll = |sides: u64| {
            dice ^= dice << 13;
            dice ^= dice >> 7;
            dice ^= dice << 17;
            dice % sides
        };
        for _ in 0..200 {
            let limits = [
                limit("own", 1 + roll(20) as u32, 2 + roll(40) as u32),
                limit("all", 20 + roll(600) as u32, 20 + roll(300) as u32),
            ];
            let (mut budget, start) = budget();
            let mut now = start;
            let mut sent = Vec::new();
            for _ in 0..400 {
                now += roll(3) * roll(4_000);
                let touched = match roll(3) {
                    0 => &limits[..],
                    _ => &limits[1..],
                };
                let rank =
                    [CallerRank::First, CallerRank::New, CallerRank::Called][roll(3) as usize];
                if let Ok(PermitDecision::Send(wait)) =
                    budget.request_permit(touched, rank, now, 20 * MINUTE)
                {
                    sent.push((now + wait, touched.len()));
                }
            }
            sent.sort_unstable();
            for (place, limit) in limits.iter().enumerate() {
                let mut cloud = Cloud {
                    level: i64::from(limit.burst) * TOKEN,
                    at: start,
                    limit: limit.clone(),
                };
                let ours = sent
                    .iter()
                    .filter(|(_, touched)| place == 1 || *touched == 2);
                for (at, _) in ours {
                    assert!(cloud.call(*at), "{limit:?} refused a call at {at}");
                }
            }
        }
    }

    #[test]
    fn queued_calls_use_the_full_rate_limit() {
        let (mut budget, now) = budget();
        let all = [limit("all", 600, 200)];
        let waits = (0..10_000).map(|_| budget.reserve(&all, now, u64::MAX));
        let last = waits.last().expect("calls").expect("there is time");
        let least = (10_000 - 200) * 100;
        assert!(last >= least && last < least + least / 100, "{last} ms");
    }

    #[test]
    fn priority_callers_skip_the_queue_and_the_others_use_the_remaining_rate() {
        let (mut budget, start) = budget();
        let all = [limit("all", 600, 200)];
        // A thousand want a call at once, and each as many again when it has had its own.
        let mut waits: Vec<(u64, CallerRank)> =
            (0..1_000).map(|_| (start, CallerRank::New)).collect();
        let (mut sent, mut rounds, mut slowest) = (0, 0, 0);
        let end = start + 20 * MINUTE;
        for now in (start..end).step_by(100) {
            // A quarter of the limit is for fleets.
            if now % 400 == 0 {
                match budget.request_permit(&all, CallerRank::First, now, MINUTE) {
                    Ok(PermitDecision::Send(wait)) => slowest = slowest.max(wait),
                    other => panic!("{other:?}"),
                }
                sent += 1;
            }
            for (at, rank) in &mut waits {
                if *at > now {
                    continue;
                }
                rounds += 1;
                (*at, *rank) = match budget.request_permit(&all, *rank, now, u64::MAX) {
                    Ok(PermitDecision::Send(wait)) => {
                        sent += 1;
                        (now + wait + 200, CallerRank::New)
                    }
                    Ok(PermitDecision::Again(wait)) => (now + wait, CallerRank::Called),
                    Err(late) => panic!("{late} ms"),
                };
            }
        }
        assert!(slowest <= NEAR + 1_000, "{slowest} ms");
        let most = 20 * 600 + 200;
        assert!(
            sent > most * 95 / 100 && sent <= most + 20,
            "{sent} of {most}"
        );
        assert!(rounds < 3 * sent, "{rounds} questions for {sent} calls");
    }

    #[test]
    fn waiting_for_a_narrow_limit_does_not_block_callers_of_a_wider_one() {
        let (mut budget, now) = budget();
        let (own, all) = (limit("own", 4, 10), limit("all", 600, 200));
        let both = [all.clone(), own];
        let turns: Vec<_> = (0..20)
            .map(|_| budget.request_permit(&both, CallerRank::New, now, u64::MAX))
            .collect();
        assert_eq!(
            turns[8..10],
            [
                Ok(PermitDecision::Send(0)),
                Ok(PermitDecision::Again(15_000))
            ]
        );
        assert_eq!(turns[19], Ok(PermitDecision::Again(11 * 15_000)));
        let free = budget.request_permit(&[all], CallerRank::New, now, u64::MAX);
        assert_eq!(free, Ok(PermitDecision::Send(0)));
    }

    #[test]
    fn buckets_of_machines_that_are_gone_are_forgotten() {
        let (mut budget, mut now) = budget();
        for machine in 0..20_000 {
            now += 100;
            let own = limit(&format!("machine-{machine}"), 4, 12);
            assert_eq!(budget.reserve(&[own], now, 0), Ok(0));
        }
        assert!(
            budget.buckets.len() < 4 * BUCKETS,
            "{}",
            budget.buckets.len()
        );
    }
}
