//! `bake.steps`: the keys that all steps share. Each larger kind of step has its own module.

mod ansible;
mod container;
mod copy;
mod docker_copy;
mod packages;
mod run;
mod systemd;

use std::collections::BTreeMap;
use std::fmt;

pub use ansible::*;
pub use container::*;
pub use copy::*;
pub use docker_copy::*;
pub use packages::*;
pub use run::*;
use serde::{Deserialize, Serialize};
pub use systemd::*;

use super::{AppSpec, DockerInstruction, StageName, is_default, rules};
use crate::document::YamlKey;
use crate::format::*;
use crate::names::SecretName;

/// A longer step name causes a warning.
const NAME_MAX: usize = 200;
const VARIABLE_VALUE: ReadWith<TextRule, String> = ReadWith(TextRule::Any, DocumentReader::text);
pub(super) const ENVIRONMENT: TableOf<ReadWith<TextRule, String>> =
    TableOf("`env`", VARIABLE_VALUE, check_variable);
pub(super) const BUILD_ARGUMENTS: TableOf<ReadWith<TextRule, String>> =
    TableOf("`args`", VARIABLE_VALUE, check_variable);
pub(super) const VARIABLES: TableOf<ReadWith<TextRule, String>> =
    TableOf("`variables`", VARIABLE_VALUE, check_variable);

/// One build step. Set exactly one action, such as `run` or `copy`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "a step",
    schema = "Step",
    order = "name run secrets allowSecretsInImage always",
    extend = with_keywords(key_count(1, 5), exclusive_actions()),
    check = check_options(action, always, allow_secrets_in_image),
    if_text(DiagnosticCode::WrongType, "a step must be a map of keys and values", "use `- run: $TEXT`"),
    hint(
        "timeout shell retries network script caches",
        "nest it, as in `run: { command: \"...\", timeout: 5m }`"
    ),
    hint(
        "from to mode owner url sha256 exclude stage",
        "nest it, as in `copy: { from: web/site, to: /var/www/html }`"
    ),
    hint("enable disable mask", "nest it, as in `systemd: { enable: [nginx.service] }`"),
    hint("playbook", "nest it, as in `ansible: { playbook: site.yml }`"),
    hint("uses", "actions are not supported: use `run` for commands or `copy` for files"),
)]
pub struct BakeStep {
    /// Display name of the step. Default: derived from the action.
    #[serde(default)]
    #[key(TextRule::Filled, read = read_step_name)]
    pub name: Option<String>,
    /// What the step does.
    #[key(flatten = ActionKeys)]
    pub action: StepAction,
    /// The step's line in its file, starting at 1; 0 if unknown.
    #[serde(default, skip_serializing_if = "is_default")]
    #[key(skip, read = read_line)]
    pub line: u32,
    /// The repository file that defines the step, if it is not the pipeline file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[key(skip)]
    pub file: Option<String>,
    /// The policy that added the step, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[key(skip)]
    pub policy: Option<String>,
    /// Whether every run repeats this step and all later steps instead of using cached layers, for
    /// example for `apt-get upgrade`. Only for `run`, `packages` and `ansible`.
    #[serde(default, skip_serializing_if = "is_default")]
    #[key(omit)]
    #[since(Feature::AlwaysSteps)]
    pub always: bool,
    /// Whether the step may store its secrets in the image, where every viewer of the team can read
    /// them. It then runs again whenever one of them changes. Default: `false`, but only a warning
    /// for images that were first published before version 0.2.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[since(Feature::StrictImages)]
    pub allow_secrets_in_image: Option<bool>,
}

/// The consequence of finding a secret in a step's layer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeakAction {
    /// The step fails, and its layer is discarded.
    Fail,
    /// The log names the files.
    Warn,
    /// The layer is not searched.
    Allow,
}

impl BakeStep {
    /// Creates a step without a source location.
    pub const fn new(action: StepAction) -> Self {
        Self {
            name: None,
            action,
            line: 0,
            file: None,
            policy: None,
            always: false,
            allow_secrets_in_image: None,
        }
    }

    /// What happens if the step stores one of its secrets. `is_strict` is that of the assignment.
    pub const fn leak_action(&self, is_strict: bool) -> LeakAction {
        match (self.allow_secrets_in_image, is_strict) {
            (Some(true), _) => LeakAction::Allow,
            (Some(false), _) | (None, true) => LeakAction::Fail,
            (None, false) => LeakAction::Warn,
        }
    }

    /// Returns the name or a summary of the action, prefixed with the policy if there is one.
    pub fn title(&self) -> String {
        let title = self.name.clone().unwrap_or_else(|| self.action.to_string());
        match &self.policy {
            Some(policy) => format!("policy {policy}: {title}"),
            None => title,
        }
    }

    /// Returns the location, if known, such as `line 14 of the pipeline file`.
    pub fn place(&self) -> Option<String> {
        match (self.line, &self.policy) {
            (0, None) => None,
            (0, Some(policy)) => Some(format!("policy {policy}")),
            (line, None) => {
                let file = self.file.as_deref().unwrap_or("the pipeline file");
                Some(format!("line {line} of {file}"))
            }
            (line, Some(policy)) => Some(format!("line {line} of policy {policy}")),
        }
    }
}

fn read_step_name(reader: &mut DocumentReader, node: &YamlNode) -> Option<String> {
    let name = reader.ruled(node, TextRule::Filled)?;
    if name.trim_end().contains('\n') || name.chars().count() > NAME_MAX {
        let message = "a step's name must be a single short line, because it appears in tables";
        let hint = "put the details in a comment: `# ...`";
        reader.warn(DiagnosticCode::Text, node.place, message, hint);
    }
    Some(name)
}

pub(super) fn read_line(_: &mut DocumentReader, node: &YamlNode) -> Option<u32> {
    Some(u32::try_from(node.place.line).unwrap_or(u32::MAX))
}

fn check_options(
    reader: &mut DocumentReader,
    node: &YamlNode,
    action: &StepAction,
    always: &bool,
    allow_secrets_in_image: &Option<bool>,
) {
    if allow_secrets_in_image.is_some() && action.secrets().is_empty() {
        reader.error_hint(
            DiagnosticCode::Contradiction,
            node.place_of("allowSecretsInImage"),
            "`allowSecretsInImage` has no effect, because the step receives no secrets",
            "remove it, or move it to the step that has `secrets`",
        );
    }
    let can_differ = matches!(
        action,
        StepAction::Run(_) | StepAction::Packages(_) | StepAction::Ansible(_)
    );
    if *always && !can_differ {
        let message = "`always` applies only to `run`, `packages` and `ansible`: other steps \
            always produce the same result";
        reader.error(
            DiagnosticCode::Contradiction,
            node.place_of("always"),
            message,
        );
    }
}

/// Returns the schema keywords that make editors flag a second action in a step.
fn exclusive_actions() -> JsonValue {
    let mut schema = JsonValue::Null;
    for action in StepAction::KEYS {
        for other in StepAction::KEYS.iter().filter(|other| *other != action) {
            schema["dependencies"][action]["properties"][other] = false.into();
        }
    }
    schema
}

/// What a step does.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[serde(rename_all = "snake_case")]
#[keys(order = "run copy packages systemd ansible")]
pub enum StepAction {
    /// Runs commands in the image. Either a shell command, or a map with `command`, `script` or
    /// `exec`.
    #[key(read = read_run, print = print_run)]
    Run(RunStep),
    /// Copies files into the image from the repository, a stage, a URL or another image.
    #[key(CopyKeys::FORMAT)]
    Copy(CopyFiles),
    /// Sets environment variables for later steps. They are not stored in the image.
    #[key(ENVIRONMENT)]
    Env(BTreeMap<String, String>),
    /// Sets the working directory for later steps, and creates it if necessary.
    #[key(TextRule::ImagePath)]
    Workdir(String),
    /// Sets the user for later `run` steps, as a `user` or `user:group` of the image.
    #[key(FixedText(|reader, node| read_owner(reader, node, "a user")))]
    User(String),
    /// Installs distribution packages. Either a list of names, or a map with `install`.
    #[key(read = read_packages, print = print_packages)]
    Packages(PackagesStep),
    /// Installs, enables and disables systemd units. No unit starts during the build.
    Systemd(SystemdStep),
    /// Runs an Ansible playbook against the image. The image needs neither Ansible nor Python.
    Ansible(Box<AnsibleStep>),
    /// Installs the guest daemon and the units of the pipeline's `app`. Only the source task adds it.
    #[key(skip)]
    #[since(Feature::AppServices)]
    App(Box<AppSpec>),
    /// An instruction of a Dockerfile. The source task adds it, and the bake replaces it by another
    /// action before any step runs.
    #[key(skip)]
    #[since(Feature::Dockerfiles)]
    Instruction(Box<DockerInstruction>),
}

impl StepAction {
    /// Whether the action only configures later steps, and therefore has no layer.
    pub fn is_setting(&self) -> bool {
        match self {
            Self::Instruction(instruction) => !instruction.has_layer,
            _ => matches!(self, Self::Env(_) | Self::Workdir(_) | Self::User(_)),
        }
    }

    /// Returns the secrets that the step receives.
    pub fn secrets(&self) -> &[SecretUse] {
        match self {
            Self::Run(run) => &run.secrets,
            Self::Ansible(ansible) => &ansible.secrets,
            Self::Instruction(instruction) => &instruction.secrets,
            _ => &[],
        }
    }

    /// Returns the stages whose files the step reads. It waits until they are finished.
    pub fn stages(&self) -> Vec<&StageName> {
        match self {
            Self::Copy(CopyFiles {
                source: CopySource::Stage { stage },
                ..
            }) => vec![stage],
            Self::Instruction(instruction) => instruction.stages(),
            Self::Run(run) => {
                let mounts = run.mounts().iter();
                mounts.filter_map(|mount| mount.source()?.stage()).collect()
            }
            Self::App(app) => app.stages().into_iter().collect(),
            _ => Vec::new(),
        }
    }

    /// Returns the repository files and directories that the step needs. A pattern is represented
    /// by the directory that holds all its matches.
    pub fn sources(&self) -> Vec<&str> {
        match self {
            Self::Run(run) => run.commit_paths(),
            Self::Copy(copy) => copy.commit_paths(),
            Self::Systemd(systemd) => systemd.install.iter().map(String::as_str).collect(),
            Self::Ansible(ansible) => vec![&ansible.playbook, ansible.folder()],
            _ => Vec::new(),
        }
    }
}

impl fmt::Display for StepAction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Run(RunStep {
                script: Some(script),
                ..
            }) => write!(f, "run {script}"),
            Self::Run(run) if run.command.is_empty() => write!(f, "run {}", run.exec.join(" ")),
            Self::Run(run) => write!(
                f,
                "run {}",
                run.command.trim().lines().next().unwrap_or_default()
            ),
            Self::Copy(copy) => copy.fmt(f),
            Self::Instruction(instruction) => instruction.fmt(f),
            Self::Env(env) => {
                let names: Vec<&str> = env.keys().map(String::as_str).collect();
                write!(f, "env {}", names.join(" "))
            }
            Self::Workdir(path) => write!(f, "workdir {path}"),
            Self::User(user) => write!(f, "user {user}"),
            Self::Packages(packages) => write!(f, "packages {}", packages.install.join(" ")),
            Self::Systemd(systemd) => {
                f.write_str("systemd")?;
                for (verb, units) in systemd.verbs() {
                    if !units.is_empty() {
                        write!(f, " {verb} {}", units.join(" "))?;
                    }
                }
                Ok(())
            }
            Self::Ansible(ansible) => write!(f, "ansible {}", ansible.playbook),
            Self::App(app) => {
                f.write_str(match app.is_for_windows() {
                    true => "app: Windows services",
                    false => "app: guest daemon",
                })?;
                app.services
                    .keys()
                    .try_for_each(|name| write!(f, ", {name}"))
            }
        }
    }
}

fn check_variable(reader: &mut DocumentReader, key: &YamlKey, value: &YamlNode) {
    let name = &key.text;
    if let Err(wrong) = rules::check_variable_name(name) {
        let message = format!("`{}` {wrong}", shorten_for_message(name));
        reader.error(DiagnosticCode::Text, key.place, message);
    }
    if rules::looks_secret(name) {
        let message =
            format!("the value of `{name}` is visible in the file, in the ledger and in every log");
        let hint = "if it is secret, run `oast secret set NAME --team TEAM`, then add `secrets: \
            [{ name: NAME, env: ... }]` beside `run`";
        reader.warn(DiagnosticCode::Secret, value.place, message, hint);
    }
}

/// Reads `user` or `user:group`, as names or numbers.
fn read_owner(reader: &mut DocumentReader, node: &YamlNode, what: &str) -> Option<String> {
    let text = reader.fixed(node, what)?;
    let word = |w: &str| {
        !w.is_empty()
            && !w.starts_with('-')
            && w.bytes()
                .all(|b| b.is_ascii_alphanumeric() || b"-_.$".contains(&b))
    };
    let parts: Vec<&str> = text.split(':').collect();
    if parts.len() <= 2 && parts.iter().all(|part| word(part)) {
        return Some(text.to_owned());
    }
    let message = format!(
        "`{}` is not {what}; use a value such as www-data:www-data",
        shorten_for_message(text)
    );
    reader.error(DiagnosticCode::Text, node.place, message);
    None
}

/// An action and its secrets, which are written next to the action but stored inside it.
#[derive(FileKeys)]
#[keys(stores = StepAction, check = check_secrets)]
struct ActionKeys {
    /// Secrets for this `run` or `ansible` step. They are masked in its log, and the step fails
    /// if it writes one into the image.
    secrets: Vec<SecretUse>,
    #[key(flatten)]
    action: StepAction,
}

impl ActionKeys {
    fn from_stored(action: &StepAction) -> Self {
        Self {
            secrets: action.secrets().to_vec(),
            action: action.clone(),
        }
    }

    fn into_stored(mut self) -> Option<StepAction> {
        match &mut self.action {
            StepAction::Run(run) => run.secrets = self.secrets,
            StepAction::Ansible(play) => play.secrets = self.secrets,
            _ => {}
        }
        Some(self.action)
    }
}

fn check_secrets(reader: &mut DocumentReader, node: &YamlNode, keys: &ActionKeys) {
    if let Some(secrets) = node.get("secrets")
        && !matches!(keys.action, StepAction::Run(_) | StepAction::Ansible(_))
    {
        let message = "only `run` and `ansible` steps can receive secrets";
        reader.error(DiagnosticCode::Secret, secrets.place, message);
    }
}

/// A secret that a step receives. Set `name`, and either `env` or `file`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "a secret",
    schema = "SecretUse",
    extend = key_count(2, 2),
    if_text(
        DiagnosticCode::Secret,
        "a secret requires a name and either `env` or `file`",
        "use `- { name: NAME, env: VARIABLE }`; set the value with `oast secret set NAME --team TEAM`"
    ),
    hint(
        "value",
        "remove the value from the file, and pass it to `oast secret set NAME --team TEAM` on \
         standard input"
    ),
    hint("allowSecretsInImage", "move it to the step, next to `secrets`"),
)]
pub struct SecretUse {
    /// Name of a team secret, set with `oast secret set NAME --team TEAM`.
    #[key(SECRET_NAME)]
    pub name: SecretName,
    /// How the step receives the value.
    #[key(flatten)]
    pub delivery: SecretDelivery,
}

/// How a step receives a secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[serde(rename_all = "snake_case")]
pub enum SecretDelivery {
    /// Environment variable that receives the value.
    #[key(FixedText(read_secret_variable))]
    Env(String),
    /// Name of an in-memory file in `$OAST_SECRETS` that holds the value while the step runs.
    #[key(FixedText(read_secret_file))]
    File(String),
}

fn read_secret_variable(reader: &mut DocumentReader, node: &YamlNode) -> Option<String> {
    let text = reader.fixed(node, "a variable name")?;
    if let Err(wrong) = rules::check_variable_name(text) {
        let message = format!("`{}` {wrong}", shorten_for_message(text));
        reader.error(DiagnosticCode::Text, node.place, message);
        return None;
    }
    Some(text.to_owned())
}

fn read_secret_file(reader: &mut DocumentReader, node: &YamlNode) -> Option<String> {
    let text = reader.fixed(node, "a file name")?;
    if text.contains('/') || text.starts_with('.') {
        let message = format!(
            "`{}` is a path, not a file name; secret files are always in $OAST_SECRETS",
            shorten_for_message(text)
        );
        reader.error_hint(
            DiagnosticCode::Secret,
            node.place,
            message,
            "use a name without `/`",
        );
        return None;
    }
    Some(text.to_owned())
}
