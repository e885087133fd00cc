//! The logs of batches that belong to no run: repairs and manual rollouts.
//!
//! ```text
//! logs/repair-<team>/<task>/<attempt>.log
//! ```

use std::collections::BTreeMap;
use std::time::SystemTime;

use super::LogSegmentError;
use crate::backend::list_all;
use crate::object::LOGS;
use crate::store::ArtifactStore;

const PREFIX: &str = "repair-";

impl ArtifactStore {
    /// Removes the logs of each such task that was last written before a time, unless `is_kept`.
    pub fn prune_runless_logs(
        &self,
        before: SystemTime,
        is_kept: impl Fn(&str) -> bool,
    ) -> Result<(), LogSegmentError> {
        let store = self.pinned();
        let folders = store.log_folders()?.into_iter();
        for folder in folders.filter(|folder| folder.starts_with(PREFIX)) {
            let prefix = format!("{LOGS}/{folder}/");
            let mut written: BTreeMap<String, SystemTime> = BTreeMap::new();
            for log in list_all(&*store.backend(), &prefix)? {
                if let Some((task, _)) = log.name[prefix.len()..].split_once('/') {
                    let last = written.entry(task.to_owned()).or_insert(log.modified);
                    *last = log.modified.max(*last);
                }
            }
            written.retain(|task, last| *last < before && !is_kept(task));
            for task in written.keys() {
                store.remove_folder(&format!("{prefix}{task}"))?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use camino::Utf8Path;

    use super::*;
    use crate::remote::SegmentKey;

    #[test]
    fn an_old_repairs_log_goes_but_a_kept_rollouts_and_a_runs_stay() {
        let folder = tempfile::tempdir().unwrap();
        let store = ArtifactStore::open(Utf8Path::from_path(folder.path()).unwrap()).unwrap();
        let logs = [
            ("repair-a", "t-1-0"),
            ("repair-a", "t-2-0"),
            ("r-3", "t-3-0"),
        ];
        for (run, task) in logs {
            let (run, task) = (run.to_owned(), task.to_owned());
            let key = SegmentKey {
                run,
                task,
                attempt: 1,
            };
            store.write_log(&key).unwrap().finish(1).unwrap();
        }
        let left_after = |before: SystemTime| {
            store
                .prune_runless_logs(before, |task| task == "t-2-0")
                .unwrap();
            logs.map(|(run, task)| store.log_attempts(run, task).unwrap().len())
        };
        let hour = Duration::from_secs(3_600);
        assert_eq!(left_after(SystemTime::now() - hour), [1, 1, 1]);
        assert_eq!(left_after(SystemTime::now() + hour), [0, 1, 1]);
    }
}
