//! `shell`: commands and scripts, each a step with a layer of its own.

use std::collections::BTreeMap;

use oast_model::pipeline::rules::COMMAND_BYTES_MAX;
use oast_model::pipeline::{BakeStep, RunStep, SHELL, SecretUse, StepAction};

use super::command::{self, ExecuteCommand};
use super::launcher::{self, ScriptLauncher};
use super::mapper::{BuildMapper, MapResult};
use super::{kernel, machine};
use crate::files::FileKind;
use crate::problem::TemplateProblem;
use crate::settings::BlockSettings;
use crate::syntax::HclSpan;
use crate::value::HclValue;

/// The exit code with which Packer reports a lost connection.
const DISCONNECTED: u32 = 2_300_218;
/// The prefix of the variables that the sandbox itself reads.
const OWN_VARIABLES: &str = "OAST_";
/// The interpreter that a user's shell uses for a script without a `#!` line.
const PLAIN: &str = "/bin/bash";
/// All known settings.
const KNOWN: [&str; 18] = [
    "binary",
    "env",
    "env_var_format",
    "environment_vars",
    "execute_command",
    "expect_disconnect",
    "inline",
    "inline_shebang",
    "pause_after",
    "remote_file",
    "remote_folder",
    "remote_path",
    "script",
    "scripts",
    "skip_clean",
    "start_retry_timeout",
    "use_env_var_file",
    "valid_exit_codes",
];

/// The settings that a provisioner's commands and scripts share.
struct ShellSettings {
    run: RunStep,
    /// What is known of `execute_command`.
    execution: ExecuteCommand,
    /// Runs `execute_command` itself. Without one, the step runs what `execution` says.
    launcher: Option<ScriptLauncher>,
}

impl ShellSettings {
    /// The launcher of one step; see [`ScriptLauncher::text`].
    fn launcher(&self, shebang: Option<&str>) -> Option<String> {
        self.launcher
            .as_ref()
            .map(|launcher| launcher.text(shebang))
    }
}

pub(super) fn map_shell_provisioner(
    mapper: &mut BuildMapper<'_>,
    settings: &BlockSettings,
    notes: &mut Vec<String>,
) -> MapResult<Vec<BakeStep>> {
    settings.ignore(KNOWN);
    let common = shell_settings(mapper, settings);
    let is_binary = mapper.is_true(settings, "binary");
    let inline = mapper.texts(settings, "inline")?;
    let shebang = mapper.text(settings, "inline_shebang")?;
    let mut scripts = mapper.list(settings, "script")?;
    scripts.extend(mapper.list(settings, "scripts")?);
    let common = common?;
    if inline.is_empty() && scripts.is_empty() {
        if mapper.is_open && (settings.get("inline").is_some() || settings.get("scripts").is_some())
        {
            // The commands may depend on a variable that has no value.
            if let Some(setting) = settings.get("scripts") {
                let problem = TemplateProblem::expression(setting.span, "`scripts` is empty");
                let hint =
                    "a bake fails unless its variables add a script; check any `fileset` pattern";
                mapper.problems.push(problem.hint(hint).warning());
            }
            return Ok(vec![mapper.step(
                settings,
                None,
                StepAction::Run(common.run),
            )]);
        }
        let message = "a `shell` provisioner requires `inline`, `script` or `scripts`";
        return Err(mapper
            .problems
            .push(TemplateProblem::expression(settings.span, message)));
    }
    let mut steps = Vec::new();
    if !inline.is_empty() {
        let text = to_unix_line_endings(inline.join("\n"), is_binary);
        // The text's own `#!` line selects the interpreter, unless the template does.
        let own = shebang_interpreter(&text).filter(|_| shebang.is_none());
        let is_shell = own.is_none_or(is_shell);
        if is_shell {
            mapper.note_deprovisioning(&text, settings.span);
        }
        // A reboot ends the script. Packer allows that only if the template expects it.
        let may_disconnect = mapper.is_true(settings, "expect_disconnect")
            || common.run.exit_codes.contains(&DISCONNECTED);
        let can_reboot = mapper.has_logins && !mapper.on_azure;
        let count = text.trim_end().lines().count();
        let mut lines = Vec::new();
        let mut ends_idle = false;
        for (number, line) in (1..).zip(text.lines()) {
            let reboots =
                can_reboot && machine::is_reboot(line) && (may_disconnect || number == count);
            let idle = match is_shell && !reboots {
                true => machine::skip_reason(line, mapper.on_azure),
                false => None,
            };
            ends_idle = idle.is_some() || (ends_idle && line.trim().is_empty());
            match idle {
                Some(why) => notes.push(format!("`{}` is skipped: {why}", shorten_line(line))),
                None => lines.push(line),
            }
            // The line may have been the only one of a block, which must not be empty.
            if idle.is_some() && mapper.has_logins && machine::opens_block(lines.last().copied()) {
                lines.push(":");
            }
        }
        if ends_idle && lines.iter().any(|line| !line.trim().is_empty()) {
            // The previous line's exit status did not matter before, and must not matter now.
            lines.push("true");
        }
        // The `#!` line is not a useful title.
        let title = own.and_then(|_| lines.iter().skip(1).find(|line| !line.trim().is_empty()));
        let title = title.map(|line| format!("run {}", shorten_line(line)));
        let shell = own.map(str::to_owned).or(shebang);
        let mut text = lines.join("\n");
        if !mapper.on_azure {
            text = machine::without_waits(&text).unwrap_or(text);
            if machine::has_endless_wait(&text) {
                return Err(refuse_endless_wait(mapper, settings, "these commands wait"));
            }
        }
        if !text.trim().is_empty() {
            if is_shell {
                kernel::warn_about_kernel_use(mapper, settings.span, &text, "this provisioner");
            }
            warn_about_http_server(mapper, settings.span, &text);
            let shell = shell.unwrap_or_else(|| SHELL.to_owned());
            let mut run = common.run.clone();
            run.command = format!("{text}\n");
            run.launcher = common.launcher(own.is_none().then_some(shell.as_str()));
            run.shell = common.execution.interpreter.clone().unwrap_or(shell);
            steps.push(mapper.step(settings, title, StepAction::Run(run)));
        }
    }
    for script in scripts {
        let raw_path = mapper.text_of(&script.value, script.span, &[])?;
        let (path, kind) = mapper.path(&raw_path, script.span)?;
        if kind == FileKind::Folder {
            let message = format!("`{raw_path}` is a directory, not a script");
            return Err(mapper
                .problems
                .push(TemplateProblem::expression(script.span, message)));
        }
        let bytes = mapper.read(&path, script.span)?;
        // The worker strips Windows line endings from scripts.
        let text = to_unix_line_endings(String::from_utf8_lossy(&bytes).into_owned(), is_binary);
        let mut run = common.run.clone();
        run.launcher = common.launcher(None);
        if run.launcher.is_none() {
            run.args.clone_from(&common.execution.arguments);
        }
        if mapper.has_logins {
            mapper.note_deprovisioning(&text, script.span);
        }
        let own = shebang_interpreter(&text);
        run.shell = match (&common.execution.interpreter, own) {
            (Some(interpreter), _) => interpreter.clone(),
            (None, Some(_)) => SHELL.to_owned(),
            (None, None) => PLAIN.to_owned(),
        };
        let stripped_script = match mapper.on_azure {
            true => None,
            false => machine::without_waits(&text),
        };
        if !mapper.on_azure
            && machine::has_endless_wait(stripped_script.as_deref().unwrap_or(&text))
        {
            return Err(refuse_endless_wait(
                mapper,
                settings,
                &format!("{path} waits"),
            ));
        }
        if own.is_none_or(is_shell) {
            kernel::warn_about_kernel_use(mapper, script.span, &text, &path);
        }
        warn_about_http_server(mapper, script.span, &text);
        // Workers convert script files but run inline commands unchanged.
        let is_converted =
            !bytes.contains(&0) && (text.contains("\r\n") || text.starts_with('\u{feff}'));
        let is_verbatim = is_binary && is_converted;
        if is_verbatim && (text.len() > COMMAND_BYTES_MAX || text.as_bytes() != bytes) {
            let message = format!(
                "`binary = true` can preserve the Windows line endings of {path} only if it is \
                 UTF-8 text of at most {COMMAND_BYTES_MAX} bytes"
            );
            let hint = "upload it with a `file` provisioner and run it with `inline`";
            return Err(mapper.refuse(script.span, message, hint));
        }
        let title = match stripped_script {
            // The script is too long to inline, so it cannot be rewritten.
            Some(stripped_script) if stripped_script.len() > COMMAND_BYTES_MAX => {
                return Err(refuse_endless_wait(
                    mapper,
                    settings,
                    &format!("{path} waits"),
                ));
            }
            None if is_verbatim => {
                run.command.clone_from(&text);
                Some(format!("run {path}"))
            }
            None => {
                run.script = Some(path);
                None
            }
            Some(stripped_script) => {
                run.command = stripped_script;
                Some(format!("run {path} without its wait for cloud-init"))
            }
        };
        if let (None, None, Some(own)) = (&run.script, &common.execution.interpreter, own) {
            own.clone_into(&mut run.shell);
        }
        steps.push(mapper.step(settings, title, StepAction::Run(run)));
    }
    let sets_user = common.launcher.is_none() && !steps.is_empty();
    if let Some(user) = common.execution.user.filter(|_| sets_user) {
        steps.insert(0, mapper.step(settings, None, StepAction::User(user)));
        let root = StepAction::User("root".to_owned());
        steps.push(mapper.step(settings, None, root));
    }
    Ok(steps)
}

/// Warns about a script that fetches files from Packer's HTTP server.
fn warn_about_http_server(mapper: &mut BuildMapper<'_>, span: HclSpan, script: &str) {
    let mut commands = script
        .lines()
        .filter(|line| !line.trim_start().starts_with('#'));
    if commands.any(|line| line.contains("PACKER_HTTP_")) {
        let message =
            "the `PACKER_HTTP_*` variables are not set, because Packer's HTTP server does not run";
        let hint = "upload the files with a `file` provisioner";
        let problem = TemplateProblem::refused(span, message).hint(hint);
        mapper.problems.push(problem.warning());
    }
}

/// The program that a script names in its first line, with its options.
pub(super) fn shebang_interpreter(text: &str) -> Option<&str> {
    let line = text.strip_prefix("#!")?.lines().next()?.trim();
    (!line.is_empty()).then_some(line)
}

/// Whether an interpreter is a shell.
fn is_shell(interpreter: &str) -> bool {
    let mut words = interpreter.split_whitespace();
    words.any(|word| {
        word.rsplit('/')
            .next()
            .is_some_and(|name| name.ends_with("sh"))
    })
}

/// Converts Windows line endings as Packer does on upload, unless the text is `binary`.
fn to_unix_line_endings(text: String, is_binary: bool) -> String {
    match is_binary {
        true => text,
        false => text.replace("\r\n", "\n"),
    }
}

pub(super) fn refuse_endless_wait(
    mapper: &mut BuildMapper<'_>,
    settings: &BlockSettings,
    who: &str,
) -> crate::problem::ErrorReported {
    let message = format!("{who} for cloud-init, which does not run during a bake");
    let hint = "remove the wait, or put it on its own `inline` line so that it is skipped";
    mapper.refuse(settings.span, message, hint)
}

pub(super) fn shorten_line(line: &str) -> String {
    let line = line.trim();
    match line.char_indices().nth(48) {
        Some((end, _)) => format!("{}...", &line[..end]),
        None => line.to_owned(),
    }
}

fn shell_settings(
    mapper: &mut BuildMapper<'_>,
    settings: &BlockSettings,
) -> MapResult<ShellSettings> {
    let raw_command = execute_command(mapper, settings)?;
    let mut run = base_run_step(mapper, settings)?;
    let parsed = parse_execution(&raw_command.text, mapper.is_open);
    let hides_secrets = !run.secrets.is_empty() && launcher::changes_user(&raw_command.text);
    // With a missing value, the command can run only if that value is a password for `sudo`.
    let can_launch = mapper.has_logins && !hides_secrets && !raw_command.has_gaps;
    let is_launched = mapper.login.is_some() || parsed.is_err();
    let execution = match parsed {
        Ok(execution) => execution,
        Err(_) if can_launch => ExecuteCommand::default(),
        Err(why) => {
            let message = format!("`execute_command` is not supported: {why}");
            let hint = "use a command such as `{{.Vars}} sudo -E bash '{{.Path}}'`";
            return Err(mapper.refuse(raw_command.span, message, hint));
        }
    };
    if !is_launched {
        for (name, value) in &execution.env {
            // The variables that the template sets for the script take precedence.
            run.env.entry(name.clone()).or_insert_with(|| value.clone());
        }
        return Ok(ShellSettings {
            run,
            execution,
            launcher: None,
        });
    }
    let command = match (hides_secrets, raw_command.has_gaps) {
        (true, _) => launcher::keeping_environment(&execution),
        // A placeholder must not be read as a shell variable.
        (false, true) => raw_command.text.replace("${", "{"),
        (false, false) => raw_command.text,
    };
    let launcher = Some(ScriptLauncher::read(mapper, settings, &command, &run.env)?);
    run.env.retain(|name, _| name.starts_with(OWN_VARIABLES));
    run.login.clone_from(&mapper.login);
    Ok(ShellSettings {
        run,
        execution,
        launcher,
    })
}

/// A step without commands, with the provisioner's timeout, retries, variables and valid exit
/// codes.
pub(super) fn base_run_step(
    mapper: &mut BuildMapper<'_>,
    settings: &BlockSettings,
) -> MapResult<RunStep> {
    let (timeout, retries) = mapper.limits(settings)?;
    let mut run = RunStep::new("");
    run.timeout = timeout;
    run.retries = retries;
    run.machine = true;
    run.env = BTreeMap::from([
        ("PACKER_BUILD_NAME".to_owned(), mapper.name.to_owned()),
        ("PACKER_BUILDER_TYPE".to_owned(), mapper.kind.to_owned()),
    ]);
    for code in mapper.list(settings, "valid_exit_codes")? {
        let code_text = mapper.text_of(&code.value, code.span, &[])?;
        match code_text.parse() {
            Ok(code) => run.exit_codes.push(code),
            Err(_) => {
                let message = format!("an exit code must be a whole number, found {code_text:?}");
                return Err(mapper
                    .problems
                    .push(TemplateProblem::expression(code.span, message)));
            }
        }
    }
    (run.env, run.secrets) = merge_environment(mapper, settings, run.env)?;
    Ok(run)
}

/// Merges `environment_vars` and `env` over the existing variables.
fn merge_environment(
    mapper: &mut BuildMapper<'_>,
    settings: &BlockSettings,
    mut plain: BTreeMap<String, String>,
) -> MapResult<(BTreeMap<String, String>, Vec<SecretUse>)> {
    let mut pairs = Vec::new();
    for item in mapper.list(settings, "environment_vars")? {
        let Some((name, value)) = split_assignment(&item.value) else {
            let message = "use the form `NAME=value`";
            return Err(mapper
                .problems
                .push(TemplateProblem::expression(item.span, message)));
        };
        pairs.push((name, value, item.span));
    }
    if let Some(env) = settings.get("env").cloned()
        && let HclValue::Object(items) = env.value
    {
        pairs.extend(
            items
                .into_iter()
                .map(|(name, value)| (name, value, env.span)),
        );
    }
    let mut secrets = Vec::new();
    for (name, value, span) in pairs {
        if let Err(wrong) = oast_model::pipeline::rules::check_variable_name(&name) {
            let message = format!("the variable `{name}` {wrong}");
            return Err(mapper
                .problems
                .push(TemplateProblem::expression(span, message)));
        }
        match mapper.script_variable(&name, &value, span)? {
            // To the template this means a direct connection, but a sandbox has only its proxy.
            Ok(text) if text.is_empty() && !mapper.on_azure && is_proxy_variable(&name) => {}
            Ok(text) => drop(plain.insert(name, text)),
            Err(secret) => secrets.push(secret),
        }
    }
    Ok((plain, secrets))
}

/// Whether a sandbox sets this variable.
fn is_proxy_variable(name: &str) -> bool {
    let names = "ftp_proxy http_proxy https_proxy no_proxy HTTP_PROXY HTTPS_PROXY NO_PROXY";
    names.split(' ').any(|known| known == name)
}

fn is_name(user: &str) -> bool {
    let is_plain = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b"_-".contains(&b);
    user.starts_with(|c: char| c.is_ascii_lowercase() || c == '_') && user.bytes().all(is_plain)
}

/// Splits `NAME=value`, where the value may be deferred.
fn split_assignment(item: &HclValue) -> Option<(String, HclValue)> {
    use crate::value::{DeferredPiece, DeferredValue};
    match item {
        HclValue::Later(later) => {
            let (first, rest) = later.pieces.split_first()?;
            let DeferredPiece::Text(text) = first else {
                return None;
            };
            let (name, value) = text.split_once('=')?;
            let mut pieces = Vec::new();
            if !value.is_empty() {
                pieces.push(DeferredPiece::Text(value.to_owned()));
            }
            pieces.extend_from_slice(rest);
            Some((name.to_owned(), HclValue::Later(DeferredValue { pieces })))
        }
        other => {
            let text = other.to_text()?;
            let (name, value) = text.split_once('=')?;
            Some((name.to_owned(), HclValue::from(value)))
        }
    }
}

/// A provisioner's `execute_command`, with the placeholders of [`command`] for its fields.
struct WrittenCommand {
    text: String,
    span: HclSpan,
    /// Whether it uses a value that is secret or missing, which `text` shows as `${...}`.
    has_gaps: bool,
}

fn execute_command(
    mapper: &mut BuildMapper<'_>,
    settings: &BlockSettings,
) -> MapResult<WrittenCommand> {
    let fields = [
        ("Path", command::PATH),
        ("Vars", command::VARIABLES),
        ("EnvVarFile", command::FILE),
    ];
    let (value, span) = match settings.get("execute_command") {
        Some(setting) => (setting.value.clone(), setting.span),
        None => (
            HclValue::from(launcher::default_command(mapper, settings)),
            settings.span,
        ),
    };
    // The sudo password may be secret, and it is not needed here.
    let was_open = std::mem::replace(&mut mapper.is_open, true);
    let needs = mapper.needs.clone();
    let expanded = mapper.expand_value(&value, span, &fields);
    let text = mapper.text_of(&value, span, &fields);
    mapper.is_open = was_open;
    mapper.needs = needs;
    Ok(WrittenCommand {
        text: text?,
        span,
        has_gaps: matches!(expanded, Ok(HclValue::Later(_))),
    })
}

/// Parses a command, or says which part is not understood. `is_open` allows missing values.
fn parse_execution(text: &str, is_open: bool) -> Result<ExecuteCommand, String> {
    // A placeholder for a missing value must not be read as a shell variable.
    let text = match is_open {
        true => text.replace("${", "{"),
        false => text.to_owned(),
    };
    let execution = command::parse_command(&text)?;
    match &execution.user {
        Some(user) if !is_name(user) => Err(format!("`{user}` is not a valid user name")),
        _ => Ok(execution),
    }
}
