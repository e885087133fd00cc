//! Runs of tags, commits and pull requests: how they are named, shown and permitted.

use std::process::Command;

use oast_daemon::exit::ProcessExit;
use oast_daemon::random;
use oast_model::task::tag_label;
use oast_proto::v1;

use crate::context::ConnectArgs;
use crate::fail::CliError;
use crate::json;
use crate::output::{OutputArgs, print_note, short_commit};

/// Selects what to run of a repository.
#[derive(Debug, clap::Args)]
#[group(multiple = false)]
pub(super) struct RefArgs {
    /// Branch of the --repository to run [default: its default branch]
    #[arg(long, value_name = "NAME", requires = "repository")]
    branch: Option<String>,
    /// Tag of the --repository to run; it also names the version
    #[arg(long, value_name = "NAME", requires = "repository")]
    tag: Option<String>,
    /// Commit of the --repository to run; it has the same permissions as an upload unless it is the
    /// head of a watched branch
    #[arg(long, value_name = "ID", requires = "repository")]
    commit: Option<String>,
}

impl RefArgs {
    /// The value of a submission's `branch`.
    pub(super) fn name(&self) -> String {
        match (&self.tag, &self.commit) {
            (Some(tag), _) => tag_label(tag),
            (None, Some(commit)) => {
                format!("commit:{}", full_id(commit).as_ref().unwrap_or(commit))
            }
            (None, None) => self.branch.clone().unwrap_or_default(),
        }
    }
}

/// The id of a commit that the clone in the current directory has.
pub(super) fn full_id(commit: &str) -> Option<String> {
    let mut git = Command::new("git");
    git.args(["rev-parse", "--verify", "--quiet", "--end-of-options"]);
    let output = git.arg(format!("{commit}^{{commit}}")).output().ok()?;
    let id = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| id.trim().to_owned())
}

/// Describes the run's pull request in one line; empty if it has none.
pub(super) fn describe_pull_request(run: &v1::Run) -> String {
    run.pull_request.as_ref().map_or_else(String::new, |pull| {
        let fork = if pull.fork { " from a fork" } else { "" };
        format!(
            "#{} by {}{fork} into {}: {} {}",
            pull.number, pull.author, pull.target_branch, pull.title, pull.link
        )
    })
}

/// Lets the run of a fork's commit start.
pub(super) async fn permit_fork_run(
    connect: &ConnectArgs,
    output: OutputArgs,
    id: &str,
) -> anyhow::Result<ProcessExit> {
    let request = v1::PermitRunRequest {
        request_id: random::request_id(),
        run: id.to_owned(),
    };
    let client = connect.client()?;
    let run = client
        .call(|member| {
            let request = request.clone();
            async move { member.runs().permit_run(request).await }
        })
        .await?;
    if !run.pull_request.iter().any(|pull| pull.fork) {
        let message = format!("run {id} is not from a fork, so it does not need permission");
        let hint = "run `oast run list` to see which runs are awaiting permission";
        return Err(CliError::failed(message).hint(hint).into());
    }
    let text = format!(
        "run {id} is now permitted to build commit {}\n",
        short_commit(&run.commit)
    );
    output.one(id, &json::Run::from(run), || text)?;
    if output.is_text() {
        print_note(format!("To follow it: oast watch {id}"));
    }
    Ok(ProcessExit::Ok)
}
