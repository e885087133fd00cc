//! Finds where a directory lies in its Git repository. A push reads every path from the top.

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use oast_platform::paths::{canonicalize, with_slashes};

/// The place of a directory in a working copy.
#[derive(Debug)]
pub struct CheckoutPlace {
    /// The absolute path of the top.
    pub top: PathBuf,
    /// The directory's path from the top, with a final slash. It is empty at the top.
    pub prefix: String,
}

impl CheckoutPlace {
    /// None if no commit would hold the directory: it is outside any repository, or ignored.
    pub fn of(directory: &Path) -> Option<CheckoutPlace> {
        // The directory may be the empty path.
        let directory = canonicalize(Path::new(".").join(directory)).ok()?;
        let top = directory
            .ancestors()
            .find(|one| one.join(".git").exists())?;
        let prefix = match with_slashes(directory.strip_prefix(top).ok()?)?.as_str() {
            "" => String::new(),
            _ if is_ignored(&directory) => return None,
            path => format!("{path}/"),
        };
        let top = top.to_owned();
        Some(CheckoutPlace { top, prefix })
    }
}

fn is_ignored(directory: &Path) -> bool {
    let mut git = Command::new("git");
    git.args(["check-ignore", "--quiet", "."]);
    let status = git.current_dir(directory).stderr(Stdio::null()).status();
    status.is_ok_and(|status| status.success())
}

/// A typed path as a repository spells it. PowerShell completes `ci/web.yaml` to `.\ci\web.yaml`.
pub fn repository_path(typed: &str) -> Result<String, Infallible> {
    Ok(match cfg!(windows) {
        true => typed.trim_start_matches(r".\").replace('\\', "/"),
        false => typed.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn an_ignored_directory_is_not_part_of_its_repository() {
        let folder = tempfile::tempdir().expect("a folder");
        let top = folder.path();
        let git = Command::new("git").args(["init", "-q"]).arg(top).status();
        assert!(git.expect("git").success());
        fs::write(top.join(".gitignore"), "/out/\n").expect("write");
        for (path, prefix) in [("", Some("")), ("a/b", Some("a/b/")), ("out/c", None)] {
            fs::create_dir_all(top.join(path)).expect("mkdir");
            let place = CheckoutPlace::of(&top.join(path));
            assert_eq!(place.map(|place| place.prefix).as_deref(), prefix);
        }
    }
}
