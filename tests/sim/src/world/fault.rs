//! Fault injection: faults occur one after another at random times, and each is repaired after a
//! while. When healing starts, everything is repaired at once and stays repaired.

use oast_model::names::FleetName;
use oast_replication::store::space::SpaceLevel;
use oast_replication::store::state::StateStore as _;

use crate::disk::Crash;
use crate::disk::log::SyncTime;
use crate::event::{Event, FaultRepair};
use crate::member::Input;
use crate::network::Place;
use crate::queue::{MS, Micros, SECOND};
use crate::stream::StreamId;
use crate::world::World;
use crate::world::operator::{MEMBERS_MAX, Task};

/// The normal sync time.
pub const SYNC: SyncTime = SyncTime {
    low: 80,
    high: 9 * MS,
};
/// The sync time of a degraded disk.
const SLOW_SYNC: SyncTime = SyncTime {
    low: 20 * MS,
    high: 600 * MS,
};

impl World {
    /// Injects a fault.
    pub fn on_fault(&mut self) {
        if self.healing {
            return;
        }
        let gap = self.plan.fault_gap;
        let next = self.dice.range(gap / 4, gap * 2);
        self.queue.put(self.now + next, Event::Fault);
        match self.dice.below(31) {
            0 | 1 => self.crash_random_member(Crash::Killed),
            2..=4 => self.crash_random_member(Crash::PowerLost),
            5 => self.pause_member(),
            6 => self.jump_wall_clock(),
            7 => self.cut_one_way(),
            8 | 9 => self.isolate(),
            10 => self.split(),
            11 => self.slow_disk(),
            12 => self.fail_disk(),
            13 => self.hand_over(),
            14 | 23 => self.change_members(),
            24 => self.wipe_disk(),
            25 | 26 => self.duel(),
            15 | 16 => self.kill_worker(),
            17 => self.pause_worker(),
            18 | 19 => self.cut_worker(),
            20 => self.cut_from_cloud(),
            21 => self.drain_worker(),
            22 => self.break_stream(),
            28 => self.fill_disk(),
            _ => self.crash_instance(),
        }
    }

    fn random_member(&mut self) -> u64 {
        // Pick the leader as often as all others together, because most invariants concern it.
        match self.leader() {
            Some(leader) if self.dice.chance(500) => leader,
            _ => {
                let present = self.present();
                *self.dice.pick(&present)
            }
        }
    }

    fn repair_after(&mut self, low: Micros, high: Micros, repair_fault: FaultRepair) {
        let after = self.dice.skewed(low, high);
        let event = Event::FaultRepair(Box::new(repair_fault));
        self.queue.put(self.now + after, event);
    }

    fn crash_random_member(&mut self, how: Crash) {
        let id = self.random_member();
        if self.member(id).node.is_none() {
            return;
        }
        // Occasionally all members lose power at once.
        let all = how == Crash::PowerLost && self.dice.chance(120);
        let ids = match all {
            true => self.present(),
            false => vec![id],
        };
        for id in ids {
            let mut after = 0;
            if let Some(node) = &self.member(id).node {
                let busy_until = node.busy_until;
                if busy_until <= self.now && self.dice.chance(400) {
                    // Crash in the middle of its next sync.
                    after = self.dice.range(0, 120 * MS);
                    self.armed.insert(id, how);
                }
            }
            if after == 0 {
                self.armed.remove(&id);
                self.crash_member(id, how);
            }
        }
    }

    /// Called when a member is about to wait for its disk. Triggers an armed crash.
    pub fn on_sync(&mut self, id: u64, until: Micros) {
        let Some(how) = self.armed.remove(&id) else {
            return;
        };
        let at = self.dice.range(self.now, until);
        let life = self.member(id).life;
        self.queue.put(
            at,
            Event::Die {
                member: id,
                life,
                how,
            },
        );
    }

    /// Called when a member has voted, which is a good time for a crash to lose the vote.
    pub fn on_voted(&mut self, id: u64, departs: Micros) {
        let duel = self.now < self.duel_until;
        let likely = if duel { 700 } else { 60 };
        if self.healing || !self.dice.chance(likely) {
            return;
        }
        let at = departs + self.dice.skewed(1, if duel { 2 * MS } else { 20 * MS });
        let life = self.member(id).life;
        let how = Crash::PowerLost;
        self.queue.put(
            at,
            Event::Die {
                member: id,
                life,
                how,
            },
        );
    }

    /// Two members that cannot reach each other campaign at the same time, while a third has just
    /// started and dies as soon as it has voted.
    fn duel(&mut self) {
        let voters = self.voters();
        let Some(judge) = self.leader() else { return };
        let rivals: Vec<u64> = voters.into_iter().filter(|id| *id != judge).collect();
        if rivals.len() < 2 {
            return;
        }
        let first = self.dice.index(rivals.len());
        let (a, b) = (rivals[first], rivals[(first + 1) % rivals.len()]);
        self.coverage.fault("election contested");
        let (here, there) = (Place::Member(a), Place::Member(b));
        self.cut(vec![(here, there), (there, here)], 1_500 * MS, 3 * SECOND);
        if !self.crash(judge, Crash::Killed) {
            return;
        }
        self.duel_until = self.now + 3 * SECOND;
        // Long enough for both to have forgotten the leader.
        let start = self.now + self.dice.range(600, 1_100) * MS;
        let back = Event::FaultRepair(Box::new(FaultRepair::Start(judge)));
        self.queue.put(start, back);
        for rival in [a, b] {
            let at = start + self.dice.range(1, 30) * MS;
            let stand = Event::FaultRepair(Box::new(FaultRepair::Stand(rival)));
            self.queue.put(at, stand);
        }
    }

    /// Crashes a member now and restarts it after a while.
    pub fn crash_member(&mut self, id: u64, how: Crash) {
        if !self.crash(id, how) {
            return;
        }
        let duel = self.now < self.duel_until;
        match self.dice.below(10) {
            _ if duel => self.repair_after(2 * MS, 30 * MS, FaultRepair::Start(id)),
            0..4 => self.repair_after(3 * MS, 80 * MS, FaultRepair::Start(id)),
            4..8 => self.repair_after(200 * MS, 3 * SECOND, FaultRepair::Start(id)),
            _ => self.repair_after(3 * SECOND, 14 * SECOND, FaultRepair::Start(id)),
        }
    }

    /// Crashes a member now. Returns whether it was running.
    pub(super) fn crash(&mut self, id: u64, how: Crash) -> bool {
        let now = self.now;
        let Some(node) = self.member(id).node.take() else {
            return false;
        };
        self.trace
            .log(now, format_args!("member {id} dies: {how:?}"));
        self.trace.record(now, 20, id);
        self.coverage.fault(match how {
            Crash::Killed => "member killed",
            Crash::PowerLost => "member lost power",
        });
        self.member(id).ended.push(now);
        let lost = self.member(id).log.crash(now, how);
        if lost > 0 {
            self.coverage.fault("member lost unsynced writes");
        }
        let elsewhere = self.history_elsewhere(id);
        let damage = how == Crash::PowerLost && !self.healing && elsewhere && self.dice.chance(80);
        if damage {
            self.coverage.fault("member's state damaged");
            self.trace
                .log(now, format_args!("the state of member {id} is damaged"));
        }
        let root = self.member(id).root.clone();
        root.crash(now, how, damage, &mut self.dice);
        let streams: Vec<StreamId> = self.streams_of(id);
        for stream in streams {
            self.break_at(stream, 4 * SECOND);
        }
        drop(node);
        true
    }

    /// Whether another remaining member has the whole history on disk. History that exists on only
    /// one disk cannot be recovered, so that disk must not be lost.
    fn history_elsewhere(&self, id: u64) -> bool {
        let records = self.oracle.records();
        self.members.iter().any(|member| {
            let stays = member.id != id && !self.operator.requested_removal(member.id);
            let node = member.node.as_ref().filter(|_| stays);
            node.is_some_and(|node| {
                let replica = &node.replica;
                let all = replica.state().history().last >= records;
                all && replica.state().gap().is_none()
                    && member.root.has_durable_history(replica.state_dir())
            })
        })
    }

    fn pause_member(&mut self) {
        let id = self.random_member();
        let until = self.now + self.dice.skewed(100 * MS, 8 * SECOND);
        self.coverage.fault("member paused");
        self.trace.log(
            self.now,
            format_args!("member {id} is stopped until {until}"),
        );
        self.member(id).paused_until = until;
    }

    fn jump_wall_clock(&mut self) {
        let id = self.random_member();
        let span = self.dice.range(1, 900_000) as i64;
        let sign = if self.dice.chance(500) { 1 } else { -1 };
        let far = self.dice.chance(300);
        self.coverage.fault("member's calendar jumped");
        self.deliveries.lose_late_requests();
        self.member(id).calendar = sign * if far { span } else { span / 1_000 };
    }

    fn cut(&mut self, links: Vec<(Place, Place)>, low: Micros, high: Micros) {
        for (from, to) in &links {
            self.net.cut(*from, *to);
        }
        self.trace.log(self.now, format_args!("cut: {links:?}"));
        self.repair_after(low, high, FaultRepair::Links(links));
    }

    fn others(&self, id: u64) -> Vec<Place> {
        let present = self.present().into_iter();
        let others = present.filter(|other| *other != id);
        others.map(Place::Member).collect()
    }

    fn cut_one_way(&mut self) {
        let id = self.random_member();
        let here = Place::Member(id);
        let others = self.others(id);
        // A group may have shrunk to one member.
        if others.is_empty() {
            return;
        }
        let links = match self.dice.below(3) {
            0 => others.into_iter().map(|other| (here, other)).collect(),
            1 => others.into_iter().map(|other| (other, here)).collect(),
            _ => vec![(here, *self.dice.pick(&others))],
        };
        self.coverage.fault("link cut one way");
        self.cut(links, 200 * MS, 8 * SECOND);
    }

    fn isolate(&mut self) {
        let id = self.random_member();
        let here = Place::Member(id);
        let mut places = self.others(id);
        if self.dice.chance(500) {
            places.extend((0..self.plan.workers).map(Place::Worker));
        }
        let both = |other| [(here, other), (other, here)];
        let links = places.into_iter().flat_map(both).collect();
        self.coverage.fault("member cut off");
        self.cut(links, 200 * MS, 9 * SECOND);
    }

    fn split(&mut self) {
        let members = self.members.len() as u64;
        let left: Vec<bool> = (0..members).map(|_| self.dice.chance(500)).collect();
        let mut links = Vec::new();
        for a in 1..=members {
            for b in 1..=members {
                if left[a as usize - 1] != left[b as usize - 1] {
                    links.push((Place::Member(a), Place::Member(b)));
                }
            }
        }
        self.coverage.fault("group split");
        self.cut(links, 200 * MS, 7 * SECOND);
    }

    fn slow_disk(&mut self) {
        let id = self.random_member();
        self.coverage.fault("member's disk slow");
        self.member(id).log.set_sync(SLOW_SYNC);
        self.repair_after(500 * MS, 6 * SECOND, FaultRepair::Disk(id));
    }

    fn fail_disk(&mut self) {
        let id = self.random_member();
        let member = self.member(id);
        if member.node.is_some() {
            member.may_stop = true;
            member.log.fail_next();
        }
    }

    /// Simulates another process filling the disk.
    fn fill_disk(&mut self) {
        let id = self.random_member();
        let (space, what) = match self.dice.chance(500) {
            true => (SpaceLevel::Low, "member's disk nearly full"),
            false => (SpaceLevel::Full, "member's disk full"),
        };
        self.coverage.fault(what);
        self.trace.log(self.now, format_args!("{what}: {id}"));
        self.member(id).space = space;
        self.repair_after(500 * MS, 8 * SECOND, FaultRepair::Space(id));
    }

    fn hand_over(&mut self) {
        let id = self.random_member();
        if self.dice.chance(700) {
            let present = self.present();
            let to = *self.dice.pick(&present);
            self.coverage.fault("leadership handed over");
            self.trace.log(
                self.now,
                format_args!("member {id} is asked to hand over to {to}"),
            );
            self.input(id, Input::Transfer(to));
        } else {
            self.coverage.fault("election forced");
            self.input(id, Input::Campaign);
        }
    }

    /// Has the operator add, remove or replace a member.
    fn change_members(&mut self) {
        let present = self.present();
        let room = self.members.len() < MEMBERS_MAX;
        if !self.operator.idle() || !self.ready {
            return;
        }
        let old = self.random_member();
        match self.dice.below(3) {
            0 if present.len() > 3 => self.queue_operator_task(Task::Shrink(old)),
            1 if room => self.queue_operator_task(Task::Replace(old)),
            _ if room && present.len() < 6 => self.queue_operator_task(Task::Grow),
            _ => {}
        }
    }

    /// Replaces a member's disk with an empty one. The member must not rejoin under its old id.
    fn wipe_disk(&mut self) {
        let room = self.members.len() < MEMBERS_MAX;
        let voters = self.voters();
        if !self.operator.idle() || !self.ready || !room || voters.len() < 3 {
            return;
        }
        let id = *self.dice.pick(&voters);
        // If most founders were wiped and restarted with their original config, they would
        // bootstrap a second farm, because none of them remembers the first
        // (docs/runbooks/change-members.md).
        let founders = self.plan.members;
        let emptied = self.members[..founders as usize]
            .iter()
            .filter(|member| member.wiped)
            .count() as u64;
        if id <= founders && (emptied + 1) * 2 > founders {
            return;
        }
        let lost = voters
            .iter()
            .any(|voter| self.members[*voter as usize - 1].gone);
        if lost || self.member(id).node.is_none() || !self.history_elsewhere(id) {
            return;
        }
        self.crash_member(id, Crash::PowerLost);
        self.coverage.fault("member's disk wiped");
        self.trace
            .log(self.now, format_args!("member {id} loses its disk"));
        self.member(id).wipe();
        self.queue_operator_task(Task::Replace(id));
    }

    /// The voters according to the leader; empty while a change is in progress.
    fn voters(&mut self) -> Vec<u64> {
        let Some(leader) = self.leader() else {
            return Vec::new();
        };
        let status = self
            .member(leader)
            .node
            .as_ref()
            .map(|n| n.replica.status());
        match status {
            Some(status) if status.outgoing.is_empty() && !status.changing => status.voters,
            _ => Vec::new(),
        }
    }

    fn random_worker(&mut self) -> usize {
        self.dice.index(self.workers.len())
    }

    fn kill_worker(&mut self) {
        let worker = self.random_worker();
        if self.workers[worker].running.is_some() {
            self.coverage.fault("worker killed");
            self.stop_worker(worker);
        }
    }

    /// Stops a worker's process. A new one starts after a while.
    pub fn stop_worker(&mut self, worker: usize) {
        self.workers[worker].running = None;
        let streams: Vec<StreamId> = self
            .streams
            .iter()
            .filter(|(_, stream)| stream.worker == worker)
            .map(|(id, _)| *id)
            .collect();
        for stream in streams {
            self.break_at(stream, SECOND);
        }
        match self.healing {
            true => self.repair_after(MS, 10 * MS, FaultRepair::Worker(worker)),
            false => self.repair_after(50 * MS, 6 * SECOND, FaultRepair::Worker(worker)),
        }
    }

    /// Called when a worker has called the cloud. This is a good time for it to die, before or
    /// after the response, or to stall until another worker has its task.
    pub fn on_cloud_call_sent(&mut self, worker: usize) {
        if self.healing || self.plan.has_user() {
            return;
        }
        if self.dice.chance(30) {
            let start = self.workers[worker].starts;
            let end = FaultRepair::EndWorker(worker, start);
            self.repair_after(MS, 500 * MS, end);
        } else if self.dice.chance(20) {
            self.coverage.fault("worker paused in a call");
            let ttl = self.plan.lease_ttl.as_micros() as Micros;
            let until = self.now + ttl + self.dice.range(0, 4 * SECOND);
            self.workers[worker].paused_until = until;
        }
    }

    fn pause_worker(&mut self) {
        let worker = self.random_worker();
        if self.workers[worker].paused_until > self.now {
            return;
        }
        self.coverage.fault("worker paused");
        let until = self.now + self.dice.skewed(200 * MS, 12 * SECOND);
        self.workers[worker].paused_until = until;
    }

    fn cut_worker(&mut self) {
        let worker = self.random_worker();
        let here = Place::Worker(worker);
        let one_way = self.dice.below(3);
        let links = (1..=self.members.len() as u64)
            .map(Place::Member)
            .flat_map(|member| {
                let out = (one_way != 1).then_some((here, member));
                let back = (one_way != 2).then_some((member, here));
                out.into_iter().chain(back)
            })
            .collect();
        self.coverage.fault("worker cut off");
        self.cut(links, 300 * MS, 12 * SECOND);
    }

    fn cut_from_cloud(&mut self) {
        let worker = self.random_worker();
        let here = Place::Worker(worker);
        let links = vec![(here, Place::Cloud), (Place::Cloud, here)];
        self.coverage.fault("worker cut from the cloud");
        self.cut(links, 200 * MS, 5 * SECOND);
    }

    fn drain_worker(&mut self) {
        let worker = self.random_worker();
        if self.workers[worker].running.is_some() {
            self.coverage.fault("worker drained");
            self.begin_leaving(worker);
        }
    }

    fn break_stream(&mut self) {
        let streams: Vec<StreamId> = self.streams.keys().copied().collect();
        if !streams.is_empty() {
            let stream = *self.dice.pick(&streams);
            self.break_at(stream, 100 * MS);
        }
    }

    /// Hangs an instance of a fleet that replaces it well within the healing period. Returns
    /// whether there was one.
    fn hang_instance(&mut self) -> bool {
        let fleets = self.oracle.ledger().fleets();
        let hung = self.cloud.hang_one(self.now, |name| {
            let fleet = fleets.get(name);
            fleet.is_some_and(|fleet| fleet.spec.health.replace_after.is_some())
        });
        let Some((fleet, name)) = hung else {
            return false;
        };
        self.coverage.fault("instance hung");
        self.trace
            .log(self.now, format_args!("instance {fleet}/{name} hangs"));
        true
    }

    fn crash_instance(&mut self) {
        if self.plan.starts_current() && self.dice.chance(500) && self.hang_instance() {
            return;
        }
        // Prefer fleets without a rollout, where the instance is repaired instead of being replaced
        // anyway.
        let resting: Vec<FleetName> = self
            .oracle
            .ledger()
            .fleets()
            .iter()
            .filter(|(_, fleet)| fleet.good.is_some() && fleet.active.is_none())
            .map(|(name, _)| name.clone())
            .collect();
        let any = resting.is_empty() || self.dice.chance(200);
        let crashed = self
            .cloud
            .crash_one(self.now, |fleet| any || resting.contains(fleet));
        if let Some((fleet, name)) = crashed {
            self.coverage.fault("instance crashed");
            self.checks.effects.crashed(&fleet, &name);
            self.trace
                .log(self.now, format_args!("instance {fleet}/{name} stops"));
        }
    }

    /// Repairs a fault.
    pub fn on_repair(&mut self, repair_fault: FaultRepair) {
        match repair_fault {
            FaultRepair::Start(id) => self.start_member(id),
            FaultRepair::Links(links) => {
                self.trace
                    .log(self.now, format_args!("repaired: {links:?}"));
                for (from, to) in links {
                    self.net.repair_fault(from, to);
                }
            }
            FaultRepair::Disk(id) => self.member(id).log.set_sync(SYNC),
            FaultRepair::Space(id) => self.member(id).space = SpaceLevel::Room,
            FaultRepair::Worker(worker) => self.start_worker(worker),
            FaultRepair::EndWorker(worker, start) => {
                let of = &self.workers[worker];
                if !self.healing && of.starts == start && of.running.is_some() {
                    self.coverage.fault("worker killed in a call");
                    self.stop_worker(worker);
                }
            }
            FaultRepair::Stand(id) => self.input(id, Input::Campaign),
        }
    }

    /// Repairs all faults permanently.
    pub fn heal(&mut self) {
        self.healing = true;
        self.armed.clear();
        self.net.heal();
        self.trace.log(self.now, format_args!("healing begins"));
        for id in self.present() {
            self.member(id).paused_until = 0;
            self.member(id).calendar = 0;
            self.member(id).log.set_sync(SYNC);
            self.member(id).space = SpaceLevel::Room;
            self.start_member(id);
        }
        for worker in 0..self.workers.len() {
            self.workers[worker].paused_until = 0;
            self.start_worker(worker);
        }
    }
}
