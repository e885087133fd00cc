//! The `run` step.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{
    ContainerMount, ContainerMountKind, ContainerProcess, CopySource, ENVIRONMENT, SecretUse,
    is_default,
};
use crate::document::YamlValue;
use crate::format::*;
use crate::pipeline::{OsFamily, WindowsShell};
use crate::units::TimeSpan;

/// The default timeout of a step.
pub const RUN_TIMEOUT: TimeSpan = TimeSpan::from_secs(30 * 60);
/// The default interpreter. With `-e`, the first failing command fails the step.
pub const SHELL: &str = "/bin/sh -e";
const SHELL_PATTERN: &str = "^/|^(cmd|[Pp]ower[Ss]hell)([.]exe)?$";
/// The exit code with which a Windows installer succeeds and asks for a restart. The VM restarts
/// after every step.
const RESTART_REQUIRED: u32 = 3010;
/// The largest exit code. Windows installers use codes above 255.
const EXIT_CODE_MAX: u32 = 65_535;
/// Directories that the sandbox mounts itself, so they cannot hold a cache.
const NO_CACHES: [&str; 5] = ["/dev", "/proc", "/run", "/sys", "/tmp"];
const CACHES: BoundedList<FixedText<String>> =
    ListOf(FixedText(read_cache)).at_most(16, "a step can have at most $MAX caches");
pub(in crate::pipeline) const STEP_DURATION: DurationIn = DurationIn(
    "a step's timeout",
    ONE_SECOND,
    TimeSpan::from_secs(12 * 60 * 60),
);

/// Commands that run in the image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "`run`",
    schema = "Run",
    one_of = &["command", "script", "exec"],
    order = "command script exec args",
    extend = short_form_schema(),
    check = check_args(args, map.chosen),
    hint("secrets", "move it out of `run`, to the same level"),
    hint("cache", "use `caches` instead"),
)]
pub struct RunStep {
    /// Shell commands to run. String inputs are not allowed here; pass them through `env`.
    ///
    /// Empty if there is a script. With `exec`, it is at most a title.
    #[key(TextRule::Command, read = read_command, default, omit, short)]
    pub command: String,
    /// Absolute path of the interpreter, with its arguments. Default: the script's `#!` line,
    /// otherwise `/bin/sh -e`. On Windows, `cmd` or the default `powershell`.
    #[key(FixedText(read_shell), default = SHELL.to_owned(), omit = SHELL, extend = pattern_schema(SHELL_PATTERN))]
    #[since(Feature::WindowsServices, unless = |shell: &String| WindowsShell::named(shell).is_none())]
    pub shell: String,
    /// Maximum duration of the step.
    #[key(STEP_DURATION, default = RUN_TIMEOUT)]
    pub timeout: TimeSpan,
    /// Number of retries after a failure. Each starts from the state before the step.
    #[serde(default)]
    #[key(NumberIn("the number of retries", 0, 10), default, omit)]
    pub retries: u32,
    /// Network access. `proxy` allows public addresses through the engine's proxy. `host` uses the
    /// worker's network, if the operator allows it.
    #[serde(default)]
    #[key(default)]
    pub network: StepNetwork,
    /// The secrets that the step receives.
    #[serde(default)]
    #[key(skip)]
    pub secrets: Vec<SecretUse>,
    /// Repository file to run instead of `command`. It is not added to the image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[key(TextRule::Source)]
    pub script: Option<String>,
    /// Arguments for `script`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[key(ListOf(TextRule::Any))]
    pub args: Vec<String>,
    /// Directories that the worker keeps between bakes, such as `/root/.cache/pip`. Their content
    /// is not added to the image.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[key(CACHES, read = read_caches)]
    pub caches: Vec<String>,
    /// Environment variables for this step only. Do not put secrets here.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[key(ENVIRONMENT)]
    pub env: BTreeMap<String, String>,
    /// Exit codes that count as success. Default: 0, and on Windows also 3010.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[key(ListOf(NumberIn("an exit code", 0, EXIT_CODE_MAX)))]
    pub exit_codes: Vec<u32>,
    /// Whether to run in a system booted with the image's systemd: services run, `sudo` needs no
    /// password, and `/tmp` keeps the files of earlier steps.
    #[serde(default, skip_serializing_if = "is_default")]
    #[key(omit)]
    pub machine: bool,
    /// A program and its arguments, to run without a shell instead of `command`. The program is
    /// looked up in `PATH`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[key(ListOf(TextRule::Any), read = read_exec)]
    #[since(Feature::DirectCommands)]
    pub exec: Vec<String>,
    /// The environment of a Dockerfile's `RUN`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[key(skip)]
    #[since(Feature::DirectCommands)]
    pub container: Option<Box<ContainerProcess>>,
    /// The user that a template's provisioner logs in as. It starts in that user's home.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[key(skip)]
    #[since(Feature::TemplateLogins)]
    pub login: Option<String>,
    /// Shell commands that start the script in place of `shell`. `$1` is the script's path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[key(skip)]
    #[since(Feature::TemplateLogins)]
    pub launcher: Option<String>,
}

impl RunStep {
    /// Creates a step that runs the command with default settings.
    pub fn new(command: impl Into<String>) -> Self {
        Self {
            command: command.into(),
            shell: SHELL.to_owned(),
            timeout: RUN_TIMEOUT,
            retries: 0,
            network: StepNetwork::default(),
            secrets: Vec::new(),
            script: None,
            args: Vec::new(),
            caches: Vec::new(),
            env: BTreeMap::new(),
            exit_codes: Vec::new(),
            machine: false,
            exec: Vec::new(),
            container: None,
            login: None,
            launcher: None,
        }
    }

    /// The exit codes that count as success on this system.
    pub fn success_codes(&self, os: OsFamily) -> &[u32] {
        match (self.exit_codes.as_slice(), os) {
            ([], OsFamily::Linux) => &[0],
            ([], OsFamily::Windows) => &[0, RESTART_REQUIRED],
            (codes, _) => codes,
        }
    }

    /// The mounts of a Dockerfile's `RUN`.
    pub fn mounts(&self) -> &[ContainerMount] {
        self.container
            .as_deref()
            .map_or(&[][..], |process| &process.mounts)
    }

    /// Whether the step uses a directory that the worker keeps between bakes.
    pub fn uses_caches(&self) -> bool {
        let mut kinds = self.mounts().iter().map(|mount| &mount.kind);
        !self.caches.is_empty()
            || kinds.any(|kind| matches!(kind, ContainerMountKind::Cache { .. }))
    }

    /// The script, and the contexts of bind mounts.
    pub(super) fn commit_paths(&self) -> Vec<&str> {
        let contexts = self.mounts().iter().filter_map(|mount| match &mount.kind {
            ContainerMountKind::Bind {
                source: CopySource::Commit,
                context,
                ..
            } => Some(context.path()),
            _ => None,
        });
        self.script.as_deref().into_iter().chain(contexts).collect()
    }
}

/// The network access of a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, FileKeyword)]
#[serde(rename_all = "snake_case")]
#[keys(what = "a network")]
pub enum StepNetwork {
    /// No network.
    None,
    /// Public addresses through the engine's proxy, but not the farm or the worker's host.
    #[default]
    Proxy,
    /// The worker's network. The operator must allow it.
    Host,
}

/// Reads either a bare command or the map.
pub(super) fn read_run(reader: &mut DocumentReader, node: &YamlNode) -> Option<RunStep> {
    match node.value {
        _ if node.is_null() => reader.error(
            DiagnosticCode::WrongType,
            node.place,
            "`run` has no command",
        ),
        YamlValue::List(_) => {
            let message = "`run` must be a string, found a list";
            let hint = "use `run: |` with one command per line, or one step per command";
            reader.error_hint(DiagnosticCode::WrongType, node.place, message, hint);
        }
        YamlValue::Scalar { .. } => return read_command(reader, node).map(RunStep::new),
        _ => return RunStep::FORMAT.read(reader, node),
    }
    None
}

/// Prints the bare command if all other keys have their defaults.
pub(super) fn print_run(run: &RunStep) -> JsonValue {
    let bare = RunStep {
        secrets: run.secrets.clone(),
        ..RunStep::new(&run.command)
    };
    match *run == bare {
        true => bare.command.into(),
        false => RunStep::FORMAT.print(run),
    }
}

fn short_form_schema() -> JsonValue {
    // `run: true` runs the command `true`.
    let types = ["string", "number", "boolean", "object"];
    json!({ "type": types, "minProperties": 1, "minLength": 1 })
}

/// Reads a command and rejects string inputs in it.
fn read_command(reader: &mut DocumentReader, node: &YamlNode) -> Option<String> {
    reader.scope.in_command = true;
    let command = reader.ruled(node, TextRule::Command);
    reader.scope.in_command = false;
    command
}

/// Reads a program and its arguments. String inputs are rejected as in a command, because the
/// program may be an interpreter.
fn read_exec(reader: &mut DocumentReader, node: &YamlNode) -> Option<Vec<String>> {
    reader.scope.in_command = true;
    let exec = reader.list(node, |reader, item| reader.ruled(item, TextRule::Any));
    reader.scope.in_command = false;
    let exec = exec?;
    if exec.first().is_none_or(String::is_empty) {
        let hint = "use `exec: [/usr/bin/program, argument]`";
        let message = "`exec` is empty";
        reader.error_hint(DiagnosticCode::Text, node.place, message, hint);
        return None;
    }
    Some(exec)
}

fn check_args(reader: &mut DocumentReader, node: &YamlNode, _: &[String], chosen: Option<&str>) {
    if let (Some("command"), Some(args)) = (chosen, node.get("args")) {
        let message =
            "`args` applies only to `script`; put a command's arguments in the command itself";
        reader.error(DiagnosticCode::Contradiction, args.place, message);
    }
    for key in ["args", "shell"] {
        if let (Some("exec"), Some(value)) = (chosen, node.get(key)) {
            let message =
                format!("`{key}` has no effect, because `exec` is the whole command line");
            reader.error_hint(
                DiagnosticCode::Contradiction,
                value.place,
                message,
                "remove it",
            );
        }
    }
}

fn read_shell(reader: &mut DocumentReader, node: &YamlNode) -> Option<String> {
    let text = reader.fixed(node, "a shell")?;
    if text.starts_with('/') || WindowsShell::named(text).is_some() {
        return Some(text.to_owned());
    }
    let message = format!(
        "the shell `{}` is not an absolute path",
        shorten_for_message(text)
    );
    let hint = format!("use `{SHELL}` or `/bin/bash -e`; on Windows, use `cmd` or `powershell`");
    reader.error_hint(DiagnosticCode::Path, node.place, message, hint);
    None
}

fn read_cache(reader: &mut DocumentReader, node: &YamlNode) -> Option<String> {
    let path = reader.fixed(node, "a cache directory")?;
    let own = NO_CACHES
        .iter()
        .find(|own| path == **own || path.starts_with(&format!("{own}/")));
    let wrong = match (TextRule::Target.validate(path), own) {
        (Err(wrong), _) => wrong,
        (Ok(()), Some(own)) => {
            format!("is in {own}, which is an in-memory file system while a step runs")
        }
        (Ok(()), None) if path.trim_matches('/').is_empty() => {
            "is the image's root directory: specify a program's cache directory".to_owned()
        }
        (Ok(()), None) => return Some(path.trim_end_matches('/').to_owned()),
    };
    reader.error(
        DiagnosticCode::Path,
        node.place,
        format!("`{}` {wrong}", shorten_for_message(path)),
    );
    None
}

/// Reads the cache directories and rejects nested ones.
fn read_caches(reader: &mut DocumentReader, node: &YamlNode) -> Option<Vec<String>> {
    let caches = CACHES.read(reader, node)?;
    let within = caches.iter().enumerate().find_map(|(at, inner)| {
        let others = caches.iter().take(at).chain(caches.iter().skip(at + 1));
        let mut outer = others.filter(|outer| {
            inner
                .strip_prefix(outer.as_str())
                .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        });
        outer.next().map(|outer| (inner, outer))
    });
    if let Some((inner, outer)) = within {
        let message = format!(
            "the cache `{}` is inside the cache `{}`",
            shorten_for_message(inner),
            shorten_for_message(outer)
        );
        reader.error_hint(
            DiagnosticCode::Contradiction,
            node.place,
            message,
            "remove one of them",
        );
    }
    Some(caches)
}
