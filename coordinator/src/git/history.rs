//! Lists the commits between two commits of a hosted repository.

use std::path::Path;

use oast_model::time::Timestamp;

use super::folder::place;
use super::hosted::{HostedError, HostedRepositories};
use super::process::{GitError, git_command, run_for_output};

/// Maximum number of commits that one comparison reads.
pub(crate) const COMMITS_MAX: usize = 1000;
/// Side, ID, time, author and subject. Users choose the last two, so Git cuts them.
const FORMAT: &str =
    "--format=%m%x00%H%x00%ct%x00%<(100,trunc)%an%x00%<(100,trunc)%ae%x00%<(200,trunc)%s";

/// A commit that only one of two compared commits has in its history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LoggedCommit {
    /// Whether it belongs to the second of them.
    pub(crate) is_added: bool,
    pub(crate) id: String,
    pub(crate) at: Timestamp,
    pub(crate) author: String,
    pub(crate) subject: String,
}

impl HostedRepositories {
    /// The commits in which `from` and `to` differ, newest first, and at most [`COMMITS_MAX`].
    pub(crate) async fn log_between(
        &self,
        repository: &str,
        from: &str,
        to: &str,
    ) -> Result<Vec<LoggedCommit>, HostedError> {
        let view = self.farm().view();
        if view.hosts_repositories() {
            let workspace = self.open(repository, view).await?;
            let path = workspace.path().as_std_path();
            return Ok(read_log(path, path, from, to).await?);
        }
        let (gate, home) = (self.farm().git_folder(), self.git_dir());
        gate.check().await?;
        let path = place(home, repository);
        let reading = read_log(home, &path, from, to);
        Ok(gate.unless_hanging(reading).await??)
    }
}

async fn read_log(
    home: &Path,
    repository: &Path,
    from: &str,
    to: &str,
) -> Result<Vec<LoggedCommit>, GitError> {
    let mut command = git_command(home);
    command.arg("--git-dir").arg(repository);
    let (limit, range) = (
        format!("--max-count={COMMITS_MAX}"),
        format!("{from}...{to}"),
    );
    let arguments = [
        "log",
        "--left-right",
        "--date-order",
        "--no-show-signature",
        FORMAT,
        limit.as_str(),
        "--end-of-options",
        range.as_str(),
        "--",
    ];
    let printed = run_for_output(command, arguments).await?;
    let printed = String::from_utf8_lossy(&printed);
    Ok(printed.lines().filter_map(parse_commit).collect())
}

fn parse_commit(line: &str) -> Option<LoggedCommit> {
    let fields: Vec<&str> = line.splitn(6, '\0').map(str::trim_end).collect();
    let [side, id, seconds, name, address, subject] = fields[..] else {
        return None;
    };
    let seconds: u64 = seconds.parse().unwrap_or(0);
    Some(LoggedCommit {
        is_added: side == ">",
        id: id.to_owned(),
        at: Timestamp::from_millis(seconds.saturating_mul(1000)),
        author: format!("{name} <{address}>"),
        subject: subject.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn both_sides_of_a_fork_are_listed_newest_first() {
        let folder = tempfile::tempdir().unwrap();
        let home = folder.path();
        let run_git = async |words: &[&str]| {
            let mut command = git_command(home);
            command.current_dir(home);
            command.args(["-c", "user.name=Ann", "-c", "user.email=ann@example.com"]);
            let printed = run_for_output(command, words.iter().copied())
                .await
                .unwrap();
            String::from_utf8(printed).unwrap().trim().to_owned()
        };
        let commit = async |subject: &str| {
            run_git(&["commit", "--allow-empty", "-m", subject]).await;
            run_git(&["rev-parse", "HEAD"]).await
        };
        run_git(&["init"]).await;
        let base = commit("base").await;
        let from = commit("left behind").await;
        run_git(&["checkout", "--detach", &base]).await;
        commit("first").await;
        let to = commit(&"long ".repeat(100)).await;

        let repository = home.join(".git");
        let log = read_log(home, &repository, &from, &to).await.unwrap();
        let (added, removed): (Vec<_>, Vec<_>) = log.iter().partition(|one| one.is_added);
        assert_eq!((added.len(), removed.len()), (2, 1));
        assert_eq!((&added[0].id, added[0].subject.len()), (&to, 200));
        assert_eq!(added[1].subject, "first");
        assert_eq!(removed[0].author, "Ann <ann@example.com>");
        assert!(read_log(home, &repository, "--all", &to).await.is_err());
    }
}
