//! Commands inside the image, in a sandbox over the layers below: `run`, and what other steps run.
//!
//! The script is a file in the sandbox's memory, so it leaves no trace in the layer, and commands
//! that read standard input find it empty. Each try starts from the parent layer. Secrets are
//! in-memory files or environment variables, and their values are masked in the log.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;

use camino::{Utf8Path, Utf8PathBuf};
use oast_daemon::clock::{SharedClock, with_timeout};
use oast_daemon::telemetry::error_chain;
use oast_disk::layer::UnpackedLayer;
use oast_model::bake::StepLabel;
use oast_model::pipeline::{MountAccess, RunStep, StepNetwork};
use oast_sandbox::proxy::{self, EgressProxy};
use oast_sandbox::{
    BindMount, FinishedCommand, OverlayMount, Sandbox, SandboxLauncher, SandboxOutput, SandboxRoot,
    SandboxSpec, SecretFile, TmpfsMount,
};

use self::failure::{describe_exit, describe_missing_service, is_accepted_exit, sandbox_failure};
pub use self::guard::{KernelRules, suggests_kernel_operation};
use self::output::{OutputTail, stream_to_log};
use self::program::{
    check_startable, enters_by_shell, has_shell, script_path, script_text, step_argv,
    working_directory,
};
use self::secrets::inject_secret;
use self::stand_ins::imitate_machine;
use self::upper::StepUpper;
use super::account;
use super::authorities::StepAuthorities;
use super::cache::StepCaches;
use super::container::{self, MountPoints};
use super::copy::CopyError;
use super::disk_files::host_name;
use super::view::LayerView;
use crate::bake::key::StepEnvironment;
use crate::runner::{AttemptError, TaskAttempt};

mod booted;
mod carried;
mod failure;
mod guard;
mod login;
mod output;
mod program;
mod secrets;
mod stand_ins;
mod upper;

pub use carried::without_carried_state;

/// The script's path in the sandbox.
pub const SCRIPT: &str = "/run/oast-step";
/// A directory in memory that hides nothing of the image, because `/dev` is the sandbox's own.
const OWN_FILES: &str = "/dev/oast";
const OWN_FILES_BYTES: u64 = 16 << 20;

/// Starts the image's best shell, in the working directory if that exists.
const SHELL_IN: &str =
    "cd -- \"$1\" 2>/dev/null; [ -x /bin/bash ] && exec /bin/bash -i; exec /bin/sh -i";

/// The dependencies for running steps.
#[derive(Clone, Debug)]
pub struct StepContext {
    /// Starts sandboxes.
    pub launcher: SandboxLauncher,
    /// The sandboxes' egress proxy.
    pub proxy: EgressProxy,
    /// Directories that steps cache.
    pub caches: Arc<StepCaches>,
    /// Certificate authorities that steps trust in addition to the image's.
    pub authorities: Arc<StepAuthorities>,
    /// For time-outs.
    pub clock: SharedClock,
    /// Lines of output that a failure shows.
    pub failure_lines: usize,
}

/// Converts an output line to user-facing text.
pub type LineFormatter = fn(&[u8]) -> Option<Vec<u8>>;

/// The files and variables that a command gets in addition to the image.
#[derive(Clone, Debug, Default)]
pub struct StepMounts {
    /// A script to run in place of the command.
    pub script: Option<Vec<u8>>,
    /// Folders and files of this machine.
    pub binds: Vec<BindMount>,
    /// File systems in memory.
    pub tmpfs: Vec<TmpfsMount>,
    /// Files in memory.
    pub files: Vec<SecretFile>,
    /// Variables that the pipeline cannot change.
    pub env: Vec<(String, String)>,
    /// Converts an output line to user-facing text, or drops it.
    pub reads: Option<LineFormatter>,
    /// Whether a reboot that ends the command fails the step.
    pub must_finish: bool,
    /// Set for a pipeline's own commands, but not for those of the engine.
    pub kernel: Option<KernelRules>,
}

/// One command to run.
#[derive(Clone, Copy, Debug)]
pub struct StepCommand<'a> {
    /// The step.
    pub label: &'a StepLabel,
    /// The commands.
    pub run: &'a RunStep,
    /// The settings from earlier steps.
    pub state: &'a StepEnvironment,
    /// The layers below, the base first.
    pub below: &'a [UnpackedLayer],
    /// How many of them belong to the base. No system that ran in those is resumed.
    pub inherited: usize,
    /// Its additional files and variables.
    pub found: &'a StepMounts,
    /// Where the upper directory is created; must not exist.
    pub folder: &'a Utf8Path,
}

impl StepCommand<'_> {
    /// The failure of a step that names a path or an account which the image does not allow.
    fn failure(self, err: &CopyError) -> AttemptError {
        AttemptError::failed(format!("{}: {}", self.label, error_chain(err)))
    }
}

impl StepContext {
    /// Runs the step and returns its upper folder.
    pub async fn run(
        &self,
        attempt: &TaskAttempt,
        order: StepCommand<'_>,
    ) -> Result<Utf8PathBuf, AttemptError> {
        check_startable(order)?;
        let number = order.label.number;
        let tries = order.run.retries + 1;
        let mut failure = AttemptError::errored("the step was never attempted");
        for nth in 1..=tries {
            if nth > 1 {
                let text = format!("try {nth} of {tries}, starting from the previous layer");
                attempt.log.engine(number, text);
            }
            let folder = order.folder.join(nth.to_string());
            let mut spec = self.spec(order, &folder)?;
            let as_root = login::root_user_warning(&spec, order);
            for warning in as_root.into_iter().chain(login::limits_warning(order)) {
                attempt.log.engine(number, warning);
            }
            for wanted in &order.run.secrets {
                inject_secret(attempt, order, wanted, &mut spec)?;
            }
            let places_files = order.run.container.is_some()
                || (spec.boot.is_none() && stand_ins::has_login(order));
            let mount_points = match places_files {
                true => MountPoints::resolve(&mut spec, LayerView(order.below))
                    .map_err(|err| order.failure(&err))?,
                false => MountPoints::default(),
            };
            let idmap = self.launcher.idmap();
            let upper = StepUpper::prepare(order, &mut spec, folder.join("upper"), idmap)?;
            let hint = login::upgrade_hint(&spec, order);
            match self.run_once(attempt, order, spec).await {
                Ok(()) => {
                    let upper = upper.finish(attempt, order)?;
                    mount_points
                        .remove_from(upper.as_std_path())
                        .map_err(|err| {
                            AttemptError::errored(format!(
                                "cannot remove the mount points of {}: {err}",
                                order.label
                            ))
                        })?;
                    return Ok(upper);
                }
                Err(halt @ AttemptError::Failed { .. }) => {
                    if let Some(hint) = hint {
                        attempt.log.engine(number, hint);
                    }
                    failure = halt;
                }
                Err(halt) => return Err(halt),
            }
        }
        Err(failure)
    }

    /// Runs a command, discards its changes, and returns at most `keep` bytes of its output.
    pub async fn capture_stdout(
        &self,
        order: StepCommand<'_>,
        keep: usize,
    ) -> Result<Vec<u8>, AttemptError> {
        let finished = self.capture(order, keep).await?;
        match finished.exit.success() {
            true => Ok(finished.stdout),
            false => Err(self.command_failure(order, &finished)),
        }
    }

    /// Like [`Self::capture_stdout`], but returns the result regardless of the exit status.
    pub async fn capture(
        &self,
        order: StepCommand<'_>,
        keep: usize,
    ) -> Result<FinishedCommand, AttemptError> {
        let spec = self.spec(order, order.folder)?;
        let limit = order.run.timeout.duration();
        let asking = async {
            let mut sandbox = self.launcher.spawn(spec, SandboxOutput::Pipes).await?;
            let egress = sandbox
                .listener
                .take()
                .map(|way| self.proxy.serve_sandbox(way));
            let finished = sandbox.wait_with_output(keep).await;
            drop(egress);
            finished
        };
        match with_timeout(&*self.clock, limit, asking).await {
            Ok(finished) => finished.map_err(|err| AttemptError::error(&err)),
            Err(_) => {
                let why = describe_exit(None, limit);
                Err(AttemptError::failed(format!("{} {why}", order.label)))
            }
        }
    }

    /// A command's failure with the last lines that it printed.
    pub fn command_failure(
        &self,
        order: StepCommand<'_>,
        finished: &FinishedCommand,
    ) -> AttemptError {
        let mut tail = OutputTail::new(self.failure_lines);
        for line in finished.stderr.split(|byte| *byte == b'\n') {
            if !line.is_empty() {
                tail.push(line);
            }
        }
        let limit = order.run.timeout.duration();
        AttemptError::Failed {
            reason: format!(
                "{} {}",
                order.label,
                describe_exit(Some(finished.exit), limit)
            ),
            details: tail.into_excerpt(),
        }
    }

    fn overlay(
        &self,
        order: StepCommand<'_>,
        folder: &Utf8Path,
    ) -> Result<OverlayMount, AttemptError> {
        let lowers = order.below.iter().rev();
        let lowers: Vec<PathBuf> = lowers
            .map(|layer| layer.root.as_std_path().to_owned())
            .collect();
        OverlayMount::prepare(folder.as_std_path(), lowers, self.launcher.idmap()).map_err(
            |fault| {
                AttemptError::errored(format!("cannot prepare the step's directories: {fault}"))
            },
        )
    }

    async fn run_once(
        &self,
        attempt: &TaskAttempt,
        order: StepCommand<'_>,
        spec: SandboxSpec,
    ) -> Result<(), AttemptError> {
        let number = order.label.number;
        let started = self.launcher.spawn(spec, SandboxOutput::Joined).await;
        let mut sandbox = started.map_err(|err| sandbox_failure(order, &err))?;
        let egress = match sandbox.listener.take() {
            Some(listener) => Some(self.proxy.serve_sandbox(listener).map_err(|err| {
                AttemptError::errored(format!("cannot start the step's proxy: {err}"))
            })?),
            None => None,
        };
        let mut tail = OutputTail::new(self.failure_lines);
        let limit = order.run.timeout.duration();
        let outcome = with_timeout(
            &*self.clock,
            limit,
            stream_to_log(attempt, order, &mut sandbox, &mut tail),
        )
        .await;
        let exit = match outcome {
            Ok(exit) => Some(exit?),
            Err(_) => {
                sandbox.kill();
                // Its leftover processes must exit before the directory is used or removed.
                sandbox
                    .wait()
                    .await
                    .map_err(|err| AttemptError::error(&err))?;
                None
            }
        };
        let mut details = tail.into_excerpt();
        for refused in egress.iter().flat_map(proxy::EgressHandle::refusals) {
            let line = format!(
                "the proxy refused {}:{}: {} is {}",
                refused.destination.host, refused.destination.port, refused.address, refused.why
            );
            attempt.log.engine(number, &line);
            details.push(line);
        }
        drop(egress);
        details.extend(failure::large_id_hint(self.launcher.idmap(), &details));
        let mut missed: VecDeque<String> = sandbox
            .report
            .missing
            .iter()
            // In a Dockerfile, only the exit code counts.
            .filter(|_| order.run.container.is_none())
            .map(describe_missing_service)
            .chain(guard::triage_findings(attempt, order, &sandbox.report))
            .collect();
        let end = match exit {
            Some(exit) if is_accepted_exit(exit, &order.run.exit_codes) => match missed.pop_front()
            {
                None => return Ok(()),
                // Its script continued, so the image would lack the program's effect.
                Some(first) => format!(": {first}"),
            },
            exit => format!(" {}", describe_exit(exit, limit)),
        };
        for line in &missed {
            attempt.log.engine(number, line);
        }
        details.extend(missed);
        Err(AttemptError::Failed {
            reason: format!("{}{end}", order.label),
            details,
        })
    }

    /// Starts an interactive shell in the step's initial state. The step's commands are in
    /// [`SCRIPT`]. The shell gets no secrets and no cached directories.
    pub async fn shell(
        &self,
        order: StepCommand<'_>,
        terminal: &str,
    ) -> Result<(Sandbox, Option<proxy::EgressHandle>), AttemptError> {
        let mut spec = self.spec(order, order.folder)?;
        spec.terminal = true;
        if order.run.container.is_some() {
            let access = MountAccess {
                uid: spec.uid,
                ..MountAccess::ROOT_FOLDER
            };
            spec.placed
                .push(container::placed_file(SCRIPT, access, script_text(order)));
        }
        spec.env.insert("TERM".to_owned(), terminal.to_owned());
        if !has_shell(order) {
            return Err(AttemptError::failed(format!(
                "cannot open a shell before {}: the image has no /bin/sh at that point",
                order.label
            )));
        }
        // A login starts in its home.
        let place = match working_directory(order) {
            "/" => ".",
            place => place,
        };
        let argv = ["/bin/sh", "-c", SHELL_IN, "oast", place];
        spec.command = argv.map(str::to_owned).to_vec();
        let started = self.launcher.spawn(spec, SandboxOutput::Pipes).await;
        let mut sandbox = started.map_err(|err| AttemptError::error(&err))?;
        let listener = sandbox.listener.take();
        let egress = listener.map(|listener| self.proxy.serve_sandbox(listener));
        let egress = egress.transpose().map_err(|err| {
            AttemptError::errored(format!("cannot start the shell's proxy: {err}"))
        })?;
        Ok((sandbox, egress))
    }

    /// The sandbox of a step without its secrets, over the layers below.
    fn spec(&self, order: StepCommand<'_>, folder: &Utf8Path) -> Result<SandboxSpec, AttemptError> {
        let overlay = self.overlay(order, folder)?;
        let mut spec = SandboxSpec::step(SandboxRoot::Overlay(overlay), step_argv(order));
        spec.network = match order.run.network {
            StepNetwork::None => oast_sandbox::SandboxNetwork::None,
            StepNetwork::Proxy => oast_sandbox::SandboxNetwork::Proxy,
            StepNetwork::Host => oast_sandbox::SandboxNetwork::Host,
        };
        let view = LayerView(order.below);
        match &order.run.container {
            Some(process) => container::apply_docker_defaults(&mut spec, process, view),
            None => apply_settings(&mut spec, order),
        }
        .map_err(|err| order.failure(&err))?;
        let can_boot = order.run.machine && self.launcher.can_boot();
        let systemd = can_boot
            .then(|| booted::find_bootable_systemd(order.below))
            .flatten();
        let is_login = systemd.is_some() || stand_ins::has_login(order);
        if is_login {
            login::log_in(&mut spec, order).map_err(|err| order.failure(&err))?;
        }
        let own = order.run.env.iter();
        spec.env
            .extend(own.map(|(name, value)| (name.clone(), value.clone())));
        spec.env.extend(order.found.env.iter().cloned());
        guard::configure_guard(&mut spec, order);
        let has_authorities =
            !self.authorities.is_empty() && order.run.network != StepNetwork::None;
        if has_authorities || order.run.container.is_some() {
            spec.tmpfs.push(TmpfsMount {
                target: OWN_FILES.into(),
                mode: 0o755,
                size_bytes: OWN_FILES_BYTES,
            });
        }
        if has_authorities {
            self.authorities.provide(&mut spec, view, OWN_FILES);
        }
        if let Some(systemd) = systemd {
            booted::configure_boot(&mut spec, order, systemd);
            stand_ins::provide_sudo(&mut spec, order);
        } else if order.run.machine {
            imitate_machine(&mut spec, order);
        }
        spec.secrets.push(SecretFile {
            target: script_path(order).into(),
            // With the real `sudo`, the script may pass itself to another user.
            mode: if is_login { 0o755 } else { 0o500 },
            data: script_text(order),
        });
        spec.secrets.extend(order.found.files.iter().cloned());
        spec.tmpfs.extend(order.found.tmpfs.iter().cloned());
        spec.binds.extend(order.found.binds.iter().cloned());
        Ok(spec)
    }
}

/// Applies the `user`, `env` and `workdir` of earlier steps.
fn apply_settings(spec: &mut SandboxSpec, order: StepCommand<'_>) -> Result<(), CopyError> {
    spec.env
        .insert("DEBIAN_FRONTEND".to_owned(), "noninteractive".to_owned());
    if let Some(name) = host_name(order.below) {
        spec.hostname = name;
    }
    if let Some(user) = &order.state.user {
        let account = account::find_account(order.below, user)?;
        (spec.uid, spec.gid) = (account.uid, account.gid);
        spec.env.insert("HOME".to_owned(), account.home);
    }
    spec.env.extend(order.state.env.clone());
    if !enters_by_shell(order) {
        spec.cwd = PathBuf::from(&order.state.workdir);
        spec.creates_cwd = true;
    }
    Ok(())
}
