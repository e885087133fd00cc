//! Keeps the numbers of versions, settings, secrets and resources above those that a restore has lost.
//!
//! Nothing that survives knows all of those: the store may be restored too, an instance may be
//! unreachable, and another backup may have been restored before. But no counter advances faster than
//! the clock, so all of them continue from the restore's epoch, which counts seconds.

use crate::state::Ledger;

impl Ledger {
    /// The number that follows `last` in any counter that users or instances see.
    pub(crate) fn next_number(&self, last: u64) -> u64 {
        last.max(self.farm().number_floor) + 1
    }

    pub(super) fn skip_lost_numbers(&mut self, epoch: u64) {
        self.farm_mut().number_floor = epoch;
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
