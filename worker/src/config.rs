//! The configuration of `oast worker`.
//!
//! Read once by [`oast_daemon::config`]; every field documents its meaning, unit, default and
//! limits.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::num::NonZeroU32;

use camino::{Utf8Path, Utf8PathBuf};
use oast_daemon::config::{
    ByteSize, ConfigError, ConfigProblems, EnvKey, EnvKind, EnvLookup, TimeSpan, Validate,
    parse_config,
};
use oast_daemon::telemetry::LogConfig;
use oast_model::document::reader::suggest_valid_name;
use oast_model::document::text;
use oast_model::task::{KINDS, WorkKind};
use oast_model::{names, site};
use oast_server::{MetricsAccess, PortLimits};
use oast_tls::MemberAddress;
use serde::Deserialize;
use serde::de::{Deserializer, Error as _};

use crate::address::MemberAddresses;

mod mirror;
mod registry;

pub use registry::RegistryConfig;

/// All task kinds.
pub const CAPABILITIES: [&str; KINDS] = WorkKind::CAPABILITIES;
/// Maximum concurrent tasks; more would only wait for each other.
pub const SLOTS_MAX: u32 = 256;
/// With a cache too small for one image, every bake would start from its base.
const LAYER_CACHE_MIN: u64 = 1 << 30;

/// Package managers need a few dozen MiB.
const STEP_MEMORY_MIN: u64 = 64 << 20;
/// Memory reserved for the worker and its machine, in addition to a step.
const MACHINE_MEMORY: u64 = 512 << 20;

/// The variables that select package sources. Quickstart passes them on to its workers.
pub const ARCHIVE_ENV: [EnvKey; 3] = [
    EnvKey {
        var: "OAST_WORKER_MIRRORS",
        field: "bake.mirrors",
        kind: EnvKind::List,
    },
    EnvKey {
        var: "OAST_WORKER_PUBLIC_ARCHIVES",
        field: "bake.public_archives",
        kind: EnvKind::Toml,
    },
    EnvKey {
        var: "OAST_WORKER_KEYRINGS",
        field: "bake.keyrings",
        kind: EnvKind::List,
    },
];

/// Environment variables of `oast worker`.
pub const ENV: [EnvKey; 9] = [
    ARCHIVE_ENV[0],
    ARCHIVE_ENV[1],
    ARCHIVE_ENV[2],
    EnvKey {
        var: "OAST_LOG",
        field: "log.filter",
        kind: EnvKind::Text,
    },
    EnvKey {
        var: "OAST_WORKER_NAME",
        field: "name",
        kind: EnvKind::Text,
    },
    EnvKey {
        var: "OAST_WORKER_DATA_DIR",
        field: "data_dir",
        kind: EnvKind::Text,
    },
    EnvKey {
        var: "OAST_WORKER_STORE_DIR",
        field: "store_dir",
        kind: EnvKind::Text,
    },
    EnvKey {
        var: "OAST_WORKER_COORDINATORS",
        field: "coordinators",
        kind: EnvKind::List,
    },
    EnvKey {
        var: "OAST_WORKER_TLS_DIR",
        field: "tls.dir",
        kind: EnvKind::Text,
    },
];

/// The configuration of a worker.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct WorkerConfig {
    /// Worker name, unique in the farm; the usual naming rules apply. Required.
    pub name: String,
    /// Directory for caches, locks and work in progress. Only one worker can use it at a time.
    /// Required.
    pub data_dir: Utf8PathBuf,
    /// Artifact store directory shared with the members. Default none: the worker transfers
    /// artifacts through the members and caches them in `store` under `data_dir`. It also does that
    /// once the farm has a storage account.
    pub store_dir: Option<Utf8PathBuf>,
    /// Size of the artifact cache; least recently used entries are evicted first. Default 20GiB, at
    /// least 1GiB.
    pub store_cache: ByteSize,
    /// Address on which the worker shares its artifact cache with the workers of its `region` that
    /// also set this, such as 0.0.0.0:7445. With 0.0.0.0, they call the IP address that the leader
    /// sees. Default none.
    pub share_cache: Option<SocketAddr>,
    /// Member addresses as `host:port`, at least one. The worker finds the leader through any of
    /// them. Names are resolved on each connection.
    #[serde(deserialize_with = "deserialize_members")]
    pub coordinators: Vec<MemberAddress>,
    /// A file with the worker's access token, for a farm without TLS. No default.
    pub token_file: Utf8PathBuf,
    /// Certificate settings for a farm with TLS, where no token is needed.
    pub tls: Option<WorkerTlsConfig>,
    /// The worker's region. Omit it in a single-region farm.
    pub region: Option<String>,
    /// Labels that the `placement` of teams and pipelines can require, such as `["pci"]`. Default
    /// none, at most 32.
    pub labels: Vec<String>,
    /// Maximum concurrent tasks, not counting batches, which mostly wait. Default 2, 1 to 256.
    pub slots: u32,
    /// Task kinds that the worker accepts. Default: all.
    pub capabilities: Vec<String>,
    /// Plain HTTP address for `/metrics` and `/healthz`, such as 0.0.0.0:9100 for a remote
    /// Prometheus. Default 127.0.0.1:0 (any free port).
    pub listen: SocketAddr,
    /// Access to `/metrics`. `open` (default) needs no authentication; `token` requires a token with
    /// farm-wide read access, which the leader checks.
    pub metrics: MetricsAccess,
    /// Connection to the local cloud, if there is one.
    pub local_cloud: Option<LocalCloudAccess>,
    /// Azure settings for a worker that publishes images and runs fleets there; see docs/guides/azure.md.
    /// Read at startup.
    pub azure: Option<serde_json::Value>,
    /// Bake settings.
    pub bake: BakeConfig,
    /// Settings for fetching sources.
    pub source: SourceConfig,
    /// Prometheus server for gates that do not set an address. Default none.
    pub prometheus: Option<String>,
    /// File with `USER:PASSWORD` or a bearer token, sent only to `prometheus`. Default none.
    pub prometheus_credentials_file: Option<Utf8PathBuf>,
    /// Safety margin between a batch's last change and the expiry of its lease. Default 1s; capped
    /// at half of the farm's lease TTL.
    pub lease_margin: TimeSpan,
    /// Name of the cgroups in which this worker tests images: letters, digits, dots and dashes.
    /// Default empty: derived from `data_dir`.
    pub groups: String,
    /// Path of the `oast` binary to run as the sandbox helper. Default /proc/self/exe.
    pub helper: Utf8PathBuf,
    /// Connection limits and timeouts.
    pub limits: PortLimits,
    /// Logging.
    pub log: LogConfig,
}

/// The worker's certificate.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WorkerTlsConfig {
    /// Directory with ca.pem and identity.pem, created when the worker joins. The worker owns it
    /// and renews the certificate there.
    pub dir: Utf8PathBuf,
}

/// Connection to the local cloud.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LocalCloudAccess {
    /// Address of the control API.
    pub address: SocketAddr,
    /// File with the token for the control API.
    pub token_file: Utf8PathBuf,
}

/// Bake settings.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct BakeConfig {
    /// Package mirrors, as URLs or tables, tried in order. Variable: `OAST_WORKER_MIRRORS`.
    #[serde(deserialize_with = "mirror::deserialize_mirrors")]
    pub mirrors: Vec<MirrorConfig>,
    /// The host's apt configuration, tried next. Default /etc/apt.
    pub apt_root: Utf8PathBuf,
    /// Whether a distribution's public archive is tried last. Default true. Variable:
    /// `OAST_WORKER_PUBLIC_ARCHIVES`.
    pub public_archives: bool,
    /// Keyring files that replace the built-in keys of Debian and Ubuntu. Variable:
    /// `OAST_WORKER_KEYRINGS`.
    pub keyrings: Vec<Utf8PathBuf>,
    /// HTTP proxy for package downloads. Default: taken from the environment.
    pub http_proxy: Option<String>,
    /// Otherwise blocked hosts (`host:port`) that steps may reach through the sandbox proxy, such
    /// as a mirror on this machine.
    pub proxy_allow: Vec<String>,
    /// Additional addresses to block for steps, on all ports: `10.0.0.0/8`, `10.0.0.1`,
    /// `10.0.0.1:443`. Default none: steps can reach private networks.
    pub proxy_deny: Vec<String>,
    /// Whether steps may reach names that only the company's proxy can resolve. Their addresses
    /// are not checked. Default false.
    pub proxy_remote_dns: bool,
    /// PEM files, or directories of them, with certificate authorities that steps trust in addition
    /// to the image's. They are not stored in the image. Default none.
    pub authorities: Vec<Utf8PathBuf>,
    /// Whether `network: host` is allowed in steps. Default false.
    pub allow_host_network: bool,
    /// Whether machine steps boot the image's systemd, which needs control groups. Default true.
    pub boot: bool,
    /// Size limit of the package cache. Default 4GiB.
    pub package_cache: ByteSize,
    /// Mirrors and logins for container registries.
    pub registries: Vec<RegistryConfig>,
    /// Size limit for the downloaded layers of registry images. Default 4GiB.
    pub registry_cache: ByteSize,
    /// Size limit for unpacked layers and disks. Least recently used entries are evicted first,
    /// never those in use. A running bake temporarily needs extra space. Default 20GiB, at least
    /// 1GiB.
    pub layer_cache: ByteSize,
    /// Free disk space to keep, by evicting unused layers and disks even below `layer_cache`.
    /// Default 2GiB, so that layers stay cached with the 6 GiB that quickstart requires.
    pub keep_free: ByteSize,
    /// Total size limit for directories that `run` steps cache between bakes. Default 4GiB.
    pub step_caches: ByteSize,
    /// Memory limit for all processes of a step, sampled five times per second. Default: the
    /// machine's memory minus 512MiB. At least 64MiB.
    pub step_memory: Option<ByteSize>,
    /// Number of CPUs that a step may use. Default: all.
    pub step_cpus: Option<NonZeroU32>,
    /// Number of final output lines shown when a step fails. The log has its own size limit.
    /// Default 20, at most 200.
    pub failure_lines: u32,
}

/// A configuration with no table but `[bake]`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct BakeOnlyConfig {
    bake: BakeConfig,
}

impl Validate for BakeOnlyConfig {
    fn validate(&self, problems: &mut ConfigProblems) {
        self.bake.validate_keyrings(problems);
    }
}

impl BakeConfig {
    /// The defaults, with the package sources that [`ARCHIVE_ENV`] selects.
    ///
    /// # Errors
    /// A variable has an invalid value.
    pub fn from_env(env: EnvLookup<'_>) -> Result<BakeConfig, ConfigError> {
        parse_config("", "defaults", &ARCHIVE_ENV, env).map(|config: BakeOnlyConfig| config.bake)
    }

    fn validate_keyrings(&self, problems: &mut ConfigProblems) {
        for file in &self.keyrings {
            // gpgv would look for a plain name in its own home directory.
            problems.require(
                file.is_absolute(),
                "bake.keyrings",
                format!("{file} must be an absolute path"),
            );
        }
    }

    /// Memory that one step may use, in bytes.
    pub fn step_memory(&self) -> u64 {
        let machine = rustix::system::sysinfo();
        let machine = machine.totalram.saturating_mul(u64::from(machine.mem_unit));
        let most = machine.saturating_sub(MACHINE_MEMORY).max(STEP_MEMORY_MIN);
        self.step_memory.map_or(most, ByteSize::bytes)
    }
}

impl Default for BakeConfig {
    fn default() -> Self {
        BakeConfig {
            mirrors: Vec::new(),
            apt_root: Utf8PathBuf::from("/etc/apt"),
            public_archives: true,
            keyrings: Vec::new(),
            http_proxy: None,
            proxy_allow: Vec::new(),
            proxy_deny: Vec::new(),
            proxy_remote_dns: false,
            authorities: Vec::new(),
            allow_host_network: false,
            boot: true,
            package_cache: ByteSize::from_bytes(4 << 30),
            registries: Vec::new(),
            registry_cache: ByteSize::from_bytes(4 << 30),
            layer_cache: ByteSize::from_bytes(20 << 30),
            keep_free: ByteSize::from_bytes(2 << 30),
            step_caches: ByteSize::from_bytes(4 << 30),
            step_memory: None,
            step_cpus: None,
            failure_lines: 20,
        }
    }
}

/// A package mirror.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MirrorConfig {
    /// URL of the directory that contains `dists/`.
    pub url: String,
    /// Suites to use this mirror for; empty means any that it has.
    #[serde(default)]
    pub suites: Vec<String>,
    /// Components to use; empty means the distribution's defaults.
    #[serde(default)]
    pub components: Vec<String>,
    /// Keyring files with the mirror's signing keys. Default: the distribution's keys.
    #[serde(default)]
    pub keyrings: Vec<Utf8PathBuf>,
    /// Whether an expired release file is an error. Default true.
    #[serde(default = "default_true")]
    pub check_valid_until: bool,
}

fn default_true() -> bool {
    true
}

/// Settings for fetching sources.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct SourceConfig {
    /// The git program. Default `git`, found in PATH.
    pub git: Utf8PathBuf,
    /// Whether repositories may be local directories (`file://` URLs or paths). Default false.
    pub allow_file: bool,
    /// Timeout for one fetch. Default 10m.
    pub timeout: TimeSpan,
    /// Maximum size of a source tree. Default 2GiB.
    pub tree_max: ByteSize,
    /// Maximum size of the cached Git repositories and their LFS objects. The least recently used
    /// repository is evicted first, and the most recent one stays. Default 10GiB.
    pub cache_max: ByteSize,
    /// Policy file with steps to add to every pipeline (`oast schema policy`). Read on every run,
    /// so changes need no restart. Use the same file on all workers. Default none.
    pub policy_file: Option<Utf8PathBuf>,
}

impl Default for SourceConfig {
    fn default() -> Self {
        SourceConfig {
            git: Utf8PathBuf::from("git"),
            allow_file: false,
            timeout: TimeSpan::from_secs(600),
            tree_max: ByteSize::from_bytes(2 << 30),
            cache_max: ByteSize::from_bytes(10 << 30),
            policy_file: None,
        }
    }
}

impl Default for WorkerConfig {
    fn default() -> Self {
        WorkerConfig {
            name: String::new(),
            data_dir: Utf8PathBuf::new(),
            store_dir: None,
            store_cache: ByteSize::from_bytes(20 << 30),
            share_cache: None,
            coordinators: Vec::new(),
            token_file: Utf8PathBuf::new(),
            tls: None,
            region: None,
            labels: Vec::new(),
            slots: 2,
            capabilities: CAPABILITIES.map(str::to_owned).to_vec(),
            listen: SocketAddr::from(([127, 0, 0, 1], 0)),
            metrics: MetricsAccess::default(),
            local_cloud: None,
            azure: None,
            bake: BakeConfig::default(),
            source: SourceConfig::default(),
            prometheus: None,
            prometheus_credentials_file: None,
            lease_margin: TimeSpan::from_secs(1),
            groups: String::new(),
            helper: Utf8PathBuf::from("/proc/self/exe"),
            limits: PortLimits::default(),
            log: LogConfig::default(),
        }
    }
}

impl WorkerConfig {
    /// Addresses that no step may reach: the farm's own.
    pub fn farm_addresses(&self) -> Vec<SocketAddr> {
        let cloud = self.local_cloud.iter().map(|cloud| cloud.address);
        let members = self.member_addresses().all();
        members
            .iter()
            .flat_map(MemberAddress::resolved)
            .chain(cloud)
            .collect()
    }

    /// The configured members, and those that this worker has learned of since.
    pub fn member_addresses(&self) -> MemberAddresses {
        MemberAddresses::load(self.folder("members.json"), &self.coordinators)
    }

    /// The name of this worker's control groups (`oast-NAME`), used for cleanup.
    pub fn group_name(&self) -> String {
        if !self.groups.is_empty() {
            return self.groups.clone();
        }
        let hash = blake3::hash(self.data_dir.as_str().as_bytes()).to_hex();
        format!("worker-{}", &hash[..12])
    }

    /// A folder of the data directory.
    pub fn folder(&self, name: &str) -> Utf8PathBuf {
        self.data_dir.join(name)
    }
}

impl Validate for WorkerConfig {
    fn validate(&self, problems: &mut ConfigProblems) {
        if let Err(why) = names::check(&self.name) {
            // The name is often the machine's hostname, which follows different rules.
            let suggestion =
                suggest_valid_name(&self.name).map(|name| format!("; did you mean `{name}`?"));
            let why = format!("{why}{}", suggestion.unwrap_or_default());
            problems.require(false, "name", why);
        }
        let folders = [
            ("data_dir", Some(&self.data_dir)),
            ("store_dir", self.store_dir.as_ref()),
        ];
        for (field, path) in folders {
            let absolute = path.is_none_or(|path| path.is_absolute());
            problems.require(absolute, field, "must be an absolute path");
        }
        problems.require(
            self.store_cache.bytes() >= LAYER_CACHE_MIN,
            "store_cache",
            "must be at least 1GiB to hold an image",
        );
        problems.require(
            self.prometheus.is_some() || self.prometheus_credentials_file.is_none(),
            "prometheus_credentials_file",
            "has no effect without `prometheus`, because the credentials are sent only to that \
             server",
        );
        let token = !self.token_file.as_str().is_empty();
        problems.require(
            token || self.tls.is_some(),
            "token_file",
            "is required unless the worker has a certificate (`dir` in [tls])",
        );
        if let Some(tls) = &self.tls {
            problems.require(tls.dir.is_absolute(), "tls.dir", "must be an absolute path");
        }
        let some = !self.coordinators.is_empty();
        problems.require(some, "coordinators", "must have at least one address");
        if let Some(region) = &self.region
            && let Err(why) = names::check(region)
        {
            problems.require(false, "region", why);
        }
        if let Err(why) = site::check_labels(self.labels.iter().map(String::as_str)) {
            problems.require(false, "labels", why);
        }
        problems.require(
            (1..=SLOTS_MAX).contains(&self.slots),
            "slots",
            format!("must be between 1 and {SLOTS_MAX}"),
        );
        let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.');
        problems.require(
            self.groups.chars().all(plain) && !self.groups.starts_with('.'),
            "groups",
            "must contain only letters, digits, dots and dashes, and must not begin with a dot",
        );
        for capability in &self.capabilities {
            problems.require(
                CAPABILITIES.contains(&capability.as_str()),
                "capabilities",
                format!("{capability:?} is not one of {}", CAPABILITIES.join(", ")),
            );
        }
        problems.require(
            self.bake.failure_lines <= 200,
            "bake.failure_lines",
            "must be at most 200",
        );
        problems.require(
            self.bake.layer_cache.bytes() >= LAYER_CACHE_MIN,
            "bake.layer_cache",
            "must be at least 1GiB to hold an image",
        );
        let memory = self.bake.step_memory;
        problems.require(
            memory.is_none_or(|memory| memory.bytes() >= STEP_MEMORY_MIN),
            "bake.step_memory",
            "must be at least 64MiB to run a package manager",
        );
        self.bake.validate_keyrings(problems);
        registry::validate_registries(&self.bake.registries, self.azure.is_some(), problems);
        self.limits.validate(problems);
    }
}

fn deserialize_members<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<MemberAddress>, D::Error> {
    let members = Vec::<String>::deserialize(deserializer)?;
    let members = members.iter().map(|member| member.parse());
    members
        .collect::<Result<_, String>>()
        .map_err(D::Error::custom)
}

/// The values of secrets by name.
pub type ConfiguredSecrets = BTreeMap<String, String>;

/// Reads a token file's first line, trimmed of whitespace.
///
/// # Errors
/// The file is unreadable or empty. The error names the file.
pub fn read_token(file: &Utf8Path) -> Result<oast_daemon::secret::Secret<String>, TokenFileError> {
    let unread = |err| TokenFileError::Read {
        file: file.to_owned(),
        err,
    };
    let bytes = std::fs::read(file).map_err(unread)?;
    let text = text::decode(bytes)
        .map_err(|why| unread(std::io::Error::new(std::io::ErrorKind::InvalidData, why)))?;
    match text.lines().next().map(str::trim) {
        Some(token) if !token.is_empty() => Ok(oast_daemon::secret::Secret::new(token.to_owned())),
        _ => Err(TokenFileError::Empty {
            file: file.to_owned(),
        }),
    }
}

/// A token file is of no use.
#[derive(Debug, thiserror::Error)]
pub enum TokenFileError {
    /// It cannot be read.
    #[error("cannot read the token file {file}")]
    Read {
        /// Which.
        file: Utf8PathBuf,
        #[source]
        err: std::io::Error,
    },
    /// It has nothing in it.
    #[error("the token file {file} is empty; write an access token to it")]
    Empty {
        /// Which.
        file: Utf8PathBuf,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = r#"
name = "w1"
data_dir = "/var/lib/oast/w1"
store_dir = "/var/lib/oast/store"
coordinators = ["127.0.0.1:7443"]
token_file = "/etc/oast/w1.token"
"#;

    fn parse(text: &str) -> Result<WorkerConfig, ConfigError> {
        parse_config(text, "worker.toml", &ENV, &|_| None)
    }

    #[test]
    fn a_minimal_configuration_gets_the_defaults() {
        let config = parse(GOOD).unwrap();
        assert_eq!(config.slots, 2);
        assert_eq!(config.capabilities, CAPABILITIES);
        assert!(!config.source.allow_file);
    }

    #[test]
    fn package_sources_come_from_the_file_or_from_variables() {
        let mirrors =
            r#"mirrors = ["http://a.test", { url = "http://b.test", suites = ["noble"] }]"#;
        let text = format!("{GOOD}[bake]\n{mirrors}\n");
        let bake = parse(&text).unwrap().bake;
        assert!(bake.public_archives && bake.mirrors[0].check_valid_until);
        assert_eq!(bake.mirrors[1].suites, ["noble"]);
        let error = parse(&text.replace("suites", "suits")).unwrap_err();
        assert!(error.to_string().contains("`suits`"), "{error}");

        let with = |(variable, value): (&str, &str)| {
            BakeConfig::from_env(&|name| (name == variable).then(|| value.to_owned()))
        };
        assert!(
            !with(oast_daemon::testing::NO_PUBLIC_ARCHIVES)
                .unwrap()
                .public_archives
        );
        let bake = with(("OAST_WORKER_MIRRORS", "http://a.test, http://b.test")).unwrap();
        assert_eq!(bake.mirrors[1].url, "http://b.test");
        assert_eq!(
            with(("OAST_WORKER_KEYRINGS", "/k.gpg")).unwrap().keyrings,
            ["/k.gpg"]
        );
        for key in ARCHIVE_ENV {
            let error = with((key.var, "word")).unwrap_err().to_string();
            assert!(error.contains(key.var), "{error}");
        }
    }

    #[test]
    fn member_addresses_accept_host_names_and_urls() {
        let of = |members: &str| {
            let text = GOOD.replace("[\"127.0.0.1:7443\"]", members);
            parse(&text).map(|config| config.coordinators)
        };
        let loopback = |members: Vec<MemberAddress>| {
            let found: Vec<SocketAddr> = members.iter().flat_map(MemberAddress::resolved).collect();
            !found.is_empty() && found.iter().all(|a| a.ip().is_loopback())
        };
        assert!(loopback(of("[\"localhost:7444\"]").unwrap()));
        assert!(loopback(of("[\"https://127.0.0.1:7444/\"]").unwrap()));
        for (members, part) in [
            ("[\"localhost\"]", "has no port"),
            ("[\"::1\"]", "has no port"),
            ("localhost:7444", "use \"localhost:7444\""),
        ] {
            let error = of(members).unwrap_err().to_string();
            assert!(error.contains(part), "{error}");
        }
        let env = |name: &str| {
            (name == "OAST_WORKER_COORDINATORS").then(|| "127.0.0.1:1, 127.0.0.1:2".to_owned())
        };
        let config: WorkerConfig = parse_config(GOOD, "worker.toml", &ENV, &env).unwrap();
        assert_eq!(config.coordinators.len(), 2);
    }

    #[test]
    fn a_value_without_its_unit_or_quotes_is_told_what_to_write() {
        for (line, part) in [
            ("[bake]\nallow_host_network = no\n", "use false"),
            ("[bake]\nallow_host_network = True\n", "use true"),
            ("[source]\ntimeout = 600\n", "did you mean 600s?"),
            ("[source]\ntimeout = 10m\n", "use \"10m\""),
            ("[source]\ntree_max = 2147483648\n", "did you mean 2GiB?"),
        ] {
            let error = parse(&format!("{GOOD}{line}")).unwrap_err().to_string();
            assert!(error.contains(part), "{line}: {error}");
            assert!(error.starts_with("worker.toml:8:"), "{error}");
        }
        let named = GOOD.replace("\"w1\"", "\"DESKTOP-1\"");
        let error = parse(&named).unwrap_err().to_string();
        assert!(error.contains("did you mean `desktop-1`?"), "{error}");
    }

    #[test]
    fn the_farms_folder_and_a_shared_cache_are_optional() {
        let far = GOOD.replace("store_dir = \"/var/lib/oast/store\"\n", "");
        let cloud = "[local_cloud]\naddress = \"127.0.0.1:1\"\ntoken_file = \"/t\"\n";
        let config = parse(&format!("{far}{cloud}")).unwrap();
        assert_eq!((config.store_dir, config.share_cache), (None, None));
        let named = format!("share_cache = \"near:7445\"\n{far}");
        let error = parse(&named).unwrap_err().to_string();
        assert_eq!(error, "worker.toml:1:15: invalid socket address syntax");
    }

    #[test]
    fn all_configuration_errors_are_reported_together() {
        let error = parse("slots = 0\ncapabilities = [\"bakes\"]\nlabels = [\"a=b\"]").unwrap_err();
        let text = error.to_string();
        for field in [
            "name:",
            "data_dir:",
            "coordinators:",
            "slots:",
            "bakes",
            "a=b",
        ] {
            assert!(text.contains(field), "{field} is not in {text}");
        }
    }
}
