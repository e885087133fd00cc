//! Merges the journals of a fleet's instances into one stream.
//!
//! ```text
//! past:    every instance's last N lines -> the newest N of all, in time order
//! follow:  one reader per instance, from its cursor -> bounded buffer -> sorted, several times a second
//! ```
//!
//! Readers never wait for the user. Lines that do not fit into the buffer are dropped and counted,
//! so a slow user sees current lines and a notice instead of falling behind without limit.

mod buffer;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream, FuturesUnordered};
use oast_daemon::clock::{Clock, with_timeout};
use oast_daemon::metrics::CounterFamily;
use oast_guest_protocol::{GuestLogLine, GuestLogQuery};
use oast_proto::fleet_logs::NO_RUNNING_INSTANCE;
use oast_proto::v1;
use oast_proto::worker::v1::shell_from_worker::Message as Up;

use crate::callback::{CallSender, send_message};
use buffer::{LineBuffer, NewestLines, memory_cost};

/// Interval between two deliveries. A line waits for at most two, so that it can be sorted among
/// lines that arrive a little later.
const TICK: Duration = Duration::from_millis(150);
/// How often new instances are looked for.
const SOURCES_PAUSE: Duration = Duration::from_millis(300);
/// Minimum time between two notices while following.
const NOTICE_PAUSE: Duration = Duration::from_secs(1);
/// Journals whose past lines are read at once.
const PAST_READERS: usize = 64;
/// Time for the past lines of all instances.
const PAST_LIMIT: Duration = Duration::from_secs(60);
/// The most past lines that a request can ask for.
pub(super) const PAST_MAX: u32 = 10_000;
/// Maximum instances followed at once. Each takes a connection.
const FOLLOWED_MAX: usize = 2_000;
/// Time for the past lines of one instance.
const INSTANCE_LIMIT: Duration = Duration::from_secs(15);
/// Pause before a journal is opened again.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Failures in a row that are reported. Fewer occur whenever an instance is replaced.
const REPORT_AFTER: u32 = 3;
/// The earlier lines that are read from an instance that appears while following.
const JOINED_LINES: u32 = 1_000;
/// Bytes of lines in one message.
const MESSAGE_BYTES: usize = 64 << 10;
/// Instances that a notice names.
const NAMED: usize = 3;

/// The journal of one machine.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct JournalSource {
    pub(super) instance: String,
    /// Changes when the instance is replaced.
    pub(super) machine: String,
    pub(super) release: String,
    /// False until the daemon has a release; `release` is only the version until then.
    pub(super) has_release: bool,
}

/// Frames of lines. An empty one shows that the daemon has answered.
pub(super) type JournalStream<'a> = BoxStream<'a, Result<Vec<GuestLogLine>, String>>;

/// The journals of one fleet.
pub(super) trait FleetJournals: Sync {
    /// The running instances that have a daemon; `None` if this worker does not watch the fleet.
    fn sources(&self) -> Option<Vec<JournalSource>>;
    /// The lines that match the query.
    fn read(&self, source: &JournalSource, query: GuestLogQuery) -> JournalStream<'_>;
}

/// One user's request.
pub(super) struct LogMerger<'a> {
    journals: &'a dyn FleetJournals,
    asked: &'a v1::TailFleetLogsRequest,
    clock: &'a dyn Clock,
    counts: &'a CounterFamily,
    state: Mutex<MergeState>,
}

#[derive(Default)]
struct MergeState {
    buffer: LineBuffer,
    /// By instance: its machine, and the position of the last line that was read.
    cursors: BTreeMap<String, (String, String)>,
    /// The sources that should be followed now.
    wanted: BTreeSet<JournalSource>,
    /// Why instances cannot be read, until a notice has said so.
    unreachable: BTreeMap<String, String>,
    /// The instances that have more past lines than a search reads.
    partly_searched: BTreeSet<String>,
    notices: Vec<v1::FleetLogNotice>,
}

impl<'a> LogMerger<'a> {
    pub(super) fn new(
        journals: &'a dyn FleetJournals,
        request: &'a v1::TailFleetLogsRequest,
        clock: &'a dyn Clock,
        counts: &'a CounterFamily,
    ) -> LogMerger<'a> {
        LogMerger {
            journals,
            asked: request,
            clock,
            counts,
            state: Mutex::default(),
        }
    }

    /// Sends the lines, and returns the stream's last message. The leader merges the `older` ones.
    pub(super) async fn run(
        &self,
        to: &CallSender,
        older: impl Future<Output = v1::FleetLogLines>,
    ) -> Up {
        let Some(sources) = self.selected() else {
            return Up::Moved(true);
        };
        let ((mut lines, mut notices), older) = tokio::join!(self.past(&sources), older);
        lines.extend(older.lines);
        notices.extend(older.notices);
        let unreachable = std::mem::take(&mut self.state().unreachable);
        if let Some(notice) = unreachable_notice(&unreachable) {
            if unreachable.len() == sources.len() && lines.is_empty() && !self.asked.follow {
                return Up::Failed(notice.text);
            }
            notices.push(notice);
        }
        notices.extend(search_notice(&self.state().partly_searched));
        if sources.is_empty() {
            notices.push(v1::FleetLogNotice::new(
                "limited",
                NO_RUNNING_INSTANCE.to_owned(),
            ));
        }
        self.send(to, lines, notices, true).await;
        if !self.asked.follow {
            return Up::Exit(0);
        }
        tokio::select! {
            () = self.follow_all() => Up::Moved(true),
            never = self.deliver(to) => match never {},
        }
    }

    fn state(&self) -> MutexGuard<'_, MergeState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn selected(&self) -> Option<Vec<JournalSource>> {
        let mut sources = self.journals.sources()?;
        sources.retain(|source| self.asked.selects(&source.instance, &source.release));
        Some(sources)
    }

    fn query(&self, last: u32) -> GuestLogQuery {
        GuestLogQuery {
            units: self.asked.units.clone(),
            since_micros: Some(self.asked.since_us).filter(|at| *at > 0),
            until_micros: Some(self.asked.until_us).filter(|at| *at > 0),
            last: Some(last),
            ..GuestLogQuery::default()
        }
    }

    /// The newest existing lines of all sources.
    async fn past(
        &self,
        sources: &[JournalSource],
    ) -> (Vec<v1::FleetLogLine>, Vec<v1::FleetLogNotice>) {
        let count = self.asked.tail.unwrap_or(PAST_MAX).min(PAST_MAX);
        let is_search = count > 0 && !self.asked.search.is_empty();
        let newest = Mutex::new(NewestLines::new(count as usize));
        let keep = |line| {
            let mut newest = newest.lock().unwrap_or_else(PoisonError::into_inner);
            newest.push(line);
        };
        let late = || "the request timed out; select fewer instances".to_owned();
        self.state().unreachable = sources
            .iter()
            .map(|one| (one.instance.clone(), late()))
            .collect();
        let mut readers = Vec::new();
        for source in sources {
            let keep = &keep;
            readers.push(async move {
                // Even if no past line is wanted, the last one tells where following begins.
                let query = self.query(if is_search { PAST_MAX } else { count.max(1) });
                let mut read_count = 0;
                let read = self.read(source, query, |lines| {
                    read_count += lines.len();
                    let found = lines.into_iter().filter(|line| self.asked.finds(line));
                    found.for_each(keep);
                });
                let read = with_timeout(self.clock, INSTANCE_LIMIT, read).await;
                if is_search && read_count >= PAST_MAX as usize {
                    self.state().partly_searched.insert(source.instance.clone());
                }
                match read.unwrap_or_else(|late| Err(late.to_string())) {
                    Ok(()) => self.state().unreachable.remove(&source.instance),
                    Err(why) => self
                        .state()
                        .unreachable
                        .insert(source.instance.clone(), why),
                };
            });
        }
        let all = stream::iter(readers).buffer_unordered(PAST_READERS);
        // Those that are left stay marked as unreachable.
        let _ = with_timeout(self.clock, PAST_LIMIT, all.count()).await;
        let newest = newest.into_inner().unwrap_or_else(PoisonError::into_inner);
        let is_short = newest.is_short();
        let lines = newest.into_sorted();
        let is_cut = is_short || lines.len() == PAST_MAX as usize;
        let text = format!(
            "only the newest {} lines are shown; select a shorter time range or fewer instances",
            lines.len()
        );
        (
            lines,
            Vec::from_iter(is_cut.then(|| v1::FleetLogNotice::new("limited", text))),
        )
    }

    /// Passes each frame of a journal to `take`, and remembers its position.
    async fn read(
        &self,
        source: &JournalSource,
        query: GuestLogQuery,
        mut take: impl FnMut(Vec<v1::FleetLogLine>),
    ) -> Result<(), String> {
        let mut frames = self.journals.read(source, query);
        loop {
            let Some(mut lines) = frames.next().await.transpose()? else {
                return Ok(());
            };
            if let Some(cursor) = lines.last_mut().and_then(|line| line.cursor.take()) {
                let position = (source.machine.clone(), cursor);
                self.state()
                    .cursors
                    .insert(source.instance.clone(), position);
            }
            let convert = |line| fleet_line(&source.instance, &source.release, line);
            take(lines.into_iter().map(convert).collect());
        }
    }

    /// Keeps a reader on every selected instance, until this worker stops watching the fleet.
    async fn follow_all(&self) {
        let mut readers = FuturesUnordered::new();
        // One reader per instance, so that no line is read twice.
        let mut followed: BTreeSet<String> = BTreeSet::new();
        let mut was_limited = false;
        while let Some(mut sources) = self.selected() {
            sources.retain(|source| source.has_release);
            if sources.len() > FOLLOWED_MAX && !std::mem::replace(&mut was_limited, true) {
                let text = format!("only the first {FOLLOWED_MAX} instances are followed");
                self.state()
                    .notices
                    .push(v1::FleetLogNotice::new("limited", text));
            }
            sources.truncate(FOLLOWED_MAX);
            for source in &sources {
                if followed.insert(source.instance.clone()) {
                    readers.push(self.follow(source.clone()));
                }
            }
            self.state().wanted = sources.into_iter().collect();
            let mut pause = self.clock.sleep(SOURCES_PAUSE);
            loop {
                tokio::select! {
                    () = &mut pause => break,
                    Some(instance) = readers.next() => followed.remove(&instance),
                };
            }
        }
    }

    /// Follows one machine until it is gone. Returns the name of its instance.
    async fn follow(&self, source: JournalSource) -> String {
        let mut failures = 0;
        loop {
            let position = self.state().cursors.get(&source.instance).cloned();
            let position = position.filter(|(machine, _)| *machine == source.machine);
            let query = GuestLogQuery {
                after: position.map(|(_, cursor)| cursor),
                follow: true,
                ..self.query(JOINED_LINES)
            };
            let reading = self.read(&source, query, |mut lines| {
                failures = 0;
                lines.retain(|line| self.asked.finds(line));
                let mut state = self.state();
                let sharers = state.wanted.len();
                state.buffer.extend(lines, sharers);
            });
            let outcome = tokio::select! {
                outcome = reading => outcome,
                () = self.until_replaced(&source) => return source.instance.clone(),
            };
            if !self.state().wanted.contains(&source) {
                return source.instance;
            }
            failures += 1;
            if failures == REPORT_AFTER {
                let why = outcome.err().unwrap_or_else(|| "its log ended".to_owned());
                self.state()
                    .unreachable
                    .insert(source.instance.clone(), why);
            }
            self.clock.sleep(RETRY_PAUSE).await;
        }
    }

    /// Completes once another machine has the instance's name. A deleted VM does not close its
    /// connections.
    async fn until_replaced(&self, source: &JournalSource) {
        let first = JournalSource {
            instance: source.instance.clone(),
            machine: String::new(),
            release: String::new(),
            has_release: false,
        };
        let is_successor = |other: &JournalSource| {
            other.instance == source.instance && other.machine != source.machine
        };
        loop {
            self.clock.sleep(RETRY_PAUSE).await;
            if self
                .state()
                .wanted
                .range(&first..)
                .next()
                .is_some_and(is_successor)
            {
                return;
            }
        }
    }

    /// Sends what the readers have buffered.
    async fn deliver(&self, to: &CallSender) -> std::convert::Infallible {
        let mut next_notice = self.clock.monotonic();
        loop {
            self.clock.sleep(TICK).await;
            let lines = self.state().buffer.take_settled();
            let mut notices = Vec::new();
            if self.clock.monotonic() >= next_notice {
                next_notice = self.clock.monotonic() + NOTICE_PAUSE;
                let mut state = self.state();
                notices = std::mem::take(&mut state.notices);
                notices.extend(unreachable_notice(&std::mem::take(&mut state.unreachable)));
                notices.extend(dropped_notice(state.buffer.take_dropped()));
            }
            self.send(to, lines, notices, false).await;
        }
    }

    /// The past lines end with a message even if there are none, because the leader waits for it.
    async fn send(
        &self,
        to: &CallSender,
        lines: Vec<v1::FleetLogLine>,
        notices: Vec<v1::FleetLogNotice>,
        is_past: bool,
    ) {
        let dropped = notices.iter().map(|notice| notice.dropped).sum();
        self.counts.with(&["dropped"]).add(dropped);
        self.counts.with(&["sent"]).add(lines.len() as u64);
        let (mut message, mut bytes) = (v1::FleetLogLines::default(), 0);
        for line in lines {
            bytes += memory_cost(&line);
            message.lines.push(line);
            if bytes >= MESSAGE_BYTES {
                message.more_past = is_past;
                send_message(to, Up::Lines(std::mem::take(&mut message))).await;
                bytes = 0;
            }
        }
        message.notices = notices;
        if is_past || !(message.lines.is_empty() && message.notices.is_empty()) {
            send_message(to, Up::Lines(message)).await;
        }
    }
}

/// A daemon's line with its origin. Its fields are cut, because an instance can send anything.
pub(crate) fn fleet_line(instance: &str, release: &str, line: GuestLogLine) -> v1::FleetLogLine {
    const TEXT_BYTES: usize = 16 << 10;
    const UNIT_BYTES: usize = 255;
    v1::FleetLogLine {
        at_us: line.at_micros,
        instance: instance.to_owned(),
        release: release.to_owned(),
        unit: truncate_with_mark(line.unit, UNIT_BYTES),
        text: truncate_with_mark(line.text, TEXT_BYTES),
        error: line.error,
        system: line.system,
        stored: false,
        from_workspace: false,
    }
}

/// The text's first bytes, with a mark if there were more.
pub(crate) fn truncate_with_mark(text: String, bytes: usize) -> String {
    if text.len() <= bytes {
        return text;
    }
    format!("{} [cut]", &text[..text.floor_char_boundary(bytes)])
}

/// `a, b, c and 7 more`.
fn some_of(names: impl ExactSizeIterator<Item = String>) -> String {
    let more = names.len().saturating_sub(NAMED);
    let name_list = names.take(NAMED).collect::<Vec<_>>().join(", ");
    match more {
        0 => name_list,
        more => format!("{name_list} and {more} more"),
    }
}

fn unreachable_notice(reasons: &BTreeMap<String, String>) -> Option<v1::FleetLogNotice> {
    let why = reasons.values().next()?;
    let names = some_of(reasons.keys().cloned());
    Some(v1::FleetLogNotice::new(
        "unreachable",
        format!("cannot read the log of {names}: {why}"),
    ))
}

fn search_notice(instances: &BTreeSet<String>) -> Option<v1::FleetLogNotice> {
    let text = format!(
        "only the last {PAST_MAX} lines of {} were searched; give an end time to search earlier ones",
        some_of(instances.iter().cloned())
    );
    (!instances.is_empty()).then(|| v1::FleetLogNotice::new("limited", text))
}

fn dropped_notice(counts: BTreeMap<String, u64>) -> Option<v1::FleetLogNotice> {
    let dropped: u64 = counts.values().sum();
    let mut counts: Vec<(String, u64)> = counts.into_iter().collect();
    counts.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
    let names = some_of(
        counts
            .iter()
            .map(|(name, count)| format!("{name} ({count})")),
    );
    let text = format!(
        "dropped {dropped} lines from {names} because they arrived too fast; \
         select fewer instances or units"
    );
    (dropped > 0).then(|| v1::FleetLogNotice {
        dropped,
        ..v1::FleetLogNotice::new("dropped", text)
    })
}
