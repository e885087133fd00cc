//! The commands that change a scale set with a worker's identity.

pub mod adopt;
