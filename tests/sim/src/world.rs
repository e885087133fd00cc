//! The world: the complete simulation state and its event loop.
//!
//! The submodules handle the events. They are the only code that acts on the whole [`World`].

mod client;
mod commands;
mod drive;
mod ending;
mod fault;
mod keeping;
mod leader_bugs;
mod operator;
mod oracle;
mod outage;
mod outbox;
mod pull_requests;
mod reception;
mod releases;
mod restore;
mod session;
mod sharing;
mod transport;
mod webhook;
mod work;

use std::collections::BTreeMap;

use oast_ledger::state::VERSION;
use oast_replication::consensus::open::MemberOpenError;
use raft::eraftpb::MessageType;

use self::client::Client;
use self::fault::SYNC;
use self::operator::Operator;
use self::oracle::Oracle;
use self::session::GOODBYE;
use crate::bugs::{self, Bug};
use crate::checks::{Checks, Wrong};
use crate::cloud::Cloud;
use crate::coverage::Coverage;
use crate::disk::Crash;
use crate::disk::log::LogDisk;
use crate::event::{Event, trace_ids};
use crate::member::{Input, Member};
use crate::network::{Network, Place};
use crate::plan::{AT_LEAST, PATIENCE, Plan};
use crate::queue::{MS, Micros, Queue, SECOND};
use crate::remote::Remote;
use crate::rng::Rng;
use crate::stream::{Stream, StreamId};
use crate::trace::Trace;
use crate::worker::{Link, Running, Worker};

/// Violations after which a world stops, because more would only repeat them.
const ENOUGH: usize = 5;
/// Interval between checks for completion.
const CHECK: Micros = 250 * MS;

/// The complete simulation state.
pub struct World {
    pub plan: Plan,
    pub now: Micros,
    pub queue: Queue<Event>,
    /// Randomness for everything except faults.
    pub rng: Rng,
    /// Randomness for faults.
    pub dice: Rng,
    pub net: Network,
    pub members: Vec<Member>,
    pub streams: BTreeMap<StreamId, Stream>,
    pub workers: Vec<Worker>,
    pub cloud: Cloud,
    pub temporary: commands::TemporaryInstances,
    pub clients: Vec<Client>,
    /// Git remotes, by repository number.
    pub remotes: BTreeMap<u64, Remote>,
    /// Their pull requests.
    pub pulls: pull_requests::OpenPulls,
    pub deliveries: outbox::Deliveries,
    pub operator: Operator,
    restore: restore::RestoreStep,
    outage: Option<outage::DatabaseOutage>,
    pub oracle: Oracle,
    pub checks: Checks,
    pub coverage: Coverage,
    pub trace: Trace,
    pub violations: Vec<String>,
    /// Members that will crash during their next sync.
    pub armed: BTreeMap<u64, Crash>,
    /// Until then a member that votes is likely to die right after.
    pub duel_until: Micros,
    pub healing: bool,
    /// The farm is set up.
    pub ready: bool,
    done: bool,
    numbers: u64,
}

impl std::fmt::Debug for World {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("World")
            .field("plan", &self.plan)
            .field("now", &self.now)
            .finish_non_exhaustive()
    }
}

impl World {
    /// The world of a seed.
    pub fn new(seed: u64, text: bool) -> World {
        let mut plan = Plan::from_seed(seed);
        if plan.has_user() && bugs::has_released_rules() {
            plan.supports = 4;
        }
        let root = Rng::new(seed);
        let mut clocks = root.fork("clocks");
        let members = (1..=plan.members)
            .map(|id| {
                let disk = LogDisk::new(root.fork(&format!("disk {id}")), SYNC);
                let calendar = clocks.range(0, 300) as i64 - 150;
                let origin = clocks.range(1, 1_000) * SECOND;
                let founders = (1..=plan.members).collect();
                let mut member = Member::new(id, disk, (calendar, origin), founders);
                member.supports = plan.supports;
                member
            })
            .collect();
        let workers = (0..plan.workers)
            .map(|place| Worker {
                name: crate::recipe::name(&format!("worker-{place}")),
                slots: 1 + (place as u32 + 1) % 3,
                // At least two workers can reach the cloud, so that one may die.
                provider: place < 2 || place % 2 == 0,
                starts: 0,
                next_member: 1 + place as u64 % plan.members,
                leader: None,
                paused_until: 0,
                running: None,
            })
            .collect();
        let clients = (0..plan.clients + 2 * usize::from(plan.migrates()))
            .map(|place| Client::new(root.fork(&format!("client {place}")), &plan, place == 0))
            .collect();
        World {
            now: 0,
            queue: Queue::default(),
            rng: root.fork("world"),
            dice: root.fork("faults"),
            net: Network::new(&plan, root.fork("network")),
            members,
            streams: BTreeMap::new(),
            workers,
            temporary: BTreeMap::new(),
            cloud: Cloud::new(root.fork("cloud"), plan.guests()),
            clients,
            remotes: BTreeMap::new(),
            pulls: pull_requests::OpenPulls::default(),
            deliveries: outbox::Deliveries::default(),
            operator: Operator::new(root.fork("operator")),
            restore: restore::RestoreStep::Save,
            outage: None,
            oracle: Oracle::default(),
            checks: Checks::default(),
            coverage: Coverage::default(),
            trace: Trace::new(text),
            violations: Vec::new(),
            armed: BTreeMap::new(),
            duel_until: 0,
            healing: false,
            ready: false,
            done: false,
            numbers: 0,
            plan,
        }
    }

    /// Runs the simulation to its end.
    pub fn run(&mut self) {
        // One violation shows a planted bug.
        let enough = World::planted().map_or(ENOUGH, |_| 1);
        for id in 1..=self.plan.members {
            self.start_member(id);
        }
        for worker in 0..self.workers.len() {
            self.start_worker(worker);
        }
        for client in 0..self.clients.len() {
            self.wake_client_at(client, 100 * MS);
        }
        self.queue.put(2 * SECOND, Event::Visit);
        if !self.plan.has_user() {
            self.queue.put(2 * SECOND, Event::Fault);
        }
        if self.plan.restores() {
            self.schedule_restore_step(10, 55);
        }
        self.queue.put(self.plan.heal_at, Event::Heal);
        while !self.done
            && let Some((at, event)) = self.queue.take()
        {
            self.now = at;
            self.handle_event(event);
            if self.violations.len() >= enough {
                break;
            }
        }
        if self.violations.is_empty() {
            let wrong = self.checks.registers.check();
            self.record_violation(wrong);
            let wrong = self
                .checks
                .submissions
                .check_all_finished(self.oracle.ledger());
            self.record_violation(wrong);
        }
    }

    fn handle_event(&mut self, event: Event) {
        let (what, detail) = trace_ids(&event);
        self.trace.record(self.now, what, detail);
        match event {
            Event::Tick { member, life } => self.on_tick(member, life),
            Event::Ready { member, life } => {
                if self.is_same_process(member, life) {
                    self.finish_turn(member);
                }
            }
            Event::Tell { member, life } => self.on_commit_broadcast(member, life),
            Event::Office { member, life, wake } => self.on_reconciler(member, life, wake),
            Event::Done { member, life, job } => {
                if self.is_same_process(member, life) {
                    self.input(member, Input::Done(job));
                }
            }
            Event::Decision {
                reconciler,
                proposal,
            } => {
                let member = match reconciler {
                    Some((member, life)) => {
                        Some(member).filter(|id| self.is_same_process(*id, life))
                    }
                    None => self.leader(),
                };
                if let Some(member) = member {
                    self.input(member, Input::Propose(proposal));
                }
            }
            Event::Die { member, life, how } => {
                if self.is_same_process(member, life) && !self.healing {
                    self.crash_member(member, how);
                }
            }
            Event::Peer {
                from,
                life,
                departs,
                letter,
                message,
            } => {
                if self.member(from).was_sent(life, departs) {
                    if message.get_msg_type() == MessageType::MsgRequestVoteResponse
                        && !message.reject
                        && !self.member(from).wiped
                    {
                        let wrong = self.checks.votes.on_vote(from, message.term, letter.to);
                        self.record_violation(wrong);
                    }
                    self.input(letter.to, Input::Peer(letter, message));
                }
            }
            Event::Note { letter, note } => self.input(letter.to, Input::Note(letter, note)),
            Event::Refused { member, life, why } => {
                if self.is_same_process(member, life) {
                    self.input(member, Input::Refused(why));
                }
            }
            Event::Operator { wake } => self.on_operator(wake),
            Event::Change { member, call } => self.on_change(member, call),
            Event::Changed { call, result } => self.on_changed(call, *result),
            Event::Ask { member, ask } => self.input(member, Input::Ask(ask)),
            Event::Reply {
                client,
                call,
                reply,
            } => self.on_reply(client, call, *reply),
            Event::Client { client, wake } => self.on_client(client, wake),
            Event::Packet { stream, up, packet } => self.on_packet(stream, up, packet),
            Event::Pump { stream } => self.pump(stream),
            Event::Broken {
                stream,
                worker,
                member,
            } => self.on_broken(stream, worker, member),
            Event::WorkerWake { worker, .. } | Event::Work { worker, .. }
                if self.workers[worker].paused_until > self.now =>
            {
                let at = self.workers[worker].paused_until;
                self.queue.put(at, event);
            }
            Event::WorkerWake {
                worker,
                start,
                wake,
            } => self.on_worker_wake(worker, start, wake),
            Event::Work {
                worker,
                start,
                token,
            } => self.on_work(worker, start, token),
            Event::CallArrives {
                worker,
                start,
                token,
                place,
                number,
                call,
            } => self.on_call((worker, start), token, place, number, &call),
            Event::CallAnswered {
                worker,
                start,
                token,
                place,
                number,
                answer,
            } => self.on_call_answered((worker, start), token, place, number, *answer),
            Event::Fault => self.on_fault(),
            Event::FaultRepair(repair_fault) => self.on_repair(*repair_fault),
            Event::Visit => {
                self.visit_fleets();
                self.queue.put(self.now + CHECK, Event::Visit);
            }
            Event::Heal => {
                self.cloud.is_cured = true;
                self.heal();
                self.queue.put(self.now + CHECK, Event::Check);
            }
            Event::Restore => self.on_restore_step(),
            Event::Check => self.on_check(),
        }
    }

    fn visit_fleets(&mut self) {
        let ledger = self.oracle.ledger();
        self.checks.incidents.visit(ledger, &self.cloud, self.now);
        if self.plan.has_user() {
            let wrong = self.checks.promises.visit(ledger, &self.cloud, self.now);
            self.record_violation(wrong);
        }
    }

    fn on_check(&mut self) {
        self.queue.put(self.now + CHECK, Event::Check);
        if let Some(mut outage) = self.outage.take() {
            self.done = self.follow_outage(&mut outage);
            self.outage = Some(outage);
            return;
        }
        match ending::check_converged(self) {
            None if self.now >= AT_LEAST => {
                self.outage = self.begin_outage();
                self.done = self.outage.is_none();
            }
            Some(why) if self.now > self.plan.heal_at + PATIENCE => {
                let at = self.plan.heal_at / SECOND;
                self.describe();
                self.violate(format!("healed since second {at}, and still {why}"));
                self.done = true;
            }
            _ => {}
        }
    }

    /// Logs the state of every member and worker.
    fn describe(&mut self) {
        for member in &self.members {
            let status = member.node.as_ref().map(|node| node.replica.status());
            let id = member.id;
            self.trace
                .log(self.now, format_args!("member {id} stands at {status:?}"));
        }
        for worker in &self.workers {
            self.trace.log(self.now, format_args!("{worker:?}"));
        }
    }

    /// Records a checker's violation, if any.
    pub fn record_violation(&mut self, wrong: Wrong) {
        if let Some(wrong) = wrong {
            self.violate(wrong);
        }
    }

    /// Records a violation.
    pub fn violate(&mut self, what: String) {
        // The released rules break several promises, and each has its own bug.
        if self.plan.has_user() && World::planted().is_some_and(|bug| !bug.is_shown_by(&what)) {
            return;
        }
        self.trace.log(self.now, format_args!("VIOLATION: {what}"));
        let (seconds, micros) = (self.now / SECOND, self.now % SECOND);
        self.violations
            .push(format!("at {seconds}.{micros:06}: {what}"));
    }

    /// A unique number.
    pub fn number(&mut self) -> u64 {
        self.numbers += 1;
        self.numbers
    }

    /// A member by id.
    pub fn member(&mut self, id: u64) -> &mut Member {
        &mut self.members[id as usize - 1]
    }

    /// Whether a member's machine exists. The group knows a new member before it has been set up.
    pub fn exists(&self, id: u64) -> bool {
        id as usize <= self.members.len()
    }

    /// Whether a member is still running the same process.
    pub fn is_same_process(&mut self, id: u64, life: u32) -> bool {
        let member = self.member(id);
        member.life == life && member.node.is_some()
    }

    /// Raft's unit of time.
    pub fn tick(&self) -> Micros {
        self.plan.options.tick.as_micros() as Micros
    }

    /// Whether a member can start a long transfer from another one. The requester may be in the
    /// middle of its turn.
    pub fn reaches(&mut self, from: u64, to: u64) -> bool {
        let (here, there) = (Place::Member(from), Place::Member(to));
        let cut = self.net.is_cut(here, there) || self.net.is_cut(there, here);
        !cut && self.exists(to) && self.member(to).node.is_some()
    }

    /// Starts a member's process.
    pub fn start_member(&mut self, id: u64) {
        let (now, plan) = (self.now, self.plan.clone());
        let upgrade = self.dice.chance(300);
        let member = self.member(id);
        if member.node.is_some() || member.gone {
            return;
        }
        if upgrade && member.life > 0 && member.supports < VERSION {
            member.supports = VERSION;
            self.coverage.fault("member upgraded");
        }
        let member = self.member(id);
        let started = member.start(&plan, now);
        let life = member.life;
        match started {
            Ok(()) => {
                self.trace.log(now, format_args!("member {id} starts"));
                let first = now + self.tick();
                self.queue.put(first, Event::Tick { member: id, life });
                let Some(node) = self.member(id).node.take() else {
                    return;
                };
                bugs::enter_member(id);
                self.feed(id, &node);
                bugs::enter_member(0);
                self.member(id).node = Some(node);
                self.input(id, Input::Tick);
            }
            Err(MemberOpenError::Removed { .. }) if self.operator.requested_removal(id) => {
                self.retire_member(id)
            }
            Err(error) => {
                let problem = chain(&error);
                self.violate(format!("member {id} does not start: {problem}"));
            }
        }
    }

    /// Handles the expected, permanent exit of a member's process.
    pub fn retire_member(&mut self, id: u64) {
        let now = self.now;
        self.trace.log(now, format_args!("member {id} is gone"));
        self.trace.record(now, 24, id);
        let wiped = self.member(id).wiped;
        self.coverage.fault(match wiped {
            true => "wiped member refused",
            false => "removed member stopped",
        });
        let member = self.member(id);
        member.gone = true;
        if member.node.take().is_some() {
            member.ended.push(now);
        }
        for stream in self.streams_of(id) {
            self.break_at(stream, SECOND);
        }
    }

    /// Adds a member's machine with empty disks, without starting it.
    pub fn add_member(&mut self) -> u64 {
        let id = self.members.len() as u64 + 1;
        let mut rng = Rng::new(self.plan.seed).fork(&format!("member {id}"));
        let disk = LogDisk::new(rng.fork("disk"), SYNC);
        let calendar = rng.range(0, 300) as i64 - 150;
        let origin = rng.range(1, 1_000) * SECOND;
        let founders = Vec::new();
        self.members
            .push(Member::new(id, disk, (calendar, origin), founders));
        id
    }

    /// The leader, according to the members themselves.
    pub fn leader(&self) -> Option<u64> {
        let leading = |member: &&Member| member.node.as_ref().and_then(|node| node.leading);
        let leads = self.members.iter().max_by_key(leading)?;
        leading(&leads).map(|_| leads.id)
    }

    /// Members that may run.
    pub fn present(&self) -> Vec<u64> {
        let here = self.members.iter().filter(|member| !member.gone);
        here.map(|member| member.id).collect()
    }

    /// Starts a worker's process.
    pub fn start_worker(&mut self, worker: usize) {
        let (now, margin) = (self.now, self.plan.margin);
        if self.workers[worker].running.is_some() {
            return;
        }
        let incarnation = self.rng.bits();
        self.workers[worker].starts += 1;
        self.workers[worker].running = Some(Running::new(incarnation, now, margin));
        self.wake_worker_at(worker, now);
    }

    /// Starts a worker's graceful shutdown: it releases its leases, reports that and exits.
    pub fn begin_leaving(&mut self, worker: usize) {
        use oast_model::task::{AttemptOutcome, TaskReport};
        let now = self.now;
        let Some(running) = self.workers[worker].running.as_mut() else {
            return;
        };
        running.set_time(now);
        for token in std::mem::take(&mut running.jobs).into_keys() {
            running.report(token, &TaskReport::Finished(AttemptOutcome::Released));
        }
        match &mut running.link {
            Link::Live(live) => live.leaving = Some(now + GOODBYE),
            _ => {
                self.stop_worker(worker);
                return;
            }
        }
        self.worker_turn(worker);
    }

    /// The planted bug, if any; for reports.
    pub fn planted() -> Option<Bug> {
        bugs::ALL.into_iter().find(|bug| bugs::planted(*bug))
    }
}

/// An error and its causes in one line.
pub fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        text = format!("{text}: {error}");
        cause = error.source();
    }
    text
}
