//! Streams between a user and a worker: debug shells, a fleet's logs, and commands in instances. The
//! leader requests one, the worker calls back, and the leader connects the two streams.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::stream::BoxStream;
use oast_daemon::clock::with_timeout;
use oast_ledger::state::{Command, ShellScope};
use oast_model::codec::Packed as _;
use oast_model::digest::Digest;
use oast_model::feature::{Feature, UsesFeatures};
use oast_model::names::{FleetName, WorkerName};
use oast_model::task::ShellOrder;
use oast_proto::worker::v1 as wire;
use oast_proto::worker::v1::shell_from_worker::Message as FromMessage;
use oast_proto::worker::v1::to_worker::Message;
use oast_tls::CertificateName;
use tokio::sync::{mpsc, oneshot};
use tonic::{Code, Status, Streaming};

use super::LeaderService;
use super::term_state::SessionId;
use crate::status;

/// How long a worker may take to call back.
const ANSWER: Duration = Duration::from_secs(10);
/// Messages that may wait for a slow worker.
const QUEUE: usize = 64;

/// The worker's end of a shell.
pub struct ShellEnd {
    /// The worker's name.
    pub worker: String,
    /// Output from the shell.
    pub from: BoxStream<'static, Result<wire::ShellFromWorker, Status>>,
    /// Input to the shell. Dropping it ends the shell.
    pub to: mpsc::Sender<Result<wire::ShellToWorker, Status>>,
}

impl std::fmt::Debug for ShellEnd {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ShellEnd")
            .field("worker", &self.worker)
            .finish_non_exhaustive()
    }
}

/// Shells whose worker has not called back yet.
#[derive(Debug, Default)]
pub(super) struct PendingShells {
    waiting: Mutex<WaitingShell>,
}

#[derive(Debug, Default)]
struct WaitingShell {
    last: u64,
    by_id: BTreeMap<u64, (String, oneshot::Sender<ShellEnd>)>,
}

impl PendingShells {
    fn waiting(&self) -> MutexGuard<'_, WaitingShell> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers a pending shell. Its number names a log, so it is unique even across leaders.
    fn expect(&self, now: u64, worker: &str) -> (u64, oneshot::Receiver<ShellEnd>) {
        let (sender, receiver) = oneshot::channel();
        let mut waiting = self.waiting();
        waiting.by_id.retain(|_, (_, caller)| !caller.is_closed());
        let id = now.max(waiting.last + 1);
        waiting.last = id;
        waiting.by_id.insert(id, (worker.to_owned(), sender));
        (id, receiver)
    }
}

impl LeaderService {
    /// Opens a shell on a worker that works for the run's team, if possible one that has the layer with the
    /// key `near`.
    pub(super) async fn open_shell(
        &self,
        order: ShellOrder,
        scope: ShellScope,
        near: Digest,
    ) -> Result<ShellEnd, Status> {
        let arch = order.bake.arch.as_str();
        let view = self.farm.view();
        let has_grants = view.has(Feature::ShellGrants);
        let has_placement = view.has(Feature::Placement);
        let team = view.current_team(&scope.team).clone();
        let placement = view.placement_of_shell(&scope);
        let shell_worker = self.reconciler().term_state().shell_worker(
            &view,
            (&team, &placement),
            arch,
            order.bake.features(),
            near,
        );
        drop(view);
        let (session, worker) = shell_worker.ok_or_else(|| {
            let mut message = format!(
                "no connected worker can bake this recipe for {arch} and team `{team}`, so none can open a shell"
            );
            if !placement.is_anywhere() {
                message = format!("{message}; its placement requires {placement}");
            }
            status::with_reason(Code::Unavailable, "NO_WORKER", message)
        })?;
        if has_grants {
            let (worker, run) = (worker.clone(), order.run);
            let scope = has_placement.then_some(scope);
            self.farm
                .write_as_leader(Command::GrantShell { worker, run, scope })
                .await?;
        }
        let request = wire::OpenShell {
            order: order.pack().into(),
            ..wire::OpenShell::default()
        };
        self.call_worker(session, &worker, request).await
    }

    /// Passes a request for logs or a command to the worker that watches the fleet.
    pub(super) async fn open_diagnosis(
        &self,
        fleet: FleetName,
        order: wire::open_shell::Diagnosis,
    ) -> Result<ShellEnd, Status> {
        let watcher = self.reconciler().term_state().watcher(&fleet);
        let (session, worker) = watcher.ok_or_else(|| {
            let message = format!("no worker is watching fleet `{fleet}`");
            status::with_reason(Code::Unavailable, "NO_WORKER", message)
        })?;
        let request = wire::OpenShell {
            diagnosis: Some(order),
            ..wire::OpenShell::default()
        };
        self.call_worker(session, &worker, request).await
    }

    /// Sends the request with a new id, and waits for the worker's call.
    pub(super) async fn call_worker(
        &self,
        session: SessionId,
        worker: &WorkerName,
        request: wire::OpenShell,
    ) -> Result<ShellEnd, Status> {
        let now = self.clock.wall().as_millis();
        let (id, answer) = self.shells.expect(now, worker.as_str());
        let sent = self.send(session, Message::Shell(wire::OpenShell { id, ..request }));
        let answer = match sent {
            true => with_timeout(&*self.clock, ANSWER, answer).await.ok(),
            false => None,
        };
        self.shells.waiting().by_id.remove(&id);
        answer.and_then(Result::ok).ok_or_else(|| {
            let message =
                format!("{worker} did not respond in time; it may be running an older version");
            status::with_reason(Code::Unavailable, "NO_WORKER", message)
        })
    }

    /// Handles a worker's callback and returns the stream of its input.
    pub(super) async fn take_shell(
        &self,
        certificate_name: Option<&CertificateName>,
        mut from: Streaming<wire::ShellFromWorker>,
    ) -> Result<mpsc::Receiver<Result<wire::ShellToWorker, Status>>, Status> {
        let first = with_timeout(&*self.clock, ANSWER, from.message()).await;
        let Ok(Ok(Some(wire::ShellFromWorker {
            message: Some(FromMessage::Id(id)),
        }))) = first
        else {
            return Err(Status::invalid_argument(
                "the first message of a shell session must contain its ID",
            ));
        };
        let waiting = self.shells.waiting().by_id.remove(&id);
        let (worker, waits) =
            waiting.ok_or_else(|| Status::not_found("no client is waiting for this shell"))?;
        if certificate_name.is_some_and(|certificate_name| certificate_name.name() != worker) {
            return Err(Status::permission_denied(
                "this shell is assigned to a different worker",
            ));
        }
        let (to, hears) = mpsc::channel(QUEUE);
        let from = Box::pin(from);
        let end = ShellEnd { worker, from, to };
        waits
            .send(end)
            .map_err(|_| Status::not_found("the client is no longer waiting for this shell"))?;
        Ok(hears)
    }
}
