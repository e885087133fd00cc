//! Logs of runs and commands from the artifact store, which every member can read.
//!
//! Each task attempt has its own log segment. Segments are merged in timestamp order. A segment
//! with written but unread data holds back later lines of the others until it has been read
//! further.
//!
//! A folder is polled. A storage account is read only when the members' feed says that a segment has
//! grown.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use oast_artifacts::{LogReader, LogRecord, LogStream, MAX_PAYLOAD_BYTES, SegmentKey};
use oast_model::ids::{ExecutionId, RolloutId, RunId, TaskId};
use oast_model::names::FleetName;
use oast_model::task::{Task, TaskOwner, command_log_folder};
use oast_proto::v1;
use tonic::Status;

use super::service::parse_required_field;
use crate::api::auth::ApiCaller;
use crate::api::{LogsApi, ResponseStream, status};
use crate::ledger_client::log_feed::{LogNews, LogSubscription};
use crate::store::expected_logs::logged_attempt;

/// Maximum bytes read from one segment at a time.
const READ_BYTES: usize = 128 << 10;
/// A read that comes within this of the limit may have been cut short.
const LARGEST_RECORD: u64 = MAX_PAYLOAD_BYTES as u64 + 64;
/// Maximum lines per message.
const LINES_MAX: usize = 500;
/// Bytes of lines in one message, well below what a client accepts.
const MESSAGE_BYTES: usize = 1 << 20;
/// Polling interval for growing logs.
const LOOK_PAUSE: Duration = Duration::from_millis(100);
/// How long after a run has ended a writer may still deliver its last lines.
const LAST_LINES: Duration = Duration::from_secs(1);
/// Maximum positions that a client may send.
const POSITIONS_MAX: usize = 10_000;
/// The step of lines that belong to the task itself.
const NO_STEP: u16 = u16::MAX;
/// The line that takes the place of a lost segment.
const LOST: &str = "this task's log is missing from the farm's store";

type CursorKey = (TaskId, u64);

/// The log segments of a source, each with its folder in the store and its `expected_at`.
type SegmentFolders = BTreeMap<CursorKey, (String, Option<u64>)>;

/// Whose log is read.
pub(crate) enum LogSource {
    /// A run with its rollouts, or only one of their tasks.
    Run(RunId, Option<TaskId>),
    /// The hooks of a rollout.
    Hooks(RolloutId),
    /// One execution of a fleet.
    Execution(FleetName, ExecutionId),
}

struct SegmentCursor {
    log: SegmentKey,
    reader: LogReader,
    offset: u64,
    ended: bool,
    /// Nothing is known to follow `offset`.
    is_drained: bool,
    /// When its attempt began, if the segment must exist and nothing was sent for it.
    expected_at: Option<u64>,
    /// The last read did not find it, so its line is [`LOST`].
    is_absent: bool,
}

/// The result of one poll: lines with their segments, and whether any segment has more.
struct LogBatch {
    lines: Vec<(CursorKey, LogRecord)>,
    /// Lines later than this wait for the next poll.
    until: u64,
    more: bool,
}

impl LogsApi {
    /// Streams the lines of a log that the caller may read.
    pub(crate) fn tail(
        &self,
        caller: &ApiCaller,
        source: LogSource,
        positions: &[v1::LogPosition],
        follow: bool,
    ) -> Result<ResponseStream<v1::LogLines>, Status> {
        if positions.len() > POSITIONS_MAX {
            return Err(status::invalid_field("after", "too many log positions"));
        }
        let mut after = BTreeMap::new();
        for position in positions {
            let task = parse_required_field::<TaskId>("after", &position.task)?;
            after.insert((task, position.token), position.offset);
        }
        let api = self.clone();
        Ok(
            self.stream_to(caller, "tail-logs", move |sender| async move {
                let mut segments: BTreeMap<CursorKey, SegmentCursor> = BTreeMap::new();
                let clock = api.farm.clock().clone();
                let mut over_at = None;
                let mut news = api.farm.log_feed().subscribe();
                loop {
                    // Read the state first, so that everything written before the run ended is
                    // found.
                    let (attempts, over) = api.attempts(&source).await?;
                    for (key, (folder, expected_at)) in attempts {
                        if let Entry::Vacant(place) = segments.entry(key) {
                            let offset = after.get(&key).copied().unwrap_or(0);
                            let segment = place.insert(api.segment(folder, key, offset)?);
                            segment.expected_at = expected_at.filter(|_| !after.contains_key(&key));
                        }
                    }
                    // The end of a run also makes up for a member whose news cannot arrive.
                    let has_just_ended = over && over_at.is_none();
                    let read_all = has_just_ended || api.farm.store().account().is_none();
                    mark_grown(&mut segments, &mut news, read_all);
                    if has_just_ended {
                        over_at = Some(clock.monotonic());
                    }
                    let read = api.on_store("read-logs", move || {
                        let look = poll_segments(&mut segments);
                        (segments, look)
                    });
                    let (back, log_batch) = read.await?;
                    segments = back;
                    let log_batch = log_batch?;
                    let (sent, more) = (!log_batch.lines.is_empty(), log_batch.more);
                    for message in split_into_messages(log_batch, &mut segments) {
                        if sender.send(Ok(message)).await.is_err() {
                            return Ok(());
                        }
                    }
                    if sent || more {
                        continue;
                    }
                    if !follow {
                        return Ok(());
                    }
                    if let Some(since) = over_at.filter(|_| over) {
                        let now = clock.monotonic();
                        let all = segments.values().all(|segment| segment.ended);
                        if all || now.saturating_sub(since) >= LAST_LINES {
                            return Ok(());
                        }
                    }
                    clock.sleep(LOOK_PAUSE).await;
                }
            }),
        )
    }

    /// The attempts of a source, and whether it has ended.
    async fn attempts(&self, source: &LogSource) -> Result<(SegmentFolders, bool), Status> {
        let view = self.farm.view();
        let mut folders = SegmentFolders::new();
        let mut add = |task: &Task, folder: String| {
            for attempt in &task.attempts {
                let expected = logged_attempt(task).filter(|it| it.token == attempt.token);
                let expected_at = expected.map(|it| it.granted_at.as_millis());
                folders.insert(
                    (task.id, attempt.token.as_u64()),
                    (folder.clone(), expected_at),
                );
            }
        };
        let folder_of = |run: Option<RunId>, execution: ExecutionId| {
            run.map_or_else(|| command_log_folder(execution), |run| run.to_string())
        };
        let has_ended = match source {
            LogSource::Run(id, only) => {
                let record = self.archive.find_run(&view, *id).await?;
                let mut record = record.ok_or_else(|| status::not_found("run", id))?;
                for rollout in &record.run.rollouts {
                    if let Some(rollout) = self.archive.find_rollout(&view, *rollout).await? {
                        record.tasks.extend(rollout.tasks);
                    }
                }
                let tasks = record.tasks.iter();
                for task in tasks.filter(|task| only.is_none_or(|id| task.id == id)) {
                    add(task, id.to_string());
                }
                record.run.ended()
            }
            LogSource::Hooks(id) => {
                let record = self.archive.find_rollout(&view, *id).await?;
                let record = record.ok_or_else(|| status::not_found("rollout", id))?;
                let tasks = record.tasks.iter();
                for task in tasks.filter(|task| matches!(task.owner, TaskOwner::Command(_))) {
                    add(
                        task,
                        folder_of(record.rollout.run, ExecutionId(task.id.seq)),
                    );
                }
                record.rollout.ended_at.is_some()
            }
            LogSource::Execution(fleet, id) => {
                let fleet = view.fleets().get(fleet);
                let execution = fleet.and_then(|fleet| fleet.commands.get(*id));
                let execution = execution.ok_or_else(|| status::not_found("execution", id))?;
                for (task, token) in view.log_segments(execution) {
                    folders.insert(
                        (task, token.as_u64()),
                        (folder_of(execution.run(), *id), None),
                    );
                }
                execution.ended.is_some()
            }
        };
        Ok((folders, has_ended))
    }

    fn segment(
        &self,
        folder: String,
        (task, token): CursorKey,
        offset: u64,
    ) -> Result<SegmentCursor, Status> {
        let key = SegmentKey {
            run: folder,
            task: task.to_string(),
            attempt: token,
        };
        let reader = self.artifacts.read_log(&key);
        Ok(SegmentCursor {
            reader: reader.map_err(|err| status::internal_error(&err))?,
            log: key,
            offset,
            ended: false,
            is_drained: false,
            expected_at: None,
            is_absent: false,
        })
    }
}

/// Marks the segments that must be read again.
fn mark_grown(
    segments: &mut BTreeMap<CursorKey, SegmentCursor>,
    news: &mut LogSubscription,
    mut read_all: bool,
) {
    let mut grown = BTreeSet::new();
    while let Some(news) = news.take() {
        match news {
            LogNews::Grown(log) => drop(grown.insert(log)),
            LogNews::Gap => read_all = true,
        }
    }
    for segment in segments.values_mut() {
        segment.is_drained &= !read_all && !grown.contains(&segment.log);
    }
}

fn poll_segments(segments: &mut BTreeMap<CursorKey, SegmentCursor>) -> Result<LogBatch, Status> {
    let mut look = LogBatch {
        lines: Vec::new(),
        until: u64::MAX,
        more: false,
    };
    for (key, segment) in segments.iter_mut() {
        if segment.ended || segment.is_drained {
            continue;
        }
        let log_batch = segment.reader.read(segment.offset, READ_BYTES);
        let log_batch = log_batch.map_err(|err| status::internal_error(&err))?;
        // An end marker counts only once the lines before it have been sent.
        segment.is_drained = !log_batch.ended;
        segment.is_absent = log_batch.is_absent;
        if let Some(time_ms) = segment.expected_at.filter(|_| log_batch.is_absent) {
            let notice = LogRecord {
                time_ms,
                step: NO_STEP,
                stream: LogStream::Engine,
                payload: LOST.into(),
            };
            look.lines.push((*key, notice));
        }
        if log_batch.records.is_empty() {
            segment.ended = log_batch.ended;
            continue;
        }
        let bytes: u64 = log_batch.records.iter().map(LogRecord::stored_bytes).sum();
        // Nearly a full read: there is probably more, and it may be older than others' lines.
        if bytes + LARGEST_RECORD >= READ_BYTES as u64 {
            // Use the maximum timestamp, not the last, because the clock may have jumped backwards.
            let latest = log_batch.records.iter().map(|record| record.time_ms).max();
            look.until = look.until.min(latest.unwrap_or(u64::MAX));
            look.more = true;
            segment.is_drained = false;
        }
        look.lines
            .extend(log_batch.records.into_iter().map(|record| (*key, record)));
    }
    // Stable, so that lines of one segment keep their order even if its clock jumped backwards.
    look.lines.sort_by_key(|(_, record)| record.time_ms);
    Ok(look)
}

/// Splits a batch into messages and advances the positions.
fn split_into_messages(
    look: LogBatch,
    segments: &mut BTreeMap<CursorKey, SegmentCursor>,
) -> Vec<v1::LogLines> {
    let mut messages = Vec::new();
    let mut lines = Vec::new();
    let mut touched = BTreeSet::new();
    let mut deferred_keys = BTreeSet::new();
    let mut bytes = 0;
    for (key, record) in look.lines {
        let Some(segment) = segments.get_mut(&key) else {
            continue;
        };
        // Once a line is held back, so are all later lines of its segment.
        if record.time_ms > look.until || deferred_keys.contains(&key) {
            deferred_keys.insert(key);
            segment.is_drained = false;
            continue;
        }
        segment.expected_at = None;
        if !segment.is_absent {
            segment.offset += record.stored_bytes();
        }
        touched.insert(key);
        bytes += record.payload.len();
        lines.push(log_line_to_proto(key.0, record));
        if lines.len() >= LINES_MAX || bytes >= MESSAGE_BYTES {
            let lines = std::mem::take(&mut lines);
            messages.push(log_lines_message(
                lines,
                std::mem::take(&mut touched),
                segments,
            ));
            bytes = 0;
        }
    }
    if !lines.is_empty() {
        messages.push(log_lines_message(lines, touched, segments));
    }
    messages
}

fn log_lines_message(
    lines: Vec<v1::LogLine>,
    touched: BTreeSet<CursorKey>,
    segments: &BTreeMap<CursorKey, SegmentCursor>,
) -> v1::LogLines {
    let positions = touched.into_iter().filter_map(|key| {
        Some(v1::LogPosition {
            task: key.0.to_string(),
            token: key.1,
            offset: segments.get(&key)?.offset,
        })
    });
    v1::LogLines {
        lines,
        positions: positions.collect(),
    }
}

fn log_line_to_proto(task: TaskId, record: LogRecord) -> v1::LogLine {
    let stream = match record.stream {
        LogStream::Stdout => "out",
        LogStream::Stderr => "err",
        LogStream::Engine | LogStream::End => "farm",
    };
    v1::LogLine {
        at_ms: record.time_ms,
        task: task.to_string(),
        step: if record.step == NO_STEP {
            -1
        } else {
            i32::from(record.step)
        },
        stream: stream.to_owned(),
        text: record.payload.into(),
    }
}
