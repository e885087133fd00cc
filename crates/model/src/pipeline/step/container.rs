//! What the instructions of a Dockerfile need of `run` and `copy`. None of it has a key.

use serde::{Deserialize, Serialize};

use super::{BuildContext, CopySource};
use crate::feature::uses_no_features;
use crate::names::SecretName;

/// Runs a command as a container build does. The step takes no settings from earlier steps, its
/// `env` is complete, and its changes to `/tmp` and `/run` are part of its layer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerProcess {
    /// The absolute working directory, which is created if necessary.
    pub workdir: String,
    /// `user` or `user:group`, as names or numbers. Default: root.
    pub user: Option<String>,
    /// What is mounted while the command runs.
    pub mounts: Vec<ContainerMount>,
}

/// A file or directory that exists only while a command runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerMount {
    /// Its absolute path.
    pub target: String,
    /// Its content.
    pub kind: ContainerMountKind,
}

/// The content of a [`ContainerMount`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ContainerMountKind {
    /// A file or directory of the commit, a stage or an image.
    Bind {
        /// Where `from` is looked up.
        source: CopySource,
        /// A path in the context; empty for all of it.
        from: String,
        /// The visible part of the commit.
        context: BuildContext,
        /// Whether the command may change it. The changes are discarded.
        writable: bool,
    },
    /// A directory that the worker keeps between bakes.
    Cache {
        /// Mounts with the same id and access share the directory.
        id: String,
        /// The mode and owner of the directory.
        access: MountAccess,
        /// Whether the command can only read it.
        read_only: bool,
    },
    /// An empty directory in memory.
    Tmpfs {
        /// Its size limit in bytes.
        size: Option<u64>,
    },
    /// A file with the value of a secret, which must also be one of the step's `secrets`.
    Secret {
        /// The team's secret.
        name: SecretName,
        /// The mode and owner of the file.
        access: MountAccess,
    },
}

/// The mode and owner of a mounted file or directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountAccess {
    /// Permission bits.
    pub mode: u32,
    /// The owner inside the image.
    pub uid: u32,
    /// The group inside the image.
    pub gid: u32,
}

impl MountAccess {
    /// A directory that only root may change.
    pub const ROOT_FOLDER: Self = Self {
        mode: 0o755,
        uid: 0,
        gid: 0,
    };
}

impl ContainerMount {
    /// The source of a bind mount.
    pub const fn source(&self) -> Option<&CopySource> {
        match &self.kind {
            ContainerMountKind::Bind { source, .. } => Some(source),
            _ => None,
        }
    }
}

uses_no_features!(ContainerProcess);
