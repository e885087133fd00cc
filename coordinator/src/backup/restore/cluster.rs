//! Makes the restored members one cluster.
//!
//! The members of the new cluster need one cluster id. The first leaves it in the store with the
//! members that are still to come, and each of those takes it once. No second restore of the same
//! backup can therefore reuse an epoch in which a quorum has issued numbers.

use std::collections::{BTreeMap, BTreeSet};

use oast_artifacts::WriteCondition;
use oast_daemon::clock::Clock;
use oast_model::cluster::ClusterId;
use serde::{Deserialize, Serialize};

use super::BackupRestore;
use crate::backup::error::FarmBackupError::{self, Refused};
use crate::operations::restore::{self, RestorePlan, RestoredMember};
use crate::shared_folder::StoreLabel;

/// The store's object that passes the cluster id between members.
const PENDING: &str = "backups/restore";

/// A restore whose members have not all taken the cluster id.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct PendingRestore {
    backup: String,
    cluster: String,
    members: BTreeMap<u64, String>,
    waiting: BTreeSet<u64>,
}

impl BackupRestore {
    /// Whether the store is one that an earlier cluster may still be using.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn takes_over_store(&self) -> Result<bool, FarmBackupError> {
        let Some(pending) = self.pending()? else {
            return Ok(self.has_store_id || self.has_other_artifacts()?);
        };
        // The old cluster may have taken its container back since the first member was restored.
        let label = StoreLabel::read(&*self.store)?;
        Ok(label.is_some_and(|label| label.other_owner(&pending.cluster).is_some()))
    }

    /// Gives a container to the new cluster, and creates the member's data directory. Returns that with
    /// the members that are still to come.
    ///
    /// # Errors
    /// The directory or the store cannot be written.
    pub fn finish(
        &self,
        clock: &dyn Clock,
    ) -> Result<(RestoredMember, BTreeSet<u64>), FarmBackupError> {
        let pending_restore = self.pending()?.and_then(|pending| {
            let cluster: ClusterId = pending.cluster.parse().ok()?;
            Some((cluster, pending.waiting))
        });
        let (cluster, mut waiting) = pending_restore.unwrap_or_else(|| {
            let cluster = restore::new_cluster(&self.backup.state.header, clock);
            (cluster, self.plan.members.clone())
        });
        // Written before the work too, so that a repetition after a failure finds the same id.
        self.set_pending(&cluster, &waiting)?;
        if self.account.is_some() {
            let label = StoreLabel::owned(&self.backup.index.store_id, &cluster.to_string());
            label.write(&*self.store, WriteCondition::Always)?;
        }
        let plan = RestorePlan {
            cluster: Some(cluster.clone()),
            ..self.plan.clone()
        };
        let (account, identity) = (self.account.clone(), self.identity());
        let outcome = restore::restore_with(&plan, clock, |machine| {
            machine.relocate_store(account, identity);
        })?;
        waiting.remove(&plan.member);
        self.set_pending(&cluster, &waiting)?;
        Ok((outcome, waiting))
    }

    /// The restore of this backup that waits for this member.
    pub(super) fn pending(&self) -> Result<Option<PendingRestore>, FarmBackupError> {
        let pending_restore = self.store.get(PENDING)?;
        let pending_restore =
            pending_restore.and_then(|(_, json)| serde_json::from_slice(&json).ok());
        let waits = |pending: &PendingRestore| pending.waiting.contains(&self.plan.member);
        let Some(pending) = pending_restore.filter(waits) else {
            return Ok(None);
        };
        if pending.backup == self.backup.summary.id && pending.members == self.plan.addresses {
            return Ok(Some(pending));
        }
        if pending.waiting.len() == pending.members.len() {
            // No member was restored.
            return Ok(None);
        }
        if pending.backup != self.backup.summary.id {
            return Err(Refused(format!(
                "another member was restored from backup {0}, not {1}: pass --id {0}, or start over on that member",
                pending.backup, self.backup.summary.id
            )));
        }
        let peers = pending
            .members
            .iter()
            .map(|(id, address)| format!("{id}={address}"));
        Err(Refused(format!(
            "another member was restored with a different member list: pass --members {}, or \
             start over on that member",
            peers.collect::<Vec<String>>().join(",")
        )))
    }

    fn set_pending(
        &self,
        cluster: &ClusterId,
        waiting: &BTreeSet<u64>,
    ) -> Result<(), FarmBackupError> {
        if waiting.is_empty() {
            self.store.delete(&[(PENDING.to_owned(), None)])?;
            return Ok(());
        }
        let pending = PendingRestore {
            backup: self.backup.summary.id.clone(),
            cluster: cluster.to_string(),
            members: self.plan.addresses.clone(),
            waiting: waiting.clone(),
        };
        let json = serde_json::to_vec(&pending).expect("it has only strings and numbers");
        Ok(self
            .store
            .put(PENDING, json.into(), WriteCondition::Always)?)
    }
}
