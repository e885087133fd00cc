//! There is one leader per term (Raft §5.2), and no leader makes decisions after its removal from
//! the group.
//!
//! A removed member may still be elected: until it has applied the change, it votes and campaigns
//! as before, and any member that votes for it has found the change in its log. But the change then
//! precedes the first entry of its term, so it learns of its removal before it has the full state,
//! and makes no decisions.

use std::collections::BTreeMap;

use super::Wrong;

/// The leader of each term.
#[derive(Debug, Default)]
pub struct Leaders {
    terms: BTreeMap<u64, u64>,
    /// Removed members, with the latest term that had a leader at the time of removal.
    left: BTreeMap<u64, u64>,
}

impl Leaders {
    /// A member was elected in a term.
    pub fn elected(&mut self, term: u64, member: u64) -> Wrong {
        let first = *self.terms.entry(term).or_insert(member);
        (first != member).then(|| format!("members {first} and {member} both lead in term {term}"))
    }

    /// A member leads with the full state.
    pub fn leads(&mut self, term: u64, member: u64) -> Wrong {
        let then = self.left.get(&member).filter(|then| term > **then)?;
        Some(format!(
            "member {member} leads in term {term}, and was taken out of the group in term {then}"
        ))
    }

    /// Records a member's removal from the group.
    pub fn on_removed(&mut self, member: u64) -> Wrong {
        let newest = self.terms.keys().next_back().copied().unwrap_or(0);
        self.left.entry(member).or_insert(newest);
        None
    }

    /// How many terms had a leader.
    pub fn terms(&self) -> usize {
        self.terms.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_leaders_in_one_term_are_a_violation() {
        let mut leaders = Leaders::default();
        assert_eq!(leaders.elected(2, 1), None);
        assert_eq!(leaders.elected(3, 2), None);
        assert_eq!(leaders.elected(2, 1), None);
        assert!(leaders.elected(3, 1).is_some());
    }

    #[test]
    fn a_removed_member_may_be_elected_but_must_not_lead() {
        let mut leaders = Leaders::default();
        assert_eq!(leaders.elected(5, 3), None);
        assert_eq!(leaders.on_removed(3), None);
        // It led then, and goes on until it knows.
        assert_eq!(leaders.leads(5, 3), None);
        assert_eq!(leaders.elected(7, 3), None);
        assert!(leaders.leads(7, 3).is_some());
    }
}
