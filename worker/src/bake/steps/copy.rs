//! `copy`: copies files from the commit, a stage, a URL or another image, without a sandbox.
//!
//! ```text
//! commit or layers --source--> paths --select, docker--> selection --digest--> cache key
//!                                                                  \--transfer, writer--> upper
//! ```
//!
//! The upper folder is written directly. Parent directories keep their metadata from lower layers,
//! symbolic links in the path are followed as they would be inside (a copy to `/bin` of a system
//! with a merged `/usr` lands in `/usr/bin`), and owners are looked up in the image's own
//! `/etc/passwd` and `/etc/group`.
//!
//! Git stores no modification times, so its files get [those of the step](CopyDates).
//!
//! Files from layers keep all metadata except the owner: modes (including setuid, setgid and sticky
//! bits), ACLs, capabilities and other extended attributes, times and hard links. They are never
//! linked to their source, because later steps would see the link count.

mod digest;
mod docker;
mod select;
mod source;
mod spare;
mod transfer;
mod upload;
mod writer;

use std::io;
use std::time::Duration;

use camino::{Utf8Path, Utf8PathBuf};
use oast_artifacts::{ArtifactStore, SourceTree, StoreError, TreeError};
use oast_disk::import::ImportError;
use oast_disk::layer::UnpackedLayer;
use oast_model::pipeline::CopyFiles;

pub use self::digest::{CommitSelection, digest_in_layers, select_from_commit};
use self::select::{commit_files, select_files};
use self::source::SourceFiles;
use self::transfer::Transfer;
pub use self::upload::{check_upload, upload_target};
use self::writer::Owner;
use super::account;

/// Why a copy failed.
#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    /// The sources select nothing, or contradict each other. The text has the cause and the fix.
    #[error("{0}")]
    Selection(String),
    /// An archive cannot be unpacked.
    #[error(transparent)]
    Archive(#[from] ImportError),
    /// The user or group is not in the image's account files.
    #[error(
        "the image has no {kind} {name:?}; create it in an earlier `run` step, or use its numeric ID"
    )]
    Account {
        /// `user` or `group`.
        kind: &'static str,
        /// The user or group name.
        name: String,
    },
    /// The path cannot be used.
    #[error("{path} in the image {why}")]
    Path {
        /// The path.
        path: String,
        /// Why it cannot be used.
        why: String,
    },
    /// A template's login user may not write an upload's destination.
    #[error(
        "{user} is not allowed to write to {path}; upload to /tmp and move the file with sudo, or \
         set `bake.packer.user: root`"
    )]
    Denied {
        /// The login user.
        user: String,
        /// The file or directory.
        path: String,
    },
    /// A local I/O error.
    #[error("cannot {doing} {path}")]
    Io {
        /// The failed operation.
        doing: &'static str,
        /// The affected path.
        path: Utf8PathBuf,
        #[source]
        err: io::Error,
    },
    /// The tree.
    #[error(transparent)]
    Tree(#[from] TreeError),
    /// The store.
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl CopyError {
    /// Whether the user's recipe caused the error.
    pub fn is_user_error(&self) -> bool {
        match self {
            CopyError::Selection(_)
            | CopyError::Account { .. }
            | CopyError::Path { .. }
            | CopyError::Denied { .. } => true,
            CopyError::Archive(err) => err.is_user_error(),
            CopyError::Io { .. } | CopyError::Tree(_) | CopyError::Store(_) => false,
        }
    }
}

fn io_error<'a>(
    doing: &'static str,
    path: &'a Utf8Path,
) -> impl FnOnce(io::Error) -> CopyError + 'a {
    move |err| CopyError::Io {
        doing,
        path: path.to_owned(),
        err,
    }
}

/// One copy.
#[derive(Clone, Copy, Debug)]
pub struct CopyRequest<'a> {
    /// The step's source and destination.
    pub copy: &'a CopyFiles,
    /// The commit.
    pub tree: &'a SourceTree,
    /// The store that holds the commit's content.
    pub store: &'a ArtifactStore,
    /// The origin of the files.
    pub source: &'a CopyOrigin,
    /// The layers below, the base first.
    pub below: &'a [UnpackedLayer],
    /// Becomes the upper folder; must not exist.
    pub upper: &'a Utf8Path,
    /// The host id that corresponds to id 0 in the image.
    pub host_base: u32,
    /// The dates of the files.
    pub dates: CopyDates,
    /// An earlier result that nothing else uses. Unchanged files are moved out of it.
    pub spare: Option<&'a UnpackedLayer>,
}

/// How a copy dates its files. Those of layers and archives keep their dates, which Python's
/// bytecode records, unless they replace other content.
#[derive(Clone, Copy, Debug, Default)]
pub struct CopyDates {
    /// The time since the epoch. Without it, each file's date is derived from its content.
    pub now: Option<Duration>,
    /// How many of the origin's last layers count as files of the commit.
    pub source_layers: usize,
}

/// The origin of a copy's files.
#[derive(Clone, Debug)]
pub enum CopyOrigin {
    /// In the commit.
    Commit,
    /// In this downloaded file, which is named by its digest.
    Fetched(Utf8PathBuf),
    /// In these layers of a stage or another image, the base first.
    Image(Vec<UnpackedLayer>),
}

/// Produces the upper directory, and returns warnings. Blocks.
///
/// # Errors
/// See [`CopyError`]. The caller must remove any partial output.
pub fn build_upper_directory(request: CopyRequest<'_>) -> Result<Vec<String>, CopyError> {
    let placed = &upload::with_resolved_target(request.copy, request.tree, request.below)?;
    let request = CopyRequest {
        copy: placed,
        ..request
    };
    let mut transfer = Transfer::new(request, resolve_owner(request)?)?;
    match request.source {
        CopyOrigin::Commit => {
            let files = commit_files(request.copy, request.tree)?;
            transfer.selection(&select_files(request.copy, &files)?, &[])?;
        }
        CopyOrigin::Fetched(fetched) => transfer.download(fetched)?,
        CopyOrigin::Image(layers) => {
            let files = SourceFiles::of_layers(layers.iter().map(|layer| &*layer.index));
            let roots: Vec<&Utf8Path> = layers.iter().map(|layer| layer.root.as_path()).collect();
            transfer.selection(&select_files(request.copy, &files)?, &roots)?;
        }
    }
    transfer.writer.finish()
}

/// The owner that the step names, or root.
fn resolve_owner(request: CopyRequest<'_>) -> Result<Owner, CopyError> {
    let Some(owner) = &request.copy.owner else {
        return Ok((0, 0));
    };
    Ok(match owner.parse() {
        // In Docker, a number alone is also the group.
        Ok(id) if request.copy.docker.is_some() => (id, id),
        _ => {
            let account = account::find_account(request.below, owner)?;
            (account.uid, account.gid)
        }
    })
}

/// Whether files from layers and archives keep their owners.
fn keeps_owners(copy: &CopyFiles) -> bool {
    copy.docker.is_some() && copy.owner.is_none()
}

#[cfg(test)]
mod tests;
