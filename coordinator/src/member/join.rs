//! Determines whether this process bootstraps a cluster, restarts as an existing member, or joins.

use std::path::Path;

use oast_daemon::clock::SharedClock;
use oast_daemon::random;
use oast_proto::peer::v1::JoinRequest;
use oast_replication::consensus::open::InitialMembership;
use oast_replication::consensus::transport::grpc::{self, LinkOptions, MemberJoinError};
use oast_replication::store::disk::{self, FileIoError};
use oast_replication::store::identity::{MemberIdentity, MemberIdentityError};

use crate::config::CoordinatorConfig;

/// Holds the creation stamp of a directory that has no identity yet. It is made durable before the
/// join request, so that a retry after a crash requests the same id.
const STAMP: &str = "joining";

/// This member's identity cannot be determined.
#[derive(Debug, thiserror::Error)]
pub enum WhoError {
    /// The identity file is unusable.
    #[error(transparent)]
    Identity(MemberIdentityError),
    /// The data directory is unusable.
    #[error("cannot prepare the data directory")]
    Disk(#[source] FileIoError),
    /// The cluster rejected the join.
    #[error(transparent)]
    Join(MemberJoinError),
}

/// The address that other members connect to.
pub fn own_address(config: &CoordinatorConfig) -> String {
    let peer_address = config.peers.get(&config.member.to_string()).cloned();
    config
        .advertise
        .clone()
        .or(peer_address)
        .unwrap_or_else(|| {
            let farm = config.tls.as_ref().map(|tls| tls.listen);
            farm.unwrap_or(config.listen).to_string()
        })
}

/// Determines this member's identity, asking the cluster if necessary.
///
/// # Errors
/// [`WhoError`]. Each variant suggests a fix.
pub async fn determine_membership(
    config: &CoordinatorConfig,
    options: &LinkOptions,
    clock: &SharedClock,
) -> Result<InitialMembership, WhoError> {
    let address = own_address(config);
    let founder = InitialMembership {
        cluster: config.farm.clone(),
        member: config.member,
        initial: config.peers_by_id(),
        address: address.clone(),
        stamp: None,
    };
    if config.join.is_empty() {
        return Ok(founder);
    }
    let directory = &config.data_dir;
    if let Some(identity) = MemberIdentity::read(directory).map_err(WhoError::Identity)? {
        return Ok(InitialMembership {
            member: identity.member,
            ..founder
        });
    }
    let stamp = load_or_create_stamp(directory).map_err(WhoError::Disk)?;
    tracing::info!(address, farm = %config.farm, "Requesting a member ID from the cluster.");
    let request = JoinRequest {
        cluster_id: config.farm.clone(),
        address,
        stamp,
    };
    let seat = grpc::request_member_id(&config.join, request, options, clock)
        .await
        .map_err(WhoError::Join)?;
    tracing::info!(member = seat.member, cluster = %seat.cluster, "Joining the cluster as a learner.");
    Ok(InitialMembership {
        member: seat.member,
        cluster: seat.cluster,
        stamp: Some(stamp),
        ..founder
    })
}

fn load_or_create_stamp(directory: &Path) -> Result<u64, FileIoError> {
    let path = directory.join(STAMP);
    let saved_stamp = disk::read_text(&path)?;
    // A torn stamp was never sent to a peer.
    let saved_stamp = saved_stamp.and_then(|text| u64::from_str_radix(text.trim(), 16).ok());
    if let Some(stamp) = saved_stamp.filter(|stamp| *stamp != 0) {
        return Ok(stamp);
    }
    let stamp = random::number().max(1);
    disk::replace_file(&path, format!("{stamp:016x}\n").as_bytes())?;
    Ok(stamp)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_join_stamp_persists_and_a_torn_one_is_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let first = load_or_create_stamp(directory.path()).unwrap();
        assert_ne!(first, 0);
        assert_eq!(load_or_create_stamp(directory.path()).unwrap(), first);
        // Torn by a crash while it was written, so nobody has seen it.
        std::fs::write(directory.path().join(STAMP), "zz").unwrap();
        assert_ne!(load_or_create_stamp(directory.path()).unwrap(), 0);
    }
}
