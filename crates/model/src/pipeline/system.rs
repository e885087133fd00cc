//! What the keys of a pipeline mean on its image's operating system.
//!
//! `oast validate` knows the system of most bases. That of a template is known to the source task,
//! and that of a parent image when the bake starts. All three apply the rules of this module.

#![deny(clippy::wildcard_enum_match_arm)]

use std::fmt;

use super::{
    AppService, AppSpec, BOOT_CHAIN, BakeEngine, BakeSpec, BakeStep, BaseImage, BootIn, BootTest,
    CopyFiles, ImageCheck, OsFamily, Pipeline, RunStep, SHELL, SecretDelivery, StepAction,
    TestSpec,
};
use crate::document::YamlValue;
use crate::document::expression::needs_substitution;
use crate::format::*;
use crate::windows;

const NAME_THE_SYSTEM: &str = "for a Windows image, set `os: windows` in `bake.from.azure`, or \
    `engine: azure-vm` in `bake` if its parent is Windows";

/// The interpreter of a step on Windows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WindowsShell {
    /// Windows PowerShell.
    PowerShell,
    /// `cmd.exe`.
    Cmd,
}

impl WindowsShell {
    /// The interpreter that a value of `shell` names.
    pub fn named(shell: &str) -> Option<WindowsShell> {
        let name = shell.to_ascii_lowercase();
        match name.strip_suffix(".exe").unwrap_or(&name) {
            "powershell" => Some(WindowsShell::PowerShell),
            "cmd" => Some(WindowsShell::Cmd),
            _ => None,
        }
    }
}

/// A key that does not work on an image's system.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SystemFinding {
    /// Where the key is, such as `bake.steps.2.copy.owner`.
    pub path: String,
    /// The cause.
    pub message: String,
    /// The alternative.
    pub hint: &'static str,
    /// Whether the pipeline runs without the key. Released versions accept such files.
    pub is_ignored: bool,
}

impl fmt::Display for SystemFinding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.message, self.hint)
    }
}

impl BakeSpec {
    /// The image's system, unless only its parent image or its template can tell.
    pub fn declared_os(&self) -> Option<OsFamily> {
        match (&self.from, self.engine) {
            (BaseImage::Azure(image), BakeEngine::AzureVm) => Some(image.os),
            (BaseImage::Template, _) | (_, BakeEngine::AzureVm) => None,
            (_, BakeEngine::Disk) => Some(OsFamily::Linux),
        }
    }

    /// The findings about the steps of an image with this system, and of its stages.
    pub fn system_findings(&self, os: Option<OsFamily>) -> Vec<SystemFinding> {
        let mut findings = Findings::default();
        for stage in &self.stages {
            for (index, step) in stage.steps.iter().enumerate() {
                let path = format!("bake.stages.{}.steps.{index}", stage.name);
                findings.enter(path, format!("stage {} runs on Linux: ", stage.name));
                findings.check_step(step, OsFamily::Linux);
            }
        }
        let Some(os) = os else {
            return findings.all;
        };
        for (index, step) in self.steps.iter().enumerate() {
            let number = self.own_chain().first + 1 + index;
            let subject = format!("step {number} ({}): ", step.title());
            findings.enter(format!("bake.steps.{index}"), subject);
            findings.check_step(step, os);
        }
        findings.all
    }
}

impl Pipeline {
    /// The findings that do not depend on a parent image.
    pub fn system_findings(&self) -> Vec<SystemFinding> {
        let os = self.bake.declared_os();
        let mut findings = Findings {
            all: self.bake.system_findings(os),
            ..Findings::default()
        };
        if let (Some(app), Some(os), None) = (&self.app, os, self.bake.app()) {
            findings.check_app(app, os);
        }
        findings.enter("bake".to_owned(), String::new());
        for (key, is_set) in [
            ("disk.boot", self.bake.disk.boot != BOOT_CHAIN),
            (
                "ignoreKernelOperations",
                self.bake.ignore_kernel_operations.is_some(),
            ),
        ] {
            if is_set && os == Some(OsFamily::Windows) {
                findings.ignore(key, "remove it: it concerns the kernel of Linux");
            }
        }
        for (index, test) in self.test.iter().enumerate() {
            findings.enter(format!("test.{index}"), String::new());
            findings.check_test(test, self.bake.engine, os);
        }
        findings.all
    }
}

#[derive(Default)]
struct Findings {
    all: Vec<SystemFinding>,
    /// The path of the part that is being checked, and how messages about it begin.
    path: String,
    subject: String,
}

impl Findings {
    fn enter(&mut self, path: String, subject: String) {
        (self.path, self.subject) = (path, subject);
    }

    fn add(&mut self, key: &str, message: &str, hint: &'static str, is_ignored: bool) {
        self.all.push(SystemFinding {
            path: format!("{}.{key}", self.path),
            message: format!("{}{message}", self.subject),
            hint,
            is_ignored,
        });
    }

    fn refuse(&mut self, key: &str, message: &str, hint: &'static str) {
        self.add(key, message, hint, false);
    }

    fn ignore(&mut self, key: &str, hint: &'static str) {
        let name = key.rsplit('.').next().unwrap_or(key);
        let message = format!("`{name}` has no effect on Windows");
        self.add(key, &message, hint, true);
    }

    fn check_path(&mut self, key: &str, path: &str, os: OsFamily) {
        let shown = shorten_for_message(path);
        match os {
            OsFamily::Linux if windows::has_drive(path) => {
                let message = format!("`{shown}` is a Windows path, and does not start with `/`");
                self.refuse(key, &message, NAME_THE_SYSTEM);
            }
            OsFamily::Linux => {}
            OsFamily::Windows if needs_substitution(path) => {}
            OsFamily::Windows => {
                if let Err(why) = windows::check_path(path) {
                    self.refuse(key, &format!("`{shown}` {why}"), "choose another name");
                }
            }
        }
    }

    fn check_step(&mut self, step: &BakeStep, os: OsFamily) {
        let mut refuse_on_windows = |key: &str, hint: &'static str| {
            if os == OsFamily::Windows {
                self.refuse(key, "this step is not supported on Windows", hint);
            }
        };
        match &step.action {
            StepAction::Packages(_) => refuse_on_windows(
                "packages",
                "use `run: Install-WindowsFeature NAME`, or start an installer with `exec`",
            ),
            StepAction::Systemd(_) => refuse_on_windows(
                "systemd",
                "declare the service in `app.services`, or use `run: Set-Service ...`",
            ),
            StepAction::User(_) => refuse_on_windows("user", "remove it: steps run as SYSTEM"),
            StepAction::Run(run) => self.check_run(run, os),
            StepAction::Copy(copy) => self.check_copy(copy, os),
            StepAction::Workdir(path) => self.check_path("workdir", path, os),
            StepAction::App(app) => self.check_app(app, os),
            // No VM runs a playbook, and only stages have instructions.
            StepAction::Env(_) | StepAction::Ansible(_) | StepAction::Instruction(_) => {}
        }
    }

    fn check_run(&mut self, run: &RunStep, os: OsFamily) {
        match (WindowsShell::named(&run.shell), os) {
            (Some(_), OsFamily::Linux) => {
                let message = format!("`{}` is a shell of Windows", run.shell);
                self.refuse("run.shell", &message, NAME_THE_SYSTEM);
            }
            (None, OsFamily::Windows) if run.shell != SHELL => {
                self.ignore("run.shell", "remove it to use PowerShell, or write `cmd`");
            }
            (None, OsFamily::Linux) | (_, OsFamily::Windows) => {}
        }
        let mut deliveries = run.secrets.iter().map(|secret| &secret.delivery);
        if os == OsFamily::Windows && deliveries.any(|to| matches!(to, SecretDelivery::File(_))) {
            let hint = "use `env`: Windows has no file system in memory";
            self.ignore("secrets.file", hint);
        }
    }

    fn check_copy(&mut self, copy: &CopyFiles, os: OsFamily) {
        self.check_path("copy.to", &copy.to, os);
        for (key, is_set) in [
            ("copy.mode", copy.mode.is_some()),
            ("copy.owner", copy.owner.is_some()),
        ] {
            if is_set && os == OsFamily::Windows {
                let hint = "files inherit their directory's access list; change it with `icacls` \
                            in a `run` step";
                self.ignore(key, hint);
            }
        }
    }

    fn check_app(&mut self, app: &AppSpec, os: OsFamily) {
        self.enter("app".to_owned(), String::new());
        self.check_path("workdir", app.workdir(), os);
        let has_site = |(_, service): &(&String, &AppService)| service.site.is_some();
        match os {
            OsFamily::Linux => {
                for (name, _) in app.services.iter().filter(has_site) {
                    let key = format!("services.{name}.site");
                    self.refuse(&key, "`site` names a site of IIS", NAME_THE_SYSTEM);
                }
            }
            OsFamily::Windows => {
                let has_drive = app.is_for_windows() || needs_substitution(app.workdir());
                if app.has_processes() && !has_drive {
                    let message = "on Windows, `app` requires a `workdir` with a drive";
                    self.refuse("workdir", message, r"use `workdir: C:\inetpub\wwwroot`");
                } else if !app.has_processes() && app.workdir.is_some() {
                    let message = "`app.workdir` applies only to services and commands";
                    self.refuse("workdir", message, "add `services`, or remove it");
                }
                for (name, service) in &app.services {
                    let line = service.command.as_deref().unwrap_or_default();
                    if let Some((message, hint)) = windows::service_command_fault(line) {
                        self.refuse(&format!("services.{name}.command"), message, hint);
                    }
                }
                if app.user.is_some() {
                    let hint = "remove it: each service has an account of its own, and commands \
                                run as SYSTEM";
                    self.refuse("user", "`app.user` is not supported on Windows", hint);
                }
            }
        }
    }

    fn check_test(&mut self, test: &TestSpec, engine: BakeEngine, os: Option<OsFamily>) {
        let reads_disk = match test {
            TestSpec::Static(_) => true,
            TestSpec::Boot(test) => test.place != BootIn::Azure,
            TestSpec::Scan(_) => false,
        };
        if reads_disk && engine == BakeEngine::AzureVm {
            let message = "this test needs the disk on a worker, but the image is baked on Azure";
            self.refuse("", message, "use `- boot: { in: azure }`");
        }
        match (test, os) {
            (TestSpec::Boot(test), Some(os)) => self.check_boot_test(test, os),
            (TestSpec::Scan(_), Some(OsFamily::Windows)) => {
                let hint = "run the scanner in a `command` check of `- boot: { in: azure }`";
                self.refuse("scan", "a Windows image has no SBOM to scan", hint);
            }
            (TestSpec::Static(_), _) | (_, None | Some(OsFamily::Linux)) => {}
        }
    }

    fn check_boot_test(&mut self, test: &BootTest, os: OsFamily) {
        for (index, check) in test.checks.iter().enumerate() {
            match check {
                ImageCheck::File { path, .. } => {
                    self.check_path(&format!("boot.checks.{index}.file.path"), path, os);
                }
                ImageCheck::Http(_)
                | ImageCheck::Tcp { .. }
                | ImageCheck::Closed { .. }
                | ImageCheck::Command(_)
                | ImageCheck::SystemdUnit(_) => {}
            }
        }
        if os == OsFamily::Windows && !test.allow_failed_units.is_empty() {
            let hint = "remove it: only the services of `app` and of checks are examined";
            self.ignore("boot.allowFailedUnits", hint);
        }
        let path = self.path.clone();
        for (index, step) in test.setup.steps.iter().enumerate() {
            self.enter(format!("{path}.boot.steps.{index}"), String::new());
            self.check_step(step, os);
        }
    }
}

/// Reports the findings at their keys.
pub(super) fn check_system(reader: &mut DocumentReader, node: &YamlNode, pipeline: &Pipeline) {
    for finding in pipeline.system_findings() {
        let found = finding.path.split('.').fold(node, |node, key| {
            let child = if let YamlValue::List(items) = &node.value {
                key.parse().ok().and_then(|index: usize| items.get(index))
            } else {
                node.get(key)
            };
            child.unwrap_or(node)
        });
        let (place, message, hint) = (found.place, finding.message, finding.hint);
        match finding.is_ignored {
            true => reader.warn(DiagnosticCode::NoEffect, place, message, hint),
            false => reader.error_hint(DiagnosticCode::Contradiction, place, message, hint),
        }
    }
}
