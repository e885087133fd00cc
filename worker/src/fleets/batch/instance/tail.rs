//! Stores the end of an instance's log, between the stop of its services and its replacement or
//! deletion. No error ends the batch.

use std::collections::VecDeque;
use std::time::Duration;

use oast_artifacts::TAIL_BYTES_PER_BATCH;
use oast_daemon::clock::with_timeout;
use oast_guest_protocol::{GuestLogLine, GuestLogQuery, GuestReply, GuestRequest, GuestStatus};
use oast_proto::release::release_name;
use oast_proto::v1;
use oast_proto::worker::v1::InstanceLogTail;
use prost::Message as _;

use super::InstanceReplacement;
use super::evidence::flatten_guest_result;
use crate::fleets::diagnosis::{fleet_line, truncate_with_mark};
use crate::fleets::fleet::version_of;
use crate::fleets::guest::GuestError;
use crate::fleets::provider::{InstanceObservation, ProvisioningPhase};

/// The most lines and bytes of one instance. A large batch leaves each of them fewer bytes.
const LINES: u32 = 1_000;
const INSTANCE_BYTES: usize = 256 << 10;
const LINE_BYTES: usize = 4 << 10;
/// The time for the daemon. With the waits for the store, a batch takes at most 2 s longer.
const PATIENCE: Duration = Duration::from_millis(1_500);
/// How far an instance's clock may be ahead. Lines from the future would displace all later ones.
const CLOCK_LEAD_US: u64 = 30_000_000;

/// The newest lines that fit.
struct BoundedTail {
    lines: VecDeque<v1::FleetLogLine>,
    bytes: usize,
    bytes_max: usize,
    latest_us: u64,
    is_cut: bool,
}

impl InstanceReplacement<'_, '_> {
    pub(super) async fn store_tail(&mut self, observation: &InstanceObservation) {
        if self.stored_tail.replace(observation.replaced) == Some(observation.replaced) {
            return;
        }
        let (attempt, batch) = (self.work.attempt, self.work.batch);
        let (Some(writer), Some(version)) = (&attempt.tails, version_of(&observation.image)) else {
            return;
        };
        if batch.daemons.is_empty() || observation.phase == ProvisioningPhase::Creating {
            return;
        }
        let clock = &*self.work.executor.clock;
        let now_us = clock.wall().as_millis().saturating_mul(1000);
        let mut tail = BoundedTail::new(batch.order.instances.len(), now_us);
        let mut status = None;
        let read = match observation.phase {
            ProvisioningPhase::Running => {
                let reading = self.read_tail(observation, &mut status, &mut tail);
                flatten_guest_result(with_timeout(clock, PATIENCE, reading).await)
            }
            _ => Err("it was not running".to_owned()),
        };
        // A drifted instance may run a version with a daemon that the order does not name, or without.
        if read.is_err() && self.daemon_of(observation).is_none() {
            return;
        }
        let first_us = tail.lines.front().map_or(now_us, |line| line.at_us);
        let (gap, gap_until_us) = match read {
            Err(why) => {
                self.log(&format!("its last log lines were not stored: {why}"));
                (truncate_with_mark(why, LINE_BYTES / 16), now_us)
            }
            Ok(()) if tail.is_cut => {
                let count = tail.lines.len();
                (format!("only its last {count} lines were stored"), first_us)
            }
            Ok(()) => (String::new(), 0),
        };
        let release = status.as_ref().and_then(|status| status.release.as_ref());
        let revision = release.map_or(0, |release| release.revision);
        let started = |it: GuestStatus| now_us.saturating_sub(it.uptime_ms.saturating_mul(1000));
        let document = InstanceLogTail {
            team: attempt.team.clone(),
            instance: self.name.to_string(),
            release: release_name(&version.to_string(), revision),
            lines: tail.lines.into(),
            gap,
            gap_until_us,
            started_us: status.map_or(0, started),
            stored_us: now_us,
        };
        let writing = writer.write(&batch.fleet.name, attempt.lease.token, &document);
        if let Err(why) = writing.await {
            self.log(&format!("its last log lines were not stored: {why}"));
        }
    }

    /// Keeps what has arrived if it is cancelled.
    async fn read_tail(
        &self,
        observation: &InstanceObservation,
        status: &mut Option<GuestStatus>,
        tail: &mut BoundedTail,
    ) -> Result<(), GuestError> {
        let daemons = &self.work.daemons;
        *status = Some(daemons.ask(observation, &GuestRequest::Status).await?);
        let request = GuestRequest::Logs(GuestLogQuery {
            // One more shows whether there are earlier ones.
            last: Some(LINES + 1),
            ..GuestLogQuery::default()
        });
        let mut call = daemons.open(observation, &request).await?;
        loop {
            let frame = match call.next().await? {
                Some(GuestReply::Lines(frame)) => frame,
                Some(GuestReply::End) => return Ok(()),
                _ => return Err(GuestError::Protocol("the log is incomplete".to_owned())),
            };
            for mut line in frame {
                // The daemon has masked the secrets of its own release.
                line.text = self.work.attempt.log.masked(&line.text);
                tail.push(line);
            }
        }
    }
}

impl BoundedTail {
    fn new(batch_size: usize, now_us: u64) -> BoundedTail {
        BoundedTail {
            lines: VecDeque::new(),
            bytes: 0,
            bytes_max: INSTANCE_BYTES.min(TAIL_BYTES_PER_BATCH / batch_size.max(1)),
            latest_us: now_us.saturating_add(CLOCK_LEAD_US),
            is_cut: false,
        }
    }

    fn push(&mut self, mut line: GuestLogLine) {
        line.text = truncate_with_mark(line.text, LINE_BYTES.min(self.bytes_max / 2));
        line.at_micros = line.at_micros.min(self.latest_us);
        let line = fleet_line("", "", line);
        self.bytes += line.encoded_len();
        self.lines.push_back(line);
        while (self.lines.len() > LINES as usize || self.bytes > self.bytes_max)
            && let Some(oldest) = self.lines.pop_front()
        {
            self.bytes -= oldest.encoded_len();
            self.is_cut = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tail_of(batch_size: usize, count: u64, line_bytes: usize) -> BoundedTail {
        let mut tail = BoundedTail::new(batch_size, 0);
        for number in 0..count {
            tail.push(GuestLogLine {
                at_micros: number,
                text: "x".repeat(line_bytes),
                ..GuestLogLine::default()
            });
        }
        tail
    }

    #[test]
    fn a_tail_is_the_newest_lines_within_its_share_of_the_batch() {
        assert!(!tail_of(1, 1_000, 80).is_cut);
        let many = tail_of(1, 1_001, 80);
        assert_eq!((many.lines[0].at_us, many.is_cut), (1, true));
        for (batch_size, bytes_max) in [(1, 256 << 10), (2_000, 2_097)] {
            let tail = tail_of(batch_size, 100, 1 << 20);
            let last = tail.lines.back().unwrap();
            assert!(last.at_us == 99 && last.text.ends_with("[cut]"));
            assert!(tail.is_cut && tail.bytes <= bytes_max);
        }
    }

    #[test]
    fn no_line_is_stored_in_the_far_future() {
        let mut tail = BoundedTail::new(1, 5);
        tail.push(GuestLogLine {
            at_micros: u64::MAX,
            ..GuestLogLine::default()
        });
        assert_eq!(tail.lines[0].at_us, 5 + CLOCK_LEAD_US);
    }
}
