//! Keeps the host's Caddy serving the fleets' domains.
//!
//! ```text
//! client --HTTPS--> Caddy --one connection per request--> the fleet's balancer --> instance
//! ```
//!
//! Caddy's own configuration imports one file that is written here. It maps each domain to a
//! balancer, and so changes with the domains and not with rollouts. A reload ends idle connections,
//! and before Caddy 2.7 also WebSockets. With a connection per request, the balancer spreads and
//! drains requests. Caddy reads the file by itself after a reboot.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::PermissionsExt as _;
use std::process::Stdio;
use std::time::{Duration, SystemTime};

use camino::{Utf8Path, Utf8PathBuf};
use oast_daemon::clock::{SharedClock, with_timeout};
use oast_daemon::staging::StagedPath;
use oast_daemon::task::{TaskPolicy, TaskRegistry};
use oast_http::printable_line;
use serde::Deserialize;
use serde_json::Value;
use tokio::process::Command;
use tokio::sync::watch;

pub mod examine;

/// How often Caddy's configuration is read for the operator's own sites, which it may import.
const REFRESH: Duration = Duration::from_secs(60);
/// How often the Caddyfile itself is checked for an edit.
const EDIT_CHECK: Duration = Duration::from_secs(2);
/// The first pause after a failure. It doubles up to [`REFRESH`].
const RETRY: Duration = Duration::from_secs(1);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
/// Lets WebSockets outlive a reload. Caddy keeps the earlier configuration in memory for as long.
const KEEP_STREAMS: &str = "\t\tstream_close_delay 24h\n";
/// Earlier versions of Caddy refuse a file with [`KEEP_STREAMS`].
const KEEP_STREAMS_SINCE: (u32, u32) = (2, 7);
const HEADER: &str =
    "# The local cloud overwrites this file. Put your own sites into the Caddyfile.\n";

/// The `[caddy]` table.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct CaddyConfig {
    /// The Caddyfile with which Caddy runs. It must import `sites`. Default `/etc/caddy/Caddyfile`.
    pub config: Utf8PathBuf,
    /// The file in which the local cloud keeps the fleets' sites. Default
    /// `/var/lib/oast/caddy/fleets.caddy`.
    pub sites: Utf8PathBuf,
}

impl Default for CaddyConfig {
    fn default() -> CaddyConfig {
        CaddyConfig {
            config: "/etc/caddy/Caddyfile".into(),
            sites: "/var/lib/oast/caddy/fleets.caddy".into(),
        }
    }
}

/// The balancer of each domain.
pub type DomainRoutes = BTreeMap<String, SocketAddr>;

/// What is known of Caddy.
#[derive(Clone, Debug, Default)]
pub struct CaddyState {
    /// The domains that it serves for fleets, each with its HTTPS port.
    served: BTreeMap<String, u16>,
    /// The names and wildcards of the operator's own sites.
    own_sites: Vec<String>,
    /// Why the last change did not reach it.
    problem: Option<String>,
}

impl CaddyState {
    fn is_own_site(&self, domain: &str) -> bool {
        let wildcard = domain.split_once('.').map(|(_, rest)| format!("*.{rest}"));
        let mut sites = self.own_sites.iter();
        sites.any(|site| site == domain || Some(site) == wildcard.as_ref())
    }
}

/// Follows `routes` until the process stops.
pub(crate) fn spawn_caddy_task(
    config: CaddyConfig,
    mut routes: watch::Receiver<DomainRoutes>,
    clock: SharedClock,
    tasks: &TaskRegistry,
) -> watch::Receiver<CaddyState> {
    let (publish, states) = watch::channel(CaddyState::default());
    let mut caddy = CaddyControl {
        config,
        clock,
        tasks: tasks.clone(),
        state: CaddyState::default(),
        is_loaded: false,
    };
    tasks.spawn("configure Caddy", TaskPolicy::BACKGROUND, async move {
        let mut retry = RETRY;
        loop {
            let wanted = routes.borrow_and_update().clone();
            let edited_at = caddy.edited_at().await;
            let problem = caddy.apply(wanted).await.err();
            if let Some(problem) = &problem
                && caddy.state.problem.as_ref() != Some(problem)
            {
                tracing::warn!(problem, "Failed to configure Caddy; retrying.");
            }
            let pause = problem.as_ref().map_or(REFRESH, |_| retry);
            retry = problem.as_ref().map_or(RETRY, |_| REFRESH.min(retry * 2));
            caddy.state.problem = problem;
            publish.send_replace(caddy.state.clone());
            let end = caddy.clock.monotonic() + pause;
            while caddy.clock.monotonic() < end && caddy.edited_at().await == edited_at {
                match with_timeout(&*caddy.clock, pause.min(EDIT_CHECK), routes.changed()).await {
                    Ok(Ok(())) => break,
                    Ok(Err(_)) => return,
                    Err(_) => {}
                }
            }
        }
    });
    states
}

struct CaddyControl {
    config: CaddyConfig,
    clock: SharedClock,
    tasks: TaskRegistry,
    state: CaddyState,
    /// Whether Caddy is known to run with the file as it is.
    is_loaded: bool,
}

impl CaddyControl {
    async fn edited_at(&self) -> Option<SystemTime> {
        let file = tokio::fs::metadata(&self.config.config).await;
        file.and_then(|file| file.modified()).ok()
    }

    async fn apply(&mut self, mut routes: DomainRoutes) -> Result<(), String> {
        let path = self.config.sites.clone();
        let written = tokio::fs::read_to_string(&path).await.unwrap_or_default();
        // A Caddyfile that is invalid already may be so because of this file, which then still changes.
        match self.configured_hosts().await {
            Ok(hosts) => {
                let is_ours = |host: &String| written.contains(&format!("\n{host} {{\n"));
                self.state.own_sites = hosts.into_keys().filter(|host| !is_ours(host)).collect();
            }
            // Caddy would not start again, so the fleet gives way to a site that the operator has added.
            Err(problem) => {
                let added = ambiguous_site(&problem).filter(|site| !self.state.is_own_site(site));
                self.state.own_sites.extend(added);
            }
        }
        routes.retain(|domain, _| !self.state.is_own_site(domain));
        let version = self.run("version", &[]).await?;
        let text = sites_file(&routes, &String::from_utf8_lossy(&version));
        if text != written {
            self.is_loaded = false;
            let target = path.clone();
            let writing = move || write_durably(&target, &text);
            let result = self.tasks.blocking("write sites", writing).await;
            let result = result.map_err(io::Error::other).flatten();
            result.map_err(|err| format!("cannot write {path}: {err}"))?;
        }
        let mut hosts = self.configured_hosts().await?;
        hosts.retain(|host, _| routes.contains_key(host));
        if hosts.len() < routes.len() {
            return Err(format!("{} does not import {path}", self.config.config));
        }
        if !self.is_loaded {
            self.run_on_caddyfile("reload").await?;
            self.is_loaded = true;
        }
        self.state.served = hosts;
        Ok(())
    }

    async fn configured_hosts(&self) -> Result<BTreeMap<String, u16>, String> {
        let config = serde_json::from_slice(&self.run_on_caddyfile("adapt").await?);
        let config = config.map_err(|err| format!("`caddy adapt` printed no JSON: {err}"))?;
        Ok(hosts_of(&config))
    }

    async fn run_on_caddyfile(&self, verb: &str) -> Result<Vec<u8>, String> {
        let file = self.config.config.as_str();
        self.run(verb, &["--adapter", "caddyfile", "--config", file])
            .await
    }

    async fn run(&self, verb: &str, options: &[&str]) -> Result<Vec<u8>, String> {
        let mut command = Command::new("caddy");
        command.arg(verb).args(options);
        let output = command.stdin(Stdio::null()).kill_on_drop(true).output();
        let output = with_timeout(&*self.clock, COMMAND_TIMEOUT, output).await;
        let output = output.map_err(io::Error::other).flatten();
        let output = output.map_err(|err| format!("cannot run `caddy {verb}`: {err}"))?;
        if output.status.success() {
            return Ok(output.stdout);
        }
        let errors = String::from_utf8_lossy(&output.stderr);
        let last = errors.lines().last().unwrap_or_default();
        Err(format!("`caddy {verb}` failed: {}", printable_line(last)))
    }
}

/// The name that Caddy found in two sites.
fn ambiguous_site(problem: &str) -> Option<String> {
    let (_, address) = problem.split_once("ambiguous site definition: ")?;
    let host = address.trim_start_matches("https://");
    let mut parts = host.split(|c: char| !c.is_ascii_alphanumeric() && !"-.".contains(c));
    parts.next().map(str::to_ascii_lowercase)
}

/// The host names of a configuration in Caddy's JSON form, each with the highest port of its servers.
fn hosts_of(config: &Value) -> BTreeMap<String, u16> {
    fn items(value: &Value) -> impl Iterator<Item = &Value> {
        value.as_array().into_iter().flatten()
    }
    let mut hosts = BTreeMap::new();
    let servers = config["apps"]["http"]["servers"].as_object();
    for server in servers.into_iter().flat_map(|servers| servers.values()) {
        let mut addresses = items(&server["listen"]).filter_map(Value::as_str);
        let port = addresses.find_map(|address| address.rsplit(':').next()?.parse().ok());
        let matchers = items(&server["routes"]).flat_map(|route| items(&route["match"]));
        let names = matchers.flat_map(|matcher| items(&matcher["host"]));
        for name in names.filter_map(Value::as_str) {
            let known = hosts.entry(name.to_ascii_lowercase()).or_insert(0);
            *known = port.unwrap_or(0).max(*known);
        }
    }
    hosts
}

/// The major and minor number in what `caddy version` prints.
fn parse_version(text: &str) -> Option<(u32, u32)> {
    let mut numbers = text.trim_start_matches('v').split('.');
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

fn sites_file(routes: &DomainRoutes, version: &str) -> String {
    let streams = match parse_version(version) {
        Some(version) if version >= KEEP_STREAMS_SINCE => KEEP_STREAMS,
        _ => "",
    };
    let site = |(domain, balancer): (&String, &SocketAddr)| {
        let mut balancer = *balancer;
        if balancer.ip().is_unspecified() {
            balancer.set_ip(match balancer {
                SocketAddr::V4(_) => Ipv4Addr::LOCALHOST.into(),
                SocketAddr::V6(_) => Ipv6Addr::LOCALHOST.into(),
            });
        }
        let transport = "\t\ttransport http {\n\t\t\tkeepalive off\n\t\t}\n";
        format!("\n{domain} {{\n\treverse_proxy {balancer} {{\n{streams}{transport}\t}}\n}}\n")
    };
    HEADER.to_owned() + &routes.iter().map(site).collect::<String>()
}

fn write_durably(path: &Utf8Path, text: &str) -> io::Result<()> {
    let draft = StagedPath::of(path);
    fs::write(draft.path(), text)?;
    // Caddy runs as another user.
    let readable = |path: &Utf8Path| fs::set_permissions(path, fs::Permissions::from_mode(0o644));
    draft.verify(readable)?.place_durably()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_balancer_on_all_addresses_is_reached_on_loopback() {
        let routes = [("a.example", "0.0.0.0:8081"), ("b.example", "[::]:8082")];
        let routes = routes.map(|(domain, at)| (domain.to_owned(), at.parse().unwrap()));
        let text = sites_file(&routes.into(), "2.6.2");
        assert!(text.contains("\na.example {\n\treverse_proxy 127.0.0.1:8081 {"));
        assert!(text.contains("\nb.example {\n\treverse_proxy [::1]:8082 {"));
    }

    #[test]
    fn the_operators_sites_include_what_their_wildcards_match() {
        let routes = json!([{ "match": [{ "host": ["Farm.example", "*.corp.example"] }] }, {}]);
        let server = json!({ "listen": [":8443"], "routes": routes });
        let hosts = hosts_of(&json!({ "apps": { "http": { "servers": { "srv0": server } } } }));
        assert_eq!(hosts["farm.example"], 8443);
        let state = CaddyState {
            own_sites: hosts.into_keys().collect(),
            ..CaddyState::default()
        };
        assert!(state.is_own_site("farm.example") && state.is_own_site("wiki.corp.example"));
        assert!(!state.is_own_site("shop.farm.example") && !state.is_own_site("corp.example"));
    }

    #[test]
    fn websockets_outlive_a_reload_if_caddy_knows_how() {
        let routes = [("a.example".to_owned(), "127.0.0.1:8081".parse().unwrap())].into();
        let keeps = |version: &str| sites_file(&routes, version).contains("stream_close_delay");
        assert!(keeps("2.7.0\n") && keeps("v2.11.2 h1:iOlps=\n"));
        assert!(!keeps("2.6.2\n") && !keeps("unknown\n"));
    }
}
