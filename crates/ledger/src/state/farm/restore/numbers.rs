//! Keeps the numbers of versions, settings, secrets, resources and audit records above those that a
//! restore has lost.
//!
//! Nothing that survives knows all of those: the store may be restored too, an instance may be
//! unreachable, and another backup may have been restored before. But no counter advances faster than
//! the clock, so all of them continue from the restore's epoch, which counts seconds.

use crate::state::Ledger;

/// One command can write many audit records, so their numbers get this many for each second.
const AUDIT_RECORDS_PER_SECOND: u64 = 1_000;

impl Ledger {
    /// The number that follows `last` in any counter that users or instances see.
    pub(crate) fn next_number(&self, last: u64) -> u64 {
        last.max(self.farm().number_floor) + 1
    }

    /// The first number above `last` that an audit record has or will have.
    pub(crate) fn next_audit_number(&self, last: u64) -> u64 {
        let gap = self.farm().audit_gaps.range(..=last).next_back();
        gap.map_or(0, |(_, next)| *next).max(last.saturating_add(1))
    }

    /// The numbers of the audit records after `last`, without an end.
    pub fn audit_numbers_after(&self, last: u64) -> impl Iterator<Item = u64> {
        std::iter::successors(Some(last), |last| Some(self.next_audit_number(*last))).skip(1)
    }

    pub(super) fn skip_lost_numbers(&mut self, epoch: u64) {
        let farm = self.farm_mut();
        farm.number_floor = epoch;
        let last = farm.audit.map_or(0, |head| head.number);
        farm.audit_gaps
            .insert(last, epoch * AUDIT_RECORDS_PER_SECOND + 1);
        // A client that has read a lost revision must not find it again.
        let skip = |revision: &mut u64| *revision = epoch.max(*revision + 1);
        self.teams
            .update_where(|_| true, |team| skip(&mut team.revision));
        self.repositories
            .update_where(|_| true, |record| skip(&mut record.revision));
        self.fleets
            .update_where(|_| true, |fleet| skip(&mut fleet.revision));
    }
}
