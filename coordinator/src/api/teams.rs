//! Teams: sign-in, members, users, usage and notifications, and renames and moves.
//!
//! A sign-in issues a token of the farm. What that token may do follows from the teams' members at each
//! call.

pub(super) mod notifications;
pub(super) mod reorganize;
pub(super) mod sign_in;
pub(super) mod team_members;
mod team_usage;
mod users;
