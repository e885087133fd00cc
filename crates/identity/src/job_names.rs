//! Keeps the names of CI jobs and users apart.
//!
//! A job's name is its subject, and many providers let users choose theirs. A user therefore cannot
//! take a name that is recognizably a job's. Subjects have no common form, so a job whose subject a
//! user holds anyway gets a prefix that no user can have.

use oast_ledger::state::Ledger;
use oast_model::pipeline::rules::glob_matches;
use oast_model::principal::user_key;

use crate::IdentityError;
use crate::config::WorkloadConfig;

/// Precedes the subject of a job if a user has that name.
const JOB: &str = "job:";
/// How the subjects of GitHub Actions, GitLab and Azure Pipelines begin.
const SUBJECT_PREFIXES: [&str; 5] = ["repo:", "project_path:", "p://", "sc://", "/eid1/"];

/// The name under which a job acts.
pub(crate) fn name_for(ledger: &Ledger, subject: &str) -> String {
    match ledger.account_of(subject) {
        Some(_) => format!("{JOB}{subject}"),
        None => subject.to_owned(),
    }
}

/// Refuses a job's name to an account that has no name yet.
pub(crate) fn check_user(
    ledger: &Ledger,
    workloads: &[WorkloadConfig],
    name: &str,
) -> Result<(), IdentityError> {
    let key = user_key(name);
    let is_subject = |workload: &WorkloadConfig| {
        // A pattern that begins with a wildcard says nothing about the form of subjects.
        let pattern = workload.claims.get("sub");
        let pattern = pattern.filter(|pattern| !pattern.starts_with('*'));
        SUBJECT_PREFIXES.iter().any(|start| key.starts_with(start))
            || pattern.is_some_and(|pattern| glob_matches(&user_key(pattern), &key))
    };
    // A name that is bound already gets the more helpful refusal of its binding.
    let is_free = ledger.account_of(name).is_none();
    match is_free && (key.starts_with(JOB) || workloads.iter().any(is_subject)) {
        false => Ok(()),
        true => Err(IdentityError::Refused(format!(
            "the name `{name}` is reserved for CI jobs: choose another name at the provider, or \
             set `sign_in.user_claim` to another claim"
        ))),
    }
}
