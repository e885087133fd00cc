//! What services consume and count: per instance, per release, and as the load of a fleet.

use serde::{Deserialize, Serialize};

use super::RequestDurations;
use crate::pipeline::Decimal;

/// One sample of an instance's selected services. Counters start at zero with each boot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct InstanceFigures {
    /// The time of the sample, counted from the boot.
    pub uptime_ms: u64,
    /// The CPU time that they have used.
    pub cpu_ms: u64,
    /// The CPU available to the instance, in thousandths of a core.
    pub millicores: u32,
    /// Their memory now, without the page cache.
    pub memory_bytes: u64,
    /// The memory available to the instance.
    pub memory_limit_bytes: u64,
    /// Exits that nobody asked for.
    pub restarts: u64,
    /// Processes that were killed for lack of memory.
    pub oom_kills: u64,
    /// Log lines that report an error.
    pub error_lines: u64,
    /// The service's own counters, if its fleet names a metrics endpoint.
    pub requests: Option<RequestCounts>,
    /// Why that endpoint gave no counters. If it answers without any, `requests` is set as well.
    pub scrape_error: Option<String>,
    /// The services' latest error line of the last minute. The leader gets only one per release.
    #[serde(skip)]
    pub last_error: Option<String>,
    /// Examples of its errors. The leader gets them per release.
    #[serde(skip)]
    pub error_kinds: Vec<ErrorExample>,
    /// It had more kinds of errors than that.
    #[serde(skip)]
    pub lacks_error_kinds: bool,
    /// The durations that the service reports. The leader gets them per release.
    #[serde(skip)]
    pub durations: Option<Box<RequestDurations>>,
    /// What its load balancer has counted. Gates do not read it.
    #[serde(skip)]
    pub balanced: Option<Box<BalancedRequests>>,
}

/// A line that stands for all errors of its kind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ErrorExample {
    /// Equal for lines that differ only in their times, numbers and IDs.
    pub kind: u64,
    /// With secrets masked.
    pub line: String,
    /// It only repeats that something has failed, as an access log does.
    pub is_echo: bool,
    /// The instance has written it more than once lately.
    pub is_recurring: bool,
}

/// The requests that a load balancer has passed to an instance. They go on counting across its boots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BalancedRequests {
    /// Those that failed.
    pub errors: u64,
    /// All of them.
    pub durations: RequestDurations,
}

/// A service's own counters. They start again when the service does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestCounts {
    /// All requests.
    pub total: u64,
    /// Those that failed.
    pub errors: u64,
}

impl RequestCounts {
    /// Adds other counts. Saturates, because an instance can report any number.
    pub fn add(&mut self, more: RequestCounts) {
        self.total = self.total.saturating_add(more.total);
        self.errors = self.errors.saturating_add(more.errors);
    }
}

/// The sums over the instances of one release. Counters start when a worker begins to watch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReleaseFigures {
    /// The release, as users write it.
    pub release: String,
    /// The instances that currently report.
    pub instances: u32,
    /// Their memory now.
    pub memory_bytes: u64,
    /// The memory of the one that has most.
    pub largest_memory_bytes: u64,
    /// The time that the counters cover, summed over the instances. Older workers omit it.
    pub measured_ms: u64,
    /// CPU time.
    pub cpu_ms: u64,
    /// Exits that nobody asked for.
    pub restarts: u64,
    /// Processes that were killed for lack of memory.
    pub oom_kills: u64,
    /// Log lines that report an error.
    pub error_lines: u64,
    /// The services' own counters if they were ever read, or else those of their load balancer.
    pub requests: Option<RequestCounts>,
    /// Their increase in the last minute. Older workers omit it.
    pub recent_requests: Option<RequestCounts>,
    /// How long the requests took.
    pub durations: RequestDurations,
    /// Examples of the kinds of errors that its instances report now, with secrets masked.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub error_kinds: Vec<String>,
    /// They have more kinds than that.
    pub lacks_error_kinds: bool,
    /// The recent error line whose kind is newest to the fleet, with secrets masked.
    pub last_error: Option<String>,
}

/// The measurements by which a fleet scales.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FleetLoad {
    /// Set if the fleet has `scale.cpu` and an instance is measured.
    pub cpu: Option<CpuLoad>,
    /// Set if the fleet has `scale.prometheus` and the query was tried.
    pub query: Option<QueriedLoad>,
}

/// The CPU usage of the instances that have warmed up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CpuLoad {
    /// Their number.
    pub instances: u32,
    /// The sum of their usages, each in thousandths of its instance's CPU.
    pub thousandths: u64,
}

/// The result of the query in `scale.prometheus`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum QueriedLoad {
    /// Its value.
    Value(Decimal),
    /// Why it has none.
    Unknown(String),
}
