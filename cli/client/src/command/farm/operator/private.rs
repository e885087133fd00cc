//! The arguments of `oast operator move-private`, which the full binary runs.

use std::path::PathBuf;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Configuration file of a member; all members must be stopped
    #[arg(long, value_name = "FILE")]
    pub config: PathBuf,
    /// Directory shared by all members and inaccessible to workers
    #[arg(long, value_name = "DIR")]
    pub to: PathBuf,
}
