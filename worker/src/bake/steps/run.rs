//! Commands inside the image, in a sandbox over the layers below: `run`, and what other steps run.
//!
//! The script is a file in the sandbox's memory, so it leaves no trace in the layer, and commands
//! that read standard input find it empty. Each try starts from the parent layer. Secrets are
//! in-memory files or environment variables, and their values are masked in the log.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use camino::{Utf8Path, Utf8PathBuf};
use oast_artifacts::LogStream;
use oast_daemon::clock::{SharedClock, timeout};
use oast_daemon::task::holding;
use oast_daemon::telemetry::chain;
use oast_disk::layer::UnpackedLayer;
use oast_model::excerpt::excerpt;
use oast_model::pipeline::{
    ContainerMountKind, MountAccess, RunStep, SHELL, SecretDelivery, SecretUse, StepNetwork,
};
use oast_sandbox::proxy::{self, EgressProxy};
use oast_sandbox::{
    BindMount, FinishedCommand, MissingService, OverlayMount, Sandbox, SandboxExit,
    SandboxLauncher, SandboxOutput, SandboxRoot, SandboxSpec, SecretFile, TmpfsMount,
};
use tokio::io::{AsyncRead, AsyncReadExt};

use super::account;
use super::authorities::StepAuthorities;
use super::cache::{CacheMount, StepCaches};
use super::container::{self, MountPoints};
use super::copy::CopyError;
use super::view::LayerView;
use crate::bake::key::StepEnvironment;
use crate::runner::{AttemptError, TaskAttempt};
use crate::secret_forms::SecretForms;

/// The script's path in the sandbox.
pub const SCRIPT: &str = "/run/oast-step";
/// A directory in memory that hides nothing of the image, because `/dev` is the sandbox's own.
const OWN_FILES: &str = "/dev/oast";
const OWN_FILES_BYTES: u64 = 16 << 20;
/// The script's path in a Dockerfile's step, whose `/run` is part of the image.
const CONTAINER_SCRIPT: &str = "/dev/oast/step";
/// The sandbox path of programs that stand in for those of a running machine.
const TOOLS: &str = "/run/oast-tools";
/// The sandbox directory with one file per secret; the value of [`SECRETS_VARIABLE`].
const SECRETS: &str = "/run/secrets";
/// The variable that gives a step the location of its secrets.
const SECRETS_VARIABLE: &str = "OAST_SECRETS";
/// Number of final output lines searched for a failure's error.
const TAIL_LINES: usize = 2000;
/// Maximum total size of those lines.
const TAIL_BYTES: usize = 1 << 20;
/// Longer output lines are split.
const LINE_MAX: usize = 16 << 10;
/// Changes to the working directory, creating it if needed, and then execs the step's shell.
const ENTER: &str =
    "{ [ -d \"$1\" ] || mkdir -p -- \"$1\"; } && cd -- \"$1\" && shift && exec \"$@\"";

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

/// A step's label for users: `step 3 (site, line 14 of the pipeline file)`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StepLabel {
    /// Its position among the steps; 0 is the base.
    pub number: u16,
    /// The title shown to users.
    pub title: String,
    /// Its location in the pipeline file, if known.
    pub place: Option<String>,
}

impl std::fmt::Display for StepLabel {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "step {} ({}", self.number, self.title)?;
        if let Some(place) = &self.place {
            write!(f, ", {place}")?;
        }
        f.write_str(")")
    }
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
    /// Files in memory.
    pub files: Vec<SecretFile>,
    /// Variables that the pipeline cannot change.
    pub env: Vec<(String, String)>,
    /// Converts an output line to user-facing text, or drops it.
    pub reads: Option<LineFormatter>,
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
    /// The owner of the cached directories.
    pub owner: &'a str,
    /// The layers below, the base first.
    pub below: &'a [UnpackedLayer],
    /// Its additional files and variables.
    pub found: &'a StepMounts,
    /// Where the upper directory is created; must not exist.
    pub folder: &'a Utf8Path,
}

impl StepCommand<'_> {
    /// The failure of a step that names a path or an account which the image does not allow.
    fn failure(self, err: &CopyError) -> AttemptError {
        AttemptError::failed(format!("{}: {}", self.label, chain(err)))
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
        let caches = cache_mounts(order).map_err(|err| order.failure(&err))?;
        let kept = self.caches.take(order.owner, &caches);
        let kept = kept.await.map_err(|err| AttemptError::error(&err))?;
        let binds = kept.binds.clone();
        // Release the caches to the next step only once all of this step's processes have exited.
        holding(kept, self.run_with_retries(attempt, order, &binds)).await
    }

    async fn run_with_retries(
        &self,
        attempt: &TaskAttempt,
        order: StepCommand<'_>,
        binds: &[BindMount],
    ) -> Result<Utf8PathBuf, AttemptError> {
        let number = order.label.number;
        let tries = order.run.retries + 1;
        let mut failure = AttemptError::errored("the step was never tried");
        for nth in 1..=tries {
            if nth > 1 {
                let text = format!("try {nth} of {tries}, from the layer below");
                attempt.log.engine(number, text);
            }
            let folder = order.folder.join(nth.to_string());
            let mut spec = self.spec(order, &folder)?;
            for wanted in &order.run.secrets {
                inject_secret(attempt, order, wanted, &mut spec)?;
            }
            spec.binds.extend(binds.iter().cloned());
            let mount_points = match order.run.container {
                Some(_) => MountPoints::resolve(&mut spec, LayerView(order.below))
                    .map_err(|err| order.failure(&err))?,
                None => MountPoints::default(),
            };
            match self.run_once(attempt, order, spec).await {
                Ok(()) => {
                    let upper = folder.join("upper");
                    mount_points
                        .remove_from(upper.as_std_path())
                        .map_err(|err| {
                            AttemptError::errored(format!(
                                "remove the mount points of {}: {err}",
                                order.label
                            ))
                        })?;
                    return Ok(upper);
                }
                Err(halt @ AttemptError::Failed { .. }) => failure = halt,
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
            let egress = sandbox.listener.take().map(|way| self.proxy.serve(way));
            let finished = sandbox.wait_with_output(keep).await;
            drop(egress);
            finished
        };
        match timeout(&*self.clock, limit, asking).await {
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
        OverlayMount::prepare(folder.as_std_path(), lowers, self.launcher.idmap())
            .map_err(|fault| AttemptError::errored(format!("prepare the step's folders: {fault}")))
    }

    async fn run_once(
        &self,
        attempt: &TaskAttempt,
        order: StepCommand<'_>,
        spec: SandboxSpec,
    ) -> Result<(), AttemptError> {
        let number = order.label.number;
        let mut sandbox = match self.launcher.spawn(spec, SandboxOutput::Joined).await {
            Ok(sandbox) => sandbox,
            Err(err @ oast_sandbox::SandboxError::HostNetwork) => {
                let why = chain(&err);
                return Err(AttemptError::failed(format!("{}: {why}", order.label)));
            }
            Err(err) => {
                let text = format!("start {}: {}", order.label, chain(&err));
                return Err(match is_program_error(&err) {
                    true => AttemptError::failed(format!(
                        "{text}; the image needs the program, and the interpreter or C library that it was made for"
                    )),
                    false if order.run.container.is_some() && is_path_error(&err) => {
                        AttemptError::failed(format!(
                            "{text}; check the step's mounts, user and working directory"
                        ))
                    }
                    false => AttemptError::errored(text),
                });
            }
        };
        let egress =
            match sandbox.listener.take() {
                Some(listener) => Some(self.proxy.serve(listener).map_err(|err| {
                    AttemptError::errored(format!("serve the step's proxy: {err}"))
                })?),
                None => None,
            };
        let mut tail = OutputTail::new(self.failure_lines);
        let limit = order.run.timeout.duration();
        let ended = timeout(
            &*self.clock,
            limit,
            follow(attempt, order, &mut sandbox, &mut tail),
        )
        .await;
        let exit = match ended {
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
        let mut missed: VecDeque<String> = sandbox
            .unserved
            .iter()
            // In a Dockerfile, only the exit code counts.
            .filter(|_| order.run.container.is_none())
            .map(describe_missing_service)
            .collect();
        let end = match exit {
            Some(exit) if succeeded(exit, &order.run.exit_codes) => match missed.pop_front() {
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
                "the image has no /bin/sh before {}, so no shell can be opened",
                order.label
            )));
        }
        let argv = ["/bin/sh", "-c", SHELL_IN, "oast", workdir(order)];
        spec.command = argv.map(str::to_owned).to_vec();
        let started = self.launcher.spawn(spec, SandboxOutput::Pipes).await;
        let mut sandbox = started.map_err(|err| AttemptError::error(&err))?;
        let listener = sandbox.listener.take();
        let egress = listener.map(|listener| self.proxy.serve(listener));
        let egress = egress
            .transpose()
            .map_err(|err| AttemptError::errored(format!("serve the shell's proxy: {err}")))?;
        Ok((sandbox, egress))
    }

    /// The sandbox of a step without its secrets, over the layers below.
    fn spec(&self, order: StepCommand<'_>, folder: &Utf8Path) -> Result<SandboxSpec, AttemptError> {
        let overlay = self.overlay(order, folder)?;
        let mut spec = SandboxSpec::step(SandboxRoot::Overlay(overlay), argv(order));
        spec.network = match order.run.network {
            StepNetwork::None => oast_sandbox::SandboxNetwork::None,
            StepNetwork::Proxy => oast_sandbox::SandboxNetwork::Proxy,
            StepNetwork::Host => oast_sandbox::SandboxNetwork::Host,
        };
        let view = LayerView(order.below);
        match &order.run.container {
            Some(process) => container::configure(&mut spec, process, view),
            None => apply_settings(&mut spec, order),
        }
        .map_err(|err| order.failure(&err))?;
        let own = order.run.env.iter();
        spec.env
            .extend(own.map(|(name, value)| (name.clone(), value.clone())));
        spec.env.extend(order.found.env.iter().cloned());
        if order.run.machine {
            imitate_machine(&mut spec);
        }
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
        spec.secrets.push(SecretFile {
            target: script_path(order).into(),
            mode: 0o500,
            data: script_text(order),
        });
        spec.secrets.extend(order.found.files.iter().cloned());
        spec.binds.extend(order.found.binds.iter().cloned());
        Ok(spec)
    }
}

/// Applies the `user`, `env` and `workdir` of earlier steps.
fn apply_settings(spec: &mut SandboxSpec, order: StepCommand<'_>) -> Result<(), CopyError> {
    spec.env
        .insert("DEBIAN_FRONTEND".to_owned(), "noninteractive".to_owned());
    if let Some(user) = &order.state.user {
        let account = account::find(order.below, user)?;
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

/// The step's cache directories. Those of `caches` belong to the step's user.
fn cache_mounts(order: StepCommand<'_>) -> Result<Vec<CacheMount<'_>>, CopyError> {
    let mut access = MountAccess::ROOT_FOLDER;
    if let Some(user) = &order.state.user
        && !order.run.caches.is_empty()
    {
        let account = account::find(order.below, user)?;
        (access.uid, access.gid) = (account.uid, account.gid);
    }
    let listed = order.run.caches.iter().map(|path| CacheMount {
        access,
        ..CacheMount::at(path)
    });
    let mounted = order
        .run
        .mounts()
        .iter()
        .filter_map(|mount| match &mount.kind {
            ContainerMountKind::Cache {
                id,
                access,
                read_only,
            } => Some(CacheMount {
                id,
                target: &mount.target,
                access: *access,
                is_writable: !read_only,
            }),
            _ => None,
        });
    Ok(listed.chain(mounted).collect())
}

fn workdir(order: StepCommand<'_>) -> &str {
    match &order.run.container {
        Some(process) => &process.workdir,
        None => &order.state.workdir,
    }
}

fn has_shell(order: StepCommand<'_>) -> bool {
    LayerView(order.below).follow("/bin/sh").is_some()
}

/// Whether the image's shell enters the working directory. Otherwise the sandbox does.
fn enters_by_shell(order: StepCommand<'_>) -> bool {
    let is_direct = order.run.container.is_some() || !order.run.exec.is_empty();
    !is_direct && order.state.workdir != "/" && has_shell(order)
}

fn script_path(order: StepCommand<'_>) -> &'static str {
    match order.run.container {
        Some(_) => CONTAINER_SCRIPT,
        None => SCRIPT,
    }
}

/// The step's commands. Those of `exec` are written only for a debug shell.
fn script_text(order: StepCommand<'_>) -> Vec<u8> {
    match &order.found.script {
        Some(script) => script.clone(),
        None if order.run.exec.is_empty() => order.run.command.clone().into_bytes(),
        None => {
            let quote = |word: &String| format!("'{}'", word.replace('\'', r"'\''"));
            let words: Vec<String> = order.run.exec.iter().map(quote).collect();
            words.join(" ").into_bytes()
        }
    }
}

/// Whether a sandbox could not be set up because of a path or an id that the step names.
fn is_path_error(err: &oast_sandbox::SandboxError) -> bool {
    const CALLS: [&str; 9] = [
        "chdir to the working directory",
        "create in the sandbox",
        "create the working directory",
        "mkdir in the sandbox",
        "move_mount",
        "setgroups",
        "setresgid",
        "setresuid",
        "write secret",
    ];
    const CAUSES: [i32; 5] = [
        libc::EEXIST,
        libc::EINVAL,
        libc::EISDIR,
        libc::ENOTDIR,
        libc::EROFS,
    ];
    matches!(err, oast_sandbox::SandboxError::Setup(fault) if CALLS.contains(&fault.call.as_str()) && CAUSES.contains(&fault.errno))
}

/// Describes a program that found no service, in one sentence.
fn describe_missing_service(missed: &MissingService) -> String {
    format!(
        "`{}` needs {}, and no service runs while an image is made; do this at the first start (a unit), start the service in this step, or bake in a machine (`engine: azure-vm`); if the step works without it, list it in the variable {}",
        missed.program,
        missed.service,
        oast_sandbox::OPTIONAL_SERVICES
    )
}

/// Whether a command failed to start because of the program itself, rather than this machine.
fn is_program_error(err: &oast_sandbox::SandboxError) -> bool {
    const OURS: [i32; 5] = [
        libc::ENOMEM,
        libc::EAGAIN,
        libc::EIO,
        libc::EMFILE,
        libc::ENFILE,
    ];
    matches!(err, oast_sandbox::SandboxError::Setup(fault) if fault.call == "execve" && !OURS.contains(&fault.errno))
}

/// The interpreter that the first line of a step's own script names, with its arguments.
fn interpreter<'a>(order: StepCommand<'a>) -> Option<&'a str> {
    let script = match &order.run.container {
        Some(_) => order.run.command.as_bytes(),
        None => order.found.script.as_deref()?,
    };
    let line = script
        .strip_prefix(b"#!")?
        .split(|byte| *byte == b'\n')
        .next()?;
    let line = std::str::from_utf8(line).ok()?.trim();
    (order.run.shell == SHELL).then_some(line)
}

/// Checks that the image has what it needs to start the step. The kernel would only report a
/// missing file, without naming the right one.
fn check_startable(order: StepCommand<'_>) -> Result<(), AttemptError> {
    let line = interpreter(order);
    let program = match order.run.exec.first() {
        Some(program) => program.as_str(),
        None => {
            let mut words = line.unwrap_or(&order.run.shell).split_whitespace();
            words.next().unwrap_or_default()
        }
    };
    // Paths that are mounted or created with the sandbox are not in any layer.
    let is_beside = |place: &Path| Path::new(program).starts_with(place);
    let mounted = order.run.mounts().iter();
    let binds = order.found.binds.iter().map(|bind| bind.target.as_path());
    let mut beside = binds.chain(mounted.map(|mount| Path::new(&mount.target)));
    let ours = ["/run", "/tmp", "/proc", "/dev"];
    if !program.starts_with('/')
        || beside.any(is_beside)
        || ours.iter().any(|place| is_beside(Path::new(place)))
        || LayerView(order.below).follow(program).is_some()
    {
        return Ok(());
    }
    let script = order.run.script.as_deref().unwrap_or("its script");
    let why = match line {
        _ if !order.run.exec.is_empty() => format!("the image has no {program}"),
        Some(line) => format!("{script} begins with `#!{line}`, and the image has no {program}"),
        None => format!(
            "it is run by `{}`, and the image has no {program}",
            order.run.shell
        ),
    };
    let other_way = match (program, &order.run.container) {
        ("/bin/sh", Some(_)) => r#", or start a program directly with `RUN ["program"]`"#,
        ("/bin/sh", None) => ", or start a program directly with `run: { exec: [program] }`",
        _ => "",
    };
    Err(AttemptError::failed(format!(
        "{}: {why}; install it in a step before{other_way}",
        order.label
    )))
}

/// The step's program with its arguments, in the working folder.
fn argv(order: StepCommand<'_>) -> Vec<String> {
    if !order.run.exec.is_empty() {
        return order.run.exec.clone();
    }
    let mut argv: Vec<String> = Vec::new();
    if enters_by_shell(order) {
        argv.extend(["/bin/sh", "-c", ENTER, "oast"].map(str::to_owned));
        argv.push(order.state.workdir.clone());
    }
    if interpreter(order).is_none() {
        argv.extend(order.run.shell.split_whitespace().map(str::to_owned));
    }
    argv.push(script_path(order).to_owned());
    argv.extend(order.run.args.iter().cloned());
    argv
}

/// Adjusts the sandbox to what commands written for a running machine expect.
fn imitate_machine(spec: &mut SandboxSpec) {
    // Keep /tmp between steps; on a real machine it is cleared at the next boot.
    spec.tmpfs.retain(|tmpfs| tmpfs.target != Path::new("/tmp"));
    // No services run, so systemctl only changes files and reports everything else as skipped.
    spec.env
        .insert("SYSTEMD_OFFLINE".to_owned(), "1".to_owned());
    let user = spec.env.entry("USER".to_owned());
    user.or_insert_with(|| "root".to_owned());
    let tools: [(&str, &[u8]); 2] = [
        ("cloud-init", include_bytes!("cloud-init.sh")),
        ("sudo", include_bytes!("sudo.sh")),
    ];
    spec.secrets.extend(tools.map(|(name, script)| SecretFile {
        target: PathBuf::from(TOOLS).join(name),
        mode: 0o555,
        data: script.to_vec(),
    }));
    let path = spec.env.entry("PATH".to_owned()).or_default();
    *path = format!("{TOOLS}:{path}");
}

/// Gives the step one of its secrets.
fn inject_secret(
    attempt: &TaskAttempt,
    order: StepCommand<'_>,
    wanted: &SecretUse,
    spec: &mut SandboxSpec,
) -> Result<(), AttemptError> {
    let label = order.label;
    let Some(value) = attempt.secrets.0.get(wanted.name.as_str()) else {
        return Err(AttemptError::failed(format!(
            "{label} needs the secret {}, which team {} does not have for the steps of this run; `oast secret set` sets it, and `oast secret list` shows which branches and pipelines get it and which secrets are for repositories only",
            wanted.name, attempt.team
        )));
    };
    match &wanted.delivery {
        SecretDelivery::Env(name) => {
            spec.env.insert(name.clone(), value.clone());
        }
        SecretDelivery::File(_) if order.run.container.is_some() => {
            for mount in order.run.mounts() {
                if let ContainerMountKind::Secret { name, access } = &mount.kind
                    && *name == wanted.name
                {
                    let data = value.clone().into_bytes();
                    spec.placed
                        .push(container::placed_file(&mount.target, *access, data));
                }
            }
        }
        SecretDelivery::File(name) => {
            spec.env
                .insert(SECRETS_VARIABLE.to_owned(), SECRETS.to_owned());
            spec.secrets.push(SecretFile {
                target: PathBuf::from(SECRETS).join(name),
                mode: 0o400,
                data: value.clone().into_bytes(),
            });
        }
    }
    Ok(())
}

/// Whether a command exited with a status that the step accepts.
fn succeeded(exit: SandboxExit, codes: &[u32]) -> bool {
    match exit {
        SandboxExit::Code(code) if !codes.is_empty() => {
            codes.iter().any(|good| i64::from(*good) == i64::from(code))
        }
        exit => exit.success(),
    }
}

fn describe_exit(exit: Option<SandboxExit>, limit: Duration) -> String {
    match exit {
        None => format!("took longer than {} s and was ended", limit.as_secs()),
        Some(SandboxExit::Code(127)) => "ended with exit code 127: a command was not found (if it is a script that exists, its `#!` line ends in CRLF or names a missing program)".to_owned(),
        Some(SandboxExit::Memory) => "used more memory than a step may on this worker (`bake.step_memory` in its configuration) and was ended".to_owned(),
        Some(exit) => format!("ended with {exit}"),
    }
}

/// The last lines of output, of which a failure shows some.
struct OutputTail {
    lines: VecDeque<String>,
    bytes: usize,
    most: usize,
}

impl OutputTail {
    fn new(most: usize) -> OutputTail {
        OutputTail {
            lines: VecDeque::new(),
            bytes: 0,
            most,
        }
    }

    fn push(&mut self, line: &[u8]) {
        let line = String::from_utf8_lossy(line).trim_end().to_owned();
        self.bytes += line.len();
        self.lines.push_back(line);
        while self.lines.len() > TAIL_LINES || self.bytes > TAIL_BYTES {
            let gone = self.lines.pop_front();
            self.bytes -= gone.map_or(0, |line| line.len());
        }
    }

    fn into_excerpt(mut self) -> Vec<String> {
        excerpt(self.lines.make_contiguous(), self.most)
    }
}

/// Copies output to the log until the command has ended.
async fn follow(
    attempt: &TaskAttempt,
    order: StepCommand<'_>,
    sandbox: &mut Sandbox,
    tail: &mut OutputTail,
) -> Result<SandboxExit, AttemptError> {
    let mut output = LineReader::new(sandbox.stdout.take());
    let read =
        |err: std::io::Error| AttemptError::errored(format!("read the step's output: {err}"));
    while !output.ended() {
        let line = output.next(attempt.log.masks()).await;
        let line = line
            .map_err(read)?
            .and_then(|line| match order.found.reads {
                Some(reads) => reads(&line),
                None => Some(line),
            });
        if let Some(line) = line {
            attempt
                .log
                .line(order.label.number, LogStream::Stdout, &line);
            // The excerpt shortens lines, which could leave half of a secret unmasked.
            tail.push(&attempt.log.masks().mask(&line));
        }
    }
    sandbox
        .wait()
        .await
        .map_err(|err| AttemptError::error(&err))
}

/// Splits a byte stream into lines of bounded length. Cancel-safe.
struct LineReader<R> {
    stream: Option<R>,
    buffer: Vec<u8>,
}

impl<R: AsyncRead + Unpin> LineReader<R> {
    fn new(stream: Option<R>) -> Self {
        LineReader {
            stream,
            buffer: Vec::new(),
        }
    }

    fn ended(&self) -> bool {
        self.stream.is_none() && self.buffer.is_empty()
    }

    /// The next line, without its terminator; `None` at the end of the stream. A long line is never
    /// split inside one of the `secrets`.
    async fn next(&mut self, secrets: &SecretForms) -> std::io::Result<Option<Vec<u8>>> {
        loop {
            if let Some(end) = self.buffer.iter().position(|byte| *byte == b'\n') {
                let mut line: Vec<u8> = self.buffer.drain(..=end).collect();
                line.pop();
                if line.last() == Some(&b'\r') {
                    line.pop();
                }
                return Ok(Some(line));
            }
            let Some(stream) = &mut self.stream else {
                let rest = std::mem::take(&mut self.buffer);
                return Ok((!rest.is_empty()).then_some(rest));
            };
            if let Some(end) = secrets.split_point(&self.buffer, LINE_MAX) {
                return Ok(Some(self.buffer.drain(..end).collect()));
            }
            // `read_buf` loses nothing when it is dropped before it is ready.
            if stream.read_buf(&mut self.buffer).await? == 0 {
                self.stream = None;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn output_comes_line_by_line_and_its_rest_at_the_end() {
        let text: &[u8] = b"one\r\ntwo\n\nrest";
        let mut lines = LineReader::new(Some(text));
        let mut seen = Vec::new();
        while !lines.ended() {
            seen.extend(lines.next(&SecretForms::default()).await.unwrap());
        }
        assert_eq!(seen, [&b"one"[..], b"two", b"", b"rest"]);
    }

    #[tokio::test]
    async fn a_secret_across_the_length_limit_is_masked() {
        let secrets = SecretForms::for_logs(["hunter2-and-more"].into_iter());
        for before in LINE_MAX - 17..=LINE_MAX {
            let head = format!("{}hunter2-", ".".repeat(before));
            let rest = format!("and-more{}", ".".repeat(100));
            let mut lines = LineReader::new(Some(head.as_bytes().chain(rest.as_bytes())));
            let mut shown = Vec::new();
            while let Some(line) = lines.next(&secrets).await.unwrap() {
                shown.extend(secrets.mask(&line));
            }
            assert_eq!(String::from_utf8(shown).unwrap().replace('.', ""), "***");
        }
    }
}
