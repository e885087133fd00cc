//! `rollout`: the fleets that get the image, and the strategy for replacing their instances.

use serde::{Deserialize, Serialize};

use super::RolloutGate;
use crate::format::*;
use crate::names::{FleetName, RegionName, SetName};
use crate::units::{CountOrPercent, TimeSpan};

/// The default time for a replaced instance to become healthy.
pub const HEALTHY_DEADLINE: TimeSpan = TimeSpan::from_secs(5 * 60);
/// The maximum time for a replaced instance to become healthy.
const HEALTHY_DEADLINE_MAX: TimeSpan = TimeSpan::from_secs(2 * 60 * 60);
/// The maximum soak time of a batch.
pub(super) const SOAK_MAX: TimeSpan = TimeSpan::from_secs(7 * 24 * 60 * 60);
/// The maximum number of canary steps, and of waves.
const STAGES_MAX: usize = 32;
const SOAK: DurationIn = DurationIn("a soak", NO_TIME, SOAK_MAX);
const FLEET_NAME: ScopedNameFormat = ScopedNameFormat("a fleet name");
const STEP_SIZE: AmountFormat = AmountFormat::Positive("a step");

/// The rollout of the image to one fleet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "a rollout",
    schema = "Rollout",
    hint(
        "canary batch soak maxUnavailable maxSurge steps waves",
        "move it to `strategy`"
    )
)]
pub struct RolloutSpec {
    /// Name of a fleet created with `oast apply`.
    #[key(FLEET_NAME, read = read_fleet)]
    pub fleet: FleetName,
    /// Batch sizes and waiting times. Ignored if the fleet has its own `rollout` policy.
    #[key(default)]
    pub strategy: RolloutStrategy,
    /// Conditions that must pass before the next batch starts.
    #[serde(default)]
    #[key(ListOf(RolloutGate::FORMAT).at_most(100, "a rollout can have at most $MAX gates"))]
    pub gates: Vec<RolloutGate>,
    /// Action when a gate fails or an instance does not become healthy: roll back, or pause until
    /// an operator decides. Ignored if the fleet has its own `rollout` policy.
    #[key(default)]
    pub on_failure: OnFailure,
    /// Whether the fleet rolls out together with its neighbors in the list that also set this.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[key(omit)]
    #[since(Feature::OrderedRollouts)]
    pub parallel: bool,
}

/// Warns about `parallel` on a fleet that has no parallel neighbor.
pub(super) fn check_parallel(
    reader: &mut DocumentReader,
    node: &YamlNode,
    rollouts: &[RolloutSpec],
) {
    let place = node.get("rollout").unwrap_or(node).place;
    for group in rollouts.chunk_by(|a, b| a.parallel && b.parallel) {
        if let [alone] = group
            && alone.parallel
        {
            let message = format!("`parallel` has no effect on fleet `{}`", alone.fleet);
            let hint = "set it on each of the adjacent fleets that roll out together";
            reader.warn(DiagnosticCode::Contradiction, place, message, hint);
        }
    }
}

fn read_fleet(reader: &mut DocumentReader, node: &YamlNode) -> Option<FleetName> {
    let fleet: FleetName = FLEET_NAME.read(reader, node)?;
    if reader.is_repeated(fleet.as_str()) {
        let message = format!("the fleet `{fleet}` is listed twice");
        reader.error(DiagnosticCode::Contradiction, node.place, message);
    }
    Some(fleet)
}

/// The action when a gate fails or an instance does not become healthy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, FileKeyword)]
#[serde(rename_all = "snake_case")]
#[keys(what = "a failure action")]
pub enum OnFailure {
    /// Returns all replaced instances to the previous version.
    #[default]
    Rollback,
    /// Pauses the rollout until an operator decides.
    Pause,
}

/// The batch sizes and waiting times of a rollout.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "`strategy`",
    schema = "Strategy",
    order = "canary batch maxUnavailable soak healthyDeadline",
    check = check_strategy,
    hint("batches step", "use `batch` instead"),
    hint("bake wait pause", "use `soak` instead"),
    hint("blue-green bluegreen", "use `blueGreen: true` instead"),
)]
pub struct RolloutStrategy {
    /// Size of the first batch, as a count or a percentage.
    #[key(AmountFormat::Positive("a canary"), default = Self::default().canary)]
    pub canary: CountOrPercent,
    /// Size of each later batch, as a count or a percentage.
    #[key(AmountFormat::Positive("a batch"), default = Self::default().batch)]
    pub batch: CountOrPercent,
    /// Maximum number of instances out of service at once, for any reason.
    #[key(
        AmountFormat::Any("the number of unavailable instances"),
        default = Self::default().max_unavailable,
    )]
    pub max_unavailable: CountOrPercent,
    /// Maximum number of extra instances during the rollout. `maxSurge: 1` with `maxUnavailable: 0`
    /// keeps full capacity.
    #[key(
        AmountFormat::Any("the number of extra instances"),
        default = Self::default().max_surge,
        omit,
    )]
    #[since(Feature::RolloutSteering, unless = |surge: &CountOrPercent| surge.is_zero())]
    pub max_surge: CountOrPercent,
    /// Time that a batch must stay healthy before the next one starts.
    #[key(SOAK, default = Self::default().soak)]
    pub soak: TimeSpan,
    /// Time within which a replaced instance must become healthy.
    #[key(
        DurationIn("the healthy deadline", ONE_SECOND, HEALTHY_DEADLINE_MAX),
        default = HEALTHY_DEADLINE,
    )]
    pub healthy_deadline: TimeSpan,
    /// Canary steps that each wave completes before it continues with `batch`. Replaces `canary`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[key(ListOf(CanaryStep::FORMAT).at_most(STAGES_MAX, "a strategy can have at most $MAX steps"))]
    #[since(Feature::RolloutSteering)]
    pub steps: Vec<CanaryStep>,
    /// Order in which regions, zones or scale sets are updated. Instances in no wave come last.
    /// Default: a single wave.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[key(ListOf(RolloutWave::FORMAT).at_most(STAGES_MAX, "a strategy can have at most $MAX waves"))]
    #[since(Feature::RolloutSteering)]
    pub waves: Vec<RolloutWave>,
    /// Whether to create a second set of instances and switch all traffic to it. The old set
    /// remains on standby until the new one passes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[key(omit)]
    #[since(Feature::RolloutSteering)]
    pub blue_green: bool,
    /// Maximum duration of a batch, excluding its soak, before the rollout fails. If a gate still
    /// has no result by then, the rollout pauses instead. Default: `1h`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[key(DurationIn("the progress deadline", ONE_SECOND, SOAK_MAX))]
    #[since(Feature::RolloutSteering)]
    pub progress_deadline: Option<TimeSpan>,
}

impl Default for RolloutStrategy {
    fn default() -> Self {
        Self {
            canary: CountOrPercent::Count(1),
            batch: CountOrPercent::Percent(25),
            max_unavailable: CountOrPercent::Count(1),
            max_surge: CountOrPercent::Count(0),
            soak: TimeSpan::from_secs(30),
            healthy_deadline: HEALTHY_DEADLINE,
            steps: Vec::new(),
            waves: Vec::new(),
            blue_green: false,
            progress_deadline: None,
        }
    }
}

/// Rejects a strategy that contradicts itself or could never finish.
fn check_strategy(reader: &mut DocumentReader, node: &YamlNode, strategy: &RolloutStrategy) {
    let place_of = |key| node.get(key).map(|value| value.place);
    if strategy.max_unavailable.is_zero() && strategy.max_surge.is_zero() && !strategy.blue_green {
        let message =
            "with `maxUnavailable: 0` and no extra instances, no instance can ever be replaced";
        reader.error_hint(
            DiagnosticCode::Contradiction,
            node.place,
            message,
            "set `maxSurge: 1`, or set `maxUnavailable` to at least 1",
        );
    }
    if let (Some(place), false) = (place_of("canary"), strategy.steps.is_empty()) {
        let message = "`canary` and `steps` are mutually exclusive";
        let hint = "make the canary the first item of `steps`";
        reader.error_hint(DiagnosticCode::Contradiction, place, message, hint);
    }
    if let (Some(place), true) = (place_of("waves"), strategy.blue_green) {
        let message = "a blue/green rollout replaces the fleet as a whole, not in waves";
        let hint = "remove `waves` or `blueGreen`";
        reader.error_hint(DiagnosticCode::Contradiction, place, message, hint);
    }
    if let (Some(place), Some(deadline)) =
        (place_of("progressDeadline"), strategy.progress_deadline)
        && deadline < strategy.healthy_deadline
    {
        let message = format!(
            "the rollout would time out after {deadline}, but an instance may take {} to become healthy",
            strategy.healthy_deadline
        );
        let hint = format!("set it to at least {}", strategy.healthy_deadline);
        reader.error_hint(DiagnosticCode::Contradiction, place, message, hint);
    }
    if let (CountOrPercent::Count(canary), CountOrPercent::Count(batch)) =
        (strategy.canary, strategy.batch)
        && canary > batch
    {
        let message = format!("the canary ({canary}) is larger than each batch after it ({batch})");
        let hint = "a canary should be the smallest batch: make it smaller, or make `batch` larger";
        reader.warn(DiagnosticCode::Contradiction, node.place, message, hint);
    }
}

/// One step of a canary.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "a step",
    schema = "CanaryStep",
    hint("canary batch size weight", "use `instances` instead")
)]
pub struct CanaryStep {
    /// Total count or percentage of the wave's instances on the new version after this step.
    #[key(STEP_SIZE, read = read_step_size)]
    pub instances: CountOrPercent,
    /// Time that the instances must stay healthy. Default: the strategy's `soak`.
    #[serde(default)]
    #[key(SOAK)]
    pub soak: Option<TimeSpan>,
}

fn read_step_size(reader: &mut DocumentReader, node: &YamlNode) -> Option<CountOrPercent> {
    let amount = STEP_SIZE.read(reader, node)?;
    let grows = match (reader.previous_amount(amount), amount) {
        (Some(CountOrPercent::Count(before)), CountOrPercent::Count(now)) => now > before,
        (Some(CountOrPercent::Percent(before)), CountOrPercent::Percent(now)) => now > before,
        _ => true,
    };
    if !grows {
        let message = format!("{amount} covers no more instances than the previous step");
        let hint = "specify the total number of updated instances, not an increment";
        reader.error_hint(DiagnosticCode::Contradiction, node.place, message, hint);
    }
    Some(amount)
}

/// A group of instances that is updated before the next wave.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "a wave",
    schema = "Wave",
    hint("region", "use `regions` instead, which takes a list"),
    hint("zone", "use `zones` instead, which takes a list")
)]
pub struct RolloutWave {
    /// Regions in the wave. Default: all.
    #[serde(default)]
    #[key(ListOf(NameFormat("a region")))]
    pub regions: Vec<RegionName>,
    /// Availability zones in the wave. Default: all.
    #[serde(default)]
    #[key(ListOf(TextRule::Filled))]
    pub zones: Vec<String>,
    /// Scale sets in the wave. Default: all.
    #[serde(default)]
    #[key(ListOf(NameFormat("a scale set name")))]
    pub sets: Vec<SetName>,
    /// Time that the wave must stay healthy before the next starts. Default: the strategy's `soak`.
    #[serde(default)]
    #[key(SOAK)]
    pub soak: Option<TimeSpan>,
}
