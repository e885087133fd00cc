//! A member's end of the workers' streams, mirroring `leader/sessions.rs`. Hello is recorded in the
//! log before anything is granted. Messages are then handled in order, and a report blocks later
//! messages until it has its result.

use std::collections::{BTreeMap, BTreeSet};

use oast_coordinator::leader::reconciler::WorkerHeartbeat;
use oast_coordinator::leader::term_state::ConnectedWorker;
use oast_daemon::build_info::BuildInfo;
use oast_ledger::schedule::SchedulableWorker;
use oast_ledger::state::{AppliedCommand, Command, CommandRejection, CommandRequest};
use oast_model::codec;
use oast_model::feature::WorkerFeatures;
use oast_model::ids::LeaseToken;
use oast_model::principal::Principal;
use oast_model::task::TaskReport;
use oast_proto::worker::v1 as wire;
use oast_replication::consensus::machine::StateMachine as _;
use oast_replication::consensus::replica::{AppliedProposal, ProposeError};

use crate::bugs::{Bug, planted};
use crate::machine::SimMachine;
use crate::member::{Node, Reception, Waiter};
use crate::recipe::REGIONS;
use crate::stream::{Down, StreamId, Up};
use crate::world::World;
use crate::world::drive::Proposals;

impl World {
    /// Handles a message from a worker.
    pub fn on_worker_message(
        &mut self,
        id: u64,
        node: &mut Node,
        stream: StreamId,
        up: Up,
        proposals: &mut Proposals,
    ) {
        if let Up::Hello { .. } = up {
            self.on_hello(id, node, stream, up, proposals);
            return;
        }
        let Some(reception) = node.receptions.get_mut(&stream) else {
            return;
        };
        reception.queue.push_back(up);
        self.process_worker_messages(id, node, stream, proposals);
    }

    fn on_hello(
        &mut self,
        id: u64,
        node: &mut Node,
        stream: StreamId,
        up: Up,
        proposals: &mut Proposals,
    ) {
        let Some(term) = node.leading else {
            let leader = node.replica.leader().filter(|leader| *leader != id);
            self.send_down(stream, Down::Redirect(leader));
            self.close_down(stream);
            return;
        };
        let Up::Hello {
            name, incarnation, ..
        } = &up
        else {
            return;
        };
        let request = CommandRequest {
            principal: Principal::farm(),
            request_id: None,
            command: Command::BeginIncarnation {
                worker: name.clone(),
                incarnation: *incarnation,
            },
        };
        node.receptions.insert(
            stream,
            Reception {
                waits: true,
                hello: Some(up),
                ..Reception::default()
            },
        );
        let ticket = node.ticket(Waiter::Hello(stream, term));
        proposals.push((ticket, SimMachine::encode(&request)));
    }

    /// Handles the result of recording the worker's start in the log.
    pub fn admit(&mut self, id: u64, node: &mut Node, stream: StreamId, term: u64, recorded: bool) {
        let hello = node
            .receptions
            .get_mut(&stream)
            .and_then(|reception| reception.hello.take());
        let Some(Up::Hello {
            name,
            incarnation,
            slots,
            provider,
            held,
        }) = hello
        else {
            return;
        };
        let kinds = ["source", "bake", "test", "publish", "batch"];
        let kinds = kinds
            .into_iter()
            .filter(|kind| provider || *kind != "batch");
        let worker = self.streams.get(&stream).map_or(0, |stream| stream.worker);
        let cloud = if self.plan.is_on_azure() {
            "azure"
        } else {
            "local"
        };
        let session = SchedulableWorker {
            worker: name,
            incarnation,
            // Every region that a run may publish in has a worker.
            region: format!(
                "region-{}",
                (worker + usize::from(planted(Bug::FalseRegion))) % REGIONS
            ),
            arch: "amd64".to_owned(),
            capabilities: kinds.map(str::to_owned).collect(),
            features: WorkerFeatures::CURRENT,
            providers: provider.then(|| cloud.to_owned()).into_iter().collect(),
            slots,
            cached: BTreeSet::new(),
            cordoned: false,
        };
        let now = self.now;
        let member = self.member(id);
        let (now, wall) = (member.monotonic(now), member.wall(now));
        let connected = ConnectedWorker {
            session,
            build: BuildInfo::default(),
            connected_at: wall,
            told: held.into_iter().collect(),
            over: BTreeMap::new(),
            watching: Vec::new(),
            leaving: false,
        };
        let admitted = match recorded {
            true => node.reconciler.admit(term, node.leading, connected, now),
            false => None,
        };
        self.perform(node);
        let Some(session) = admitted else {
            node.receptions.remove(&stream);
            self.close_down(stream);
            return;
        };
        node.streams.insert(session, stream);
        if let Some(reception) = node.receptions.get_mut(&stream) {
            reception.session = Some(session);
            reception.waits = false;
        }
        let welcome = Down::Welcome {
            term,
            applied: node.view.seq().as_u64(),
            ttl: self.plan.lease_ttl,
            heartbeat: self.plan.heartbeat,
        };
        self.send_down(stream, welcome);
        node.look = true;
        self.resume_worker_messages(id, node, stream);
    }

    /// Resumes handling queued messages. A report is proposed in the next turn.
    fn resume_worker_messages(&mut self, id: u64, node: &mut Node, stream: StreamId) {
        let mut proposals = Proposals::new();
        self.process_worker_messages(id, node, stream, &mut proposals);
        node.late_proposals.append(&mut proposals);
        if !node.late_proposals.is_empty() {
            node.inbox.push(crate::member::Input::Tick);
        }
    }

    fn process_worker_messages(
        &mut self,
        id: u64,
        node: &mut Node,
        stream: StreamId,
        proposals: &mut Proposals,
    ) {
        let now = self.now;
        let now = self.member(id).monotonic(now);
        loop {
            let Some(reception) = node.receptions.get_mut(&stream) else {
                return;
            };
            if reception.waits {
                return;
            }
            let (Some(up), Some(session)) = (reception.queue.pop_front(), reception.session) else {
                return;
            };
            if !node.reconciler.record_alive(session, now) {
                self.end_reception(node, stream);
                return;
            }
            match up {
                Up::Hello { .. } => {}
                Up::Heartbeat {
                    number,
                    cached,
                    held,
                    obeyed,
                } => {
                    let beat = WorkerHeartbeat {
                        cached: cached.into_iter().collect(),
                        held: held.into_iter().collect(),
                        obeyed,
                        leaving: false,
                    };
                    node.look |= node.reconciler.apply_heartbeat(session, beat);
                    node.beats.push((stream, number));
                }
                Up::Observation(fleet, seen) => {
                    node.reconciler.observe(session, fleet.clone(), *seen);
                    // The leader ignores an observation from a worker that no longer watches the fleet.
                    if let Some(seen) = node.reconciler.term_state().observation(&fleet) {
                        self.checks.late.observed(&fleet, seen);
                        if let Some(command) =
                            super::leader_bugs::extra_decision(&node.view, &fleet, seen)
                        {
                            self.checks.late.decided(&command);
                            let request = CommandRequest {
                                principal: Principal::farm(),
                                request_id: None,
                                command,
                            };
                            proposals
                                .push((node.ticket(Waiter::Nobody), SimMachine::encode(&request)));
                        }
                    }
                    node.look = true;
                }
                Up::Report(report) => {
                    reception.waits = true;
                    let request = report_request(node.reconciler.term_state(), session, &report);
                    let Some(request) = request else {
                        self.end_reception(node, stream);
                        return;
                    };
                    let ticket = node.ticket(Waiter::Report(stream, report.number));
                    proposals.push((ticket, SimMachine::encode(&request)));
                }
            }
        }
    }

    /// Handles a report's result. Without one, the session ends and the worker resends the report
    /// elsewhere.
    pub fn on_report_result(
        &mut self,
        id: u64,
        node: &mut Node,
        stream: StreamId,
        number: u64,
        result: Result<AppliedProposal<AppliedCommand>, ProposeError>,
    ) {
        let Some(reception) = node.receptions.get_mut(&stream) else {
            return;
        };
        reception.waits = false;
        let Ok(applied) = result else {
            self.end_reception(node, stream);
            return;
        };
        let refused = applied.answer.result.is_err();
        if matches!(
            applied.answer.result,
            Err(CommandRejection::StaleToken { .. })
        ) {
            self.coverage.fault("late report refused");
        }
        self.send_down(stream, Down::Ack { number, refused });
        node.look = true;
        self.resume_worker_messages(id, node, stream);
    }

    fn end_reception(&mut self, node: &mut Node, stream: StreamId) {
        self.close_down(stream);
        self.reception_lost(node, stream);
    }

    /// Handles the end of a stream.
    pub fn reception_lost(&mut self, node: &mut Node, stream: StreamId) {
        let Some(reception) = node.receptions.remove(&stream) else {
            return;
        };
        if let Some(session) = reception.session {
            node.reconciler.disconnect(session);
            node.streams.remove(&session);
            node.look = true;
        }
    }
}

fn report_request(
    term_state: &oast_coordinator::leader::term_state::TermState,
    session: u64,
    report: &wire::Report,
) -> Option<CommandRequest> {
    let (_, connected) = term_state.sessions().find(|(id, _)| *id == session)?;
    let body: TaskReport = codec::decode(&report.body).ok()?;
    Some(CommandRequest {
        principal: Principal::worker(connected.session.worker.as_str()),
        request_id: None,
        command: Command::Report {
            token: LeaseToken::from_u64(report.token),
            report: Box::new(body),
        },
    })
}
