//! The arguments of `oast fleet adopt` and `disown`, which the full binary runs.

use std::path::PathBuf;

/// The scale set to adopt or release.
#[derive(Debug, clap::Args)]
pub struct ScaleSetArgs {
    /// The scale set's resource group and name
    #[arg(value_name = "GROUP/NAME")]
    pub scale_set: String,
    /// The worker configuration whose Azure identity is used
    #[arg(long, value_name = "WORKER.TOML")]
    pub azure: PathBuf,
    /// Only show what would change
    #[arg(long, alias = "plan", conflicts_with = "yes")]
    pub dry_run: bool,
    /// Skip the confirmation
    #[arg(long)]
    pub yes: bool,
}

/// A scale set and the fleet that adopts it.
#[derive(Debug, clap::Args)]
pub struct AdoptArgs {
    #[command(flatten)]
    pub target: ScaleSetArgs,
    /// The file that defines the fleet
    #[arg(short, long, value_name = "FILE")]
    pub file: PathBuf,
    /// Entry in `sets` to adopt the scale set as, if the file has several; use
    /// TEAM/FLEET/SET if `oast apply` shows the fleet as TEAM/FLEET
    #[arg(long, value_name = "FLEET/SET")]
    pub set: Option<String>,
    /// The ID of the fleet's team, if the team reuses the name of a deleted one
    #[arg(long, value_name = "ID")]
    pub team_id: Option<u64>,
    /// The fleet's original team, if it was renamed or the fleet was moved
    #[arg(long, value_name = "TEAM", conflicts_with = "team_id")]
    pub owner: Option<String>,
}
