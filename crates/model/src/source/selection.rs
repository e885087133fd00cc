//! Which paths a `copy` step takes.

use super::tree_path::{clean_path, join_path, last_name};
use crate::document::rules::{glob_base, glob_matches, has_wildcard};
use crate::pipeline::CopyFiles;

/// Whether a copy could take this path of the repository, or something in it. The path need not be in
/// the tree.
pub fn may_select(copy: &CopyFiles, path: &str) -> bool {
    let exclusions: Vec<Exclusion> = copy
        .exclude
        .iter()
        .map(|glob| Exclusion::new(glob))
        .collect();
    copy.paths().iter().any(|written| {
        let source = clean_path(written);
        let components = source.split('/').filter(|glob| !glob.is_empty());
        let mut fixed = components
            .take_while(|glob| *glob != "**")
            .zip(path.split('/'));
        if !fixed.all(|(glob, name)| glob_matches(glob, name)) {
            return false;
        }
        let base = glob_base(&source);
        let Some(inner) = path.strip_prefix(base) else {
            return true;
        };
        let keeps_name = !copy.list.is_empty() && !has_wildcard(&source);
        let name = if keeps_name { last_name(base) } else { "" };
        let placed = clean_path(&join_path(name, inner));
        !exclusions.iter().any(|rule| rule.covers(&placed))
    })
}

/// One glob of `exclude`.
#[derive(Debug)]
pub struct Exclusion {
    glob: String,
    /// The glob of its descendants, if it has a wildcard.
    below: Option<String>,
}

impl Exclusion {
    /// Reads a glob as the pipeline writes it.
    pub fn new(raw_path: &str) -> Exclusion {
        let glob = clean_path(raw_path);
        let below = has_wildcard(&glob).then(|| format!("{glob}/**"));
        Exclusion { glob, below }
    }

    /// Whether it excludes this path below `to`.
    pub fn covers(&self, path: &str) -> bool {
        match &self.below {
            _ if path.is_empty() => false,
            Some(below) => glob_matches(&self.glob, path) || glob_matches(below, path),
            None => path
                .strip_prefix(self.glob.as_str())
                .is_some_and(|rest| rest.is_empty() || rest.starts_with('/')),
        }
    }
}
