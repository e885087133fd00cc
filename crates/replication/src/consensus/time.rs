//! The leader's clock for stamping entries and making decisions: the ledger's latest time plus the
//! time elapsed locally since then.

use std::time::Duration;

use oast_types::time::Timestamp;

/// The wall clock at the start of the term, advanced by this member's monotonic clock, so that
/// clock jumps during a term move no deadline. It is never earlier than the ledger's time.
///
/// The ledger may be ahead, if this member applies entries from an earlier leader with a fast clock
/// after its own term started. Time then continues from there. Waiting for the clock to catch up
/// would stall every soak and backoff.
#[derive(Debug, Default)]
pub struct LedgerTime {
    base: Option<TimeBase>,
}

#[derive(Clone, Copy, Debug)]
struct TimeBase {
    term: u64,
    at: Timestamp,
    monotonic: Duration,
}

impl LedgerTime {
    /// Returns the current time in this term, based on this member's clocks and the latest time
    /// that it has applied.
    pub fn read(
        &mut self,
        term: u64,
        now: Duration,
        wall: Timestamp,
        applied: Timestamp,
    ) -> Timestamp {
        let first = wall.max(applied);
        let passed = self.base.filter(|base| base.term == term);
        let time = passed.map_or(first, |base| base.at + now.saturating_sub(base.monotonic));
        if passed.is_none() || time < applied {
            let at = time.max(applied);
            self.base = Some(TimeBase {
                term,
                at,
                monotonic: now,
            });
            return at;
        }
        time
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn at(ms: u64) -> Timestamp {
        Timestamp::from_millis(ms)
    }

    #[test]
    fn a_wall_clock_jump_moves_no_deadline() {
        let mut clock = LedgerTime::default();
        assert_eq!(clock.read(4, SECOND, at(5_000), at(9_000)), at(9_000));
        // The calendar is set back by an hour and forward by a day.
        assert_eq!(clock.read(4, 2 * SECOND, at(0), at(9_500)), at(10_000));
        assert_eq!(
            clock.read(4, 3 * SECOND, at(86_400_000), at(9_500)),
            at(11_000)
        );
        // The replica stamped a little later than we looked.
        assert_eq!(clock.read(4, 3 * SECOND, at(0), at(11_020)), at(11_020));
        // Another term begins with the calendar again.
        assert_eq!(
            clock.read(5, 3 * SECOND, at(20_000), at(11_020)),
            at(20_000)
        );
    }

    #[test]
    fn time_continues_from_entries_of_a_leader_whose_clock_was_ahead() {
        let mut clock = LedgerTime::default();
        assert_eq!(clock.read(4, SECOND, at(5_000), at(4_000)), at(5_000));
        // Entries of the term before are applied now; their leader was four minutes ahead.
        assert_eq!(clock.read(4, SECOND, at(5_000), at(245_000)), at(245_000));
        assert_eq!(
            clock.read(4, 3 * SECOND, at(7_000), at(245_000)),
            at(247_000)
        );
    }
}
