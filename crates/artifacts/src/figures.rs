//! The history of each fleet's figures.
//!
//! ```text
//! logs/figures-<fleet>/<day since 1970>/<writer>.bin
//! ```
//!
//! A segment has one writer, which only appends. Backups and migrations therefore treat it as a log.

use std::fs;

use bytes::Bytes;

use crate::backend::{BackendError, BackendErrorKind, list_all};
use crate::logs::{LogSegmentError, check_part};
use crate::object::LOGS;
use crate::parallel::map_on_threads;
use crate::store::ArtifactStore;

/// No run's id begins like this.
const PREFIX: &str = "figures-";
/// Several times what a day takes. The rest of a longer segment is not read.
const SEGMENT_BYTES_MAX: u64 = 4 << 20;

/// Where a writer's next figures go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FigureSegment {
    /// Counted from 1970, in UTC.
    pub day: u64,
    /// Random. A writer takes a new one after a failure, which may have left half a record.
    pub writer: u64,
    /// The bytes written so far.
    pub length: u64,
}

impl ArtifactStore {
    /// Appends durably. `fleet` is the fleet's external name.
    pub fn append_figures(
        &self,
        fleet: &str,
        segment: &mut FigureSegment,
        bytes: Bytes,
    ) -> Result<(), LogSegmentError> {
        let (day, writer) = (segment.day, segment.writer);
        let name = format!("{}{day}/{writer:016x}.bin", prefix_of(fleet)?);
        let expected = segment.length + bytes.len() as u64;
        if self.backend().append(&name, segment.length, bytes)? != expected {
            let (kind, cause) = (BackendErrorKind::ConditionFailed, "its length has changed");
            return Err(BackendError::new(kind, "append to", name, cause).into());
        }
        segment.length = expected;
        Ok(())
    }

    /// The segments from a day on, in any order. The end of each may be torn.
    pub fn read_figures(&self, fleet: &str, first_day: u64) -> Result<Vec<Bytes>, LogSegmentError> {
        let (store, prefix) = (self.pinned(), prefix_of(fleet)?);
        let backend = store.backend();
        let mut objects = list_all(&*backend, &prefix)?;
        objects.retain(|object| day_of(&object.name[prefix.len()..]) >= Some(first_day));
        let segments = map_on_threads(store.placement().threads(), &objects, |object| {
            backend.get_range(&object.name, 0..object.size.min(SEGMENT_BYTES_MAX))
        })?;
        Ok(segments.into_iter().flatten().collect())
    }

    /// Removes the figures from before a day.
    pub fn prune_figures(&self, first_day: u64) -> Result<(), LogSegmentError> {
        let store = self.pinned();
        let folders = store.log_folders()?.into_iter();
        for folder in folders.filter(|folder| folder.starts_with(PREFIX)) {
            let prefix = format!("{LOGS}/{folder}/");
            for day in store.backend().folders(&prefix)? {
                if day_of(&day).is_some_and(|day| day < first_day) {
                    store.remove_folder(&format!("{prefix}{day}"))?;
                }
            }
            if let Some(root) = store.backend().folder() {
                // This fails unless the folder is empty.
                let _ = fs::remove_dir(root.join(prefix));
            }
        }
        Ok(())
    }
}

fn prefix_of(fleet: &str) -> Result<String, LogSegmentError> {
    let folder = format!("{PREFIX}{fleet}");
    check_part(&folder)?;
    Ok(format!("{LOGS}/{folder}/"))
}

fn day_of(path: &str) -> Option<u64> {
    path.split('/').next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use camino::Utf8Path;

    use super::*;

    #[test]
    fn figures_are_appended_read_by_day_and_pruned() {
        let folder = tempfile::tempdir().unwrap();
        let store = ArtifactStore::open(Utf8Path::from_path(folder.path()).unwrap()).unwrap();
        let new = |day: u64| FigureSegment {
            day,
            writer: 7,
            length: 0,
        };
        let (mut old, mut today) = (new(9), new(10));
        store.append_figures("web", &mut old, "a".into()).unwrap();
        store
            .append_figures("web-2", &mut new(10), "x".into())
            .unwrap();
        for bytes in ["b", "c"] {
            store
                .append_figures("web", &mut today, bytes.into())
                .unwrap();
        }
        assert_eq!(store.read_figures("web", 0).unwrap().len(), 2);
        assert_eq!(store.read_figures("web", 10).unwrap(), ["bc"]);
        store.prune_figures(10).unwrap();
        assert_eq!(store.read_figures("web", 0).unwrap(), ["bc"]);
        assert!(store.append_figures("web", &mut old, "d".into()).is_err());
        store.prune_figures(11).unwrap();
        assert!(store.log_folders().unwrap().is_empty());
    }
}
