//! The layout of a quickstart farm: directories, tokens, certificates, configuration files, ports.
//!
//! Members and workers use mutual TLS as in production. The API ports use plain HTTP on loopback,
//! so browsers and Git need no setup.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Write};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use oast_artifacts::ArtifactStore;
use oast_client::command::farm::quickstart::RegistryMirror;
use oast_daemon::clock::{Clock, SystemClock};
use oast_daemon::random;
use oast_daemon::secret::Secret;
use oast_http::permit::TargetRule;
use oast_model::digest::Digest;
use oast_model::units::ByteSize;
use oast_sandbox::isolate::{ChildSpec, FarmNamespace};
use oast_tls::{
    CertificateAuthority, CertificateFiles, CertificateLifetime, PemBundle, ROOT_LIFE,
    create_key_directory,
};

use super::mirror::worker_entries;
use crate::host::ports::{FLEET_PORT_OFFSET, PROCESS_PORTS};

/// Number of members.
pub const MEMBERS: u16 = 3;
/// Number of workers.
pub const WORKERS: u16 = 2;
/// A killed worker's leases expire after this.
pub const LEASE_TTL: &str = "3s";
/// Time between two heartbeats of a worker.
const HEARTBEAT: &str = "500ms";
const _: () = assert!(2 * MEMBERS + WORKERS + 1 == PROCESS_PORTS);
/// The farm's name.
const FARM: &str = "quickstart";
/// The farm's CA with its private key, stored here because everything runs on one machine.
const AUTHORITY: &str = "tls/authority.pem";
/// Environment variables that are passed to the daemons, in addition to the proxy variables.
const ENV_KEPT: [&str; 4] = ["PATH", "HOME", "LANG", "SSL_CERT_FILE"];
/// Where Debian and Ubuntu keep the CAs that were added to this machine. Steps trust them too, so
/// that they work in a network that inspects TLS.
const LOCAL_AUTHORITIES: &str = "/usr/local/share/ca-certificates";

/// The paths and ports of a quickstart farm.
#[derive(Clone, Debug)]
pub struct QuickstartLayout {
    root: PathBuf,
    exe: PathBuf,
    base_port: u16,
    cache: ByteSize,
}

impl QuickstartLayout {
    /// Uses directories under `root` and ports starting at `base_port`.
    pub fn new(root: PathBuf, exe: PathBuf, base_port: u16, cache: ByteSize) -> QuickstartLayout {
        QuickstartLayout {
            root,
            exe,
            base_port,
            cache,
        }
    }

    /// The root directory.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// The name of the farm's control groups, unique so that two quickstarts on one machine do not
    /// collide.
    pub fn farm(&self) -> String {
        let digest = Digest::of(self.root.display().to_string().as_bytes());
        format!("oast-quickstart-{}", digest.short())
    }

    /// The path of this executable.
    pub fn exe(&self) -> &Path {
        &self.exe
    }

    /// The user's repository.
    pub fn repository(&self) -> PathBuf {
        self.root.join("repository")
    }

    /// A process's log.
    pub fn log(&self, name: &str) -> PathBuf {
        self.root.join("logs").join(format!("{name}.log"))
    }

    /// Addresses of the members.
    pub fn members(&self) -> Vec<String> {
        (1..=MEMBERS)
            .map(|id| self.member(id).to_string())
            .collect()
    }

    fn member(&self, id: u16) -> SocketAddr {
        self.loopback(id - 1)
    }

    fn cloud(&self) -> SocketAddr {
        self.loopback(MEMBERS)
    }

    fn worker_port(&self, number: u16) -> SocketAddr {
        self.loopback(MEMBERS + number)
    }

    /// A member's internal address, for other members and workers.
    fn farm_port(&self, id: u16) -> SocketAddr {
        self.loopback(MEMBERS + WORKERS + id)
    }

    /// The address under which the fleet is served.
    pub fn fleet(&self) -> SocketAddr {
        self.loopback(FLEET_PORT_OFFSET)
    }

    fn loopback(&self, offset: u16) -> SocketAddr {
        SocketAddr::from((Ipv4Addr::LOCALHOST, self.base_port.saturating_add(offset)))
    }

    /// The addresses of the members, the local cloud and the workers.
    fn own_addresses(&self) -> Vec<SocketAddr> {
        let mut addresses: Vec<SocketAddr> = (1..=MEMBERS).map(|id| self.member(id)).collect();
        addresses.extend((1..=MEMBERS).map(|id| self.farm_port(id)));
        addresses.push(self.cloud());
        addresses.extend((1..=WORKERS).map(|number| self.worker_port(number)));
        addresses
    }

    /// Checks that no value of `--permit` opens the farm itself to instances.
    pub fn check_permits(&self, permits: &[String]) -> anyhow::Result<()> {
        let own = self.own_addresses();
        for text in permits {
            let rule: TargetRule = text.parse().map_err(anyhow::Error::msg)?;
            if own.iter().any(|address| rule.covers(&address.to_string())) {
                bail!(
                    "--permit {text} refers to one of the farm's own ports, which instances must \
                     not be able to reach"
                );
            }
        }
        Ok(())
    }

    /// Creates directories, tokens, certificates and configuration files. Existing tokens and the
    /// CA are kept.
    pub fn prepare(
        &self,
        counter: SocketAddr,
        permits: &[String],
        mirrors: &[RegistryMirror],
    ) -> anyhow::Result<()> {
        for folder in ["logs", "config", "store", "tokens"] {
            let path = self.root.join(folder);
            fs::DirBuilder::new()
                .recursive(true)
                .mode(0o755)
                .create(&path)
                .with_context(|| format!("cannot create {}", path.display()))?;
        }
        // The released version keeps secrets in the workers' store.
        let (earlier, secrets) = (self.root.join("store/secrets"), self.root.join("secrets"));
        if earlier.exists() && !secrets.exists() {
            fs::rename(&earlier, &secrets)
                .with_context(|| format!("cannot move {}", earlier.display()))?;
        }
        // Create the store first: the processes start concurrently, and not all of them may create
        // it.
        let store = camino::Utf8PathBuf::try_from(self.root.join("store"))?;
        ArtifactStore::open(&store).context("cannot create the artifact store")?;
        for name in ["admin", "you", "worker", "cloud", "peer"] {
            self.make_token(name)?;
        }
        self.make_certificates()
            .context("cannot create the farm's certificates")?;
        for id in 1..=MEMBERS {
            self.write_config(&format!("member-{id}"), &self.member_config(id))?;
        }
        for number in 1..=WORKERS {
            let config = self.worker_config(number, counter) + &worker_entries(mirrors);
            self.write_config(&format!("worker-{number}"), &config)?;
        }
        self.write_config("local-cloud", &self.cloud_config(permits))
    }

    /// Issues new certificates at every start, because the old ones may have expired and issuing is
    /// cheap.
    fn make_certificates(&self) -> anyhow::Result<()> {
        let lives = CertificateLifetime::defaults(SystemClock.wall());
        let path = self.root.join(AUTHORITY);
        create_key_directory(&self.root.join("tls"))?;
        let existing_ca = if path.exists() {
            Some(CertificateAuthority::from_bundle(&PemBundle::read(&path)?)?)
        } else {
            None
        };
        let good = |existing_ca: &CertificateAuthority| {
            existing_ca.certificate().not_after() > lives.now + lives.issuer
        };
        let authority = match existing_ca.filter(good) {
            Some(existing_ca) => existing_ca,
            None => {
                let new_ca = CertificateAuthority::create_root(FARM, lives.now, ROOT_LIFE)?;
                new_ca.bundle().replace(&path)?;
                new_ca
            }
        };
        let hosts = [Ipv4Addr::LOCALHOST.to_string()];
        for id in 1..=MEMBERS {
            let name = format!("member-{id}");
            let files = CertificateFiles::member(&authority, &name, &hosts, lives)?;
            files.replace(&self.tls_path(&name))?;
        }
        for number in 1..=WORKERS {
            let name = format!("worker-{number}");
            let files = CertificateFiles::worker(&authority, &name, lives)?;
            files.replace(&self.tls_path(&name))?;
        }
        Ok(())
    }

    fn tls_path(&self, name: &str) -> PathBuf {
        self.root.join("tls").join(name)
    }

    /// The file of a token.
    pub fn token_path(&self, name: &str) -> PathBuf {
        self.root.join("tokens").join(name)
    }

    fn make_token(&self, name: &str) -> anyhow::Result<()> {
        let path = self.token_path(name);
        let open_result = fs::OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&path);
        match open_result {
            Ok(mut file) => file
                .write_all(random::access_token().expose().as_bytes())
                .with_context(|| format!("cannot write {}", path.display())),
            Err(err) if err.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            Err(err) => Err(err).with_context(|| format!("cannot write {}", path.display())),
        }
    }

    /// Reads a token that [`QuickstartLayout::prepare`] created.
    pub fn token(&self, name: &str) -> anyhow::Result<Secret<String>> {
        let path = self.token_path(name);
        let text =
            fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
        if text.trim().is_empty() {
            bail!(
                "{} is empty; remove the data with --clean and start again",
                path.display()
            );
        }
        Ok(Secret::new(text.trim().to_owned()))
    }

    /// Saves a token that the farm issued.
    pub fn save_token(&self, name: &str, token: &str) -> anyhow::Result<()> {
        let path = self.token_path(name);
        fs::write(&path, token).with_context(|| format!("cannot write {}", path.display()))
    }

    fn config_path(&self, name: &str) -> PathBuf {
        self.root.join("config").join(format!("{name}.toml"))
    }

    fn write_config(&self, name: &str, text: &str) -> anyhow::Result<()> {
        let path = self.config_path(name);
        fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))
    }

    fn path(&self, parts: &str) -> String {
        toml::Value::from(self.root.join(parts).display().to_string()).to_string()
    }

    fn member_config(&self, id: u16) -> String {
        let peers: String = (1..=MEMBERS).fold(String::new(), |mut text, peer| {
            use std::fmt::Write as _;
            // Writing to a String does not fail.
            let _ = writeln!(text, "{peer} = \"{}\"", self.farm_port(peer));
            text
        });
        format!(
            "farm = \"{FARM}\"\nmember = {id}\nlisten = \"{}\"\ndata_dir = {}\nstore_dir = {}\n\
             git_dir = {}\nsecrets_dir = {}\npages = \"open\"\npeer_token_file = {}\nlease_ttl = \"{LEASE_TTL}\"\nheartbeat = \"{HEARTBEAT}\"\n\n[peers]\n{peers}\n\
             [tls]\ndir = {}\nlisten = \"{}\"\napi = \"plain\"\n",
            self.member(id),
            self.path(&format!("members/{id}")),
            self.path("store"),
            self.path("store/git"),
            self.path("secrets"),
            self.path("tokens/peer"),
            self.path(&format!("tls/member-{id}")),
            self.farm_port(id),
        )
    }

    fn worker_config(&self, number: u16, counter: SocketAddr) -> String {
        let quoted = |addresses: Vec<SocketAddr>| {
            let texts: Vec<String> = addresses.iter().map(|a| format!("\"{a}\"")).collect();
            texts.join(", ")
        };
        let coordinators = quoted((1..=MEMBERS).map(|id| self.farm_port(id)).collect());
        // Most of the space is for unpacked layers and disks. The rest is for packages and step
        // caches.
        let share = self.cache.bytes() / u64::from(WORKERS);
        let rest = ByteSize::from_bytes(share / 8);
        let layers = ByteSize::from_bytes(share - 2 * rest.bytes());
        let authorities = match Path::new(LOCAL_AUTHORITIES).read_dir() {
            Ok(_) => format!("authorities = [\"{LOCAL_AUTHORITIES}\"]\n"),
            Err(_) => String::new(),
        };
        let denied = quoted((1..=MEMBERS).map(|id| self.member(id)).collect());
        format!(
            "name = \"worker-{number}\"\ndata_dir = {}\nstore_dir = {}\ncoordinators = [{coordinators}]\n\
             listen = \"{}\"\nslots = 2\ngroups = \"{}.worker-{number}\"\n\n\
             [local_cloud]\naddress = \"{}\"\ntoken_file = {}\n\n\
             [bake]\nproxy_allow = [\"{counter}\"]\nproxy_deny = [{denied}]\nlayer_cache = \"{layers}\"\n\
             package_cache = \"{rest}\"\nstep_caches = \"{rest}\"\n{authorities}\n[tls]\ndir = {}\n",
            self.path(&format!("workers/{number}")),
            self.path("store"),
            self.worker_port(number),
            self.farm(),
            self.cloud(),
            self.path("tokens/cloud"),
            self.path(&format!("tls/worker-{number}")),
        )
    }

    fn cloud_config(&self, permits: &[String]) -> String {
        format!(
            "farm = \"{}\"\nlisten = \"{}\"\ndata_dir = {}\nstore_dir = {}\ntoken_file = {}\n\n\
             [permit]\nconnect = {permits:?}\n",
            self.farm(),
            self.cloud(),
            self.path("cloud"),
            self.path("store"),
            self.path("tokens/cloud"),
        )
    }

    /// Names of all processes, in start order.
    pub fn processes() -> Vec<String> {
        let members = (1..=MEMBERS).map(|id| format!("member-{id}"));
        let workers = (1..=WORKERS).map(|number| format!("worker-{number}"));
        members
            .chain(["local-cloud".to_owned()])
            .chain(workers)
            .collect()
    }

    /// Starts every process of the farm.
    pub fn start(&self, farm: &FarmNamespace) -> anyhow::Result<()> {
        for name in QuickstartLayout::processes() {
            farm.spawn(self.child(&name))?;
        }
        Ok(())
    }

    fn child(&self, name: &str) -> ChildSpec {
        let verb = if name.starts_with("member") {
            "coordinator"
        } else if name.starts_with("worker") {
            "worker"
        } else {
            "local-cloud"
        };
        let env: BTreeMap<String, String> = kept_variables(verb)
            .into_iter()
            .filter_map(|name| Some((name.to_owned(), oast_daemon::config::process_env(name)?)))
            .collect();
        ChildSpec {
            name: name.to_owned(),
            argv: vec![
                self.exe.display().to_string(),
                verb.to_owned(),
                "--config".to_owned(),
                self.config_path(name).display().to_string(),
            ],
            env,
            log: self.log(name),
        }
    }
}

/// The last lines of a log, for an error message.
pub fn last_log_lines(path: &Path, lines: usize) -> String {
    let text = fs::read_to_string(path).unwrap_or_default();
    let all: Vec<&str> = text.lines().collect();
    all[all.len().saturating_sub(lines)..].join("\n")
}

/// The environment variables that a daemon inherits. `verb` is its subcommand.
fn kept_variables(verb: &str) -> Vec<&'static str> {
    let mut names = [&ENV_KEPT[..], &oast_http::PROXY_VARIABLES[..]].concat();
    names.extend(["OAST_LOG", "TMPDIR"]);
    if verb == "coordinator" {
        names.extend(
            oast_coordinator::config::MEMBER_ENV
                .iter()
                .map(|key| key.var),
        );
    }
    if verb == "worker" {
        names.extend(oast_worker::config::ARCHIVE_ENV.map(|key| key.var));
    }
    names
}

#[cfg(test)]
mod tests {
    use oast_client::command::farm::quickstart::{CACHE, parse_permit};

    use oast_local_cloud::LocalCloudConfig;

    use super::*;

    #[test]
    fn only_members_inherit_the_mail_server() {
        assert!(kept_variables("coordinator").contains(&"OAST_MAIL_SERVER"));
        assert!(!kept_variables("worker").contains(&"OAST_MAIL_SERVER"));
    }

    #[test]
    fn workers_inherit_the_package_sources() {
        for name in ["OAST_WORKER_MIRRORS", "OAST_WORKER_PUBLIC_ARCHIVES"] {
            assert!(kept_variables("worker").contains(&name));
        }
    }

    #[test]
    fn permitted_targets_reach_the_local_cloud_and_are_never_the_farms_own() {
        let layout = QuickstartLayout::new("/farm".into(), "/oast".into(), 9000, CACHE);
        let permits = ["localhost:5432".to_owned()];
        layout.check_permits(&permits).unwrap();
        let config: LocalCloudConfig = toml::from_str(&layout.cloud_config(&permits)).unwrap();
        assert!(config.permit.allows_target("127.0.0.1:5432"));
        assert!(
            layout
                .check_permits(&["localhost:9001".to_owned()])
                .is_err()
        );
        assert!(parse_permit("127.0.0.1").is_err());
    }
}
