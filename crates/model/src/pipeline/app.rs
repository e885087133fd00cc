//! `app`: the services and commands of an image, and the settings that they need.
//!
//! The source task turns the key into the bake's last step ([`expand_app`]), which installs the
//! guest daemon and the units. Each version records its `app`, so that a plan can check a fleet
//! against it.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::stage::{STAGE_NAME, report_unknown_stage};
use super::{
    BakeEngine, BakeSpec, BakeStep, OsFamily, Pipeline, StageName, StepAction, TestSpec, is_default,
};
use crate::document::YamlKey;
use crate::format::*;
use crate::units::TimeSpan;
use crate::windows::has_drive;

/// The user that runs services and commands, unless the pipeline names another.
pub const APP_USER: &str = "app";
/// The conventional name of the service that answers requests.
pub const MAIN_SERVICE: &str = "web";
/// The default time that a service gets to stop.
pub const STOP_TIMEOUT: TimeSpan = TimeSpan::from_secs(30);
/// The default timeout of a command.
pub const APP_COMMAND_TIMEOUT: TimeSpan = TimeSpan::from_secs(10 * 60);
/// The longest stop timeout.
pub const STOP_TIMEOUT_MAX: TimeSpan = TimeSpan::from_secs(60 * 60);
/// The longest timeout of a command.
pub const COMMAND_TIMEOUT_MAX: TimeSpan = TimeSpan::from_secs(24 * 60 * 60);
/// The maximum number of services, and of commands.
const ENTRIES_MAX: usize = 64;
const NEEDS_MAX: usize = 256;
const SETTING_NAME_MAX: usize = 128;
/// Linux's limit for a user's name.
const USER_NAME_MAX: usize = 32;
/// The prefix of the variables that Oast sets.
const OWN_VARIABLES: &str = "OAST_";

/// The application in an image.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "`app`",
    schema = "App",
    extend = json!({ "minProperties": 1 }),
    check = check_app,
    hint("command unit stopTimeout", "move it to a service: `services: { web: { command: ... } }`"),
    hint("env files settings", "set values in each fleet's `settings`, and list their names in \
        `needs`"),
    hint("hooks jobs", "define the command in `commands`, and refer to it in a fleet's `hooks` or \
        `jobs`"),
    hint("port ports health", "set ports in the fleet's `serve` and `health`"),
)]
pub struct AppSpec {
    /// Working directory of the services and commands that have no `stage`. Default: `/`. Windows
    /// requires one with a drive, and only looks for a service's program in it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[key(TextRule::ImagePath)]
    #[since(Feature::WindowsServices, unless = |path: &Option<String>| !path.as_deref().is_some_and(has_drive))]
    pub workdir: Option<String>,
    /// User that runs the services and commands that have no `stage`. It is created if the image
    /// lacks it. Default: `app`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[key(FixedText(read_user))]
    #[since(Feature::AppServices)]
    pub user: Option<String>,
    /// Names of the variables and files that a fleet's `settings` must have. A rollout to a fleet
    /// that lacks one is refused.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[key(ListOf(FixedText(read_need)).at_most(NEEDS_MAX, "`needs` can have at most $MAX names"))]
    #[since(Feature::AppServices)]
    pub needs: Vec<String>,
    /// Long-running processes by name. They start when the fleet's settings have arrived, and
    /// restart when they exit.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[key(TableOf("`services`", AppService::FORMAT, check_entry_name))]
    #[since(Feature::AppServices)]
    pub services: BTreeMap<String, AppService>,
    /// Commands by name, for a fleet's hooks and jobs.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[key(TableOf("`commands`", AppCommand::FORMAT, check_entry_name))]
    #[since(Feature::AppServices)]
    pub commands: BTreeMap<String, AppCommand>,
}

impl AppSpec {
    /// The user that runs the services and commands.
    pub fn user(&self) -> &str {
        self.user.as_deref().unwrap_or(APP_USER)
    }

    /// The working directory of the services and commands.
    pub fn workdir(&self) -> &str {
        self.workdir.as_deref().unwrap_or("/")
    }

    /// The longest stop timeout of the services.
    pub fn stop_timeout(&self) -> TimeSpan {
        let timeouts = self.services.values().map(|service| service.stop_timeout);
        timeouts.max().unwrap_or(NO_TIME)
    }

    /// The stages whose trees the image has as containers.
    pub fn stages(&self) -> BTreeSet<&StageName> {
        let services = self.services.values().map(|service| &service.stage);
        let commands = self.commands.values().map(|command| &command.stage);
        services.chain(commands).flatten().collect()
    }

    /// Whether it has services or commands. Otherwise it only lists `needs`.
    pub fn has_processes(&self) -> bool {
        !self.services.is_empty() || !self.commands.is_empty()
    }

    /// Whether its processes run on Windows, where Run Commands do the guest daemon's work. The
    /// bake checks this against the image's system.
    pub fn is_for_windows(&self) -> bool {
        self.has_processes() && has_drive(self.workdir())
    }

    /// Whether workers ask its instances for their services. The health check covers a single site.
    pub fn is_polled(&self) -> bool {
        let mut services = self.services.values();
        self.is_for_windows() && (services.len() > 1 || services.any(|one| one.site.is_none()))
    }

    /// Whether the image gets the guest daemon.
    pub fn has_daemon(&self) -> bool {
        self.has_processes() && !self.is_for_windows()
    }
}

/// A long-running process. Set `command`, `stage`, `unit` or `site`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "a service",
    schema = "AppService",
    check = check_service(command, unit, stage, site),
    check = check_args(command, stage, args),
    if_text(DiagnosticCode::WrongType, "a service must be a map of keys and values", "use `{ command: $TEXT }`"),
    hint("workdir user", "move it to `app`, next to `services`"),
    hint("env environment", "set variables in each fleet's `settings.env`"),
    hint("restart", "a service always restarts; define a process that exits in `commands`"),
    hint("port ports", "set the port in the fleet's `serve`"),
    hint("image registry dockerfile", "move it to a stage in `bake.stages`, and refer to that \
        stage with `stage`"),
    hint("entrypoint cmd", "use `command` to replace ENTRYPOINT and CMD, or `args` to replace \
        only CMD"),
)]
pub struct AppService {
    /// Shell command that runs the service in the foreground. With `stage`, it replaces `ENTRYPOINT`
    /// and `CMD`. On Windows, the command line of a program that runs as a Windows service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[key(TextRule::Command)]
    #[since(Feature::AppServices)]
    pub command: Option<String>,
    /// A stage of `bake.stages` to run as a container, with its own files, user and variables.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[key(STAGE_NAME)]
    #[since(Feature::ContainerServices)]
    pub stage: Option<StageName>,
    /// Arguments of the stage's `ENTRYPOINT`, instead of its `CMD`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[key(ListOf(TextRule::Any))]
    #[since(Feature::ContainerServices)]
    pub args: Vec<String>,
    /// A service unit of the image, such as `php8.2-fpm.service`. It keeps its own user and working
    /// directory, and waits for the fleet's settings. On Windows, the name of a service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[key(FixedText(read_unit))]
    #[since(Feature::AppServices)]
    pub unit: Option<String>,
    /// Time between the request to stop and `SIGKILL`.
    #[key(DurationIn("a stop timeout", ONE_SECOND, STOP_TIMEOUT_MAX), default = STOP_TIMEOUT)]
    #[since(Feature::AppServices)]
    pub stop_timeout: TimeSpan,
    /// Whether it runs on a standby instance of a blue-green rollout. Default: only if it answers the
    /// fleet's port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[since(Feature::AppServices)]
    pub standby: Option<bool>,
    /// An IIS site of a Windows image, such as `Default Web Site`. Its application pools receive the
    /// fleet's settings before it starts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[key(FixedText(read_site))]
    #[since(Feature::WindowsServices)]
    pub site: Option<String>,
}

impl AppService {
    /// A service that runs a command, with the default stop timeout.
    pub fn of_command(command: &str) -> AppService {
        AppService {
            command: Some(command.to_owned()),
            stage: None,
            args: Vec::new(),
            unit: None,
            stop_timeout: STOP_TIMEOUT,
            standby: None,
            site: None,
        }
    }

    /// A service that runs a stage's own command, with the default stop timeout.
    pub fn of_stage(stage: &str) -> AppService {
        AppService {
            command: None,
            stage: Some(stage.to_owned()),
            ..AppService::of_command("")
        }
    }

    /// Whether its stage's `EXPOSE` and `HEALTHCHECK` apply to the service `name`. They describe the
    /// stage's own command, and not a queue worker that runs in the same tree.
    pub fn has_container_defaults(&self, name: &str) -> bool {
        let runs_own_command = self.command.is_none() && self.args.is_empty();
        self.stage.is_some() && (runs_own_command || name == MAIN_SERVICE)
    }
}

/// A command that ends.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "a command",
    schema = "AppCommand",
    check = check_command(command, stage),
    check = check_command_args(command, stage, args),
    if_text(
        DiagnosticCode::WrongType,
        "a command must be a map of keys and values",
        "use `{ command: $TEXT }`"
    ),
    hint("cron schedule", "to schedule a command, add it to a fleet's `jobs`"),
    hint("workdir user", "move it to `app`, next to `commands`"),
    hint("env environment", "set variables in each fleet's `settings.env`")
)]
pub struct AppCommand {
    /// Shell command. It succeeds if it exits with 0. Default: with `stage`, its `ENTRYPOINT` and
    /// `CMD`.
    ///
    /// It is empty if the file has none.
    #[key(TextRule::Command, default, omit)]
    #[since(Feature::AppServices)]
    pub command: String,
    /// A stage of `bake.stages` to run as a container, with its own files, user and variables.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[key(STAGE_NAME)]
    #[since(Feature::ContainerServices)]
    pub stage: Option<StageName>,
    /// Arguments of the stage's `ENTRYPOINT`, instead of its `CMD`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[key(ListOf(TextRule::Any))]
    #[since(Feature::ContainerServices)]
    pub args: Vec<String>,
    /// Maximum duration of the command.
    #[key(
        DurationIn("a command timeout", ONE_SECOND, COMMAND_TIMEOUT_MAX),
        default = APP_COMMAND_TIMEOUT,
    )]
    #[since(Feature::AppServices)]
    pub timeout: TimeSpan,
    /// Whether earlier versions stop working once this has run as a hook. A rollout then pauses
    /// instead of rolling back.
    #[serde(default, skip_serializing_if = "is_default")]
    #[key(omit)]
    #[since(Feature::AppServices)]
    pub irreversible: bool,
}

impl AppCommand {
    /// A command with the default timeout.
    pub fn new(command: &str) -> AppCommand {
        AppCommand {
            command: command.to_owned(),
            stage: None,
            args: Vec::new(),
            timeout: APP_COMMAND_TIMEOUT,
            irreversible: false,
        }
    }
}

impl BakeSpec {
    /// The pipeline's `app`, once [`expand_app`] has made it the last step.
    pub fn app(&self) -> Option<&AppSpec> {
        match &self.steps.last()?.action {
            StepAction::App(app) => Some(app),
            _ => None,
        }
    }
}

/// Appends the step that installs the guest daemon and the units, and hands `app` to the boot
/// tests. The step is the last one, so that another version of Oast changes no other layer.
pub fn expand_app(pipeline: &mut Pipeline) {
    if let Some(app) = pipeline.app.as_ref().filter(|app| app.has_processes()) {
        let step = BakeStep::new(StepAction::App(app.clone()));
        pipeline.bake.steps.push(step);
        for test in &mut pipeline.test {
            if let TestSpec::Boot(test) = test {
                test.setup.app = Some(app.clone());
            }
        }
    }
}

fn read_user(reader: &mut DocumentReader, node: &YamlNode) -> Option<String> {
    let text = reader.fixed(node, "a user")?;
    let starts_well = text.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_');
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    if starts_well && text.len() <= USER_NAME_MAX && text.bytes().all(is_plain) {
        return Some(text.to_owned());
    }
    let message = format!("`{}` is not a valid user name", shorten_for_message(text));
    let hint = "use a name such as `www-data`, without a group or numeric ID";
    reader.error_hint(DiagnosticCode::Text, node.place, message, hint);
    None
}

/// Whether a text can name a variable or a file of a fleet's settings.
pub(super) fn is_setting_name(text: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    (1..=SETTING_NAME_MAX).contains(&text.len())
        && !text.starts_with('.')
        && text.bytes().all(is_plain)
}

fn read_need(reader: &mut DocumentReader, node: &YamlNode) -> Option<String> {
    let text = reader.fixed(node, "a setting name")?;
    // What follows `=` may be a secret, so it is not repeated.
    let name = shorten_for_message(text.split('=').next().unwrap_or_default());
    let (message, hint) = if text.contains('=') {
        (
            format!("`needs` cannot assign a value to `{name}`"),
            "list only the name, and set the value in each fleet's `settings`",
        )
    } else if !is_setting_name(text) {
        (
            format!("`{name}` is not a valid variable or file name"),
            "use letters, digits, `_`, `-` and `.`, such as DATABASE_URL",
        )
    } else if text.starts_with(OWN_VARIABLES) {
        (
            format!(
                "`{name}` is not a valid setting name: names that begin with `OAST_` are reserved"
            ),
            "remove it; every service receives OAST_FLEET, OAST_VERSION and OAST_COMMIT",
        )
    } else if reader.is_repeated(text) {
        (format!("`{name}` is listed twice"), "remove one of them")
    } else {
        return Some(text.to_owned());
    };
    reader.error_hint(DiagnosticCode::Text, node.place, message, hint);
    None
}

/// Reads a service unit's name, and adds `.service` to a name without a type.
fn read_unit(reader: &mut DocumentReader, node: &YamlNode) -> Option<String> {
    const OTHER_TYPES: [&str; 5] = [".socket", ".timer", ".target", ".mount", ".path"];
    let text = reader.fixed(node, "a unit")?;
    let stem = text.strip_suffix(".service").unwrap_or(text);
    let unit = format!("{stem}.service");
    let problem = if OTHER_TYPES.iter().any(|kind| text.ends_with(kind)) {
        Some("is not a service: specify the `.service` unit that it starts".to_owned())
    } else if stem.is_empty() || stem.ends_with('@') || stem.starts_with(['-', '.', '@']) {
        Some(
            "is not a unit that can be started; use a name such as nginx.service or queue@1.service"
                .to_owned(),
        )
    } else if stem.starts_with("oast-") {
        Some("begins with `oast-`, which is reserved for generated units".to_owned())
    } else {
        TextRule::Unit.validate(&unit).err()
    };
    let Some(problem) = problem else {
        return Some(unit);
    };
    let message = format!("`{}` {problem}", shorten_for_message(text));
    reader.error(DiagnosticCode::Text, node.place, message);
    None
}

fn read_site(reader: &mut DocumentReader, node: &YamlNode) -> Option<String> {
    let text = reader.fixed(node, "a site")?;
    let is_reserved = |c: char| c.is_control() || "\\/?;:@&=+$,|\"<>".contains(c);
    // YAML does not take typographic quotes for quotes.
    if !text.contains(is_reserved) && !text.starts_with(['“', '„', '‘', '‚']) {
        return Some(text.to_owned());
    }
    let message = format!("`{}` is not a valid site name", shorten_for_message(text));
    let hint = "use the name that IIS shows, such as `Default Web Site`";
    reader.error_hint(DiagnosticCode::Text, node.place, message, hint);
    None
}

fn check_entry_name(reader: &mut DocumentReader, key: &YamlKey, _: &YamlNode) {
    if let Err(error) = crate::names::check(&key.text) {
        let name = shorten_for_message(&key.text);
        let message = format!("`{name}` is not a valid service or command name: {error}");
        reader.error(DiagnosticCode::Name, key.place, message);
    }
}

fn check_service(
    reader: &mut DocumentReader,
    node: &YamlNode,
    command: &Option<String>,
    unit: &Option<String>,
    stage: &Option<StageName>,
    site: &Option<String>,
) {
    let hint = "set `command` to generate a unit, `stage` to run a container, `unit` to use a unit \
        from the image, or `site` for IIS";
    let generated = stage.as_ref().map(|_| "stage");
    let kinds = [
        command.as_ref().map(|_| "command").or(generated),
        unit.as_ref().map(|_| "unit"),
        site.as_ref().map(|_| "site"),
    ];
    match Vec::from_iter(kinds.into_iter().flatten())[..] {
        [first, second, ..] => {
            let message = format!("a service cannot have both `{first}` and `{second}`");
            let place = node.place_of(second);
            reader.error_hint(DiagnosticCode::SeveralChoices, place, message, hint);
        }
        [] => {
            let message = "a service requires `command`, `stage`, `unit` or `site`";
            reader.error_hint(DiagnosticCode::NoChoice, node.place, message, hint);
        }
        [_] => {}
    }
}

fn check_command(
    reader: &mut DocumentReader,
    node: &YamlNode,
    command: &str,
    stage: &Option<StageName>,
) {
    if command.is_empty() && stage.is_none() {
        let message = "a command needs the key `command`";
        let hint =
            "set `command` to a shell command, or set `stage` to run a container's own command";
        reader.error_hint(DiagnosticCode::MissingKey, node.place, message, hint);
    }
}

fn check_command_args(
    reader: &mut DocumentReader,
    node: &YamlNode,
    command: &str,
    stage: &Option<StageName>,
    args: &[String],
) {
    let command = (!command.is_empty()).then(|| command.to_owned());
    check_args(reader, node, &command, stage, args);
}

fn check_args(
    reader: &mut DocumentReader,
    node: &YamlNode,
    command: &Option<String>,
    stage: &Option<StageName>,
    args: &[String],
) {
    let message = if node.get("args").is_none() {
        return;
    } else if command.is_some() {
        "`command` and `args` are mutually exclusive"
    } else if stage.is_none() {
        "`args` requires `stage`"
    } else if args.is_empty() {
        "`args` is empty"
    } else {
        return;
    };
    let hint =
        "use `args` to replace only a stage's CMD, or `command` to replace both ENTRYPOINT and CMD";
    let place = node.place_of("args");
    reader.error_hint(DiagnosticCode::Contradiction, place, message, hint);
}

/// Checks the entries of `app` that run as containers against the bake.
fn check_containers(reader: &mut DocumentReader, node: &YamlNode, bake: &BakeSpec, app: &AppSpec) {
    let services = app.services.iter();
    let services = services.map(|(name, service)| ("services", name, &service.stage));
    let commands = app.commands.iter();
    let commands = commands.map(|(name, command)| ("commands", name, &command.stage));
    let mut are_all_containers = app.has_processes();
    for (table, name, stage) in services.chain(commands) {
        let Some(stage) = stage else {
            are_all_containers = false;
            continue;
        };
        let keys = [table, name.as_str(), "stage"].into_iter();
        let place = keys
            .fold(node, |map, key| map.get(key).unwrap_or(map))
            .place;
        if bake.stage(stage).is_none() {
            report_unknown_stage(reader, place, stage, &bake.stages);
        } else if bake.engine == BakeEngine::AzureVm {
            let message = "containers are not supported with `engine: azure-vm`";
            let hint = "use `engine: disk`; its images also run on Azure";
            reader.error_hint(DiagnosticCode::Contradiction, place, message, hint);
        }
    }
    for (key, instruction) in [("user", "USER"), ("workdir", "WORKDIR")] {
        if are_all_containers && node.get(key).is_some() {
            let message = format!("`app.{key}` does not apply to containers");
            let hint =
                format!("set {instruction} in the Dockerfile, or add a `{key}` step in the stage");
            reader.warn(DiagnosticCode::NoEffect, node.place_of(key), message, hint);
        }
    }
}

fn check_app(reader: &mut DocumentReader, node: &YamlNode, app: &AppSpec) {
    for (key, count) in [
        ("services", app.services.len()),
        ("commands", app.commands.len()),
    ] {
        if count > ENTRIES_MAX {
            let message = format!("`{key}` can have at most {ENTRIES_MAX} entries, found {count}");
            reader.error(DiagnosticCode::OutOfRange, node.place_of(key), message);
        }
    }
    let mut owners = BTreeMap::new();
    let spelling = |name: &str| match app.is_for_windows() {
        true => name.to_lowercase(),
        false => name.to_owned(),
    };
    for (name, service) in &app.services {
        if let Some(unit) = service.unit.as_ref().or(service.site.as_ref())
            && let Some(other) = owners.insert(spelling(unit), name)
        {
            let message = format!("the services `{other}` and `{name}` both use `{unit}`");
            let place = node.place_of("services");
            reader.error_hint(
                DiagnosticCode::Contradiction,
                place,
                message,
                "remove one of them",
            );
        }
    }
}

/// Checks `app` against the bake's stages, and that something uses its settings.
pub(super) fn check_app_system(
    reader: &mut DocumentReader,
    pipeline: &YamlNode,
    bake: &BakeSpec,
    app: &Option<Box<AppSpec>>,
) {
    let (Some(app), Some(node)) = (app, pipeline.get("app")) else {
        return;
    };
    check_containers(reader, node, bake, app);
    // A Windows instance can also read its settings from user data.
    let lists_only_needs = app.workdir.is_none() && app.user.is_none() && !app.needs.is_empty();
    let can_use_settings = match bake.declared_os() {
        Some(OsFamily::Linux) => false,
        Some(OsFamily::Windows) => true,
        None => lists_only_needs,
    };
    if !app.has_processes() && !can_use_settings {
        let message = "`app` has neither services nor commands, so the settings would not be used";
        let hint = "add `services: { web: { command: ... } }`, or use `{ unit: NAME }` for a unit \
            from the image";
        reader.error_hint(DiagnosticCode::MissingKey, node.place, message, hint);
    }
}

#[cfg(test)]
mod tests;
