//! Commands that run with the release's settings: health checks, operations and `exec`.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::fchown;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, Command, ExitStatus, Stdio};

use oast_guest_protocol::{GuestRunOutcome, ProcessEnd};

use crate::instance::GuestInstance;
use crate::mask::MaskedStream;
use crate::place::{CommandPlace, in_container};
use crate::system::account::UserAccount;
use crate::system::machine::SEARCH_PATH;
use crate::system::sys::{self, check_errno, error_context};

/// The size of one read from a command.
pub(crate) const PIECE: usize = 16 << 10;
/// How soon an exit is noticed while another process keeps the output open.
pub(crate) const EXIT_POLL_MS: u64 = 100;
/// After the exit, at most so many pieces are read: more than a pipe or a terminal can hold.
pub(crate) const FINAL_PIECES: usize = 128;

pub(crate) fn find_account(
    instance: &GuestInstance,
    user: Option<&str>,
) -> io::Result<UserAccount> {
    let user = user.unwrap_or(&instance.app.user);
    UserAccount::find(&instance.machine, user)
        .ok_or_else(|| io::Error::other(format!("the instance has no user `{user}`")))
}

/// Prepares a command on the machine, in a session of its own.
pub(crate) fn host_command(
    instance: &GuestInstance,
    argv: &[String],
    user: &UserAccount,
) -> io::Result<Command> {
    let [program, arguments @ ..] = argv else {
        return Err(io::Error::other("the command is empty"));
    };
    let mut command = Command::new(program);
    command.args(arguments).env_clear();
    command.envs([
        ("PATH", SEARCH_PATH),
        ("HOME", &user.home),
        ("LANG", "C.UTF-8"),
    ]);
    command.envs([("USER", &user.name), ("LOGNAME", &user.name)]);
    if let Ok(installed) = instance.installed() {
        command.envs(&installed.environment);
    }
    sys::start_session(&mut command);
    if user.uid != sys::user_id() {
        let user = user.clone();
        let switch = move || {
            // SAFETY: The pointer refers to `user`, which the closure owns.
            unsafe {
                check_errno(libc::setgroups(user.groups.len(), user.groups.as_ptr()))?;
                check_errno(libc::setgid(user.gid))?;
                check_errno(libc::setuid(user.uid)).map(drop)
            }
        };
        // SAFETY: The closure only makes system calls. It neither allocates nor takes a lock.
        unsafe { command.pre_exec(switch) };
    }
    Ok(command)
}

/// Starts the command, and closes the daemon's copies of its standard streams.
pub(crate) fn spawn_command(mut command: Command) -> io::Result<Child> {
    let program = command.get_program().display().to_string();
    command
        .spawn()
        .map_err(error_context(format_args!("run {program}")))
}

/// Whether an error comes from [`spawn_command`], and not from the preparations.
pub(crate) fn is_of_program(error: &io::Error) -> bool {
    error.to_string().starts_with("failed to run ")
}

/// What to try when a program does not exist.
pub(crate) fn missing_program_hint(program: &str) -> &'static str {
    if program.contains([' ', '|', ';', '&', '<', '>', '$', '=']) {
        "the command does not run in a shell, so pass each argument separately, or use \
         `sh -c '...'`"
    } else if program.contains('/') {
        "check the path and the interpreter on the script's first line"
    } else {
        "specify its full path, or use `sh -c '...'` for a shell built-in"
    }
}

/// Gives a pipe or terminal to the user, who could not open `/dev/stdout` otherwise.
pub(crate) fn hand_over(end: impl Into<OwnedFd>, user: &UserAccount) -> OwnedFd {
    let end = end.into();
    let _ = fchown(&end, Some(user.uid), None);
    end
}

pub(crate) fn end_of(status: ExitStatus) -> ProcessEnd {
    let code = || ProcessEnd::Code(status.code().unwrap_or(1));
    status.signal().map_or_else(code, ProcessEnd::Signal)
}

/// Completes a sentence that starts with a command's name.
pub(crate) fn describe_outcome(outcome: &GuestRunOutcome) -> String {
    match outcome {
        GuestRunOutcome::Ended(end) => end.to_string(),
        GuestRunOutcome::TimedOut => "timed out".to_owned(),
        GuestRunOutcome::Cancelled => "was cancelled".to_owned(),
        GuestRunOutcome::NotStarted(reason) => format!("did not start: {reason}"),
        GuestRunOutcome::Unknown => "has an unknown outcome".to_owned(),
    }
}

/// Reads what is available, and closes the source at its end.
pub(crate) fn read_piece<'a>(source: &mut Option<File>, buffer: &'a mut [u8]) -> &'a [u8] {
    match source.as_mut().map(|file| file.read(buffer)) {
        Some(Ok(count @ 1..)) => return &buffer[..count],
        Some(Err(error)) if error.kind() == io::ErrorKind::WouldBlock => {}
        // A terminal reports its end as an error.
        _ => *source = None,
    }
    &[]
}

/// The descriptor to poll, or one that is ignored.
pub(crate) fn poll_descriptor(file: Option<&File>) -> i32 {
    file.map_or(-1, AsRawFd::as_raw_fd)
}

pub(crate) struct CommandLimits<'a> {
    pub(crate) timeout_ms: u64,
    /// The time between SIGTERM and SIGKILL.
    pub(crate) grace_ms: u64,
    pub(crate) is_cancelled: &'a dyn Fn() -> bool,
}

/// Prepares a command as the application's user on the machine, in `workdir` or the application's.
fn on_machine(
    instance: &GuestInstance,
    argv: &[String],
    workdir: Option<&str>,
) -> io::Result<(Command, UserAccount)> {
    let user = find_account(instance, None)?;
    let workdir = workdir.unwrap_or(&instance.app.workdir);
    let directory = instance.machine.path(workdir);
    let entered = directory.metadata();
    entered.map_err(error_context(format_args!(
        "enter the working directory {workdir}"
    )))?;
    let mut command = host_command(instance, argv, &user)?;
    command.current_dir(directory);
    Ok((command, user))
}

/// Runs a command as the user of its place, and passes its masked output to `sink`. Processes that
/// it leaves in its group are killed.
pub(crate) fn run_command(
    instance: &GuestInstance,
    argv: &[String],
    place: &CommandPlace,
    limits: &CommandLimits<'_>,
    sink: &mut dyn FnMut(&[u8]),
) -> GuestRunOutcome {
    let start = || {
        let (mut command, user) = match place {
            CommandPlace::Machine { workdir } => on_machine(instance, argv, workdir.as_deref())?,
            CommandPlace::Container(name) => in_container(instance, name, argv, None)?,
        };
        let (reader, writer) = io::pipe()?;
        let (output, writer) = (
            sys::into_nonblocking_file(reader)?,
            hand_over(writer, &user),
        );
        command.stdin(Stdio::null());
        command.stdout(writer.try_clone()?).stderr(writer);
        io::Result::Ok((spawn_command(command)?, output))
    };
    let (mut child, mut output) = match start() {
        Ok((child, output)) => (child, Some(output)),
        Err(error) => {
            return GuestRunOutcome::NotStarted(match argv.first() {
                Some(program)
                    if is_of_program(&error) && error.kind() == io::ErrorKind::NotFound =>
                {
                    format!("{error}; {}", missing_program_hint(program))
                }
                _ => error.to_string(),
            });
        }
    };
    let (mask, mut stream) = (instance.lock().mask(), MaskedStream::default());
    let deadline = sys::now_ms().saturating_add(limits.timeout_ms);
    let mut stopped: Option<(GuestRunOutcome, u64)> = None;
    let mut buffer = vec![0; PIECE];
    let outcome = loop {
        let pause_ms = if output.is_some() { EXIT_POLL_MS } else { 10 };
        sys::poll([(poll_descriptor(output.as_ref()), libc::POLLIN)], pause_ms);
        sink(&stream.push(&mask, read_piece(&mut output, &mut buffer)));
        match child.try_wait() {
            Ok(Some(status)) => break GuestRunOutcome::Ended(end_of(status)),
            Err(_) => break GuestRunOutcome::Unknown,
            Ok(None) => {}
        }
        let now_ms = sys::now_ms();
        if let Some((_, kill_ms)) = stopped {
            if now_ms >= kill_ms {
                sys::signal_group(child.id(), libc::SIGKILL);
            }
        } else if now_ms >= deadline || (limits.is_cancelled)() {
            let outcome = if now_ms >= deadline {
                GuestRunOutcome::TimedOut
            } else {
                GuestRunOutcome::Cancelled
            };
            stopped = Some((outcome, now_ms + limits.grace_ms));
            sys::signal_group(child.id(), libc::SIGTERM);
        }
    };
    sys::signal_group(child.id(), libc::SIGKILL);
    for _ in 0..FINAL_PIECES {
        match read_piece(&mut output, &mut buffer) {
            [] => break,
            piece => sink(&stream.push(&mask, piece)),
        }
    }
    sink(&stream.flush(&mask));
    stopped.map_or(outcome, |(outcome, _)| outcome)
}
