//! Carries out the request of an authenticated connection.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use oast_guest_protocol::{
    GuestMode, GuestRefusal, GuestRefusalKind, GuestReply, GuestRequest, GuestRight,
    GuestServiceState, frame,
};

use crate::instance::{GuestInstance, InstanceState, new_refusal, unavailable_refusal};
use crate::link::{GuestLink, HEARTBEAT_MS, RequestError};
use crate::operations::OperationTable;
use crate::system::sys;
use crate::{exec, logs};

const REQUEST_TIMEOUT_MS: u64 = 60_000;
const MAX_CONNECTIONS: usize = 64;
/// The limit for each kind of stream. Together they leave connections for a rollout's requests.
const MAX_STREAMS: usize = 12;
/// Changes that follow each other closely go to a watcher as one status.
const WATCH_PAUSE_MS: u64 = 20;

/// Counts something that is limited, until it is dropped.
struct LimitSlot<'a>(&'a AtomicUsize);

impl<'a> LimitSlot<'a> {
    fn take(count: &'a AtomicUsize, limit: usize, what: &str) -> Result<Self, GuestRefusal> {
        let (previous_count, slot) = (count.fetch_add(1, Ordering::Relaxed), Self(count));
        if previous_count >= limit {
            return Err(unavailable_refusal(format!(
                "the instance has reached its limit of {limit} {what}"
            )));
        }
        Ok(slot)
    }
}

impl Drop for LimitSlot<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

pub(crate) struct RequestHandler {
    pub(crate) instance: Arc<GuestInstance>,
    operations: Arc<OperationTable>,
    connections: AtomicUsize,
    /// Of status, logs, `exec` and operations.
    streams: [AtomicUsize; 4],
}

impl RequestHandler {
    pub(crate) fn new(instance: Arc<GuestInstance>) -> Self {
        Self {
            instance,
            operations: Arc::default(),
            connections: AtomicUsize::new(0),
            streams: Default::default(),
        }
    }

    /// Reads and answers one request. `rights` is `None` for root in this machine.
    pub(crate) fn serve(
        &self,
        link: &mut GuestLink,
        rights: Option<&[GuestRight]>,
    ) -> Result<(), RequestError> {
        let _connection = LimitSlot::take(&self.connections, MAX_CONNECTIONS, "connections")?;
        let body = link.receive(frame::MAX_REQUEST, sys::now_ms() + REQUEST_TIMEOUT_MS);
        let body = body.map_err(|error| match error.kind() {
            std::io::ErrorKind::InvalidData => new_refusal(GuestRefusalKind::Invalid, error).into(),
            _ => RequestError::Closed,
        })?;
        let request: GuestRequest = frame::decode(&body).map_err(|_| {
            let version = env!("CARGO_PKG_VERSION");
            let message = format!(
                "the image's daemon ({version}) does not support this request; bake the image again"
            );
            new_refusal(GuestRefusalKind::Unsupported, message)
        })?;
        drop(body);
        let right = request.right();
        if rights.is_some_and(|rights| !rights.contains(&right)) {
            let message = format!("the ticket does not grant the {right:?} permission");
            return Err(new_refusal(GuestRefusalKind::Denied, message).into());
        }
        self.dispatch(request, link)
    }

    fn dispatch(&self, request: GuestRequest, link: &mut GuestLink) -> Result<(), RequestError> {
        let instance = &self.instance;
        let stream = |index: usize, what| LimitSlot::take(&self.streams[index], MAX_STREAMS, what);
        match request {
            GuestRequest::Status => {}
            GuestRequest::Install { release, mode } => instance.install(*release, mode)?,
            GuestRequest::SetMode { mode } => self.set_mode(mode, link)?,
            GuestRequest::Watch {
                interval_ms,
                probes,
            } => {
                let _slot = stream(0, "watchers")?;
                probes
                    .into_iter()
                    .for_each(|probes| instance.set_probes(probes));
                return self.watch(interval_ms.max(500), link);
            }
            GuestRequest::Logs(query) => {
                let _slot = stream(1, "log readers")?;
                return logs::serve_logs(instance, &query, link);
            }
            GuestRequest::Exec(command) => {
                let _slot = stream(2, "interactive commands")?;
                return exec::serve_exec(instance, &command, link);
            }
            GuestRequest::Run(run) => {
                let _slot = stream(3, "command output readers")?;
                return self.operations.serve(instance, &run, link);
            }
        }
        link.send(&GuestReply::Status(Box::new(instance.status().0)))
    }

    fn set_mode(&self, mode: GuestMode, link: &mut GuestLink) -> Result<(), RequestError> {
        self.instance.set_mode(mode)?;
        let is_done = |state: &InstanceState| {
            let mut unwanted = state.services.iter().filter(|it| !it.is_wanted);
            // A later request may have replaced the mode.
            state.mode != mode
                || state.applied_mode == Some(mode)
                    && unwanted.all(|it| it.state == GuestServiceState::Stopped)
        };
        while !is_done(&self.instance.wait(HEARTBEAT_MS, is_done)) {
            link.send(&GuestReply::Waiting)?;
        }
        Ok(())
    }

    fn watch(&self, interval_ms: u64, link: &mut GuestLink) -> Result<(), RequestError> {
        loop {
            let (status, generation) = self.instance.status();
            link.send(&GuestReply::Status(Box::new(status)))?;
            let due_ms = sys::now_ms().saturating_add(interval_ms);
            loop {
                let left_ms = due_ms.saturating_sub(sys::now_ms()).min(HEARTBEAT_MS);
                let has_changed = |state: &InstanceState| state.generation != generation;
                if has_changed(&self.instance.wait(left_ms, has_changed)) {
                    link.wait_for(-1, WATCH_PAUSE_MS)?;
                    break;
                }
                if sys::now_ms() >= due_ms {
                    break;
                }
                link.wait_for(-1, 0)?;
            }
        }
    }
}

/// Tells the peer about a refusal, and closes the connection.
pub(crate) fn finish_request(mut link: GuestLink, result: Result<(), RequestError>) {
    let result = match result {
        Err(RequestError::Refused(refusal)) => link.send(&GuestReply::Refused(refusal)),
        result => result,
    };
    if result.is_ok() {
        link.close();
    }
}
