//! The maintenance API: streaming backups and the cluster version.

use std::io::{self, Write};
use std::time::Duration;

use bytes::Bytes;
use oast_daemon::metrics::Metric;
use oast_ledger::state::Command;
use oast_model::principal::AccessVerb;
use oast_proto::v1;
use oast_proto::v1::operator_client::OperatorClient;
use tonic::{Response, Status};

use crate::api::auth::ApiCaller;
use crate::api::{OperatorApi, ResponseSender, ResponseStream};
use crate::operations::save::{BackupOrigin, SaveError, save_backup};
use crate::operations::version;

/// Bytes of a snapshot per message.
const PART_BYTES: usize = 256 << 10;
/// How long a call that releases the cluster version waits for it to rise.
const RAISE_TIMEOUT: Duration = Duration::from_secs(3);
/// How often that call checks the version.
const RAISE_POLL: Duration = Duration::from_millis(50);

/// Buffers written bytes into stream messages. Blocks if the client is slow.
pub(super) struct StreamWriter<T> {
    sender: ResponseSender<T>,
    message: fn(Bytes) -> T,
    waiting: Vec<u8>,
}

impl<T> StreamWriter<T> {
    pub(crate) fn new(sender: ResponseSender<T>, message: fn(Bytes) -> T) -> StreamWriter<T> {
        StreamWriter {
            sender,
            message,
            waiting: Vec::new(),
        }
    }

    fn send(&mut self) -> io::Result<()> {
        let data = std::mem::take(&mut self.waiting).into();
        self.sender
            .blocking_send(Ok((self.message)(data)))
            .map_err(|_| io::Error::new(io::ErrorKind::BrokenPipe, "the client has disconnected"))
    }
}

impl<T> Write for StreamWriter<T> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.waiting.extend_from_slice(bytes);
        if self.waiting.len() >= PART_BYTES {
            self.send()?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.waiting.is_empty() {
            return Ok(());
        }
        self.send()
    }
}

impl OperatorApi {
    /// Streams a snapshot of everything acknowledged before the call, or of this member's local
    /// state if `stale`.
    pub(crate) async fn snapshot(
        &self,
        caller: &ApiCaller,
        stale: bool,
    ) -> Result<Response<ResponseStream<v1::SnapshotPart>>, Status> {
        caller.may(AccessVerb::Manage, None)?;
        if !stale {
            self.farm.read().await?;
        }
        let handle = self.farm.handle().clone();
        let now_ms = self.farm.clock().wall().as_millis();
        let api = self.clone();
        self.note_action(&caller.principal, "downloaded", "a snapshot".to_owned());
        Ok(Response::new(self.stream_to(
            caller,
            "save-snapshot",
            |sender| async move {
                let snapshot_task = api.blocking("save-snapshot", move || {
                    let status = handle.status().borrow().clone();
                    let maker = BackupOrigin {
                        status: &status,
                        now_ms,
                    };
                    let parts = StreamWriter::new(sender, |data| v1::SnapshotPart { data });
                    let mut parts = save_backup(&handle.view(), &*handle.history(), &maker, parts)?;
                    parts.flush().map_err(SaveError::Write)
                });
                snapshot_task.await??;
                let saved = api.metrics.gauge(Metric::BackupTime);
                saved.set(now_ms / 1000);
                Ok(())
            },
        )))
    }

    /// The cluster version as the leader sees it.
    pub(crate) async fn version(
        &self,
        caller: &ApiCaller,
    ) -> Result<Response<v1::FarmVersion>, Status> {
        caller.may(AccessVerb::View, None)?;
        if let Some(leader) = self.leader_channel(caller)? {
            let leader_request = self.forwarded_request(v1::GetVersionRequest {}, caller)?;
            return OperatorClient::new(leader)
                .get_version(leader_request)
                .await;
        }
        let view = self.farm.read().await?;
        let farm = view.farm();
        let members = version::members(&self.farm);
        Ok(Response::new(v1::FarmVersion {
            version: farm.version,
            held: farm.version_held,
            next: version::highest_common_version(&members).max(farm.version),
            members: members
                .into_iter()
                .map(|(member, supported)| v1::MemberVersion {
                    member,
                    supported: supported.unwrap_or(0),
                })
                .collect(),
        }))
    }

    /// Holds or releases the cluster version.
    pub(crate) async fn hold(
        &self,
        caller: &ApiCaller,
        request: v1::HoldVersionRequest,
    ) -> Result<Response<v1::FarmVersion>, Status> {
        let id = Some(request.request_id).filter(|id| !id.is_empty());
        let command = Command::HoldVersion { held: request.held };
        self.write(caller, id, command).await?;
        let clock = self.farm.clock();
        let deadline = clock.monotonic() + RAISE_TIMEOUT;
        loop {
            let answer = self.version(caller).await?;
            // The leader raises a released version shortly after, and the answer should show it.
            let now = answer.get_ref();
            if now.held || now.next <= now.version || clock.monotonic() >= deadline {
                return Ok(answer);
            }
            clock.sleep(RAISE_POLL).await;
        }
    }
}
