//! Git integration: hosted repositories and watched remotes.
//!
//! Every member serves a repository with the URL `farm:NAME` at `/git/NAME.git`, from a bare
//! repository in a shared directory, or from the ledger and the store ([`HostedRepositories`]).
//! Pushes, webhooks and the poller all trigger the same branch scan ([`refs`]), the only path from a
//! branch to a run. If a member dies after receiving a push, the next scan finds it.

pub(crate) mod folder;
mod guard;
mod head;
pub(crate) mod history;
pub mod host;
mod hosted;
mod lfs;
mod other_refs;
pub(crate) mod pack;
pub(crate) mod path;
pub mod poll;
pub(crate) mod process;
mod pusher;
pub mod refs;
mod remark;
mod report;
mod resource_warnings;
pub(crate) mod shared_webhook;

pub use hosted::{HostedError, HostedRepositories, HostedSetup, ImportStats};
pub use process::GitError;
