//! Statistics that are derived from finished runs and rollouts. Nothing here is stored.
//!
//! [`RunTiming`] splits a run's time into stages, [`find_slowdowns`] finds what has become slower, and
//! [`DeliveryFigures`] measures how often and how safely a fleet changes.

mod delivery;
mod slowdown;
mod timing;

pub use delivery::{DeliveryFigures, FinishedRollout};
pub use slowdown::{BuildSlowdown, find_slowdowns};
pub use timing::{RunTiming, StepTiming, StepTrend, step_trends, with_newest_titles};

/// The middle value, or the lower of the two middle values. `None` for an empty list.
fn median_of<T: Copy + Ord>(values: impl IntoIterator<Item = T>) -> Option<T> {
    let mut sorted: Vec<T> = values.into_iter().collect();
    sorted.sort_unstable();
    sorted.get(sorted.len().checked_sub(1)? / 2).copied()
}
