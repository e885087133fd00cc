//! Sources: connecting a repository to its Git host, and reading its commits.
//!
//! Nothing here stores a commit. Commits are read from Git and cached.

pub(crate) mod commits;
mod connect;
