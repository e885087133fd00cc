//! The arguments of `oast operator recover`, which the full binary runs.

use std::path::PathBuf;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Data directory of a stopped member
    #[arg(long, value_name = "DIR")]
    pub data_dir: PathBuf,
    /// Make this the only member, permanently discarding writes stored only on the lost members
    #[arg(long)]
    pub i_accept_that_acknowledged_writes_may_be_lost: bool,
}
