//! Drives a member in the same order as `consensus/driver.rs`: handle all input, propose, tick, and
//! run one turn. Once the disk has finished, publish the view, respond and run the reconciler.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use oast_coordinator::leader::reconciler::{
    LeaderAction, ProposalOutcome, TurnInput, WorkerMessage,
};
use oast_ledger::state::{AppliedCommand, CommandRequest};
use oast_model::principal::Principal;
use oast_model::time::Timestamp;
use oast_replication::consensus::driver::{make_snapshot, prepare_snapshot};
use oast_replication::consensus::machine::{EncodedCommand, StateMachine as _};
use oast_replication::consensus::replica::{
    AppliedProposal, CallerTicket, ClockReading, ProposeError, RaftRole, ReplicaError,
    ReplicaOutput,
};
use oast_replication::consensus::roster::{PeerHeader, PeerRejection};
use oast_replication::store::log::LogStore as _;
use oast_replication::store::space::SpaceLevel;
use oast_replication::store::state::{HistoryGap, StateStore as _};
use raft::eraftpb::{Message, MessageType};

use crate::bugs::{self, Bug, planted};
use crate::disk::Crash;
use crate::event::Event;
use crate::machine::SimMachine;
use crate::member::{Background, CLUSTER, Input, Node, Waiter};
use crate::network::{Fate, Place};
use crate::queue::{MS, Micros};
use crate::request::{Ask, Question, Reply};
use crate::stream::Down;
use crate::world::keeping::{LOOK, uses_disk_space};
use crate::world::{World, chain, leader_bugs, work};

/// Capacity of a member's input queue; excess inputs are lost.
const QUEUE: usize = 4096;
/// Maximum ticks to catch up on after a member stalled.
const MAX_TICKS_PER_TURN: u32 = 3;
/// Commands to propose, each with its ticket.
pub type Proposals = Vec<(CallerTicket, EncodedCommand)>;

impl World {
    /// Gives a member an input, which it handles as soon as it is neither paused nor waiting for
    /// its disk.
    pub fn input(&mut self, id: u64, input: Input) {
        let now = self.now;
        let member = self.member(id);
        let paused = now < member.paused_until;
        let Some(node) = member.node.as_mut() else {
            return;
        };
        if node.inbox.len() < QUEUE {
            node.inbox.push(input);
        }
        if !paused && node.busy_until <= now && node.outputs.is_empty() {
            self.drive(id);
        }
    }

    /// A tick is due.
    pub fn on_tick(&mut self, id: u64, life: u32) {
        let (now, tick) = (self.now, self.tick());
        if !self.is_same_process(id, life) {
            return;
        }
        // While the member is stalled, this only keeps the timer running; it catches up on missed
        // ticks later.
        self.queue.put(now + tick, Event::Tick { member: id, life });
        self.input(id, Input::Tick);
    }

    /// The deadline for sending the commit index to followers has passed.
    pub fn on_commit_broadcast(&mut self, id: u64, life: u32) {
        if !self.is_same_process(id, life) {
            return;
        }
        if let Some(node) = &mut self.member(id).node {
            node.tells = false;
        }
        self.input(id, Input::Tell);
    }

    fn drive(&mut self, id: u64) {
        bugs::enter_member(id);
        let Some(mut node) = self.member(id).node.take() else {
            return;
        };
        let done = self.turn(id, &mut node);
        bugs::enter_member(0);
        match done {
            Ok(ready_at) => {
                let busy = ready_at > self.now;
                if busy {
                    self.on_sync(id, ready_at);
                }
                node.busy_until = ready_at;
                let member = self.member(id);
                let life = member.life;
                member.node = Some(node);
                if busy {
                    self.queue.put(ready_at, Event::Ready { member: id, life });
                } else {
                    self.finish_turn(id);
                }
            }
            Err(error) => {
                self.member(id).node = Some(node);
                self.stopped(id, &error);
            }
        }
    }

    fn turn(&mut self, id: u64, node: &mut Node) -> Result<Micros, Stop> {
        let now = self.now;
        let disk = self.member(id).log.clone();
        disk.begin(now);
        let mut proposals = std::mem::take(&mut node.late_proposals);
        for input in std::mem::take(&mut node.inbox) {
            self.take_input(id, node, input, &mut proposals)?;
        }
        if self.member(id).space != SpaceLevel::Room {
            self.reject_for_no_space(id, node, &mut proposals);
        }
        if !proposals.is_empty() {
            let reading = self.member(id).reading(now);
            node.replica.propose(proposals, reading);
        }
        let tick = self.tick();
        let mut passed = 0;
        let reading = self.member(id).reading(now);
        node.replica.clock(reading);
        while node.next_tick <= now && passed < MAX_TICKS_PER_TURN {
            node.replica.tick();
            node.next_tick += tick;
            passed += 1;
        }
        if node.next_tick <= now {
            node.next_tick = now + tick;
        }
        let before = node.replica.log().first_index();
        let mut sent: Vec<(Micros, Message)> = Vec::new();
        node.replica.turn(&mut |messages| {
            let departs = match planted(Bug::EarlySend) {
                true => now,
                false => now + disk.elapsed(),
            };
            sent.extend(messages.into_iter().map(|message| (departs, message)));
        })?;
        if node.replica.log().first_index() > before {
            self.coverage.fault("log compacted");
        }
        let role = node.replica.role();
        if matches!(role, RaftRole::Leader | RaftRole::Elected) {
            let term = node.replica.term();
            let wrong = self.checks.leaders.elected(term, id);
            self.record_violation(wrong);
            if role == RaftRole::Leader {
                let wrong = self.checks.leaders.leads(term, id);
                self.record_violation(wrong);
            }
        }
        let gap = node.replica.state().gap();
        if gap != node.gap {
            node.gap = gap;
            self.trace
                .log(now, format_args!("member {id} {}", describe_gap(gap)));
        }
        self.send_messages(id, node, sent);
        node.outputs = node.replica.take_outputs();
        Ok(now + disk.elapsed())
    }

    fn send_messages(&mut self, from: u64, node: &Node, sent: Vec<(Micros, Message)>) {
        let life = self.member(from).life;
        let mut letters: BTreeMap<u64, Arc<PeerHeader>> = BTreeMap::new();
        for (departs, message) in sent {
            let to = message.to;
            if !self.exists(to) {
                continue;
            }
            if message.get_msg_type() == MessageType::MsgRequestVoteResponse && !message.reject {
                self.on_voted(from, departs);
            }
            let fate = self.net.fate(Place::Member(from), Place::Member(to));
            let (first, second) = match fate {
                Fate::Lost => {
                    self.coverage.fault("message lost");
                    continue;
                }
                Fate::Once(first) => (first, None),
                Fate::Twice(first, second) => {
                    self.coverage.fault("message doubled");
                    (first, Some(second))
                }
            };
            let letter = letters.entry(to).or_insert_with(|| {
                Arc::new(self.members[from as usize - 1].peer_header(&node.roster, to))
            });
            for delay in std::iter::once(first).chain(second) {
                let event = Event::Peer {
                    from,
                    life,
                    departs,
                    letter: letter.clone(),
                    message: Box::new(message.clone()),
                };
                self.queue.put(departs + delay, event);
            }
        }
    }

    fn take_input(
        &mut self,
        id: u64,
        node: &mut Node,
        input: Input,
        proposals: &mut Proposals,
    ) -> Result<(), Stop> {
        match input {
            // Mirrors `leader/heartbeats.rs`, which waits for less than a tick.
            Input::Tick => {
                let beats = std::mem::take(&mut node.beats);
                if !beats.is_empty() {
                    let term = node.leading;
                    let ticket = node.ticket(Waiter::Beats { beats, term });
                    node.replica.read(ticket);
                }
            }
            Input::Tell => node.replica.broadcast_commit(),
            Input::Peer(letter, message) => {
                let full = self.member(id).space == SpaceLevel::Full;
                if self.admits(id, node, &letter)? && !(full && uses_disk_space(&message)) {
                    node.replica.receive(*message)?;
                }
            }
            Input::Note(letter, note) => {
                if self.admits(id, node, &letter)? {
                    let reading = self.reading_of(id);
                    node.replica.receive_gossip(letter.from, &note, reading);
                }
            }
            Input::Refused("removed") => {
                return Err(ReplicaError::Removed { member: id }.into());
            }
            Input::Refused("remade") => return Err(PeerRejection::WeAreRemade { ours: id }.into()),
            Input::Refused(_) => {}
            Input::Ask(ask) => self.handle_client_request(id, node, ask, proposals),
            Input::Up(stream, up) => self.on_worker_message(id, node, stream, up, proposals),
            Input::Lost(stream) => self.reception_lost(node, stream),
            Input::Campaign => node.replica.campaign(),
            Input::Transfer(to) => node.replica.transfer(to),
            Input::Change {
                call,
                request_id,
                change,
            } => {
                let ticket = node.ticket(Waiter::Operator(call));
                let reading = self.reading_of(id);
                node.replica.clock(reading);
                node.replica.change(ticket, &request_id, &change);
            }
            Input::Propose(proposal) => {
                let (waiter, request) = *proposal;
                let command = SimMachine::encode(&request);
                proposals.push((node.ticket(waiter), command));
            }
            Input::Done(job) => self.background_done(id, node, job)?,
        }
        Ok(())
    }

    fn reading_of(&mut self, id: u64) -> ClockReading {
        let now = self.now;
        self.member(id).reading(now)
    }

    /// Whether a peer's message is accepted. Mirrors `consensus/handle.rs`.
    fn admits(&mut self, id: u64, node: &mut Node, letter: &PeerHeader) -> Result<bool, Stop> {
        match node.roster.admit(letter) {
            Ok(news) => {
                if !news.stamps.is_empty() {
                    node.replica.learn_stamps(&news.stamps)?;
                    node.roster.learn(&news.stamps);
                }
                if news.introduce {
                    let reading = self.reading_of(id);
                    node.replica.clock(reading);
                    let (from, stamp) = (letter.from, letter.stamp);
                    node.replica.introduce(from, stamp, &letter.address);
                }
                Ok(true)
            }
            Err(stranger) => {
                self.coverage.fault("stranger refused");
                if let Fate::Once(delay) | Fate::Twice(delay, _) =
                    self.net.fate(Place::Member(id), Place::Member(letter.from))
                {
                    let life = self.member(letter.from).life;
                    let event = Event::Refused {
                        member: letter.from,
                        life,
                        why: stranger.code(),
                    };
                    self.queue.put(self.now + delay, event);
                }
                match stranger {
                    PeerRejection::WeAreRemade { .. } => Err(stranger.into()),
                    _ => Ok(false),
                }
            }
        }
    }

    fn handle_client_request(
        &mut self,
        id: u64,
        node: &mut Node,
        ask: Box<Ask>,
        proposals: &mut Proposals,
    ) {
        match &ask.question {
            Question::Read(_) if planted(Bug::StaleRead) => {
                let reply = self.read_reply(node, &ask);
                self.reply(id, &ask, reply);
            }
            Question::Read(_) => {
                let ticket = node.ticket(Waiter::Ask(ask));
                node.replica.read(ticket);
            }
            Question::Write(request) => {
                if node.leading.is_some() {
                    let (offer, command) = match node.reserve_slot(request) {
                        Some((offer, started)) => (Some(offer), SimMachine::encode(&started)),
                        None => (None, SimMachine::encode(request)),
                    };
                    if planted(Bug::EarlyAcknowledge) {
                        self.acknowledge_early(id, node, &ask);
                    }
                    let waiter = match offer {
                        Some(offer) => Waiter::Offered(ask, offer),
                        None => Waiter::Ask(ask),
                    };
                    proposals.push((node.ticket(waiter), command));
                    return;
                }
                let leader = node.replica.leader().filter(|leader| *leader != id);
                match leader {
                    // Forward only once: a non-leader that receives a forwarded request rejects it.
                    Some(leader) if ask.via.is_none() => {
                        let ask = Ask {
                            via: Some(id),
                            ..*ask
                        };
                        self.forward(id, leader, ask);
                    }
                    _ => self.reply(id, &ask, Reply::NotTaken),
                }
            }
        }
    }

    /// Planted bug: guesses the run's number from the state before the command is committed.
    fn acknowledge_early(&mut self, id: u64, node: &Node, ask: &Ask) {
        if let Question::Write(request) = &ask.question
            && request.command.submission().is_some()
        {
            let run = oast_model::ids::RunId(node.view.seq().next());
            let answer = oast_ledger::state::CommandReply::Run(run);
            self.reply(id, ask, Reply::Applied(Ok(answer)));
        }
    }

    fn read_reply(&self, node: &Node, ask: &Ask) -> Reply {
        let Question::Read(team) = &ask.question else {
            return Reply::NotTaken;
        };
        let record = node.view.teams().get(team);
        Reply::Read(record.map(|record| {
            let value = record.spec.description.clone().unwrap_or_default();
            (record.revision, value)
        }))
    }

    fn background_done(&mut self, id: u64, node: &mut Node, job: u64) -> Result<(), ReplicaError> {
        let Some(job) = node.jobs.remove(&job) else {
            return Ok(());
        };
        match job {
            Background::Snapshot(job) => {
                let snapshot_store = self.member(id).snapshot_store.clone();
                let full = self.member(id).space == SpaceLevel::Full;
                let failed = full || self.rng.chance(if self.healing { 0 } else { 60 });
                let mut file = match failed {
                    true => None,
                    false => make_snapshot(&snapshot_store, *job),
                };
                self.coverage.fault(match file.is_some() {
                    true => "snapshot made",
                    false => "snapshot failed",
                });
                if planted(Bug::CompactedTooEarly)
                    && let Some(file) = &mut file
                {
                    file.header.mark.position.index = node.mark.position.index;
                }
                // Mirrors the driver. A leftover file is harmless.
                if let Some(file) = &file {
                    let _ = snapshot_store.sweep(file.header.mark.position);
                }
                node.replica.snapshot_made(file.as_ref())
            }
            Background::Fetch {
                from,
                offer,
                state_dir,
            } => {
                let reachable = self.reaches(id, from);
                let broken = !reachable || self.rng.chance(if self.healing { 0 } else { 100 });
                let garbled = self.rng.chance(if self.healing { 0 } else { 30 });
                let bytes = self.member(from).snapshot_store.read(&offer, 0, usize::MAX);
                let bytes = bytes.ok().flatten().filter(|_| !broken);
                let there = bytes.is_some();
                let prepared = bytes.and_then(|mut bytes| {
                    if garbled && !bytes.is_empty() {
                        let place = bytes.len() / 2;
                        bytes[place] ^= 0x40;
                    }
                    let member = self.member(id);
                    let part = member.snapshot_store.receive(&bytes).ok()?;
                    let file = member.snapshot_store.adopt(&part, &offer).ok()?;
                    prepare_snapshot(member.root.as_ref(), CLUSTER, file, &state_dir).ok()
                });
                self.trace.log(
                    self.now,
                    format_args!(
                        "member {id} fetched snapshot {} of member {from}: there {there}, usable {}",
                        offer.position.index,
                        prepared.is_some()
                    ),
                );
                self.coverage.fault(match prepared.is_some() {
                    true => "snapshot fetched",
                    false => "snapshot fetch failed",
                });
                node.replica.fetched(prepared)
            }
            Background::History { from, gap } => {
                let first = gap.after.last + 1;
                let mut records = Vec::new();
                if self.reaches(id, from)
                    && let Some(peer) = &self.member(from).node
                {
                    let reader = peer.replica.state().history_reader();
                    records = reader.read(first, 64 << 10).unwrap_or_default();
                    let missing = gap.until.last - gap.after.last;
                    records.truncate(usize::try_from(missing).unwrap_or(usize::MAX));
                }
                if !records.is_empty() {
                    self.coverage.fault("history fetched");
                }
                node.replica.history_fetched(first, records);
                Ok(())
            }
        }
    }

    /// The disk has finished, so publish the last turn's results and deliver its outputs.
    pub fn finish_turn(&mut self, id: u64) {
        let now = self.now;
        if now < self.member(id).paused_until {
            let (at, life) = (self.member(id).paused_until, self.member(id).life);
            self.queue.put(at, Event::Ready { member: id, life });
            return;
        }
        let Some(mut node) = self.member(id).node.take() else {
            return;
        };
        let mark = node.replica.mark();
        // Most turns apply nothing, and creating a view is expensive.
        if node.mark != mark {
            // This must not happen earlier, because a single voter applies entries that its disk
            // may still lose.
            bugs::enter_member(id);
            self.feed(id, &node);
            bugs::enter_member(0);
            node.mark = mark;
            node.view = node.replica.view();
            node.look = true;
        }
        let leads = node.replica.role() == RaftRole::Leader;
        let leading = leads.then(|| node.replica.term());
        if node.leading != leading {
            node.leading = leading;
            node.look = true;
            if let Some(term) = leading {
                self.trace
                    .log(now, format_args!("member {id} leads in term {term}"));
                if node.gap.is_some() {
                    self.request_untimely_removal();
                }
            }
        }
        for output in std::mem::take(&mut node.outputs) {
            self.handle_output(id, &mut node, output);
        }
        if node.next_look <= now {
            node.next_look = now + LOOK;
            self.run_maintenance(id, &mut node);
            self.deliver_outbox(id, &mut node);
        }
        if std::mem::take(&mut node.look) {
            self.run_reconciler(id, &mut node);
        }
        if !node.tells && node.replica.commit_unsent() {
            node.tells = true;
            let at = now + self.plan.options.tell_after.as_micros() as Micros;
            let life = self.member(id).life;
            self.queue.put(at, Event::Tell { member: id, life });
        }
        let more = !node.inbox.is_empty();
        self.member(id).node = Some(node);
        if more {
            self.drive(id);
        }
    }

    fn handle_output(&mut self, id: u64, node: &mut Node, output: ReplicaOutput<SimMachine>) {
        let (now, life) = (self.now, self.member(id).life);
        let later = |world: &mut World, node: &mut Node, work: Background, low: u64, high: u64| {
            let job = node.job(work);
            let at = now + world.rng.skewed(low * MS, high * MS);
            let member = id;
            world.queue.put(at, Event::Done { member, life, job });
        };
        match output {
            ReplicaOutput::Answered(ticket, result) => {
                if let Some(waiter) = node.waiters.remove(&ticket) {
                    self.on_proposal_result(id, node, waiter, result);
                }
            }
            ReplicaOutput::ReadReady(ticket, result) => match node.waiters.remove(&ticket) {
                Some(Waiter::Ask(ask)) => {
                    let reply = match result {
                        Ok(_) => self.read_reply(node, &ask),
                        Err(_) => Reply::NotTaken,
                    };
                    self.reply(id, &ask, reply);
                }
                Some(Waiter::Beats { beats, term })
                    if result.is_ok() && term.is_some() && node.leading == term =>
                {
                    for (stream, number) in beats {
                        self.send_down(stream, Down::Alive(number));
                    }
                }
                _ => {}
            },
            ReplicaOutput::TakeSnapshot(job) => {
                later(self, node, Background::Snapshot(job), 5, 900);
            }
            ReplicaOutput::Fetch {
                from,
                offer,
                state_dir,
            } => {
                let work = Background::Fetch {
                    from,
                    offer,
                    state_dir,
                };
                later(self, node, work, 10, 1_500);
            }
            ReplicaOutput::FetchHistory { from, gap } => {
                later(self, node, Background::History { from, gap }, 2, 300);
            }
            ReplicaOutput::Changed(ticket, result) => {
                if let Some(Waiter::Operator(call)) = node.waiters.remove(&ticket) {
                    self.reply_to_operator(id, call, result);
                }
            }
            ReplicaOutput::Note { to, note } => {
                if let Fate::Once(delay) | Fate::Twice(delay, _) =
                    self.net.fate(Place::Member(id), Place::Member(to))
                    && self.exists(to)
                {
                    let letter = Arc::new(self.member(id).peer_header(&node.roster, to));
                    let note = Box::new(note);
                    self.queue.put(now + delay, Event::Note { letter, note });
                }
            }
            ReplicaOutput::MembersChanged => {
                if let Some(meta) = node.replica.log().meta() {
                    node.roster.set_members(meta.members.clone());
                }
            }
            ReplicaOutput::RoleChanged => {}
            ReplicaOutput::StateReplaced => self.member(id).sweep(node),
        }
    }

    /// Handles a proposal's result.
    pub fn on_proposal_result(
        &mut self,
        id: u64,
        node: &mut Node,
        waiter: Waiter,
        result: Result<AppliedProposal<AppliedCommand>, ProposeError>,
    ) {
        let now = self.now;
        let now = self.member(id).monotonic(now);
        let waiter = match waiter {
            Waiter::Offered(ask, offer) => {
                node.reconciler.release_reservation(offer);
                node.look = true;
                Waiter::Ask(ask)
            }
            other => other,
        };
        match waiter {
            Waiter::Office(key) => {
                let applied = result.is_ok_and(|applied| applied.answer.result.is_ok());
                let outcome = match applied {
                    true => ProposalOutcome::Applied,
                    false => ProposalOutcome::NotApplied,
                };
                node.reconciler.record_outcome(&key, outcome, now);
                node.look = true;
            }
            Waiter::Ask(ask) => {
                let reply = match result {
                    Ok(applied) => Reply::Applied(applied.answer.result),
                    Err(ProposeError::Unknown | ProposeError::Stopped) => Reply::Unknown,
                    Err(_) => Reply::NotTaken,
                };
                self.reply(id, &ask, reply);
            }
            Waiter::Hello(stream, term) => {
                let recorded = result.is_ok_and(|applied| applied.answer.result.is_ok());
                self.admit(id, node, stream, term, recorded);
            }
            Waiter::Report(stream, number) => {
                self.on_report_result(id, node, stream, number, result)
            }
            Waiter::Deliveries(term, results) => {
                self.on_deliveries_proposed(term, results, result.is_ok())
            }
            Waiter::Offered(..) | Waiter::Beats { .. } | Waiter::Operator(_) | Waiter::Nobody => {}
        }
    }

    /// Runs the reconciler and executes its decisions.
    fn run_reconciler(&mut self, id: u64, node: &mut Node) {
        let now = self.now;
        let (monotonic, wall) = (self.member(id).monotonic(now), self.member(id).wall(now));
        if planted(Bug::LeaseNotExtended) && node.leading != node.reconciler.term_state().term() {
            // Act as if unresponsive time had been measured before this term.
            node.reconciler.enter(node.leading, Duration::ZERO);
        }
        let rest = node.reconciler.turn(TurnInput {
            view: &node.view,
            applied: Timestamp::from_millis(node.mark.now_ms),
            term: node.leading,
            now: monotonic,
            wall,
        });
        self.perform(node);
        node.reconciler_wake += 1;
        if node.leading.is_some() {
            let event = Event::Office {
                member: id,
                life: self.member(id).life,
                wake: node.reconciler_wake,
            };
            let rest = (rest.as_micros() as Micros).max(MS);
            self.queue.put(now + rest, event);
        }
    }

    /// Executes the reconciler's actions.
    pub fn perform(&mut self, node: &mut Node) {
        for act in node.reconciler.take_actions() {
            match act {
                LeaderAction::Propose { key, mut command } => {
                    leader_bugs::alter_decision(&node.view, &mut command);
                    self.checks.late.decided(&command);
                    let request = CommandRequest {
                        principal: Principal::farm(),
                        request_id: None,
                        command: *command,
                    };
                    self.propose_decision(node, key, request);
                }
                LeaderAction::Send { session, note } => {
                    let Some(stream) = node.streams.get(&session).copied() else {
                        node.reconciler.undelivered(session);
                        continue;
                    };
                    let down = match note {
                        WorkerMessage::Assignments {
                            term,
                            applied,
                            begin,
                            ended,
                        } => Down::Assignments {
                            term,
                            applied,
                            begin: begin
                                .into_iter()
                                .map(|one| work::with_secrets(self.oracle.ledger(), one))
                                .collect(),
                            ended,
                        },
                        WorkerMessage::Observe(watches) => Down::Observe(watches),
                    };
                    self.send_down(stream, down);
                }
                // The stream ends on its worker's next message, as in the product.
                LeaderAction::Close { session } => drop(node.streams.remove(&session)),
            }
        }
    }

    /// Wakes the reconciler after its pause.
    pub fn on_reconciler(&mut self, id: u64, life: u32, wake: u64) {
        if !self.is_same_process(id, life) {
            return;
        }
        if let Some(node) = self.member(id).node.as_mut()
            && node.reconciler_wake == wake
        {
            node.look = true;
            self.input(id, Input::Tick);
        }
    }

    fn stopped(&mut self, id: u64, stop: &Stop) {
        match stop {
            Stop::Replica(ReplicaError::Removed { .. }) if self.operator.requested_removal(id) => {
                self.retire_member(id);
                return;
            }
            Stop::Stranger(_) if self.member(id).wiped => {
                self.retire_member(id);
                return;
            }
            _ => {}
        }
        if !self.member(id).may_stop {
            let text = match stop {
                Stop::Replica(error) => chain(error),
                Stop::Stranger(error) => chain(error),
            };
            self.violate(format!("member {id} had to stop: {text}"));
        }
        self.coverage.fault("member's disk failed");
        self.crash_member(id, Crash::PowerLost);
    }
}

/// A gap in the history, for the trace.
fn describe_gap(gap: Option<HistoryGap>) -> String {
    match gap {
        Some(gap) => format!(
            "lacks history from {} to {}",
            gap.after.last, gap.until.last
        ),
        None => "lacks no history".to_owned(),
    }
}

/// Why a member stops.
#[derive(Debug)]
enum Stop {
    /// Its replica failed.
    Replica(ReplicaError),
    /// Its identity was rejected.
    Stranger(PeerRejection),
}

impl From<ReplicaError> for Stop {
    fn from(error: ReplicaError) -> Stop {
        Stop::Replica(error)
    }
}

impl From<PeerRejection> for Stop {
    fn from(stranger: PeerRejection) -> Stop {
        Stop::Stranger(stranger)
    }
}
