//! What a submission for a Repository builds: a branch, a tag or a commit.
//!
//! All three arrive in the field `branch`, so a member of an earlier version refuses a tag or a commit
//! instead of running the default branch.

use std::time::Duration;

use oast_daemon::clock::with_timeout;
use oast_ledger::state::{Ledger, RefHead, SubmitRun};
use oast_model::pipeline::rules::TAG_PREFIX;
use oast_model::resource::RepositorySpec;
use oast_model::task::{RunOrigin, RunRef};
use tonic::{Code, Status};

use crate::api::{RunsApi, status};
use crate::git::refs::RefReader;

/// What precedes a commit's id.
const COMMIT_PREFIX: &str = "commit:";
/// The fewest digits that name a commit.
const DIGITS_MIN: usize = 7;
/// The digits of a full id: SHA-1 and SHA-256.
const FULL_DIGITS: [usize; 2] = [40, 64];
/// How long the remote may take to list its tags.
const TAGS_DEADLINE: Duration = Duration::from_secs(20);

/// The origin that a submission names. A tag's lacks its commit until [`RunsApi::resolve_tag`].
pub(super) fn parse_run_origin(
    view: &Ledger,
    spec: &RepositorySpec,
    ref_name: &str,
) -> Result<RunOrigin, Status> {
    if let Some(tag) = ref_name.strip_prefix(TAG_PREFIX) {
        let head = RefHead {
            commit: String::new(),
            reference: RunRef::Tag {
                name: tag.to_owned(),
                is_watched: spec.watches_tag(tag),
            },
        };
        return Ok(head.origin(spec, None));
    }
    match (ref_name.strip_prefix(COMMIT_PREFIX), ref_name) {
        (Some(digits), _) => of_commit(view, spec, &digits.to_ascii_lowercase()),
        (None, "") => of_branch(
            view,
            spec,
            view.default_branch(&spec.name).unwrap_or("main"),
        ),
        (None, branch) => of_branch(view, spec, branch),
    }
}

fn of_branch(view: &Ledger, spec: &RepositorySpec, branch: &str) -> Result<RunOrigin, Status> {
    let name = &spec.name;
    let Some(ref_state) = view.refs().get(&(name.clone(), branch.to_owned())) else {
        let message = format!(
            "branch `{branch}` of repository `{name}` was deleted or has not been seen yet: push \
             to it or wait for the next poll"
        );
        return Err(status::with_reason(
            Code::FailedPrecondition,
            "BRANCH_NOT_SEEN",
            message,
        ));
    };
    Ok(RunOrigin::Git {
        url: spec.url.clone(),
        branch: branch.to_owned(),
        commit: ref_state.commit.clone(),
        before: None,
        credentials: spec.fetch_secret(),
        reference: RunRef::Branch,
    })
}

/// The head of a watched branch runs as that branch.
fn of_commit(view: &Ledger, spec: &RepositorySpec, digits: &str) -> Result<RunOrigin, Status> {
    if digits.len() < DIGITS_MIN || !digits.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        let message = format!("a commit ID must have at least {DIGITS_MIN} hex digits");
        return Err(status::invalid_field("branch", message));
    }
    let default = view.default_branch(&spec.name);
    let heads = view.refs().iter().filter(|((of, branch), head)| {
        *of == spec.name && spec.watches(branch) && head.commit.starts_with(digits)
    });
    let branches = heads.map(|((_, branch), _)| branch.as_str());
    if let Some(branch) = branches.min_by_key(|branch| Some(*branch) != default) {
        return of_branch(view, spec, branch);
    }
    if !FULL_DIGITS.contains(&digits.len()) {
        let message =
            format!("no watched branch is at commit {digits}; specify the full commit ID");
        return Err(status::invalid_field("branch", message));
    }
    let head = RefHead {
        commit: digits.to_owned(),
        reference: RunRef::Commit,
    };
    Ok(head.origin(spec, None))
}

impl RunsApi {
    /// Asks the remote for the commit of a submission's tag.
    pub(super) async fn resolve_tag(&self, submit: &mut SubmitRun) -> Result<(), Status> {
        let (Some(tag), Some(name)) = (submit.origin.tag(), &submit.repository) else {
            return Ok(());
        };
        let record = self.farm.view().repositories().get_shared(name);
        let record = record.ok_or_else(|| status::not_found("repository", name))?;
        let reader = RefReader {
            farm: &self.farm,
            secrets: &self.secrets,
            folder: self.repositories.folder(),
        };
        let tags = with_timeout(
            &**self.farm.clock(),
            TAGS_DEADLINE,
            reader.tags(&record.spec),
        )
        .await;
        let tags = tags.unwrap_or_else(|_| Err("no response in time".to_owned()));
        let mut tags = tags.map_err(|why| {
            let message = format!("cannot list the tags of repository `{name}`: {why}");
            status::with_reason(Code::FailedPrecondition, "WRONG_STATE", message)
        })?;
        let tag_target = tags.remove(tag);
        let tag_target = tag_target.ok_or_else(|| status::not_found("tag", tag))?;
        if let RunOrigin::Git { commit, .. } = &mut submit.origin {
            *commit = tag_target;
        }
        Ok(())
    }
}
