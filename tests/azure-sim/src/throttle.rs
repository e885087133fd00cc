//! Rate limits: the token buckets of Compute (per resource and per subscription) and of the
//! Resource Manager.
//!
//! A call takes one token from every bucket that it touches, or from none if any of them is empty.
//! The figures are Azure's published ones. The bucket names ending in `…3Min` come from recorded
//! traffic; the others are Compute's names for its token buckets.

use std::collections::BTreeMap;

use serde_json::json;

use crate::kind::Kind;
use crate::time::Moment;
use crate::wire::http::Method;
use crate::wire::problem::Problem;

/// The scope of a bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Scope {
    /// One resource.
    Resource,
    /// A whole subscription in one region.
    Subscription,
}

/// A published limit.
#[derive(Clone, Copy, Debug)]
struct Policy {
    name: &'static str,
    scope: Scope,
    per_minute: u64,
    burst: u64,
}

const fn of_resource(name: &'static str, per_minute: u64, burst: u64) -> Policy {
    Policy {
        name,
        scope: Scope::Resource,
        per_minute,
        burst,
    }
}

const fn of_subscription(name: &'static str, per_minute: u64, burst: u64) -> Policy {
    Policy {
        name,
        scope: Scope::Subscription,
        per_minute,
        burst,
    }
}

const VM_UPDATE: &[Policy] = &[
    of_subscription("UpdateVMSubscriptionMaximum", 500, 1500),
    of_resource("UpdateVMResource", 4, 12),
];
const VM_DELETE: &[Policy] = &[
    of_subscription("DeleteVMSubscriptionMaximum", 500, 1500),
    of_resource("DeleteVMResource", 4, 12),
];
const VM_CREATE: &[Policy] = &[
    of_subscription("PutVMSubscriptionMaximum", 500, 1500),
    of_resource("PutVMResource", 4, 12),
];
const VM_GET: &[Policy] = &[
    of_subscription("LowCostGetSubscriptionMaximum", 8000, 24000),
    of_resource("LowCostGetResource", 12, 36),
];
const VM_LIST: &[Policy] = &[of_subscription("HighCostGetSubscriptionMaximum", 300, 900)];
const SET_CREATE: &[Policy] = &[
    of_subscription("PutVMScaleSetSubscriptionMaximum", 125, 375),
    of_resource("PutVMScaleSetResource", 4, 12),
];
const SET_UPDATE: &[Policy] = &[
    of_subscription("UpdateVMScaleSetSubscriptionMaximum", 500, 1500),
    of_resource("UpdateVMScaleSetResource", 4, 12),
];
const SET_DELETE: &[Policy] = &[
    of_subscription("DeleteVMScaleSetSubscriptionMaximum", 175, 525),
    of_resource("DeleteVMScaleSetResource", 4, 12),
];
const SET_GET: &[Policy] = &[
    of_subscription("GetVMScaleSetSubscriptionMaximum", 800, 2400),
    of_resource("GetVMScaleSetResource", 12, 36),
];
const SET_VIEW: &[Policy] = &[
    of_subscription("HighCostGetVMScaleSetSubscriptionMaximum", 360, 1080),
    of_resource("HighCostGetVMScaleSetResource", 10, 30),
];
const INSTANCE_UPDATE: &[Policy] = &[
    of_subscription("UpdateVMScaleSetVMSubscriptionMaximum", 500, 1500),
    of_resource("UpdateVMScaleSetVMResource", 4, 12),
];
const INSTANCE_DELETE: &[Policy] = &[
    of_subscription("DeleteVMScaleSetVMSubscriptionMaximum", 500, 1500),
    of_resource("DeleteVMScaleSetVMResource", 4, 12),
];
const INSTANCE_GET: &[Policy] = &[
    of_subscription("GetVMScaleSetVMSubscriptionMaximum", 2000, 6000),
    of_resource("GetVMScaleSetVMResource", 12, 36),
];
const OPERATION_GET: &[Policy] = &[
    of_subscription("GetOperationSubscriptionMaximum", 5000, 15000),
    of_resource("GetOperationResource", 15, 45),
];
// The recordings show three-minute windows: the whole limit is available as a burst and refills
// within three minutes.
const DISK_WRITE: &[Policy] = &[of_subscription("CreateUpdateDisks3Min", 333, 1000)];
const VERSION_WRITE: &[Policy] = &[of_subscription(
    "CreateUpdateGalleryImageVersion3Min",
    125,
    375,
)];

/// The Resource Manager's limits for one principal in one subscription, refilled per second.
const READS: (&str, u64, u64) = ("reads", 25, 250);
const WRITES: (&str, u64, u64) = ("writes", 10, 200);
const DELETES: (&str, u64, u64) = ("deletes", 10, 200);

/// The properties of a call that determine its rate limits.
#[derive(Clone, Copy, Debug)]
pub struct Charge<'c> {
    /// The method.
    pub method: Method,
    /// The resource type; `None` for operation polls.
    pub kind: Option<Kind>,
    /// The call lists a collection.
    pub list: bool,
    /// The action at the end of the path, in lower case; empty without one.
    pub action: &'c str,
    /// The resource does not exist yet.
    pub creates: bool,
    /// The resource, or the operation, in lower case.
    pub key: &'c str,
    /// The subscription id.
    pub subscription: &'c str,
    /// The caller.
    pub principal: &'c str,
}

fn policies(charge: &Charge<'_>) -> &'static [Policy] {
    use Method::{Delete, Get, Patch, Post, Put};
    let Some(kind) = charge.kind else {
        return OPERATION_GET;
    };
    let stops = matches!(charge.action, "deallocate" | "poweroff");
    match (kind, charge.method) {
        (Kind::Machine, Get) if charge.list => VM_LIST,
        (Kind::Machine | Kind::Command | Kind::Extension, Get) => VM_GET,
        (Kind::Machine, Put) if charge.creates => VM_CREATE,
        (Kind::Machine, Post) if matches!(charge.action, "deallocate" | "simulateeviction") => {
            VM_DELETE
        }
        (Kind::Machine, Delete) => VM_DELETE,
        (Kind::Machine | Kind::Command | Kind::Extension, _) => VM_UPDATE,
        (Kind::Set, Get) if charge.list => &SET_VIEW[..1],
        (Kind::Set, Get) if charge.action == "instanceview" => SET_VIEW,
        (Kind::Set, Get) => SET_GET,
        (Kind::Set, Put) if charge.creates => SET_CREATE,
        (Kind::Set, Post) if stops => SET_DELETE,
        (Kind::Set, Put | Patch | Post) => SET_UPDATE,
        (Kind::Set, Delete) => SET_DELETE,
        (Kind::Instance, Get) if charge.list => SET_VIEW,
        (Kind::Instance, Post) if stops => INSTANCE_DELETE,
        (Kind::Instance | Kind::InstanceCommand, Get) => INSTANCE_GET,
        (Kind::Instance, Put | Patch | Post) | (Kind::InstanceCommand, _) => INSTANCE_UPDATE,
        (Kind::Instance, Delete) => INSTANCE_DELETE,
        (Kind::Version, Put | Patch) => VERSION_WRITE,
        (Kind::Disk, Put | Patch) => DISK_WRITE,
        _ => &[],
    }
}

/// Thousandths of a token, so that a refill needs no fractions.
#[derive(Clone, Copy, Debug)]
struct Bucket {
    milli: u64,
    at: Moment,
}

/// All buckets.
#[derive(Debug, Default)]
pub struct Throttle {
    buckets: BTreeMap<String, Bucket>,
    /// Tokens per minute that other clients take from each policy's refill.
    foreign: BTreeMap<String, u64>,
    /// Disables all limits.
    pub off: bool,
    refused: u64,
    /// Admitted calls since the last measurement, by subscription-wide limit.
    demand: BTreeMap<&'static str, BucketDemand>,
    /// The subscription-wide limits of the call that was admitted last.
    last_limits: Vec<&'static str>,
}

/// The calls that one limit has admitted.
#[derive(Debug)]
struct BucketDemand {
    calls: u64,
    per_minute: u64,
    burst: u64,
}

impl BucketDemand {
    /// The shortest time in which a full bucket admits these calls.
    fn least_ms(&self) -> u64 {
        self.admission_ms(self.calls)
    }

    fn admission_ms(&self, calls: u64) -> u64 {
        calls.saturating_sub(self.burst) * 60_000 / self.per_minute
    }
}

/// The headers that report the remaining tokens.
pub type Remaining = Vec<(&'static str, String)>;

impl Throttle {
    /// Simulates other clients that consume `per_minute` tokens of the refill of each of a policy's
    /// buckets.
    pub fn set_foreign(&mut self, policy: &str, per_minute: u64) {
        self.foreign.insert(policy.to_owned(), per_minute);
    }

    /// Empties a policy's buckets.
    pub fn drain(&mut self, policy: &str, now: Moment) {
        let of_policy = format!("{policy}@");
        for (_, bucket) in self
            .buckets
            .iter_mut()
            .filter(|(name, _)| name.starts_with(&of_policy))
        {
            *bucket = Bucket { milli: 0, at: now };
        }
    }

    /// Returns the shortest time in which any client could have sent the calls admitted since the
    /// last measurement, and starts a new one. Assumes one subscription and one principal.
    pub fn measure(&mut self) -> serde_json::Value {
        let demand = std::mem::take(&mut self.demand);
        let slowest = demand.iter().max_by_key(|(_, one)| one.least_ms());
        let manager = [READS, WRITES, DELETES].map(|(name, ..)| demand.get(name));
        json!({
            "leastMs": slowest.map_or(0, |(_, one)| one.least_ms()),
            "limit": slowest.map_or("", |(name, _)| *name),
            "calls": manager.iter().flatten().map(|one| one.calls).sum::<u64>(),
        })
    }

    /// The shortest time in which a limit of the current measurement admits so many calls.
    pub(crate) fn admission_ms(&self, limit: &str, calls: u64) -> u64 {
        let demand = self.demand.get(limit);
        demand.map_or(0, |demand| demand.admission_ms(calls))
    }

    /// The subscription-wide limits of the call that was admitted last.
    pub(crate) fn last_limits(&self) -> &[&'static str] {
        &self.last_limits
    }

    /// How many calls were refused.
    #[must_use]
    pub fn refused(&self) -> u64 {
        self.refused
    }

    /// Takes a token from the Resource Manager's bucket and from each of Compute's.
    ///
    /// # Errors
    /// A bucket is empty: 429, with the virtual seconds until it has a token again.
    pub fn admit(&mut self, charge: &Charge<'_>, now: Moment) -> Result<Remaining, Refused> {
        if self.off {
            return Ok(Vec::new());
        }
        let (verb, per_second, burst) = match charge.method {
            Method::Get | Method::Head => READS,
            Method::Delete => DELETES,
            _ => WRITES,
        };
        let manager = format!("{verb}@{}/{}", charge.subscription, charge.principal);
        let policies = policies(charge);
        let mut wanted = vec![(manager, per_second * 60, burst)];
        for policy in policies {
            let owner = match policy.scope {
                Scope::Resource => charge.key,
                Scope::Subscription => charge.subscription,
            };
            let foreign = self.foreign.get(policy.name).copied().unwrap_or_default();
            let refill = policy.per_minute.saturating_sub(foreign).max(1);
            wanted.push((format!("{}@{owner}", policy.name), refill, policy.burst));
        }
        for (nth, (name, per_minute, burst)) in wanted.iter().enumerate() {
            let have = self.refill(name, *per_minute, *burst, now);
            if have < 1000 {
                self.refused += 1;
                // Milli-tokens per millisecond are per_minute / 60.
                let wait_ms = ((1000 - have) * 60).div_ceil(*per_minute);
                let policy = nth.checked_sub(1).map(|n| policies[n].name);
                return Err(Refused {
                    policy: policy.unwrap_or(verb),
                    manager: policy.is_none(),
                    wait_ms,
                    burst: *burst,
                });
            }
        }
        let mut left = Vec::new();
        for (name, _, _) in &wanted {
            let bucket = self.buckets.get_mut(name).expect("it was refilled above");
            bucket.milli -= 1000;
            left.push(bucket.milli / 1000);
        }
        let manager = of_subscription(verb, per_second * 60, burst);
        let shared = policies
            .iter()
            .filter(|one| one.scope == Scope::Subscription);
        self.last_limits.clear();
        for policy in shared.chain([&manager]) {
            self.last_limits.push(policy.name);
            let unused = BucketDemand {
                calls: 0,
                per_minute: policy.per_minute,
                burst: policy.burst,
            };
            self.demand.entry(policy.name).or_insert(unused).calls += 1;
        }
        Ok(remaining(verb, policies, &left))
    }

    fn refill(&mut self, name: &str, per_minute: u64, burst: u64, now: Moment) -> u64 {
        let full = Bucket {
            milli: burst * 1000,
            at: now,
        };
        let bucket = self.buckets.entry(name.to_owned()).or_insert(full);
        let gained = now.since(bucket.at) * per_minute / 60;
        if gained > 0 {
            bucket.milli = (bucket.milli + gained).min(burst * 1000);
            bucket.at = now;
        }
        bucket.milli
    }
}

fn remaining(verb: &str, policies: &[Policy], left: &[u64]) -> Remaining {
    let manager = match verb {
        "reads" => "x-ms-ratelimit-remaining-subscription-reads",
        "deletes" => "x-ms-ratelimit-remaining-subscription-deletes",
        _ => "x-ms-ratelimit-remaining-subscription-writes",
    };
    let mut headers = vec![(manager, left[0].to_string())];
    let compute: Vec<String> = policies
        .iter()
        .zip(&left[1..])
        .map(|(policy, left)| format!("Microsoft.Compute/{};{left}", policy.name))
        .collect();
    if !compute.is_empty() {
        headers.push(("x-ms-ratelimit-remaining-resource", compute.join(",")));
    }
    headers
}

/// A call that found a bucket empty.
#[derive(Clone, Copy, Debug)]
pub struct Refused {
    policy: &'static str,
    manager: bool,
    /// Virtual milliseconds until a token is available.
    pub wait_ms: u64,
    burst: u64,
}

impl Refused {
    /// The error response, without its Retry-After. Compute sometimes omits the envelope.
    #[must_use]
    pub fn problem(&self, charge: &Charge<'_>, bare: bool) -> Problem {
        let seconds = self.wait_ms.div_ceil(1000);
        if self.manager {
            return Problem::new(
                429,
                "SubscriptionRequestsThrottled",
                format!(
                    "Number of '{}' requests for subscription '{}' actor '{}' exceeded. Please try \
                     again after '{seconds}' seconds after additional tokens are available. Refer to \
                     https://aka.ms/arm-throttling for additional information.",
                    self.policy, charge.subscription, charge.principal
                ),
            );
        }
        let measured = json!({
            "operationGroup": self.policy,
            "startTime": "",
            "endTime": "",
            "allowedRequestCount": self.burst,
            "measuredRequestCount": self.burst + 1,
        });
        let mut problem = Problem::new(
            429,
            "OperationNotAllowed",
            "The server rejected the request because too many requests have been received for this subscription.",
        )
        .with_detail(json!({
            "code": "TooManyRequests",
            "target": self.policy,
            "message": measured.to_string(),
        }))
        .with(
            "x-ms-ratelimit-remaining-resource",
            format!("Microsoft.Compute/{};0", self.policy),
        );
        problem.bare = bare;
        problem
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::BEGINNING;

    fn poll(key: &str) -> Charge<'_> {
        Charge {
            method: Method::Get,
            kind: None,
            list: false,
            action: "",
            creates: false,
            key,
            subscription: "s",
            principal: "p",
        }
    }

    #[test]
    fn operation_polls_have_a_burst_of_45_and_refill_at_15_per_minute() {
        let mut throttle = Throttle::default();
        for nth in 0..45 {
            let left = throttle.admit(&poll("a"), BEGINNING).expect("a token");
            let compute = format!("Microsoft.Compute/GetOperationResource;{}", 44 - nth);
            assert_eq!(left[1].1.rsplit(',').next(), Some(&*compute));
        }
        let refused = throttle.admit(&poll("a"), BEGINNING).expect_err("empty");
        assert_eq!(refused.wait_ms, 4000);
        throttle
            .admit(&poll("b"), BEGINNING)
            .expect("another operation");
        let later = BEGINNING.after(refused.wait_ms);
        throttle.admit(&poll("a"), later).expect("refilled");
        throttle.admit(&poll("a"), later).expect_err("one only");
    }

    #[test]
    fn the_least_time_is_what_the_slowest_bucket_needs_to_refill() {
        let mut throttle = Throttle::default();
        for nth in 0..500 {
            let now = BEGINNING.after(nth * 5000);
            throttle.admit(&poll("a"), now).expect("a token");
        }
        let expected = json!({"leastMs": 10_000, "limit": "reads", "calls": 500});
        assert_eq!(throttle.measure(), expected);
        assert_eq!(throttle.measure()["calls"], 0);
    }

    #[test]
    fn calls_of_other_clients_reduce_the_refill_rate() {
        let mut throttle = Throttle::default();
        throttle.set_foreign("GetOperationResource", 5);
        for _ in 0..45 {
            throttle.admit(&poll("a"), BEGINNING).expect("a token");
        }
        let refused = throttle.admit(&poll("a"), BEGINNING).expect_err("empty");
        assert_eq!(refused.wait_ms, 6000);
    }
}
