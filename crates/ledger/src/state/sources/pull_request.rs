//! The life of a pull request's run: a fork's permission, and cancellation.
//!
//! Its other limits are with their subjects: [`crate::state::teams::secrets`], [`crate::state::runs::cache_section`],
//! [`crate::state::runs::dependency`] and the stages in [`crate::state::runs::run`].

use oast_model::ids::RunId;
use oast_model::names::RepositoryName;
use oast_model::principal::{AccessVerb, Principal};
use oast_model::reason::ReasonCode;
use oast_model::task::{EndStatus, pull_request_label};

use crate::state::runs::run;
use crate::state::{ApplyContext, CommandRejection, CommandReply, Ledger, Run, StageState};

impl Run {
    /// Whether the run builds a fork's commit that no team member has permitted yet. It has no task
    /// until then, so not even its files are fetched.
    pub fn awaits_permission(&self) -> bool {
        let first = self.stages.first();
        self.origin.is_fork()
            && !self.ended()
            && first.is_some_and(|source| source.state == StageState::Pending)
    }
}

/// Applies [`crate::state::Command::PermitRun`]. The permission names a run, and so one commit.
pub(crate) fn permit_run(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    who: &Principal,
    id: RunId,
) -> Result<CommandReply, CommandRejection> {
    let not_found = || CommandRejection::NotFound {
        kind: "open run".into(),
        name: id.to_string(),
    };
    let waiting = ledger.runs.get(&id).ok_or_else(not_found)?;
    ledger.check_access_to(who, AccessVerb::Run, &waiting.team, not_found)?;
    if !waiting.awaits_permission() {
        return Ok(CommandReply::Unchanged);
    }
    run::start_permitted(ledger, cx, id);
    Ok(CommandReply::Done)
}

/// Cancels the open runs of a repository's pull requests whose labels match `which`.
pub(crate) fn cancel_runs(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    repository: &RepositoryName,
    which: impl Fn(&str) -> bool,
    reason: &ReasonCode,
) {
    let is_affected = |open: &Run| {
        let pull = open.origin.pull_request();
        open.repository.as_ref() == Some(repository)
            && pull.is_some_and(|pull| which(&pull_request_label(pull.number)))
    };
    let affected = ledger.runs.iter().filter(|(_, open)| is_affected(open));
    let affected: Vec<RunId> = affected.map(|(id, _)| *id).collect();
    for id in affected {
        run::conclude(
            ledger,
            cx,
            id,
            EndStatus::Cancelled,
            reason.clone(),
            Vec::new(),
        );
    }
}
