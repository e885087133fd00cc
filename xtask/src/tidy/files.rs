//! Names, sizes and words of committed files.

use std::path::{Path, PathBuf};

use anyhow::Result;

use super::TextFile;
use crate::problem::TidyProblem;

/// Size limit for committed files, because every clone carries them forever.
const LARGEST: u64 = 1 << 20;

/// The line count at which a source file gets a warning, not an error: could some state or command
/// be moved out?
const LONG: usize = 700;

/// File stems that do not describe the file's contents.
const EMPTY_STEMS: [&str; 9] = [
    "mod", "util", "utils", "helper", "helpers", "common", "misc", "manager", "impl",
];

/// Folders in which every machine installs programs and keeps their data.
const SYSTEM_FOLDERS: [&str; 5] = ["/mnt/", "/opt/", "/srv/", "/usr/", "/var/lib/"];

/// Distribution hosts: which mirror is used is configuration, never compiled in.
const HOSTS: [&str; 4] = [
    "deb.debian.org",
    "security.debian.org",
    "archive.ubuntu.com",
    "ports.ubuntu.com",
];

/// The one file that names the distributions' public archives.
const NAMES_ARCHIVES: &str = "crates/debian/src/distribution.rs";

/// Crates whose code may name no host.
const PRODUCT: [&str; 19] = [
    "crates/disk-format/",
    "crates/platform/",
    "crates/http/",
    "crates/server/",
    "crates/tls/",
    "crates/types/",
    "crates/debian/",
    "crates/disk/",
    "crates/local-cloud/",
    "crates/replication/",
    "crates/sandbox/",
    "crates/artifacts/",
    "cli/",
    "coordinator/",
    "crates/daemon/",
    "crates/ledger/",
    "crates/model/",
    "proto/",
    "worker/",
];

/// Files that are too big to commit.
pub fn check_sizes(root: &Path, paths: &[PathBuf]) -> Result<Vec<TidyProblem>> {
    let mut problems = Vec::new();
    for path in paths {
        let bytes = std::fs::metadata(root.join(path))?.len();
        if bytes > LARGEST {
            let what = format!("{bytes} bytes; generate or download it instead (limit {LARGEST})");
            problems.push(TidyProblem::new(path.display().to_string(), what));
        }
    }
    Ok(problems)
}

/// Source files with an uninformative name.
pub fn check_names(paths: &[PathBuf]) -> Vec<TidyProblem> {
    let sources = paths
        .iter()
        .filter(|path| path.extension().is_some_and(|e| e == "rs"));
    let empty = sources.filter(|path| {
        path.file_stem()
            .and_then(|s| s.to_str())
            .is_some_and(|stem| EMPTY_STEMS.contains(&stem))
    });
    let what = "name the file for what it holds; a folder `foo/` has its parent in `foo.rs`";
    empty
        .map(|path| TidyProblem::new(path.display().to_string(), what))
        .collect()
}

/// Whether a line has the checkout's location, or a path below it. A checkout such as `/src` or
/// `/var/lib/oast` is not searched for, because images and the manual have such paths too.
fn names_checkout(line: &str, checkout: &str) -> bool {
    let is_name = |c: char| c.is_alphanumeric() || "-_".contains(c);
    line.contains(checkout)
        && checkout.matches('/').count() > 1
        && !SYSTEM_FOLDERS
            .iter()
            .any(|folder| checkout.starts_with(folder))
        && line.match_indices(checkout).any(|(at, _)| {
            !line[..at].ends_with(is_name) && !line[at + checkout.len()..].starts_with(is_name)
        })
}

/// Lines that do not belong in a repository. `root` is the checkout's location.
pub fn check_contents(root: &Path, texts: &[TextFile]) -> Vec<TidyProblem> {
    let checkout = root.to_string_lossy();
    let mut problems = Vec::new();
    for file in texts {
        let path = file.path.to_string_lossy();
        let product = file.extension() == "rs"
            && PRODUCT.iter().any(|dir| path.starts_with(dir))
            && path != NAMES_ARCHIVES
            && !file.path.ends_with("tests.rs")
            && !path.contains("/tests/");
        let code = if product {
            super::lexer::outside_tests_with_strings(&file.text)
        } else {
            String::new()
        };
        for (number, line) in file.text.lines().enumerate() {
            let place = || file.place(number + 1);
            if names_checkout(line, &checkout) {
                problems.push(TidyProblem::new(place(), "a path of one machine"));
            }
            if line.starts_with("<<<<<<< ") || line.starts_with(">>>>>>> ") {
                problems.push(TidyProblem::new(place(), "an unresolved merge"));
            }
            if file.extension() == "rs" && line.contains(concat!("FIX", "ME")) {
                problems.push(TidyProblem::new(
                    place(),
                    "fix it now, or write TODO(issue): and why it can wait",
                ));
            }
        }
        for (number, line) in code.lines().enumerate() {
            if let Some(host) = HOSTS.iter().find(|host| line.contains(*host)) {
                let what = format!("{host} is compiled in; the mirror is configuration");
                problems.push(TidyProblem::new(file.place(number + 1), what));
            }
        }
    }
    problems
}

/// Source files that have grown long.
pub fn check_lengths(texts: &[TextFile]) -> Vec<TidyProblem> {
    let mut long: Vec<(usize, &TextFile)> = texts
        .iter()
        .filter(|file| file.extension() == "rs")
        .map(|file| (file.text.lines().count(), file))
        .filter(|(lines, _)| *lines > LONG)
        .collect();
    long.sort_by_key(|(lines, _)| std::cmp::Reverse(*lines));
    let note = |(lines, file): (usize, &TextFile)| {
        TidyProblem::new(
            file.path.display().to_string(),
            format!("{lines} lines; what can leave?"),
        )
    };
    long.into_iter().map(note).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_checkouts_own_location_is_a_path_of_one_machine() {
        assert!(names_checkout("cd /some/clone", "/some/clone"));
        assert!(names_checkout("\"/some/clone/target\"", "/some/clone"));
        assert!(!names_checkout(
            "/some/clones and host/some/clone",
            "/some/clone"
        ));
        assert!(!names_checkout("COPY . /src/", "/src"));
        assert!(!names_checkout("store_dir = /srv/oast/store", "/srv/oast"));
    }
}
