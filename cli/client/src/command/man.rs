//! `oast man`: generates one man page per command from the help texts.

use std::fs;
use std::path::PathBuf;

use anyhow::Context as _;
use clap::Command;
use oast_daemon::exit::ProcessExit;

use crate::output::print_note;

/// Generate man pages
#[derive(Debug, clap::Args)]
#[command(
    after_help = "To read a page: man ./man/oast-run.1\nTo install them: oast man /usr/local/share/man/man1"
)]
pub struct Args {
    /// Output directory; created if missing
    #[arg(default_value = "man")]
    folder: PathBuf,
}

/// Writes the pages.
pub fn run(args: &Args, command: Command) -> anyhow::Result<ProcessExit> {
    let folder = &args.folder;
    fs::create_dir_all(folder).with_context(|| format!("cannot create {}", folder.display()))?;
    clap_mangen::generate_to(command, folder)
        .with_context(|| format!("cannot write to {}", folder.display()))?;
    print_note(format!(
        "To read the main page: man {}/oast.1",
        folder.display()
    ));
    Ok(ProcessExit::Ok)
}
