//! The worker's side of the stream to the leader.
//!
//! ```text
//! pick a member -> connect -> Hello{held} --Redirect--> connect to the leader
//!                                |
//!                             Welcome -> loop { messages, heartbeats, reports, observations }
//!                                |                        |
//!                                +---- silence, error ----+--> back off with jitter, forever
//! ```
//!
//! The stream is level-triggered: anything lost with a connection is resent on the next. Messages
//! older than one already seen, by (term, applied), are dropped. Work stops only when the leader
//! reports that its token has ended. Losing the session stops nothing here, because work on shared
//! resources checks [`LeaderContact`] itself.

use std::sync::Arc;
use std::time::Duration;

use oast_daemon::build_info::BuildInfo;
use oast_daemon::clock::{SharedClock, with_timeout};
use oast_daemon::health::ComponentHealth;
use oast_daemon::random;
use oast_daemon::secret::Secret;
use oast_daemon::telemetry::error_chain;
use oast_model::codec::Packed as _;
use oast_model::feature::WorkerFeatures;
use oast_model::ids::LeaseToken;
use oast_model::task::TaskAssignment;
use oast_proto::worker::v1 as wire;
use oast_proto::worker::v1::from_worker::Message as Up;
use oast_proto::worker::v1::to_worker::Message as Down;
use oast_proto::worker::v1::workers_client::WorkersClient;
use oast_tls::{MemberAddress, MemberDialer};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::transport::{Channel, Endpoint};
use tracing::{debug, error, info, warn};

use crate::address::MemberAddresses;
use crate::bake::cache::LayerCache;
use crate::credentials::authorized_request;
use crate::fleets::diagnosis::DiagnosisService;
use crate::fleets::observe::FleetObserver;
use crate::lease::LeaderContact;
use crate::outbox::ReportOutbox;
use crate::runner::TaskRunner;
use crate::shell::ShellService;
use crate::store_folder::StoreFolder;
use crate::store_probe::StoreProbe;

/// Connection timeout; members are nearby.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for a member's Welcome or Redirect.
const WELCOME_TIMEOUT: Duration = Duration::from_secs(5);
/// Initial backoff after a failed session.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
/// Maximum backoff, which bounds the time to find a new leader.
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// Failed rounds over all members before logging that none responds.
const SILENT_ROUNDS: usize = 4;
/// Redirects followed without a pause; more means that members disagree.
const REDIRECTS_MAX: u32 = 3;
/// Capacity of the send queue.
const SEND_QUEUE: usize = 64;
/// Timeout for queueing a message, after which the connection counts as dead.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);
/// Heartbeat intervals without a reply after which the connection counts as dead.
const UNANSWERED_MAX: u32 = 4;
/// Largest message: a bake's assignment carries its recipe and layers.
const MESSAGE_BYTES_MAX: usize = 16 << 20;
/// Interval for checking unacknowledged reports.
const REPEAT_CHECK: Duration = Duration::from_secs(1);
/// Minimum interval between sending observations.
const OBSERVE_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum layers listed in one heartbeat, which is more than any scheduling decision needs.
const CACHED_MAX: usize = 512;
/// Time allowed for the final reports when the worker stops.
const GOODBYE: Duration = Duration::from_secs(3);

/// The worker's description of itself.
#[derive(Clone, Debug)]
pub struct SessionHello {
    /// Its name.
    pub name: String,
    /// Identifies this start of the process.
    pub incarnation: u64,
    /// Its region.
    pub region: String,
    /// Its architecture.
    pub arch: String,
    /// Kinds of task it takes.
    pub capabilities: Vec<String>,
    /// Maximum concurrent tasks.
    pub slots: u32,
    /// Providers it reaches.
    pub providers: Vec<String>,
    /// The version and commit of its binary.
    pub build: BuildInfo,
}

/// The components of a session. [`WorkerSession::run`] reconnects whenever a session ends.
#[derive(Debug)]
pub struct WorkerSession {
    /// This worker's description.
    pub introduction: SessionHello,
    /// The members to connect to.
    pub coordinators: MemberAddresses,
    /// Keeps a worker with an unshared store from accepting tasks.
    pub store_probe: StoreProbe,
    /// Leaves the members' folder when the leader says so.
    pub store_folder: StoreFolder,
    /// Our access token, if we have no certificate.
    pub token: Option<Secret<String>>,
    /// Connects to members.
    pub dialer: MemberDialer,
    /// For heartbeats, back-off and contact.
    pub clock: SharedClock,
    /// Runs this worker's tasks.
    pub runner: TaskRunner,
    /// Reports that must reach the log.
    pub outbox: Arc<ReportOutbox>,
    /// The last confirmed contact with the leader.
    pub contact: Arc<LeaderContact>,
    /// Observes fleets.
    pub observer: FleetObserver,
    /// Cached layers, which the leader considers when it chooses a worker.
    pub layers: Option<Arc<LayerCache>>,
    /// Opens debug shells.
    pub shells: ShellService,
    /// Serves the logs of watched fleets, and commands in their instances.
    pub diagnosis: DiagnosisService,
    /// The channel to the leader while there is one, for other calls.
    pub channel: watch::Sender<Option<Channel>>,
    /// Our line on the health page.
    pub health: ComponentHealth,
}

/// Why a session ended.
#[derive(Debug, thiserror::Error)]
enum SessionError {
    #[error("cannot connect to {address}")]
    Connect {
        address: MemberAddress,
        #[source]
        err: tonic::transport::Error,
    },
    #[error("cannot open a session with {address}")]
    Open {
        address: MemberAddress,
        #[source]
        err: Box<tonic::Status>,
    },
    #[error("the session with {address} was interrupted")]
    Stream {
        address: MemberAddress,
        #[source]
        err: Box<tonic::Status>,
    },
    #[error("{address} ended the session")]
    Closed { address: MemberAddress },
    #[error("{address} is not the leader")]
    Redirected {
        address: MemberAddress,
        leader: Option<MemberAddress>,
    },
    #[error("{address} stopped responding")]
    Silent { address: MemberAddress },
    #[error("{address} is a former leader (its term is {term}, but the latest is {newest})")]
    Old {
        address: MemberAddress,
        term: u64,
        newest: u64,
    },
    #[error("{0}")]
    UnsharedStore(String),
    #[error("the worker is stopping")]
    Stopping,
}

/// State that persists across sessions.
#[derive(Debug, Default)]
struct ReconnectState {
    /// Highest (term, applied) seen.
    newest: (u64, u64),
    /// Counts sessions, so that reports are resent in each new one.
    sessions: u64,
    /// The last kind of TLS failure, so that it is logged only once.
    distrust: Option<&'static str>,
    /// Whether an unshared store was logged already.
    unshared: bool,
}

impl WorkerSession {
    /// Keeps a session open until shutdown, then releases its leases and disconnects gracefully.
    pub async fn run(self, shutdown: CancellationToken) {
        let mut memory = ReconnectState::default();
        let mut wait = BACKOFF_MIN;
        let mut next = 0;
        let mut leader: Option<MemberAddress> = None;
        let mut redirects = 0;
        let mut silent = 0;
        while !shutdown.is_cancelled() {
            let address = leader.take().unwrap_or_else(|| {
                let address = self.coordinators.pick(next);
                next += 1;
                address
            });
            let began = self.clock.monotonic();
            let lost = tokio::select! {
                lost = self.run_session(address, &mut memory, &shutdown) => lost,
                // Abandon a connection attempt; an open session shuts down gracefully on its own.
                () = self.shutdown_deadline(&shutdown) => SessionError::Stopping,
            };
            self.channel.send_replace(None);
            self.observer.pause();
            self.health.not_ready("no session with the leader");
            match lost {
                SessionError::Stopping => break,
                SessionError::UnsharedStore(problem) => {
                    if !std::mem::replace(&mut memory.unshared, true) {
                        error!(%address, "This worker accepts no tasks: {problem}.");
                    }
                    self.health.not_ready(problem);
                }
                SessionError::Redirected {
                    leader: Some(to), ..
                } if redirects < REDIRECTS_MAX => {
                    debug!(%address, leader = %to, "Redirected.");
                    redirects += 1;
                    leader = Some(to);
                    continue;
                }
                other => {
                    let refused = oast_tls::find_tls_refusal(&other).cloned();
                    if let Some(refused) = refused.or_else(|| self.dialer.refusal()) {
                        self.report_trust_failure(address, &refused, &mut memory);
                    }
                    let reason = error_chain(&other).to_string();
                    debug!(%address, %reason, "No session with the leader; will retry.");
                    silent += 1;
                    // Every member has failed several times, so an operator should investigate.
                    if silent == SILENT_ROUNDS * self.coordinators.all().len() {
                        let members: Vec<String> = self
                            .coordinators
                            .all()
                            .iter()
                            .map(ToString::to_string)
                            .collect();
                        warn!(members = members.join(", "), %reason, "No member is responding. \
                            Check that the farm's addresses are still correct.");
                    }
                }
            }
            redirects = 0;
            if self.clock.monotonic().saturating_sub(began) > BACKOFF_MAX * 2 {
                wait = BACKOFF_MIN;
                silent = 0;
            }
            tokio::select! {
                () = self.clock.sleep(with_jitter(wait)) => {}
                () = shutdown.cancelled() => {}
            }
            wait = (wait * 2).min(BACKOFF_MAX);
        }
        self.runner.drain().await;
    }

    /// Reports a TLS trust failure, which needs operator action.
    fn report_trust_failure(
        &self,
        address: MemberAddress,
        refused: &oast_tls::ConnectionRefusal,
        memory: &mut ReconnectState,
    ) {
        let problem = &refused.problem;
        self.health.not_ready(problem.to_string());
        let kind = problem.is_distrust().then(|| problem.label());
        // Every member returns the same error for as long as the problem lasts.
        if kind.is_some() && memory.distrust != kind {
            error!(%address, "No connection to the farm: {problem}.");
        }
        memory.distrust = kind.or(memory.distrust);
    }

    /// Completes some time after shutdown, once a graceful disconnect has had time to finish.
    async fn shutdown_deadline(&self, shutdown: &CancellationToken) {
        shutdown.cancelled().await;
        self.clock.sleep(GOODBYE + Duration::from_millis(500)).await;
    }

    async fn run_session(
        &self,
        address: MemberAddress,
        memory: &mut ReconnectState,
        shutdown: &CancellationToken,
    ) -> SessionError {
        match self.open(address).await {
            Ok(open) => {
                memory.sessions += 1;
                memory.distrust = None;
                LiveSession {
                    session: self,
                    address,
                    number: memory.sessions,
                    memory,
                    open,
                    ttl: Duration::ZERO,
                    heartbeat: Duration::from_millis(500),
                    heartbeats: Vec::new(),
                    beat: 0,
                    leaving: false,
                }
                .run(shutdown)
                .await
            }
            Err(lost) => lost,
        }
    }

    async fn open(&self, address: MemberAddress) -> Result<OpenStream, SessionError> {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .map_err(|err| SessionError::Connect { address, err })?
            .connect_timeout(CONNECT_TIMEOUT)
            .tcp_nodelay(true)
            .http2_keep_alive_interval(Duration::from_secs(2))
            .keep_alive_timeout(Duration::from_secs(4))
            .keep_alive_while_idle(true);
        let connecting = endpoint.connect_with_connector(self.dialer.connector());
        let connecting = with_timeout(&*self.clock, CONNECT_TIMEOUT, connecting);
        let channel = match connecting.await {
            Ok(done) => done.map_err(|err| SessionError::Connect { address, err })?,
            Err(_) => return Err(SessionError::Silent { address }),
        };
        let probe = self
            .store_probe
            .problem(channel.clone(), self.token.as_ref());
        if let Ok(Some(problem)) = with_timeout(&*self.clock, CONNECT_TIMEOUT, probe).await {
            return Err(SessionError::UnsharedStore(problem));
        }
        let (send, queue) = mpsc::channel(SEND_QUEUE);
        let sent_hello = self.clock.monotonic();
        let hello = Up::Hello(self.hello());
        // The queue is empty, so this cannot wait.
        let _ = send.try_send(wire::FromWorker {
            message: Some(hello),
        });
        let mut client = WorkersClient::new(channel.clone())
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        let request = authorized_request(self.token.as_ref(), ReceiverStream::new(queue));
        let answer = with_timeout(&*self.clock, WELCOME_TIMEOUT, client.session(request));
        let stream = match answer.await {
            Ok(Ok(answer)) => answer.into_inner(),
            Ok(Err(status)) => {
                if status.code() == tonic::Code::Unauthenticated
                    || status.code() == tonic::Code::PermissionDenied
                {
                    error!(%address, reason = status.message(), "The farm rejected this worker; \
                        it needs a valid token in token_file, or a certificate for its own name \
                        from `oast worker --join`.");
                }
                return Err(SessionError::Open {
                    address,
                    err: Box::new(status),
                });
            }
            Err(_) => return Err(SessionError::Silent { address }),
        };
        Ok(OpenStream {
            channel,
            endpoint,
            send,
            stream,
            sent_hello,
        })
    }

    fn hello(&self) -> wire::Hello {
        let me = self.introduction.clone();
        wire::Hello {
            name: me.name,
            incarnation: me.incarnation,
            region: me.region,
            arch: me.arch,
            capabilities: me.capabilities,
            slots: me.slots,
            held: self.held(),
            version: me.build.version,
            commit: me.build.commit,
            providers: me.providers,
            features: WorkerFeatures::announcement(),
            store_use: self.store_folder.store_use().into(),
        }
    }

    fn cached_layers(&self) -> Vec<String> {
        let mut keys = self
            .layers
            .as_ref()
            .map(|layers| layers.keys())
            .unwrap_or_default();
        keys.truncate(CACHED_MAX);
        keys.iter().map(ToString::to_string).collect()
    }

    /// Tokens of running work and of unacknowledged reports.
    fn held(&self) -> Vec<u64> {
        let mut held_leases = self.runner.held();
        held_leases.extend(self.outbox.tokens());
        held_leases.sort_unstable();
        held_leases.dedup();
        held_leases.into_iter().map(LeaseToken::as_u64).collect()
    }
}

/// Between 0.5 and 1.5 times `wait`, so that workers do not all reconnect at once.
fn with_jitter(wait: Duration) -> Duration {
    let share = u32::try_from(random::number() % 1000).expect("below 1000");
    wait / 2 + wait * share / 1000
}

struct OpenStream {
    channel: Channel,
    /// For further connections to the same member.
    endpoint: Endpoint,
    send: mpsc::Sender<wire::FromWorker>,
    stream: tonic::Streaming<wire::ToWorker>,
    sent_hello: Duration,
}

/// An open stream.
struct LiveSession<'s> {
    session: &'s WorkerSession,
    address: MemberAddress,
    number: u64,
    memory: &'s mut ReconnectState,
    open: OpenStream,
    ttl: Duration,
    heartbeat: Duration,
    /// Unacknowledged heartbeats, with their number and send time.
    heartbeats: Vec<(u64, Duration)>,
    beat: u64,
    /// The worker is shutting down.
    leaving: bool,
}

impl LiveSession<'_> {
    async fn run(mut self, shutdown: &CancellationToken) -> SessionError {
        match self.welcome().await {
            Ok(()) => {}
            Err(lost) => return lost,
        }
        let session = self.session;
        info!(address = %self.address, term = self.memory.newest.0, "Session with the leader established.");
        session.health.ready();
        session
            .channel
            .send_replace(Some(self.open.channel.clone()));
        session.observer.resume();
        let mut next_beat = session.clock.monotonic();
        let mut next_repeat = next_beat + REPEAT_CHECK;
        let mut next_observation = next_beat;
        let mut leaving = false;
        let mut left_by = Duration::MAX;
        loop {
            let now = session.clock.monotonic();
            let watch_fleets = now >= next_observation;
            let woken = tokio::select! {
                // Biased: the leader's messages come first, above all the end of a lease. Next come
                // heartbeats, which keep leases alive. Reports and observations can wait briefly.
                biased;
                message = self.open.stream.message() => SessionEvent::Message(message.map(|it| it.map(Box::new))),
                () = session.clock.sleep_until(next_beat) => SessionEvent::Beat,
                // The leader may be waiting for the released lease.
                () = session.runner.stopped() => SessionEvent::Beat,
                () = session.clock.sleep_until(next_repeat) => SessionEvent::Reports,
                () = session.outbox.due() => SessionEvent::Reports,
                () = session.observer.changed(), if watch_fleets => SessionEvent::Observations,
                () = session.clock.sleep_until(next_observation), if !watch_fleets => SessionEvent::Nothing,
                () = shutdown.cancelled(), if !leaving => SessionEvent::Shutdown,
                () = session.outbox.empty(), if leaving => return SessionError::Stopping,
                () = session.clock.sleep_until(left_by), if leaving => return SessionError::Stopping,
            };
            let went = match woken {
                SessionEvent::Message(Ok(Some(message))) => self.handle_message(*message).await,
                SessionEvent::Message(Ok(None)) => Err(SessionError::Closed {
                    address: self.address,
                }),
                SessionEvent::Message(Err(status)) => Err(SessionError::Stream {
                    address: self.address,
                    err: Box::new(status),
                }),
                SessionEvent::Beat => {
                    next_beat = now + self.heartbeat;
                    self.send_heartbeat().await
                }
                SessionEvent::Reports => {
                    next_repeat = session.clock.monotonic() + REPEAT_CHECK;
                    self.send_reports().await
                }
                SessionEvent::Observations => {
                    next_observation = session.clock.monotonic() + OBSERVE_INTERVAL;
                    self.send_observations().await
                }
                SessionEvent::Shutdown => {
                    leaving = true;
                    left_by = session.clock.monotonic() + GOODBYE;
                    self.leaving = true;
                    // Announce the shutdown before releasing tasks, or they could be reassigned
                    // here.
                    let heartbeat_result = self.send_heartbeat().await;
                    session.runner.drain().await;
                    heartbeat_result
                }
                SessionEvent::Nothing => Ok(()),
            };
            if let Err(lost) = went {
                warn!(address = %self.address, reason = %error_chain(&lost), "The session with the leader has ended.");
                return lost;
            }
        }
    }

    /// Waits for the first message, which shows whether this member is the leader.
    async fn welcome(&mut self) -> Result<(), SessionError> {
        let address = self.address;
        let first = with_timeout(
            &*self.session.clock,
            WELCOME_TIMEOUT,
            self.open.stream.message(),
        );
        let message = match first.await {
            Ok(Ok(Some(message))) => message.message,
            Ok(Ok(None)) => return Err(SessionError::Closed { address }),
            Ok(Err(status)) => {
                return Err(SessionError::Stream {
                    address,
                    err: Box::new(status),
                });
            }
            Err(_) => return Err(SessionError::Silent { address }),
        };
        match message {
            Some(Down::Welcome(welcome)) => {
                let newest = self.memory.newest;
                if (welcome.term, welcome.applied) < newest {
                    return Err(SessionError::Old {
                        address,
                        term: welcome.term,
                        newest: newest.0,
                    });
                }
                self.memory.newest = (welcome.term, welcome.applied);
                if welcome.leave_folder {
                    self.session.store_folder.leave();
                }
                self.ttl = Duration::from_millis(u64::from(welcome.lease_ttl_ms));
                self.heartbeat = Duration::from_millis(u64::from(welcome.heartbeat_ms.max(10)));
                Ok(())
            }
            Some(Down::Redirect(redirect)) => Err(SessionError::Redirected {
                address,
                leader: redirect.leader.parse().ok(),
            }),
            _ => Err(SessionError::Closed { address }),
        }
    }

    async fn handle_message(&mut self, message: wire::ToWorker) -> Result<(), SessionError> {
        let session = self.session;
        match message.message {
            Some(Down::Assignments(assignments)) => {
                let at = (assignments.term, assignments.applied);
                if at < self.memory.newest {
                    debug!(term = at.0, applied = at.1, "Ignored an outdated message.");
                    return Ok(());
                }
                self.memory.newest = at;
                for token in assignments.ended {
                    let token = LeaseToken::from_u64(token);
                    session.runner.end(token);
                    session.outbox.discard(token);
                }
                for assignment in assignments.begin {
                    match TaskAssignment::unpack(&assignment.spec) {
                        Ok(assignment) => session.runner.begin(assignment),
                        Err(err) => {
                            error!(lease_token = assignment.token, error = %error_chain(&err), "Failed to decode an assignment; this worker is older than the leader.");
                        }
                    }
                }
                // Confirm contact only now that the leader has answered our Hello with all leases
                // that had ended.
                session.contact.confirm(self.open.sent_hello, self.ttl);
            }
            Some(Down::Ack(ack)) => {
                let refused = ack.seq == 0;
                if let Some(settled) = session.outbox.settle(ack.number, refused) {
                    if settled.unwanted {
                        warn!(lease_token = %settled.token, reason = ack.refused, "A report was rejected; stopping its task.");
                        session.runner.end(settled.token);
                    }
                    if let Some(sent) = settled.sent {
                        session.contact.confirm(sent, self.ttl);
                    }
                }
            }
            Some(Down::Alive(alive)) => {
                if let Some((_, sent)) = self
                    .heartbeats
                    .iter()
                    .find(|(number, _)| *number == alive.number)
                {
                    session.contact.confirm(*sent, self.ttl);
                }
                self.heartbeats.retain(|(number, _)| *number > alive.number);
                if alive.leave_folder {
                    session.store_folder.leave();
                }
                if let Err(error) = session.coordinators.update(alive.members) {
                    warn!(%error, "Cannot save the members' addresses in data_dir.");
                }
            }
            Some(Down::Observe(observe)) => session.observer.watch(observe.fleets),
            Some(Down::Shell(wanted)) => {
                // Unread data fills a connection's window, so on the session's connection a user who
                // pauses the output would hold up the heartbeats.
                let connector = session.dialer.connector();
                let channel = self.open.endpoint.connect_with_connector_lazy(connector);
                match wanted.diagnosis {
                    Some(order) => session.diagnosis.open(channel, wanted.id, order),
                    None if wanted.inventory.is_empty() => session.shells.open(channel, wanted),
                    None => session.diagnosis.send_inventory(
                        channel,
                        wanted.id,
                        wanted.inventory.into(),
                    ),
                }
            }
            Some(Down::Redirect(redirect)) => {
                return Err(SessionError::Redirected {
                    address: self.address,
                    leader: redirect.leader.parse().ok(),
                });
            }
            Some(Down::Welcome(_)) | None => {}
        }
        Ok(())
    }

    async fn send_heartbeat(&mut self) -> Result<(), SessionError> {
        let now = self.session.clock.monotonic();
        let patience = self.heartbeat * UNANSWERED_MAX;
        let oldest = self.heartbeats.first();
        if oldest.is_some_and(|(_, sent)| *sent + patience <= now) {
            return Err(SessionError::Silent {
                address: self.address,
            });
        }
        self.beat += 1;
        self.heartbeats.push((self.beat, now));
        let heartbeat = wire::Heartbeat {
            held: self.session.held(),
            cached_layers: self.session.cached_layers(),
            number: self.beat,
            obeyed: self.memory.newest.1,
            leaving: self.leaving,
            store_use: self.session.store_folder.store_use().into(),
        };
        self.send(Up::Heartbeat(heartbeat)).await
    }

    async fn send_reports(&mut self) -> Result<(), SessionError> {
        let now = self.session.clock.monotonic();
        for report in self.session.outbox.take_due(self.number, now) {
            self.send(Up::Report(report)).await?;
        }
        Ok(())
    }

    async fn send_observations(&mut self) -> Result<(), SessionError> {
        for observation in self.session.observer.take() {
            self.send(Up::Observation(observation)).await?;
        }
        Ok(())
    }

    async fn send(&mut self, message: Up) -> Result<(), SessionError> {
        let address = self.address;
        let message = wire::FromWorker {
            message: Some(message),
        };
        let sending = self.open.send.send(message);
        match with_timeout(&*self.session.clock, SEND_TIMEOUT, sending).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) => Err(SessionError::Closed { address }),
            Err(_) => Err(SessionError::Silent { address }),
        }
    }
}

enum SessionEvent {
    Message(Result<Option<Box<wire::ToWorker>>, tonic::Status>),
    Beat,
    Reports,
    Observations,
    Shutdown,
    Nothing,
}
