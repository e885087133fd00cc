//! The top level of a pipeline file, with `inputs`, `publish` and `concurrency`.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::app::check_app_system;
use super::azure::check_pipeline_options;
use super::rollout::check_parallel;
use super::system::check_system;
use super::test_settings::check_test_setups;
use super::{
    AppSpec, BakeSpec, PipelineTrigger, Priority, RolloutSpec, TestSpec, check_base_trigger,
    inputs, read_test,
};
use crate::azure::{GalleryOptions, is_unset};
use crate::document::expression::{self, InputUse};
use crate::format::*;
use crate::names::{ChannelName, ImageName, PipelineName, RegionName, SecretName, TeamName};
use crate::site::WorkerPlacement;

/// The default path of the pipeline file in a repository.
pub const PIPELINE_PATH: &str = "oast.yaml";
/// The maximum number of inputs.
const INPUTS_MAX: usize = 64;

/// Defines how a commit becomes a machine image, and how the image is rolled out.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "a pipeline",
    check = check_pipeline_options(bake, publish),
    check = check_base_trigger(triggers, bake, publish),
    order = "apiVersion name team inputs triggers bake app",
    check = check_parallel(rollout),
    check = check_app_system(bake, app),
    check = check_test_setups(app, test),
    check = check_system,
    hint("services commands needs", "move it to `app`"),
    hint(
        "on trigger true",
        "use `triggers` instead: YAML 1.1 tools read `on` as the boolean true"
    ),
    hint("steps from packages", "move it to `bake`"),
    hint("fleet strategy gates", "move it to an item of `rollout`"),
    hint("group max cancelInProgress", "use `concurrency: { group: deploy-prod, max: 1 }`"),
    hint(
        "kind spec metadata",
        "remove it: pipelines have no kind; to create a resource, use `oast apply -f`"
    ),
)]
pub struct Pipeline {
    /// Version of the file format.
    pub api_version: ApiVersion,
    /// Name of the pipeline. Pipelines of a team with the same name replace each other's schedule.
    #[key(NameFormat("a pipeline name"))]
    pub name: PipelineName,
    /// Team that owns the pipeline, its image and the fleets that it rolls out to.
    #[key(TEAM_NAME)]
    pub team: TeamName,
    /// Parameters of a run. Set one with `--var NAME=VALUE` and use it as `${{ inputs.NAME
    /// }}`.
    ///
    /// This field must precede all fields that can use inputs.
    #[serde(default)]
    #[key(TableOf("`inputs`", InputSpec::FORMAT, any_key), read = read_inputs)]
    pub inputs: BTreeMap<String, InputSpec>,
    /// Events that start a run. Without triggers, the run of a push is skipped.
    #[serde(default)]
    pub triggers: Vec<PipelineTrigger>,
    /// How the image is built.
    pub bake: BakeSpec,
    /// Tests that the image must pass, in order, before it is published. Boot tests on Azure run
    /// last.
    #[serde(default)]
    #[key(ListOf(ReadWith(TestSpec::FORMAT, read_test)))]
    pub test: Vec<TestSpec>,
    /// Image name and channel to publish to.
    pub publish: PublishSpec,
    /// Fleets to roll the image out to, in order. A failure skips the rest.
    #[serde(default)]
    pub rollout: Vec<RolloutSpec>,
    /// Scheduling priority of the pipeline's runs. Default: `normal`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub priority: Option<Priority>,
    /// Limits how many runs are active at once. Default: no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub concurrency: Option<ConcurrencySpec>,
    /// The services and commands of the image, and the settings that they need.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[since(Feature::AppServices)]
    pub app: Option<Box<AppSpec>>,
    /// Narrows the team's placement for the tasks that bake, test and publish the image. Default: the
    /// team's placement.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[since(Feature::Placement)]
    pub placement: Option<WorkerPlacement>,
}

impl Pipeline {
    /// Returns the lowest cluster version that supports everything in the pipeline.
    pub fn since(&self) -> u32 {
        self.features().cluster_version()
    }
}

/// The version of a file format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, FileKeyword)]
#[keys(what = "a format version")]
pub enum ApiVersion {
    /// The first version.
    #[serde(rename = "oast/v1")]
    #[key(name = "oast/v1")]
    V1,
}

/// A parameter of a run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(what = "an input", schema = "Input", check = check_input(required, default))]
pub struct InputSpec {
    /// Type of the value.
    #[key(name = "type", default = InputKind::String)]
    pub kind: InputKind,
    /// Value to use when a run does not set one.
    #[serde(default)]
    #[key(
        read = read_default(kind),
        print = print_default,
        schema = json!({ "type": ["string", "boolean", "integer"] }),
    )]
    pub default: Option<InputValue>,
    /// Whether every run must set a value. Cannot be combined with `default`.
    #[serde(default)]
    #[key(omit)]
    pub required: bool,
    /// Explains the input to users.
    #[serde(default)]
    #[key(FixedText(|reader, node| reader.fixed(node, "a description").map(str::to_owned)))]
    pub description: Option<String>,
}

fn read_inputs(
    reader: &mut DocumentReader,
    node: &YamlNode,
) -> Option<BTreeMap<String, InputSpec>> {
    let declared = reader.table(node, "`inputs`", |r, key, node| {
        if !expression::is_name(&key.text) {
            let message = format!(
                "`{}` is not a valid input name: use letters, digits, `_` and `-`, starting with a letter",
                key.text
            );
            r.error(DiagnosticCode::InputDeclaration, key.place, message);
        }
        let input = InputSpec::FORMAT.read(r, node);
        // Declare an invalid input too, so that its uses do not cause more errors.
        let kind = input.as_ref().map_or(InputKind::Number, |input| input.kind);
        let input_use = match kind {
            InputKind::String => InputUse::OutsideCommands,
            InputKind::Bool | InputKind::Number => InputUse::Anywhere,
        };
        r.scope.declared.insert(key.text.clone(), input_use);
        input
    })?;
    if declared.len() > INPUTS_MAX {
        reader.error(
            DiagnosticCode::OutOfRange,
            node.place,
            format!("a pipeline can have at most {INPUTS_MAX} inputs"),
        );
    }
    Some(declared)
}

fn check_input(
    reader: &mut DocumentReader,
    node: &YamlNode,
    required: &bool,
    default: &Option<InputValue>,
) {
    if *required && default.is_some() {
        let message = "an input with a default cannot be required";
        let hint = "remove either `required` or `default`";
        reader.error_hint(DiagnosticCode::InputDeclaration, node.place, message, hint);
    }
}

/// The type of an input.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, FileKeyword)]
#[serde(rename_all = "snake_case")]
#[keys(what = "an input type")]
pub enum InputKind {
    /// Any text.
    String,
    /// `true` or `false`.
    Bool,
    /// An integer.
    Number,
}

/// The value of an input.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, UsesFeatures)]
#[serde(rename_all = "snake_case")]
pub enum InputValue {
    /// Any text.
    String(String),
    /// `true` or `false`.
    Bool(bool),
    /// An integer.
    Number(i64),
}

impl InputValue {
    /// Returns the type of the value.
    pub const fn kind(&self) -> InputKind {
        match self {
            Self::String(_) => InputKind::String,
            Self::Bool(_) => InputKind::Bool,
            Self::Number(_) => InputKind::Number,
        }
    }
}

impl fmt::Display for InputValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::String(text) => f.write_str(text),
            Self::Bool(yes) => write!(f, "{yes}"),
            Self::Number(number) => write!(f, "{number}"),
        }
    }
}

fn print_default(value: &InputValue) -> JsonValue {
    match value {
        InputValue::String(text) => json!(text),
        InputValue::Bool(value) => json!(value),
        InputValue::Number(number) => json!(number),
    }
}

fn read_default(
    reader: &mut DocumentReader,
    node: &YamlNode,
    kind: Option<InputKind>,
) -> Option<InputValue> {
    let kind = kind?;
    let text = reader.fixed(node, "a default")?;
    match inputs::read_value("default", kind, text) {
        Ok(value) => Some(value),
        Err(_) => {
            let message = format!(
                "the default of a {} cannot be `{}`",
                kind.as_str(),
                shorten_for_message(text)
            );
            let hint = format!("expected {}", inputs::describe_accepted_values(kind));
            reader.error_hint(DiagnosticCode::InputDeclaration, node.place, message, hint);
            None
        }
    }
}

/// The name and channel under which an image is published.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(what = "`publish`", schema = "Publish")]
pub struct PublishSpec {
    /// Image that gets a new version.
    #[key(IMAGE_NAME)]
    pub image: ImageName,
    /// Channel to point at the new version, such as `candidate`.
    #[key(CHANNEL_NAME)]
    pub channel: ChannelName,
    /// Regions to replicate the image to. Default: the region of the worker that publishes it.
    #[serde(default)]
    #[key(ListOf(ReadWith(REGION, read_region)))]
    pub regions: Vec<RegionName>,
    /// How an Azure Compute Gallery stores the version.
    #[serde(default, skip_serializing_if = "is_unset")]
    #[key(default, omit)]
    #[since(Feature::AzureOptions)]
    pub azure: GalleryOptions,
    /// Number of newest versions to keep. Older ones are deleted, also from a gallery, unless they
    /// are in use. Default: all are kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[key(NumberIn("the number of versions to keep", 1, 10_000))]
    #[since(Feature::VersionExpiry)]
    pub keep: Option<u32>,
}

const REGION: NameFormat = NameFormat("a region name");

fn read_region(reader: &mut DocumentReader, node: &YamlNode) -> Option<RegionName> {
    let region: RegionName = REGION.read(reader, node)?;
    if reader.is_repeated(region.as_str()) {
        let message = format!("the region `{region}` is listed twice");
        reader.error(DiagnosticCode::Contradiction, node.place, message);
        return None;
    }
    Some(region)
}

/// Limits the active runs of a team that share a group. The oldest run starts first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "`concurrency`",
    schema = "Concurrency",
    check = check_concurrency(max, cancel_in_progress),
    if_text(
        DiagnosticCode::WrongType,
        "a concurrency group must be a map with the key `group`",
        "use `concurrency: { group: $TEXT }`"
    ),
)]
pub struct ConcurrencySpec {
    /// Name of the group. Pipelines of the same team can share a group.
    #[key(CustomFormat { read: read_group, print: |name| json!(name), schema: name_schema })]
    pub group: String,
    /// Maximum number of active runs in the group.
    #[key(NumberIn("the number of concurrent runs", 1, 1_000), default = 1)]
    pub max: u32,
    /// Whether a new run cancels older runs instead of waiting for them. A run that is rolling out
    /// is not cancelled.
    #[serde(default)]
    pub cancel_in_progress: bool,
}

fn read_group(reader: &mut DocumentReader, node: &YamlNode) -> Option<String> {
    let group = reader.fixed(node, "a concurrency group")?;
    if let Err(error) = crate::names::check(group) {
        let message = format!(
            "`{}` is not a valid concurrency group name: {error}",
            shorten_for_message(group)
        );
        reader.error(DiagnosticCode::Name, node.place, message);
        return None;
    }
    Some(group.to_owned())
}

fn check_concurrency(reader: &mut DocumentReader, node: &YamlNode, max: &u32, cancels: &bool) {
    if *cancels && *max > 1 {
        let message = "`cancelInProgress` cancels every older run, so `max` above 1 has no effect";
        let hint = "remove either `max` or `cancelInProgress`";
        reader.error_hint(DiagnosticCode::Contradiction, node.place, message, hint);
    }
}

/// A reference to a team's secret.
///
/// Diagnostics must not show a text written in its place, because it may be the secret itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "a reference to a secret",
    if_text(
        DiagnosticCode::Secret,
        "expected the name of a secret, not its value",
        "use `{ secret: NAME }`, and set the value with `oast secret set NAME --team TEAM`"
    )
)]
pub struct SecretRef {
    /// Name of the secret. Set its value with `oast secret set NAME --team TEAM`.
    #[key(SECRET_NAME)]
    pub secret: SecretName,
}
