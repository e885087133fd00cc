//! Selects the files of `COPY` and `ADD`, by the rules of Docker's BuildKit.

use std::collections::BTreeSet;

use oast_dockerfile::{PathPatterns, has_wildcard, matches_name};
use oast_model::pipeline::{CopyFiles, DockerCopy, DockerSource};
use oast_model::source::tree_path::{clean_path, join_path, last_name};

use super::CopyError;
use super::select::{SelectedPart, Selection, missing_source_error, select_subtree};
use super::source::{SourceFiles, SourceNode};

pub(super) fn select_files<'a>(
    copy: &CopyFiles,
    rules: &'a DockerCopy,
    files: &SourceFiles<'a>,
) -> Result<Selection<'a>, CopyError> {
    let exclude = PathPatterns::new(&rules.exclude).map_err(CopyError::Selection)?;
    let mut parts: Vec<SelectedPart<'a>> = Vec::new();
    if rules.sources.is_empty() {
        parts.push(vec![(String::new(), SourceNode::Folder(None))]);
    }
    for source in &rules.sources {
        let raw_path = match source {
            DockerSource::Inline { name, content } => {
                parts.push(vec![(name.clone(), SourceNode::Inline(content))]);
                continue;
            }
            DockerSource::Path(raw_path) => raw_path,
        };
        let (root, pattern) = match raw_path.split_once("/./") {
            Some((root, pattern)) if rules.parents => (clean_path(root), clean_path(pattern)),
            _ => (String::new(), clean_path(raw_path)),
        };
        let matching_paths = expand_pattern(files, &root, &pattern, rules.parents);
        // A wildcard may match nothing, which is how Dockerfiles copy optional files.
        if matching_paths.is_empty() && !has_wildcard(&pattern) {
            return Err(missing_source_error(copy, files, raw_path));
        }
        for path in matching_paths {
            let whole = join_path(&root, &path);
            let followed = files.follow(&whole);
            let Some((real, node)) = followed.or_else(|| files.follow_parents(&whole)) else {
                continue;
            };
            let name = match (rules.parents, node.is_folder()) {
                (true, _) => path.as_str(),
                (false, true) => "",
                (false, false) => last_name(&path),
            };
            let mut part = parent_directories(files, &root, name);
            part.extend(select_subtree(files, &real, node, name));
            part.retain(|(path, _)| path.is_empty() || !exclude.matches(path));
            if !part.is_empty() {
                parts.push(part);
            }
        }
    }
    let is_single_file = !rules.parents && matches!(&parts[..], [part] if is_one_file(part));
    Ok(Selection {
        parts,
        is_single_file,
    })
}

/// Whether a source is a file and not a directory.
pub(super) fn is_one_file(part: &[(String, SourceNode<'_>)]) -> bool {
    matches!(part, [(_, node)] if !node.is_folder())
}

/// The directories above `path`, which `--parents` copies with their metadata.
fn parent_directories<'a>(files: &SourceFiles<'a>, root: &str, path: &str) -> SelectedPart<'a> {
    let ends = path.match_indices('/');
    let parents = ends.filter_map(|(end, _)| {
        let (_, node) = files.follow(&join_path(root, &path[..end]))?;
        Some((path[..end].to_owned(), node))
    });
    parents.collect()
}

/// The existing paths below `root` that a pattern names. With `has_globstar`, `**` stands for any
/// number of directories.
fn expand_pattern(
    files: &SourceFiles<'_>,
    root: &str,
    pattern: &str,
    has_globstar: bool,
) -> BTreeSet<String> {
    let mut matches = BTreeSet::from([String::new()]);
    for component in pattern.split('/').filter(|part| !part.is_empty()) {
        let mut next = BTreeSet::new();
        for path in &matches {
            let Some((folder, _)) = files.follow(&join_path(root, path)) else {
                continue;
            };
            if component == "**" && has_globstar {
                next.insert(path.clone());
                let folders = files.below(&folder).filter(|(_, node)| node.is_folder());
                next.extend(folders.map(|(inner, _)| join_path(path, inner)));
            } else if has_wildcard(component) {
                let names = files.names_in(&folder).into_iter();
                let names = names.filter(|name| matches_name(component, name));
                next.extend(names.map(|name| join_path(path, name)));
            } else if files.get(&join_path(&folder, component)).is_some() {
                next.insert(join_path(path, component));
            }
        }
        matches = next;
    }
    matches
}
