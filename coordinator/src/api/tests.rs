//! The API over a real member: consensus, ledger and stores on a disk, calls over a real port.

mod access;
mod audited;
mod board;
mod changes;
mod cluster_page;
mod diagnosis;
mod expiry;
mod extremes;
mod figures;
pub(crate) mod group;
mod hosted;
mod hosted_in_ledger;
mod insights;
mod keys;
mod limits;
mod lists;
mod logs;
mod names;
mod people;
mod policy;
mod recreated;
mod releases;
mod resources;
mod revoke;
mod runs;
mod sharing;
mod signing;
mod status;
mod store;
mod streams;
mod submit;
mod team_usage;
mod watch;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use camino::Utf8Path;
use oast_artifacts::ArtifactStore;
use oast_daemon::clock::{SystemClock, with_timeout};
use oast_daemon::metrics::MetricsRegistry;
use oast_daemon::secret::Secret;
use oast_daemon::task::{TaskPolicy, TaskRegistry};
use oast_ledger::schedule::SchedulableWorker;
use oast_ledger::state::{Command, CommandReply, CommandRequest, RefLookup, VERSION};
use oast_model::fleet::ObservedFleet;
use oast_model::names::FleetName;
use oast_model::principal::Principal;
use oast_proto::v1;
use oast_proto::v1::changes_client::ChangesClient;
use oast_proto::v1::diagnosis_client::DiagnosisClient;
use oast_proto::v1::fleets_client::FleetsClient;
use oast_proto::v1::images_client::ImagesClient;
use oast_proto::v1::insights_client::InsightsClient;
use oast_proto::v1::operator_client::OperatorClient;
use oast_proto::v1::resources_client::ResourcesClient;
use oast_proto::v1::runs_client::RunsClient;
use oast_proto::v1::sign_in_client::SignInClient;
use oast_proto::v1::worker_tokens_client::WorkerTokensClient;
use oast_replication::consensus::driver::{self, MemberSetup, RunningMember};
use oast_replication::consensus::halt::HaltPolicy;
use oast_replication::consensus::handle::ReplicaHandle;
use oast_replication::consensus::open::{InitialMembership, StoreOptions};
use oast_replication::consensus::options::RaftOptions;
use oast_replication::consensus::replica::RaftRole;
use oast_replication::consensus::transport::grpc::PeerServer;
use oast_replication::consensus::transport::memory::MemoryNetwork;
use oast_server::{BoundPort, PortLimits, ServeContext};
use tokio_util::sync::CancellationToken;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Code, Status};
use tonic_types::StatusExt;

use super::{ApiContext, auth};
use crate::archive::{ArchiveHandle, HistoryArchive};
use crate::audit::{self, AuditQueue};
use crate::git::host::{self, GitHost};
use crate::git::{HostedRepositories, HostedSetup};
use crate::leader::live_state::{LeaderSight, WorkerSight};
use crate::ledger_client::LedgerClient;
use crate::provenance::ProvenanceSigner;
use crate::secrets::seal::SealingKeys;
use crate::secrets::{SecretStore, SecretStoreSetup};
use crate::state_machine::LedgerMachine;

/// Longer than anything here takes on a busy machine.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);
/// An election timeout of 20 s, so that a slow disk deposes no leader.
const STEADY_ELECTION_TICKS: usize = 1000;
/// What the farm's first administrator shows.
pub(crate) const ADMIN: &str = "oast_admin";
const WORKER: &str = "oast_worker";
pub(crate) const BOOTSTRAP: &str = "bootstrap secret";

/// A leader's memory that a test writes.
#[derive(Debug, Default)]
pub(crate) struct Eye {
    pub(crate) seen: Mutex<Option<ObservedFleet>>,
}

impl LeaderSight for Eye {
    fn workers(&self) -> Vec<WorkerSight> {
        Vec::new()
    }

    fn observation(&self, _fleet: &FleetName) -> Option<ObservedFleet> {
        self.seen.lock().unwrap().clone()
    }

    fn note(&self, _fleet: &FleetName) -> Option<String> {
        None
    }

    fn sessions(&self) -> Vec<SchedulableWorker> {
        Vec::new()
    }

    fn diagnose(
        &self,
        _fleet: FleetName,
        order: oast_proto::worker::v1::open_shell::Diagnosis,
    ) -> futures_util::future::BoxFuture<'_, Result<crate::leader::shells::ShellEnd, Status>> {
        Box::pin(std::future::ready(Ok(diagnosis::scripted_worker(order))))
    }
}

/// One member with its port.
pub(crate) struct Member {
    pub(crate) farm: LedgerClient,
    pub(crate) address: SocketAddr,
    pub(crate) artifacts: ArtifactStore,
    pub(crate) repositories: HostedRepositories,
    pub(crate) eye: Arc<Eye>,
    pub(crate) metrics: MetricsRegistry,
    pub(crate) folder: tempfile::TempDir,
    archive: ArchiveHandle,
    tasks: TaskRegistry,
    pub(crate) secrets: SecretStore,
    pub(crate) signer: ProvenanceSigner,
    notes: AuditQueue,
    channel: Channel,
    handle: ReplicaHandle<LedgerMachine>,
    running: Option<RunningMember>,
    shutdown: CancellationToken,
}

/// Puts a token into every call.
#[derive(Clone)]
pub(crate) struct Shown(String);

impl tonic::service::Interceptor for Shown {
    fn call(&mut self, mut request: tonic::Request<()>) -> Result<tonic::Request<()>, Status> {
        if !self.0.is_empty() {
            let value = format!("Bearer {}", self.0).parse().unwrap();
            request.metadata_mut().insert("authorization", value);
        }
        Ok(request)
    }
}

type Authenticated = InterceptedService<Channel, Shown>;

impl Member {
    /// A member that leads, not initialised yet.
    pub(crate) async fn bare() -> Member {
        Member::group(1, STEADY_ELECTION_TICKS).await.remove(0)
    }

    /// Members that know a leader, not initialised yet.
    async fn group(count: u64, election_ticks: usize) -> Vec<Member> {
        let network = MemoryNetwork::new(1);
        let ports: BTreeMap<u64, BoundPort> = (1..=count)
            .map(|id| (id, BoundPort::bind("127.0.0.1:0".parse().unwrap()).unwrap()))
            .collect();
        let peers: BTreeMap<u64, String> = ports
            .iter()
            .map(|(id, port)| (*id, port.address().to_string()))
            .collect();
        let mut members = Vec::new();
        for (id, port) in ports {
            members.push(Member::open(id, port, &peers, &network, election_ticks));
        }
        members[0].handle.campaign();
        for member in &members {
            let mut status = member.handle.status();
            let led = status.wait_for(|status| {
                let own = status.leader == Some(status.member);
                status.leader.is_some() && (!own || status.role == RaftRole::Leader)
            });
            let led = with_timeout(&SystemClock, PATIENCE, led).await;
            led.expect("somebody leads soon").unwrap();
        }
        members
    }

    fn open(
        id: u64,
        port: BoundPort,
        peers: &BTreeMap<u64, String>,
        network: &Arc<MemoryNetwork<LedgerMachine>>,
        election_ticks: usize,
    ) -> Member {
        let folder = tempfile::tempdir().unwrap();
        let clock = SystemClock::shared();
        let setup = MemberSetup {
            directory: folder.path().join("member"),
            membership: InitialMembership {
                cluster: "test".to_owned(),
                member: id,
                initial: peers.clone(),
                ..InitialMembership::default()
            },
            options: RaftOptions {
                tick: Duration::from_millis(20),
                election_ticks,
                supported_version: VERSION,
                ..RaftOptions::default()
            },
            stores: StoreOptions::default(),
            clock: clock.clone(),
            halt: HaltPolicy::report(|reason| panic!("the member stopped: {reason}")),
        };
        let open = driver::open_member::<LedgerMachine>(setup).unwrap();
        let handle = open.handle();
        network.join(handle.clone());
        let running = open.start(network.clone()).unwrap();
        let shutdown = CancellationToken::new();
        let tasks = TaskRegistry::new(clock.clone(), shutdown.clone());
        let farm =
            LedgerClient::new(handle.clone(), "peers", clock.clone()).with_deadline(PATIENCE);
        let root = Utf8Path::from_path(folder.path()).unwrap();
        let artifacts = ArtifactStore::open(&root.join("store")).unwrap();
        // As if all had one folder.
        let marks = folder.path().join("store/members");
        std::fs::create_dir_all(&marks).unwrap();
        for peer in peers.keys() {
            std::fs::write(marks.join(peer.to_string()), "").unwrap();
        }
        let eye = Arc::new(Eye::default());
        let address = port.address();
        let metrics = MetricsRegistry::new();
        let notes = AuditQueue::default();
        let archive = HistoryArchive::open(handle.clone(), &folder.path().join("index")).unwrap();
        let secrets = SecretStore::new(SecretStoreSetup {
            farm: farm.clone(),
            archive: archive.clone(),
            artifacts: artifacts.clone(),
            tasks: tasks.clone(),
            notes: notes.clone(),
            keys: SealingKeys::of([&Secret::new(BOOTSTRAP.to_owned())]),
            folder: folder.path().join("secrets"),
            signing_key_file: None,
        });
        let secrets = secrets.unwrap();
        secrets.create_key_file().unwrap();
        let provenance_signer = ProvenanceSigner::new(Arc::new(secrets.clone()), artifacts.clone());
        let noting = audit::run_audit_writer(
            farm.clone(),
            notes.clone(),
            provenance_signer.clone(),
            shutdown.clone(),
        );
        let _handle = tasks.spawn("audit-log", TaskPolicy::SERVICE, noting);
        let hosting = HostedSetup {
            farm: farm.clone(),
            artifacts: artifacts.clone(),
            tasks: tasks.clone(),
            git_dir: folder.path().join("git"),
            data_dir: folder.path().join("member"),
            reserve: 0,
        };
        let repositories = HostedRepositories::new(hosting, &metrics);
        let archive = ArchiveHandle::new(archive, tasks.clone());
        let service = super::ApiService::new(ApiContext {
            migration: Default::default(),
            farm: farm.clone(),
            archive: archive.clone(),
            artifacts: artifacts.clone(),
            secrets: secrets.clone(),
            backups: crate::backup::BackupService::new(
                farm.clone(),
                artifacts.clone(),
                folder.path().join("git"),
                tasks.clone(),
                notes.clone(),
                metrics.clone(),
            ),
            public_url: None,
            open_pages: true,
            live_state: eye.clone(),
            metrics: metrics.clone(),
            tasks: tasks.clone(),
            peer_token: Secret::new(BOOTSTRAP.to_owned()),
            git_dir: folder.path().join("git"),
            configured_store: crate::store_place::ConfiguredStore {
                folder: folder.path().join("store"),
                account: None,
            },
            repositories: repositories.clone(),
            identity: None,
            sign_in: Arc::default(),
            notifier: crate::outbox::Notifier::new(&Default::default(), "https://oast.example.com"),
            notes: notes.clone(),
            address: format!("http://{address}"),
        });
        let (router, shortcut) = crate::member::routes::for_users(&service);
        let router = router.merge(host::routes(GitHost {
            examiner: Arc::new(crate::api::ApiCore::clone(&service)),
            farm: farm.clone(),
            repositories: repositories.clone(),
            tasks: tasks.clone(),
            address: format!("http://{address}"),
            notes: notes.clone(),
        }));
        let peer = tonic::service::Routes::new(PeerServer::service(handle.clone()));
        let router = router.merge(peer.into_axum_router().reset_fallback());
        let serving = ServeContext {
            limits: PortLimits::default(),
            clock,
            tasks,
            metrics,
        };
        let _accept = port
            .serve_with_fast_route(router, Some(shortcut), &serving)
            .unwrap();
        let channel = Channel::from_shared(format!("http://{address}")).unwrap();
        Member {
            farm,
            address,
            artifacts,
            repositories,
            eye,
            metrics: service.metrics.clone(),
            tasks: service.tasks.clone(),
            archive,
            secrets,
            signer: provenance_signer,
            notes,
            channel: channel.connect_lazy(),
            folder,
            handle,
            running: Some(running),
            shutdown,
        }
    }

    /// A farm of several members with the team `payments` and the repository `web`: the leader,
    /// then the others. The leader stays the same on a busy machine.
    pub(crate) async fn farm_of(count: u64) -> Vec<Member> {
        Member::with_team(Member::group(count, STEADY_ELECTION_TICKS).await).await
    }

    /// The same with three members that notice a lost member within two seconds.
    pub(crate) async fn farm_with_failover() -> Vec<Member> {
        Member::with_team(Member::group(3, 50).await).await
    }

    async fn with_team(mut members: Vec<Member>) -> Vec<Member> {
        members.sort_by_key(|member| member.farm.leading().is_none());
        members[0].init(BOOTSTRAP).await.unwrap();
        members[0].apply(TEAM).await.unwrap();
        members[0].apply(REPOSITORY).await.unwrap();
        members
    }

    /// A farm with the team `payments` and the repository `web`.
    pub(crate) async fn start() -> Member {
        let member = Member::bare().await;
        member.init(BOOTSTRAP).await.unwrap();
        member.apply(TEAM).await.unwrap();
        member.apply(REPOSITORY).await.unwrap();
        member
    }

    /// The same at the newest cluster version, with a second team `ads`.
    async fn with_two_teams() -> Member {
        let member = Member::start().await;
        for to in 1..=VERSION {
            member.lead(Command::RaiseVersion { to }).await;
        }
        let ads = "apiVersion: oast/v1\nkind: Team\nname: ads\nspec: {}\n";
        member.apply(ads).await.unwrap();
        member
    }

    async fn init(&self, bootstrap: &str) -> Result<v1::Identity, Status> {
        let asked = v1::InitFarmRequest {
            name: "test".into(),
            bootstrap: bootstrap.into(),
            admin_hash: auth::hash_token(ADMIN),
            worker_hash: auth::hash_token(WORKER),
        };
        let answer = self.operator("").init_farm(asked).await?;
        Ok(answer.into_inner())
    }

    pub(crate) async fn apply(&self, document: &str) -> Result<v1::ApplyResourceResponse, Status> {
        self.apply_as(ADMIN, document, -1, false).await
    }

    async fn apply_as(
        &self,
        token: &str,
        document: &str,
        expected_revision: i64,
        validate_only: bool,
    ) -> Result<v1::ApplyResourceResponse, Status> {
        let asked = v1::ApplyResourceRequest {
            document: document.into(),
            expected_revision,
            validate_only,
            ..v1::ApplyResourceRequest::default()
        };
        let answer = self.resources(token).apply_resource(asked).await?;
        Ok(answer.into_inner())
    }

    /// A new token's value.
    async fn token(&self, name: &str, role: &str, team: &str) -> String {
        let asked = v1::CreateTokenRequest {
            name: name.into(),
            role: role.into(),
            team: team.into(),
            ..v1::CreateTokenRequest::default()
        };
        let answer = self.operator(ADMIN).create_token(asked).await.unwrap();
        answer.into_inner().token
    }

    /// Signs the audit log. An attempt fails if a background task appends a record first.
    pub(crate) async fn seal_audit_log(&self) {
        for _ in 0..10 {
            self.farm.read().await.unwrap();
            if audit::seal_audit_log(&self.farm, &self.signer).await {
                return;
            }
        }
        panic!("the audit log was never signed");
    }

    /// Ends the oldest open rollout as if its batches had succeeded.
    pub(crate) async fn conclude_rollout(&self) {
        let view = self.farm.read().await.unwrap();
        let conclude = Command::ConcludeRollout {
            rollout: *view.rollouts().keys().next().unwrap(),
            debt: Vec::new(),
            skipped: Vec::new(),
            generation: None,
        };
        self.lead(conclude).await;
    }

    /// Writes as the leader.
    pub(crate) async fn lead(&self, command: Command) -> CommandReply {
        let request = CommandRequest {
            principal: Principal::farm(),
            request_id: None,
            command,
        };
        self.farm.write(&request).await.unwrap().answer
    }

    /// Sets a secret of `payments`.
    pub(crate) async fn secret(&self, name: &str, value: &[u8]) {
        let asked = v1::SetSecretRequest {
            team: "payments".into(),
            name: name.into(),
            value: value.to_vec().into(),
            ..v1::SetSecretRequest::default()
        };
        self.resources(ADMIN).set_secret(asked).await.unwrap();
    }

    /// Lets the poller see a commit on `main`.
    pub(crate) async fn see(&self, commit: char) -> CommandReply {
        let commit = commit.to_string().repeat(40);
        let refs = [("main".to_owned(), commit)].into();
        let repository = "web".parse().unwrap();
        self.lead(Command::ObserveRefs {
            repository,
            refs,
            looked: RefLookup::default(),
            trace: None,
        })
        .await
    }

    pub(crate) fn runs(&self, token: &str) -> RunsClient<Authenticated> {
        RunsClient::with_interceptor(self.channel.clone(), Shown(token.into()))
    }

    pub(crate) fn resources(&self, token: &str) -> ResourcesClient<Authenticated> {
        ResourcesClient::with_interceptor(self.channel.clone(), Shown(token.into()))
    }

    pub(crate) fn operator(&self, token: &str) -> OperatorClient<Authenticated> {
        OperatorClient::with_interceptor(self.channel.clone(), Shown(token.into()))
    }

    fn worker_tokens(&self, token: &str) -> WorkerTokensClient<Authenticated> {
        WorkerTokensClient::with_interceptor(self.channel.clone(), Shown(token.to_owned()))
    }

    fn sign_in(&self, token: &str) -> SignInClient<Authenticated> {
        SignInClient::with_interceptor(self.channel.clone(), Shown(token.to_owned()))
    }

    fn images(&self, token: &str) -> ImagesClient<Authenticated> {
        ImagesClient::with_interceptor(self.channel.clone(), Shown(token.into()))
    }

    fn changes(&self, token: &str) -> ChangesClient<Authenticated> {
        ChangesClient::with_interceptor(self.channel.clone(), Shown(token.into()))
    }

    /// A stored tree that can be run.
    fn tree(&self, text: &str) -> String {
        let file = oast_artifacts::SourceFile {
            path: "oast.yaml".into(),
            source: oast_artifacts::FileSource::Bytes {
                bytes: text.as_bytes().to_vec(),
                executable: false,
            },
        };
        let tree = self.artifacts.put_files(vec![file]).unwrap().blob;
        self.artifacts.record_upload(tree, None).unwrap();
        tree.to_string()
    }

    /// Stops at once, as a process that is killed.
    fn kill(&mut self) {
        self.shutdown.cancel();
        self.handle.stop();
        if let Some(running) = self.running.take() {
            running.join();
        }
    }

    fn diagnosis(&self, token: &str) -> DiagnosisClient<Authenticated> {
        DiagnosisClient::with_interceptor(self.channel.clone(), Shown(token.into()))
    }

    fn insights(&self, token: &str) -> InsightsClient<Authenticated> {
        InsightsClient::with_interceptor(self.channel.clone(), Shown(token.into()))
    }

    pub(crate) fn fleets(&self, token: &str) -> FleetsClient<Authenticated> {
        FleetsClient::with_interceptor(self.channel.clone(), Shown(token.into()))
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.kill();
    }
}

pub(crate) const TEAM: &str =
    "apiVersion: oast/v1\nkind: Team\nname: payments\nspec: { description: pays }\n";
pub(crate) const REPOSITORY: &str = "apiVersion: oast/v1\nkind: Repository\nname: web\nspec: { team: payments, url: 'https://git.invalid/web.git', branches: [main, 'release/*'], webhookSecret: { secret: hook } }\n";
pub(crate) const FLEET: &str = "apiVersion: oast/v1\nkind: Fleet\nname: web-prod\nspec:\n  team: payments\n  provider: local\n  sets: [ { name: a, count: 3 } ]\n  listen: 127.0.0.1:8080\n  serve: { port: 80 }\n  health: { http: { port: 80 } }\n  channel: { image: web, channel: candidate }\n";

/// The code and the stable reason of a refusal.
fn refusal<T: std::fmt::Debug>(result: Result<T, Status>) -> (Code, String) {
    let status = result.expect_err("this must be refused");
    let details = status.get_error_details();
    let reason = details.error_info().map(|info| info.reason.clone());
    (status.code(), reason.unwrap_or_default())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_farm_is_initialized_once_and_only_with_the_bootstrap_secret() {
    let member = Member::bare().await;
    let who = v1::WhoAmIRequest {};
    assert_eq!(
        refusal(member.operator(ADMIN).who_am_i(who).await).0,
        Code::Unauthenticated
    );
    assert_eq!(
        refusal(member.init("guess").await),
        (Code::PermissionDenied, "BOOTSTRAP".into())
    );
    let admin = member.init(BOOTSTRAP).await.unwrap();
    assert_eq!(
        (admin.role.as_str(), admin.farm.as_str()),
        ("admin", "test")
    );
    // A repeat with the same values is the same farm, another name is not.
    member.init(BOOTSTRAP).await.unwrap();
    let asked = v1::InitFarmRequest {
        name: "other".into(),
        bootstrap: BOOTSTRAP.into(),
        admin_hash: auth::hash_token("x"),
        worker_hash: auth::hash_token("y"),
    };
    assert_eq!(
        refusal(member.operator("").init_farm(asked).await),
        (Code::FailedPrecondition, "WRONG_STATE".into())
    );
    let identity = member.operator(ADMIN).who_am_i(v1::WhoAmIRequest {}).await;
    assert_eq!(identity.unwrap().into_inner().name, "admin");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_is_limited_by_its_role_and_team_and_rejected_after_revocation() {
    let member = Member::start().await;
    member
        .apply("apiVersion: oast/v1\nkind: Team\nname: ads\nspec: {}\n")
        .await
        .unwrap();
    member.see('a').await;
    let viewer = member.token("vera", "viewer", "payments").await;
    let operator = member.token("olga", "operator", "payments").await;
    let foreign = member.token("fred", "operator", "ads").await;
    let submit = || v1::SubmitRunRequest {
        repository: "web".into(),
        branch: "main".into(),
        ..v1::SubmitRunRequest::default()
    };
    let denied = (Code::PermissionDenied, "DENIED".to_owned());
    let missing = (Code::NotFound, "NOT_FOUND".to_owned());
    assert_eq!(
        refusal(member.runs(&viewer).submit_run(submit()).await),
        denied
    );
    // What belongs to another team does not even exist.
    assert_eq!(
        refusal(member.runs(&foreign).submit_run(submit()).await),
        missing
    );
    assert_eq!(
        refusal(member.runs(WORKER).submit_run(submit()).await),
        missing
    );
    let run = member.runs(&operator).submit_run(submit()).await.unwrap();
    let run = run.into_inner().id;
    let asked = v1::GetRunRequest { run };
    assert!(member.runs(&viewer).get_run(asked.clone()).await.is_ok());
    assert_eq!(refusal(member.runs(&foreign).get_run(asked).await), missing);
    let list = v1::ListRunsRequest::default();
    let seen = member.runs(&foreign).list_runs(list).await.unwrap();
    assert!(seen.into_inner().runs.is_empty());
    let secret = v1::SetSecretRequest {
        team: "payments".into(),
        name: "hook".into(),
        value: b"x".to_vec().into(),
        ..v1::SetSecretRequest::default()
    };
    assert_eq!(
        refusal(member.resources(&operator).set_secret(secret).await),
        denied
    );
    assert!(!member.folder.path().join("secrets/payments/hook").exists());

    let revoke = v1::RevokeTokenRequest {
        name: "vera".into(),
        force: false,
    };
    member.operator(ADMIN).revoke_token(revoke).await.unwrap();
    let who = member
        .operator(&viewer)
        .who_am_i(v1::WhoAmIRequest {})
        .await;
    assert_eq!(refusal(who).0, Code::Unauthenticated);
}

/// One HTTP/1.1 request; the answer's status and its text, for pages with the head.
pub(crate) async fn http(
    member: &Member,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &str,
) -> (u16, String) {
    use std::fmt::Write as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    let mut head = format!("{method} {path} HTTP/1.1\r\nconnection: close\r\n");
    if !headers.iter().any(|(name, _)| *name == "host") {
        let _ = write!(head, "host: {}\r\n", member.address);
    }
    for (name, value) in headers {
        let _ = write!(head, "{name}: {value}\r\n");
    }
    let _ = write!(head, "content-length: {}\r\n\r\n{body}", body.len());
    let mut stream = tokio::net::TcpStream::connect(member.address)
        .await
        .unwrap();
    stream.write_all(head.as_bytes()).await.unwrap();
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).await.unwrap();
    let answer = String::from_utf8(answer).unwrap();
    let code = answer.split(' ').nth(1).unwrap().parse().unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    // Small plain answers are compared whole.
    let text = if method == "GET" {
        format!("{head}\n{body}")
    } else {
        body.to_owned()
    };
    (code, text)
}
