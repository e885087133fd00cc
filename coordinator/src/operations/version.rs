//! Negotiates the cluster version.
//!
//! Members advertise their supported version in every peer message. Once the leader process has
//! heard from *every* member, including learners, it raises the version to the highest that all
//! support. An offline member therefore blocks the increase. An operator can also hold the version
//! (`oast operator version`), because an increase cannot be undone.

use std::collections::BTreeMap;

use oast_ledger::state::Command;
use oast_replication::consensus::replica::ReplicaStatus;
use tokio_util::sync::CancellationToken;

use crate::ledger_client::LedgerClient;

/// How often the leader checks whether the version can be raised.
const LOOK: std::time::Duration = std::time::Duration::from_millis(200);

/// The version that each member of the current configuration supports, if this member has heard
/// from it.
pub fn members(farm: &LedgerClient) -> BTreeMap<u64, Option<u32>> {
    let status = farm.status().borrow().clone();
    supported_by_member(&status, &farm.handle().supported_versions())
}

fn supported_by_member(
    status: &ReplicaStatus,
    member_versions: &BTreeMap<u64, u32>,
) -> BTreeMap<u64, Option<u32>> {
    let members = status.voters.iter().chain(&status.learners);
    members
        .map(|member| (*member, member_versions.get(member).copied()))
        .collect()
}

/// The highest version that all members support; 0 while any member's version is unknown.
pub fn highest_common_version(members: &BTreeMap<u64, Option<u32>>) -> u32 {
    let lowest = members.values().map(|supported| supported.unwrap_or(0));
    lowest.min().unwrap_or(0)
}

/// Raises the cluster version while this member is the leader, and stops the member if the farm's
/// version exceeds what it supports.
pub async fn run(farm: LedgerClient, supported: u32, stop: CancellationToken) {
    let clock = farm.clock().clone();
    let mut changes = farm.changes();
    loop {
        changes.mark_unchanged();
        let view = farm.view();
        let is_new = view.farm().name.is_empty();
        let version = view.farm().version;
        if version > supported {
            farm.handle()
                .halt(binary_too_old_message(version, supported));
            return;
        }
        if farm.leading().is_some() && !is_new && !view.farm().version_held {
            let to = highest_common_version(&members(&farm)).min(supported);
            if to > version {
                match farm.write_as_leader(Command::RaiseVersion { to }).await {
                    Ok(_) => tracing::info!(version = to, "Raising the cluster version."),
                    Err(error) => {
                        tracing::debug!(%error, "The cluster version has not been raised yet.")
                    }
                }
            }
        }
        drop(view);
        tokio::select! {
            () = stop.cancelled() => return,
            // The first commands of a new farm must already follow the newest rules, and be audited.
            Ok(()) = changes.changed(), if is_new => {}
            () = clock.sleep(LOOK) => {}
        }
    }
}

/// The error message of a member whose binary is too old for the farm.
pub fn binary_too_old_message(version: u32, supported: u32) -> String {
    format!(
        "the farm is at cluster version {version}, but this member only supports up to \
         {supported}: start it with a newer binary"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reachable_version_is_the_minimum_of_all_members_and_needs_every_report() {
        let status = ReplicaStatus {
            voters: vec![1, 2],
            learners: vec![3],
            ..ReplicaStatus::default()
        };
        let mut heard = BTreeMap::from([(1, 3), (2, 2), (9, 1)]);
        assert_eq!(
            highest_common_version(&supported_by_member(&status, &heard)),
            0,
            "3 was not heard of"
        );
        heard.insert(3, 4);
        assert_eq!(
            highest_common_version(&supported_by_member(&status, &heard)),
            2,
            "9 is no member"
        );
    }
}
