//! Gossip between members outside Raft: clock readings and state digests.
//!
//! Clocks are compared with a two-message exchange, as in NTP. A member whose clock is too far from
//! the voters' median is *barred*: it does not campaign, and transfers leadership if it has it.
//! With two clocks it is impossible to tell which is wrong, so an even count is resolved in favour
//! of the member that checks.
//!
//! Members compute a digest after every entry whose index is a multiple of `digest_entries`. The
//! leader collects them and, when a quorum agrees, appends that digest to the log. Any member with
//! a different digest, including the leader, halts when it applies that entry.

use std::collections::BTreeMap;

use super::{ClockReading, GossipMessage, RaftReplica, ReplicaError, ReplicaOutput};
use crate::consensus::change::{self, Wire};
use crate::consensus::counters::add_to_counter;
use crate::consensus::machine::StateMachine;
use crate::store::log::LogStore;
use crate::store::state::StateRoot;

use oast_proto::peer::v1 as wire;

/// Ticks between gossip messages to the same member.
pub(super) const NOTE_TICKS: u64 = 20;
/// Ticks after which a clock measurement is stale.
const CLOCK_FRESH_TICKS: u64 = 10 * NOTE_TICKS;
/// A slower exchange is not a valid measurement: a clock was adjusted meanwhile, or the network
/// delayed the message. An offset is uncertain by half its round trip, which must not exceed the
/// permitted skew.
const MAX_ROUND_TRIP_MS: i64 = 1_000;
/// Digests retained for comparison.
const MAX_DIGESTS: usize = 8;

/// A digest of the state.
pub(super) type DigestBytes = [u8; 32];

/// Other members' clocks.
#[derive(Debug, Default)]
pub(super) struct PeerClocks {
    /// The peer's wall clock in its last gossip message, and ours on receipt.
    heard: BTreeMap<u64, (u64, u64)>,
    /// Theirs minus ours, and the tick at which that was measured.
    offsets: BTreeMap<u64, (i64, u64)>,
}

fn signed_millis(ms: u64) -> i64 {
    i64::try_from(ms).unwrap_or(i64::MAX)
}

impl PeerClocks {
    fn record_gossip(&mut self, from: u64, note: &GossipMessage, now_ms: u64, tick: u64) {
        self.heard.insert(from, (note.wall_ms, now_ms));
        if note.echo_ms == 0 {
            return;
        }
        let [request_sent_ms, request_received_ms, reply_sent_ms, now] =
            [note.echo_ms, note.echo_received_ms, note.wall_ms, now_ms].map(signed_millis);
        let round_trip = (now - request_sent_ms) - (reply_sent_ms - request_received_ms);
        if (0..=MAX_ROUND_TRIP_MS).contains(&round_trip) {
            let offset = ((request_received_ms - request_sent_ms) + (reply_sent_ms - now)) / 2;
            self.offsets.insert(from, (offset, tick));
        }
    }

    /// Recently measured offsets of peers' clocks from ours.
    pub(super) fn fresh(&self, tick: u64) -> BTreeMap<u64, i64> {
        let fresh = self
            .offsets
            .iter()
            .filter(|(_, (_, at))| at + CLOCK_FRESH_TICKS >= tick);
        fresh
            .map(|(member, (offset, _))| (*member, *offset))
            .collect()
    }

    fn forget(&mut self, keep: impl Fn(u64) -> bool) {
        self.heard.retain(|member, _| keep(*member));
        self.offsets.retain(|member, _| keep(*member));
    }
}

/// Our clock minus the median of the voters' clocks, including ours. `None` if fewer than a
/// majority of them are known, or only ours is.
fn clock_skew(us: u64, voters: &[u64], offsets: &BTreeMap<u64, i64>) -> Option<i64> {
    if !voters.contains(&us) {
        return None;
    }
    let others = voters.iter().filter(|voter| **voter != us);
    let mut clocks: Vec<i64> = others
        .filter_map(|voter| offsets.get(voter))
        .copied()
        .collect();
    clocks.push(0);
    if clocks.len() < 2 || clocks.len() <= voters.len() / 2 {
        return None;
    }
    clocks.sort_unstable();
    let middle = clocks.len() / 2;
    let median = if clocks.len() % 2 == 1 {
        clocks[middle]
    } else {
        // On an even split, use the median closer to our own clock.
        let (low, high) = (clocks[middle - 1], clocks[middle]);
        if low.abs() <= high.abs() { low } else { high }
    };
    Some(-median)
}

/// Digests of states.
#[derive(Debug, Default)]
pub(super) struct StateDigests {
    /// Local digests, by log index.
    own: BTreeMap<u64, DigestBytes>,
    /// On the leader, the digests that peers reported.
    reports: BTreeMap<u64, BTreeMap<u64, DigestBytes>>,
    /// The last index for which a verdict was proposed or seen.
    judged: u64,
    /// The last index at which our digest matched.
    pub(super) compared: u64,
}

fn evict_oldest<T>(map: &mut BTreeMap<u64, T>) {
    while map.len() > MAX_DIGESTS {
        map.pop_first();
    }
}

/// The digest that a majority of `voters` reported, if any.
fn majority(voters: &[u64], reports: &BTreeMap<u64, DigestBytes>) -> Option<DigestBytes> {
    let mut votes: BTreeMap<DigestBytes, usize> = BTreeMap::new();
    for voter in voters {
        if let Some(digest) = reports.get(voter) {
            *votes.entry(*digest).or_default() += 1;
        }
    }
    votes
        .into_iter()
        .find(|(_, count)| *count > voters.len() / 2)
        .map(|(digest, _)| digest)
}

impl StateDigests {
    /// Records the digest after the entry at `index`.
    pub(super) fn record(&mut self, index: u64, digest: DigestBytes) {
        self.own.insert(index, digest);
        evict_oldest(&mut self.own);
    }

    /// Discards local digests after the state was replaced, because those of the old state must not
    /// be compared.
    pub(super) fn clear(&mut self) {
        self.own.clear();
    }

    /// Compares the local digest with the quorum's. A mismatch returns the local one.
    pub(super) fn compare(&mut self, index: u64, theirs: DigestBytes) -> Result<bool, DigestBytes> {
        self.judged = self.judged.max(index);
        self.reports.retain(|at, _| *at > index);
        match self.own.get(&index) {
            Some(ours) if *ours == theirs => {
                self.compared = self.compared.max(index);
                Ok(true)
            }
            Some(ours) => Err(*ours),
            None => Ok(false),
        }
    }

    fn report(&mut self, from: u64, index: u64, digest: DigestBytes) {
        if index > self.judged {
            self.reports.entry(index).or_default().insert(from, digest);
            evict_oldest(&mut self.reports);
        }
    }
}

fn short_hex(digest: &DigestBytes) -> String {
    digest[..8]
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect()
}

impl<M: StateMachine, L: LogStore, R: StateRoot> RaftReplica<M, L, R> {
    /// Supplies the current clock reading. Call it before [`RaftReplica::tick`].
    pub fn clock(&mut self, time: ClockReading) {
        self.time = time;
    }

    /// Processes a gossip message from a peer.
    pub fn receive_gossip(&mut self, from: u64, note: &GossipMessage, time: ClockReading) {
        self.time = time;
        self.heard.insert(from, self.ticks);
        self.clocks
            .record_gossip(from, note, time.wall_ms, self.ticks);
        if let Some((index, digest)) = note.digest {
            self.side.digests.report(from, index, digest);
        }
    }

    pub(super) fn tick_gossip(&mut self) {
        if !self.ticks.is_multiple_of(NOTE_TICKS) {
            return;
        }
        let us = self.side.member(&self.core);
        let members: Vec<u64> = self.core.meta().map_or_else(Vec::new, |meta| {
            meta.members.known.keys().copied().collect()
        });
        self.clocks.forget(|member| members.contains(&member));
        let newest = self.side.digests.own.last_key_value();
        let digest = newest.map(|(index, digest)| (*index, *digest));
        for to in members.into_iter().filter(|member| *member != us) {
            let (echo_ms, echo_received_ms) = self.clocks.heard.get(&to).copied().unwrap_or((0, 0));
            let note = GossipMessage {
                wall_ms: self.time.wall_ms,
                echo_ms,
                echo_received_ms,
                digest,
            };
            self.side.outputs.push(ReplicaOutput::Note { to, note });
        }
        self.check_clock_skew();
        self.propose_digest_verdict();
    }

    /// Our clock minus that of most voters.
    pub(super) fn skew(&self) -> Option<i64> {
        let voters = self.core.meta().map(|meta| &meta.conf_state.voters)?;
        let offsets = self.clocks.fresh(self.ticks);
        clock_skew(self.side.member(&self.core), voters, &offsets)
    }

    /// Members whose clocks differ from most voters' by more than the limit, with their offsets.
    pub(super) fn skewed(&self) -> BTreeMap<u64, i64> {
        let Some(ours) = self.skew() else {
            return BTreeMap::new();
        };
        let limit = signed_millis(self.options.max_skew_ms);
        let offsets = self.clocks.fresh(self.ticks);
        let theirs = offsets
            .into_iter()
            .map(|(member, offset)| (member, offset + ours));
        theirs.filter(|(_, skew)| skew.abs() > limit).collect()
    }

    fn check_clock_skew(&mut self) {
        let limit = self.options.max_skew_ms;
        let skew_ms = self.skew();
        let is_barred = skew_ms.is_some_and(|skew| skew.unsigned_abs() > limit);
        if is_barred != self.core.barred() {
            if is_barred {
                tracing::error!(
                    skew_ms,
                    limit,
                    "This member's clock is wrong; it cannot lead until the clock is corrected."
                );
            } else {
                tracing::info!(
                    skew_ms,
                    "This member's clock is correct again; it may lead."
                );
            }
            self.core.set_barred(is_barred);
        }
        if is_barred && self.core.leads() {
            // Step down, because deadlines from a skewed clock would be wrong for all members.
            // Without a successor, keep leading: a wrong clock is better than no leader.
            if let Some(heir) = self
                .change_context()
                .and_then(|change_context| change_context.successor())
            {
                tracing::warn!(
                    heir,
                    skew_ms,
                    "The clock is wrong; transferring leadership."
                );
                self.core.transfer(heir);
            }
        }
    }

    /// On the leader, appends the quorum's digest to the log.
    fn propose_digest_verdict(&mut self) {
        if !self.core.leads_with_full_state() {
            return;
        }
        let us = self.side.member(&self.core);
        let voters: Vec<u64> = self
            .core
            .meta()
            .map_or_else(Vec::new, |meta| meta.conf_state.voters.clone());
        let digests = &mut self.side.digests;
        for (index, digest) in &digests.own {
            if *index > digests.judged {
                digests
                    .reports
                    .entry(*index)
                    .or_default()
                    .insert(us, *digest);
            }
        }
        let mut majority_digest = None;
        for (index, reports) in digests.reports.iter().rev() {
            majority_digest = majority(&voters, reports).map(|digest| (*index, digest));
            if majority_digest.is_some() {
                break;
            }
            if voters.iter().all(|voter| reports.contains_key(voter)) && *index > digests.compared {
                add_to_counter(&self.counters.digests_undecided, 1);
                tracing::error!(
                    log_index = *index,
                    "No majority of voters agrees on the state; cannot determine which state is \
                     correct."
                );
            }
        }
        let Some((index, digest)) = majority_digest else {
            return;
        };
        if let Some(reports) = digests.reports.get(&index) {
            for (member, theirs) in reports {
                if *theirs != digest {
                    add_to_counter(&self.counters.digests_different, 1);
                    tracing::error!(
                        member,
                        log_index = index,
                        "A member's state differs from the quorum's; it must stop."
                    );
                }
            }
        }
        let verdict = Wire::Verdict(wire::DigestVerdict {
            index,
            digest: digest.to_vec().into(),
        });
        if self
            .propose_note(change::encode_group_change("", verdict))
            .is_ok()
        {
            let digests = &mut self.side.digests;
            digests.judged = index;
            digests.reports.retain(|at, _| *at > index);
        }
    }
}

/// Halts this member if its digest differs from the quorum's.
pub(super) fn check_verdict(
    digests: &mut StateDigests,
    counters: &crate::consensus::counters::RaftCounters,
    member: u64,
    verdict: &wire::DigestVerdict,
) -> Result<(), ReplicaError> {
    let Ok(theirs) = DigestBytes::try_from(verdict.digest.as_ref()) else {
        return Ok(());
    };
    match digests.compare(verdict.index, theirs) {
        Ok(true) => add_to_counter(&counters.digests_equal, 1),
        Ok(false) => {}
        Err(ours) => {
            add_to_counter(&counters.digests_different, 1);
            return Err(ReplicaError::Diverged {
                member,
                index: verdict.index,
                ours: short_hex(&ours),
                theirs: short_hex(&theirs),
            });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn offsets(values: &[(u64, i64)]) -> BTreeMap<u64, i64> {
        values.iter().copied().collect()
    }

    #[test]
    fn the_member_whose_clock_is_wrong_is_the_one_that_notices() {
        // Member 1 is 2 s ahead of the others.
        assert_eq!(
            clock_skew(1, &[1, 2, 3], &offsets(&[(2, -2_000), (3, -2_010)])),
            Some(2_000)
        );
        // Seen from member 2, only member 1 is off.
        assert_eq!(
            clock_skew(2, &[1, 2, 3], &offsets(&[(1, 2_000), (3, -10)])),
            Some(0)
        );
    }

    #[test]
    fn nobody_is_blamed_without_a_majority_of_clocks() {
        assert_eq!(clock_skew(1, &[1, 2], &offsets(&[(2, 9_000)])), Some(0));
        assert_eq!(clock_skew(1, &[1, 2, 3], &offsets(&[(2, 9_000)])), Some(0));
        assert_eq!(
            clock_skew(1, &[1, 2, 3, 4, 5], &offsets(&[(2, 9_000)])),
            None
        );
        assert_eq!(clock_skew(1, &[1], &offsets(&[])), None);
        assert_eq!(
            clock_skew(4, &[1, 2, 3], &offsets(&[(2, 9_000), (1, 9_000)])),
            None
        );
    }

    #[test]
    fn a_gossip_exchange_measures_the_clock_offset_regardless_of_latency() {
        // B is 700 ms ahead of A; each note takes 80 ms.
        let (mut a, mut b) = (PeerClocks::default(), PeerClocks::default());
        let first = GossipMessage {
            wall_ms: 10_000,
            ..GossipMessage::default()
        };
        b.record_gossip(1, &first, 10_780, 1);
        let (echo_ms, echo_received_ms) = b.heard[&1];
        let second = GossipMessage {
            wall_ms: 11_500,
            echo_ms,
            echo_received_ms,
            digest: None,
        };
        a.record_gossip(2, &second, 10_880, 5);
        assert_eq!(a.fresh(5), offsets(&[(2, 700)]));
        assert!(a.fresh(5 + CLOCK_FRESH_TICKS + 1).is_empty());
    }

    #[test]
    fn a_delayed_message_never_makes_an_equal_clock_look_wrong() {
        let limit = crate::consensus::options::RaftOptions::default().max_skew_ms;
        for delay_ms in (0..3_000).step_by(10) {
            // The request arrived at once, and the reply was read late.
            let reply = GossipMessage {
                wall_ms: 10_000,
                echo_ms: 10_000,
                echo_received_ms: 10_000,
                digest: None,
            };
            let mut clocks = PeerClocks::default();
            clocks.record_gossip(2, &reply, 10_000 + delay_ms, 1);
            let offset = clocks.fresh(1).remove(&2).unwrap_or_default();
            assert!(offset.unsigned_abs() <= limit, "{delay_ms}: {offset}");
        }
    }

    #[test]
    fn a_clock_that_is_set_during_an_exchange_measures_nothing() {
        let mut clocks = PeerClocks::default();
        let note = |echo_ms| GossipMessage {
            wall_ms: 20_000,
            echo_ms,
            echo_received_ms: 20_000,
            digest: None,
        };
        clocks.record_gossip(2, &note(10_000), 20_000, 1);
        clocks.record_gossip(2, &note(30_000), 20_000, 1);
        assert!(clocks.fresh(1).is_empty());
    }

    #[test]
    fn the_majority_digest_wins_and_a_tie_is_undecided() {
        let (a, b) = ([1; 32], [2; 32]);
        let reports = |values: &[(u64, DigestBytes)]| values.iter().copied().collect();
        assert_eq!(
            majority(&[1, 2, 3], &reports(&[(1, b), (2, a), (3, a)])),
            Some(a)
        );
        assert_eq!(majority(&[1, 2, 3], &reports(&[(1, b), (2, a)])), None);
        // A learner has no say.
        assert_eq!(
            majority(&[1, 2, 3], &reports(&[(1, b), (2, a), (9, a)])),
            None
        );
    }
}
