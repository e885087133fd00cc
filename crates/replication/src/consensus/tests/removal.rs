//! A leader that finds its own removal in the log.

use protobuf::Message as _;
use raft::eraftpb::{
    ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, ConfState, Entry,
    EntryType, HardState, Message, MessageType, Snapshot,
};
use raft::{ReadState, StateRole};

use crate::consensus::core::{
    CommittedEntry, CoreError, CoreHost, InstalledSnapshot, ProposalRefusal, RaftCore,
};
use crate::consensus::options::RaftOptions;
use crate::store::identity::MemberIdentity;
use crate::store::log::memory::{MemoryDisk, MemoryLog};
use crate::store::log::{LogMeta, LogPosition, LogStore as _, LogWrite};
use crate::store::members::MemberTable;

const US: u64 = 2;

/// Takes everything and tells nobody.
struct Quiet;

impl CoreHost for Quiet {
    type Error = CoreError;

    fn send(&mut self, _: Vec<Message>) {}

    fn install(&mut self, _: &Snapshot) -> Result<InstalledSnapshot, CoreError> {
        unreachable!("nobody sends a snapshot")
    }

    fn apply(&mut self, _: Vec<CommittedEntry>) -> Result<(), CoreError> {
        Ok(())
    }

    fn reads(&mut self, _: Vec<ReadState>) {}

    fn settled(&mut self, _: LogPosition, _: Result<(), String>) {}
}

/// The last leader wrote that we shall go, and nobody knows yet whether that is committed.
fn log() -> MemoryLog {
    let removal = ConfChangeV2 {
        transition: ConfChangeTransition::Implicit,
        changes: vec![ConfChangeSingle {
            node_id: US,
            change_type: ConfChangeType::RemoveNode,
            ..ConfChangeSingle::default()
        }]
        .into(),
        ..ConfChangeV2::default()
    };
    let entry = Entry {
        index: 1,
        term: 1,
        entry_type: EntryType::EntryConfChangeV2,
        data: removal.write_to_bytes().unwrap().into(),
        ..Entry::default()
    };
    let meta = LogMeta {
        identity: MemberIdentity {
            cluster: "test".to_owned(),
            member: US,
            stamp: 7,
        },
        known_stamps: Default::default(),
        conf_state: ConfState {
            voters: vec![1, US, 3],
            ..ConfState::default()
        },
        members: MemberTable::default(),
        conf_index: 0,
        truncated: LogPosition::default(),
        state_dir: "state-1".to_owned(),
    };
    let mut log = MemoryLog::open(&MemoryDisk::default());
    log.write(LogWrite {
        entries: vec![entry],
        hard_state: Some(HardState {
            term: 1,
            ..HardState::default()
        }),
        meta: Some(meta),
        sync: true,
        ..LogWrite::default()
    })
    .unwrap();
    log
}

fn hears(
    core: &mut RaftCore<MemoryLog>,
    from: u64,
    msg_type: MessageType,
    index: u64,
    commit: u64,
) {
    core.receive(Message {
        from,
        to: US,
        term: 2,
        msg_type,
        index,
        commit,
        ..Message::default()
    })
    .unwrap();
    while core.turn(&mut Quiet).unwrap() {}
}

#[test]
fn a_removed_leader_refuses_proposals_and_steps_down_after_informing_the_others() {
    let options = RaftOptions::default();
    let mut core = RaftCore::new(US, &options, log(), None, 0, Default::default()).unwrap();
    core.campaign();
    while core.turn(&mut Quiet).unwrap() {}
    hears(&mut core, 1, MessageType::MsgRequestPreVoteResponse, 0, 0);
    hears(&mut core, 1, MessageType::MsgRequestVoteResponse, 0, 0);
    assert_eq!(core.role(), StateRole::Leader);
    // The removal and the first entry of our term.
    hears(&mut core, 1, MessageType::MsgAppendResponse, 2, 0);
    assert!(core.joint());
    let refused = core.propose(b"more".to_vec());
    assert!(matches!(
        refused,
        Err(ProposalRefusal::NotLeader { leader: None })
    ));
    for from in [1, 3] {
        hears(&mut core, from, MessageType::MsgAppendResponse, 3, 2);
    }
    assert!(!core.joint());
    assert_eq!(core.role(), StateRole::Leader, "nobody else knows it yet");
    for from in [1, 3] {
        hears(&mut core, from, MessageType::MsgAppendResponse, 3, 3);
    }
    for _ in 0..options.heartbeat_ticks {
        core.tick();
        while core.turn(&mut Quiet).unwrap() {}
    }
    assert_eq!(core.role(), StateRole::Follower);
}
