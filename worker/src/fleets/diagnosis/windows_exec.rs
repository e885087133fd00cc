//! Runs the program of `oast fleet exec` in a Windows instance: all input first, then all output.

use std::time::Duration;

use futures_util::{Stream, StreamExt as _};
use oast_daemon::random;
use oast_guest_protocol::{GuestCommand, GuestRunOutcome};
use oast_proto::v1;
use oast_proto::worker::v1 as wire;
use oast_proto::worker::v1::shell_from_worker::Message as Up;
use oast_proto::worker::v1::shell_to_worker::Message as Down;
use tonic::Status;

use crate::callback::{CallSender, send_message};
use crate::fleets::provider::{FleetProvider, InstanceObservation};
use crate::fleets::run_command::next_result_part;
use crate::windows::execution::{ResultParts, WindowsExecution};

/// A disconnection does not reach the program, so it cannot have the eight hours of Linux.
const TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// The input is part of the script.
const INPUT_BYTES_MAX: usize = 32 << 10;
/// The exit code for a program that cannot be started, as for a missing one on Linux.
const NOT_STARTED: i32 = 127;
/// Bytes of output in one message.
const MESSAGE_BYTES: usize = 64 << 10;

/// Returns the program's exit code.
pub(super) async fn run_program(
    provider: &dyn FleetProvider,
    machine: &InstanceObservation,
    request: &v1::ExecRequest,
    from: &mut (impl Stream<Item = Result<wire::ShellToWorker, Status>> + Unpin),
    to: &CallSender,
) -> Result<i32, String> {
    send_message(to, Up::Started(wire::ShellStarted::default())).await;
    let execution = WindowsExecution {
        operation: format!("exec-{}", random::request_id()),
        command: GuestCommand::Argv(request.command.clone()),
        input: read_input(from).await?,
        timeout: TIMEOUT,
    };
    let mut parts = ResultParts::default();
    let result = loop {
        let next = next_result_part(provider, machine, &execution, &mut parts).await;
        if let Some(result) = next.map_err(|error| error.describe_outcome())? {
            break result;
        }
    };
    for part in result.stdout.chunks(MESSAGE_BYTES) {
        send_message(to, Up::Printed(part.to_vec().into())).await;
    }
    for part in result.stderr.chunks(MESSAGE_BYTES) {
        send_message(to, Up::Stderr(part.to_vec().into())).await;
    }
    match result.outcome {
        GuestRunOutcome::Ended(end) => Ok(end.shell_code()),
        GuestRunOutcome::NotStarted(why) => {
            send_message(to, Up::Stderr(format!("{why}\n").into_bytes().into())).await;
            Ok(NOT_STARTED)
        }
        GuestRunOutcome::TimedOut => Err("the command was terminated after 30 minutes".to_owned()),
        GuestRunOutcome::Cancelled | GuestRunOutcome::Unknown => {
            Err("the command's outcome is unknown".to_owned())
        }
    }
}

async fn read_input(
    from: &mut (impl Stream<Item = Result<wire::ShellToWorker, Status>> + Unpin),
) -> Result<Vec<u8>, String> {
    let mut input = Vec::new();
    while let Some(Ok(received)) = from.next().await {
        match received.message {
            Some(Down::Typed(bytes)) => input.extend_from_slice(&bytes),
            Some(Down::TypedEnd(_)) => return Ok(input),
            Some(Down::Size(_)) | None => {}
        }
        if input.len() > INPUT_BYTES_MAX {
            return Err(format!(
                "the command did not start: on Windows, its input is limited to {} KiB",
                INPUT_BYTES_MAX >> 10
            ));
        }
    }
    Err("the user has disconnected".to_owned())
}
