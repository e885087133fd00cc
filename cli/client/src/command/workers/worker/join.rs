//! The arguments of `oast worker join`, which the full binary runs.

use std::path::PathBuf;

use oast_tls::MemberAddress;

/// Join a farm as a worker; reads the token from standard input
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Comma-separated internal addresses of members, host:port
    #[arg(long, value_name = "ADDRS", value_delimiter = ',', required = true)]
    pub coordinator: Vec<MemberAddress>,
    /// Fingerprint of the farm's CA: sha256:...
    #[arg(long, value_name = "PIN")]
    pub ca_hash: String,
    /// Worker name [default: the host name]
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    /// Configuration file to write
    #[arg(long, value_name = "FILE", default_value = "/etc/oast/worker.toml")]
    pub config: PathBuf,
    /// Directory for caches and work in progress
    #[arg(long, value_name = "DIR", default_value = "/var/lib/oast/worker")]
    pub data_dir: PathBuf,
}
