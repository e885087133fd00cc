//! Connects a user's stream to a command in an instance.

use futures_util::{Stream, StreamExt as _};
use oast_guest_protocol::{
    GuestExec, GuestExecInput, GuestReply, GuestRequest, GuestStream, GuestTerminal,
};
use oast_proto::v1;
use oast_proto::worker::v1 as wire;
use oast_proto::worker::v1::shell_from_worker::Message as Up;
use oast_proto::worker::v1::shell_to_worker::Message as Down;
use tonic::Status;

use crate::callback::{CallSender, send_message};
use crate::fleets::guest::{FleetDaemons, GuestError};
use crate::fleets::provider::InstanceObservation;

/// Runs the command and returns its exit code. If the user disconnects, so does this, and the daemon
/// kills the command.
pub(crate) async fn run_command(
    daemons: &FleetDaemons,
    machine: &InstanceObservation,
    wire_request: &v1::ExecRequest,
    from: &mut (impl Stream<Item = Result<wire::ShellToWorker, Status>> + Unpin),
    to: &CallSender,
) -> Result<i32, String> {
    let request = GuestRequest::Exec(GuestExec {
        argv: wire_request.command.clone(),
        user: wire_request.root.then(|| "root".to_owned()),
        service: Some(wire_request.service.clone()).filter(|name| !name.is_empty()),
        host: wire_request.host,
        stdin: true,
        terminal: wire_request.size.map(|size| GuestTerminal {
            term: wire_request.terminal.clone(),
            rows: saturating_u16(size.rows),
            columns: saturating_u16(size.columns),
        }),
    });
    let call = daemons.open(machine, &request).await;
    let (mut reader, mut writer) = call.map_err(|error| error.to_string())?.split();
    send_message(to, Up::Started(wire::ShellStarted::default())).await;
    // The directions are independent, because a command may write before it reads more.
    let down = async {
        while let Some(Ok(received)) = from.next().await {
            let input = match received.message {
                Some(Down::Typed(bytes)) => GuestExecInput::Stdin(bytes.to_vec().into()),
                Some(Down::TypedEnd(_)) => GuestExecInput::CloseStdin,
                Some(Down::Size(size)) => GuestExecInput::Resize {
                    rows: saturating_u16(size.rows),
                    columns: saturating_u16(size.columns),
                },
                None => continue,
            };
            // A command may exit without reading its input. The other direction tells.
            let _ = writer.send(&input).await;
        }
    };
    let up = async {
        let lost = |why: String| format!("the command's outcome is unknown: {why}");
        loop {
            let message = match reader.next().await {
                Ok(Some(GuestReply::Output { stream, data })) => match stream {
                    GuestStream::Stdout => Up::Printed(data.0.into()),
                    GuestStream::Stderr => Up::Stderr(data.0.into()),
                },
                Ok(Some(GuestReply::Exited(end))) => return Ok(end.shell_code()),
                Ok(Some(_)) => continue,
                Ok(None) => return Err(lost("the instance closed the connection".to_owned())),
                Err(GuestError::Refused(refusal)) => return Err(refusal.message),
                Err(error) => return Err(lost(error.to_string())),
            };
            send_message(to, message).await;
        }
    };
    // `down` does not notice a disconnection while the command leaves its input unread.
    let closed = to.closed();
    tokio::select! {
        ended = up => ended,
        () = down => Err("the user has disconnected".to_owned()),
        () = closed => Err("the user has disconnected".to_owned()),
    }
}

fn saturating_u16(number: u32) -> u16 {
    u16::try_from(number).unwrap_or(u16::MAX)
}
