//! Cluster membership: addresses, data directory stamps, and every id ever used.
//!
//! The membership is part of the replicated configuration. It changes only through log entries, at
//! the same index on all members. It is stored with Raft's own configuration in the log's metadata
//! and in the header of each snapshot file, so a member needs to know only its own identity and one
//! peer.
//!
//! Ids increase and are never reused. `next` exceeds all of them, so a lower id that is not a
//! member belongs to a removed one.

use std::collections::{BTreeMap, VecDeque};

use prost::Message as _;
use raft::eraftpb::ConfState;

/// Number of completed requests whose results are retained.
const MAX_SETTLED: usize = 64;

/// The group's record of one member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberRecord {
    /// The member's address, `host:port`. Empty only in groups created before addresses were
    /// stored.
    pub address: String,
    /// Creation stamp of its data directory; 0 until it has joined or first made contact.
    pub stamp: u64,
}

/// A completed membership request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CompletedChange {
    /// The call's request id.
    pub request_id: String,
    /// The affected members, in request order.
    pub members: Vec<u64>,
}

/// See the module's documentation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberTable {
    /// The next id; 0 on a member that does not know its group yet.
    pub next: u64,
    /// Voters and learners by id.
    pub known: BTreeMap<u64, MemberRecord>,
    /// The most recent completed requests, oldest first.
    pub settled: VecDeque<CompletedChange>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct RecordWire {
    #[prost(string, tag = "1")]
    address: String,
    #[prost(uint64, tag = "2")]
    stamp: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct SettledWire {
    #[prost(string, tag = "1")]
    request_id: String,
    #[prost(uint64, repeated, tag = "2")]
    members: Vec<u64>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct MembersWire {
    #[prost(uint64, tag = "1")]
    next: u64,
    #[prost(btree_map = "uint64, message", tag = "2")]
    known: BTreeMap<u64, RecordWire>,
    #[prost(message, repeated, tag = "3")]
    settled: Vec<SettledWire>,
}

impl MemberTable {
    /// The initial members of a group.
    #[must_use]
    pub fn founders(addresses: &BTreeMap<u64, String>) -> Self {
        let records = addresses.iter().map(|(id, address)| {
            let record = MemberRecord {
                address: address.clone(),
                stamp: 0,
            };
            (*id, record)
        });
        MemberTable {
            next: addresses.keys().next_back().map_or(0, |last| last + 1),
            known: records.collect(),
            settled: VecDeque::new(),
        }
    }

    /// Builds a table from the voters of a configuration without member records: one that was
    /// restored, or written before addresses were stored. Their addresses are unknown.
    #[must_use]
    pub fn from_voters(voters: impl IntoIterator<Item = u64>) -> Self {
        let nowhere = |id| (id, String::new());
        MemberTable::founders(&voters.into_iter().map(nowhere).collect())
    }

    /// Fills in unknown addresses from a list. Returns whether anything changed.
    pub fn fill_addresses(&mut self, addresses: &BTreeMap<u64, String>) -> bool {
        let mut placed = false;
        for (id, record) in &mut self.known {
            if let Some(address) = addresses.get(id)
                && record.address.is_empty()
            {
                record.address.clone_from(address);
                placed = true;
            }
        }
        placed
    }

    /// The membership with one survivor; all other ids are retired.
    #[must_use]
    pub fn survivor(&self, member: u64) -> Self {
        let record = self.known.get(&member).cloned().unwrap_or_default();
        MemberTable {
            next: self.next.max(member + 1),
            known: BTreeMap::from([(member, record)]),
            settled: VecDeque::new(),
        }
    }

    /// Whether this id was used and its member is gone.
    #[must_use]
    pub fn retired(&self, member: u64) -> bool {
        member < self.next && !self.known.contains_key(&member)
    }

    /// The member with this address.
    #[must_use]
    pub fn at(&self, address: &str) -> Option<u64> {
        let entry = self.known.iter().find(|(_, r)| r.address == address);
        entry.map(|(id, _)| *id)
    }

    /// The result of an already completed request.
    #[must_use]
    pub fn completed_request(&self, request_id: &str) -> Option<&CompletedChange> {
        self.settled
            .iter()
            .rev()
            .find(|settled| settled.request_id == request_id)
    }

    /// Addresses by id.
    #[must_use]
    pub fn addresses(&self) -> BTreeMap<u64, String> {
        let records = self.known.iter().filter(|(_, r)| !r.address.is_empty());
        records.map(|(id, r)| (*id, r.address.clone())).collect()
    }

    /// Adds a member. The id must be new.
    pub fn add(&mut self, member: u64, address: String) {
        assert!(member >= self.next, "member ID {member} was used before");
        self.next = member + 1;
        self.known
            .insert(member, MemberRecord { address, stamp: 0 });
    }

    /// Permanently removes members that are in no part of the configuration. Outgoing voters of a
    /// joint configuration stay, because their votes still count.
    pub fn keep(&mut self, conf: &ConfState) {
        self.known.retain(|member, _| {
            conf.voters.contains(member)
                || conf.learners.contains(member)
                || conf.voters_outgoing.contains(member)
                || conf.learners_next.contains(member)
        });
    }

    /// Records a request's result.
    pub fn record_completed(&mut self, request_id: String, members: Vec<u64>) {
        if request_id.is_empty() {
            return;
        }
        self.settled.push_back(CompletedChange {
            request_id,
            members,
        });
        while self.settled.len() > MAX_SETTLED {
            self.settled.pop_front();
        }
    }

    /// Encodes the table for the log's metadata and for snapshot headers.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let records = self.known.iter().map(|(id, record)| {
            let wire = RecordWire {
                address: record.address.clone(),
                stamp: record.stamp,
            };
            (*id, wire)
        });
        let settled = self.settled.iter().map(|settled| SettledWire {
            request_id: settled.request_id.clone(),
            members: settled.members.clone(),
        });
        MembersWire {
            next: self.next,
            known: records.collect(),
            settled: settled.collect(),
        }
        .encode_to_vec()
    }

    /// Reads what [`MemberTable::encode`] wrote.
    ///
    /// # Errors
    /// A description of why the bytes are invalid.
    pub fn decode(bytes: &[u8]) -> Result<Self, String> {
        let wire = MembersWire::decode(bytes)
            .map_err(|error| format!("its list of members cannot be read ({error})"))?;
        let records = wire.known.into_iter().map(|(id, record)| {
            let record = MemberRecord {
                address: record.address,
                stamp: record.stamp,
            };
            (id, record)
        });
        let settled = wire.settled.into_iter().map(|settled| CompletedChange {
            request_id: settled.request_id,
            members: settled.members,
        });
        Ok(MemberTable {
            next: wire.next,
            known: records.collect(),
            settled: settled.collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_is_retired_for_good_and_survives_encoding() {
        let founders = BTreeMap::from([(1, "a:1".to_owned()), (3, "c:1".to_owned())]);
        let mut members = MemberTable::founders(&founders);
        assert_eq!((members.next, members.retired(2)), (4, true));
        members.add(4, "d:1".to_owned());
        let mut conf = ConfState {
            voters: vec![1, 4],
            voters_outgoing: vec![1, 3],
            ..ConfState::default()
        };
        members.keep(&conf);
        assert!(
            !members.retired(3),
            "its vote counts until the change is over"
        );
        conf.voters_outgoing.clear();
        members.keep(&conf);
        members.record_completed("call".to_owned(), vec![4]);
        let read = MemberTable::decode(&members.encode()).unwrap();
        assert_eq!(read, members);
        assert!(read.retired(3) && !read.retired(4) && !read.retired(5));
        assert_eq!(read.at("d:1"), Some(4));
        assert_eq!(read.completed_request("call").unwrap().members, [4]);
    }

    #[test]
    fn a_survivor_keeps_its_address_and_retires_everybody_else() {
        let addresses = [(1, "a:1"), (2, "b:1"), (3, "c:1")].map(|(id, at)| (id, at.to_owned()));
        let members = MemberTable::founders(&BTreeMap::from(addresses)).survivor(2);
        assert_eq!((members.next, members.at("b:1")), (4, Some(2)));
        assert!(members.retired(1) && members.retired(3) && !members.retired(2));
        // Where nothing was known of members at all.
        assert_eq!(MemberTable::default().survivor(2).next, 3);
    }

    #[test]
    fn voters_without_addresses_get_them_from_the_list_and_keep_those_they_have() {
        let list = [(1, "a:1"), (2, "b:1"), (9, "z:1")].map(|(id, at)| (id, at.to_owned()));
        let mut members = MemberTable::from_voters([1, 2]);
        assert!(members.fill_addresses(&BTreeMap::from(list)));
        assert_eq!((members.next, members.at("a:1")), (3, Some(1)));
        assert_eq!(
            members.at("z:1"),
            None,
            "it has no part in the configuration"
        );
        assert!(!members.fill_addresses(&BTreeMap::from([(1, "other:1".to_owned())])));
        assert_eq!(members.at("a:1"), Some(1));
    }

    #[test]
    #[should_panic(expected = "member ID 1 was used before")]
    fn an_id_cannot_be_used_twice() {
        let mut members = MemberTable::founders(&BTreeMap::from([(1, String::new())]));
        members.add(1, String::new());
    }

    #[test]
    fn only_the_newest_answers_are_remembered() {
        let mut members = MemberTable::default();
        for number in 0..MAX_SETTLED + 1 {
            members.record_completed(format!("call-{number}"), Vec::new());
        }
        assert!(members.completed_request("call-0").is_none());
        assert!(members.completed_request("call-1").is_some());
        assert_eq!(members.settled.len(), MAX_SETTLED);
    }
}
