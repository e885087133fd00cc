//! `scale` and `metrics`: what decides a fleet's size, and where its service counts requests.

use serde::{Deserialize, Serialize};

use super::azure::{AzureInstances, OrchestrationMode, UNIFORM_MAX, set_tags};
use super::fleet::{FleetSpec, INSTANCES_MAX, ScaleSet, WorkerPoolSpec};
use crate::azure::rules::RESOURCE_TAGS_MAX;
use crate::format::*;
use crate::pipeline::{DECIMAL, Decimal, WindowGate, read_decimal};
use crate::units::TimeSpan;

const ONE_HOUR: TimeSpan = TimeSpan::from_secs(60 * 60);
/// The longest delay of a scale-in.
const SCALE_IN_MAX: TimeSpan = TimeSpan::from_secs(24 * 60 * 60);

/// What decides the size of a fleet. The highest demand wins.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "`scale`",
    check = check_has_demand(cpu, prometheus, schedule),
    hint(
        "min max most count minCount maxCount",
        "set the limits in an item of `sets`: `count: 2, maxCount: 10`"
    ),
    hint("cooldown idle", "use `scaleInAfter` instead"),
)]
pub struct ScalePolicy {
    /// Average CPU usage to aim for, such as `60%` of an instance's cores. The image needs `app`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[key(CPU_TARGET)]
    #[since(Feature::Autoscaling)]
    pub cpu: Option<u32>,
    /// A value from Prometheus that the instances share, such as the length of a queue.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[since(Feature::Autoscaling)]
    pub prometheus: Option<ScaleQuery>,
    /// Recurring times at which the fleet has a minimum size.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[since(Feature::Autoscaling)]
    pub schedule: Vec<ScheduledSize>,
    /// Time for which the demand must stay lower before instances are removed.
    #[key(
        DurationIn("the delay before scaling in", ONE_SECOND, SCALE_IN_MAX),
        default = TimeSpan::from_secs(10 * 60),
    )]
    #[since(Feature::Autoscaling)]
    pub scale_in_after: TimeSpan,
    /// Time after the start of its services for which an instance is not measured.
    #[key(DurationIn("the warm-up", NO_TIME, ONE_HOUR), default = TimeSpan::from_secs(30))]
    #[since(Feature::Autoscaling)]
    pub warmup: TimeSpan,
    /// Time over which CPU usage is averaged.
    #[key(
        DurationIn("the time over which CPU is averaged", ONE_SECOND, ONE_HOUR),
        default = TimeSpan::from_secs(30),
    )]
    #[since(Feature::Autoscaling)]
    pub window: TimeSpan,
}

const CPU_TARGET: CustomFormat<u32> = CustomFormat {
    read: read_cpu_target,
    print: |percent| format!("{percent}%").into(),
    schema: |_| json!({ "type": "string", "pattern": "^[1-9][0-9]? *%$" }),
};

/// Usage never exceeds 100%, so a fleet with that target could never grow.
fn read_cpu_target(reader: &mut DocumentReader, node: &YamlNode) -> Option<u32> {
    let text = reader.fixed(node, "a CPU target")?;
    let number = text.strip_suffix('%').map(str::trim_end);
    let percent = number.and_then(|number| number.parse::<u32>().ok());
    let percent = percent.filter(|percent| (1..100).contains(percent));
    if percent.is_none() {
        let short_text = shorten_for_message(text);
        let message =
            format!("a CPU target must be a percentage from 1% to 99%, found `{short_text}`");
        let hint = "use `cpu: 60%`";
        reader.error_hint(DiagnosticCode::OutOfRange, node.place, message, hint);
    }
    percent
}

fn check_has_demand(
    reader: &mut DocumentReader,
    node: &YamlNode,
    cpu: &Option<u32>,
    prometheus: &Option<ScaleQuery>,
    schedule: &[ScheduledSize],
) {
    if cpu.is_none() && prometheus.is_none() && schedule.is_empty() {
        let message = "`scale` requires `cpu`, `prometheus` or `schedule`";
        let hint = "use `scale: { cpu: 60% }`";
        reader.error_hint(DiagnosticCode::MissingKey, node.place, message, hint);
    }
}

/// A query whose value, divided by `perInstance`, is the number of instances needed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "`scale.prometheus`",
    hint(
        "target max min",
        "use `perInstance` instead; it is the share of the value that one instance handles"
    )
)]
pub struct ScaleQuery {
    /// URL of the Prometheus server. Default: the worker's `prometheus` setting.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[key(TextRule::Web)]
    #[since(Feature::Autoscaling)]
    pub url: Option<String>,
    /// PromQL query that returns one total for the fleet. `$instances` and `$instanceNames` match
    /// the instances that serve and have warmed up.
    #[key(TextRule::Query)]
    #[since(Feature::Autoscaling)]
    pub query: String,
    /// Part of the value that one instance handles.
    #[key(DECIMAL, read = read_per_instance)]
    #[since(Feature::Autoscaling, unless = is_declared_beside)]
    pub per_instance: Decimal,
}

/// For a type without a default: another required key of the same map declares the feature.
fn is_declared_beside<T>(_: &T) -> bool {
    true
}

fn read_per_instance(reader: &mut DocumentReader, node: &YamlNode) -> Option<Decimal> {
    let number = read_decimal(reader, node)?;
    if number.value() <= 0.0 {
        let message = format!(
            "`perInstance` must be greater than 0, found {}",
            number.as_str()
        );
        reader.error(DiagnosticCode::OutOfRange, node.place, message);
    }
    Some(number)
}

/// A minimum size during a recurring time window.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "an item of `scale.schedule`",
    hint(
        "cron days from to",
        "use `{ opens: \"0 7 * * mon-fri\", for: 12h, count: 6 }`"
    )
)]
pub struct ScheduledSize {
    /// When it applies.
    #[key(flatten)]
    #[since(Feature::Autoscaling, unless = is_declared_beside)]
    pub window: WindowGate,
    /// Minimum number of instances in the whole fleet during the window.
    #[key(NumberIn("the number of instances", 1, 64 * INSTANCES_MAX))]
    #[since(Feature::Autoscaling)]
    pub count: u32,
}

impl FleetSpec {
    /// The least and the most instances that its sets allow together.
    pub fn size_bounds(&self) -> (u32, u32) {
        size_bounds(&self.sets)
    }
}

fn size_bounds(sets: &[ScaleSet]) -> (u32, u32) {
    let bounds = sets.iter().map(ScaleSet::bounds);
    bounds.fold((0, 0), |(least, most), set| {
        (least + set.least, most + set.most)
    })
}

/// Requires `maxCount` together with exactly one of `scale` and `workers`, and bounds that can be met.
pub(super) fn check_scaling(
    reader: &mut DocumentReader,
    fleet: &YamlNode,
    scale: &Option<Box<ScalePolicy>>,
    workers: &Option<WorkerPoolSpec>,
    sets: &[ScaleSet],
) {
    let mut reject = |key: &str, message: &str, hint: &str| {
        let place = fleet.place_of(key);
        reader.error_hint(DiagnosticCode::Contradiction, place, message, hint);
    };
    let add_maximum = "add `maxCount: 20` next to the `count` of a scale set";
    let has_maximum = sets.iter().any(|set| set.reach.is_some());
    match (scale, workers.is_some(), has_maximum) {
        (Some(_), true, _) => reject(
            "scale",
            "a fleet of workers scales with the task queue",
            "remove `scale`",
        ),
        (Some(_), false, false) => reject("scale", "`scale` requires a maximum size", add_maximum),
        (None, true, false) => reject(
            "workers",
            "a fleet of workers requires a maximum size",
            add_maximum,
        ),
        (None, false, true) => reject(
            "sets",
            "a scale set has a maximum size, but the fleet has no scaling rule",
            "add `scale: { cpu: 60% }` or `workers: {}`, or remove `maxCount`",
        ),
        (Some(scale), false, true) => {
            let (least, most) = size_bounds(sets);
            if least == 0 && scale.prometheus.is_none() && scale.schedule.is_empty() {
                reject(
                    "scale",
                    "a fleet without instances has no CPU usage, so it would never grow",
                    "set `count: 1` on at least one scale set",
                );
            }
            for item in scale.schedule.iter().filter(|item| item.count > most) {
                let (opens, count) = (&item.window.opens, item.count);
                reject(
                    "scale",
                    &format!(
                        "the schedule `{opens}` needs {count} instances, but the scale sets \
                         allow only {most}"
                    ),
                    "raise `maxCount`, or lower the schedule's `count`",
                );
            }
        }
        (None, true, true) | (None, false, false) => {}
    }
}

/// Surge instances are numbered from `maxCount`, and a Uniform set must have room for all of them.
pub(super) fn check_uniform_maximum(
    reader: &mut DocumentReader,
    fleet: &YamlNode,
    scale: &Option<Box<ScalePolicy>>,
    azure: &Option<Box<AzureInstances>>,
    sets: &[ScaleSet],
) {
    let (Some(_), Some(azure)) = (scale, azure) else {
        return;
    };
    if azure.orchestration != OrchestrationMode::Uniform {
        return;
    }
    let fits = |most: &u32| set_tags(azure, 2 * most) <= RESOURCE_TAGS_MAX;
    let limit = (0..=UNIFORM_MAX / 2).rev().find(fits).unwrap_or(0);
    let is_too_large = |set: &&ScaleSet| set.reach.is_some_and(|reach| reach.most > limit);
    for set in sets.iter().filter(is_too_large) {
        let name = &set.name;
        let message = format!("the Uniform set `{name}` can have a `maxCount` of at most {limit}");
        let hint = "spread the instances over several sets, or remove `orchestration`";
        let place = fleet.place_of("sets");
        reader.error_hint(DiagnosticCode::OutOfRange, place, message, hint);
    }
}

/// The service's own metrics in Prometheus's text format, read inside each instance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "`metrics`",
    hint(
        "url",
        "use `metrics: { port: 3000, path: /metrics }`; each instance scrapes its own endpoint"
    )
)]
pub struct MetricsEndpoint {
    /// Port of the endpoint on the instance's loopback address.
    #[key(PORT)]
    #[since(Feature::ReleaseAnalysis)]
    pub port: u16,
    /// Request path and query.
    #[key(TextRule::Request, default = "/metrics".to_owned())]
    #[since(Feature::ReleaseAnalysis)]
    pub path: String,
    /// Value of the `Host` header. Default: `localhost`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[key(TextRule::Host)]
    #[since(Feature::ReleaseAnalysis)]
    pub host: Option<String>,
    /// Counter of all requests, optionally with labels: `jobs_total{queue="mail"}`. Default: the
    /// counter of a common client library.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[key(FixedText(read_selector))]
    #[since(Feature::ReleaseAnalysis)]
    pub requests: Option<String>,
    /// Counter of failed requests, in the same form. Default: the requests with a 5xx status.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[key(FixedText(read_selector))]
    #[since(Feature::ReleaseAnalysis)]
    pub errors: Option<String>,
}

fn read_selector(reader: &mut DocumentReader, node: &YamlNode) -> Option<String> {
    let text = reader.fixed(node, "a counter")?;
    let (name, labels) = text.split_at(text.find('{').unwrap_or(text.len()));
    let is_letter = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == ':';
    let is_name = !name.is_empty() && name.trim_end().chars().all(is_letter);
    if is_name && (labels.is_empty() || labels.ends_with('}')) {
        return Some(text.to_owned());
    }
    let message = format!(
        "`{}` is not a valid counter name",
        shorten_for_message(text)
    );
    let hint = "use a name with optional labels and no functions: `requests_total{code=~\"5..\"}`";
    reader.error_hint(DiagnosticCode::Text, node.place, message, hint);
    None
}
