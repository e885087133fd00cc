//! Paths in the forms that Git and pipelines understand.

use std::path::{MAIN_SEPARATOR, Path};

/// Like [`Path::canonicalize`], but without the prefix `\\?\` of Windows, which Git rejects.
pub use dunce::canonicalize;

/// A path with `/` between its parts. None if it is not valid UTF-8.
pub fn with_slashes(path: &Path) -> Option<String> {
    Some(path.to_str()?.replace(MAIN_SEPARATOR, "/"))
}
