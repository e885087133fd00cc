//! `oast team`: administers a team.

use oast_daemon::exit::ProcessExit;

use super::reorganize::{RenameTeamArgs, rename_team};
use crate::command::block_on;
use crate::context::ConnectArgs;
use crate::output::OutputArgs;

pub(crate) mod members;
mod usage;

/// Manage a team and its members
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    command: TeamCommand,
    #[command(flatten)]
    connect: ConnectArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Debug, clap::Subcommand)]
enum TeamCommand {
    #[command(flatten)]
    Members(members::MemberCommand),
    /// Rename a team without restarting its instances
    Rename(RenameTeamArgs),
    /// Show each team's usage by month
    Usage(usage::Args),
}

/// Runs a subcommand.
pub fn run(args: &Args) -> anyhow::Result<ProcessExit> {
    let (connect, output) = (&args.connect, args.output);
    block_on(async {
        match &args.command {
            TeamCommand::Members(command) => members::run(command, connect, output).await,
            TeamCommand::Rename(args) => rename_team(connect, output, args).await,
            TeamCommand::Usage(args) => usage::run(connect, output, args).await,
        }
    })
}
