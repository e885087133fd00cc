//! The last log lines of the instances that batches have replaced or deleted.
//!
//! ```text
//! logs/tails-<fleet>/<lease token>/0.log
//! ```
//!
//! A batch has one segment for all its instances, so that a reader needs one request for it. The
//! folder is not that of the evidence, which routine replacements would displace.

use std::cmp::Reverse;
use std::fs;
use std::time::SystemTime;

use crate::backend::list_all;
use crate::logs::{LogSegmentError, LogStream, check_part};
use crate::object::LOGS;
use crate::remote::SegmentKey;
use crate::store::ArtifactStore;

/// The bytes of lines that one attempt of a batch stores.
pub const TAIL_BYTES_PER_BATCH: usize = 4 << 20;
/// The most batches and bytes that a fleet keeps.
const BATCHES_MAX: usize = 200;
const FLEET_BYTES: u64 = 64 << 20;
/// No run's id begins like this.
const PREFIX: &str = "tails-";

/// The segment of one batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TailSegment {
    /// The token of the batch's lease.
    pub token: u64,
    /// Its last write, in Unix milliseconds by the store's clock.
    pub written_ms: u64,
    bytes: u64,
}

impl SegmentKey {
    /// The place of a batch's tails. `fleet` is the fleet's external name.
    pub fn of_tails(fleet: &str, token: u64) -> SegmentKey {
        SegmentKey {
            run: format!("{PREFIX}{fleet}"),
            task: token.to_string(),
            attempt: 0,
        }
    }

    /// The fleet and lease token, if this is a valid place for tails.
    pub fn tails_owner(&self) -> Option<(&str, u64)> {
        let owner = (self.run.strip_prefix(PREFIX)?, self.task.parse().ok()?);
        (self.attempt == 0).then_some(owner)
    }
}

impl ArtifactStore {
    /// The segments that a fleet keeps, newest first.
    pub fn tail_segments(&self, fleet: &str) -> Result<Vec<TailSegment>, LogSegmentError> {
        let mut segments = self.all_tail_segments(fleet)?;
        segments.truncate(kept_count(&segments));
        Ok(segments)
    }

    /// What a batch has written so far. The end may be torn.
    pub fn read_tails(&self, fleet: &str, token: u64) -> Result<Vec<u8>, LogSegmentError> {
        let log = self.read_log(&SegmentKey::of_tails(fleet, token))?;
        let records = log.read(0, 2 * TAIL_BYTES_PER_BATCH)?.records.into_iter();
        let written = records.filter(|record| record.stream == LogStream::Stdout);
        let parts: Vec<Vec<u8>> = written.map(|record| record.payload).collect();
        Ok(parts.concat())
    }

    /// Removes the segments from before this Unix time, and those beyond a fleet's limits.
    pub fn prune_tails(&self, before_ms: u64) -> Result<(), LogSegmentError> {
        let store = self.pinned();
        for name in store.log_folders()? {
            let Some(fleet) = name.strip_prefix(PREFIX) else {
                continue;
            };
            let segments = store.all_tail_segments(fleet)?;
            let recent = segments.partition_point(|segment| segment.written_ms >= before_ms);
            for segment in &segments[kept_count(&segments).min(recent)..] {
                store.remove_folder(&format!("{LOGS}/{name}/{}", segment.token))?;
            }
            if let Some(root) = store.backend().folder() {
                // This fails unless the folder is empty.
                let _ = fs::remove_dir(root.join(LOGS).join(&name));
            }
        }
        Ok(())
    }

    fn all_tail_segments(&self, fleet: &str) -> Result<Vec<TailSegment>, LogSegmentError> {
        let folder = format!("{PREFIX}{fleet}");
        check_part(&folder)?;
        let prefix = format!("{LOGS}/{folder}/");
        let objects = list_all(&*self.backend(), &prefix)?;
        let segments = objects.iter().filter_map(|object| {
            let written = object.modified.duration_since(SystemTime::UNIX_EPOCH);
            Some(TailSegment {
                token: object.name[prefix.len()..]
                    .split('/')
                    .next()?
                    .parse()
                    .ok()?,
                written_ms: written.unwrap_or_default().as_millis() as u64,
                bytes: object.size,
            })
        });
        let mut segments: Vec<TailSegment> = segments.collect();
        // A restore or a migration gives all segments about the same time.
        segments.sort_by_key(|segment| Reverse(segment.token));
        let mut newest = 0;
        for segment in segments.iter_mut().rev() {
            newest = segment.written_ms.max(newest);
            segment.written_ms = newest;
        }
        Ok(segments)
    }
}

/// How many of the newest segments fit the limits.
fn kept_count(segments: &[TailSegment]) -> usize {
    let totals = segments.iter().scan(0, |total: &mut u64, segment| {
        *total += segment.bytes;
        Some(*total)
    });
    let fitting = totals.take_while(|total| *total <= FLEET_BYTES);
    fitting.take(BATCHES_MAX).count()
}

#[cfg(test)]
mod tests {
    use camino::Utf8Path;

    use super::*;

    fn put(store: &ArtifactStore, fleet: &str, token: u64, bytes: &[u8]) {
        let key = SegmentKey::of_tails(fleet, token);
        let mut log = store.write_log(&key).unwrap();
        log.append(1, 0, LogStream::Stdout, bytes).unwrap();
        log.append(1, 0, LogStream::Engine, b"stopped").unwrap();
    }

    #[test]
    fn a_fleet_keeps_its_newest_batches_until_they_expire() {
        let folder = tempfile::tempdir().unwrap();
        let store = ArtifactStore::open(Utf8Path::from_path(folder.path()).unwrap()).unwrap();
        assert!(store.tail_segments("web").unwrap().is_empty());
        (1..=202).for_each(|token| put(&store, "web", token, b"x"));
        let long = vec![7; 250 << 10];
        put(&store, "web-2", 9, &long);
        assert_eq!(store.read_tails("web-2", 9).unwrap(), long);
        store.prune_tails(0).unwrap();
        let kept = store.all_tail_segments("web").unwrap().into_iter();
        assert!(kept.map(|segment| segment.token).eq((3..=202).rev()));
        store.prune_tails(u64::MAX).unwrap();
        assert!(store.log_folders().unwrap().is_empty());
    }

    #[test]
    fn large_batches_are_limited_by_their_bytes() {
        let segment = TailSegment {
            token: 1,
            written_ms: 1,
            bytes: TAIL_BYTES_PER_BATCH as u64,
        };
        assert_eq!(kept_count(&[segment; 30]), 16);
    }
}
