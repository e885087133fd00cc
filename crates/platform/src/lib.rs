//! What differs between operating systems and distributions.

pub mod packages;
pub mod sparse;
