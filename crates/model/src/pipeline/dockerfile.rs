//! A stage's `dockerfile`, and the steps into which the source task expands it.
//!
//! The crate `oast-dockerfile` reads the file. The ledger only needs to know which secrets and
//! stages each instruction uses.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::*;
use crate::document::YamlValue;
use crate::feature::uses_no_features;
use crate::format::*;
use crate::names::SecretName;
use crate::units::TimeSpan;

/// The most characters of an instruction that its step's title shows.
const TITLE_MAX: usize = 100;

/// A Dockerfile in the repository, with the options of its build.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "`dockerfile`",
    schema = "Dockerfile",
    extend = json!({ "type": ["string", "object"], "minLength": 1 }),
    check = check_bases(bases, contexts),
    hint("file dockerfile", "use `path` instead"),
    hint("buildArgs build-args env", "use `args` instead"),
    hint("platform platforms", "the OS is always Linux; set the architecture with `bake.arch`"),
    hint("from", "to override a `FROM` image, use `bases: { IMAGE: BASE }`"),
)]
pub struct DockerfileBuild {
    /// Path of the Dockerfile in the repository.
    #[key(TextRule::Source, default = "Dockerfile".to_owned())]
    #[since(Feature::Dockerfiles)]
    pub path: String,
    /// Repository directory from which `COPY` reads. Default: the Dockerfile's directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[key(TextRule::Source)]
    #[since(Feature::Dockerfiles)]
    pub context: Option<String>,
    /// The Dockerfile's stage to build. Default: its last.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[key(TextRule::Filled)]
    #[since(Feature::Dockerfiles)]
    pub target: Option<String>,
    /// Values of `ARG` instructions. Do not put secrets here.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[key(BUILD_ARGUMENTS)]
    #[since(Feature::Dockerfiles)]
    pub args: BTreeMap<String, String>,
    /// The team's secret for each `id` of `RUN --mount=type=secret`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[key(TableOf("`secrets`", SECRET_NAME, any_key))]
    #[since(Feature::Dockerfiles)]
    pub secrets: BTreeMap<String, SecretName>,
    /// Further repository directories, by the name that `--from` gives.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[key(TableOf("`contexts`", TextRule::Source, any_key))]
    #[since(Feature::Dockerfiles)]
    pub contexts: BTreeMap<String, String>,
    /// Replacements for the images and stages that `FROM` and `--from` name. Each is written like a
    /// stage's `from`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[key(TableOf("`bases`", BaseFormat, any_key))]
    #[since(Feature::Dockerfiles)]
    pub bases: BTreeMap<String, BaseImage>,
    /// Maximum duration of each `RUN`. Default: `30m`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[key(STEP_DURATION)]
    #[since(Feature::Dockerfiles)]
    pub timeout: Option<TimeSpan>,
    /// Network access of each `RUN` without `--network`.
    #[serde(default, skip_serializing_if = "is_default")]
    #[key(default, omit)]
    #[since(Feature::Dockerfiles)]
    pub network: StepNetwork,
    /// Sets `allowSecretsInImage` for the instructions that mount a secret.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[since(Feature::Dockerfiles)]
    pub allow_secrets_in_image: Option<bool>,
    /// The key's line in the pipeline file, starting at 1; 0 if unknown.
    #[serde(default, skip_serializing_if = "is_default")]
    #[key(skip, read = read_line)]
    #[since(Feature::Dockerfiles)]
    pub line: u32,
}

impl DockerfileBuild {
    /// A build of this file with default options.
    pub fn new(path: impl Into<String>) -> Self {
        Self {
            path: path.into(),
            context: None,
            target: None,
            args: BTreeMap::new(),
            secrets: BTreeMap::new(),
            contexts: BTreeMap::new(),
            bases: BTreeMap::new(),
            timeout: None,
            network: StepNetwork::default(),
            allow_secrets_in_image: None,
            line: 0,
        }
    }
}

/// Reads either a bare path or the map.
pub(super) fn read_dockerfile(
    reader: &mut DocumentReader,
    node: &YamlNode,
) -> Option<DockerfileBuild> {
    match node.value {
        YamlValue::Scalar { .. } => Some(DockerfileBuild {
            line: read_line(reader, node)?,
            ..DockerfileBuild::new(reader.ruled(node, TextRule::Source)?)
        }),
        _ => DockerfileBuild::FORMAT.read(reader, node),
    }
}

/// Prints the bare path if all other keys have their defaults.
pub(super) fn print_dockerfile(build: &DockerfileBuild) -> JsonValue {
    let bare = DockerfileBuild {
        line: build.line,
        ..DockerfileBuild::new(&build.path)
    };
    match *build == bare {
        true => bare.path.into(),
        false => DockerfileBuild::FORMAT.print(build),
    }
}

fn check_bases(
    reader: &mut DocumentReader,
    node: &YamlNode,
    bases: &BTreeMap<String, BaseImage>,
    contexts: &BTreeMap<String, String>,
) {
    for (name, base) in bases {
        let place = node.get("bases").unwrap_or(node).place_of(name);
        if contexts.contains_key(name) {
            let message = format!(
                "`{}` is in both `bases` and `contexts`",
                shorten_for_message(name)
            );
            reader.error_hint(
                DiagnosticCode::Contradiction,
                place,
                message,
                "remove one of them",
            );
        }
        if let Some(key) = base.machine_key() {
            let message = format!("a stage cannot start from `{key}`");
            let hint = "bake that base in a separate pipeline, and refer to its `image` here";
            reader.error_hint(DiagnosticCode::Contradiction, place, message, hint);
        }
    }
}

impl BaseImage {
    /// The key of a base that needs a VM or a cloud, which a stage does not have.
    pub(super) fn machine_key(&self) -> Option<&'static str> {
        match self {
            Self::Azure(_) => Some("azure"),
            Self::File(file) if matches!(file.place, FilePlace::Packer(_)) => Some("packer"),
            Self::File(file) if matches!(file.place, FilePlace::Installer(_)) => Some("installer"),
            _ => None,
        }
    }
}

/// One instruction of a Dockerfile, with its variables not yet expanded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DockerInstruction {
    /// The instruction, with its continued lines joined.
    pub text: String,
    /// The content of each heredoc that it opens.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub heredocs: Vec<String>,
    /// Whether the file's escape character is the backtick.
    #[serde(default, skip_serializing_if = "is_default")]
    pub escapes_with_backtick: bool,
    /// Whether it can change files: `RUN`, `COPY`, `ADD` and `WORKDIR`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_layer: bool,
    /// For `ARG`, the values that come from the pipeline or from before `FROM`. For `RUN`, the
    /// pipeline's proxy arguments.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub args: BTreeMap<String, String>,
    /// What each `from` of the text names. The empty key is the build's context.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub origins: BTreeMap<String, InstructionOrigin>,
    /// The team's secret for each id that it mounts.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub secret_ids: BTreeMap<String, SecretName>,
    /// How it receives those secrets.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub secrets: Vec<SecretUse>,
    /// The timeout of `RUN`, if it is not the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout: Option<TimeSpan>,
    /// The network of `RUN` without `--network`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub network: StepNetwork,
}

// `StepAction::Instruction` declares the feature.
uses_no_features!(DockerInstruction);

/// Where an instruction finds the files that it copies or mounts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InstructionOrigin {
    /// The stage that has them, unless they are in the repository.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stage: Option<StageName>,
    /// The visible part of the repository.
    #[serde(default, skip_serializing_if = "is_default")]
    pub context: BuildContext,
}

impl DockerInstruction {
    /// An instruction that changes no file and uses nothing of the pipeline.
    pub fn new(text: impl Into<String>, escape: char) -> Self {
        Self {
            text: text.into(),
            heredocs: Vec::new(),
            escapes_with_backtick: escape == '`',
            has_layer: false,
            args: BTreeMap::new(),
            origins: BTreeMap::new(),
            secret_ids: BTreeMap::new(),
            secrets: Vec::new(),
            timeout: None,
            network: StepNetwork::default(),
        }
    }

    /// The file's escape character.
    pub const fn escape(&self) -> char {
        if self.escapes_with_backtick {
            '`'
        } else {
            '\\'
        }
    }

    /// The stages whose files it reads.
    pub fn stages(&self) -> Vec<&StageName> {
        let origins = self.origins.values();
        origins.filter_map(|origin| origin.stage.as_ref()).collect()
    }
}

/// The start of the instruction. Mounts are left out, because they would hide the command.
impl fmt::Display for DockerInstruction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let words = self.text.split_whitespace();
        let words: Vec<&str> = words.filter(|word| !word.starts_with("--mount=")).collect();
        let text = words.join(" ");
        match text.char_indices().nth(TITLE_MAX) {
            Some((end, _)) => write!(f, "{}...", &text[..end]),
            None => f.write_str(&text),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_stage(stage: &str) -> Result<BuildStage, Vec<String>> {
        let text = format!(
            "apiVersion: oast/v1\nname: web\nteam: shop\nbake:\n  from: debian-12\n  stages:\n    \
             web: {stage}\n    tools: {{ from: scratch }}\npublish: {{ image: web, channel: stable }}\n"
        );
        match parse_pipeline("oast.yaml", &text).into_result() {
            Ok(pipeline) => Ok(pipeline.bake.stage("web").unwrap().clone()),
            Err(problems) => Err(problems.into_iter().map(|one| one.message).collect()),
        }
    }

    #[test]
    fn a_dockerfile_path_is_shorthand_for_the_map_form() {
        let short = parse_stage("{ dockerfile: api/Dockerfile }").unwrap();
        let long = parse_stage("{ dockerfile: { path: api/Dockerfile } }").unwrap();
        assert_eq!(short, long);
        assert!(short.features().contains(Feature::Dockerfiles));
        let printed = BuildStage::FORMAT.print(&short);
        assert_eq!(printed, json!({ "dockerfile": "api/Dockerfile" }));
    }

    #[test]
    fn a_replaced_base_is_a_dependency() {
        let stage = parse_stage("{ dockerfile: { bases: { sdk: { stage: tools } } } }").unwrap();
        assert_eq!(Vec::from_iter(stage.needs()), ["tools"]);
    }

    #[test]
    fn contradictions_are_reported() {
        for (stage, expected) in [
            (
                "{ dockerfile: Dockerfile, from: debian-12 }",
                "its own base",
            ),
            ("{ dockerfile: ../Dockerfile }", "outside the repository"),
            (
                "{ dockerfile: { bases: { a: { stage: none } } } }",
                "no stage `none`",
            ),
            (
                "{ dockerfile: { bases: { a: { stage: web } } } }",
                "depends on itself",
            ),
            (
                "{ dockerfile: { bases: { a: scratch }, contexts: { a: b } } }",
                "in both",
            ),
        ] {
            let problems = parse_stage(stage).unwrap_err();
            assert!(problems[0].contains(expected), "{stage}: {problems:?}");
        }
    }
}
