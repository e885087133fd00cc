//! The pages of fleets and their instances, and the board.

pub(super) mod attention;
pub(super) mod board;
pub(super) mod commands;
pub(super) mod diagnosis;
mod events;
mod figures;
pub(super) mod fleet;
mod grid;
pub(super) mod instance;
pub(super) mod log_links;
pub(super) mod logs;
mod scaling;
