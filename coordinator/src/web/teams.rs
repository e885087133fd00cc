//! The pages of teams, and the sign-in and session of a visitor.

pub(super) mod provider;
pub(super) mod session;
pub(super) mod team;
pub(super) mod team_usage;
pub(super) mod visitor;
