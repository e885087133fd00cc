//! Follows a run, its log and its rollouts together, across member failures.
//!
//! A broken stream resumes on another member: a run from its sequence number, a log from its
//! positions. [`StreamFollower`] receives everything as [`FollowEvent`]s. It also handles Ctrl-C, `--timeout`,
//! and periodic progress lines when there is no terminal.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use oast_daemon::clock::{Clock, SleepFuture, SystemClock};
use oast_proto::v1;
use tokio::sync::mpsc;
use tonic::{Response, Status, Streaming};

use crate::client::{FarmClient, MemberClient};
use crate::command::fleets::evidence;
use crate::output::{now_ms, print_note};

/// Delay before a broken stream is resumed.
const PAUSE: Duration = Duration::from_millis(200);
/// Maximum number of consecutive stream failures without a message in between.
const BREAKS_MAX: u32 = 20;
/// Capacity of the event queue.
const QUEUE: usize = 64;
/// Idle timeout for a log after the followed object has ended. A long log may take longer as long
/// as lines keep arriving.
const LAST_LINES: Duration = Duration::from_secs(3);
/// Without a terminal, a progress line is printed after this long without output.
const HEARTBEAT: Duration = Duration::from_secs(60);

/// An event from the followed streams.
#[derive(Debug)]
pub enum FollowEvent {
    /// The run's current state.
    Run(v1::Run),
    /// A rollout's current state.
    Rollout(v1::Rollout),
    /// A fleet's current state.
    Fleet(v1::Fleet),
    /// Lines of a log.
    Lines(v1::LogLines),
    /// Lines of a fleet's instances.
    FleetLines(v1::FleetLogLines),
    /// All that is stored so far about the failed instances of some rollouts.
    Evidence(Vec<v1::InstanceEvidence>),
    /// A stream broke and is being resumed.
    Resumed,
    /// Nothing was received for a while.
    Silence,
}

/// Why following ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FollowEnd {
    /// The followed objects have ended.
    Itself,
    /// Ctrl-C.
    Interrupted,
    /// `--timeout` expired.
    TimedOut,
}

type StreamFuture<'a> = Pin<Box<dyn Future<Output = Result<StreamKind, Status>> + 'a>>;

/// Which stream ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StreamKind {
    State,
    Logs,
}

/// Several streams of one farm.
pub struct StreamFollower<'a> {
    client: &'a FarmClient,
    work: FuturesUnordered<StreamFuture<'a>>,
    sender: mpsc::Sender<FollowEvent>,
    events: mpsc::Receiver<FollowEvent>,
    rollouts: BTreeSet<String>,
    states: usize,
    logs: usize,
}

impl std::fmt::Debug for StreamFollower<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StreamFollower")
            .field("states", &self.states)
            .field("logs", &self.logs)
            .finish_non_exhaustive()
    }
}

impl<'a> StreamFollower<'a> {
    /// Creates a follower without any streams.
    pub fn new(client: &'a FarmClient) -> StreamFollower<'a> {
        let (sender, events) = mpsc::channel(QUEUE);
        let rollouts = BTreeSet::new();
        StreamFollower {
            client,
            work: FuturesUnordered::new(),
            sender,
            events,
            rollouts,
            states: 0,
            logs: 0,
        }
    }

    /// Follows a run until it ends.
    pub fn run(&mut self, id: &str) {
        let (client, sender, id) = (self.client, self.sender.clone(), id.to_owned());
        self.states += 1;
        self.work.push(Box::pin(async move {
            let seq = Cell::new(0);
            let open = |member: MemberClient| {
                let request = v1::WatchRunRequest {
                    run: id.clone(),
                    after_seq: seq.get(),
                };
                async move { member.runs().watch_run(request).await }
            };
            forward_stream(client, &sender, open, |run: v1::Run| {
                seq.set(run.seq);
                let is_ended = run.ended;
                (FollowEvent::Run(run), is_ended)
            })
            .await?;
            Ok(StreamKind::State)
        }));
    }

    /// Follows a rollout until it ends. A second call for the same one does nothing.
    pub fn rollout(&mut self, id: &str) {
        if !self.rollouts.insert(id.to_owned()) {
            return;
        }
        let (client, sender, id) = (self.client, self.sender.clone(), id.to_owned());
        self.states += 1;
        self.work.push(Box::pin(async move {
            let seq = Cell::new(0);
            let open = |member: MemberClient| {
                let request = v1::WatchRolloutRequest {
                    rollout: id.clone(),
                    after_seq: seq.get(),
                };
                async move { member.fleets().watch_rollout(request).await }
            };
            forward_stream(client, &sender, open, |rollout: v1::Rollout| {
                seq.set(rollout.seq);
                let is_ended = rollout.ended;
                (FollowEvent::Rollout(rollout), is_ended)
            })
            .await?;
            Ok(StreamKind::State)
        }));
    }

    /// Follows a fleet, which has no end.
    pub fn fleet(&mut self, name: &str) {
        let (client, sender, name) = (self.client, self.sender.clone(), name.to_owned());
        self.states += 1;
        self.work.push(Box::pin(async move {
            let open = |member: MemberClient| {
                let request = v1::GetFleetRequest {
                    fleet: name.clone(),
                };
                async move { member.fleets().watch_fleet(request).await }
            };
            forward_stream(client, &sender, open, |fleet: v1::Fleet| {
                (FollowEvent::Fleet(fleet), false)
            })
            .await?;
            Ok(StreamKind::State)
        }));
    }

    /// Follows a fleet only for as long as something else is being followed.
    pub fn fleet_in_background(&mut self, name: &str) {
        self.fleet(name);
        self.states -= 1;
    }

    /// Follows a run's log, starting after these positions.
    pub fn logs(&mut self, run: &str, follow: bool, after: Vec<v1::LogPosition>) {
        let run = run.to_owned();
        self.log_stream(after, move |member, after| {
            let request = v1::TailLogsRequest {
                run: run.clone(),
                task: String::new(),
                follow,
                after,
            };
            async move { member.runs().tail_logs(request).await }
        });
    }

    /// Follows the log of an execution, or of a rollout's hooks, until it ends.
    pub fn command_log(&mut self, of: &str) {
        let of = of.to_owned();
        self.log_stream(Vec::new(), move |member, after| {
            let request = v1::TailCommandLogRequest {
                of: of.clone(),
                follow: true,
                after,
            };
            async move { member.fleets().tail_command_log(request).await }
        });
    }

    /// Follows the log that `tail` opens after the given positions.
    fn log_stream<Fut>(
        &mut self,
        after: Vec<v1::LogPosition>,
        tail: impl Fn(MemberClient, Vec<v1::LogPosition>) -> Fut + 'a,
    ) where
        Fut: Future<Output = Result<Response<Streaming<v1::LogLines>>, Status>> + 'a,
    {
        let (client, sender) = (self.client, self.sender.clone());
        self.logs += 1;
        self.work.push(Box::pin(async move {
            let read: BTreeMap<_, _> = after
                .into_iter()
                .map(|p| ((p.task, p.token), p.offset))
                .collect();
            let read = RefCell::new(read);
            let open = |member: MemberClient| {
                let read = read.borrow();
                let after = read.iter().map(|((task, token), offset)| v1::LogPosition {
                    task: task.clone(),
                    token: *token,
                    offset: *offset,
                });
                tail(member, after.collect())
            };
            pump_to_end(client, &sender, open, |lines: v1::LogLines| {
                for position in &lines.positions {
                    read.borrow_mut()
                        .insert((position.task.clone(), position.token), position.offset);
                }
                (FollowEvent::Lines(lines), false)
            })
            .await?;
            Ok(StreamKind::Logs)
        }));
    }

    /// Reads or follows the logs of a fleet's instances. A broken stream resumes after the newest
    /// line.
    pub fn fleet_logs(&mut self, request: v1::TailFleetLogsRequest) {
        let (client, sender) = (self.client, self.sender.clone());
        self.logs += 1;
        self.work.push(Box::pin(async move {
            let began_us = now_ms().saturating_mul(1000);
            let (newest, is_resumed) = (Cell::new(None::<u64>), Cell::new(false));
            let open = |member: MemberClient| {
                let mut request = request.clone();
                let start = newest.get().map(|at| at.saturating_add(1));
                // Without a line so far, only new ones can have been missed.
                let start =
                    start.or_else(|| (request.follow && is_resumed.get()).then_some(began_us));
                if let Some(start) = start {
                    (request.since_us, request.tail) = (start.max(request.since_us), None);
                }
                let is_resumed = &is_resumed;
                async move {
                    let opened = member.diagnosis().tail_fleet_logs(request).await;
                    is_resumed.set(is_resumed.get() || opened.is_ok());
                    opened
                }
            };
            pump_to_end(client, &sender, open, |log_lines: v1::FleetLogLines| {
                let last = log_lines.lines.iter().map(|line| line.at_us).max();
                newest.set(newest.get().max(last));
                (FollowEvent::FleetLines(log_lines), false)
            })
            .await?;
            Ok(StreamKind::Logs)
        }));
    }

    /// Fetches the evidence of these rollouts once.
    pub fn evidence(&mut self, rollouts: Vec<String>) {
        let (client, sender) = (self.client, self.sender.clone());
        self.states += 1;
        self.work.push(Box::pin(async move {
            let evidence_items = evidence::of_rollouts(client, &rollouts).await;
            // The receiver may be gone.
            let _ = sender.send(FollowEvent::Evidence(evidence_items)).await;
            Ok(StreamKind::State)
        }));
    }

    /// Passes every event to `show` until the end, Ctrl-C or the time limit. `show` may add more
    /// streams to follow.
    pub async fn until_end(
        mut self,
        limit: Option<Duration>,
        mut show: impl FnMut(FollowEvent, &mut StreamFollower<'a>) -> anyhow::Result<()>,
    ) -> anyhow::Result<FollowEnd> {
        let clock = SystemClock;
        let mut late = limit.map(|limit| clock.sleep(limit));
        let mut last_lines: Option<SleepFuture> = None;
        let mut interrupt = std::pin::pin!(tokio::signal::ctrl_c());
        let states_wanted = self.states > 0;
        loop {
            let states_over = states_wanted && self.states == 0;
            if self.logs == 0 && (states_over || !states_wanted) {
                while let Ok(event) = self.events.try_recv() {
                    show(event, &mut self)?;
                }
                // One of the last events may have added another rollout.
                if self.states == 0 {
                    return Ok(FollowEnd::Itself);
                }
            }
            if states_over && last_lines.is_none() {
                last_lines = Some(clock.sleep(LAST_LINES));
            }
            tokio::select! {
                biased;
                _ = &mut interrupt => return Ok(FollowEnd::Interrupted),
                Some(event) = self.events.recv() => {
                    show(event, &mut self)?;
                    // Restarted only now, because a pager can block `show` for any length of time.
                    last_lines = None;
                }
                Some(done) = self.work.next(), if !self.work.is_empty() => match done? {
                    StreamKind::State => self.states -= 1,
                    StreamKind::Logs => self.logs -= 1,
                },
                () = sleep_if_set(&mut late), if late.is_some() => return Ok(FollowEnd::TimedOut),
                () = sleep_if_set(&mut last_lines), if last_lines.is_some() => {
                    if self.logs > 0 {
                        print_note("(the log may be incomplete; run `oast logs RUN` for the full \
                            log)");
                    }
                    return Ok(FollowEnd::Itself);
                }
                () = clock.sleep(HEARTBEAT) => show(FollowEvent::Silence, &mut self)?,
            }
        }
    }
}

async fn sleep_if_set(sleep: &mut Option<SleepFuture>) {
    match sleep {
        Some(sleep) => sleep.as_mut().await,
        None => std::future::pending().await,
    }
}

/// Forwards a stream's messages until one is marked as the last.
async fn forward_stream<T, Open, Fut>(
    client: &FarmClient,
    sender: &mpsc::Sender<FollowEvent>,
    open: Open,
    take: impl FnMut(T) -> (FollowEvent, bool),
) -> Result<(), Status>
where
    Open: Fn(MemberClient) -> Fut,
    Fut: Future<Output = Result<Response<Streaming<T>>, Status>>,
{
    pump_with_resume(client, sender, open, take, false).await
}

/// Like [`forward_stream`], but also stops when the stream itself ends.
async fn pump_to_end<T, Open, Fut>(
    client: &FarmClient,
    sender: &mpsc::Sender<FollowEvent>,
    open: Open,
    take: impl FnMut(T) -> (FollowEvent, bool),
) -> Result<(), Status>
where
    Open: Fn(MemberClient) -> Fut,
    Fut: Future<Output = Result<Response<Streaming<T>>, Status>>,
{
    pump_with_resume(client, sender, open, take, true).await
}

async fn pump_with_resume<T, Open, Fut>(
    client: &FarmClient,
    sender: &mpsc::Sender<FollowEvent>,
    open: Open,
    mut take: impl FnMut(T) -> (FollowEvent, bool),
    end_is_end: bool,
) -> Result<(), Status>
where
    Open: Fn(MemberClient) -> Fut,
    Fut: Future<Output = Result<Response<Streaming<T>>, Status>>,
{
    let mut breaks = 0;
    loop {
        let (mut stream, member) = client.open(&open).await?;
        let opened_at = SystemClock.monotonic();
        let broken = loop {
            match stream.message().await {
                Ok(Some(message)) => {
                    breaks = 0;
                    let (event, last) = take(message);
                    // The receiver is gone, so stop.
                    if sender.send(event).await.is_err() || last {
                        return Ok(());
                    }
                }
                Ok(None) if end_is_end => return Ok(()),
                Ok(None) => break None,
                Err(status) => break Some(status),
            }
        };
        // A quiet stream that lasted this long was working.
        if SystemClock.monotonic() >= opened_at + HEARTBEAT {
            breaks = 0;
        }
        breaks += 1;
        match broken {
            Some(status) if client.outlives(&status) && breaks < BREAKS_MAX => continue,
            // An error from the member is final, but a connection error may be transient.
            Some(status) if !is_resumable(&status) || breaks >= BREAKS_MAX => return Err(status),
            _ => {}
        }
        client.fail_over_from(&member);
        SystemClock.sleep(PAUSE).await;
        if breaks == 1 && sender.send(FollowEvent::Resumed).await.is_err() {
            return Ok(());
        }
    }
}

fn is_resumable(status: &Status) -> bool {
    crate::client::is_retryable(status) || oast_proto::fault::stable_reason(status).is_none()
}
