//! A leader for tests: speaks the worker's language over real connections and remembers
//! everything it was told. It decides nothing; the test says what is assigned and what ends.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use oast_model::bake::CachedLayer;
use oast_model::codec;
use oast_model::digest::Digest;
use oast_model::fleet::{FleetWatch, ObservedFleet};
use oast_model::ids::LeaseToken;
use oast_model::task::{AttemptOutcome, BakeLineage, TaskAssignment, TaskReport};
use oast_proto::worker::v1 as wire;
use oast_proto::worker::v1::from_worker::Message as Up;
use oast_proto::worker::v1::to_worker::Message as Down;
use oast_proto::worker::v1::workers_server::{Workers, WorkersServer};
use tokio::sync::{mpsc, watch};
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::{Request, Response, Status, Streaming};

pub const TOKEN: &str = "correct-horse-battery";
const PATIENCE: Duration = Duration::from_secs(300);

#[derive(Debug, Default)]
struct State {
    /// Where a follower sends workers; none on the leader.
    redirect: Option<SocketAddr>,
    term: u64,
    applied: u64,
    /// The newest session's way down.
    down: Option<mpsc::Sender<Result<wire::ToWorker, Status>>>,
    hellos: Vec<wire::Hello>,
    held: Vec<u64>,
    /// What the worker's present process was assigned and has not finished, by token.
    unfinished: BTreeMap<u64, wire::Assignment>,
    reports: Vec<(u64, u64, TaskReport)>,
    /// Every copy of a report that came, by number.
    copies: BTreeMap<u64, u32>,
    /// Reports are kept but not answered.
    silent: bool,
    layers: BTreeMap<String, CachedLayer>,
    /// Who makes a layer, as the test says.
    makers: BTreeMap<String, String>,
    /// The next responses to `GetLineage`.
    lineages: VecDeque<BakeLineage>,
    /// Questions about a layer that somebody makes.
    asked: u32,
    observations: Vec<(String, ObservedFleet)>,
}

impl State {
    /// Assigns again what was lost with an earlier session, as a real leader does. On a busy
    /// machine, a worker may give its session up at any moment.
    fn repeat_lost_assignments(&self, held: &[u64]) -> wire::ToWorker {
        let unfinished = self.unfinished.values();
        let lost = unfinished.filter(|assignment| !held.contains(&assignment.token));
        let message = Some(Down::Assignments(wire::Assignments {
            term: self.term,
            applied: self.applied,
            begin: lost.cloned().collect(),
            ended: Vec::new(),
        }));
        wire::ToWorker { message }
    }
}

/// A member. Clones are the same one.
#[derive(Clone, Debug)]
pub struct Leader {
    state: Arc<Mutex<State>>,
    changed: Arc<watch::Sender<u64>>,
    pub address: SocketAddr,
}

impl Leader {
    pub async fn start(redirect: Option<SocketAddr>, term: u64) -> Result<Leader> {
        let listener = tokio::net::TcpListener::bind(("127.0.0.1", 0)).await?;
        let leader = Leader {
            state: Arc::new(Mutex::new(State {
                redirect,
                term,
                ..State::default()
            })),
            changed: Arc::new(watch::Sender::new(0)),
            address: listener.local_addr()?,
        };
        let service = WorkersServer::new(leader.clone());
        // As a member does it: else each answer waits for what the worker says next.
        let incoming = TcpListenerStream::new(listener).map(|stream| {
            let stream = stream?;
            stream.set_nodelay(true)?;
            Ok::<_, std::io::Error>(stream)
        });
        tokio::spawn(
            tonic::transport::Server::builder()
                .add_service(service)
                .serve_with_incoming(incoming),
        );
        Ok(leader)
    }

    fn with<T>(&self, act: impl FnOnce(&mut State) -> T) -> T {
        let result = act(&mut self.state.lock().expect("no test panics with it"));
        self.changed.send_modify(|count| *count += 1);
        result
    }

    /// Waits until something is so.
    pub async fn until<T>(&self, what: &str, mut so: impl FnMut(&Self) -> Option<T>) -> Result<T> {
        let mut changed = self.changed.subscribe();
        let waiting = async {
            loop {
                changed.mark_unchanged();
                if let Some(value) = so(self) {
                    return value;
                }
                let _ = changed.changed().await;
            }
        };
        match tokio::time::timeout(PATIENCE, waiting).await {
            Ok(value) => Ok(value),
            Err(_) => bail!(
                "{what}: did not come in {} sessions; the worker holds {:?}; reports {:#?}",
                self.hellos().len(),
                self.held(),
                self.reports()
            ),
        }
    }

    pub fn hellos(&self) -> Vec<wire::Hello> {
        self.state.lock().expect("whole").hellos.clone()
    }

    pub fn held(&self) -> Vec<u64> {
        self.state.lock().expect("whole").held.clone()
    }

    pub fn reports(&self) -> Vec<(u64, u64, TaskReport)> {
        self.state.lock().expect("whole").reports.clone()
    }

    pub fn copies(&self) -> BTreeMap<u64, u32> {
        self.state.lock().expect("whole").copies.clone()
    }

    pub fn observations(&self) -> Vec<(String, ObservedFleet)> {
        self.state.lock().expect("whole").observations.clone()
    }

    /// Answers no report from now on, or all again.
    pub fn silent(&self, silent: bool) {
        self.with(|state| state.silent = silent);
    }

    /// Knows this layer for its key from now on.
    pub fn know(&self, layer: &CachedLayer) {
        self.with(|state| state.layers.insert(layer.key.to_string(), layer.clone()));
    }

    /// Answers the next requests for a lineage with these.
    pub fn tell_lineages(&self, lineages: impl IntoIterator<Item = BakeLineage>) {
        self.with(|state| state.lineages.extend(lineages));
    }

    /// Knows no layer of this key any more.
    pub fn forget(&self, key: Digest) {
        self.with(|state| state.layers.remove(&key.to_string()));
    }

    /// Says from now on that this worker makes the layer; none: nobody.
    pub fn taken(&self, key: Digest, by: Option<&str>) {
        self.with(|state| match by {
            Some(by) => state.makers.insert(key.to_string(), by.to_owned()),
            None => state.makers.remove(&key.to_string()),
        });
    }

    /// How often somebody was told to wait.
    pub fn asked(&self) -> u32 {
        self.state.lock().expect("whole").asked
    }

    /// Ends the session as a dying leader would.
    pub fn hang_up(&self) {
        self.with(|state| state.down = None);
    }

    async fn say(&self, message: Down) -> Result<()> {
        let down = self.until("a session", |leader| {
            let mut state = leader.state.lock().expect("whole");
            let down = state.down.clone()?;
            if let Down::Assignments(assignments) = &message {
                let begun = assignments.begin.iter().map(|one| (one.token, one.clone()));
                state.unfinished.extend(begun);
                let unfinished = &mut state.unfinished;
                unfinished.retain(|token, _| !assignments.ended.contains(token));
            }
            Some(down)
        });
        let down = down.await?;
        let is_repeated = matches!(&message, Down::Assignments(said) if !said.begin.is_empty());
        let message = wire::ToWorker {
            message: Some(message),
        };
        let sent = down.send(Ok(message)).await;
        ensure!(sent.is_ok() || is_repeated, "the session has ended");
        Ok(())
    }

    pub async fn assign(&self, assignment: &TaskAssignment) -> Result<()> {
        let begin = wire::Assignment {
            token: assignment.token.as_u64(),
            spec: codec::encode(assignment).into(),
        };
        self.assignments(vec![begin], Vec::new(), None).await
    }

    pub async fn end(&self, token: LeaseToken, at: Option<(u64, u64)>) -> Result<()> {
        self.assignments(Vec::new(), vec![token.as_u64()], at).await
    }

    async fn assignments(
        &self,
        begin: Vec<wire::Assignment>,
        ended: Vec<u64>,
        at: Option<(u64, u64)>,
    ) -> Result<()> {
        let (term, applied) = self.with(|state| {
            state.applied += 1;
            at.unwrap_or((state.term, state.applied))
        });
        self.say(Down::Assignments(wire::Assignments {
            term,
            applied,
            begin,
            ended,
        }))
        .await
    }

    pub async fn observe(&self, fleet: &str, spec: &FleetWatch) -> Result<()> {
        let fleet = wire::ObserveFleet {
            fleet: fleet.to_owned(),
            spec: codec::encode(spec).into(),
        };
        let fleets = vec![fleet];
        self.say(Down::Observe(wire::Observe { fleets })).await
    }

    /// Waits for the end of an attempt.
    pub async fn outcome(&self, token: LeaseToken) -> Result<AttemptOutcome> {
        self.until(&format!("the end of {token}"), |leader| {
            leader.reports().into_iter().find_map(|(_, of, report)| {
                match (of == token.as_u64(), report) {
                    (true, TaskReport::Finished(outcome)) => Some(outcome),
                    _ => None,
                }
            })
        })
        .await
    }

    fn take(&self, message: Up) -> Option<Down> {
        self.with(|state| match message {
            Up::Heartbeat(beat) => {
                state.held = beat.held;
                Some(Down::Alive(wire::Alive {
                    number: beat.number,
                    ..wire::Alive::default()
                }))
            }
            Up::Report(report) => {
                let copies = state.copies.entry(report.number).or_default();
                *copies += 1;
                if *copies == 1 {
                    let body: TaskReport = codec::decode(&report.body).expect("a report");
                    if let TaskReport::StepFinished { layer, .. } = &body {
                        // As the ledger: the first layer of a key stays.
                        let known = state.layers.entry(layer.key.to_string());
                        known.or_insert_with(|| layer.clone());
                    }
                    if let TaskReport::Finished(_) = &body {
                        state.unfinished.remove(&report.token);
                    }
                    state.reports.push((report.number, report.token, body));
                }
                (!state.silent).then(|| {
                    Down::Ack(wire::Ack {
                        number: report.number,
                        seq: 1000 + report.number,
                        refused: String::new(),
                    })
                })
            }
            Up::Observation(observation) => {
                let body = codec::decode(&observation.body).expect("an observation");
                state.observations.push((observation.fleet, body));
                None
            }
            Up::Hello(_) => None,
        })
    }
}

impl Workers for Leader {
    type SessionStream = ReceiverStream<Result<wire::ToWorker, Status>>;

    async fn session(
        &self,
        request: Request<Streaming<wire::FromWorker>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let bearer = request.metadata().get("authorization");
        if bearer.and_then(|value| value.to_str().ok()) != Some(&format!("Bearer {TOKEN}")) {
            return Err(Status::unauthenticated("who are you?"));
        }
        let mut up = request.into_inner();
        let (down, stream) = mpsc::channel(64);
        let Some(Up::Hello(hello)) = up.message().await?.and_then(|first| first.message) else {
            return Err(Status::invalid_argument("no hello"));
        };
        let (redirect, term, applied) =
            self.with(|state| (state.redirect, state.term, state.applied));
        let say = async |message| {
            let message = wire::ToWorker {
                message: Some(message),
            };
            let _ = down.send(Ok(message)).await;
        };
        if let Some(leader) = redirect {
            say(Down::Redirect(wire::Redirect {
                leader: leader.to_string(),
            }))
            .await;
            return Ok(Response::new(ReceiverStream::new(stream)));
        }
        say(Down::Welcome(wire::Welcome {
            term,
            applied,
            heartbeat_ms: 50,
            lease_ttl_ms: 2000,
            leave_folder: false,
        }))
        .await;
        say(Down::Assignments(wire::Assignments {
            term,
            applied,
            begin: Vec::new(),
            ended: Vec::new(),
        }))
        .await;
        // Only now may the test speak: whatever it says comes after the welcome.
        self.with(|state| {
            // Numbers count within an incarnation.
            if state.hellos.last().map(|last| last.incarnation) != Some(hello.incarnation) {
                state.copies.clear();
                state.unfinished.clear();
            }
            let repeated = down.try_send(Ok(state.repeat_lost_assignments(&hello.held)));
            repeated.expect("a new session has room");
            state.hellos.push(hello);
            state.down = Some(down.clone());
        });
        let weak = down.downgrade();
        drop(down);
        let leader = self.clone();
        tokio::spawn(async move {
            while let Ok(Some(message)) = up.message().await {
                let Some(message) = message.message else {
                    continue;
                };
                let answer = leader.take(message);
                // Gone when the test hung up.
                let Some(down) = weak.upgrade() else { return };
                if let Some(answer) = answer {
                    let message = wire::ToWorker {
                        message: Some(answer),
                    };
                    let _ = down.send(Ok(message)).await;
                }
            }
            // The worker is gone; the next sender waits for its successor.
            if let Some(gone) = weak.upgrade() {
                leader.with(|state| {
                    if state
                        .down
                        .as_ref()
                        .is_some_and(|down| down.same_channel(&gone))
                    {
                        state.down = None;
                    }
                });
            }
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    async fn find_layers(
        &self,
        request: Request<wire::FindLayersRequest>,
    ) -> Result<Response<wire::FindLayersResponse>, Status> {
        let keys = request.into_inner().keys;
        let layers = self.with(|state| {
            let known = keys.iter().filter_map(|key| state.layers.get(key));
            known.map(|layer| codec::encode(layer).into()).collect()
        });
        Ok(Response::new(wire::FindLayersResponse { layers }))
    }

    async fn get_lineage(
        &self,
        _request: Request<wire::GetLineageRequest>,
    ) -> Result<Response<wire::GetLineageResponse>, Status> {
        let lineage = self.with(|state| state.lineages.pop_front());
        let lineage = lineage.map(|lineage| codec::encode(&lineage).into());
        Ok(Response::new(wire::GetLineageResponse {
            lineage: lineage.unwrap_or_default(),
        }))
    }

    type ShellStream = ReceiverStream<Result<wire::ShellToWorker, Status>>;

    async fn shell(
        &self,
        _: Request<Streaming<wire::ShellFromWorker>>,
    ) -> Result<Response<Self::ShellStream>, Status> {
        Err(Status::unimplemented("this leader asks for no shells"))
    }

    async fn check_metrics_token(
        &self,
        _request: Request<wire::CheckMetricsTokenRequest>,
    ) -> Result<Response<wire::CheckMetricsTokenResponse>, Status> {
        Err(Status::unimplemented("this leader has no users"))
    }

    async fn issue_ticket(
        &self,
        _request: Request<wire::IssueTicketRequest>,
    ) -> Result<Response<wire::IssueTicketResponse>, Status> {
        Err(Status::unimplemented("this leader's images have no daemon"))
    }

    async fn reserve_call(
        &self,
        _request: Request<wire::ReserveCallRequest>,
    ) -> Result<Response<wire::ReserveCallResponse>, Status> {
        Err(Status::unimplemented(
            "this leader's workers reach no cloud",
        ))
    }

    async fn claim_layer(
        &self,
        request: Request<wire::ClaimLayerRequest>,
    ) -> Result<Response<wire::ClaimLayerResponse>, Status> {
        let key = request.into_inner().key;
        let answer = self.with(|state| {
            let layer = state.layers.get(&key);
            let layer = layer.map(|layer| codec::encode(layer).into());
            let maker = state.makers.get(&key).filter(|_| layer.is_none()).cloned();
            state.asked += u32::from(maker.is_some());
            wire::ClaimLayerResponse {
                layer: layer.unwrap_or_default(),
                maker: maker.unwrap_or_default(),
            }
        });
        Ok(Response::new(answer))
    }
}
