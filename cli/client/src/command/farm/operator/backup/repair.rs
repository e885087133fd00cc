//! The arguments of `oast operator backup repair`, which the full binary runs.

use std::path::PathBuf;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Backup directory; all its backups are searched
    pub dir: PathBuf,
    /// Read every byte of the store to find damaged objects as well as missing ones
    #[arg(long)]
    pub read_all: bool,
}
