//! The scripts of a bake.

#![deny(clippy::wildcard_enum_match_arm)]

use std::collections::BTreeMap;

use oast_model::pipeline::{
    CopyFiles, CopySource, OsFamily, RunStep, StepAction, StepEnvironment, WindowsShell,
};
use oast_model::windows::{PowerShellValue, command_line, native_path, script_call};

use super::script::named_value;
use super::{ScriptKey, WindowsScript, app};

pub(super) const RUN: &str = include_str!("scripts/run.ps1");
const COPY: &str = include_str!("scripts/copy.ps1");
const WITH_FILES: &str = include_str!("scripts/files.ps1");
const GENERALIZE: &str = include_str!("scripts/generalize.ps1");
/// The files of the commit, while a step runs.
const FILES: &str = r"C:\oast-files";

/// A step with what it inherits.
#[derive(Debug)]
pub struct WindowsStep<'a> {
    /// What it does. Its sources are paths in the archive on the VM's data disk.
    pub action: &'a StepAction,
    /// The settings of earlier steps.
    pub state: &'a StepEnvironment,
    /// The values of its secrets, by variable.
    pub secrets: Vec<(&'a str, &'a str)>,
    /// Whether a Packer template defines it. Packer judges only the last program's exit code.
    pub is_from_template: bool,
}

impl WindowsStep<'_> {
    /// Its script; `None` for a step that Windows cannot run, or that only changes a setting.
    pub fn script(&self) -> Option<WindowsScript> {
        let key = ScriptKey::generate();
        let mut statements = match self.action {
            StepAction::Run(run) => self.run_call(run, &key),
            StepAction::Copy(copy) => copy_call(copy),
            StepAction::App(app) => app::install_statements(app),
            StepAction::Env(_)
            | StepAction::Workdir(_)
            | StepAction::User(_)
            | StepAction::Packages(_)
            | StepAction::Systemd(_)
            | StepAction::Ansible(_)
            | StepAction::Instruction(_) => return None,
        };
        if !self.action.sources().is_empty() {
            let step = PowerShellValue::Code(format!("{{\n{statements}}}"));
            let parameters = [("FilesDirectory", FILES.into()), ("Step", step)];
            statements = script_call(WITH_FILES, &parameters);
        }
        let key = (!self.secrets.is_empty()).then_some(key);
        Some(WindowsScript::new(&statements, key))
    }

    fn run_call(&self, run: &RunStep, key: &ScriptKey) -> String {
        let plain: BTreeMap<&String, &String> = self.state.env.iter().chain(&run.env).collect();
        let plain = plain.into_iter();
        let plain = plain.map(|(name, value)| named_value(name, value.into()));
        let secrets = self.secrets.iter();
        let secrets = secrets.map(|(name, value)| named_value(name, key.seal(value)));
        let codes = run.success_codes(OsFamily::Windows);
        // A step that must fail does so with its last program.
        let is_checked = !self.is_from_template && codes.contains(&0);
        let codes = codes.iter().map(|code| u64::from(*code));
        let mut parameters = vec![
            ("OastVariables", PowerShellValue::list(secrets.chain(plain))),
            ("OastExitCodes", PowerShellValue::list(codes)),
            ("OastChecked", is_checked.into()),
        ];
        if self.state.workdir != StepEnvironment::fresh().workdir {
            parameters.push(("OastDirectory", native_path(&self.state.workdir).into()));
        }
        let mut shell = WindowsShell::named(&run.shell).unwrap_or(WindowsShell::PowerShell);
        match (&run.script, run.exec.split_first()) {
            (Some(path), _) => {
                let extension = path.rsplit('.').next().unwrap_or_default();
                let extension = extension.to_ascii_lowercase();
                if matches!(extension.as_str(), "cmd" | "bat") {
                    shell = WindowsShell::Cmd;
                }
                let kind = match extension.as_str() {
                    "exe" => "OastProgram",
                    _ => "OastScript",
                };
                parameters.extend([
                    (kind, commit_path(path).into()),
                    ("OastArguments", PowerShellValue::list(&run.args)),
                    ("OastCommandLine", command_line(&run.args).into()),
                ]);
            }
            (None, Some((program, arguments))) => parameters.extend([
                ("OastProgram", program.into()),
                ("OastCommandLine", command_line(arguments).into()),
            ]),
            (None, None) => parameters.push(("OastCommand", (&run.command).into())),
        }
        if shell == WindowsShell::Cmd {
            parameters.push(("OastShell", "cmd".into()));
        }
        script_call(RUN, &parameters)
    }
}

fn commit_path(path: &str) -> String {
    let path = path.trim_start_matches("./").trim_end_matches('/');
    native_path(&format!("{FILES}/{path}"))
}

fn file_name(url: &str) -> &str {
    let path = url.split(['?', '#']).next().unwrap_or_default();
    path.rsplit('/').next().unwrap_or_default()
}

fn copy_call(copy: &CopyFiles) -> String {
    let mut parameters = vec![("To", native_path(&copy.to).into())];
    match &copy.source {
        CopySource::Url { sha256 } => parameters.extend([
            ("From", file_name(&copy.from).into()),
            ("Url", (&copy.from).into()),
            ("Sha256", sha256.into()),
        ]),
        CopySource::Commit | CopySource::Image { .. } | CopySource::Stage { .. } => {
            parameters.push(("From", commit_path(&copy.from).into()));
        }
    }
    script_call(COPY, &parameters)
}

/// The script that removes the VM's identity, so that other VMs can boot from its disk.
pub fn generalize_script() -> WindowsScript {
    WindowsScript::new(&script_call(GENERALIZE, &[]), None)
}
