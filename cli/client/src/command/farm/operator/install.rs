//! The arguments of `oast operator install`, which only the full binary runs.

use oast_model::names::TeamName;
use oast_model::resource::parse_domain;

/// Set up a whole farm on this host
#[derive(Debug, clap::Args)]
pub struct Args {
    /// DNS name of this host, at which the farm's pages, API and Git are served
    #[arg(long, value_name = "NAME", value_parser = parse_domain)]
    pub host: String,
    /// The first team, which becomes your default
    #[arg(long, value_name = "TEAM", default_value = "demo")]
    pub for_team: TeamName,
    /// Let instances connect to this target, besides port 443 of other hosts; may be repeated
    #[arg(long, value_name = "HOST:PORT")]
    pub permit: Vec<String>,
    /// Directory URL of the ACME server that issues certificates [default: Caddy's public ones]
    #[arg(long, value_name = "URL", value_parser = acme_url)]
    pub acme_ca: Option<String>,
}

/// The URL becomes one word of a Caddyfile.
fn acme_url(text: &str) -> Result<String, &'static str> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-._~:/%[]".contains(c);
    match text.starts_with("https://") && text.chars().all(is_plain) {
        true => Ok(text.to_owned()),
        false => Err("use a URL such as https://ca.example.com/acme/directory"),
    }
}
