//! The worker's side of the session: find the leader, send Hello, send heartbeats, resend reports
//! and execute assignments.

use std::time::Duration;

use oast_model::ids::LeaseToken;

use crate::event::Event;
use crate::network::Place;
use crate::queue::{MS, Micros, SECOND};
use crate::stream::{Down, Packet, StreamId, Up};
use crate::worker::{Link, Live, Watching};
use crate::world::World;

/// Initial and maximum backoff after a failed session.
const BACKOFF_MIN: Micros = 50 * MS;
const BACKOFF_MAX: Micros = SECOND;
/// Redirects followed without a pause.
const REDIRECTS_MAX: u32 = 3;
/// Timeout for a member's Welcome or Redirect.
const WELCOME_MAX: Micros = 5 * SECOND;
/// Heartbeat intervals without a reply after which the connection counts as dead.
const UNANSWERED_MAX: u32 = 4;
/// Interval for checking unacknowledged reports.
const REPEAT_CHECK: Micros = SECOND;
/// Polling interval for the fleets.
const LOOK: Micros = 100 * MS;
/// Time allowed for the final reports when the worker leaves.
pub const GOODBYE: Micros = 3 * SECOND;
/// Layers named in one heartbeat.
const CACHED_MAX: usize = 8;

impl World {
    /// Schedules a worker's next wake-up.
    pub fn wake_worker_at(&mut self, worker: usize, at: Micros) {
        let now = self.now;
        let start = self.workers[worker].starts;
        if let Some(running) = self.workers[worker].running.as_mut() {
            running.wake += 1;
            let wake = running.wake;
            let event = Event::WorkerWake {
                worker,
                start,
                wake,
            };
            self.queue.put(at.max(now), event);
        }
    }

    /// Handles a worker's wake-up.
    pub fn on_worker_wake(&mut self, worker: usize, start: u32, wake: u64) {
        let current = self.workers[worker].starts == start
            && self.workers[worker]
                .running
                .as_ref()
                .is_some_and(|running| running.wake == wake);
        if current {
            self.worker_turn(worker);
        }
    }

    /// Runs a worker's due actions.
    pub fn worker_turn(&mut self, worker: usize) {
        let now = self.now;
        let Some(running) = self.workers[worker].running.as_mut() else {
            return;
        };
        running.set_time(now);
        let next = match &mut running.link {
            Link::Resting { until } if *until <= now => {
                self.send_hello(worker);
                now + WELCOME_MAX
            }
            Link::Resting { until } => *until,
            Link::Greeting { stream, until, .. } => {
                if *until <= now {
                    let stream = *stream;
                    self.lose_session(worker, Some(stream), false);
                    return;
                }
                *until
            }
            Link::Live(_) => match self.live_turn(worker) {
                Some(next) => next,
                None => return,
            },
        };
        self.wake_worker_at(worker, next);
    }

    fn send_hello(&mut self, worker: usize) {
        let now = self.now;
        let members = self.members.len() as u64;
        let w = &mut self.workers[worker];
        let member = w.leader.take().unwrap_or_else(|| {
            let member = w.next_member;
            w.next_member = member % members + 1;
            member
        });
        let (name, slots, provider) = (w.name.clone(), w.slots, w.provider);
        let Some(running) = w.running.as_mut() else {
            return;
        };
        let sent = running.monotonic();
        let hello = Up::Hello {
            name,
            incarnation: running.incarnation,
            slots,
            provider,
            held: running.held(),
        };
        running.sessions += 1;
        let stream = self.open_stream(worker, member);
        if let Some(running) = self.workers[worker].running.as_mut() {
            running.link = Link::Greeting {
                stream,
                sent,
                until: now + WELCOME_MAX,
            };
        }
        self.send_up(stream, hello);
    }

    /// Ends the session, backs off, and then tries the next member.
    pub fn lose_session(&mut self, worker: usize, stream: Option<StreamId>, redirected: bool) {
        let now = self.now;
        if let Some(stream) = stream {
            self.abandon_stream(stream);
        }
        let rest = self.rng.range(50, 150);
        let Some(running) = self.workers[worker].running.as_mut() else {
            return;
        };
        let until = if redirected && running.redirects < REDIRECTS_MAX {
            running.redirects += 1;
            now
        } else {
            running.redirects = 0;
            running.backoff = (running.backoff * 2).clamp(BACKOFF_MIN, BACKOFF_MAX);
            now + running.backoff * rest / 100
        };
        running.watching.clear();
        running.link = Link::Resting { until };
        self.wake_worker_at(worker, until);
    }

    fn live_turn(&mut self, worker: usize) -> Option<Micros> {
        let now = self.now;
        let running = self.workers[worker].running.as_mut()?;
        let monotonic = running.monotonic();
        let number = running.sessions;
        let (held, obeyed) = (running.held(), running.newest.1);
        let Link::Live(live) = &mut running.link else {
            return None;
        };
        let stream = live.stream;
        let mut up = Vec::new();
        if live.next_beat <= now {
            let patience = Duration::from_micros(live.heartbeat) * UNANSWERED_MAX;
            let oldest = live.unanswered.first();
            if oldest.is_some_and(|(_, sent)| *sent + patience <= monotonic) {
                self.lose_session(worker, Some(stream), false);
                return None;
            }
            live.next_beat = now + live.heartbeat;
            live.beat += 1;
            live.unanswered.push((live.beat, monotonic));
            let skip = running.cached.len().saturating_sub(CACHED_MAX);
            up.push(Up::Heartbeat {
                number: live.beat,
                cached: running.cached[skip..].to_vec(),
                held,
                obeyed,
            });
        }
        if live.next_repeat <= now {
            live.next_repeat = now + REPEAT_CHECK;
        }
        for report in running.outbox.take_due(number, monotonic) {
            up.push(Up::Report(report));
        }
        let look = live.next_look <= now;
        if look {
            live.next_look = now + LOOK;
        }
        let mut next = live.next_beat.min(live.next_repeat);
        if !running.watching.is_empty() {
            next = next.min(live.next_look);
        }
        if let Some(by) = live.leaving {
            if running.outbox.tokens().is_empty() || by <= now {
                self.stop_worker(worker);
                return None;
            }
            next = next.min(by);
        }
        if look {
            up.extend(self.observe(worker));
        }
        for message in up {
            self.send_up(stream, message);
        }
        Some(next)
    }

    /// Returns the fleet observations that changed since they were last sent. Each comes from the
    /// previous poll, because a poll takes time.
    fn observe(&mut self, worker: usize) -> Vec<Up> {
        let now = self.now;
        if self.net.is_cut(Place::Worker(worker), Place::Cloud)
            || self.net.is_cut(Place::Cloud, Place::Worker(worker))
        {
            return Vec::new();
        }
        let Some(running) = self.workers[worker].running.as_mut() else {
            return Vec::new();
        };
        let mut changed = Vec::new();
        for (fleet, watching) in &mut running.watching {
            let look = super::work::observation(&self.cloud, &watching.watch, now);
            let before = watching.look.replace(look);
            if before.is_some() && before != watching.sent {
                watching.sent.clone_from(&before);
                changed.extend(before.map(|seen| Up::Observation(fleet.clone(), Box::new(seen))));
            }
        }
        changed
    }

    /// Handles a packet for a worker.
    pub fn on_worker_packet(&mut self, worker: usize, stream: StreamId, packet: Packet) {
        let now = self.now;
        let Some(running) = self.workers[worker].running.as_mut() else {
            return;
        };
        running.set_time(now);
        let current = match &running.link {
            Link::Greeting { stream: ours, .. } => *ours == stream,
            Link::Live(live) => live.stream == stream,
            Link::Resting { .. } => false,
        };
        if !current {
            return;
        }
        match packet {
            Packet::Up(_) => {}
            Packet::Close => self.lose_session(worker, Some(stream), false),
            Packet::Down(down) => {
                self.handle_leader_message(worker, stream, down);
                self.worker_turn(worker);
            }
        }
    }

    fn handle_leader_message(&mut self, worker: usize, stream: StreamId, down: Down) {
        let now = self.now;
        let members = self.members.len() as u64;
        let w = &mut self.workers[worker];
        let Some(running) = w.running.as_mut() else {
            return;
        };
        let greeting = match &running.link {
            Link::Greeting { sent, .. } => Some(*sent),
            _ => None,
        };
        match down {
            Down::Redirect(leader) => {
                if running.redirects < REDIRECTS_MAX {
                    w.leader = leader.map(|leader| leader.clamp(1, members));
                }
                self.lose_session(worker, Some(stream), leader.is_some());
            }
            Down::Welcome {
                term,
                applied,
                ttl,
                heartbeat,
            } => {
                let Some(sent_hello) = greeting else { return };
                if (term, applied) < running.newest {
                    self.lose_session(worker, Some(stream), false);
                    return;
                }
                running.newest = (term, applied);
                running.backoff = 0;
                running.redirects = 0;
                running.link = Link::Live(Live {
                    stream,
                    sent_hello,
                    ttl,
                    heartbeat: heartbeat.as_micros() as Micros,
                    unanswered: Vec::new(),
                    beat: 0,
                    next_beat: now,
                    next_repeat: now + REPEAT_CHECK,
                    next_look: now,
                    leaving: None,
                });
            }
            // The first message must be one of the two above.
            _ if greeting.is_some() => self.lose_session(worker, Some(stream), false),
            Down::Assignments {
                term,
                applied,
                begin,
                ended,
            } => {
                let at = (term, applied);
                if self.trace.keeps_text() {
                    let tokens: Vec<LeaseToken> = begin.iter().map(|a| a.token).collect();
                    self.trace.log(
                        now,
                        format_args!(
                            "worker {worker} hears at {at:?}, newest {:?}: begin {tokens:?}, ended {ended:?}",
                            running.newest
                        ),
                    );
                }
                if at < running.newest {
                    return;
                }
                running.newest = at;
                if let Link::Live(live) = &mut running.link
                    && !ended.is_empty()
                {
                    live.next_beat = now;
                }
                for token in ended {
                    self.end_work(worker, token);
                }
                for assignment in begin {
                    self.begin_work(worker, assignment);
                }
                self.confirm_contact(worker, None);
            }
            Down::Ack { number, refused } => {
                let settled = running.outbox.settle(number, refused);
                if let Some(settled) = settled {
                    if settled.unwanted {
                        self.end_work(worker, settled.token);
                    }
                    if let Some(sent) = settled.sent {
                        self.confirm_contact(worker, Some(sent));
                    }
                }
            }
            Down::Alive(number) => {
                let Link::Live(live) = &mut running.link else {
                    return;
                };
                let beat = live.unanswered.iter().find(|(beat, _)| *beat == number);
                let sent = beat.map(|(_, sent)| *sent);
                live.unanswered.retain(|(beat, _)| *beat > number);
                if let Some(sent) = sent {
                    self.confirm_contact(worker, Some(sent));
                }
            }
            Down::Observe(watches) => {
                let mut old = std::mem::take(&mut running.watching);
                for watch in watches {
                    let name = watch.fleet.name.clone();
                    let sent = old.remove(&name).and_then(|old| old.sent);
                    let watching = Watching {
                        watch,
                        look: None,
                        sent,
                    };
                    running.watching.insert(name, watching);
                }
            }
        }
    }

    /// Records that the leader received the message sent at `sent`; `None` means the Hello.
    fn confirm_contact(&mut self, worker: usize, sent: Option<Duration>) {
        let Some(running) = self.workers[worker].running.as_mut() else {
            return;
        };
        let Link::Live(live) = &running.link else {
            return;
        };
        let sent = sent.unwrap_or(live.sent_hello);
        running.contact.confirm(sent, live.ttl);
    }

    fn end_work(&mut self, worker: usize, token: LeaseToken) {
        let Some(running) = self.workers[worker].running.as_mut() else {
            return;
        };
        running.jobs.remove(&token);
        running.outbox.discard(token);
    }
}
