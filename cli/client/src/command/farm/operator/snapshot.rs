//! The arguments of `oast operator snapshot`, which the full binary runs.

use std::path::PathBuf;

use oast_model::cluster::{ClusterId, is_address};

#[derive(Debug, clap::Subcommand)]
pub enum SnapshotCommand {
    /// Back up a running farm's live state and history to a file
    ///
    /// The backup contains the whole ledger: token hashes, teams, repositories, fleets, runs,
    /// images, rollouts and all finished work. It does not contain the artifact store (layers,
    /// disks, logs, hosted repositories); `oast operator backup create` saves those too.
    Save {
        /// Output file; must not exist
        file: PathBuf,
        /// Save the member's local state without a quorum check, for a farm that has lost quorum
        #[arg(long)]
        without_quorum: bool,
    },
    /// Verify a backup's integrity and summarize its contents (offline)
    Inspect {
        /// Backup file
        file: PathBuf,
    },
    /// Create a data directory for a new cluster from a backup (offline)
    Restore {
        /// Backup file
        file: PathBuf,
        /// Data directory of the member; must be absent or empty
        #[arg(long, value_name = "DIR")]
        data_dir: PathBuf,
        /// The member's ID
        #[arg(long, value_name = "ID", default_value_t = 1)]
        member: u64,
        /// All members of the new cluster, each as ID=HOST:PORT, or as ID if every configuration
        /// lists it under `peers` [default: only this member]
        #[arg(long, value_name = "MEMBERS", value_delimiter = ',', value_parser = parse_member)]
        members: Vec<(u64, Option<String>)>,
        /// Cluster ID printed by the first restore; required for each additional member
        #[arg(long, value_name = "ID")]
        cluster_id: Option<ClusterId>,
    },
}

/// Parses `ID` or `ID=HOST:PORT`.
pub(super) fn parse_member(text: &str) -> Result<(u64, Option<String>), String> {
    let (id, address) = match text.split_once('=') {
        Some((id, address)) => (id, Some(address)),
        None => (text, None),
    };
    match (id.parse(), address.is_none_or(is_address)) {
        (Ok(id), true) => Ok((id, address.map(str::to_owned))),
        _ => Err("expected ID or ID=HOST:PORT, such as 1=m1.example:7444".to_owned()),
    }
}
