//! Finds results of earlier builds that a step has copied out of a cache.
//!
//! A tool that puts a hash or a version into a name adds `app-2.js`, and leaves `app-1.js` beside it.
//! A file that a tool leaves alone because it is up to date looks the same. So an old entry counts only
//! if its directory has gained a name since the cache's first build, and the step's result has both:
//! in one directory, or named in one file, as in an archive or a program that embeds them. Once a
//! source is deleted, a name that this build has written counts like a new one. A wrong guess
//! costs one build with an empty cache.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::{File, Metadata};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use aho_corasick::AhoCorasick;
use camino::Utf8Path;
use oast_disk::import::decompressing_reader;

use super::content::{is_aged, visit_entries};

/// Shorter names occur in any large file.
const NAME_BYTES_MIN: usize = 5;
/// How much of a step's result is searched for names. A larger one counts as having them.
const SEARCHED_BYTES_MAX: u64 = 8 << 30;
const SEARCH_BUFFER_BYTES: u64 = 256 << 10;

/// What an entry and its copy have in common: the name, and a file's size.
type EntryTraits = (OsString, Option<u64>);

/// A file or directory of a cache.
struct CachedEntry {
    path: PathBuf,
    traits: EntryTraits,
    /// The cache's first build did not leave it. Without that build's names: it is not old.
    is_added: bool,
    /// This build has not written it.
    is_old: bool,
}

/// The entries of one directory that matter. One entry can be in both sets.
#[derive(Default)]
struct SiblingEntries<'a> {
    added: BTreeSet<&'a Path>,
    old: BTreeSet<&'a Path>,
}

impl<'a> SiblingEntries<'a> {
    fn insert(&mut self, entry: &'a CachedEntry) {
        self.added.extend(entry.is_added.then_some(&*entry.path));
        self.old.extend(entry.is_old.then_some(&*entry.path));
    }

    /// An old entry beside another one that was added.
    fn leftover(&self) -> Option<&'a Path> {
        let mut old = self.old.iter().copied();
        old.find(|old| self.added.iter().any(|added| added != old))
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
    let names: BTreeSet<&[u8]> = first_names.split(|byte| *byte == 0).collect();
    let mut entries = Vec::new();
    visit_inside(data, &mut |path, metadata| {
        entries.push(CachedEntry {
            path: path.to_owned(),
            traits: traits_of(path, metadata),
            is_added: match first_names.is_empty() {
                true => !is_aged(metadata),
                false => !names.contains(path.as_os_str().as_bytes()),
            },
            is_old: is_aged(metadata),
        });
    })?;
    entries.sort_by(|one, other| one.path.cmp(&other.path));
    let folders = group_by_folder(&entries);
    let is_suspect = |entry: &&CachedEntry| folders[parent_of(&entry.path)].leftover().is_some();
    let suspects = Vec::from_iter(entries.iter().filter(is_suspect));
    if suspects.is_empty() {
        return Ok(None);
    }
    let leaked = match find_copied(&suspects, upper)? {
        None => find_named(&suspects, &entries, upper, SEARCHED_BYTES_MAX)?,
        copied => copied,
    };
    Ok(leaked.map(Path::to_owned))
}

fn group_by_folder<'a>(
    entries: impl IntoIterator<Item = &'a CachedEntry>,
) -> BTreeMap<&'a Path, SiblingEntries<'a>> {
    let mut folders: BTreeMap<&Path, SiblingEntries<'_>> = BTreeMap::new();
    for entry in entries {
        let siblings = folders.entry(parent_of(&entry.path)).or_default();
        siblings.insert(entry);
    }
    folders
}

fn leftover_among<'a>(entries: impl IntoIterator<Item = &'a CachedEntry>) -> Option<&'a Path> {
    let folders = group_by_folder(entries);
    folders.values().find_map(SiblingEntries::leftover)
}

/// A leftover among the `suspects` that one directory of `upper` holds.
fn find_copied<'a>(suspects: &[&'a CachedEntry], upper: &Utf8Path) -> io::Result<Option<&'a Path>> {
    let mut originals: BTreeMap<&EntryTraits, Vec<&CachedEntry>> = BTreeMap::new();
    for entry in suspects {
        originals.entry(&entry.traits).or_default().push(entry);
    }
    let mut copied: BTreeMap<PathBuf, Vec<&CachedEntry>> = BTreeMap::new();
    visit_inside(upper, &mut |copy, metadata| {
        if let Some(alike) = originals.get(&traits_of(copy, metadata)) {
            let folder = copied.entry(parent_of(copy).to_owned()).or_default();
            folder.extend(alike);
        }
    })?;
    Ok(copied.into_values().find_map(leftover_among))
}

/// A leftover among the `suspects` that one file of `upper` names. `entries` are sorted by path.
fn find_named<'a>(
    suspects: &[&'a CachedEntry],
    entries: &[CachedEntry],
    upper: &Utf8Path,
    mut remaining_bytes: u64,
) -> io::Result<Option<&'a Path>> {
    let with_name = |entry: &&'a CachedEntry| Some((packed_name(entry, entries)?, *entry));
    let (names, suspects): (Vec<&[u8]>, Vec<&CachedEntry>) =
        suspects.iter().filter_map(with_name).unzip();
    let Some(possible) = leftover_among(suspects.iter().copied()) else {
        return Ok(None);
    };
    let searcher = AhoCorasick::new(names).map_err(io::Error::other)?;
    let mut files = Vec::new();
    visit_inside(upper, &mut |path, metadata| {
        files.extend(metadata.is_file().then(|| upper.as_std_path().join(path)));
    })?;
    for file in files {
        let mut content = decompressing_reader(File::open(file)?)?.take(remaining_bytes);
        let found = names_in(&mut content, &searcher);
        remaining_bytes = content.limit();
        match leftover_among(found.into_iter().map(|index| suspects[index])) {
            None if remaining_bytes > 0 => {}
            leftover => return Ok(leftover.or(Some(possible))),
        }
    }
    Ok(None)
}

/// The text by which an archive lists an entry. A directory goes by the path of its first file.
fn packed_name<'a>(entry: &CachedEntry, entries: &'a [CachedEntry]) -> Option<&'a [u8]> {
    let first = entries.partition_point(|other| other.path < entry.path);
    let later = entries[first..].iter();
    let mut inside = later.take_while(|other| other.path.starts_with(&entry.path));
    let file = inside.find(|other| other.traits.1.is_some())?;
    let name = file.path.strip_prefix(parent_of(&entry.path)).ok()?;
    Some(name.as_os_str().as_bytes()).filter(|name| name.len() >= NAME_BYTES_MIN)
}

/// The positions of the searcher's names that occur in `content`. It ends at an error, because a
/// file may only seem to be compressed.
fn names_in(content: &mut impl Read, searcher: &AhoCorasick) -> BTreeSet<usize> {
    let (mut found, mut buffer) = (BTreeSet::new(), Vec::new());
    loop {
        let read = content.take(SEARCH_BUFFER_BYTES).read_to_end(&mut buffer);
        let matches = searcher.find_overlapping_iter(&buffer);
        found.extend(matches.map(|name| name.pattern().as_usize()));
        if !matches!(read, Ok(1..)) {
            return found;
        }
        buffer.drain(..buffer.len().saturating_sub(searcher.max_pattern_len()));
    }
}

fn traits_of(path: &Path, metadata: &Metadata) -> EntryTraits {
    let name = path.file_name().unwrap_or_default().to_owned();
    (name, metadata.is_file().then_some(metadata.len()))
}

fn parent_of(path: &Path) -> &Path {
    path.parent().unwrap_or(path)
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

    #[test]
    fn an_old_entry_is_a_leftover_if_one_file_names_it_with_an_added_one() {
        let far_apart = format!("{}a-1.js a-2.js", " ".repeat((256 << 10) - 3));
        for (first, second, text, leftover) in [
            ("d/a-1.js", "d/a-2.js", "a-1.js a-2.js", Some("d/a-1.js")),
            ("d/a-1.js", "d/a-2.js", &far_apart, Some("d/a-1.js")),
            ("v1/page", "v2/page", "./v1/page ./v2/page", Some("v1")),
            ("d/a-1.js", "d/a-2.js", "a-2.js", None),
            ("v1/page", "v2/page", "v1 v2 page", None),
            ("d/1", "d/2", "1 2", None),
        ] {
            let compressed = zstd::encode_all(text.as_bytes(), 1).unwrap();
            for content in [text.as_bytes(), &compressed] {
                let folder = tempfile::tempdir().unwrap();
                let root = Utf8Path::from_path(folder.path()).unwrap();
                let (data, upper) = (root.join("data"), root.join("upper"));
                write_files(&data, first);
                let names = list_names(&data).unwrap();
                age_entries(&data).unwrap();
                write_files(&data, second);
                write_files(&upper, "other");
                fs::write(upper.join("damaged.gz"), [0x1f, 0x8b, 0, 0]).unwrap();
                fs::write(upper.join("packed"), content).unwrap();
                let found = find_leaked(&data, &names, &upper).unwrap();
                assert_eq!(found, leftover.map(PathBuf::from), "{first}, then {second}");
            }
        }
    }

    #[test]
    fn a_result_that_is_too_large_to_search_counts_as_having_the_leftover() {
        let folder = tempfile::tempdir().unwrap();
        let upper = Utf8Path::from_path(folder.path()).unwrap();
        write_files(upper, "one two");
        let entries = [("a-1.js", true), ("a-2.js", false)].map(|(name, is_old)| CachedEntry {
            path: name.into(),
            traits: (name.into(), Some(1)),
            is_added: !is_old,
            is_old,
        });
        let found = |limit: u64| find_named(&entries.each_ref(), &entries, upper, limit).unwrap();
        assert_eq!((found(9), found(7)), (None, Some(Path::new("a-1.js"))));
    }
}
