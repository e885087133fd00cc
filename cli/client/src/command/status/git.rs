//! Reads commits from the local repository, through the `git` program.

use std::path::Path;
use std::process::{Command, Stdio};

use serde::Serialize;

use crate::command::runs::run::is_commit_id;

/// A commit of the local repository.
#[derive(Clone, Debug, Serialize)]
pub struct LocalCommit {
    pub id: String,
    pub subject: String,
    /// The current branch. Empty if there is none, or if the user named a commit.
    pub branch: String,
    /// Whether tracked files differ from it. False if the user named a commit.
    pub dirty: bool,
}

/// How a deployed commit relates to the user's commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct CommitDistance {
    /// The number of commits that only the user's commit contains. It is deployed if this is 0.
    pub behind: u32,
    /// The number of commits that only the deployed commit contains.
    pub ahead: u32,
}

/// Reads `revision`, or else HEAD. None if there is no repository or no such commit.
pub fn read_commit(directory: &Path, revision: Option<&str>) -> Option<LocalCommit> {
    let name = format!("{}^{{commit}}", revision.unwrap_or("HEAD"));
    let verify = ["rev-parse", "--verify", "--end-of-options", &name];
    let id = run_git(directory, &verify).filter(|id| is_commit_id(id))?;
    let log = ["log", "-1", "--no-show-signature", "--format=%s", &id, "--"];
    let subject = run_git(directory, &log)?;
    let (mut branch, mut dirty) = (String::new(), false);
    if revision.is_none() {
        branch = run_git(directory, &["branch", "--show-current"]).unwrap_or_default();
        let changes = run_git(
            directory,
            &["status", "--porcelain", "--untracked-files=no"],
        );
        dirty = changes.is_some_and(|changes| !changes.is_empty());
    }
    Some(LocalCommit {
        id,
        subject,
        branch,
        dirty,
    })
}

/// Compares a deployed commit with the user's. None if the repository does not have it.
pub fn measure_distance(directory: &Path, own: &str, deployed: &str) -> Option<CommitDistance> {
    // The farm's text must not become an option or another kind of revision.
    if !is_commit_id(deployed) {
        return None;
    }
    let range = format!("{own}...{deployed}");
    let counts = run_git(
        directory,
        &["rev-list", "--left-right", "--count", &range, "--"],
    )?;
    let (behind, ahead) = counts.split_once('\t')?;
    Some(CommitDistance {
        behind: behind.parse().ok()?,
        ahead: ahead.parse().ok()?,
    })
}

/// The output of a Git command that succeeded.
fn run_git(directory: &Path, arguments: &[&str]) -> Option<String> {
    let output = Command::new("git")
        .args(arguments)
        .current_dir(directory)
        // A partial clone would otherwise ask its remote for every commit of other repositories.
        .env("GIT_NO_LAZY_FETCH", "1")
        .env("GIT_OPTIONAL_LOCKS", "0")
        .stdin(Stdio::null())
        .output()
        .ok()?;
    let text = String::from_utf8_lossy(&output.stdout);
    output.status.success().then(|| text.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add_commit(directory: &Path, subject: &str) -> LocalCommit {
        let settings = [
            "user.name=Test",
            "user.email=test@example.com",
            "commit.gpgsign=false",
        ];
        let mut arguments: Vec<&str> = settings.into_iter().flat_map(|it| ["-c", it]).collect();
        arguments.extend(["commit", "--allow-empty", "--all", "--message", subject]);
        run_git(directory, &arguments).expect("git commits");
        read_commit(directory, None).expect("HEAD exists")
    }

    #[test]
    fn commits_are_read_and_compared_in_both_directions() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        run_git(path, &["init", "--initial-branch=main"]).unwrap();
        assert!(read_commit(path, None).is_none());
        std::fs::write(path.join("file"), "1").unwrap();
        run_git(path, &["add", "file"]).unwrap();
        let (first, second) = (add_commit(path, "one"), add_commit(path, "two"));
        assert_eq!(
            (second.subject.as_str(), second.branch.as_str()),
            ("two", "main")
        );
        assert!(!second.dirty);

        let distance = |own: &str, deployed: &str| {
            measure_distance(path, own, deployed).map(|it| (it.behind, it.ahead))
        };
        assert_eq!(distance(&second.id, &second.id), Some((0, 0)));
        assert_eq!(distance(&second.id, &first.id), Some((1, 0)));
        assert_eq!(distance(&first.id, &second.id), Some((0, 1)));
        for foreign in ["", "main", "--all", "f".repeat(40).as_str()] {
            assert_eq!(distance(&first.id, foreign), None, "{foreign}");
        }

        std::fs::write(path.join("file"), "2").unwrap();
        assert!(read_commit(path, None).unwrap().dirty);
        let named = read_commit(path, Some("HEAD~1")).unwrap();
        assert_eq!((named.id, named.dirty), (first.id, false));
        assert!(read_commit(path, Some("--all")).is_none());
    }
}
