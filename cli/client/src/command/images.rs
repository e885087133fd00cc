//! The commands that list, inspect, compare and export images.

pub mod compare;
pub mod image;
