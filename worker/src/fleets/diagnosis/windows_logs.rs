//! Reads the event log and the files of Windows instances from Log Analytics.
//!
//! Lines arrive there late and out of order, so following asks for those that have arrived since the
//! last query.

use std::time::Duration;

use oast_daemon::clock::Clock;
use oast_model::azure::queries::LogQuery;
use oast_model::fleet::FleetWatch;
use oast_proto::v1;
use oast_proto::worker::v1::shell_from_worker::Message as Up;

use super::logs::PAST_MAX;
use super::workspace::{line_of, query_of};
use crate::callback::{CallSender, send_message};
use crate::fleets::guest::report::one_line;
use crate::fleets::probe::LogQueryService;

/// The pause between queries. Gates share the workspace's limit of 200 in 30 seconds.
const FOLLOW_PAUSE: Duration = Duration::from_secs(15);
/// How far a request without a start time looks back.
const DEFAULT_RANGE_US: u64 = 24 * 60 * 60 * 1_000_000;
/// Lines in one message. The query cuts each at 4,096 characters.
const MESSAGE_LINES: usize = 64;

/// One user's request.
pub(super) struct WindowsLogs<'a> {
    pub(super) service: Option<&'a dyn LogQueryService>,
    pub(super) watch: &'a FleetWatch,
    /// What the resource IDs of the fleet's VMs start with.
    pub(super) prefix: &'a str,
    pub(super) clock: &'a dyn Clock,
}

/// A line, and when it reached the workspace.
type ArrivedLine = (v1::FleetLogLine, u64);

impl WindowsLogs<'_> {
    /// Sends the lines, and returns the stream's last message.
    pub(super) async fn run(&self, request: &v1::TailFleetLogsRequest, to: &CallSender) -> Up {
        let now_us = self.clock.wall().as_millis().saturating_mul(1000);
        let mut request = request.clone();
        let has_start = request.since_us > 0;
        if !has_start {
            let end_us = Some(request.until_us).filter(|at| *at > 0);
            request.since_us = end_us.unwrap_or(now_us).saturating_sub(DEFAULT_RANGE_US);
        }
        let past = match self.read(&request, 0).await {
            Ok(past) => past,
            Err(why) => return Up::Failed(why),
        };
        let mut newest_us = past.iter().map(|(_, at)| *at).max().unwrap_or_default();
        // Lines beyond `tail` have arrived too, and must not appear as new ones.
        if past.len() >= request.tail.unwrap_or(PAST_MAX) as usize {
            newest_us = newest_us.max(now_us);
        }
        let notice = v1::FleetLogNotice::new("limited", describe_delay(&past, has_start));
        send_lines(to, past, vec![notice], true).await;
        if !request.follow {
            return Up::Exit(0);
        }
        request.tail = None;
        loop {
            self.clock.sleep(FOLLOW_PAUSE).await;
            let (lines, notice) = match self.read(&request, newest_us).await {
                Ok(lines) if lines.len() >= PAST_MAX as usize => {
                    let text = format!("only the newest {PAST_MAX} of these lines are shown");
                    (lines, Some(v1::FleetLogNotice::new("limited", text)))
                }
                Ok(lines) => (lines, None),
                Err(why) => (
                    Vec::new(),
                    Some(v1::FleetLogNotice::new("unreachable", why)),
                ),
            };
            newest_us = lines.iter().map(|(_, at)| *at).fold(newest_us, u64::max);
            send_lines(to, lines, Vec::from_iter(notice), false).await;
        }
    }

    /// The selected lines that have arrived after a time, the oldest first.
    async fn read(
        &self,
        request: &v1::TailFleetLogsRequest,
        after_us: u64,
    ) -> Result<Vec<ArrivedLine>, String> {
        if !request.units.is_empty() || request.release.contains('+') {
            let why = "lines from Windows name neither their service nor their settings: select \
                       them by instance, version or text";
            return Err(why.to_owned());
        }
        let failed = |why: &str| format!("cannot read Log Analytics: {}", one_line(why));
        let service = self.service;
        let service = service.ok_or_else(|| failed("the fleet's worker has no access to it"))?;
        let after = after_us.to_string();
        let query = query_of(
            LogQuery::WINDOWS_LOGS,
            (self.watch, self.prefix),
            request,
            &[("ArrivedAfter", &after)],
        );
        let rows = service.rows(None, &query).await;
        let rows = rows.map_err(|why| failed(&why))?;
        let lines = rows.iter().map(|row| {
            let (arrived, line) = row.split_last()?;
            Some((line_of(line)?, arrived.as_u64()?))
        });
        let lines: Option<Vec<ArrivedLine>> = lines.collect();
        let mut lines =
            lines.ok_or_else(|| failed("its response has other columns than the query"))?;
        lines.retain(|(_, arrived_us)| *arrived_us > after_us);
        lines.sort_by_key(|(line, _)| line.at_us);
        Ok(lines)
    }
}

fn describe_delay(lines: &[ArrivedLine], has_start: bool) -> String {
    let range = if has_start { "" } else { " of 24 hours" };
    match lines.last() {
        Some((line, arrived_us)) => format!(
            "these are the lines{range} in Log Analytics; the newest one arrived there {} s late, \
             so later ones may be on their way",
            arrived_us.saturating_sub(line.at_us) / 1_000_000
        ),
        None => format!(
            "Log Analytics has no such lines{range}; they arrive there minutes late, and only with \
             the farm's records"
        ),
    }
}

async fn send_lines(
    to: &CallSender,
    lines: Vec<ArrivedLine>,
    notices: Vec<v1::FleetLogNotice>,
    is_past: bool,
) {
    for part in lines.chunks(MESSAGE_LINES) {
        let message = v1::FleetLogLines {
            lines: part.iter().map(|(line, _)| line.clone()).collect(),
            more_past: is_past,
            ..v1::FleetLogLines::default()
        };
        send_message(to, Up::Lines(message)).await;
    }
    if !notices.is_empty() {
        let message = v1::FleetLogLines {
            notices,
            ..v1::FleetLogLines::default()
        };
        send_message(to, Up::Lines(message)).await;
    }
}
