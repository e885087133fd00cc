//! The commands, one per file, in the same domains as the ledger and the API. Those that span the
//! domains, such as `apply` and `status`, are beside the folders.

use std::future::Future;
use std::pin::Pin;

use tokio::runtime::Builder;

pub mod apply;
pub mod completion;
pub mod context;
pub mod errors;
pub mod farm;
pub mod fleets;
pub mod images;
pub mod logs;
pub mod man;
pub mod noun;
pub mod resource;
pub mod rollouts;
pub mod runs;
pub mod search;
pub mod sources;
pub mod status;
mod subject;
pub mod teams;
pub mod workers;

/// Runs a command's work. One thread is enough for a client.
pub fn block_on<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    // Box the future: the runtime polls it in several places, and each would otherwise inline the
    // whole command.
    let work: Pin<Box<dyn Future<Output = anyhow::Result<T>> + '_>> = Box::pin(work);
    Builder::new_current_thread()
        .enable_all()
        .build()?
        .block_on(work)
}
