//! The leader's side of worker sessions: one stream per worker.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use oast_daemon::build_info::BuildInfo;
use oast_daemon::clock::with_timeout;
use oast_daemon::task::TaskPolicy;
use oast_daemon::telemetry::error_chain;
use oast_ledger::schedule::{SchedulableWorker, review_failure};
use oast_ledger::state::{CacheView, Command, Lease, Ledger};
use oast_model::bake::BakedImage;
use oast_model::budget::{CallerRank, LimitFeedback, PermitDecision, RateLimit};
use oast_model::codec::Packed as _;
use oast_model::feature::WorkerFeatures;
use oast_model::fleet::ObservedFleet;
use oast_model::ids::{LeaseToken, Seq};
use oast_model::names::{FleetName, WorkerName};
use oast_model::site::{check_labels, label_in};
use oast_model::task::{AttemptOutcome, WorkOutput};
use oast_proto::worker::LOOKUP_KEYS_MAX;
use oast_proto::worker::v1 as wire;
use oast_proto::worker::v1::from_worker::Message as From;
use oast_proto::worker::v1::to_worker::Message as To;
use oast_proto::worker::v1::workers_server::Workers;
use oast_tls::CertificateName;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt};
use tonic::{Response, Status, Streaming};
use tracing::{info, warn};

use super::LeaderService;
use super::permits::duration_to_ms;
use super::reconciler::WorkerHeartbeat;
use super::reports::{DecodedReport, SessionReports};
use super::term_state::{ConnectedWorker, SessionId};
use crate::ledger_client::TooNew;
use crate::{peer_auth, provenance};

/// Messages that may wait for a slow worker before its session is ended.
const OUTBOX: usize = 256;
/// Timeout for a worker's hello message.
const HELLO_DEADLINE: Duration = Duration::from_secs(10);
/// Maximum slots that a worker may offer.
const SLOTS_MAX: u32 = 1024;

pub(super) type SessionOutbox = mpsc::Sender<Result<wire::ToWorker, Status>>;

/// The service, on every member.
#[derive(Clone, Debug)]
pub struct WorkerService {
    leader: Arc<LeaderService>,
}

impl WorkerService {
    /// Serves sessions for `leader`.
    pub fn new(leader: Arc<LeaderService>) -> WorkerService {
        WorkerService { leader }
    }
}

impl Workers for WorkerService {
    type SessionStream = Pin<Box<dyn Stream<Item = Result<wire::ToWorker, Status>> + Send>>;

    async fn session(
        &self,
        request: tonic::Request<Streaming<wire::FromWorker>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let certificate_name = peer_auth::identify_worker(&self.leader.farm, &request)?;
        let (to, outbox) = mpsc::channel(OUTBOX);
        let leader = Arc::clone(&self.leader);
        let incoming = request.into_inner();
        self.leader
            .tasks
            .spawn("worker-session", TaskPolicy::BACKGROUND, async move {
                if let Err(status) = leader.serve_session(certificate_name, incoming, &to).await {
                    // Ignore errors: the worker either receives the status or has disconnected.
                    let _ = to.send(Err(status)).await;
                }
            });
        Ok(Response::new(Box::pin(ReceiverStream::new(outbox))))
    }

    async fn find_layers(
        &self,
        request: tonic::Request<wire::FindLayersRequest>,
    ) -> Result<Response<wire::FindLayersResponse>, Status> {
        let certificate_name = peer_auth::identify_worker(&self.leader.farm, &request)?;
        let wire::FindLayersRequest {
            keys,
            token,
            first_step,
        } = request.into_inner();
        if keys.len() > LOOKUP_KEYS_MAX {
            return Err(Status::invalid_argument(format!(
                "at most {LOOKUP_KEYS_MAX} keys are allowed at once"
            )));
        }
        let view = self
            .leader
            .farm
            .read()
            .await
            .map_err(|e| Status::unavailable(e.to_string()))?;
        let cache = cache_of(&view, Seq::from_u64(token), certificate_name.as_ref());
        let layers = (first_step as usize..)
            .zip(&keys)
            .filter_map(|(step, key)| cache.get(step, &key.parse().ok()?))
            .map(|layer| layer.pack().into())
            .collect();
        Ok(Response::new(wire::FindLayersResponse { layers }))
    }

    async fn get_lineage(
        &self,
        request: tonic::Request<wire::GetLineageRequest>,
    ) -> Result<Response<wire::GetLineageResponse>, Status> {
        let certificate_name = peer_auth::identify_worker(&self.leader.farm, &request)?;
        let view = self.leader.farm.read().await;
        let view = view.map_err(|err| Status::unavailable(err.to_string()))?;
        let token = Seq::from_u64(request.get_ref().token);
        let lease = own_lease(&view, token, certificate_name.as_ref());
        let lineage = lease.and_then(|lease| view.lineage_under(lease));
        let lineage = lineage.map(|lineage| lineage.pack()).unwrap_or_default();
        Ok(Response::new(wire::GetLineageResponse {
            lineage: lineage.into(),
        }))
    }

    async fn issue_ticket(
        &self,
        request: tonic::Request<wire::IssueTicketRequest>,
    ) -> Result<Response<wire::IssueTicketResponse>, Status> {
        let certificate_name = peer_auth::identify_worker(&self.leader.farm, &request)?;
        let issued = self
            .leader
            .issue_ticket(certificate_name.as_ref(), request.get_ref());
        issued.await.map(Response::new)
    }

    async fn check_metrics_token(
        &self,
        request: tonic::Request<wire::CheckMetricsTokenRequest>,
    ) -> Result<Response<wire::CheckMetricsTokenResponse>, Status> {
        let farm = &self.leader.farm;
        peer_auth::identify_worker(farm, &request)?;
        let (hash, now) = (&request.get_ref().hash, farm.clock().wall());
        let allowed = peer_auth::may_read_metrics(&farm.view(), hash, now);
        Ok(Response::new(wire::CheckMetricsTokenResponse { allowed }))
    }

    async fn reserve_call(
        &self,
        request: tonic::Request<wire::ReserveCallRequest>,
    ) -> Result<Response<wire::ReserveCallResponse>, Status> {
        peer_auth::identify_worker(&self.leader.farm, &request)?;
        let params = request.into_inner();
        let unreadable = |_| Status::invalid_argument("a rate limit is malformed");
        let limits = params.limits.iter().map(|limit| RateLimit::unpack(limit));
        let limits: Vec<RateLimit> = limits.collect::<Result<_, _>>().map_err(unreadable)?;
        let feedback = params
            .heard
            .iter()
            .map(|feedback| LimitFeedback::unpack(feedback));
        let feedback: Vec<LimitFeedback> =
            feedback.collect::<Result<_, _>>().map_err(unreadable)?;
        let term = self.leader.farm.leading();
        let term = term.ok_or_else(|| Status::unavailable("this member is not the leader"))?;
        let now = self.leader.clock.monotonic();
        let rank = match (params.first, params.called) {
            (true, _) => CallerRank::First,
            (false, true) => CallerRank::Called,
            (false, false) => CallerRank::New,
        };
        let turn = {
            let mut calls = self.leader.calls();
            let budget = calls.of_term(term, now);
            feedback
                .iter()
                .for_each(|feedback| budget.apply_feedback(feedback, duration_to_ms(now)));
            budget.request_permit(&limits, rank, duration_to_ms(now), params.within_ms)
        };
        let (reserved, again, wait_ms) = match turn {
            Ok(PermitDecision::Send(wait)) => (true, false, wait),
            Ok(PermitDecision::Again(wait)) => (false, true, wait),
            Err(late) => (false, false, late),
        };
        Ok(Response::new(wire::ReserveCallResponse {
            reserved,
            wait_ms,
            again,
        }))
    }

    type ShellStream = Pin<Box<dyn Stream<Item = Result<wire::ShellToWorker, Status>> + Send>>;

    async fn shell(
        &self,
        request: tonic::Request<Streaming<wire::ShellFromWorker>>,
    ) -> Result<Response<Self::ShellStream>, Status> {
        let certificate_name = peer_auth::identify_worker(&self.leader.farm, &request)?;
        let hears = self
            .leader
            .take_shell(certificate_name.as_ref(), request.into_inner());
        Ok(Response::new(Box::pin(ReceiverStream::new(hears.await?))))
    }

    async fn claim_layer(
        &self,
        request: tonic::Request<wire::ClaimLayerRequest>,
    ) -> Result<Response<wire::ClaimLayerResponse>, Status> {
        let certificate_name = peer_auth::identify_worker(&self.leader.farm, &request)?;
        let params = request.into_inner();
        let key = params.key.parse();
        let key = key.map_err(|_| Status::invalid_argument("the key is not a valid digest"))?;
        let step = u16::try_from(params.step);
        let step = step.map_err(|_| Status::invalid_argument("there is no such step"))?;
        let view = self.leader.farm.read().await;
        let view = view.map_err(|err| Status::unavailable(err.to_string()))?;
        let token = Seq::from_u64(params.token);
        let cache = cache_of(&view, token, certificate_name.as_ref());
        if let Some(layer) = cache.get(usize::from(step), &key) {
            return Ok(Response::new(wire::ClaimLayerResponse {
                layer: layer.pack().into(),
                maker: String::new(),
            }));
        }
        // Bakes that cannot reuse each other's layer do not wait for each other.
        let index = cache.index(usize::from(step), &key);
        let maker = self.leader.claims().claim(&view, index, token, step);
        Ok(Response::new(wire::ClaimLayerResponse {
            layer: Vec::new().into(),
            maker: maker.map(|worker| worker.to_string()).unwrap_or_default(),
        }))
    }
}

/// The layers that a lease may reuse, if this worker holds it.
fn cache_of<'v>(
    view: &'v Ledger,
    token: LeaseToken,
    certificate_name: Option<&CertificateName>,
) -> CacheView<'v> {
    view.cache_view(own_lease(view, token, certificate_name))
}

/// A live lease, if this worker holds it.
fn own_lease<'v>(
    view: &'v Ledger,
    token: LeaseToken,
    certificate_name: Option<&CertificateName>,
) -> Option<&'v Lease> {
    let is_own = |lease: &&Lease| {
        certificate_name
            .is_none_or(|certificate_name| certificate_name.name() == lease.worker.as_str())
    };
    view.leases().get(&token).filter(is_own)
}

impl LeaderService {
    async fn serve_session(
        self: &Arc<Self>,
        certificate_name: Option<CertificateName>,
        mut incoming: Streaming<wire::FromWorker>,
        to: &SessionOutbox,
    ) -> Result<(), Status> {
        let Some(term) = self.farm.leading() else {
            let leader = self.farm.leader_address().unwrap_or_default();
            return send_message(to, To::Redirect(wire::Redirect { leader })).await;
        };
        let hello = match with_timeout(&*self.clock, HELLO_DEADLINE, incoming.next()).await {
            Ok(Some(Ok(wire::FromWorker {
                message: Some(From::Hello(hello)),
            }))) => hello,
            Ok(Some(Err(status))) => return Err(status),
            Ok(None) => return Ok(()),
            _ => return Err(Status::invalid_argument("a session must begin with Hello")),
        };
        let worker = WorkerName::new(hello.name.clone())
            .map_err(|err| Status::invalid_argument(err.to_string()))?;
        if let Some(certificate_name) = certificate_name
            && certificate_name.name() != worker.as_str()
        {
            let message = format!(
                "this connection presents the certificate of {}, but the worker's name is `{worker}`: each worker needs its own certificate",
                certificate_name.short()
            );
            return Err(Status::permission_denied(message));
        }
        if let Some(why) = self.farm.view().why_removed(worker.as_str()) {
            return Err(Status::permission_denied(why));
        }
        // The ledger stores them.
        let labels = hello.capabilities.iter().filter_map(|one| label_in(one));
        check_labels(labels).map_err(Status::invalid_argument)?;
        let incarnation = hello.incarnation;
        // Commit the incarnation before granting it anything. This ends its predecessor's leases.
        let command = Command::BeginIncarnation {
            worker: worker.clone(),
            incarnation,
        };
        self.farm
            .write_as_leader(command)
            .await
            .map_err(|err| Status::unavailable(err.to_string()))?;
        let store_use = hello.store_use();
        let id = self.admit(term, hello, worker.clone(), to)?;
        self.store_uses().insert(id, store_use);
        info!(worker_id = %worker, incarnation, "Worker connected.");
        self.wake.notify_one();
        let result = self.listen(id, &worker, incoming, to).await;
        self.reconciler().disconnect(id);
        self.outboxes().remove(&id);
        self.store_uses().remove(&id);
        self.wake.notify_one();
        info!(worker_id = %worker, incarnation, "Worker session ended.");
        result
    }

    fn admit(
        self: &Arc<Self>,
        term: u64,
        hello: wire::Hello,
        worker: WorkerName,
        to: &SessionOutbox,
    ) -> Result<SessionId, Status> {
        let capabilities = hello.capabilities.into_iter().collect();
        let session = SchedulableWorker {
            worker,
            incarnation: hello.incarnation,
            region: hello.region,
            arch: hello.arch,
            features: WorkerFeatures::from_hello(&hello.features, &capabilities),
            capabilities,
            providers: hello.providers.into_iter().collect(),
            slots: hello.slots.min(SLOTS_MAX),
            cached: BTreeSet::new(),
            cordoned: false,
        };
        let connected = ConnectedWorker {
            session,
            build: BuildInfo {
                version: hello.version,
                commit: hello.commit,
            },
            connected_at: self.clock.wall(),
            told: hello.held.into_iter().map(Seq::from_u64).collect(),
            over: BTreeMap::new(),
            watching: Vec::new(),
            leaving: false,
        };
        let now = self.clock.monotonic();
        let mut reconciler = self.reconciler();
        let admitted = reconciler.admit(term, self.farm.leading(), connected, now);
        if let Some(id) = admitted {
            let welcome = wire::Welcome {
                term,
                applied: self.farm.view().seq().as_u64(),
                heartbeat_ms: saturating_millis(self.options.heartbeat),
                lease_ttl_ms: saturating_millis(self.options.lease_ttl),
                leave_folder: self.farm.is_folder_closed(),
            };
            // Do this under the reconciler's lock, so that no turn finds the session without its
            // outbox, and a turn's messages follow the welcome and are not older than it. The queue
            // is empty, so there is room.
            let _ = to.try_send(Ok(wire::ToWorker {
                message: Some(To::Welcome(welcome)),
            }));
            self.outboxes().insert(id, to.clone());
        }
        self.perform(reconciler.take_actions());
        admitted.ok_or_else(|| {
            Status::unavailable(
                "the leader changed, or is ending one of this worker's leases: reconnect",
            )
        })
    }

    async fn listen(
        self: &Arc<Self>,
        id: SessionId,
        worker: &WorkerName,
        mut incoming: Streaming<wire::FromWorker>,
        to: &SessionOutbox,
    ) -> Result<(), Status> {
        let mut reports = SessionReports::of(worker, self.meters.clone());
        let mut open = true;
        while open || reports.pending() {
            reports.propose(self.farm.handle());
            let message = tokio::select! {
                // Biased: acknowledgements free up the queue, and their number is finite.
                biased;
                acks = reports.wait_for_acks(), if reports.has_in_flight() => {
                    for ack in acks? {
                        send_message(to, To::Ack(ack)).await?;
                    }
                    self.wake.notify_one();
                    continue;
                }
                message = incoming.next(), if open && reports.has_room() => message,
            };
            let Some(message) = message else {
                open = false;
                continue;
            };
            let Some(message) = message?.message else {
                continue;
            };
            if let Some(why) = self.farm.view().why_removed(worker.as_str()) {
                return Err(Status::permission_denied(why));
            }
            if !self.reconciler().record_alive(id, self.clock.monotonic()) {
                return Err(Status::unavailable(
                    "this session was replaced or the leader changed",
                ));
            }
            match message {
                From::Hello(_) => {
                    return Err(Status::invalid_argument("Hello must be sent only once"));
                }
                From::Heartbeat(beat) => {
                    self.store_uses().insert(id, beat.store_use());
                    let cached = beat
                        .cached_layers
                        .iter()
                        .filter_map(|key| key.parse().ok())
                        .collect();
                    let worker_update = WorkerHeartbeat {
                        cached,
                        held: beat.held.into_iter().map(Seq::from_u64).collect(),
                        obeyed: beat.obeyed,
                        leaving: beat.leaving,
                    };
                    if self.reconciler().apply_heartbeat(id, worker_update) {
                        self.wake.notify_one();
                    }
                    self.reply_to_heartbeat(id, beat.number);
                }
                From::Report(report) => {
                    let mut worker_update = DecodedReport::read(&report)?;
                    worker_update.set_builder(worker);
                    self.check_possession(worker, &mut worker_update, &report.proof)
                        .await;
                    if let Some(outcome) = worker_update.failure() {
                        let view = self.farm.view();
                        let sessions = self.reconciler().term_state().schedule_sessions();
                        let reviewed =
                            review_failure(&view, worker_update.token(), outcome, &sessions);
                        worker_update.replace_outcome(reviewed);
                    }
                    if let Err(TooNew { needed, present }) =
                        self.farm.check_cluster_version(worker_update.since())
                    {
                        let reason = format!(
                            "its pipeline requires cluster version {needed}, but the farm is at \
                             {present}: upgrade every member, or remove the new keys"
                        );
                        let details = Vec::new();
                        worker_update.replace_outcome(AttemptOutcome::Failed {
                            reason,
                            details,
                            no_file: false,
                            commit: None,
                        });
                    }
                    if let Some(image) = worker_update.image().cloned() {
                        // The provenance is built from the ledger's layer records, so all of them
                        // must be committed first.
                        while !reports.idle() {
                            reports.propose(self.farm.handle());
                            for ack in reports.wait_for_acks().await? {
                                send_message(to, To::Ack(ack)).await?;
                            }
                        }
                        worker_update.replace_outcome(
                            self.sign_provenance(worker, worker_update.token(), image)
                                .await,
                        );
                    }
                    reports.push(worker_update);
                }
                From::Observation(observation) => self.note_observation(id, worker, observation),
            }
        }
        Ok(())
    }

    /// Adds signed provenance to a bake's result. A signing failure is an infrastructure error, so
    /// the task is retried.
    async fn sign_provenance(
        &self,
        worker: &WorkerName,
        token: LeaseToken,
        mut image: BakedImage,
    ) -> AttemptOutcome {
        image.provenance = None;
        if self.farm.check_cluster_version(provenance::SINCE).is_err() {
            // A member of the previous version would drop this field, and its state would diverge.
            image.bills = None;
            return AttemptOutcome::Succeeded(Box::new(WorkOutput::Baked(image)));
        }
        let case = provenance::bake_facts(&self.farm.view(), token, worker, &image);
        // None means that the lease has ended, and the ledger will reject the report.
        if let Some(case) = case {
            let (provenance_signer, baked) = (self.provenance_signer.clone(), image.clone());
            let signing = self.farm.store().run(&self.tasks, "vouch", move || {
                provenance_signer.sign_provenance(case, &baked)
            });
            let signed = match signing.await {
                Ok(Ok(address)) => Ok(address),
                Ok(Err(err)) => Err(error_chain(&err).to_string()),
                Err(lost) => Err(error_chain(&lost).to_string()),
            };
            match signed {
                Ok(address) => image.provenance = Some(address),
                Err(why) => {
                    let reason = format!("cannot sign the image's provenance: {why}");
                    warn!(
                        worker_id = %worker, lease_token = %token, reason,
                        "Failed to sign an image."
                    );
                    return AttemptOutcome::errored(reason);
                }
            }
        }
        AttemptOutcome::Succeeded(Box::new(WorkOutput::Baked(image)))
    }

    fn note_observation(&self, id: SessionId, worker: &WorkerName, message: wire::Observation) {
        let (Ok(fleet), Ok(observation)) = (
            FleetName::new(message.fleet),
            ObservedFleet::unpack(&message.body),
        ) else {
            warn!("Failed to read a worker's observation.");
            return;
        };
        let view = self.farm.view();
        let fleet_record = view.fleets().get(&fleet);
        if !fleet_record
            .is_some_and(|fleet_record| view.works_for(worker.as_str(), &fleet_record.spec.team))
        {
            return;
        }
        let mut reconciler = self.reconciler();
        let last = reconciler.term_state().observation(&fleet);
        let needs_plan = !last.is_some_and(|last| last.differs_only_in_figures(&observation));
        reconciler.observe(id, fleet, observation);
        if needs_plan {
            self.wake.notify_one();
        }
    }
}

async fn send_message(to: &SessionOutbox, message: To) -> Result<(), Status> {
    to.send(Ok(wire::ToWorker {
        message: Some(message),
    }))
    .await
    .map_err(|_| Status::cancelled("the worker disconnected"))
}

fn saturating_millis(duration: Duration) -> u32 {
    u32::try_from(duration.as_millis()).unwrap_or(u32::MAX)
}
