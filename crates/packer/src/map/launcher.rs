//! Starts a script as Packer does: uploaded to a file, and run by `execute_command` in the login
//! user's shell.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use super::command::{ExecuteCommand, FILE, PATH, VARIABLES, shell_quote};
use super::mapper::{BuildMapper, MapResult};
use crate::settings::BlockSettings;

/// Packer's default `execute_command` with `use_env_var_file`.
const WITH_FILE: &str = "chmod +x {{.Path}}; . {{.EnvVarFile}} && {{.Path}}";
/// Packer's default `execute_command` otherwise.
const USUAL: &str = "chmod +x {{.Path}}; {{.Vars}} {{.Path}}";
/// Packer numbers these files randomly. Fixed names keep steps cacheable.
const SCRIPT_NAME: &str = "script_1000.sh";
const VARIABLES_NAME: &str = "varfile_1000.sh";

/// The `execute_command` of a provisioner that sets none.
pub(super) fn default_command(
    mapper: &mut BuildMapper<'_>,
    settings: &BlockSettings,
) -> &'static str {
    match mapper.is_true(settings, "use_env_var_file") {
        true => WITH_FILE,
        false => USUAL,
    }
}

/// Whether a command runs something as another user, which may drop the environment.
pub(super) fn changes_user(command: &str) -> bool {
    let mut words = command.split(|c: char| !c.is_ascii_alphanumeric());
    words.any(|word| matches!(word, "sudo" | "su" | "doas" | "runuser"))
}

/// A command with the same user, interpreter and arguments that keeps the environment. Secrets are
/// in the environment and not in `{{ .Vars }}`, because `sudo` logs its arguments.
pub(super) fn keeping_environment(execution: &ExecuteCommand) -> String {
    let user = execution.user.as_deref().unwrap_or("root");
    let mut command = format!("{VARIABLES} sudo -E -H -u {user} env");
    for (name, value) in &execution.env {
        let _ = write!(command, " {name}={}", shell_quote(value));
    }
    let interpreter = execution.interpreter.as_deref().unwrap_or_default();
    let _ = write!(command, " {interpreter} {PATH}");
    for argument in &execution.arguments {
        let _ = write!(command, " {}", shell_quote(argument));
    }
    command
}

/// How the scripts of one provisioner are started.
#[derive(Debug)]
pub(super) struct ScriptLauncher {
    /// Where the script is uploaded.
    path: String,
    /// The path and content of the file with the variables, if there is one.
    variables_file: Option<(String, String)>,
    /// `execute_command` with its fields filled in.
    command: String,
    /// Whether the uploaded files stay.
    keeps_files: bool,
}

impl ScriptLauncher {
    /// Reads a provisioner's settings. `command` has the placeholders of [`super::command`].
    pub(super) fn read(
        mapper: &mut BuildMapper<'_>,
        settings: &BlockSettings,
        command: &str,
        variables: &BTreeMap<String, String>,
    ) -> MapResult<Self> {
        let has_file = mapper.is_true(settings, "use_env_var_file");
        let keeps_files = mapper.is_true(settings, "skip_clean");
        let mut setting = |name: &str, default: &str| -> MapResult<String> {
            let text = mapper.text(settings, name)?.filter(|text| !text.is_empty());
            Ok(text.unwrap_or_else(|| default.to_owned()))
        };
        let folder = setting("remote_folder", "/tmp")?;
        let name = setting("remote_file", SCRIPT_NAME)?;
        let path = setting("remote_path", &format!("{folder}/{name}"))?;
        let usual_format = match has_file {
            true => "export %s='%s'\n",
            false => "%s='%s' ",
        };
        let variables = format_variables(variables, &setting("env_var_format", usual_format)?);
        let file = match has_file {
            true => format!("{folder}/{VARIABLES_NAME}"),
            false => String::new(),
        };
        let command = command.replace(PATH, &path).replace(FILE, &file);
        Ok(Self {
            path,
            command: command.replace(VARIABLES, &variables),
            variables_file: has_file.then_some((file, variables)),
            keeps_files,
        })
    }

    /// The launcher of one step. `shebang` is the interpreter of commands without a `#!` line.
    pub(super) fn text(&self, shebang: Option<&str>) -> String {
        let path = quote_path(&self.path);
        let mut text = String::new();
        if !self.keeps_files {
            let file = self.variables_file.as_ref();
            let file = file.map_or_else(String::new, |(file, _)| quote_path(file));
            // A reboot ends the launcher with a signal.
            let _ = writeln!(
                text,
                "clean() {{ rm -f {path} {file}; }}\ntrap clean EXIT\ntrap 'exit 143' HUP TERM"
            );
        }
        if let Some((file, content)) = &self.variables_file {
            let (file, content) = (quote_path(file), shell_quote(content));
            let _ = writeln!(text, "(umask 077; printf %s {content} > {file}) || exit");
        }
        let first_line = shebang.map_or_else(String::new, |line| {
            format!("printf '#!%s\\n' {}; ", shell_quote(line))
        });
        let _ = writeln!(
            text,
            "{{ {first_line}cat \"$1\"; }} > {path} && chmod 755 {path} || exit\n\
             set -- \"${{SHELL:-/bin/bash}}\"\n[ -x \"$1\" ] || set -- /bin/sh\n\"$1\" -c {}",
            shell_quote(&self.command)
        );
        text
    }
}

/// A path as one shell word, in which `~/` stands for the home directory.
pub(super) fn quote_path(path: &str) -> String {
    match path.strip_prefix("~/") {
        Some(inner) => format!("\"$HOME\"/{}", shell_quote(inner)),
        None => shell_quote(path),
    }
}

/// Prints each variable with `env_var_format`, whose two `%s` are the name and the value.
fn format_variables(variables: &BTreeMap<String, String>, format: &str) -> String {
    let mut pieces = format.splitn(3, "%s");
    let [before, between, after] = [(); 3].map(|()| pieces.next().unwrap_or_default());
    let mut text = String::new();
    for (name, value) in variables {
        let value = value.replace('\'', "'\"'\"'");
        let _ = write!(text, "{before}{name}{between}{value}{after}");
    }
    text
}
