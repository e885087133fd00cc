//! A cloud whose instances have a scripted daemon. TLS, tickets and proofs are the real ones.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use oast_daemon::task::{TaskPolicy, TaskRegistry};
use oast_guest_protocol::{
    GuestExec, GuestExecInput, GuestExit, GuestKeyPair, GuestLogLine, GuestMode, GuestRefusal,
    GuestRefusalKind, GuestRelease, GuestReply, GuestRequest, GuestRight, GuestRun,
    GuestRunOutcome, GuestService, GuestServiceState, GuestStatus, GuestStream, GuestTicket,
    InstanceIdentity, InstanceProof, ProcessEnd, SessionBinding, WireBytes, WorkerHello, frame,
    tls,
};
use serde::de::DeserializeOwned;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::{IssuedTicket, TicketRequest, TicketSource};
use crate::fleets::provider::{
    DaemonEndpoint, DaemonStream, ErrorKind, FleetObservation, FleetProvider, ImageRef,
    InstanceObservation, OperationTarget, ProviderError, SetObservation, SetSpec,
};

pub(crate) const TICKET_LIFE: Duration = Duration::from_secs(900);

/// Signs every request, unless it is down.
#[derive(Debug, Default)]
pub(crate) struct FakeLeader {
    pub(crate) issued: AtomicU32,
    pub(crate) is_down: AtomicBool,
}

#[tonic::async_trait]
impl TicketSource for FakeLeader {
    async fn issue(&self, request: &TicketRequest) -> Result<IssuedTicket, String> {
        if self.is_down.load(Ordering::SeqCst) {
            return Err("no leader".to_owned());
        }
        self.issued.fetch_add(1, Ordering::SeqCst);
        let authority = GuestKeyPair::from_seed([7; 32]);
        let identity = InstanceIdentity {
            authorities: vec![authority.public()],
            fleet: request.fleet.to_string(),
        };
        let ticket = GuestTicket {
            fleet: identity.fleet.clone(),
            rights: vec![GuestRight::Status, GuestRight::Release],
            holder: request.holder,
            expires: 1,
        };
        Ok(IssuedTicket {
            ticket: ticket.sign(&authority),
            valid_for: TICKET_LIFE,
            identity: identity.to_json(),
        })
    }
}

/// One machine's daemon.
#[derive(Debug)]
pub(crate) struct FakeDaemon {
    id: String,
    key: GuestKeyPair,
    identity: InstanceIdentity,
    /// The secret of its proofs, which is the machine's name.
    machine: String,
    journal: Arc<Mutex<Vec<String>>>,
    pub(crate) status: watch::Sender<GuestStatus>,
    pub(crate) release: Mutex<Option<GuestRelease>>,
    has_run: AtomicBool,
}

impl FakeDaemon {
    /// Lets its first service exit.
    pub(crate) fn crash(&self) {
        self.status.send_modify(|status| {
            let service = &mut status.services[0];
            (service.state, status.healthy) = (GuestServiceState::Restarting, false);
            service.restarts += 1;
            service.last_exit = Some(GuestExit {
                at_micros: 0,
                end: Some(ProcessEnd::Code(1)),
                result: "exit-code".to_owned(),
                cause: Some("Error: no\u{1b} database".to_owned()),
                lines: Vec::new(),
            });
        });
    }

    fn note(&self, what: &str) {
        let line = format!("{} {what}", self.id);
        self.journal.lock().expect("not poisoned").push(line);
    }

    fn set_mode(&self, mode: GuestMode) {
        self.status.send_modify(|status| {
            (status.mode, status.healthy) = (mode, mode != GuestMode::Stopped);
            for service in &mut status.services {
                service.state = match mode {
                    GuestMode::Serving => GuestServiceState::Active,
                    _ => GuestServiceState::Stopped,
                };
            }
        });
    }

    fn install(&self, release: GuestRelease, mode: GuestMode) {
        self.note(&format!(
            "install {}+{} {mode:?}",
            release.id.version, release.id.revision
        ));
        let service = |name: &String| GuestService {
            name: name.clone(),
            ..GuestService::default()
        };
        self.status.send_modify(|status| {
            status.release = Some(release.id.clone());
            status.services = release.services.iter().flatten().map(service).collect();
        });
        self.set_mode(mode);
        if release.variables.iter().any(|one| one.name == "CRASH") {
            self.crash();
            self.crash();
        }
        *self.release.lock().expect("not poisoned") = Some(release);
    }

    /// A command that fails. A connection that reads from the start ends in the middle of a line.
    fn run(&self, run: &GuestRun) -> Vec<GuestReply> {
        const OUTPUT: &[u8] = b"begin\r\nError: no table\nbye";
        if self.release.lock().expect("not poisoned").is_none() {
            let (kind, message) = (GuestRefusalKind::NoRelease, String::new());
            return vec![GuestReply::Refused(GuestRefusal { kind, message })];
        }
        let attached = self.has_run.swap(true, Ordering::SeqCst);
        if !attached {
            self.note(&format!("start {}", run.operation));
        }
        let output = |data: &[u8]| GuestReply::Output {
            stream: GuestStream::Stdout,
            data: WireBytes(data.to_vec()),
        };
        let mut replies = vec![GuestReply::Started { attached }];
        match usize::try_from(run.offset).expect("a small offset") {
            0 => replies.push(output(&OUTPUT[..10])),
            offset => {
                let end = GuestRunOutcome::Ended(ProcessEnd::Code(3));
                replies.extend([output(&OUTPUT[offset..]), GuestReply::Finished(end)]);
            }
        }
        replies
    }

    async fn serve(self: Arc<Self>, socket: DuplexStream) -> io::Result<()> {
        let acceptor = TlsAcceptor::from(tls::server_config(&self.key));
        let mut stream = acceptor.accept(socket).await?;
        let holder = tls::peer_key(stream.get_ref().1).expect("a client key");
        let session = tls::session_secret(stream.get_ref().1).expect("a finished handshake");
        let hello: WorkerHello = read(&mut stream).await?;
        if let Err(error) = GuestTicket::verify(&hello.ticket, &self.identity, holder, 0) {
            let (kind, message) = (GuestRefusalKind::Denied, error.to_string());
            let refusal = GuestReply::Refused(GuestRefusal { kind, message });
            return write(&mut stream, refusal).await;
        }
        let random = WireBytes::from(vec![1_u8; 32]);
        let greeting = GuestReply::Hello {
            protocol: 1,
            random: random.clone(),
        };
        write(&mut stream, greeting).await?;
        if let Some(commitment) = hello.commitment {
            let reveal = read(&mut stream).await?;
            let binding = SessionBinding::accept(&session, &commitment, &random, &reveal);
            let proof = binding
                .expect("an honest worker")
                .local_proof(self.machine.as_bytes());
            write(&mut stream, GuestReply::Proof(proof)).await?;
        }
        let request: GuestRequest = read(&mut stream).await?;
        let is_watch = matches!(request, GuestRequest::Watch { .. });
        match request {
            GuestRequest::Logs(_) => return send_log(&mut stream).await,
            GuestRequest::Exec(command) => return echo(&mut stream, command).await,
            GuestRequest::Install { release, mode } => self.install(*release, mode),
            GuestRequest::Run(run) => {
                for reply in self.run(&run) {
                    write(&mut stream, reply).await?;
                }
                return Ok(());
            }
            GuestRequest::SetMode { mode } if mode != self.status.borrow().mode => {
                self.note(&format!("{mode:?}"));
                self.set_mode(mode);
            }
            _ => {}
        }
        let mut changes = self.status.subscribe();
        loop {
            let status = Box::new(changes.borrow_and_update().clone());
            write(&mut stream, GuestReply::Waiting).await?;
            write(&mut stream, GuestReply::Status(status)).await?;
            if !is_watch || changes.changed().await.is_err() {
                return Ok(());
            }
        }
    }
}

/// Sends more and longer lines than were asked for.
async fn send_log(stream: &mut TlsStream<DuplexStream>) -> io::Result<()> {
    let line = |number: u32| GuestLogLine {
        text: format!("{number} {}", "x".repeat(2_000)),
        ..GuestLogLine::default()
    };
    write(stream, GuestReply::Lines((0..300).map(line).collect())).await?;
    write(stream, GuestReply::End).await
}

/// A command that prints its user as an error, copies its input, and is killed when that ends.
async fn echo(stream: &mut TlsStream<DuplexStream>, command: GuestExec) -> io::Result<()> {
    let output = |stream, data| GuestReply::Output { stream, data };
    let user = command.user.unwrap_or_default().into_bytes();
    write(stream, output(GuestStream::Stderr, user.into())).await?;
    while let GuestExecInput::Stdin(data) = read(stream).await? {
        write(stream, output(GuestStream::Stdout, data)).await?;
    }
    write(stream, GuestReply::Exited(ProcessEnd::Signal(9))).await
}

async fn read<T: DeserializeOwned>(stream: &mut TlsStream<DuplexStream>) -> io::Result<T> {
    let mut body = vec![0; stream.read_u32().await? as usize];
    stream.read_exact(&mut body).await?;
    frame::decode(&body)
}

async fn write(stream: &mut TlsStream<DuplexStream>, reply: GuestReply) -> io::Result<()> {
    stream.write_all(&frame::encode(&reply)).await?;
    stream.flush().await
}

/// Gives a daemon to each machine of another provider that was created with an identity.
#[derive(Debug)]
pub(crate) struct CloudWithDaemons {
    provider: Arc<dyn FleetProvider>,
    tasks: TaskRegistry,
    /// By instance id.
    pub(crate) daemons: Mutex<BTreeMap<String, Arc<FakeDaemon>>>,
    journal: Arc<Mutex<Vec<String>>>,
    pub(crate) proofs: AtomicU32,
}

impl CloudWithDaemons {
    pub(crate) fn new(provider: Arc<dyn FleetProvider>, tasks: TaskRegistry) -> CloudWithDaemons {
        CloudWithDaemons {
            provider,
            tasks,
            daemons: Mutex::default(),
            journal: Arc::default(),
            proofs: AtomicU32::new(0),
        }
    }

    pub(crate) fn daemon(&self, id: &str) -> Arc<FakeDaemon> {
        self.daemons.lock().expect("not poisoned")[id].clone()
    }

    /// What has changed machines and daemons since the last call.
    pub(crate) fn take_journal(&self) -> Vec<String> {
        std::mem::take(&mut *self.journal.lock().expect("not poisoned"))
    }

    /// Gives an instance a new disk.
    pub(crate) fn boot(&self, id: &str, identity: Option<&str>) {
        let mut daemons = self.daemons.lock().expect("not poisoned");
        daemons.remove(id);
        self.journal
            .lock()
            .expect("not poisoned")
            .push(format!("{id} boot"));
        if let Some(identity) = identity {
            let daemon = FakeDaemon {
                id: id.to_owned(),
                key: GuestKeyPair::generate(),
                identity: InstanceIdentity::from_json(identity.as_bytes()).expect("an identity"),
                machine: id.to_owned(),
                journal: self.journal.clone(),
                status: watch::Sender::new(GuestStatus::default()),
                release: Mutex::default(),
                has_run: AtomicBool::new(false),
            };
            daemons.insert(id.to_owned(), Arc::new(daemon));
        }
    }
}

fn with_endpoints(mut seen: FleetObservation) -> FleetObservation {
    for instance in seen.sets.iter_mut().flat_map(|set| &mut set.instances) {
        instance.daemon = Some(DaemonEndpoint {
            address: ([127, 0, 0, 1], 0).into(),
            machine: instance.id.clone(),
        });
    }
    seen
}

fn failure(kind: ErrorKind, reason: &str) -> ProviderError {
    ProviderError {
        kind,
        doing: "reach the daemon".to_owned(),
        reason: reason.to_owned(),
    }
}

type Observed = Result<InstanceObservation, ProviderError>;

#[tonic::async_trait]
impl FleetProvider for CloudWithDaemons {
    async fn list_sets(&self) -> Result<Vec<crate::fleets::provider::ListedSet>, ProviderError> {
        self.provider.list_sets().await
    }

    async fn observe(&self, fleet: &str) -> Result<FleetObservation, ProviderError> {
        self.provider.observe(fleet).await.map(with_endpoints)
    }

    fn watch(&self, fleet: &str) -> BoxStream<'static, Result<FleetObservation, ProviderError>> {
        let observations = self.provider.watch(fleet);
        observations.map(|seen| seen.map(with_endpoints)).boxed()
    }

    async fn ensure_set(&self, id: &str, spec: &SetSpec) -> Result<SetObservation, ProviderError> {
        self.provider.ensure_set(id, spec).await
    }

    async fn delete_set(&self, id: &str, set: &str) -> Result<(), ProviderError> {
        self.provider.delete_set(id, set).await
    }

    async fn create(&self, target: &OperationTarget, image: &ImageRef) -> Observed {
        let made = self.provider.create(target, image).await?;
        self.boot(&target.id, target.identity.as_deref());
        self.journal
            .lock()
            .expect("not poisoned")
            .extend(target.settings.clone());
        Ok(made)
    }

    async fn reimage(&self, target: &OperationTarget, image: &ImageRef) -> Observed {
        let made = self.provider.reimage(target, image).await?;
        self.boot(&target.id, target.identity.as_deref());
        self.journal
            .lock()
            .expect("not poisoned")
            .extend(target.settings.clone());
        Ok(made)
    }

    async fn restart(&self, target: &OperationTarget) -> Observed {
        self.provider.restart(target).await
    }

    async fn delete(&self, target: &OperationTarget) -> Result<(), ProviderError> {
        self.provider.delete(target).await
    }

    async fn drain(&self, target: &OperationTarget) -> Observed {
        self.provider.drain(target).await
    }

    async fn undrain(&self, target: &OperationTarget) -> Observed {
        self.provider.undrain(target).await
    }

    async fn prefetch(&self, image: &ImageRef) -> Result<(), ProviderError> {
        self.provider.prefetch(image).await
    }

    async fn serial_log(
        &self,
        instance: &InstanceObservation,
    ) -> Result<Option<String>, ProviderError> {
        Ok(Some(format!("console of {}\r\n", instance.id)))
    }

    async fn connect_daemon(
        &self,
        instance: &InstanceObservation,
    ) -> Result<DaemonStream, ProviderError> {
        let daemon = self
            .daemons
            .lock()
            .expect("not poisoned")
            .get(&instance.id)
            .cloned();
        let daemon = daemon.ok_or_else(|| failure(ErrorKind::Transient, "connection refused"))?;
        let (near, far) = tokio::io::duplex(64 << 10);
        // A worker may disconnect at any time.
        let serving = async move { drop(daemon.serve(far).await) };
        self.tasks
            .spawn("fake-daemon", TaskPolicy::BACKGROUND, serving);
        Ok(Box::new(near))
    }

    async fn check_proof(
        &self,
        instance: &InstanceObservation,
        binding: &SessionBinding,
        proof: &InstanceProof,
    ) -> Result<(), ProviderError> {
        self.proofs.fetch_add(1, Ordering::SeqCst);
        match binding.verify_local(instance.id.as_bytes(), proof) {
            true => Ok(()),
            false => Err(failure(ErrorKind::Denied, "wrong proof")),
        }
    }
}
