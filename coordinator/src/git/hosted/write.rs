//! A write that the ledger knows of from before its first blob is stored until its result commits.

use std::collections::BTreeMap;

use oast_daemon::random;
use oast_daemon::task::TaskPolicy;
use oast_ledger::state::{
    Command, CommandRejection, CommandRequest, HostedAction, HostedChange, HostedRefUpdate,
};
use oast_model::names::TeamName;
use oast_model::principal::Principal;

use super::{HostedError, HostedRepositories};
use crate::ledger_client::{FarmView, WriteError};

/// An open write. Dropping it ends it without a change.
#[derive(Debug)]
pub(in crate::git) struct OpenWrite {
    repositories: HostedRepositories,
    repository: String,
    is_import: bool,
    id: u64,
    is_ended: bool,
}

impl HostedRepositories {
    /// Proposes a change, and returns a view that includes it unless this member lags far behind.
    pub(in crate::git) async fn change(
        &self,
        repository: &str,
        is_import: bool,
        action: HostedAction,
    ) -> Result<Option<FarmView>, WriteError> {
        let request = CommandRequest {
            principal: Principal::farm(),
            request_id: Some(random::request_id()),
            command: Command::ChangeHosted(Box::new(HostedChange {
                repository: repository.to_owned(),
                is_import,
                action,
            })),
        };
        let write_result = self.0.farm.write(&request).await?;
        Ok(self.0.farm.wait_for_applied(write_result.seq).await.ok())
    }

    /// Opens a write, and returns a view of the repository that it belongs to.
    pub(in crate::git) async fn begin(
        &self,
        repository: &str,
        team: &TeamName,
        is_import: bool,
    ) -> Result<(OpenWrite, FarmView), HostedError> {
        let open = OpenWrite {
            repositories: self.clone(),
            repository: repository.to_owned(),
            is_import,
            id: random::number(),
            is_ended: false,
        };
        let (write, team) = (open.id, team.clone());
        let begin = HostedAction::Begin { write, team };
        match self.change(repository, is_import, begin).await? {
            Some(view) => Ok((open, view)),
            None => Ok((open, self.0.farm.read().await?)),
        }
    }
}

impl OpenWrite {
    /// Checks a push against the newest view, so that no pack is stored for one that must fail.
    pub(super) fn check_push(
        &self,
        has_pack: bool,
        updates: &BTreeMap<String, HostedRefUpdate>,
    ) -> Result<(), CommandRejection> {
        let view = self.repositories.0.farm.view();
        view.check_hosted_push(&self.repository, self.id, has_pack, updates)
    }

    /// Ends the write with the action that `action` makes from its number.
    pub(super) async fn commit(
        mut self,
        action: impl FnOnce(u64) -> HostedAction,
    ) -> Result<(), WriteError> {
        let (repositories, action) = (&self.repositories, action(self.id));
        let changing = repositories.change(&self.repository, self.is_import, action);
        changing.await?;
        self.is_ended = true;
        Ok(())
    }
}

impl Drop for OpenWrite {
    fn drop(&mut self) {
        if self.is_ended {
            return;
        }
        let (repositories, write) = (self.repositories.clone(), self.id);
        let repository = std::mem::take(&mut self.repository);
        let ending = async move {
            // If this fails, the leader ends the write when it expires.
            let end = HostedAction::End { write };
            let _ = repositories.change(&repository, false, end).await;
        };
        let tasks = &self.repositories.0.tasks;
        tasks.spawn("end-git-write", TaskPolicy::BACKGROUND, ending);
    }
}
