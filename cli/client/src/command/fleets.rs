//! The commands that show and operate fleets.

pub(super) mod evidence;
pub mod fleet;
pub mod promote;
