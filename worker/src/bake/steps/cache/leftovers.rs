//! Finds results of earlier builds that a step has copied out of a cache.
//!
//! A tool that puts a hash or a version into a name adds `app-2.js`, and leaves `app-1.js` beside it.
//! A file that a tool leaves alone because it is up to date looks the same. So an old entry counts only
//! if its directory has gained a name since the cache's first build, and a directory of the step's
//! result holds both. A wrong guess costs one build with an empty cache.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::Metadata;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use camino::Utf8Path;

use super::content::{is_aged, visit_entries};

/// What an entry and its copy have in common: the name, and a file's size.
type EntryTraits = (OsString, Option<u64>);

/// The entries of one directory that matter. One entry can be in both sets.
#[derive(Default)]
struct SiblingEntries {
    /// Those that the cache's first build did not leave.
    added: BTreeSet<PathBuf>,
    /// Those that this build has not written.
    old: BTreeSet<PathBuf>,
}

impl SiblingEntries {
    /// An old entry beside another one that was added.
    fn leftover(&self) -> Option<&PathBuf> {
        let mut old = self.old.iter();
        old.find(|old| self.added.iter().any(|added| added != *old))
    }
}

/// The paths in a cache, each ended by a zero byte.
pub(super) fn list_names(data: &Utf8Path) -> io::Result<Vec<u8>> {
    let mut names = Vec::new();
    visit_inside(data, &mut |path, _| {
        names.extend(path.as_os_str().as_bytes().iter().chain(&[0]));
    })?;
    Ok(names)
}

/// A leftover in the cache `data` that `upper` has a copy of. `first_names` are from [`list_names`].
pub(super) fn find_leaked(
    data: &Utf8Path,
    first_names: &[u8],
    upper: &Utf8Path,
) -> io::Result<Option<PathBuf>> {
    let first_names: BTreeSet<&[u8]> = first_names.split(|byte| *byte == 0).collect();
    let is_added = |path: &Path| !first_names.contains(path.as_os_str().as_bytes());
    let (mut entries, mut grown) = (Vec::new(), BTreeSet::new());
    visit_inside(data, &mut |path, metadata| {
        if is_added(path) {
            grown.insert(parent_of(path));
        }
        entries.push((
            traits_of(path, metadata),
            path.to_owned(),
            is_aged(metadata),
        ));
    })?;
    if grown.is_empty() {
        return Ok(None);
    }
    let mut originals: BTreeMap<EntryTraits, Vec<(PathBuf, bool)>> = BTreeMap::new();
    for (traits, path, is_old) in entries {
        if grown.contains(&parent_of(&path)) {
            originals.entry(traits).or_default().push((path, is_old));
        }
    }
    // By the directories of the copy and of the original.
    let mut copied: BTreeMap<(PathBuf, PathBuf), SiblingEntries> = BTreeMap::new();
    visit_inside(upper, &mut |copy, metadata| {
        let alike = originals.get(&traits_of(copy, metadata));
        for (path, is_old) in alike.into_iter().flatten() {
            let folders = (parent_of(copy), parent_of(path));
            let siblings = copied.entry(folders).or_default();
            siblings.added.extend(is_added(path).then(|| path.clone()));
            siblings.old.extend(is_old.then(|| path.clone()));
        }
    })?;
    Ok(copied.values().find_map(SiblingEntries::leftover).cloned())
}

fn traits_of(path: &Path, metadata: &Metadata) -> EntryTraits {
    let name = path.file_name().unwrap_or_default().to_owned();
    (name, metadata.is_file().then_some(metadata.len()))
}

fn parent_of(path: &Path) -> PathBuf {
    path.parent().unwrap_or(path).to_owned()
}

/// Calls `visit` for everything in a directory, with relative paths.
fn visit_inside(root: &Utf8Path, visit: &mut dyn FnMut(&Path, &Metadata)) -> io::Result<()> {
    visit_entries(root, &mut |path, metadata| {
        match path.strip_prefix(root) {
            Ok(inner) if !inner.as_os_str().is_empty() => visit(inner, metadata),
            _ => {}
        }
        Ok(())
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::super::content::age_entries;
    use super::*;

    fn write_files(root: &Utf8Path, paths: &str) {
        fs::create_dir_all(root).unwrap();
        for path in paths.split_whitespace().map(|path| root.join(path)) {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "text").unwrap();
        }
    }

    #[test]
    fn an_old_entry_is_a_leftover_only_if_it_is_copied_with_an_added_one() {
        for (first, second, copied, leftover) in [
            ("d/a-1", "d/a-2", "site/a-1 site/a-2", Some("d/a-1")),
            ("v1/page", "v2/page", "s/v1/page s/v2/page", Some("v1")),
            ("d/a-1", "d/a-2", "site/a-2", None),
            ("d/a-1", "d/a-2", "here/a-1 there/a-2", None),
            // An incremental build, and one that writes everything again.
            ("d/a d/b", "d/b", "site/a site/b", None),
            ("d/a", "d/a d/b", "site/a site/b", None),
        ] {
            let folder = tempfile::tempdir().unwrap();
            let root = Utf8Path::from_path(folder.path()).unwrap();
            let (data, upper) = (root.join("data"), root.join("upper"));
            write_files(&data, first);
            let names = list_names(&data).unwrap();
            age_entries(&data).unwrap();
            write_files(&data, second);
            write_files(&upper, copied);
            let found = find_leaked(&data, &names, &upper).unwrap();
            assert_eq!(found, leftover.map(PathBuf::from), "{first}, then {second}");
        }
    }
}
