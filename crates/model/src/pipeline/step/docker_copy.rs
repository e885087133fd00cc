//! What `COPY`, `ADD` and `WORKDIR` need of a `copy` step. None of it has a key.

use serde::{Deserialize, Serialize};

use crate::feature::uses_no_features;

/// Copies by Docker's rules: a directory's content is copied, never the directory itself, `mode`
/// applies unchanged to directories, and the files of a stage keep their owners.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct DockerCopy {
    /// What is copied, in order. Without any, the step only creates the directory `to`.
    pub sources: Vec<DockerSource>,
    /// The visible part of the commit. It does not apply to other sources.
    pub context: BuildContext,
    /// Patterns of paths to leave out, relative to each source.
    pub exclude: Vec<String>,
    /// Whether each source keeps its path below `to`, from `/./` on if it has that.
    pub parents: bool,
    /// Whether a source that is a tar archive is unpacked.
    pub unpack: bool,
}

/// One source of a [`DockerCopy`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DockerSource {
    /// A path in the context, the stage or the image. Its components can have wildcards.
    Path(String),
    /// A here-document.
    Inline {
        /// The file's name, if `to` is a directory.
        name: String,
        /// The file's content.
        content: String,
    },
}

/// The part of the commit that a Dockerfile sees.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct BuildContext {
    /// A repository directory; empty for the root.
    pub folder: String,
    /// The patterns of `.dockerignore`, relative to `folder`.
    pub ignore: Vec<String>,
}

impl BuildContext {
    /// The directory as a pipeline would write it.
    pub fn path(&self) -> &str {
        if self.folder.is_empty() {
            "."
        } else {
            &self.folder
        }
    }
}

uses_no_features!(DockerCopy);
