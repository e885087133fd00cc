//! Answers a query for log lines.
//!
//! `journalctl` combines `--lines`, `--since` and `--follow` differently in different versions, so
//! each step here uses one of them: find where to start, read to the end, and then follow.

use oast_guest_protocol::app::full_unit_name;
use oast_guest_protocol::{GuestLogLine, GuestLogQuery, GuestRefusalKind, GuestReply, severity};

use crate::instance::{GuestInstance, new_refusal, unavailable_refusal};
use crate::link::{GuestLink, RequestError};
use crate::system::journal::{self, JournalEntry, JournalReader};
use crate::system::sys;

const MAX_LINE: usize = 16 << 10;
/// A frame is sent when it has about this many bytes. JSON's escapes can make it six times as large.
const FRAME_BYTES: usize = 64 << 10;
/// What a line takes in a frame besides its text.
const LINE_OVERHEAD: usize = 100;

/// Where reading continues.
#[derive(Clone)]
enum LogPosition {
    Since(u64),
    At(String),
    After(String),
}

struct LogSender<'a> {
    instance: &'a GuestInstance,
    query: &'a GuestLogQuery,
    link: &'a mut GuestLink,
    /// Each service's unit and name.
    services: Vec<(String, String)>,
    units: Vec<String>,
    position: LogPosition,
}

pub(crate) fn serve_logs(
    instance: &GuestInstance,
    query: &GuestLogQuery,
    link: &mut GuestLink,
) -> Result<(), RequestError> {
    let state = instance.lock();
    let services = instance.app.services.iter().map(|(name, service)| {
        let selected = state.services.iter().find(|it| it.name == *name);
        let unit = selected.map_or_else(|| service.unit_name(name), |it| it.unit.clone());
        (unit, name.clone())
    });
    let services: Vec<(String, String)> = services.collect();
    drop(state);
    let mut units = Vec::new();
    for wanted in &query.units {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || ":-_.@\\".contains(c);
        if wanted.is_empty() || wanted.len() > 240 || !wanted.chars().all(is_allowed) {
            let message = format!("{wanted:?} is not a valid service or unit name");
            return Err(new_refusal(GuestRefusalKind::Invalid, message).into());
        }
        let service = services.iter().find(|(_, name)| name == wanted);
        units.push(service.map_or_else(|| full_unit_name(wanted), |(unit, _)| unit.clone()));
    }
    if units.is_empty() {
        units.extend(services.iter().map(|(unit, _)| unit.clone()));
    }
    if units.is_empty() {
        // Without a unit, `journalctl` would show everything.
        units.push(oast_guest_protocol::layout::DAEMON_UNIT.to_owned());
    }
    let position = LogPosition::Since(query.since_micros.unwrap_or(0));
    let mut sender = LogSender {
        instance,
        query,
        link,
        services,
        units,
        position,
    };
    match (&query.after, query.last) {
        (Some(cursor), _) => sender.position = LogPosition::After(cursor.clone()),
        (None, Some(count)) => sender.seek_last(count)?,
        (None, None) => {}
    }
    sender.send(false)?;
    if query.follow && !sender.has_ended(sys::wall_micros()) {
        sender.link.send(&GuestReply::CaughtUp)?;
        sender.send(true)?;
    }
    sender.link.send(&GuestReply::End)
}

impl LogSender<'_> {
    fn has_ended(&self, micros: u64) -> bool {
        self.query.until_micros.is_some_and(|until| micros > until)
    }

    fn is_too_early(&self, entry: &JournalEntry) -> bool {
        let since = self
            .query
            .since_micros
            .filter(|_| self.query.after.is_none());
        since.is_some_and(|since| entry.at_micros < since)
    }

    /// Moves the position to the last `count` lines.
    fn seek_last(&mut self, count: u32) -> Result<(), RequestError> {
        let mut options = vec!["--reverse".to_owned()];
        let until = self
            .query
            .until_micros
            .filter(|until| *until < sys::wall_micros());
        options.extend(until.map(|until| format!("--until=@{}", until / 1_000_000 + 1)));
        let journal = JournalReader::start(&self.instance.machine, &self.units, &options);
        let mut journal = journal.map_err(unavailable_refusal)?;
        let mut match_count = 0;
        while let Some(entry) = journal
            .next()
            .map_err(unavailable_refusal)?
            .filter(|entry| !self.is_too_early(entry))
        {
            self.link.heartbeat()?;
            if self.has_ended(entry.at_micros) {
                continue;
            }
            if count == 0 {
                self.position = LogPosition::After(entry.cursor);
                break;
            }
            self.position = LogPosition::At(entry.cursor);
            match_count += 1;
            if match_count == count {
                break;
            }
        }
        Ok(())
    }

    /// Sends the lines from the position on, and advances it.
    fn send(&mut self, follow: bool) -> Result<(), RequestError> {
        let start = self.position.clone();
        let mut options = vec!["--no-tail".to_owned()];
        options.extend(follow.then(|| "--follow".to_owned()));
        options.extend(match &start {
            LogPosition::Since(micros) if *micros < 1_000_000 => None,
            LogPosition::Since(micros) => {
                Some(journal::since_option(sys::wall_micros().min(*micros)))
            }
            LogPosition::At(cursor) | LogPosition::After(cursor) => {
                Some(format!("--cursor={cursor}"))
            }
        });
        let journal = JournalReader::start(&self.instance.machine, &self.units, &options);
        let mut journal = journal.map_err(unavailable_refusal)?;
        let (mut lines, mut bytes) = (Vec::new(), 0);
        loop {
            if bytes >= FRAME_BYTES || !journal.is_ready(0) {
                self.flush(&mut lines)?;
                bytes = 0;
            }
            while !journal.is_ready(0) {
                if follow && self.has_ended(sys::wall_micros().saturating_sub(1_000_000)) {
                    return Ok(());
                }
                self.link.wait_for(journal.descriptor(), 1000)?;
            }
            let entry = journal.next().map_err(unavailable_refusal)?;
            let Some(entry) = entry.filter(|entry| !self.has_ended(entry.at_micros)) else {
                return self.flush(&mut lines);
            };
            let is_repeated =
                matches!(&start, LogPosition::After(cursor) if *cursor == entry.cursor);
            if !is_repeated && !self.is_too_early(&entry) {
                let line = self.line(&entry);
                bytes += line.text.len() + line.unit.len() + LINE_OVERHEAD;
                lines.push(line);
                self.position = LogPosition::After(entry.cursor);
            }
        }
    }

    fn line(&self, entry: &JournalEntry) -> GuestLogLine {
        let service = self.services.iter().find(|(unit, _)| *unit == entry.unit);
        let mask = self.instance.lock().mask();
        GuestLogLine {
            at_micros: entry.at_micros,
            unit: service.map_or(&entry.unit, |(_, name)| name).clone(),
            text: mask.line(&entry.message, MAX_LINE),
            error: severity::is_error(entry.priority, &entry.message),
            system: entry.system,
            cursor: None,
        }
    }

    fn flush(&mut self, lines: &mut Vec<GuestLogLine>) -> Result<(), RequestError> {
        let (Some(last), LogPosition::After(cursor)) = (lines.last_mut(), &self.position) else {
            return Ok(());
        };
        last.cursor = Some(cursor.clone());
        self.link.send(&GuestReply::Lines(std::mem::take(lines)))
    }
}
