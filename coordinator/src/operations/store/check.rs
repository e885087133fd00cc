//! One check of one shared folder. It writes nothing to a folder that is not the farm's.

use std::path::Path;
use std::{fs, io};

use camino::Utf8Path;
use oast_artifacts::{ArtifactStore, Digest, StoreError};
use oast_model::feature::Feature;
use rustix::fs::statvfs;

use super::StoreLocation;
use crate::ledger_client::LedgerClient;
use crate::operations::shared::StoreMarkers;
use crate::shared_folder::{FolderFault, FolderKind, FolderReport, FolderState, repository_path};

/// The reserve is at most this fraction of the file system, so that a small one stays usable.
const RESERVE_SHARE: u64 = 10;

/// How the farm's folder is recognized.
#[derive(Debug)]
enum FolderEvidence {
    /// It carries this id.
    Id(String),
    /// It has one of these blobs, unless there are none.
    Blobs(Vec<Digest>),
    /// One of these repositories has a branch, unless there are none.
    Repositories(Vec<String>),
}

/// What a check found.
#[derive(Debug)]
pub(super) struct FolderFinding {
    pub(super) report: FolderReport,
    /// At least half of the members have no marker in the folder.
    pub(super) is_alone: bool,
}

/// A check with everything that it needs from the ledger.
#[derive(Debug)]
pub(super) struct FolderCheck {
    kind: FolderKind,
    location: StoreLocation,
    evidence: FolderEvidence,
    member: u64,
    /// The members whose markers should be in the folder.
    peers: Vec<u64>,
}

impl FolderCheck {
    pub(super) fn new(
        kind: FolderKind,
        location: &StoreLocation,
        farm: &LedgerClient,
        peers: Vec<u64>,
    ) -> FolderCheck {
        let view = farm.view();
        let evidence = match (&view.farm().store, kind) {
            (Some(identity), _) => FolderEvidence::Id(kind.id_in(identity).to_owned()),
            (None, FolderKind::Artifacts) => FolderEvidence::Blobs(view.store_landmarks()),
            (None, FolderKind::Git) => FolderEvidence::Repositories(view.hosted_with_branches()),
        };
        // Below that version, an operator could not accept a folder that is taken for empty.
        let evidence = match view.has(Feature::RecordedStore) {
            true => evidence,
            false => FolderEvidence::Blobs(Vec::new()),
        };
        FolderCheck {
            kind,
            location: location.clone(),
            evidence,
            member: farm.handle().member(),
            peers,
        }
    }

    /// Checks that the folder is the farm's. Blocks.
    pub(super) fn recognize(&self) -> Result<(), FolderFault> {
        let folder = self.location.path(self.kind);
        let (is_found, lacking) = match &self.evidence {
            FolderEvidence::Id(id) => return self.kind.verify(folder, id),
            FolderEvidence::Blobs(blobs) => {
                let has = |blob: &Digest| self.location.artifacts.has(*blob);
                (blobs.is_empty() || blobs.iter().any(has), "newest images")
            }
            FolderEvidence::Repositories(names) => {
                let has = |name: &String| has_branch(&repository_path(folder, name));
                (names.is_empty() || names.iter().any(has), "repositories")
            }
        };
        if is_found {
            return Ok(());
        }
        let cause = format!("it contains none of the farm's {lacking}");
        Err(FolderFault::wrong(FolderState::Empty, folder, &cause))
    }

    /// Blocks, perhaps forever.
    pub(super) fn run(&self) -> FolderFinding {
        if let Err(fault) = self.recognize() {
            return FolderFinding {
                report: fault.into(),
                is_alone: false,
            };
        }
        let folder = self.location.path(self.kind);
        let write_result = self.write();
        let space = measure_disk_space(folder);
        let fault = match &write_result {
            Err(fault) => Some(fault.clone()),
            Ok(_) => space.and_then(|(free, size)| {
                let reserve = self.location.reserve.min(size / RESERVE_SHARE);
                let cause = format!("{free} bytes are free, and `store_reserve` is {reserve}");
                (free < reserve).then(|| FolderFault::full(folder, &cause))
            }),
        };
        let working = FolderReport {
            state: match self.evidence {
                FolderEvidence::Id(_) => FolderState::Ready,
                _ => FolderState::Unrecorded,
            },
            ..FolderReport::default()
        };
        FolderFinding {
            report: FolderReport {
                free: space.map(|(free, _)| free),
                ..fault.map_or(working, FolderReport::from)
            },
            is_alone: write_result.is_ok_and(|missing| 2 * missing > self.peers.len()),
        }
    }

    /// Writes to the folder, because a client's cache can answer reads while the server is gone.
    /// Returns the number of peers without a marker.
    fn write(&self) -> Result<usize, FolderFault> {
        let folder = self.location.path(self.kind);
        if self.kind == FolderKind::Artifacts {
            create_layout(folder)?;
        }
        let missing = StoreMarkers::new(folder, self.member).missing(&self.peers);
        let missing_count = missing.map(|missing| missing.len());
        missing_count.map_err(|err| FolderFault::io(folder, &err))
    }
}

/// Takes the path, because the member's store may also be writing to an account.
pub(super) fn create_layout(folder: &Path) -> Result<(), FolderFault> {
    let path = Utf8Path::from_path(folder);
    let path =
        path.ok_or_else(|| FolderFault::io(folder, &io::ErrorKind::InvalidFilename.into()))?;
    ArtifactStore::open(path)
        .map(drop)
        .map_err(|err| match err {
            StoreError::NotWritable { err, .. } | StoreError::Io { err, .. } => {
                FolderFault::io(folder, &err)
            }
            err => FolderFault::full(folder, &err.to_string()),
        })
}

/// The available and total bytes of a folder's file system, if it reports them.
fn measure_disk_space(folder: &Path) -> Option<(u64, u64)> {
    let stats = statvfs(folder).ok().filter(|stats| stats.f_blocks > 0)?;
    let has_inodes = stats.f_files == 0 || stats.f_favail > 0;
    let free = if has_inodes { stats.f_bavail } else { 0 };
    let bytes = |blocks: u64| blocks.saturating_mul(stats.f_frsize);
    Some((bytes(free), bytes(stats.f_blocks)))
}

/// A request to a member with an empty folder used to leave a repository without branches there.
fn has_branch(repository: &Path) -> bool {
    let loose = fs::read_dir(repository.join("refs/heads"));
    loose.is_ok_and(|mut refs| refs.next().is_some()) || repository.join("packed-refs").exists()
}
