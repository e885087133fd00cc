//! Keeps what earlier builds left in a cache from passing as this build's results.
//!
//! No step has the directory mounted meanwhile, and no link in it is followed.

use std::collections::BTreeSet;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use camino::Utf8Path;
use oast_disk::layer::time::{file_system_now, set_mtime};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// 3 January 1980. A zip archive holds no earlier year.
const AGED_FROM: Duration = Duration::from_secs(315_705_600);
/// 1 January 1985. npm dates the files of its packages later that year.
const AGED_UNTIL: Duration = Duration::from_secs(473_385_600);
/// Fits the dates of 160 years between those two.
const COMPRESSION: u32 = 32;
/// Where package managers keep downloads, apart from the hidden directories of a home.
const DOWNLOADS: [&str; 4] = ["/go/pkg", "/usr/local/cargo", "/var/cache", "/var/lib/apt"];

/// Makes every entry older than any source. Their order stays, also between caches, so that
/// dependencies which were both downloaded and compiled there remain up to date.
pub(super) fn age_entries(data: &Utf8Path) -> io::Result<()> {
    let now = file_system_now(data.parent().unwrap_or(data))?;
    // Bazel dates its own programs years ahead, and refuses to start if that changes.
    let latest = now.duration_since(UNIX_EPOCH).unwrap_or_default() + DAY;
    visit_entries(data, &mut |path, metadata| {
        let seconds = u64::try_from(metadata.mtime()).unwrap_or(0);
        let time = Duration::new(seconds, metadata.mtime_nsec() as u32);
        match (AGED_UNTIL..latest).contains(&time) {
            true => set_mtime(
                path,
                AGED_FROM + time.saturating_sub(AGED_FROM) / COMPRESSION,
            ),
            false => Ok(()),
        }
    })
}

/// Whether an entry is unchanged since the cache was last aged.
pub(super) fn is_aged(metadata: &Metadata) -> bool {
    metadata.mtime() < AGED_UNTIL.as_secs().cast_signed()
}

/// One of the `removed` sources whose name a file of the cache has, as `a.js` and `a-3f2a.js` have
/// that of `a.ts`. Compilers leave such results behind.
pub(super) fn find_orphaned<'a>(
    data: &Utf8Path,
    removed: &[&'a str],
) -> io::Result<Option<&'a str>> {
    if removed.is_empty() {
        return Ok(None);
    }
    let mut stems = BTreeSet::new();
    visit_entries(data, &mut |path, metadata| {
        if !metadata.is_dir() {
            let path = path.to_string_lossy();
            let stem = name_stem(&path);
            let ends = stem.match_indices(['-', '_']).map(|(at, _)| at);
            stems.extend(ends.chain([stem.len()]).map(|end| stem[..end].to_owned()));
        }
        Ok(())
    })?;
    let mut sources = removed.iter().copied();
    Ok(sources.find(|source| stems.contains(name_stem(source))))
}

/// Whether a mount point holds other projects' files, which have every common name.
pub(super) fn holds_downloads(target: &str) -> bool {
    let in_home = match target.strip_prefix("/home/") {
        Some(rest) => rest.split_once('/').map(|(_, inner)| inner),
        None => target.strip_prefix("/root/"),
    };
    in_home.is_some_and(|inner| inner.starts_with('.'))
        || DOWNLOADS
            .iter()
            .any(|place| Path::new(target).starts_with(place))
}

fn name_stem(path: &str) -> &str {
    let name = path.rsplit('/').next().unwrap_or(path);
    name.split('.')
        .find(|part| !part.is_empty())
        .unwrap_or(name)
}

/// Calls `visit` for a directory and everything in it.
pub(super) fn visit_entries(
    data: &Utf8Path,
    visit: &mut dyn FnMut(&Path, &Metadata) -> io::Result<()>,
) -> io::Result<()> {
    let mut paths = vec![data.as_std_path().to_owned()];
    while let Some(path) = paths.pop() {
        let metadata = path.symlink_metadata()?;
        visit(&path, &metadata)?;
        if metadata.is_dir() {
            for entry in fs::read_dir(path)? {
                paths.push(entry?.path());
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aging_keeps_the_order_happens_once_and_follows_no_link() {
        let folder = tempfile::tempdir().unwrap();
        let root = Utf8Path::from_path(folder.path()).unwrap();
        let data = root.join("data");
        fs::create_dir(&data).unwrap();
        std::os::unix::fs::symlink(root, data.join("link")).unwrap();
        let then = Duration::from_secs(1_700_000_000);
        let files = [
            ("data/first", then),
            ("data/second", then + Duration::from_micros(1)),
            ("data/future", then * 2),
            ("outside", then),
        ];
        for (name, time) in files {
            fs::write(root.join(name), "").unwrap();
            set_mtime(root.join(name).as_std_path(), time).unwrap();
        }
        let aged = || {
            age_entries(&data).unwrap();
            let times = files.map(|(name, _)| root.join(name).metadata().unwrap().modified());
            times.map(|time| time.unwrap().duration_since(UNIX_EPOCH).unwrap())
        };
        let [first, second, future, outside] = aged();
        assert!(AGED_FROM < first && first < second && second < AGED_UNTIL);
        assert_eq!((future, outside), (then * 2, then));
        assert_eq!(aged(), [first, second, future, outside]);
    }

    #[test]
    fn only_the_usual_places_count_as_downloads() {
        for target in ["/root/.m2", "/home/app/.cache/pip", "/go/pkg/mod"] {
            assert!(holds_downloads(target), "{target}");
        }
        for target in ["/root/app/out", "/home/app/site/.next", "/go/pkgs", "/out"] {
            assert!(!holds_downloads(target), "{target}");
        }
    }
}
