//! Finds what would make the installation fail or overwrite something, before it changes anything.

use std::fs;
use std::path::Path;

use oast_client::command::farm::operator::install::Args;
use oast_client::context::{contexts_file_path, saved_contexts};
use oast_client::fail::CliError;
use oast_daemon::config::load;
use oast_http::permit::TargetRule;
use oast_local_cloud::LocalCloudConfig;
use oast_tls::{IDENTITY_FILE, PemBundle};

use super::{
    CLOUD_CONFIG, FARM, MEMBER_CONFIG, MEMBER_FOLDER, PKI, WORKER_CONFIG, awaits_bootstrap, caddy,
    issued_member, public_url_line, system,
};
use crate::host::programs::require_programs;
use crate::service_user::ServiceUser;

/// Each port that the farm needs, and the unit that may have it already.
const PORTS: [(u16, &str); 5] = [
    (80, "caddy"),
    (443, "caddy"),
    (7443, "oast-coordinator"),
    (7444, "oast-coordinator"),
    (7474, "oast-local-cloud"),
];
const MEMBER_DATA: &str = "/var/lib/oast/coordinator";

pub(super) fn refusal(problem: String, fix: impl Into<String>) -> anyhow::Error {
    CliError::failed(format!("{problem}; nothing was changed"))
        .hint(fix)
        .into()
}

/// Returns the user that the services run as.
pub(super) async fn check_host(args: &Args) -> anyhow::Result<ServiceUser> {
    let permits = args
        .permit
        .iter()
        .map(|target| target.parse::<TargetRule>());
    let permits = permits
        .collect::<Result<Vec<_>, _>>()
        .map_err(CliError::usage)?;
    let has_units = Path::new("/run/systemd/system").is_dir()
        && system::run("systemctl", &["cat", "oast-coordinator"], "").is_ok();
    let Some(user) = ServiceUser::of_root().filter(|_| has_units) else {
        let problem = "this command needs root, systemd and the installed package `oast`";
        let fix =
            "see docs/operations/one-host.md; to try Oast without them, run `oast quickstart`";
        return Err(refusal(problem.to_owned(), fix));
    };
    require_programs()?;
    check_earlier_setup(args, &permits)?;
    caddy::check_caddyfile(args)?;
    for (port, unit) in PORTS {
        if let Some(other) = listeners_on(port).into_iter().find(|one| !one.is_of(unit)) {
            let problem = format!("port {port} is in use by {}", other.name);
            return Err(refusal(problem, "stop that program, or use another host"));
        }
    }
    if tokio::net::lookup_host((args.host.as_str(), 0))
        .await
        .is_err()
    {
        let problem = format!("{} has no address", args.host);
        return Err(refusal(
            problem,
            "add a DNS record that points it at this host",
        ));
    }
    Ok(user)
}

fn check_earlier_setup(args: &Args, permits: &[TargetRule]) -> anyhow::Result<()> {
    const START_OVER: &str = "docs/operations/one-host.md explains how to start over";
    let host = &args.host;
    if let Ok(config) = fs::read_to_string(MEMBER_CONFIG) {
        if !config
            .lines()
            .any(|line| line == public_url_line(host).trim_end())
        {
            let problem = format!("this host already has a member, which is not at https://{host}");
            let fix =
                format!("pass the name that {MEMBER_CONFIG} has in `public_url`; {START_OVER}");
            return Err(refusal(problem, fix));
        }
    } else {
        let others = [MEMBER_FOLDER, MEMBER_DATA, WORKER_CONFIG, CLOUD_CONFIG];
        let mut taken = others.into_iter().find(|path| Path::new(path).exists());
        let issued = PemBundle::read(&Path::new(&issued_member()).join(IDENTITY_FILE));
        let is_for_host =
            issued.is_ok_and(|own| own.chain.iter().any(|it| it.hosts().contains(host)));
        if Path::new(PKI).exists() && !(awaits_bootstrap() && is_for_host) {
            taken = Some(PKI);
        }
        if let Some(path) = taken {
            return Err(refusal(
                format!("{path} belongs to another setup"),
                START_OVER,
            ));
        }
        if saved_contexts()?.iter().any(|context| context.name == FARM) {
            let problem = format!("you already have a context named `{FARM}`");
            return Err(refusal(
                problem,
                format!("rename or remove it in {}", contexts_file_path()?.display()),
            ));
        }
    }
    if Path::new(CLOUD_CONFIG).exists() {
        let config: LocalCloudConfig = load(Some(Path::new(CLOUD_CONFIG)), &[], &|_| None)?;
        let mut targets = args.permit.iter().zip(permits);
        if let Some((target, _)) = targets.find(|(_, rule)| !config.permit.connect.contains(rule)) {
            let problem = format!("{CLOUD_CONFIG} exists, and does not permit {target}");
            let fix = "add it to `[permit]` there, and run `systemctl restart oast-local-cloud`";
            return Err(refusal(problem, fix));
        }
    }
    Ok(())
}

/// Fails unless the unit listens on the port.
pub(super) fn require_listener(port: u16, unit: &str) -> anyhow::Result<()> {
    let is_there = listeners_on(port).iter().any(|one| one.is_of(unit));
    anyhow::ensure!(is_there, "it does not listen on port {port}");
    Ok(())
}

/// A process that listens on a port.
struct ListeningProcess {
    name: String,
    control_groups: String,
}

impl ListeningProcess {
    fn is_of(&self, unit: &str) -> bool {
        self.control_groups.contains(&format!("/{unit}.service"))
    }
}

fn listeners_on(port: u16) -> Vec<ListeningProcess> {
    let read = |path: &Path| fs::read_to_string(path).unwrap_or_default();
    let tables = ["/proc/net/tcp", "/proc/net/tcp6"].map(|path| read(path.as_ref()));
    let sockets = listening_sockets(&tables.concat(), port);
    let entries = |folder: &Path| fs::read_dir(folder).into_iter().flatten().flatten();
    let processes = entries("/proc".as_ref()).map(|entry| entry.path());
    let listening = processes.filter(|process| {
        let mut files = entries(&process.join("fd")).filter_map(|fd| fs::read_link(fd.path()).ok());
        !sockets.is_empty() && files.any(|file| sockets.iter().any(|name| file == Path::new(name)))
    });
    let describe = |process: std::path::PathBuf| ListeningProcess {
        name: read(&process.join("comm")).trim().to_owned(),
        control_groups: read(&process.join("cgroup")),
    };
    listening.map(describe).collect()
}

/// The names that `/proc/PID/fd` has for the sockets of `/proc/net/tcp` that listen on a port.
fn listening_sockets(table: &str, port: u16) -> Vec<String> {
    const LISTEN: &str = "0A";
    let socket = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [_, local, _, state, _, _, _, _, _, inode, ..] = fields[..] else {
            return None;
        };
        let is_match = state == LISTEN && local.ends_with(&format!(":{port:04X}"));
        is_match.then(|| format!("socket:[{inode}]"))
    };
    table.lines().filter_map(socket).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_process_on_a_port_is_found() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let found = listeners_on(listener.local_addr().unwrap().port());
        let own_name = fs::read_to_string("/proc/self/comm").unwrap();
        assert!(found.iter().any(|one| one.name == own_name.trim()));
        assert!(!found[0].is_of("caddy"));
    }
}
