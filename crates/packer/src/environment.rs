//! The files, time and variables that expressions and functions can read.

use std::collections::BTreeMap;

use jiff::Timestamp;

use crate::files::{self, TemplateFiles};

/// The environment in which expressions are evaluated.
#[derive(Clone, Copy)]
pub struct EvalEnvironment<'a> {
    /// The files that they may read.
    pub files: &'a dyn TemplateFiles,
    /// The folder of the template.
    pub folder: &'a str,
    /// The time that `timestamp()` returns.
    pub now: Timestamp,
    /// The variables that `env()` reads; `None` where that function is unavailable.
    pub environment: Option<&'a BTreeMap<String, String>>,
}

impl std::fmt::Debug for EvalEnvironment<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("EvalEnvironment")
            .field("folder", &self.folder)
            .field("now", &self.now)
            .finish_non_exhaustive()
    }
}

/// The path of a file that an expression names.
pub fn resolve_file_path(around: EvalEnvironment<'_>, raw_path: &str) -> Result<String, String> {
    files::resolve_template_path(around.files, around.folder, raw_path)
        .map_err(|why| format!("`{raw_path}` {why}"))
}
