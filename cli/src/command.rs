//! The commands that call a farm, one per file, and their shared helpers.

use std::future::Future;
use std::pin::Pin;

use tokio::runtime::Builder;

pub mod apply;
pub mod audit;
mod azure_input;
pub mod bake;
mod changes;
pub mod compare;
pub mod completion;
pub mod context;
pub mod doctor;
pub mod errors;
mod evidence;
pub mod fleet;
mod follow;
pub mod image;
pub mod login;
pub mod logs;
pub mod man;
pub mod metrics;
pub mod notify;
pub mod noun;
pub mod operator;
pub mod packer;
pub mod pipeline;
pub mod pki;
mod progress;
pub mod reorganize;
pub mod repository;
pub mod resource;
pub mod retry;
pub mod rollout;
pub mod run;
pub mod search;
pub mod secret;
pub mod ship;
pub mod status;
mod step;
pub mod team;
pub mod watch;
pub mod whoami;
pub mod worker;
pub mod worker_token;

/// Runs a command's work. One thread is enough for a client.
fn block_on<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    // Box the future: the runtime polls it in several places, and each would otherwise inline the
    // whole command.
    let work: Pin<Box<dyn Future<Output = anyhow::Result<T>> + '_>> = Box::pin(work);
    Builder::new_current_thread()
        .enable_all()
        .build()?
        .block_on(work)
}
