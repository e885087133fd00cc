//! The history of each fleet's figures: one record per minute, in the store and outside Raft.
//!
//! ```text
//! the watcher's running sums -> meter (the leader, every 5 s) -> minutes -> store -> summary
//! ```
//!
//! The leader's clock dates the minutes. A change of leader loses the minute that was open.

pub(crate) mod meter;
pub(crate) mod summary;

use oast_model::time::Timestamp;

const MINUTE_MS: u64 = 60_000;
const MINUTES_PER_DAY: u64 = 24 * 60;
/// The length of the history.
pub(crate) const KEPT_HOURS: u32 = 7 * 24;

/// The oldest day, counted from 1970, that the history still needs.
pub(crate) fn first_kept_day(now: Timestamp) -> u64 {
    (now.as_millis() / MINUTE_MS).saturating_sub(u64::from(KEPT_HOURS) * 60) / MINUTES_PER_DAY
}
