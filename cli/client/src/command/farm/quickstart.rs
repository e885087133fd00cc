//! The arguments of `oast quickstart`, which the full binary runs.

use std::path::PathBuf;

use clap::Args;
use oast_http::permit::TargetRule;
use oast_model::pipeline::registry_host;
use oast_model::units::ByteSize;
use url::Url;

/// Arguments of `oast quickstart`.
#[derive(Args, Clone, Debug)]
pub struct QuickstartArgs {
    /// Directory for all of the farm's data.
    #[arg(
        long = "data-dir",
        alias = "data",
        value_name = "DIR",
        default_value = ".oast/quickstart"
    )]
    pub data: PathBuf,
    /// First loopback port for members, local cloud and workers; the fleet listens on this
    /// port + 637.
    #[arg(long, value_name = "PORT", default_value_t = PORT_BASE)]
    pub port_base: u16,
    /// Disk limit for the workers' caches, such as 8GiB; published images are not counted.
    #[arg(long, value_name = "SIZE", default_value_t = CACHE, value_parser = parse_cache_size)]
    pub cache: ByteSize,
    /// Let fleets connect to this target with `local.connect`, such as 127.0.0.1:5432 (repeatable).
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_permit)]
    pub permit: Vec<String>,
    /// Use this URL as a mirror of Docker Hub, or of the registry HOST (repeatable).
    #[arg(long, value_name = "[HOST=]URL", value_parser = RegistryMirror::parse)]
    pub registry_mirror: Vec<RegistryMirror>,
    /// Skip the demo; a new farm then has only the team `demo`.
    #[arg(long)]
    pub no_demo: bool,
    /// Print every step of the demo, and all of its measurements.
    #[arg(long, conflicts_with = "no_demo")]
    pub verbose: bool,
    /// Exit after the demo, with 0 on success and 1 on failure.
    #[arg(long)]
    pub exit: bool,
    /// Remove the data of an earlier quickstart and exit.
    #[arg(long)]
    pub clean: bool,
}

/// The default of `--port-base`.
pub const PORT_BASE: u16 = 7443;
/// Default disk space for the workers' caches: enough for a dozen images of typical size.
pub const CACHE: ByteSize = ByteSize::from_bytes(16 << 30);

/// The minimum that holds one image on each worker.
const CACHE_MIN: ByteSize = ByteSize::from_bytes(4 << 30);

/// Parses the value of `--cache`.
fn parse_cache_size(text: &str) -> Result<ByteSize, String> {
    let size: ByteSize = text.parse().map_err(|why| format!("{why}"))?;
    match size >= CACHE_MIN {
        true => Ok(size),
        false => Err(format!(
            "use at least {CACHE_MIN}, so that the workers' images fit"
        )),
    }
}

/// Parses a value of `--permit`.
pub fn parse_permit(text: &str) -> Result<String, String> {
    text.parse::<TargetRule>().map(|_| text.to_owned())
}

/// The registry of image names without a host.
const DEFAULT_HOST: &str = "docker.io";

/// A registry, and the one that is asked instead.
#[derive(Clone, Debug)]
pub struct RegistryMirror {
    pub host: String,
    pub url: Url,
}

impl RegistryMirror {
    /// Parses `[HOST=]URL`.
    pub fn parse(text: &str) -> Result<RegistryMirror, String> {
        let (host, url) = text.split_once('=').unwrap_or((DEFAULT_HOST, text));
        let host = registry_host(host).ok_or("HOST must be a host name with an optional port")?;
        let is_origin = |url: &Url| {
            matches!(url.scheme(), "http" | "https")
                && url.username().is_empty()
                && url.password().is_none()
        };
        let url = Url::parse(url).ok().filter(is_origin);
        let url = url.ok_or("use a URL without credentials, such as http://127.0.0.1:5000")?;
        Ok(RegistryMirror { host, url })
    }
}
