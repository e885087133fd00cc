//! Finds the run that a command's argument names: an ID, a URL, a commit, or nothing.

use std::ops::RangeInclusive;

use oast_daemon::exit::ProcessExit;
use oast_proto::v1;
use tonic::{Code, Status};

use super::reference::full_id;
use crate::client::FarmClient;
use crate::command::runs::watch::{WatchId, run_id};
use crate::context::ConnectArgs;
use crate::fail::CliError;
use crate::output::{print_note, short_commit, strip_control_sequences};

/// The lengths of a commit ID, from Git's shortest abbreviation to SHA-256.
const COMMIT_DIGITS: RangeInclusive<usize> = 7..=64;

/// Whether the text is a full or abbreviated commit ID.
pub fn is_commit_id(text: &str) -> bool {
    COMMIT_DIGITS.contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Replaces a revision of the local repository, such as `HEAD~1`, with its commit ID. Any other text
/// is returned unchanged.
pub fn resolve_revision(text: &str) -> String {
    resolve_revision_with(text, full_id)
}

fn resolve_revision_with(text: &str, read_commit: fn(&str) -> Option<String>) -> String {
    if is_commit_id(text) || WatchId::read(text).is_ok() {
        return text.to_owned();
    }
    let commit = read_commit(text).filter(|id| is_commit_id(id));
    commit.unwrap_or_else(|| text.to_owned())
}

/// Returns the ID of the named run. A commit means its newest run, and no argument the newest of all.
pub async fn find_run(
    client: &FarmClient,
    connect: &ConnectArgs,
    argument: Option<&str>,
) -> anyhow::Result<String> {
    let argument = argument.map(resolve_revision);
    let commit = match argument.as_deref() {
        None => "",
        Some(text) if is_commit_id(text) => text,
        Some(text) => return run_id(text),
    };
    // A number is a run's before it is a commit's.
    if let Ok(id) = run_id(commit)
        && super::fetch_run(client, &id).await.is_ok()
    {
        return Ok(id);
    }
    let request = v1::ListRunsRequest {
        team: connect.explicit_team().unwrap_or_default(),
        commit: commit.to_owned(),
        page_size: 1,
        ..v1::ListRunsRequest::default()
    };
    let page = client
        .call(|member| {
            let request = request.clone();
            async move { member.runs().list_runs(request).await }
        })
        .await?;
    let Some(run) = page.runs.into_iter().next() else {
        if let Some(id) = find_including_run(client, &request.team, commit).await? {
            print_note(format!(
                "Using {}, which built commit {} as part of a push.",
                strip_control_sequences(&id),
                short_commit(commit)
            ));
            return Ok(id);
        }
        let (message, hint) = match commit {
            "" => (
                "there are no runs yet".to_owned(),
                "start one with `oast run`",
            ),
            _ => (
                format!("there is no run for `{commit}`"),
                "run `oast run list` to see the runs",
            ),
        };
        return Err(CliError::new(ProcessExit::NotFound, message)
            .hint(hint)
            .into());
    };
    let id = strip_control_sequences(&run.id);
    print_note(match commit {
        "" => format!("Using {id}, the newest run."),
        _ => format!(
            "Using {id}, the newest run of commit {}.",
            short_commit(commit)
        ),
    });
    Ok(run.id)
}

/// The run whose version first contained a commit that was not the last of its push.
async fn find_including_run(
    client: &FarmClient,
    team: &str,
    commit: &str,
) -> Result<Option<String>, Status> {
    if commit.is_empty() {
        return Ok(None);
    }
    let results = client.call(|member| {
        let query = commit.to_owned();
        async move { member.insights().search(v1::SearchRequest { query }).await }
    });
    let mut hits = match results.await {
        Err(status) if status.code() == Code::Unimplemented => return Ok(None),
        results => results?.hits.into_iter(),
    };
    let run = hits.find(|hit| hit.kind == "run" && (team.is_empty() || hit.team == team));
    Ok(run.map(|hit| hit.name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_commit_id_has_at_least_seven_hex_digits_and_nothing_else() {
        assert!(is_commit_id("0965269") && is_commit_id(&"aB".repeat(20)));
        for text in ["", "42", "096526", "r-1234567", "--output=a", "main..abc"] {
            assert!(!is_commit_id(text), "{text}");
        }
    }

    #[test]
    fn a_git_revision_becomes_its_commit_but_never_hides_an_id() {
        let resolve = |text: &str| resolve_revision_with(text, |_| Some("0965269b1c".to_owned()));
        for text in ["HEAD", "HEAD~1", "main"] {
            assert_eq!(resolve(text), "0965269b1c");
        }
        for text in ["42", "r-42", "ro-42", "abcdef0"] {
            assert_eq!(resolve(text), text);
        }
        assert_eq!(resolve_revision_with("mian", |_| None), "mian");
    }
}
