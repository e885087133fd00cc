//! The arguments of `oast operator backup restore`, which the full binary runs.

use std::path::PathBuf;

use crate::command::farm::operator::snapshot::parse_member;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Backup directory. Once the first member is restored, a copy without `objects` is enough
    pub dir: PathBuf,
    /// The member's configuration, which names its data directory, the store and the encryption key
    #[arg(
        long,
        value_name = "FILE",
        default_value = "/etc/oast/member/coordinator.toml"
    )]
    pub config: PathBuf,
    /// All members of the new cluster as ID=HOST:PORT, with their internal ports [default: `peers`
    /// in the configuration]
    #[arg(long, value_name = "MEMBERS", value_delimiter = ',', value_parser = parse_addressed)]
    pub members: Vec<(u64, String)>,
    /// Backup to restore [default: the newest]
    #[arg(long)]
    pub id: Option<String>,
    /// Restore even if files are missing or damaged
    #[arg(long)]
    pub allow_missing: bool,
    /// Restore without the encryption key; all secrets and the signing key are lost
    #[arg(long)]
    pub without_key: bool,
    /// Skip the confirmation when the store already holds a farm's data
    #[arg(long)]
    pub yes: bool,
}

fn parse_addressed(text: &str) -> Result<(u64, String), String> {
    match parse_member(text) {
        Ok((id, Some(address))) => Ok((id, address)),
        _ => Err("expected ID=HOST:PORT, such as 1=m1.example:7444".to_owned()),
    }
}
