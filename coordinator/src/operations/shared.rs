//! Checks that all members share one artifact store. An id cannot show that, because a copy of the
//! store carries the same one.
//!
//! Each member periodically writes a marker to the directory and checks for the markers of
//! reachable peers. Markers are compared from cluster version 3 on, and in farms that are not yet
//! bootstrapped.

use oast_model::feature::Feature;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use oast_daemon::task::TaskRegistry;

use crate::ledger_client::LedgerClient;

/// A marker older than this was not written by a currently running member.
const FRESH: Duration = Duration::from_secs(45);

/// The members' markers in the store.
#[derive(Clone, Debug)]
pub struct StoreMarkers {
    folder: PathBuf,
    member: u64,
}

impl StoreMarkers {
    /// The markers in `store`, as seen by `member`.
    pub fn new(store: &Path, member: u64) -> StoreMarkers {
        StoreMarkers {
            folder: store.join("members"),
            member,
        }
    }

    /// Writes this member's marker, and returns those of `others` that have no fresh one.
    pub(super) fn missing(&self, others: &[u64]) -> io::Result<Vec<u64>> {
        fs::create_dir_all(&self.folder)?;
        let own = self.folder.join(self.member.to_string());
        fs::write(&own, "")?;
        // Use the file server's clock, which all members share.
        let now = fs::metadata(&own)?.modified()?;
        let is_fresh = |member: &u64| {
            let mark = fs::metadata(self.folder.join(member.to_string()));
            let modified_at = mark.and_then(|mark| mark.modified());
            modified_at.is_ok_and(|at| now.duration_since(at).unwrap_or_default() < FRESH)
        };
        let missing = others.iter().filter(|member| !is_fresh(member));
        Ok(missing.copied().collect())
    }

    /// Describes the problem with the store, if there is one.
    pub async fn problem(&self, farm: &LedgerClient, tasks: &TaskRegistry) -> Option<String> {
        let (marks, others) = (self.clone(), peers_with_markers(farm));
        let looking = move || marks.missing(&others);
        let missing = match farm.store().run(tasks, "mark-store", looking).await {
            Ok(missing) => missing,
            Err(fault) => return Some(fault.message),
        };
        let folder = self
            .folder
            .parent()
            .unwrap_or(&self.folder)
            .display()
            .to_string();
        match missing {
            Err(err) => Some(format!("{folder} cannot be written: {err}")),
            Ok(missing) if missing.is_empty() => None,
            Ok(missing) => {
                let missing: Vec<String> = missing.iter().map(u64::to_string).collect();
                Some(format!(
                    "member {} does not use the folder {folder} of member {}: `store_dir` must be \
                     a single folder that all members share, such as an NFS share",
                    missing.join(", "),
                    self.member
                ))
            }
        }
    }
}

/// The reachable peers that are known to write markers.
pub(super) fn peers_with_markers(farm: &LedgerClient) -> Vec<u64> {
    let view = farm.view();
    if !view.farm().name.is_empty() && !view.has(Feature::SharedStoreCheck) {
        return Vec::new();
    }
    let mut responsive_members: Vec<u64> = farm.status().borrow().answered.clone();
    responsive_members.retain(|member| *member != farm.handle().member());
    responsive_members
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_that_use_different_store_directories_miss_each_others_markers() {
        let folder = tempfile::tempdir().expect("a folder");
        let [here, there] = ["here", "there"].map(|name| folder.path().join(name));
        let marks = |store: &Path, member| StoreMarkers::new(store, member);
        assert_eq!(marks(&here, 1).missing(&[]).expect("written"), [0; 0]);
        assert_eq!(marks(&here, 2).missing(&[1]).expect("written"), [0; 0]);
        assert_eq!(marks(&there, 3).missing(&[1, 2]).expect("written"), [1, 2]);
        assert_eq!(marks(&here, 1).missing(&[2, 3]).expect("written"), [3]);

        let old = std::time::SystemTime::now() - 2 * FRESH;
        let mark = fs::File::open(here.join("members/2")).expect("there");
        mark.set_modified(old).expect("changed");
        assert_eq!(marks(&here, 1).missing(&[2]).expect("written"), [2]);
    }
}
