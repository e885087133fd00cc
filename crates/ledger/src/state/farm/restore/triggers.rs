//! Skips the schedules and base triggers that the lost farm has probably fired. Their runs would build
//! a branch's head, which that farm may have rolled back.

use oast_model::ids::RunId;
use oast_model::names::{ChannelName, ImageName};
use oast_model::time::Timestamp;

use crate::state::{BaseState, Ledger};

impl Ledger {
    /// Counts everything that has become due as done.
    pub(super) fn skip_missed_triggers(&mut self, now: Timestamp) {
        self.crons
            .update_where(|state| state.fired < now, |state| state.fired = now);
        self.skip_changed_inputs(|_| true);
    }

    /// Keeps a channel's move from starting runs, if its run repeats one of the lost farm.
    pub(crate) fn skip_repeated_triggers(
        &mut self,
        run: RunId,
        image: &ImageName,
        channel: &ChannelName,
    ) {
        if self
            .runs
            .get(&run)
            .is_some_and(|run| self.is_rediscovered(run))
        {
            // Another team names a shared image with its owner.
            self.skip_changed_inputs(|base| {
                base.image.bare() == image.bare() && base.channel == *channel
            });
        }
    }

    fn skip_changed_inputs(&mut self, is_meant: impl Fn(&BaseState) -> bool) {
        let due = self
            .crons
            .iter()
            .filter(|(_, state)| self.changed_input(state).is_some());
        let due: Vec<_> = due
            .map(|(key, state)| (key.clone(), state.clone()))
            .collect();
        for (key, mut state) in due {
            let inputs = state.base.iter_mut().chain(&mut state.copies);
            for base in inputs.filter(|base| is_meant(base)) {
                base.baked = self.input_channel(&state.submit.team, &base.image, &base.channel);
            }
            self.crons.insert(key, state);
        }
    }
}
