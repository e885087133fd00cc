//! Relays a stream between a user and a worker: for debug shells, a fleet's logs and commands in
//! instances.
//!
//! The directions are independent. A program that echoes its input would otherwise stop the relay
//! once both queues are full.

use std::time::Duration;

use futures_util::{Stream, StreamExt as _};
use oast_daemon::clock::{Clock, with_timeout};
use oast_proto::v1;
use oast_proto::worker::v1 as wire;
use oast_proto::worker::v1::shell_from_worker::Message as FromWorker;
use oast_proto::worker::v1::shell_to_worker::Message as ToWorker;
use tonic::{Code, Status, Streaming};

use super::{ResponseSender, status};
use crate::leader::shells::ShellEnd;

/// Timeout for the client's first message.
const FIRST: Duration = Duration::from_secs(10);

/// The message with which a client opens its stream.
pub(super) async fn first_message<T>(
    clock: &dyn Clock,
    input: &mut Streaming<T>,
) -> Result<Option<T>, Status> {
    let first = with_timeout(clock, FIRST, input.message()).await;
    let first = first.map_err(|late| Status::deadline_exceeded(late.to_string()))?;
    Ok(first.unwrap_or_default())
}

/// The rest of a client's stream, until it ends or breaks.
pub(super) fn client_messages<T>(input: Streaming<T>) -> impl Stream<Item = T> {
    let whole = input.take_while(|message| std::future::ready(message.is_ok()));
    whole.filter_map(|message| std::future::ready(message.ok()))
}

/// The message that resizes a terminal.
pub(super) fn resize_message(size: v1::TerminalSize) -> ToWorker {
    ToWorker::Size(wire::ShellSize {
        columns: size.columns,
        rows: size.rows,
    })
}

/// Relays until `input` ends, the user disconnects, or the worker sends `exit`. `convert` turns a
/// worker's message into the user's, or into the stream's error.
pub(super) async fn relay_session<T>(
    end: ShellEnd,
    input: impl Stream<Item = ToWorker>,
    sender: ResponseSender<T>,
    mut convert: impl FnMut(FromWorker) -> Result<Option<T>, Status>,
) -> Result<(), Status> {
    let ShellEnd {
        worker,
        mut from,
        to,
    } = end;
    let down = async {
        let mut input = std::pin::pin!(input);
        while let Some(message) = input.next().await {
            let message = wire::ShellToWorker {
                message: Some(message),
            };
            // Ignore errors: the other direction detects a disconnected worker.
            let _ = to.send(Ok(message)).await;
        }
    };
    let up = async {
        while let Some(Ok(received)) = from.next().await {
            let Some(message) = received.message else {
                continue;
            };
            let is_last = matches!(message, FromWorker::Exit(_));
            if let Some(output) = convert(message)?
                && sender.send(Ok(output)).await.is_err()
            {
                return Ok(());
            }
            if is_last {
                return Ok(());
            }
        }
        Err(lost_worker_error(&worker))
    };
    tokio::select! {
        () = down => Ok(()),
        ended = up => ended,
    }
}

pub(super) fn lost_worker_error(worker: &str) -> Status {
    let message = format!("the connection to {worker} was lost");
    status::with_reason(Code::Unavailable, "NO_WORKER", message)
}
