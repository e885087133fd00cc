//! Runs one git process with output and time limits, and kills its children with it.

use std::ffi::{OsStr, OsString};
use std::os::fd::OwnedFd;
use std::process::Stdio;
use std::time::Duration;

use camino::{Utf8Path, Utf8PathBuf};
use oast_artifacts::RemoteStoreError;
use oast_daemon::clock::{SharedClock, with_timeout};
use oast_daemon::credentials::memory_file;
use oast_daemon::git::explain_failure;
use oast_daemon::task::hold_until;
use oast_platform::packages::{HostPackage, install_advice};
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::AsyncReadExt;
use tokio::process::{Child, Command};

/// Maximum bytes of git's error output that are kept.
const COMPLAINT_MAX: usize = 8 << 10;

/// Why a git process failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum ProcessError {
    #[error("cannot start {program}; is git installed? ({})", install_advice(&[HostPackage::Git]))]
    Start {
        program: Utf8PathBuf,
        #[source]
        err: std::io::Error,
    },
    #[error("cannot communicate with git")]
    Talk(#[source] std::io::Error),
    #[error("git {verb} took longer than {limit:?}")]
    Late { verb: String, limit: Duration },
    #[error("git {verb} printed more than {limit} bytes")]
    TooMuch { verb: String, limit: usize },
    #[error("git {verb} failed ({status}): {}", explain_failure(complaint))]
    Failed {
        verb: String,
        status: std::process::ExitStatus,
        complaint: String,
    },
    #[error("cannot fetch a commit from the repository hosted on the farm")]
    Member(#[source] RemoteStoreError),
}

impl ProcessError {
    /// Git's own error message.
    pub(super) fn git_message(&self) -> &str {
        match self {
            ProcessError::Failed { complaint, .. } => complaint,
            ProcessError::Member(RemoteStoreError(why)) => why,
            _ => "",
        }
    }

    /// Whether the server asks for fewer requests.
    pub(super) fn is_rate_limit(&self) -> bool {
        let message = self.git_message();
        message.contains("returned error: 429") || message.contains("HTTP 429")
    }

    /// Whether the error may come from a server that serves only branch heads. Such a server
    /// responds with a message instead of timing out.
    pub(super) fn may_be_refused_commit(&self) -> bool {
        let message = self.git_message();
        message.contains("not our ref")
            || message.contains("unadvertised object")
            || message.contains("not support shallow")
            || message.contains("remote ref")
    }
}

/// A builder for a git command.
#[derive(Debug)]
pub(super) struct GitCommand {
    program: Utf8PathBuf,
    clock: SharedClock,
    args: Vec<OsString>,
    env: Vec<(String, OsString)>,
}

impl GitCommand {
    pub(super) fn new(program: &Utf8Path, clock: SharedClock) -> GitCommand {
        GitCommand {
            program: program.to_owned(),
            clock,
            args: Vec::new(),
            env: Vec::new(),
        }
    }

    pub(super) fn args(&mut self, args: impl IntoIterator<Item = impl AsRef<OsStr>>) {
        self.args
            .extend(args.into_iter().map(|arg| arg.as_ref().to_owned()));
    }

    pub(super) fn env(&mut self, name: &str, value: impl AsRef<OsStr>) {
        self.env.push((name.to_owned(), value.as_ref().to_owned()));
    }

    /// The first argument that is not an option, for messages.
    fn verb(&self) -> String {
        let mut words = self.args.iter().map(|arg| arg.to_string_lossy());
        while let Some(word) = words.next() {
            if word == "-c" || word == "--git-dir" {
                words.next();
            } else if !word.starts_with('-') {
                return word.into_owned();
            }
        }
        String::new()
    }

    /// Starts the process with `input` as its standard input. Its output goes to the returned pipe.
    pub(super) fn start(self, input: &[u8]) -> Result<(RunningGit, std::fs::File), ProcessError> {
        let stdin = memory_file(input).map_err(ProcessError::Talk)?;
        self.start_reading(stdin)
    }

    fn start_reading(self, stdin: OwnedFd) -> Result<(RunningGit, std::fs::File), ProcessError> {
        let verb = self.verb();
        let (read, write) = rustix::pipe::pipe_with(rustix::pipe::PipeFlags::CLOEXEC)
            .map_err(|errno| ProcessError::Talk(errno.into()))?;
        let mut command = Command::new(&self.program);
        command
            .args(&self.args)
            .env_clear()
            .envs(oast_daemon::git::inherited_environment())
            .envs(self.env.iter().map(|(name, value)| (name, value)))
            .stdin(Stdio::from(stdin))
            .stdout(Stdio::from(write))
            .stderr(Stdio::piped())
            .process_group(0)
            .kill_on_drop(true);
        let child = command.spawn().map_err(|err| ProcessError::Start {
            program: self.program.clone(),
            err,
        })?;
        // Only the child may keep the pipe's other end open.
        drop(command);
        let group = child
            .id()
            .and_then(|id| i32::try_from(id).ok())
            .and_then(Pid::from_raw);
        let running = RunningGit {
            verb,
            child: Some(child),
            group,
            clock: self.clock.clone(),
        };
        Ok((running, std::fs::File::from(read)))
    }

    /// Runs the command and returns its output.
    pub(super) async fn output(
        self,
        limit: Duration,
        bytes_max: usize,
    ) -> Result<Vec<u8>, ProcessError> {
        self.output_with_input(b"", limit, bytes_max).await
    }

    /// Runs the command with `input` as its standard input and returns its output.
    pub(super) async fn output_with_input(
        self,
        input: &[u8],
        limit: Duration,
        bytes_max: usize,
    ) -> Result<Vec<u8>, ProcessError> {
        let (running, stdout) = self.start(input)?;
        running.output(stdout, limit, bytes_max).await
    }

    /// Runs the command with a file as its standard input and returns its output.
    pub(super) async fn output_with_file(
        self,
        input: std::fs::File,
        limit: Duration,
        bytes_max: usize,
    ) -> Result<Vec<u8>, ProcessError> {
        let (running, stdout) = self.start_reading(input.into())?;
        running.output(stdout, limit, bytes_max).await
    }
}

/// A running process. Dropping it kills the process and all its children; the caller's held
/// resources are kept until it has exited.
#[derive(Debug)]
pub(super) struct RunningGit {
    verb: String,
    /// Taken when this is dropped.
    child: Option<Child>,
    group: Option<Pid>,
    clock: SharedClock,
}

impl RunningGit {
    async fn output(
        mut self,
        stdout: std::fs::File,
        limit: Duration,
        bytes_max: usize,
    ) -> Result<Vec<u8>, ProcessError> {
        let clock = self.clock.clone();
        let verb = self.verb.clone();
        match with_timeout(&*clock, limit, self.collect(stdout, bytes_max)).await {
            Ok(done) => done,
            Err(late) => Err(ProcessError::Late {
                verb,
                limit: late.limit,
            }),
        }
    }

    async fn collect(
        &mut self,
        stdout: std::fs::File,
        bytes_max: usize,
    ) -> Result<Vec<u8>, ProcessError> {
        let child = self.child.as_mut();
        let child = child.expect("only the destructor takes it");
        let mut stderr = child.stderr.take().expect("stderr was asked to be a pipe");
        let mut stdout =
            tokio::net::unix::pipe::Receiver::from_file(stdout).map_err(ProcessError::Talk)?;
        let mut printed = Vec::new();
        let mut complaint = Vec::new();
        let complaining = async {
            let mut limited_stderr = (&mut stderr).take(COMPLAINT_MAX as u64);
            limited_stderr.read_to_end(&mut complaint).await?;
            tokio::io::copy(&mut stderr, &mut tokio::io::sink()).await
        };
        let printing = async {
            let mut some = (&mut stdout).take(bytes_max as u64 + 1);
            some.read_to_end(&mut printed).await
        };
        tokio::try_join!(printing, complaining).map_err(ProcessError::Talk)?;
        if printed.len() > bytes_max {
            return Err(ProcessError::TooMuch {
                verb: self.verb.clone(),
                limit: bytes_max,
            });
        }
        let status = child.wait().await.map_err(ProcessError::Talk)?;
        if status.success() {
            return Ok(printed);
        }
        let complaint = String::from_utf8_lossy(&complaint);
        Err(ProcessError::Failed {
            verb: self.verb.clone(),
            status,
            complaint: complaint.into_owned(),
        })
    }
}

impl Drop for RunningGit {
    fn drop(&mut self) {
        // Helpers such as git-remote-https are in the group. The child is not reaped before this
        // when it still runs, so the pid cannot have been reused.
        if let Some(group) = self.group
            && let Some(mut child) = self.child.take()
            && child.id().is_some()
        {
            let _ = kill_process_group(group, Signal::KILL);
            hold_until(async move {
                let _ = child.wait().await;
            });
        }
    }
}
