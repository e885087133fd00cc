//! Keeps the numbers of versions, settings, secrets and resources above those that a restore has lost.
//!
//! Nothing that survives knows all of those: the store may be restored too, and an instance may be
//! unreachable. But no counter advances faster than the clock, so it is enough to skip one number for
//! each lost second.

use std::time::Duration;

use crate::state::Ledger;

/// Both ends of the lost time are rounded to seconds.
const ROUNDING: u64 = 2;

impl Ledger {
    /// The number that follows `last` in any counter that users or instances see.
    pub(crate) fn next_number(&self, last: u64) -> u64 {
        last.max(self.farm().number_floor) + 1
    }

    pub(super) fn skip_lost_numbers(&mut self, lost: Duration) {
        let floor = self.highest_number() + lost.as_secs() + ROUNDING;
        self.farm_mut().number_floor = floor;
        // A client that has read a lost revision must not find it again.
        self.teams
            .update_where(|_| true, |team| team.revision = floor);
        self.repositories
            .update_where(|_| true, |record| record.revision = floor);
        self.fleets
            .update_where(|_| true, |fleet| fleet.revision = floor);
    }

    fn highest_number(&self) -> u64 {
        let images = self.images.iter().map(|(_, image)| u64::from(image.newest));
        let teams = self.teams.iter().map(|(_, team)| team.revision);
        let repositories = self.repositories.iter().map(|(_, record)| record.revision);
        let secrets = self.secrets.iter().map(|(_, secret)| secret.version);
        let deleted = self
            .deleted_secrets
            .iter()
            .map(|(_, secret)| secret.version());
        let fleets = self.fleets.iter().flat_map(|(_, fleet)| {
            let secrets = fleet.releases.secrets.values();
            let secrets = secrets.map(|secret| secret.record.version);
            secrets.chain([fleet.revision, fleet.releases.last.0])
        });
        let all = images.chain(teams).chain(repositories).chain(secrets);
        all.chain(deleted)
            .chain(fleets)
            .fold(self.farm().number_floor, u64::max)
    }
}
