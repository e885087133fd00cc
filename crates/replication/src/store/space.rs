//! The three levels of free space on a data directory's file system.
//!
//! ```text
//!            free < reserve                      free < reserve / 4
//!   Room ------------------------> Low ------------------------> Full
//!    ^   free >= reserve * 5/4      |  ^   free >= reserve / 2     |
//!    '------------------------------'  '---------------------------'
//! ```
//!
//! `operations::space` measures the disk, and each writer decides how to react.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

/// Fraction of the reserve below which all writes stop.
const CRITICAL_SHARE: u64 = 4;

/// The level of free disk space.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum SpaceLevel {
    /// Enough space.
    #[default]
    Room = 0,
    /// Less than the reserve: proposals are rejected.
    Low = 1,
    /// Almost full: log entries are rejected too.
    Full = 2,
}

impl SpaceLevel {
    /// Returns the next level, given `free` bytes. The thresholds have hysteresis, so that the
    /// level does not flap when the disk is near one.
    pub fn after(self, free: u64, reserve: u64) -> SpaceLevel {
        let critical = critical_free_bytes(reserve);
        let low = match self {
            SpaceLevel::Room => reserve,
            SpaceLevel::Low | SpaceLevel::Full => reserve + reserve / 4,
        };
        let full = match self {
            SpaceLevel::Room | SpaceLevel::Low => critical,
            SpaceLevel::Full => critical * 2,
        };
        if free < full {
            SpaceLevel::Full
        } else if free < low {
            SpaceLevel::Low
        } else {
            SpaceLevel::Room
        }
    }
}

/// Below this many free bytes nothing is written.
pub fn critical_free_bytes(reserve: u64) -> u64 {
    reserve / CRITICAL_SHARE
}

/// Shares the free space level with the rest of the member. Clones refer to the same gauge.
#[derive(Clone, Debug, Default)]
pub struct SpaceGauge(Arc<AtomicU8>);

impl SpaceGauge {
    /// The free space level at the last check.
    #[must_use]
    pub fn space(&self) -> SpaceLevel {
        match self.0.load(Ordering::Relaxed) {
            0 => SpaceLevel::Room,
            1 => SpaceLevel::Low,
            _ => SpaceLevel::Full,
        }
    }

    pub fn set(&self, space: SpaceLevel) {
        self.0.store(space as u8, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_space_level_improves_only_with_a_margin() {
        let reserve = 400;
        let walk = [
            (1_000, SpaceLevel::Room),
            (400, SpaceLevel::Room),
            (399, SpaceLevel::Low),
            (499, SpaceLevel::Low),
            (500, SpaceLevel::Room),
            (100, SpaceLevel::Low),
            (99, SpaceLevel::Full),
            (199, SpaceLevel::Full),
            (200, SpaceLevel::Low),
            (0, SpaceLevel::Full),
            (10_000, SpaceLevel::Room),
        ];
        let mut space = SpaceLevel::Room;
        for (free, expected) in walk {
            space = space.after(free, reserve);
            assert_eq!(space, expected, "after {free}");
        }
    }
}
