//! The worker's end of a stream that a user has opened through the leader: a debug shell, a fleet's
//! logs, or a command in an instance.

use std::time::Duration;

use oast_daemon::clock::{Clock, with_timeout};
use oast_daemon::secret::Secret;
use oast_proto::worker::v1 as wire;
use oast_proto::worker::v1::shell_from_worker::Message as Up;
use oast_proto::worker::v1::workers_client::WorkersClient;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tracing::info;

use crate::credentials::authorized_request;

/// Time after which a forgotten shell or command ends.
pub(crate) const LONGEST: Duration = Duration::from_secs(8 * 60 * 60);
/// Capacity of the send queue, for slow networks.
const QUEUE: usize = 64;

/// Carries messages to the user.
pub(crate) type CallSender = mpsc::Sender<wire::ShellFromWorker>;

/// An open call to the leader.
pub(crate) struct LeaderCall {
    /// It ends when the user disconnects.
    pub(crate) from: tonic::Streaming<wire::ShellToWorker>,
    pub(crate) to: CallSender,
}

impl LeaderCall {
    /// Answers the leader's request with this id; `None` if the user is no longer waiting.
    pub(crate) async fn open(
        channel: Channel,
        token: Option<&Secret<String>>,
        id: u64,
    ) -> Option<LeaderCall> {
        let (to, queue) = mpsc::channel(QUEUE);
        send_message(&to, Up::Id(id)).await;
        let request = authorized_request(token, ReceiverStream::new(queue));
        match WorkersClient::new(channel).shell(request).await {
            Ok(from) => Some(LeaderCall {
                from: from.into_inner(),
                to,
            }),
            Err(status) => {
                let reason = status.message();
                info!(reason, "The client is no longer waiting for its stream.");
                None
            }
        }
    }

    /// Sends the last message, and waits until the leader has read it. Dropping the call earlier
    /// would cancel it, and a user with a pager would lose the end.
    pub(crate) async fn finish(self, clock: &dyn Clock, last: Up) {
        let LeaderCall { mut from, to } = self;
        let sending = async move {
            send_message(&to, last).await;
            drop(to);
            std::future::pending::<()>().await;
        };
        let drain = async { while let Ok(Some(_)) = from.message().await {} };
        tokio::select! {
            () = sending => {}
            _ = with_timeout(clock, LONGEST, drain) => {}
        }
    }
}

pub(crate) async fn send_message(to: &CallSender, message: Up) {
    let message = wire::ShellFromWorker {
        message: Some(message),
    };
    // The receiving side notices if the user has disconnected.
    let _ = to.send(message).await;
}
