//! The commands that check a host or need a member's code.

pub mod doctor;
pub mod operator;
pub mod ship;
