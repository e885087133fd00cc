//! A member as a process: its start, its routes and its certificates.

mod certificate_upkeep;
pub mod certificates;
mod join;
pub(super) mod routes;
pub(super) mod run;
