//! Runs git without user configuration and without prompts.

use std::ffi::OsStr;
use std::path::Path;
use std::process::Stdio;

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::process::Command;

/// A git command with an empty home. The child dies with the future that drives it.
pub fn git_command(home: &Path) -> Command {
    let mut command = Command::new("git");
    command
        // Other machines may write to the directory of hosted repositories, so never run hooks from
        // it.
        .args(["-c", "core.hooksPath=/dev/null"])
        .env_clear()
        .env("HOME", home)
        .env("XDG_CONFIG_HOME", home)
        .env("GIT_CONFIG_NOSYSTEM", "1")
        .env("GIT_CONFIG_GLOBAL", "/dev/null")
        .env("GIT_TERMINAL_PROMPT", "0")
        .env("GIT_OPTIONAL_LOCKS", "0")
        .env("LC_ALL", "C.UTF-8")
        .envs(oast_daemon::git::inherited_environment())
        .stdin(Stdio::null())
        .kill_on_drop(true);
    command
}

/// Git failed or could not be started.
#[derive(Debug, thiserror::Error)]
pub enum GitError {
    /// Git could not be started.
    #[error("cannot start git (it must be installed on every member)")]
    Start(#[source] std::io::Error),
    /// Git timed out.
    #[error("git {0} did not finish in time")]
    Slow(String),
    /// Git exited with an error.
    #[error("git {verb}: {said}")]
    Failed {
        /// The git subcommand.
        verb: String,
        /// The cause, from its error output.
        said: String,
    },
}

/// The process group of git and its http and ssh helpers, which would otherwise wait minutes for an
/// unresponsive remote after git was killed. Dropping it kills them.
struct ProcessGroup(Option<Pid>);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        if let Some(group) = self.0 {
            // The group may have just exited.
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

/// Runs git to completion and returns its output.
pub async fn run_for_output<I, S>(mut command: Command, arguments: I) -> Result<Vec<u8>, GitError>
where
    I: IntoIterator<Item = S>,
    S: AsRef<OsStr>,
{
    let arguments: Vec<S> = arguments.into_iter().collect();
    let verb = arguments
        .iter()
        .map(|argument| argument.as_ref().to_string_lossy().into_owned())
        .find(|argument| !argument.starts_with('-'))
        .unwrap_or_default();
    command
        .args(&arguments)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .process_group(0);
    let child = command.spawn().map_err(GitError::Start)?;
    let group = child.id().and_then(|id| i32::try_from(id).ok());
    let mut output = std::pin::pin!(child.wait_with_output());
    // Dropped first: until the child is reaped its pid cannot be reused.
    let mut group = ProcessGroup(group.and_then(Pid::from_raw));
    let output = output.as_mut().await.map_err(GitError::Start)?;
    group.0 = None;
    if output.status.success() {
        return Ok(output.stdout);
    }
    let message = oast_daemon::git::explain_failure(&String::from_utf8_lossy(&output.stderr));
    Err(GitError::Failed {
        verb,
        said: message,
    })
}

/// Branch to commit, from lines of `<commit> refs/heads/<branch>`.
pub fn parse_heads(lines: &[u8]) -> std::collections::BTreeMap<String, String> {
    String::from_utf8_lossy(lines)
        .lines()
        .filter_map(|line| {
            let (commit, name) = line.split_once([' ', '\t'])?;
            let branch = name.trim().strip_prefix("refs/heads/")?;
            (commit != "ref:").then(|| (branch.to_owned(), commit.to_owned()))
        })
        .collect()
}

/// Tag to commit, from lines of `<id> refs/tags/<tag>`. An annotated tag's commit is on a later line,
/// whose name ends in `^{}`.
pub fn parse_tags(lines: &[u8]) -> std::collections::BTreeMap<String, String> {
    let mut tags = std::collections::BTreeMap::new();
    for line in String::from_utf8_lossy(lines).lines() {
        if let Some((id, name)) = line.split_once([' ', '\t'])
            && let Some(tag) = name.strip_prefix("refs/tags/")
            && !id.is_empty()
        {
            tags.insert(tag.trim_end_matches("^{}").to_owned(), id.to_owned());
        }
    }
    tags
}

/// The branch that `HEAD` names, from the output of `ls-remote --symref`.
pub fn parse_default_branch(lines: &[u8]) -> Option<String> {
    String::from_utf8_lossy(lines).lines().find_map(|line| {
        let branch = line.strip_prefix("ref: refs/heads/")?;
        branch.strip_suffix("\tHEAD").map(str::to_owned)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_annotated_tag_stands_for_its_commit() {
        let text = b"aa\trefs/tags/v1\nbb\trefs/tags/v1^{}\ncc refs/tags/v2\n refs/tags/v2^{}\ndd\trefs/heads/refs/tags/v3\n";
        let tags: Vec<(String, String)> = parse_tags(text).into_iter().collect();
        assert_eq!(
            tags,
            [("v1".into(), "bb".into()), ("v2".into(), "cc".into())]
        );
    }

    #[test]
    fn only_branches_are_heads() {
        let text = b"ref: refs/heads/a/b\tHEAD\nbb\tHEAD\naa\trefs/heads/main\nbb\trefs/heads/a/b\ncc\trefs/tags/v1\nnoise\n";
        let heads = parse_heads(text);
        assert_eq!(heads.len(), 2);
        assert_eq!(heads["a/b"], "bb");
        assert_eq!(parse_default_branch(text).as_deref(), Some("a/b"));
    }
}
