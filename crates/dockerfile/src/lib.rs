//! Reads Dockerfiles, and turns their instructions into ordinary stages and steps.
//!
//! ```text
//!               source task                          bake, once its bases are resolved
//! Dockerfile --expand--> stages with one step for --lower--> `run` and `copy` steps, and each
//!                        each instruction, as written        stage's container configuration
//! ```
//!
//! There are two phases because `ENV PATH=/app:$PATH` depends on the base's configuration
//! (docs/design/bakes.md#dockerfiles). What is not supported is an error with its line. Nothing
//! here touches a disk, a clock or a network.

mod encoding;
mod error;
mod expand;
mod file;
mod instruction;
mod lines;
mod lower;
mod path;
mod pattern;
mod summary;
mod variables;
mod words;

use std::collections::BTreeMap;

pub use encoding::decode_dockerfile;
pub use error::DockerfileError;
pub use expand::{
    DOCKERFILE_BYTES_MAX, DockerfileExpansion, RepositoryFiles, check_dockerfile, expand,
    names_below,
};
pub use lower::lower;
use oast_model::container::ContainerConfig;
use oast_model::pipeline::DockerfileBuild;
pub use pattern::{PathPatterns, has_wildcard, matches_name};
pub use summary::{DockerfileSummary, summary};

/// Reads, expands and lowers arbitrary bytes. A NUL separates the Dockerfile from its
/// `.dockerignore`.
pub fn fuzz_dockerfile(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let (text, ignore) = text.split_once('\0').unwrap_or((&text, ""));
    let _ = summary(text);
    let files = [("Dockerfile", text), (".dockerignore", ignore), ("a/b", "")];
    let files = BTreeMap::from(files.map(|(path, text)| (path.to_owned(), text.to_owned())));
    let build = DockerfileBuild::new("Dockerfile");
    let mut expansion = expand::expand_alone(&build, &files);
    let _ = expansion.reader_of("a/b");
    let _ = lower::lower_stages(&mut expansion.stages, &|_| ContainerConfig::default());
}

#[cfg(test)]
mod tests;
