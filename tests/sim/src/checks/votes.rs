//! A member votes only once per term, even if it loses state (Raft §5.2). Two leaders in one term
//! require a double vote, and this detects the second vote even if it elects no leader.

use std::collections::BTreeMap;

use super::Wrong;

/// Each member's vote in each term.
#[derive(Debug, Default)]
pub struct Votes(BTreeMap<(u64, u64), u64>);

impl Votes {
    /// A member's vote has reached a candidate.
    pub fn on_vote(&mut self, member: u64, term: u64, candidate: u64) -> Wrong {
        let first = *self.0.entry((member, term)).or_insert(candidate);
        (first != candidate).then(|| {
            format!("member {member} voted for {first} and for {candidate} in term {term}")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_vote_may_be_repeated_but_not_changed_within_a_term() {
        let mut votes = Votes::default();
        assert_eq!(votes.on_vote(1, 2, 3), None);
        assert_eq!(votes.on_vote(1, 2, 3), None);
        assert_eq!(votes.on_vote(1, 3, 2), None);
        assert!(votes.on_vote(1, 2, 2).is_some());
    }
}
