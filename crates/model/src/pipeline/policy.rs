//! Steps that an operator adds to all pipelines, or to those of some teams.
//!
//! ```text
//! base, `before` of each policy, the pipeline's steps, `after` of each policy
//! ```
//!
//! The worker runs each policy step in a fresh state, so the pipeline's `env`, `workdir` and `user`
//! do not affect it. A policy has no repository and no secrets, so its steps cannot use them. Build
//! stages get no policy steps: they are not booted, and may have no shell.

use serde::{Deserialize, Serialize};

use super::{ApiVersion, BakeStep, Pipeline, STEPS_MAX};
use crate::format::*;
use crate::names::TeamName;

const POLICY_NAME: CustomFormat<String> = CustomFormat {
    read: |reader, node| reader.name(node, "a policy name").map(str::to_owned),
    print: |name| json!(name),
    schema: name_schema,
};
const POLICY_STEPS: BoundedList<ReadWith<MapFormat<BakeStep>, BakeStep>> =
    ListOf(ReadWith(BakeStep::FORMAT, read_step))
        .at_most(STEPS_MAX, "a policy can have at most $MAX steps");

/// Steps that are added to many pipelines.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
pub struct PipelinePolicy {
    /// Name of the policy, shown with each of its steps.
    #[key(POLICY_NAME)]
    pub name: String,
    /// Teams whose pipelines get the steps. Default: all teams.
    #[serde(default)]
    #[key(ListOf(TEAM_NAME))]
    pub teams: Vec<TeamName>,
    /// Steps that run before the pipeline's own steps.
    #[serde(default)]
    #[key(POLICY_STEPS)]
    pub before: Vec<BakeStep>,
    /// Steps that run after the pipeline's own steps.
    #[serde(default)]
    #[key(POLICY_STEPS)]
    pub after: Vec<BakeStep>,
}

impl PipelinePolicy {
    /// Whether the policy applies to the team's pipelines.
    pub fn applies_to(&self, team: &TeamName) -> bool {
        self.teams.is_empty() || self.teams.contains(team)
    }
}

/// Steps that an operator adds to every pipeline.
#[derive(FileKeys)]
#[keys(
    what = "a policy",
    hint(
        "steps",
        "use `before` or `after` to run steps before or after the pipeline's own"
    )
)]
pub(super) struct PolicyDocument {
    /// Version of the file format.
    api_version: ApiVersion,
    /// Kind of document.
    #[key(KeywordFormat("a kind", &["Policy"], &[()]))]
    kind: (),
    #[key(flatten)]
    policy: PipelinePolicy,
}

impl PolicyDocument {
    /// Returns the policy, with each step marked as belonging to it.
    pub(super) fn into_policy(self) -> PipelinePolicy {
        let mut policy = self.policy;
        for step in policy.before.iter_mut().chain(&mut policy.after) {
            step.policy = Some(policy.name.clone());
        }
        policy
    }
}

fn read_step(reader: &mut DocumentReader, node: &YamlNode) -> Option<BakeStep> {
    let step = BakeStep::FORMAT.read(reader, node)?;
    if step.action.is_setting() {
        let message = format!("a policy cannot set `{}`", step.action.key());
        let hint = "set it in the command instead; it would not apply to other steps";
        reader.error_hint(DiagnosticCode::Contradiction, node.place, message, hint);
    }
    if let Some(path) = step.action.sources().first() {
        let message = format!("a policy has no repository, so it cannot use {path}");
        let hint = "put the command in the policy itself, or copy from a `url`";
        reader.error_hint(DiagnosticCode::Path, node.place, message, hint);
    }
    if let Some(stage) = step.action.stages().first() {
        let message = format!("a policy has no stages, so it cannot use stage `{stage}`");
        let hint = "copy from a `url` or an `image`";
        reader.error_hint(DiagnosticCode::Contradiction, node.place, message, hint);
    }
    if !step.action.secrets().is_empty() {
        reader.error(
            DiagnosticCode::Secret,
            node.place,
            "a policy's steps cannot receive secrets, which belong to teams",
        );
    }
    Some(step)
}

/// Adds the steps of the applicable policies around the pipeline's own, in policy order.
pub fn inject_policy_steps(pipeline: &mut Pipeline, policies: &[PipelinePolicy]) {
    let mine: Vec<&PipelinePolicy> = policies
        .iter()
        .filter(|policy| policy.applies_to(&pipeline.team))
        .collect();
    let before = mine.iter().flat_map(|policy| policy.before.iter().cloned());
    let own = std::mem::take(&mut pipeline.bake.steps);
    let after = mine.iter().flat_map(|policy| policy.after.iter().cloned());
    pipeline.bake.steps = before.chain(own).chain(after).collect();
}
