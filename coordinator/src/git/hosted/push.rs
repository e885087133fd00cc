//! Makes a push that git has accepted in a workspace durable and visible.

use oast_daemon::telemetry::error_chain;
use oast_ledger::state::{CommandRejection, HostedAction};
use tracing::warn;

use super::workspace::{read_refs, ref_updates_between};
use super::{HostedError, HostedRepositories, OpenWrite, Workspace};
use crate::git::report::PushRefusal;
use crate::ledger_client::WriteError;

/// Git's word for a ref that has moved since the client saw it.
const MOVED: &str = "failed to update ref";

impl HostedRepositories {
    /// Stores the workspace's new pack, and then commits all of its changed refs or none.
    pub(in crate::git) async fn commit_push(
        &self,
        repository: &str,
        write: OpenWrite,
        workspace: &Workspace,
        user: &str,
    ) -> Result<(), PushRefusal> {
        let meters = &self.0.meters;
        let error = match self.store_and_commit(write, workspace, user).await {
            Ok(is_changed) => {
                if is_changed {
                    meters.accepted.inc();
                }
                return Ok(());
            }
            Err(error) => error,
        };
        let mut cause = error_chain(&error).to_string();
        let (meter, summary) = match error {
            HostedError::Refused(CommandRejection::WrongState(_))
            | HostedError::Write(WriteError::Rejected(CommandRejection::WrongState(_))) => {
                (&meters.refused, MOVED)
            }
            HostedError::Refused(_)
            | HostedError::Write(WriteError::Rejected(_))
            | HostedError::RefName(_) => (&meters.refused, "refused by the farm"),
            HostedError::Write(WriteError::TooLarge(_)) => {
                cause = "the push changes too many refs: push them in smaller batches".to_owned();
                (&meters.refused, "refused by the farm")
            }
            HostedError::Write(WriteError::Late { .. } | WriteError::Unknown) => {
                cause = "the farm has no quorum, but may still apply this push".to_owned();
                (&meters.errored, "not confirmed; push again")
            }
            _ => {
                warn!(repository, error = %cause, "Failed to store a push.");
                (&meters.errored, "not stored; push again")
            }
        };
        meter.inc();
        Err(PushRefusal { summary, cause })
    }

    /// Returns whether a ref has changed.
    async fn store_and_commit(
        &self,
        write: OpenWrite,
        workspace: &Workspace,
        user: &str,
    ) -> Result<bool, HostedError> {
        let mut updates = ref_updates_between(&workspace.refs, &read_refs(workspace.git()).await?);
        if updates.is_empty() {
            return Ok(false);
        }
        for new in updates.values_mut().filter_map(|it| it.new.as_mut()) {
            new.pusher = Some(user.to_owned());
        }
        let file = workspace.received_pack()?;
        write.check_push(file.is_some(), &updates)?;
        let pack = match &file {
            Some(file) => Some(self.put(file).await?),
            None => None,
        };
        let push = |write: u64| HostedAction::Push {
            write,
            pack,
            updates,
        };
        write.commit(push).await?;
        if let Some((pack, file)) = pack.zip(file) {
            self.keep_pack(pack.blob, file).await;
        }
        Ok(true)
    }
}
