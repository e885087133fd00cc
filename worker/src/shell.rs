//! Interactive debug shells in an image as it was before a given step.
//!
//! ```text
//! user <--member--leader--> Shell call <--this task--> sandbox terminal on the preceding layers
//! ```
//!
//! Any worker can serve a shell while the layers are in the store. A shell is not a task and holds
//! no slot or lease. It ends when the user or the leader disconnects, or after eight hours. Its
//! changes are discarded, and its output is saved as `logs/RUN/shell/NUMBER`.

use std::os::fd::OwnedFd;
use std::sync::Arc;

use camino::{Utf8Path, Utf8PathBuf};
use oast_artifacts::{ArtifactStore, LogStream, SegmentKey};
use oast_daemon::clock::{SharedClock, with_timeout};
use oast_daemon::secret::Secret;
use oast_daemon::staging::ScratchFolder;
use oast_daemon::task::{TaskPolicy, TaskRegistry, run_holding};
use oast_daemon::telemetry::error_chain;
use oast_disk::layer::{UnpackedLayer, manifest};
use oast_model::bake::StepLabel;
use oast_model::codec::Packed as _;
use oast_model::container::ContainerConfig;
use oast_model::pipeline::{RunStep, StepAction};
use oast_model::source::tree_path::normal_path;
use oast_model::task::ShellOrder;
use oast_proto::worker::v1 as wire;
use oast_proto::worker::v1::shell_from_worker::Message as Up;
use oast_proto::worker::v1::shell_to_worker::Message as Down;
use oast_sandbox::{Sandbox, SandboxExit};
use rustix::termios::Winsize;
use tokio::io::unix::AsyncFd;
use tokio::sync::Semaphore;
use tonic::transport::Channel;
use tracing::{info, warn};

use crate::bake::cache::LayerCache;
use crate::bake::inherit;
use crate::bake::key::StepEnvironment;
use crate::bake::steps::disk_files::{DiskFiles, SHARED_HOST_NAME};
use crate::bake::steps::run::{KernelRules, SCRIPT, StepCommand, StepContext, StepMounts};
use crate::callback::{CallSender, LONGEST, LeaderCall, send_message};
use crate::runner::AttemptError;
use crate::runner::log::TaskLog;

/// Maximum concurrent shells.
const SHELLS_MAX: usize = 8;
/// Bytes read from a terminal at once.
const PIECE: usize = 4096;
/// Maximum script size.
const SCRIPT_BYTES_MAX: u64 = 1 << 20;
/// The default terminal type.
const PLAIN: &str = "xterm-256color";

/// Opens shells. Clones share the same service.
#[derive(Clone, Debug)]
pub struct ShellService {
    inner: Arc<ShellContext>,
    places: Arc<Semaphore>,
}

/// The dependencies of shells.
#[derive(Debug)]
pub struct ShellContext {
    /// Unpacked layers.
    pub layers: Arc<LayerCache>,
    /// Starts sandboxes.
    pub step_context: StepContext,
    /// Holds the layers and stores the shells' output.
    pub store: ArtifactStore,
    /// Holds a folder per shell.
    pub work_folder: Utf8PathBuf,
    /// Our access token, if we have no certificate.
    pub token: Option<Secret<String>>,
    /// For time-outs.
    pub clock: SharedClock,
    /// The registry for their tasks.
    pub tasks: TaskRegistry,
}

impl ShellService {
    /// Creates the service.
    pub fn new(inner: ShellContext) -> ShellService {
        ShellService {
            inner: Arc::new(inner),
            places: Arc::new(Semaphore::new(SHELLS_MAX)),
        }
    }

    /// Opens a shell in the background, over a connection to the leader that requested it.
    pub fn open(&self, channel: Channel, request: wire::OpenShell) {
        let inner = self.inner.clone();
        let place = self.places.clone().try_acquire_owned();
        let tasks = self.inner.tasks.clone();
        tasks.spawn("shell", TaskPolicy::REQUEST, async move {
            let Some(mut call) = LeaderCall::open(channel, inner.token.as_ref(), request.id).await
            else {
                return;
            };
            let outcome = match place {
                Ok(_place) => {
                    let serving = inner.serve(&request, &mut call.from, &call.to);
                    let served = with_timeout(&*inner.clock, LONGEST, serving).await;
                    served
                        .unwrap_or_else(|_| Err(AttemptError::errored("it was open for too long")))
                }
                Err(_) => Err(AttemptError::errored(format!(
                    "this worker has reached its limit of {SHELLS_MAX} open shells"
                ))),
            };
            let last = match outcome {
                Ok(exit) => Up::Exit(exit.code()),
                Err(
                    AttemptError::Failed { reason, .. }
                    | AttemptError::Errored { reason }
                    | AttemptError::Unavailable { reason }
                    | AttemptError::Misconfigured { reason }
                    | AttemptError::NoFile { reason }
                    | AttemptError::Skipped { reason, .. },
                ) => Up::Failed(reason),
            };
            call.finish(&*inner.clock, last).await;
        });
    }
}

impl ShellContext {
    async fn serve(
        &self,
        request: &wire::OpenShell,
        from: &mut tonic::Streaming<wire::ShellToWorker>,
        to: &CallSender,
    ) -> Result<SandboxExit, AttemptError> {
        let order = ShellOrder::unpack(&request.order).map_err(|err| AttemptError::error(&err))?;
        let (workspace, folder) = ScratchFolder::make(&self.work_folder, "shell-", &self.tasks)
            .map_err(|err| {
                AttemptError::errored(format!("cannot create a directory for the shell: {err}"))
            })?;
        let key = SegmentKey {
            run: order.run.to_string(),
            task: "shell".to_owned(),
            attempt: request.id,
        };
        let begin = || TaskLog::begin(&self.store, &key, self.clock.clone(), std::iter::empty());
        let log = oast_daemon::task::in_place(begin).map_err(|err| AttemptError::error(&err))?;
        log.spawn_uploader(&self.tasks);
        let began = format!("{} opened a shell before step {}", order.by, order.step);
        info!(run = %order.run, by = order.by, step = order.step, "Shell opened.");
        log.engine(order.step, began);
        let result = run_holding(workspace, self.shell(&order, &folder, from, to, &log)).await;
        if let Err(halt) = &result {
            warn!(run = %order.run, ?halt, "Shell failed.");
        }
        let finished = self.tasks.blocking("log-finish", move || log.finish());
        finished.await?;
        result
    }

    async fn shell(
        &self,
        order: &ShellOrder,
        folder: &Utf8Path,
        from: &mut tonic::Streaming<wire::ShellToWorker>,
        to: &CallSender,
        log: &TaskLog,
    ) -> Result<SandboxExit, AttemptError> {
        let (mut below, config, has_own_disk) = self.below(order).await?;
        let (recipe, at) = inherit::recipe_at(&order.bake, usize::from(order.step), &config)?;
        let step = &recipe.steps[at];
        let (run, mounts) = match &step.action {
            StepAction::Run(run) => (run.clone(), self.step_mounts(order, run).await?),
            StepAction::Ansible(play) => {
                let run = RunStep {
                    machine: true,
                    login: play.login.clone(),
                    network: play.network,
                    ..RunStep::new("")
                };
                (run, StepMounts::default())
            }
            _ => (RunStep::new(""), StepMounts::default()),
        };
        let own_steps = recipe.steps[..at].iter();
        let own_layers = own_steps.filter(|step| !step.action.is_setting()).count();
        let inherited = below.len().saturating_sub(own_layers);
        if run.container.is_none() {
            let name = (recipe.scope.is_none() && !has_own_disk).then_some(SHARED_HOST_NAME);
            let host_base = self.step_context.launcher.idmap().host_base();
            let files = DiskFiles::write(&below, name, &folder.join("files"), host_base)?;
            below.push(files.layer);
        }
        let script = match &step.action {
            StepAction::Run(_) => SCRIPT.to_owned(),
            _ => String::new(),
        };
        let label = StepLabel {
            number: order.step,
            title: step.title(),
            place: step.place(),
        };
        let order = StepCommand {
            label: &label,
            run: &run,
            state: &StepEnvironment::at(&recipe, at),
            below: &below,
            inherited,
            found: &mounts,
            folder: &folder.join("root"),
        };
        let (mut sandbox, _egress) = self.step_context.shell(order, PLAIN).await?;
        send_message(to, Up::Started(wire::ShellStarted { script })).await;
        let terminal = sandbox.terminal.take();
        let terminal =
            terminal.ok_or_else(|| AttemptError::errored("the shell has no terminal"))?;
        let outcome = relay_terminal(&mut sandbox, terminal, from, to, log).await;
        sandbox.kill();
        // All its processes must exit before its directory is removed.
        let exit = sandbox
            .wait()
            .await
            .map_err(|err| AttemptError::error(&err))?;
        outcome.map(|outcome| outcome.unwrap_or(exit))
    }

    /// The mounts with the step's script, if that is a file in the commit.
    async fn step_mounts(
        &self,
        order: &ShellOrder,
        run: &RunStep,
    ) -> Result<StepMounts, AttemptError> {
        let mut mounts = StepMounts {
            kernel: Some(KernelRules::new(&order.bake, false, None)),
            ..StepMounts::default()
        };
        if let Some(path) = &run.script {
            let (store, tree) = (self.store.clone(), order.tree);
            let path = normal_path(path).to_owned();
            let reading = move || {
                let tree = store.tree(tree)?;
                store.read_file(&tree, &path, SCRIPT_BYTES_MAX)
            };
            let read = self.tasks.blocking("read-file", reading).await?;
            mounts.script = Some(read.map_err(|err| AttemptError::error(&err))?);
        }
        Ok(mounts)
    }

    /// The layers below the step, the base first, what steps inherit from the lowest, and whether that
    /// brings its own disk.
    async fn below(
        &self,
        order: &ShellOrder,
    ) -> Result<(Vec<UnpackedLayer>, ContainerConfig, bool), AttemptError> {
        let (mut below, mut config) = (Vec::new(), ContainerConfig::default());
        let (mut next, mut has_own_disk) = (Some(order.below), false);
        while let Some(address) = next {
            let store = self.store.clone();
            let reading = move || manifest::read_record(&store, address);
            let record = self.tasks.blocking("read-layer", reading).await?;
            let record = record.map_err(|err| {
                AttemptError::failed(format!(
                    "a layer below the step is no longer stored; run the pipeline again ({})",
                    error_chain(&err)
                ))
            })?;
            (next, has_own_disk) = (record.below, record.disk.is_some());
            config = inherit::from_parts(&record.parts);
            below.push(self.layers.get(address).await?);
        }
        below.reverse();
        Ok((below, config, has_own_disk))
    }
}

/// Relays input and output until the shell exits, in which case it returns the exit status, or
/// until the user disconnects.
async fn relay_terminal(
    sandbox: &mut Sandbox,
    terminal: OwnedFd,
    from: &mut tonic::Streaming<wire::ShellToWorker>,
    to: &CallSender,
    log: &TaskLog,
) -> Result<Option<SandboxExit>, AttemptError> {
    let broken = |err: std::io::Error| {
        AttemptError::errored(format!("cannot use the shell's terminal: {err}"))
    };
    rustix::io::ioctl_fionbio(&terminal, true).map_err(|errno| broken(errno.into()))?;
    // SAFETY: the descriptor is owned by the AsyncFd from here on and never replaced or lent out
    // mutably.
    let terminal = unsafe { AsyncFd::register(terminal) }.map_err(|err| broken(err.into()))?;
    let mut piece = [0; PIECE];
    let mut line = Vec::new();
    loop {
        tokio::select! {
            // Biased: deliver the last output before the exit.
            biased;
            read = read(&terminal, &mut piece) => match read {
                // All processes that had it open are gone.
                Ok(0) | Err(_) => {
                    log.line(0, LogStream::Stdout, &line);
                    return sandbox.wait().await.map(Some).map_err(|err| AttemptError::error(&err));
                }
                Ok(length) => {
                    let printed = &piece[..length];
                    log_output(log, &mut line, printed);
                    send_message(to, Up::Printed(printed.to_vec().into())).await;
                }
            },
            message = from.message() => match message {
                Ok(Some(message)) => match message.message {
                    Some(Down::Typed(bytes)) => write_terminal(&terminal, &bytes).await.map_err(broken)?,
                    Some(Down::Size(size)) => resize_terminal(&terminal, &size),
                    Some(Down::TypedEnd(_)) | None => {}
                },
                Ok(None) | Err(_) => return Ok(None),
            },
        }
    }
}

/// Writes complete lines to the log.
fn log_output(log: &TaskLog, line: &mut Vec<u8>, printed: &[u8]) {
    for byte in printed {
        match byte {
            b'\n' => {
                log.line(0, LogStream::Stdout, line);
                line.clear();
            }
            b'\r' => {}
            byte => line.push(*byte),
        }
    }
    if line.len() >= PIECE {
        log.line(0, LogStream::Stdout, line);
        line.clear();
    }
}

async fn read(terminal: &AsyncFd<OwnedFd>, piece: &mut [u8]) -> std::io::Result<usize> {
    loop {
        let mut ready = terminal.readable().await?;
        let read = ready.try_io(|terminal| Ok(rustix::io::read(terminal, &mut *piece)?));
        if let Ok(read) = read {
            return read;
        }
    }
}

async fn write_terminal(terminal: &AsyncFd<OwnedFd>, mut bytes: &[u8]) -> std::io::Result<()> {
    while !bytes.is_empty() {
        let mut ready = terminal.writable().await?;
        if let Ok(write_result) = ready.try_io(|terminal| Ok(rustix::io::write(terminal, bytes)?)) {
            bytes = &bytes[write_result?..];
        }
    }
    Ok(())
}

fn resize_terminal(terminal: &AsyncFd<OwnedFd>, size: &wire::ShellSize) {
    let part = |number: u32| u16::try_from(number).unwrap_or(u16::MAX);
    let size = Winsize {
        ws_row: part(size.rows),
        ws_col: part(size.columns),
        ws_xpixel: 0,
        ws_ypixel: 0,
    };
    // Ignore errors, because the terminal may be gone.
    let _ = rustix::termios::tcsetwinsize(terminal, size);
}
