//! What differs between operating systems and distributions.

pub mod files;
pub mod packages;
pub mod paths;
pub mod sparse;
