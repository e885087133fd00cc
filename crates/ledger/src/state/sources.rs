//! Sources: what each repository's branches, tags and pull requests point to, and the runs that this
//! starts.
//!
//! A run starts in the command that records its commit, so a push is neither lost nor built twice. Only
//! the default branch owns schedules and base triggers.

pub(super) mod commit_order;
pub(super) mod default_branch;
pub(super) mod hosted;
mod merge_queue;
pub(super) mod other_refs;
pub(super) mod pull_request;
pub(super) mod reference;
pub(super) mod scan;
pub(super) mod unproven;
