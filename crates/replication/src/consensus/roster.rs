//! Decides which peers this member accepts.
//!
//! Members exchange the creation stamps of their data directories. A known id with a different
//! stamp means that the member lost its disk. It could vote twice and forget acknowledged entries,
//! so it is rejected. Every batch carries stamps, so one member's knowledge reaches the rest. New
//! stamps are persisted next to the log before they take effect.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use oast_daemon::build_info::BuildInfo;

use crate::store::identity::MemberIdentity;
use crate::store::members::MemberTable;
use crate::store::space::{SpaceGauge, SpaceLevel};

/// Maximum stamps that a member accepts before it knows its group.
const MAX_TOLD: usize = 256;

/// The peer header of a batch of messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerHeader {
    /// Farm.
    pub cluster: String,
    /// Sender's raft id.
    pub from: u64,
    /// Sender's creation stamp.
    pub stamp: u64,
    /// Receiver's raft id.
    pub to: u64,
    /// Stamps known to the sender, including the receiver's if they have been in contact.
    pub known: BTreeMap<u64, u64>,
    /// The sender's advertised address. If empty, the address recorded by the group is used.
    pub address: String,
    /// Highest cluster version that the sender supports.
    pub supported_version: u32,
    /// The sender has too little disk space to be the leader.
    pub low_on_space: bool,
    /// The state of the sender's shared store, in the application's own code; 0 if unknown.
    pub store_state: u32,
    /// The version and commit of the sender's binary.
    pub build: BuildInfo,
}

/// Why a peer's batch is rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PeerRejection {
    /// The sender belongs to another farm.
    #[error(
        "cannot accept member {from}: it belongs to farm {found}, but this is farm {ours}; check \
         the members' addresses"
    )]
    Cluster {
        /// Sender.
        from: u64,
        /// Its farm.
        found: String,
        /// Ours.
        ours: String,
    },
    /// Sent to another member.
    #[error(
        "cannot accept a batch from member {from}: it is for member {to}, but this is member \
         {ours}; check the members' addresses"
    )]
    Address {
        /// Sender.
        from: u64,
        /// The receiver named in the peer header.
        to: u64,
        /// Our id.
        ours: u64,
    },
    /// The sender lost its disk.
    #[error(
        "cannot accept member {from}: its data directory is not the one that this farm has \
         recorded. It must not rejoin under its old ID; remove it and add it again under a new one"
    )]
    Remade {
        /// Sender.
        from: u64,
    },
    /// The sender is no longer a member.
    #[error("cannot accept member {from}: it was removed from the group")]
    Removed {
        /// Sender.
        from: u64,
    },
    /// The sender knows us under another stamp: we lost our disk.
    #[error(
        "cannot continue as member {ours}: this data directory was re-created, but the farm has \
         recorded an older one. Restore it, or remove this member and add it again under a new ID"
    )]
    WeAreRemade {
        /// Our id.
        ours: u64,
    },
}

impl PeerRejection {
    /// A wire code from which the sender determines how to react.
    #[must_use]
    pub fn code(&self) -> &'static str {
        match self {
            PeerRejection::Cluster { .. } => "cluster",
            PeerRejection::Address { .. } => "address",
            PeerRejection::Remade { .. } => "remade",
            PeerRejection::Removed { .. } => "removed",
            PeerRejection::WeAreRemade { .. } => "unsure",
        }
    }
}

/// New information from an accepted peer header.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerUpdate {
    /// Stamps that were not known here.
    pub stamps: BTreeMap<u64, u64>,
    /// The group does not know the sender, its stamp, or its address.
    pub introduce: bool,
}

/// Known members.
#[derive(Debug)]
pub struct PeerRoster {
    identity: MemberIdentity,
    /// Our advertised address.
    address: String,
    known: Mutex<BTreeMap<u64, u64>>,
    members: Mutex<MemberTable>,
    supported_version: u32,
    build: BuildInfo,
    space: OnceLock<SpaceGauge>,
    store_state: AtomicU32,
    /// Each peer's latest claims since this process started.
    said: Mutex<BTreeMap<u64, PeerClaims>>,
}

/// The details that a member reports about itself in every peer header.
#[derive(Clone, Debug)]
struct PeerClaims {
    supported_version: u32,
    low_on_space: bool,
    store_state: u32,
    build: BuildInfo,
}

impl PeerRoster {
    /// Creates a roster from the log's stored metadata.
    #[must_use]
    pub fn new(
        identity: MemberIdentity,
        known_stamps: BTreeMap<u64, u64>,
        address: String,
        supported_version: u32,
        build: BuildInfo,
    ) -> Self {
        let ours = PeerClaims {
            supported_version,
            low_on_space: false,
            store_state: 0,
            build: build.clone(),
        };
        let claims = BTreeMap::from([(identity.member, ours)]);
        PeerRoster {
            identity,
            address,
            known: Mutex::new(known_stamps),
            members: Mutex::default(),
            supported_version,
            build,
            space: OnceLock::new(),
            store_state: AtomicU32::new(0),
            said: Mutex::new(claims),
        }
    }

    /// Updates the membership.
    pub fn set_members(&self, members: MemberTable) {
        *self.members() = members;
    }

    fn members(&self) -> MutexGuard<'_, MemberTable> {
        self.members.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn claims(&self) -> MutexGuard<'_, BTreeMap<u64, PeerClaims>> {
        self.said.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The highest cluster version that each member last reported to support. Members that have not
    /// been in contact since this process started are absent.
    #[must_use]
    pub fn supported(&self) -> BTreeMap<u64, u32> {
        let claims = self.claims();
        claims
            .iter()
            .map(|(member, claims)| (*member, claims.supported_version))
            .collect()
    }

    /// The version and commit that a member last reported. Both are empty if it has not been in
    /// contact since this process started.
    #[must_use]
    pub fn build_of(&self, member: u64) -> BuildInfo {
        let build = self
            .claims()
            .get(&member)
            .map(|claims| claims.build.clone());
        build.unwrap_or_default()
    }

    /// Whether this peer last reported enough free disk space.
    #[must_use]
    pub fn has_room(&self, member: u64) -> bool {
        self.claims()
            .get(&member)
            .is_some_and(|said| !said.low_on_space)
    }

    /// The state of its shared store that a member last reported; 0 if unknown.
    #[must_use]
    pub fn store_state_of(&self, member: u64) -> u32 {
        if member == self.identity.member {
            return self.store_state.load(Ordering::Relaxed);
        }
        let claims = self.claims();
        claims.get(&member).map_or(0, |said| said.store_state)
    }

    /// Sets the state of the shared store that is reported in our peer headers.
    pub fn set_store_state(&self, state: u32) {
        self.store_state.store(state, Ordering::Relaxed);
    }

    /// Sets the gauge whose level is reported in our peer headers.
    pub fn watch_space(&self, gauge: SpaceGauge) {
        // One gauge for the life of the process.
        let _ = self.space.set(gauge);
    }

    /// This member's free space level.
    pub(crate) fn space(&self) -> SpaceLevel {
        self.space.get().map(SpaceGauge::space).unwrap_or_default()
    }

    fn known(&self) -> MutexGuard<'_, BTreeMap<u64, u64>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Our own identity.
    #[must_use]
    pub fn identity(&self) -> &MemberIdentity {
        &self.identity
    }

    /// The peer header for a batch to `to`.
    #[must_use]
    pub fn peer_header(&self, to: u64) -> PeerHeader {
        let members = self.members();
        let mut known_stamps = self.known().clone();
        let bound = members.known.iter().filter(|(_, r)| r.stamp != 0);
        known_stamps.extend(bound.map(|(id, r)| (*id, r.stamp)));
        drop(members);
        PeerHeader {
            cluster: self.identity.cluster.clone(),
            from: self.identity.member,
            stamp: self.identity.stamp,
            to,
            known: known_stamps,
            address: self.address.clone(),
            supported_version: self.supported_version,
            low_on_space: self.space() != SpaceLevel::Room,
            store_state: self.store_state.load(Ordering::Relaxed),
            build: self.build.clone(),
        }
    }

    /// Validates a batch's peer header and returns any new information. Stamps take effect only
    /// after [`PeerRoster::learn`], which the driver calls once they are persisted.
    ///
    /// # Errors
    /// [`PeerRejection`].
    pub fn admit(&self, letter: &PeerHeader) -> Result<PeerUpdate, PeerRejection> {
        let us = &self.identity;
        if letter.cluster != us.cluster {
            return Err(PeerRejection::Cluster {
                from: letter.from,
                found: letter.cluster.clone(),
                ours: us.cluster.clone(),
            });
        }
        if letter.to != us.member {
            return Err(PeerRejection::Address {
                from: letter.from,
                to: letter.to,
                ours: us.member,
            });
        }
        if letter
            .known
            .get(&us.member)
            .is_some_and(|stamp| *stamp != us.stamp)
        {
            return Err(PeerRejection::WeAreRemade { ours: us.member });
        }
        let members = self.members();
        // Accept an id that is not known yet, because this member may be lagging.
        if members.retired(letter.from) {
            return Err(PeerRejection::Removed { from: letter.from });
        }
        let known_stamps = self.known();
        let bound = members.known.get(&letter.from);
        let stamp = bound.map(|record| record.stamp).filter(|stamp| *stamp != 0);
        if stamp
            .or_else(|| known_stamps.get(&letter.from).copied())
            .is_some_and(|stamp| stamp != letter.stamp)
        {
            return Err(PeerRejection::Remade { from: letter.from });
        }
        let claims = PeerClaims {
            supported_version: letter.supported_version,
            low_on_space: letter.low_on_space,
            store_state: letter.store_state,
            build: letter.build.clone(),
        };
        if letter.from != us.member {
            self.claims().insert(letter.from, claims);
        }
        let speaks = !letter.address.is_empty();
        let introduce = match bound {
            Some(record) => record.stamp == 0 || speaks && letter.address != record.address,
            None => speaks,
        };
        let peer_stamps = letter.known.iter().chain([(&letter.from, &letter.stamp)]);
        // A joining member knows no peers yet, so it accepts reported ones up to a limit.
        let sensible = |member: u64| match members.next {
            0 => known_stamps.len() + letter.known.len() <= MAX_TOLD,
            next => member < next || member == letter.from,
        };
        let stamps = peer_stamps
            .filter(|(member, _)| **member != us.member && !known_stamps.contains_key(*member))
            .filter(|(member, _)| sensible(**member))
            .map(|(member, stamp)| (*member, *stamp))
            .collect();
        Ok(PeerUpdate { stamps, introduce })
    }

    /// Adds stamps that have been persisted.
    pub fn learn(&self, stamps: &BTreeMap<u64, u64>) {
        let mut known_stamps = self.known();
        for (member, stamp) in stamps {
            known_stamps.entry(*member).or_insert(*stamp);
        }
    }
}
