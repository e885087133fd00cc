//! The arguments of `oast ship`, which the full binary runs.

use std::path::PathBuf;

use crate::context::ConnectArgs;

/// Export farm activity to Log Analytics or a trace collector
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Configuration file (TOML)
    #[arg(long, value_name = "FILE")]
    pub config: PathBuf,
    #[command(flatten)]
    pub connect: ConnectArgs,
}
