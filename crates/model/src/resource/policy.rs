//! A Fleet's `rollout`: the versions that it accepts, and how they reach its instances.

use serde::{Deserialize, Serialize};

use crate::format::*;
use crate::names::{FleetName, RepositoryName};
use crate::pipeline::rules::PatternSubject;
use crate::pipeline::{GlobList, OnFailure, RolloutGate, RolloutStrategy};
use crate::units::TimeSpan;

/// The longest time for which a version can be required to run on another fleet.
const PROOF_MAX: TimeSpan = TimeSpan::from_secs(30 * 24 * 60 * 60);

/// Rules for every rollout to a fleet. A pipeline can only add gates.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "a rollout policy",
    check = check_uploads(after, sources),
    hint(
        "canary batch soak maxUnavailable maxSurge steps waves",
        "move it to `strategy`"
    ),
    hint("repositories branches uploads", "move it to `sources`"),
    hint("approval", "use `gates: [{ approval: {} }]`"),
)]
pub struct FleetPolicy {
    /// Batch sizes and waiting times. A pipeline's `strategy` is ignored.
    #[key(default)]
    #[since(Feature::FleetPolicies)]
    pub strategy: RolloutStrategy,
    /// Conditions that a rollout must pass, besides those that its pipeline adds. Rollbacks,
    /// repairs and overridden rollouts skip them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[key(ListOf(RolloutGate::FORMAT).at_most(100, "a policy can have at most $MAX gates"))]
    #[since(Feature::FleetPolicies)]
    pub gates: Vec<RolloutGate>,
    /// Action when a gate fails or an instance does not become healthy. A pipeline's `onFailure` is
    /// ignored.
    #[key(default)]
    #[since(Feature::FleetPolicies)]
    pub on_failure: OnFailure,
    /// Fleet on which a version must have run successfully first. Excludes uploads.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[since(Feature::FleetPolicies)]
    pub after: Option<PrecedingFleet>,
    /// Where accepted versions are built from. Default: any Repository, branch or upload.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[since(Feature::FleetPolicies)]
    pub sources: Option<AcceptedSources>,
}

/// The fleet on which a version must have run successfully first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "`after`",
    if_text(
        DiagnosticCode::WrongType,
        "`after` must be a map with the key `fleet`",
        "use `after: { fleet: $TEXT }`"
    )
)]
pub struct PrecedingFleet {
    /// Name of another fleet of the team.
    #[key(ScopedNameFormat("a fleet name"))]
    #[since(Feature::FleetPolicies, unless = |_: &FleetName| false)]
    pub fleet: FleetName,
    /// Time for which that whole fleet must have run the version. Default: no minimum.
    #[key(
        DurationIn("the time on the other fleet", NO_TIME, PROOF_MAX),
        name = "for",
        default
    )]
    #[since(Feature::FleetPolicies)]
    pub duration: TimeSpan,
}

/// The sources of the versions that a fleet accepts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(what = "`sources`")]
pub struct AcceptedSources {
    /// Names of the team's Repositories. An image that a version builds on may also come from the
    /// Repository that published it first. Default: the one that first published the fleet's image.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[key(
        ListOf(ScopedNameFormat("a repository name"))
            .at_most(100, "a policy can have at most $MAX repositories")
    )]
    #[since(Feature::FleetPolicies)]
    pub repositories: Vec<RepositoryName>,
    /// Branch globs, such as `main` or `release/*`, and tag globs, such as `tag:v*`. An image that a
    /// version builds on may also come from its Repository's default branch. Default: all branches and
    /// watched tags.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[key(GlobList(PatternSubject::BranchesOrTags))]
    #[since(Feature::FleetPolicies)]
    pub branches: Vec<String>,
    /// Whether to accept versions that `oast run` built from local files.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[since(Feature::FleetPolicies)]
    pub uploads: bool,
}

fn check_uploads(
    reader: &mut DocumentReader,
    node: &YamlNode,
    after: &Option<PrecedingFleet>,
    sources: &Option<AcceptedSources>,
) {
    if after.is_some() && sources.as_ref().is_some_and(|sources| sources.uploads) {
        let place = node.get("sources").unwrap_or(node).place;
        let message = "a fleet with `after` cannot accept uploads";
        let hint = "remove `uploads: true`, or `after`";
        reader.error_hint(DiagnosticCode::Contradiction, place, message, hint);
    }
}

/// Rejects a fleet that would wait for itself.
pub(super) fn check_preceding_fleet(
    reader: &mut DocumentReader,
    node: &YamlNode,
    name: &FleetName,
    policy: &Option<Box<FleetPolicy>>,
) {
    let after = policy.as_ref().and_then(|policy| policy.after.as_ref());
    if after.is_some_and(|after| after.fleet.bare() == name.bare()) {
        let place = node.get("rollout").unwrap_or(node).place;
        let message = format!("fleet `{name}` cannot come after itself");
        let hint = "specify the fleet that receives each version first, such as staging";
        reader.error_hint(DiagnosticCode::Contradiction, place, message, hint);
    }
}

impl FleetPolicy {
    /// One line for each rule, for the CLI and the web UI.
    pub fn summary(&self) -> Vec<String> {
        let mut lines = Vec::new();
        if let Some(after) = &self.after {
            lines.push(format!("after {}", after.describe()));
        }
        if let Some(sources) = &self.sources {
            lines.push(format!("from {}", sources.describe()));
        }
        let gates = self.gates.iter();
        lines.extend(gates.map(|gate| format!("gate {}", describe_gate(gate))));
        let strategy = &self.strategy;
        lines.push(match (strategy.blue_green, strategy.steps.len()) {
            (true, _) => format!("blue/green, soak {}", strategy.soak),
            (false, 0) => format!("canary {}, soak {}", strategy.canary, strategy.soak),
            (false, steps) => format!("{steps} canary steps, soak {}", strategy.soak),
        });
        lines.push(format!("on failure: {}", self.on_failure.as_str()));
        lines
    }
}

// Stored text, in the audit log: replicas of all versions must produce the same bytes below.

impl PrecedingFleet {
    /// Its words in the audit log.
    pub fn describe(&self) -> String {
        match self.duration.as_millis() {
            0 => self.fleet.to_string(),
            _ => format!("{} for {}", self.fleet, self.duration),
        }
    }
}

impl AcceptedSources {
    /// Its words in the audit log.
    pub fn describe(&self) -> String {
        let mut branches = match self.branches.as_slice() {
            [] => "any branch".to_owned(),
            globs => format!("branch {}", globs.join(" or ")),
        };
        let names: Vec<&str> = self
            .repositories
            .iter()
            .map(RepositoryName::as_str)
            .collect();
        if !names.is_empty() {
            branches = format!("{branches} of repository {}", names.join(" or "));
        }
        match self.uploads {
            true => format!("{branches} and uploads"),
            false => branches,
        }
    }
}

/// Names a gate without its URL, which may hold a credential.
pub fn describe_gate(gate: &RolloutGate) -> String {
    let kind = gate.as_str();
    match gate {
        RolloutGate::Approval(approval) => {
            let who = match approval.by_others {
                true => "",
                false => ", requester allowed",
            };
            let (people, when) = (approval.people, approval.when.as_str());
            format!("{kind} (by {people}, {when} the first batch{who})")
        }
        RolloutGate::Window(window) => {
            let (opens, length, zone) = (&window.opens, window.length, &window.timezone);
            format!("{kind} ({opens} for {length}, {zone})")
        }
        RolloutGate::Prometheus(metric) | RolloutGate::LogAnalytics(metric) => {
            format!("{kind} ({})", shorten_for_message(&metric.query))
        }
        RolloutGate::Http(_)
        | RolloutGate::Compare(_)
        | RolloutGate::Webhook(_)
        | RolloutGate::LogErrors(_) => kind.to_owned(),
    }
}
