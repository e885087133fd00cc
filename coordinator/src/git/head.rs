//! The default branch of a hosted repository, which its `HEAD` names and a clone checks out.
//!
//! A new repository's `HEAD` names `main`, which may never be pushed. Every scan therefore points it
//! to a branch that exists, which is the `defaultBranch` of its Repositories if they agree on one.

use std::collections::BTreeMap;
use std::path::Path;

use oast_ledger::state::{Command, CommandRequest, HostedAction, HostedChange, Ledger};
use oast_model::principal::Principal;
use oast_model::resource::RepositorySpec;
use tracing::warn;

use super::process::{git_command, run_for_output};
use crate::ledger_client::LedgerClient;

/// The usual names of a default branch, in order. Only `defaultBranch` moves `HEAD` from one of
/// them that exists.
const USUAL: [&str; 4] = ["main", "master", "trunk", "develop"];

/// The `defaultBranch` of a remote's Repositories. None unless all of them name that branch, because
/// moving `HEAD` would move the schedules of one that names none.
pub(super) fn declared_default_branch(view: &Ledger, url: &str) -> Option<String> {
    let all = view.repositories().iter().map(|(_, record)| &record.spec);
    let all: Vec<&RepositorySpec> = all.filter(|spec| spec.url == url).collect();
    let branch = all.iter().find_map(|spec| spec.default_branch.as_deref())?;
    let is_agreed = all.iter().all(|spec| spec.named_branch() == Some(branch));
    is_agreed.then(|| branch.to_owned())
}

/// Returns the default branch of the repository at `place`, and makes `HEAD` name it. `named_branch` is the
/// branch that the scanned Repository names, and `declared` is the result of [`declared_default_branch`].
pub(super) async fn update_default_branch(
    folder: &Path,
    place: &Path,
    refs: &BTreeMap<String, String>,
    named_branch: Option<&str>,
    declared: Option<&str>,
) -> Option<String> {
    let head = tokio::fs::read_to_string(place.join("HEAD")).await.ok()?;
    let current = head.trim_end().strip_prefix("ref: refs/heads/")?;
    let chosen = decide_default_branch(current, refs, named_branch, declared)?;
    if chosen != current {
        let mut command = git_command(folder);
        command.arg("--git-dir").arg(place);
        let target = format!("refs/heads/{chosen}");
        if let Err(error) = run_for_output(command, ["symbolic-ref", "HEAD", &target]).await {
            // The next scan tries again.
            warn!(path = %place.display(), %error, "Failed to set a repository's default branch.");
        }
    }
    Some(chosen.to_owned())
}

/// As [`update_default_branch`], for a repository in the ledger, whose `HEAD` names `current`.
pub(super) async fn settle_in_ledger(
    farm: &LedgerClient,
    repository: &RepositorySpec,
    current: &str,
    refs: &BTreeMap<String, String>,
) -> Option<String> {
    let declared = declared_default_branch(&farm.view(), &repository.url);
    let chosen = decide_default_branch(
        current,
        refs,
        repository.named_branch(),
        declared.as_deref(),
    )?;
    if chosen != current {
        let branch = chosen.to_owned();
        let request = CommandRequest {
            principal: Principal::farm(),
            request_id: None,
            command: Command::ChangeHosted(Box::new(HostedChange {
                repository: repository.hosted()?.to_owned(),
                is_import: false,
                action: HostedAction::SetHead { branch },
            })),
        };
        if let Err(error) = farm.write(&request).await {
            // The next scan tries again.
            warn!(repository = %repository.name, %error, "Failed to set a repository's default branch.");
        }
    }
    Some(chosen.to_owned())
}

fn decide_default_branch<'a>(
    current: &'a str,
    refs: &'a BTreeMap<String, String>,
    named_branch: Option<&'a str>,
    declared: Option<&'a str>,
) -> Option<&'a str> {
    let declared = declared.filter(|branch| refs.contains_key(*branch));
    declared.or_else(|| guess_default_branch(current, refs, named_branch))
}

/// The choice only moves toward a usual name, so Repositories that share a remote do not alternate.
fn guess_default_branch<'a>(
    current: &'a str,
    refs: &'a BTreeMap<String, String>,
    named_branch: Option<&'a str>,
) -> Option<&'a str> {
    let only = refs.keys().next().filter(|_| refs.len() == 1);
    let current_choice =
        Some(current).filter(|current| USUAL.contains(current) || named_branch == Some(*current));
    let others = [Some(current), named_branch, only.map(String::as_str)];
    let mut candidates = current_choice
        .into_iter()
        .chain(USUAL)
        .chain(others.into_iter().flatten());
    candidates.find(|branch| refs.contains_key(*branch))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn head_points_to_an_existing_branch_and_prefers_conventional_names() {
        for (current, branches, named, expected) in [
            ("main", "trunk try", None, Some("trunk")),
            ("main", "prod", None, Some("prod")),
            ("main", "a prod", None, None),
            ("main", "a prod", Some("prod"), Some("prod")),
            ("prod", "a prod", Some("a"), Some("prod")),
            ("prod", "main prod", Some("prod"), Some("prod")),
            ("trunk", "main trunk", None, Some("trunk")),
            ("try", "main try", None, Some("main")),
        ] {
            let refs = branches.split(' ').map(|it| (it.to_owned(), String::new()));
            let refs: BTreeMap<String, String> = refs.collect();
            assert_eq!(
                guess_default_branch(current, &refs, named),
                expected,
                "{branches}"
            );
        }
    }
}
