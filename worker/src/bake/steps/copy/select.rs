//! Decides which files a copy takes and where they go below `to`, by the pipeline's rules. The cache
//! key and the layer are both made from this selection.

use std::collections::{BTreeMap, HashMap};

use oast_artifacts::SourceTree;
use oast_dockerfile::PathPatterns;
use oast_model::document::rules::{glob_base, glob_matches, has_wildcard};
use oast_model::pipeline::{CopyFiles, CopySource};
use oast_model::source::selection::Exclusion;
use oast_model::source::tree_path::{clean_path, join_path, last_name};

use super::source::{SourceFiles, SourceNode};
use super::{CopyError, docker, upload};

/// The number of names that an error lists of a directory.
const NAMES_SHOWN: usize = 12;

/// What a copy takes.
#[derive(Debug, Default)]
pub(super) struct Selection<'a> {
    /// One part for each source, in the order in which they are written.
    pub parts: Vec<SelectedPart<'a>>,
    /// Whether the only part is one file, which becomes `to` unless that is a directory.
    pub is_single_file: bool,
}

/// The paths below `to` that one source provides. The empty path is `to` itself.
pub(super) type SelectedPart<'a> = Vec<(String, SourceNode<'a>)>;

/// The part of the commit that a copy sees.
pub(super) fn commit_files<'a>(
    copy: &CopyFiles,
    tree: &'a SourceTree,
) -> Result<SourceFiles<'a>, CopyError> {
    let Some(docker) = &copy.docker else {
        return Ok(SourceFiles::of_commit(tree, "", &PathPatterns::default()));
    };
    let ignore = PathPatterns::new(&docker.context.ignore).map_err(CopyError::Selection)?;
    let folder = clean_path(&docker.context.folder);
    Ok(SourceFiles::of_commit(tree, &folder, &ignore))
}

/// Selects a copy's files.
pub(super) fn select_files<'a>(
    copy: &'a CopyFiles,
    files: &SourceFiles<'a>,
) -> Result<Selection<'a>, CopyError> {
    if let Some(rules) = &copy.docker {
        return docker::select_files(copy, rules, files);
    }
    if copy.upload {
        return upload::select_files(copy, files);
    }
    let exclusions: Vec<Exclusion> = copy
        .exclude
        .iter()
        .map(|glob| Exclusion::new(glob))
        .collect();
    let mut selection = Selection::default();
    for written in copy.paths() {
        let path = clean_path(written);
        let mut part = match look_up_source(copy, files, &path) {
            Some((found, node @ SourceNode::Folder(_))) => {
                let name = if copy.list.is_empty() {
                    ""
                } else {
                    last_name(&path)
                };
                select_subtree(files, &found, node, name)
            }
            Some((_, node)) => {
                selection.is_single_file = copy.list.is_empty();
                vec![(last_name(&path).to_owned(), node)]
            }
            // A name with `*` in it takes precedence over the glob.
            None if has_wildcard(&path) => select_glob_matches(copy, files, &path),
            None => Vec::new(),
        };
        if part.is_empty() {
            return Err(missing_source_error(copy, files, written));
        }
        part.retain(|(path, _)| !exclusions.iter().any(|rule| rule.covers(path)));
        selection.parts.push(part);
    }
    let mut paths = selection.parts.iter().flatten();
    if !exclusions.is_empty() && paths.all(|(path, _)| path.is_empty()) {
        return Err(CopyError::Selection(format!(
            "`exclude` matches everything in {}; \
             its globs match destination paths relative to `to`",
            copy.paths().join(", ")
        )));
    }
    check_collisions(&selection)?;
    Ok(selection)
}

/// Looks up a path. The commit's links are copied as links. In an image, a link to a directory is
/// followed, and in a stage any link that leads somewhere.
fn look_up_source<'a>(
    copy: &CopyFiles,
    files: &SourceFiles<'a>,
    path: &str,
) -> Option<(String, SourceNode<'a>)> {
    if copy.source == CopySource::Commit {
        return Some((path.to_owned(), files.get(path)?));
    }
    let followed = files.follow(path);
    followed
        .filter(|(_, node)| node.is_folder() || copy.source.stage().is_some())
        .or_else(|| files.follow_parents(path))
}

/// A directory and its descendants, placed at `name`.
pub(super) fn select_subtree<'a>(
    files: &SourceFiles<'a>,
    folder: &str,
    node: SourceNode<'a>,
    name: &str,
) -> SelectedPart<'a> {
    let below = files.below(folder);
    let below = below.map(|(path, node)| (join_path(name, path), node));
    std::iter::once((name.to_owned(), node))
        .chain(below)
        .collect()
}

/// The matches of a glob and their descendants, placed as they are below its fixed directories.
fn select_glob_matches<'a>(
    copy: &CopyFiles,
    files: &SourceFiles<'a>,
    glob: &str,
) -> SelectedPart<'a> {
    let base = glob_base(glob);
    let glob = glob[base.len()..].trim_start_matches('/');
    let Some((folder, _)) = look_up_source(copy, files, base) else {
        return Vec::new();
    };
    let depth = (!glob.contains("**")).then(|| glob.matches('/').count());
    let mut selected = BTreeMap::new();
    for (path, node) in files.below(&folder) {
        let is_candidate = depth.is_none_or(|depth| path.matches('/').count() == depth);
        if is_candidate && !selected.contains_key(path) && glob_matches(glob, path) {
            selected.extend(select_subtree(files, &join_path(&folder, path), node, path));
        }
    }
    selected.into_iter().collect()
}

/// Rejects two sources that would become the same file, because one would be lost.
fn check_collisions(selection: &Selection<'_>) -> Result<(), CopyError> {
    if selection.parts.len() < 2 {
        return Ok(());
    }
    let mut nodes_by_path: HashMap<&str, SourceNode<'_>> = HashMap::new();
    for (path, node) in selection.parts.iter().flatten() {
        if let Some(other) = nodes_by_path.insert(path, *node)
            && other != *node
            && !(other.is_folder() && node.is_folder())
        {
            return Err(CopyError::Selection(format!(
                "two sources would both be copied to {path}; copy them in separate steps, or copy \
                 their directories"
            )));
        }
    }
    Ok(())
}

/// The error for a source that selects nothing. It lists the nearest directory that exists.
pub(super) fn missing_source_error(
    copy: &CopyFiles,
    files: &SourceFiles<'_>,
    raw_path: &str,
) -> CopyError {
    let (place, fix) = match (&copy.source, &copy.docker) {
        (CopySource::Stage { stage }, _) => (
            format!("stage {stage}"),
            "correct the path, or make the stage produce it",
        ),
        (CopySource::Commit, Some(_)) => (
            "the build context".to_owned(),
            "correct the path, commit the file, or check .dockerignore",
        ),
        (CopySource::Commit, None) => (
            "the commit".to_owned(),
            "correct the path, or commit the file",
        ),
        (CopySource::Image { .. } | CopySource::Url { .. }, _) => {
            ("the other image".to_owned(), "correct the path")
        }
    };
    let path = clean_path(raw_path);
    let what = if has_wildcard(&path) {
        "nothing that matches"
    } else {
        "no"
    };
    let ends = path.rmatch_indices('/').map(|(end, _)| end).chain([0]);
    let nearest = ends
        .filter_map(|end| files.follow(&path[..end]))
        .find(|(_, node)| node.is_folder());
    let folder = nearest.map(|(folder, _)| folder).unwrap_or_default();
    let names = files.names_in(&folder);
    let content = match names.len() {
        0 => "is empty".to_owned(),
        count if count <= NAMES_SHOWN => format!("contains {}", names.join(", ")),
        count => format!(
            "contains {} and {} more",
            names[..NAMES_SHOWN].join(", "),
            count - NAMES_SHOWN
        ),
    };
    let folder = match (&copy.source, folder.as_str()) {
        (CopySource::Commit, "") => "its root".to_owned(),
        (CopySource::Commit, _) => folder.clone(),
        _ => format!("/{folder}"),
    };
    CopyError::Selection(format!(
        "{place} has {what} {raw_path} ({folder} {content}); {fix}"
    ))
}
