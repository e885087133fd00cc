//! Shortens a list of changed files, so that one new dependency does not hide the other changes.

use std::collections::BTreeMap;

use oast_disk_format::inspect::diff::{ChangeKind, FileChange};

use super::LayerDiff;

/// An added or removed directory with more paths than this becomes one entry.
const LISTED_PATHS_MAX: usize = 20;

/// Replaces the contents of each large directory that was added or removed as a whole with their
/// number and total size.
#[must_use]
pub fn collapse_directories(diff: LayerDiff) -> LayerDiff {
    let is_whole = |file: &&FileChange| file.change != ChangeKind::Changed;
    let whole_paths = diff.files.iter().filter(is_whole);
    let whole_paths: BTreeMap<&str, &FileChange> =
        whole_paths.map(|file| (file.path.as_str(), file)).collect();
    let mut contents: BTreeMap<&str, Vec<&FileChange>> = BTreeMap::new();
    let mut files = Vec::new();
    for file in &diff.files {
        let mut parents = file
            .path
            .match_indices('/')
            .map(|(end, _)| &file.path[..end]);
        match parents.find(|parent| whole_paths.contains_key(parent)) {
            Some(topmost) => contents.entry(topmost).or_default().push(file),
            None => files.push(file.clone()),
        }
    }
    let mut listed_contents = Vec::new();
    for entry in &mut files {
        let inside = contents.remove(entry.path.as_str()).unwrap_or_default();
        if inside.len() <= LISTED_PATHS_MAX {
            listed_contents.extend(inside.into_iter().cloned());
            continue;
        }
        entry.what = vec![format!("directory with {} paths", inside.len())];
        entry.from = inside.iter().map(|file| file.from).sum();
        entry.to = inside.iter().map(|file| file.to).sum();
    }
    files.append(&mut listed_contents);
    files.sort_by(|a, b| a.path.cmp(&b.path));
    LayerDiff {
        files,
        unread: diff.unread,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_large_directories_that_are_new_as_a_whole_become_one_entry() {
        let file = |path: &str, change: ChangeKind| FileChange {
            path: path.to_owned(),
            change,
            what: Vec::new(),
            from: 0,
            to: 2,
        };
        let added = [
            "/app/big",
            "/app/big.txt",
            "/app/big/lib",
            "/app/small",
            "/app/small/a",
        ];
        let mut files = added.map(|path| file(path, ChangeKind::Added)).to_vec();
        files.push(file("/app", ChangeKind::Changed));
        let library = (0..LISTED_PATHS_MAX).map(|number| format!("/app/big/lib/{number}"));
        files.extend(library.map(|path| file(&path, ChangeKind::Added)));
        let files = collapse_directories(LayerDiff { files, unread: 0 }).files;
        let paths: Vec<&str> = files.iter().map(|file| file.path.as_str()).collect();
        assert_eq!(
            paths,
            [
                "/app",
                "/app/big",
                "/app/big.txt",
                "/app/small",
                "/app/small/a"
            ]
        );
        assert_eq!(files[1].what, ["directory with 21 paths"]);
        assert_eq!(files[1].to, 42);
    }
}
