//! Finds the run that a command's argument names: an ID, a URL, a commit, or nothing.

use std::ops::RangeInclusive;

use oast_daemon::exit::ProcessExit;
use oast_proto::v1;

use crate::client::FarmClient;
use crate::command::watch::run_id;
use crate::context::ConnectArgs;
use crate::fail::CliError;
use crate::output::{print_note, short_commit, strip_control_sequences};

/// The lengths of a commit ID, from Git's shortest abbreviation to SHA-256.
const COMMIT_DIGITS: RangeInclusive<usize> = 7..=64;

/// Whether the text is a full or abbreviated commit ID.
pub fn is_commit_id(text: &str) -> bool {
    COMMIT_DIGITS.contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Returns the ID of the named run. A commit means its newest run, and no argument the newest of all.
pub async fn find_run(
    client: &FarmClient,
    connect: &ConnectArgs,
    argument: Option<&str>,
) -> anyhow::Result<String> {
    let commit = match argument {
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
        "" => format!("The newest run is {id}."),
        _ => format!("The newest run of commit {} is {id}.", short_commit(commit)),
    });
    Ok(run.id)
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
}
