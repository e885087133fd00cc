//! The commands for a root shell in the instance. Boot tests use them, because they have no farm.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;

use oast_guest_protocol::cause::error_line;
use oast_guest_protocol::{
    GuestCommand, GuestMode, GuestRelease, GuestReply, GuestRequest, GuestRun, GuestRunOutcome,
    GuestStatus, ProcessEnd, frame,
};

use crate::system::machine::GuestMachine;
use crate::system::sys::{self, error_context};
use crate::{process, service};

/// A shell may be ready before the daemon is.
const CONNECT_TIMEOUT_MS: u64 = 30_000;
/// The services must stay healthy this long, because a crash at start takes a moment.
const STEADY_MS: u64 = 1000;
/// The bytes at the end of a command's output in which its error is searched for.
const KEPT_ENDING: usize = 32 << 10;

/// The replies to one request.
struct ControlCall(UnixStream);

impl ControlCall {
    fn open(machine: &GuestMachine, request: &GuestRequest) -> io::Result<Self> {
        let deadline_ms = sys::now_ms() + CONNECT_TIMEOUT_MS;
        let mut socket = loop {
            match UnixStream::connect(machine.control_socket()) {
                Err(error)
                    if error.kind() != io::ErrorKind::PermissionDenied
                        && sys::now_ms() < deadline_ms =>
                {
                    sys::sleep_ms(20);
                }
                connected => {
                    break connected.map_err(error_context("reach oast-guest.service as root"))?;
                }
            }
        };
        frame::write(&mut socket, request)?;
        Ok(Self(socket))
    }

    fn next(&mut self) -> io::Result<GuestReply> {
        match frame::read(&mut self.0, frame::MAX_REPLY)? {
            GuestReply::Refused(refusal) => Err(io::Error::other(refusal)),
            reply => Ok(reply),
        }
    }

    fn status(&mut self) -> io::Result<GuestStatus> {
        loop {
            if let GuestReply::Status(status) = self.next()? {
                return Ok(*status);
            }
        }
    }
}

pub(crate) fn print_status(machine: &GuestMachine) -> io::Result<()> {
    let status = ControlCall::open(machine, &GuestRequest::Status)?.status()?;
    writeln!(io::stdout(), "{}", serde_json::to_string_pretty(&status)?)
}

/// Installs the release in `input`, runs the commands `before`, and then starts the services.
pub(crate) fn install_release(
    machine: &GuestMachine,
    input: impl Read,
    before: &[&str],
) -> io::Result<()> {
    let mut json = Vec::new();
    input
        .take(frame::MAX_REQUEST as u64)
        .read_to_end(&mut json)?;
    let release: Box<GuestRelease> =
        frame::decode(&json).map_err(error_context("read the release"))?;
    let mode = GuestMode::Stopped;
    ControlCall::open(machine, &GuestRequest::Install { release, mode })?.status()?;
    for (index, name) in before.iter().enumerate() {
        let (outcome, ending) = run_command(machine, &format!("before-{index}-{name}"), name)?;
        if outcome != GuestRunOutcome::Ended(ProcessEnd::Code(0)) {
            let what = process::describe_outcome(&outcome);
            let cause = error_line(&String::from_utf8_lossy(&ending));
            let cause = cause
                .map(|line| format!(": {line:.300}"))
                .unwrap_or_default();
            return Err(io::Error::other(format!("command {name} {what}{cause}")));
        }
    }
    let mode = GuestMode::Serving;
    ControlCall::open(machine, &GuestRequest::SetMode { mode })?
        .status()
        .map(drop)
}

/// Returns the outcome and the end of the output. The caller's own timeout limits the command.
fn run_command(
    machine: &GuestMachine,
    operation: &str,
    name: &str,
) -> io::Result<(GuestRunOutcome, Vec<u8>)> {
    let request = GuestRequest::Run(GuestRun {
        operation: operation.to_owned(),
        command: GuestCommand::Named(name.to_owned()),
        timeout_ms: u64::MAX,
        attach_only: false,
        cancel: false,
        offset: 0,
    });
    let mut call = ControlCall::open(machine, &request)?;
    let mut ending = Vec::new();
    loop {
        match call.next()? {
            GuestReply::Output { data, .. } => {
                io::stdout().write_all(&data.0)?;
                io::stdout().flush()?;
                ending.extend(data.0);
                ending.drain(..ending.len().saturating_sub(KEPT_ENDING));
            }
            GuestReply::Finished(outcome) => return Ok((outcome, ending)),
            _ => {}
        }
    }
}

/// Succeeds once the instance is healthy. Fails at the first crash, with the service's last lines.
pub(crate) fn wait_until_healthy(machine: &GuestMachine, seconds: u32) -> io::Result<()> {
    let deadline_ms = sys::now_ms() + u64::from(seconds) * 1000;
    let request = GuestRequest::Watch {
        interval_ms: 500,
        probes: None,
    };
    let mut call = ControlCall::open(machine, &request)?;
    let mut healthy_since_ms = None;
    loop {
        let status = call.status()?;
        for service in &status.services {
            if let Some(exit) = &service.last_exit {
                let mut message =
                    format!("service {} {}", service.name, service::describe_exit(exit));
                message.extend(exit.lines.iter().flat_map(|line| ["\n  ", line]));
                return Err(io::Error::other(message));
            }
        }
        // By this process's clock, a late first status would cost a whole further interval.
        let now_ms = status.uptime_ms;
        healthy_since_ms = status.healthy.then(|| healthy_since_ms.unwrap_or(now_ms));
        match (healthy_since_ms, status.problem) {
            (Some(since_ms), _) if now_ms >= since_ms + STEADY_MS => return Ok(()),
            (_, Some(problem)) if sys::now_ms() >= deadline_ms => {
                return Err(io::Error::other(format!(
                    "not healthy after {seconds} s: {problem}"
                )));
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::*;
    use crate::system::machine::make_directory;

    /// Waits for a daemon that sends these statuses at once, and then closes the connection.
    fn wait_through(statuses: &[(u64, bool)]) -> io::Result<()> {
        let root = tempfile::tempdir().unwrap();
        let machine = GuestMachine::at(root.path());
        make_directory(&machine.run(""), 0o755).unwrap();
        let listener = UnixListener::bind(machine.control_socket()).unwrap();
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let (mut socket, _) = listener.accept().unwrap();
                let _: GuestRequest = frame::read(&mut socket, frame::MAX_REQUEST).unwrap();
                for &(uptime_ms, healthy) in statuses {
                    let status = Box::new(GuestStatus {
                        uptime_ms,
                        healthy,
                        ..GuestStatus::default()
                    });
                    frame::write(&mut socket, &GuestReply::Status(status)).unwrap();
                }
            });
            wait_until_healthy(&machine, 60)
        })
    }

    #[test]
    fn services_are_steady_after_one_healthy_second_however_late_its_first_status_arrives() {
        wait_through(&[(300, true), (800, true), (1300, true)]).unwrap();
        wait_through(&[(300, true), (800, true), (1299, true)]).unwrap_err();
        wait_through(&[(300, true), (800, false), (900, true), (1400, true)]).unwrap_err();
    }
}
