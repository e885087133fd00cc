//! `oast completion`: shell completion scripts.

use std::io::Write;

use clap::Command;
use clap_complete::{Shell, generate};
use oast_daemon::exit::ProcessExit;

/// Print a completion script for a shell
#[derive(Debug, clap::Args)]
#[command(
    after_help = "To install it:\nbash: source <(oast completion bash)\nzsh:  oast completion zsh > \"${fpath[1]}/_oast\"\nfish: oast completion fish > ~/.config/fish/completions/oast.fish"
)]
pub struct Args {
    /// Shell to generate completions for
    #[arg(value_enum)]
    shell: Shell,
}

/// Prints the script.
pub fn run(args: &Args, mut command: Command) -> anyhow::Result<ProcessExit> {
    // Generate into memory first, because the generator panics if a write fails.
    let mut script = Vec::new();
    generate(args.shell, &mut command, "oast", &mut script);
    let mut out = std::io::stdout().lock();
    out.write_all(&script)?;
    out.flush()?;
    Ok(ProcessExit::Ok)
}
