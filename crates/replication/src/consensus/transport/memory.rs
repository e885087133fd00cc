//! An in-process network with seeded message loss and reordering.

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use raft::eraftpb::Message;

use super::{PeerTransport, SnapshotFetchError};
use crate::consensus::core::mix_bits;
use crate::consensus::handle::{ReceiveError, ReplicaHandle};
use crate::consensus::machine::StateMachine;
use crate::consensus::replica::GossipMessage;
use crate::consensus::roster::PeerHeader;
use crate::store::snapshot::SnapshotOffer;

/// Fault rates of the network.
#[derive(Clone, Copy, Debug, Default)]
pub struct NetworkFaults {
    /// Batches lost, per 1,000.
    pub lost_per_mille: u64,
    /// Batches delayed until the next one to the same member, per 1,000.
    pub late_per_mille: u64,
}

struct NetworkState<M: StateMachine> {
    members: BTreeMap<u64, ReplicaHandle<M>>,
    cut: BTreeSet<(u64, u64)>,
    late: BTreeMap<u64, Vec<(PeerHeader, Vec<Message>)>>,
    network_faults: NetworkFaults,
    random: u64,
    /// Bytes after which every file transfer is interrupted.
    cut_after: Option<usize>,
}

/// The network; members join with [`MemoryNetwork::join`].
pub struct MemoryNetwork<M: StateMachine> {
    state: Mutex<NetworkState<M>>,
}

impl<M: StateMachine> std::fmt::Debug for MemoryNetwork<M> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("MemoryNetwork")
    }
}

impl<M: StateMachine> MemoryNetwork<M> {
    /// Creates a network without faults.
    #[must_use]
    pub fn new(seed: u64) -> Arc<Self> {
        Arc::new(MemoryNetwork {
            state: Mutex::new(NetworkState {
                members: BTreeMap::new(),
                cut: BTreeSet::new(),
                late: BTreeMap::new(),
                network_faults: NetworkFaults::default(),
                random: seed,
                cut_after: None,
            }),
        })
    }

    fn state(&self) -> MutexGuard<'_, NetworkState<M>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Connects a member, replacing any earlier instance of it.
    pub fn join(&self, handle: ReplicaHandle<M>) {
        self.state().members.insert(handle.member(), handle);
    }

    /// Disconnects a member that is gone.
    pub fn leave(&self, member: u64) {
        self.state().members.remove(&member);
    }

    /// Sets the fault rates.
    pub fn set_faults(&self, network_faults: NetworkFaults) {
        self.state().network_faults = network_faults;
    }

    /// Sets or clears the byte count after which file transfers are interrupted.
    pub fn cut_files_after(&self, bytes: Option<usize>) {
        self.state().cut_after = bytes;
    }

    /// Cuts or restores both directions between two members.
    pub fn cut(&self, a: u64, b: u64, cut: bool) {
        let mut state = self.state();
        for pair in [(a, b), (b, a)] {
            if cut {
                state.cut.insert(pair);
            } else {
                state.cut.remove(&pair);
            }
        }
    }

    /// Notifies the sender of a rejection, as a closed connection would.
    fn refuse(&self, letter: &PeerHeader, refused: &ReceiveError) {
        tracing::warn!(%refused, "A batch was refused.");
        let sender = self.state().members.get(&letter.from).cloned();
        if let (Some(sender), ReceiveError::Stranger(stranger)) = (sender, refused) {
            sender.handle_rejection(letter.to, stranger.code());
        }
    }

    fn peer(&self, letter: &PeerHeader) -> Result<ReplicaHandle<M>, SnapshotFetchError> {
        let state = self.state();
        let cut = state.cut.contains(&(letter.from, letter.to));
        state
            .members
            .get(&letter.to)
            .filter(|_| !cut)
            .cloned()
            .ok_or_else(|| SnapshotFetchError::Interrupted {
                member: letter.to,
                problem: "unreachable".to_owned(),
            })
    }
}

impl<M: StateMachine> PeerTransport for MemoryNetwork<M> {
    fn send(&self, letter: PeerHeader, messages: Vec<Message>) {
        let mut state = self.state();
        state.random = mix_bits(state.random);
        let dice = state.random % 1000;
        let cut = state.cut.contains(&(letter.from, letter.to));
        let NetworkFaults {
            lost_per_mille,
            late_per_mille,
        } = state.network_faults;
        if cut || dice < lost_per_mille {
            return;
        }
        let to = letter.to;
        if dice < lost_per_mille + late_per_mille {
            state.late.entry(to).or_default().push((letter, messages));
            return;
        }
        let Some(member) = state.members.get(&to).cloned() else {
            return;
        };
        let late = state.late.remove(&to).unwrap_or_default();
        drop(state);
        for (letter, messages) in std::iter::once((letter, messages)).chain(late) {
            if let Err(refused) = member.receive(&letter, messages) {
                self.refuse(&letter, &refused);
            }
        }
    }

    fn note(&self, letter: PeerHeader, note: GossipMessage) {
        if let Ok(member) = self.peer(&letter)
            && let Err(stranger) = member.receive_gossip(&letter, note)
        {
            self.refuse(&letter, &ReceiveError::Stranger(stranger));
        }
    }

    fn members(&self, _addresses: &BTreeMap<u64, String>) {
        // Members are addressed by id here.
    }

    fn fetch_snapshot(
        &self,
        letter: PeerHeader,
        offer: &SnapshotOffer,
        mut offset: u64,
        sink: &mut dyn FnMut(&[u8]) -> std::io::Result<()>,
    ) -> Result<(), SnapshotFetchError> {
        let member = letter.to;
        let interrupted = |problem: String| SnapshotFetchError::Interrupted { member, problem };
        loop {
            let piece = self
                .peer(&letter)?
                .snapshot_piece(&letter, offer, offset)
                .map_err(|error| interrupted(error.to_string()))?;
            if piece.is_empty() {
                return Ok(());
            }
            let cut_after = self.state().cut_after;
            let piece = match cut_after {
                Some(bytes) if bytes < piece.len() => &piece[..bytes],
                _ => &piece[..],
            };
            offset += piece.len() as u64;
            sink(piece).map_err(|error| interrupted(error.to_string()))?;
            if cut_after.is_some() {
                return Err(interrupted("the transfer was interrupted".to_owned()));
            }
        }
    }

    fn fetch_history(
        &self,
        letter: PeerHeader,
        first: u64,
        max_bytes: usize,
    ) -> Result<Vec<Vec<u8>>, SnapshotFetchError> {
        self.peer(&letter)?
            .history_piece(&letter, first, max_bytes)
            .map_err(|error| SnapshotFetchError::Interrupted {
                member: letter.to,
                problem: error.to_string(),
            })
    }
}
