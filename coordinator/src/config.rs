//! The configuration of a member: `oast coordinator --config FILE`.

mod backup;
mod export;
mod notifications;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use camino::Utf8PathBuf;
use oast_artifacts::LocalSpace;
use oast_daemon::config::{
    ByteSize, COMMON_ENV, ConfigProblems, EnvKey, EnvKind, TimeSpan, Validate,
};
use oast_daemon::telemetry::LogConfig;
use oast_identity::config::{OidcConfig, WorkloadConfig};
use oast_ledger::schedule::RESERVE;
use oast_ledger::state::VERSION;
use oast_model::cluster::is_address;
use oast_model::feature::Feature;
use oast_model::names::TeamName;
use oast_model::resource::check::{DAYS_KEPT_MAX, RUNS_KEPT_MAX};
use oast_model::resource::{DAYS_KEPT, RUNS_KEPT, RetentionPolicy};
use oast_server::{MetricsAccess, PortLimits};
use oast_tls::LEAF_LIFE;
use serde::Deserialize;

use crate::store_place::{ConfiguredStore, StorePlace};

pub use backup::BackupConfig;
pub use export::ExportConfig;
pub(crate) use notifications::is_mail_address;
pub use notifications::{MailConfig, MailSecurity, NotificationsConfig};

const DAY_SECONDS: u64 = 24 * 60 * 60;
/// The minimum reserve: opening the log and state writes about a megabyte.
const DISK_RESERVE_MIN: u64 = 4 << 20;

/// The variables that override a member's file. They reach the members of a quickstart farm too.
pub const MEMBER_ENV: [EnvKey; 6] = [
    COMMON_ENV[0],
    env_key("OAST_PUBLIC_URL", "public_url", EnvKind::Text),
    env_key(
        "OAST_NOTIFICATIONS_ALLOW",
        "notifications.allow",
        EnvKind::List,
    ),
    env_key(
        "OAST_MAIL_SERVER",
        "notifications.mail.server",
        EnvKind::Text,
    ),
    env_key("OAST_MAIL_FROM", "notifications.mail.from", EnvKind::Text),
    env_key(
        "OAST_MAIL_SECURITY",
        "notifications.mail.security",
        EnvKind::Text,
    ),
];

const fn env_key(var: &'static str, field: &'static str, kind: EnvKind) -> EnvKey {
    EnvKey { var, field, kind }
}

/// The configuration file of a member, in TOML.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct CoordinatorConfig {
    /// Farm name; must match on all members. Members of other farms are rejected.
    pub farm: String,
    /// This member's Raft id, starting at 1. Never reuse it for another data directory. Omit it
    /// with `join`, where the cluster assigns the id.
    pub member: u64,
    /// Initial members, including this one, as id to `host:port` (with `tls`, their `tls.listen`
    /// ports). Must match on all members. Used only for bootstrap; the cluster then tracks
    /// membership.
    pub peers: BTreeMap<String, String>,
    /// Members of a running farm as `host:port`; one reachable member is enough. Replaces `member`
    /// and `peers` for a member added with `oast operator raft add-learner`.
    pub join: Vec<String>,
    /// The `host:port` that other members connect to. Default: this member's entry in `peers`, else
    /// `tls.listen`, else `listen`.
    pub advertise: Option<String>,
    /// Address of the API port, which also serves web pages, Git and webhooks. Without `tls` it
    /// serves workers and peers too, and must be a loopback address.
    pub listen: SocketAddr,
    /// Address at which users and Git hosts reach the farm, such as `https://oast.example.com`. Links
    /// in statuses and notifications start with it, and so does the redirect URI of `oast login`.
    /// It has no path. Default: this member's API address.
    pub public_url: Option<String>,
    /// TLS settings. Default none, for a farm on one machine.
    pub tls: Option<MemberTlsConfig>,
    /// Access to web pages. `token` (default) requires a token. `open` also admits local clients
    /// over plain HTTP; behind a proxy that sets no forwarding header, that makes all pages public.
    pub pages: PagesAccess,
    /// Access to `/metrics` on the API port. `open` (default) needs no authentication; `token`
    /// requires a token with farm-wide read access.
    pub metrics: MetricsAccess,
    /// OpenID Connect sign-in for users. Default none: access tokens only. Must match on all
    /// members.
    pub sign_in: Option<OidcConfig>,
    /// CI jobs that authenticate with a workload identity. Default none. Must match on all members.
    pub workloads: Vec<WorkloadConfig>,
    /// This member's own directory for its log, state and snapshots.
    pub data_dir: PathBuf,
    /// Container of a new farm's artifact store, such as `https://acme.blob.core.windows.net/oast`.
    /// Members then share no directory. Default none: `store_dir`. A running farm moves with `oast
    /// operator store migrate`.
    pub store: Option<String>,
    /// Access to the storage account: `credential`, `cloud` and `authorities`, as in a worker's
    /// `[azure]` table, or `sas_file` instead of `credential`. Default: the machine's managed
    /// identity.
    pub store_azure: serde_json::Value,
    /// Artifact store directory, shared with the workers and the other members. Unused with a
    /// storage account.
    pub store_dir: PathBuf,
    /// Directory shared only by members, for data that workers must not read (see `git_dir`,
    /// `secrets_dir`). Default: `store_dir`, which is safe only if no untrusted worker can read the
    /// store.
    pub private_dir: Option<PathBuf>,
    /// Directory of hosted Git repositories, shared by the members. Workers that cannot find it in
    /// the store fetch from the members. Default: `git` in `private_dir`.
    pub git_dir: Option<PathBuf>,
    /// Directory of secret values and the signing key below cluster version 4, which imports them.
    /// Shared by the members. Default: `secrets` in `private_dir`.
    pub secrets_dir: Option<PathBuf>,
    /// File with the key material that encrypts secrets and the signing key. Must match on all
    /// members and stay apart from backups. Default: the peer secret in `peer_token_file`.
    pub secrets_key_file: Option<PathBuf>,
    /// Previous `secrets_key_file` or `peer_token_file` files, used to decrypt older values.
    /// Default none.
    pub old_secrets_key_files: Vec<PathBuf>,
    /// Azure key vaults, each holding one team's secrets. Default none. Must match on all members.
    pub key_vaults: Vec<KeyVault>,
    /// Signing key (ed25519, PKCS #8 PEM) that a new farm or `oast operator keys rotate` adopts.
    /// Must match on all members. Default: a generated key.
    pub signing_key_file: Option<PathBuf>,
    /// File with the peer secret, which authenticates members to each other and authorizes
    /// `InitFarm`.
    pub peer_token_file: PathBuf,
    /// Time without a heartbeat after which a worker's lease expires. Default 15s; 1s to 10m.
    pub lease_ttl: TimeSpan,
    /// Worker heartbeat interval. Default 2s; at most a third of `lease_ttl`.
    pub heartbeat: TimeSpan,
    /// Batch slots reserved for rollbacks and repairs. Default 1. Capped at a quarter of the slots
    /// that can run batches, so a farm with three reserves none. Must match on all members.
    pub reserve_slots: u32,
    /// Finished runs to keep per team, unless the team sets `retention`. Default 10000; 1
    /// to 10000000.
    pub retention_runs: u32,
    /// Days to keep finished runs. Default 90; 1 to 3650.
    pub retention_days: u32,
    /// Days to keep audit records, at least 1. Default: forever.
    pub retention_audit_days: Option<u32>,
    /// How long to keep unreferenced artifacts, and cached layers that no version has used. Default
    /// 30d; at least 1d.
    pub keep_unused: TimeSpan,
    /// Scheduled complete backups. Default none.
    pub backup: Option<BackupConfig>,
    /// Raft tick interval. Default 50ms; 10ms to 1s. Must match on all members.
    pub tick: TimeSpan,
    /// Free space to keep for `data_dir`. Below it the member rejects writes; below a quarter it
    /// stops replicating. An extra 24 MiB ballast file lets it start on a full disk. Default
    /// 256MiB; at least 4MiB.
    pub disk_reserve: ByteSize,
    /// Free space to keep in `store_dir` and `git_dir` for logs and records. Below it, members
    /// reject uploads, pushes and workers' artifacts. Default 256MiB; capped at a tenth of the file
    /// system.
    pub store_reserve: ByteSize,
    /// Highest cluster version that this member advertises, to postpone finishing a rolling
    /// upgrade. Default: the highest that the binary supports; lower values behave like an older
    /// binary.
    pub cluster_version_cap: Option<u32>,
    /// The mail server, and the addresses that notifications may reach. Must match on all members.
    pub notifications: NotificationsConfig,
    /// Where the leader sends the farm's records. Default: nowhere. Must match on all members.
    pub export: ExportConfig,
    /// Logging.
    pub log: LogConfig,
    /// Connection limits and timeouts.
    pub limits: PortLimits,
}

/// TLS settings of a member.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MemberTlsConfig {
    /// Directory with ca.pem, identity.pem and issuer.pem from `oast operator pki issue member`. If
    /// it contains people.pem, the API port presents that certificate instead.
    pub dir: PathBuf,
    /// Address of the internal (mutual TLS) port for members and workers.
    pub listen: SocketAddr,
    /// Whether the API port uses TLS. Default `tls`; `plain` is allowed only on loopback.
    #[serde(default, alias = "people")]
    pub api: UserPortSecurity,
    /// Lifetime of the certificates that this member issues to itself and to workers. They are
    /// renewed after two thirds of it. Default 30d; 5s to 365d.
    #[serde(default = "leaf_life")]
    pub life: TimeSpan,
}

/// A key vault that supplies a team's secrets.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeyVault {
    /// Vault URL, such as `https://shop.vault.azure.net`.
    pub url: String,
    /// Team that receives the secrets, with names in lower case. They replace values that were set
    /// manually.
    pub team: TeamName,
    /// The team's id. Needed only if it has the name of a deleted team; `oast secret list` names it.
    #[serde(default)]
    pub team_id: Option<u64>,
    /// Polling interval. Default 5m; at least 1s.
    #[serde(default = "default_poll_interval")]
    pub every: TimeSpan,
    /// Azure access: `credential`, `cloud` and `authorities`, as in a worker's `[azure]` table.
    /// Default: the machine's managed identity.
    #[serde(default)]
    pub azure: serde_json::Value,
}

fn default_poll_interval() -> TimeSpan {
    TimeSpan::from_secs(300)
}

/// Anonymous access to web pages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PagesAccess {
    /// A token is required.
    #[default]
    Token,
    /// Local clients need no token.
    Open,
}

/// The transport of the API port.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum UserPortSecurity {
    /// With `https://`.
    #[default]
    Tls,
    /// With `http://`, from this machine only.
    Plain,
}

fn leaf_life() -> TimeSpan {
    TimeSpan::from_secs(LEAF_LIFE.as_secs())
}

impl Default for CoordinatorConfig {
    fn default() -> Self {
        CoordinatorConfig {
            farm: String::new(),
            member: 0,
            peers: BTreeMap::new(),
            join: Vec::new(),
            advertise: None,
            listen: SocketAddr::from(([127, 0, 0, 1], 7443)),
            public_url: None,
            tls: None,
            pages: PagesAccess::default(),
            metrics: MetricsAccess::default(),
            sign_in: None,
            workloads: Vec::new(),
            data_dir: PathBuf::from("/var/lib/oast/coordinator"),
            store: None,
            store_azure: serde_json::Value::Null,
            store_dir: PathBuf::from("/var/lib/oast/store"),
            private_dir: None,
            git_dir: None,
            secrets_dir: None,
            secrets_key_file: None,
            old_secrets_key_files: Vec::new(),
            key_vaults: Vec::new(),
            signing_key_file: None,
            peer_token_file: PathBuf::from("/etc/oast/peer.token"),
            lease_ttl: TimeSpan::from_secs(15),
            heartbeat: TimeSpan::from_secs(2),
            reserve_slots: RESERVE,
            retention_runs: RUNS_KEPT,
            retention_days: DAYS_KEPT,
            retention_audit_days: None,
            keep_unused: TimeSpan::from_secs(30 * DAY_SECONDS),
            backup: None,
            tick: TimeSpan::from_millis(50),
            disk_reserve: ByteSize::from_bytes(256 << 20),
            store_reserve: ByteSize::from_bytes(256 << 20),
            cluster_version_cap: None,
            notifications: NotificationsConfig::default(),
            export: ExportConfig::default(),
            log: LogConfig::default(),
            limits: PortLimits::default(),
        }
    }
}

impl CoordinatorConfig {
    /// Peers by id. Requires a valid configuration.
    pub fn peers_by_id(&self) -> BTreeMap<u64, String> {
        self.peers
            .iter()
            .filter_map(|(id, address)| Some((id.parse().ok()?, address.clone())))
            .collect()
    }

    /// The start of links to the farm, without a final slash. `bound` is the API port's address.
    pub fn base_url(&self, bound: &str) -> String {
        if let Some(url) = &self.public_url {
            return url.trim_end_matches('/').to_owned();
        }
        // No user can open 0.0.0.0, but the name by which other members know this one may work.
        let own_address = self.peers.get(&self.member.to_string());
        let own_address = self.advertise.as_ref().or(own_address);
        let host = own_address.and_then(|address| address.rsplit_once(':'));
        match (host, bound.split_once("://"), bound.rsplit_once(':')) {
            (Some((host, _)), Some((scheme, _)), Some((_, port)))
                if self.listen.ip().is_unspecified() =>
            {
                format!("{scheme}://{host}:{port}")
            }
            _ => bound.to_owned(),
        }
    }

    /// How long finished work is kept.
    pub fn retention(&self) -> RetentionPolicy {
        RetentionPolicy {
            runs: self.retention_runs,
            days: self.retention_days,
        }
    }

    /// The highest cluster version that this member supports.
    pub fn supported_version(&self) -> u32 {
        self.cluster_version_cap.unwrap_or(VERSION).min(VERSION)
    }

    /// Warnings to log about settings that work but should be changed.
    pub fn advice(&self) -> Vec<String> {
        let mut advice = Vec::new();
        // This setting declares that no worker mounts the store.
        let is_accepted = self.private_dir.as_ref() == Some(&self.store_dir);
        let private = [self.git_dir(), self.secrets_dir()];
        let is_shared = private.iter().any(|dir| dir.starts_with(&self.store_dir));
        if self.tls.is_some() && self.store.is_none() && is_shared && !is_accepted {
            let store_display = self.store_dir.display();
            advice.push(format!(
                "Hosted repositories, secrets or the signing key are in {store_display}, which \
                 workers that share the store can read. Stop the members, run `oast operator \
                 move-private --config FILE --to FOLDER` on one of them, and set `private_dir` on \
                 each, with no `git_dir` or `secrets_dir` in the store. If no worker shares the \
                 store, set `private_dir` to {store_display}."
            ));
        }
        advice.extend(self.sign_in.iter().flat_map(OidcConfig::advice));
        advice
    }

    /// The store that this file names. A member uses [`crate::store_place::current_place`].
    pub fn store_place(&self) -> StorePlace {
        match self.configured_store() {
            ConfiguredStore {
                account: Some(url), ..
            } => StorePlace::Account(url),
            ConfiguredStore { folder, .. } => StorePlace::Folder(folder),
        }
    }

    /// Both keys that name a store.
    pub fn configured_store(&self) -> ConfiguredStore {
        let url = self.store.as_deref();
        ConfiguredStore {
            folder: self.store_dir.clone(),
            account: url.map(|url| url.trim_end_matches('/').to_owned()),
        }
    }

    /// This member's staging area and read cache for a storage account.
    pub fn local_space(&self) -> LocalSpace {
        // TOML is UTF-8, so nothing is lost.
        let folder = self.data_dir.join("store");
        LocalSpace::new(Utf8PathBuf::from(folder.to_string_lossy().into_owned()))
    }

    /// The directory of hosted repositories.
    pub fn git_dir(&self) -> PathBuf {
        self.git_dir
            .clone()
            .unwrap_or_else(|| self.private_dir().join("git"))
    }

    fn private_dir(&self) -> &Path {
        self.private_dir.as_ref().unwrap_or(&self.store_dir)
    }

    /// The directory of secret values.
    pub fn secrets_dir(&self) -> PathBuf {
        self.secrets_dir
            .clone()
            .unwrap_or_else(|| self.private_dir().join("secrets"))
    }
}

impl Validate for CoordinatorConfig {
    fn validate(&self, problems: &mut ConfigProblems) {
        let name_check = oast_model::names::check(&self.farm);
        problems.require(
            name_check.is_ok(),
            "farm",
            "must be a name such as `acme` (a-z, 0-9, -)",
        );
        if self.join.is_empty() {
            problems.require(
                self.member > 0,
                "member",
                "must be at least 1 (or use `join`)",
            );
            problems.require(
                self.peers.contains_key(&self.member.to_string()),
                "peers",
                format!("must contain this member, {}", self.member),
            );
        } else {
            problems.require(
                self.member == 0 && self.peers.is_empty(),
                "join",
                "cannot be used together with `member` and `peers`: the cluster assigns the ID",
            );
        }
        problems.require(
            self.disk_reserve.bytes() >= DISK_RESERVE_MIN,
            "disk_reserve",
            "must be at least 4MiB",
        );
        problems.require(
            self.cluster_version_cap != Some(0),
            "cluster_version_cap",
            "must be at least 1",
        );
        let since = Feature::StoreAccounts.cluster_version();
        problems.require(
            self.store.is_none() || self.supported_version() >= since,
            "store",
            format!("requires cluster version {since}: raise `cluster_version_cap`"),
        );
        for (id, address) in &self.peers {
            let number = id.parse::<u64>().is_ok_and(|id| id > 0);
            problems.require(
                number,
                "peers",
                format!("`{id}` is not a valid member ID: use a positive integer"),
            );
            problems.require(
                is_address(address),
                "peers",
                format!("`{address}` is not a valid host:port address"),
            );
        }
        for (field, addresses) in [
            ("join", self.join.as_slice()),
            ("advertise", self.advertise.as_slice()),
        ] {
            for address in addresses {
                let problem = format!("`{address}` is not a valid host:port address");
                problems.require(is_address(address), field, problem);
            }
        }
        let ttl = self.lease_ttl.as_millis();
        problems.require(
            (1_000..=600_000).contains(&ttl),
            "lease_ttl",
            "must be between 1s and 10m",
        );
        let beat = self.heartbeat.as_millis();
        problems.require(
            beat > 0 && beat * 3 <= ttl,
            "heartbeat",
            format!("must be at most a third of lease_ttl ({})", self.lease_ttl),
        );
        problems.require(
            (1..=RUNS_KEPT_MAX).contains(&self.retention_runs),
            "retention_runs",
            format!("must be between 1 and {RUNS_KEPT_MAX}"),
        );
        problems.require(
            (1..=DAYS_KEPT_MAX).contains(&self.retention_days),
            "retention_days",
            format!("must be between 1 and {DAYS_KEPT_MAX}"),
        );
        problems.require(
            self.retention_audit_days != Some(0),
            "retention_audit_days",
            "must be at least 1",
        );
        problems.require(
            self.keep_unused >= TimeSpan::from_secs(DAY_SECONDS),
            "keep_unused",
            "must be at least 1d",
        );
        let tick = self.tick.as_millis();
        problems.require(
            (10..=1_000).contains(&tick),
            "tick",
            "must be between 10ms and 1s",
        );
        if let Some(tls) = &self.tls {
            problems.require(
                tls.listen.port() == 0 || tls.listen != self.listen,
                "tls.listen",
                "must differ from `listen`: workers authenticate with certificates, whereas users \
                 authenticate with tokens",
            );
            problems.require(
                (5_000..=365 * 86_400_000).contains(&tls.life.as_millis()),
                "tls.life",
                "must be between 5s and 365d",
            );
        }
        if let Some(backup) = &self.backup {
            backup.validate(
                &[&self.data_dir, &self.store_dir, &self.git_dir()],
                problems,
            );
        }
        for vault in &self.key_vaults {
            problems.require(
                vault.every >= TimeSpan::from_secs(1),
                "key_vaults.every",
                "must be at least 1s",
            );
        }
        oast_identity::config::validate_identity_config(
            self.sign_in.as_ref(),
            &self.workloads,
            problems,
        );
        problems.require(
            self.public_url.as_deref().is_none_or(is_base_url),
            "public_url",
            "must be a URL such as https://oast.example.com, without a user, path, query or \
             fragment",
        );
        self.notifications.validate(problems);
        self.export.validate(problems);
        self.limits.validate(problems);
    }
}

/// The pages link from the root of their host, so they cannot work below a path.
fn is_base_url(text: &str) -> bool {
    let rest = text.strip_prefix("https://");
    let rest = rest.or_else(|| text.strip_prefix("http://"));
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-._~:[]%".contains(c);
    let host = rest.map(|rest| rest.trim_end_matches('/'));
    host.is_some_and(|host| !host.is_empty() && host.chars().all(is_plain))
}

#[cfg(test)]
mod tests {
    use super::*;
    use oast_daemon::config::parse_config;

    #[test]
    fn a_member_that_joins_needs_only_one_other_and_no_id() {
        let text = "farm = 'acme'\njoin = ['10.0.0.1:7443']\nadvertise = '10.0.0.4:7443'\n";
        let config =
            parse_config::<CoordinatorConfig>(text, "c.toml", &[], &|_| None).expect("good");
        assert_eq!(config.join, ["10.0.0.1:7443"]);
        let both = format!("{text}member = 4\n");
        let error = parse_config::<CoordinatorConfig>(&both, "c.toml", &[], &|_| None)
            .expect_err("two ways to an id")
            .to_string();
        assert!(error.contains("join:"), "{error}");
    }

    #[test]
    fn secrets_in_the_shared_store_cause_a_warning_when_tls_is_enabled() {
        let text = "farm = 'acme'\nmember = 1\nstore_dir = '/s'\n[peers]\n1 = '10.0.0.1:7444'\n";
        let read = |text: &str| parse_config::<CoordinatorConfig>(text, "c.toml", &[], &|_| None);
        let alone = read(text).expect("good");
        assert!(alone.advice().is_empty(), "one machine, one user");
        let tls = format!("{text}[tls]\ndir = '/t'\nlisten = '0.0.0.0:7444'\n");
        let advice = read(&tls).expect("good").advice();
        assert!(advice[0].contains("are in /s,") && advice[0].contains("`private_dir`"));
        let apart = format!("private_dir = '/private'\n{tls}");
        assert!(read(&apart).expect("good").advice().is_empty());
        for (settings, warnings) in [
            ("private_dir = '/private'\nsecrets_dir = '/s/secrets'", 1),
            ("git_dir = '/s/git'\nsecrets_dir = '/secrets'", 1),
            ("private_dir = '/s/private'", 1),
            ("private_dir = '/s'", 0),
        ] {
            let config = read(&format!("{settings}\n{tls}")).expect("good");
            assert_eq!(config.advice().len(), warnings, "{settings}");
        }
    }

    #[test]
    fn the_security_of_the_api_port_keeps_its_earlier_name() {
        let text = "farm = 'acme'\nmember = 1\n[peers]\n1 = '10.0.0.1:7444'\n";
        for key in ["api", "people"] {
            let text =
                format!("{text}[tls]\ndir = '/t'\nlisten = '0.0.0.0:7444'\n{key} = 'plain'\n");
            let config =
                parse_config::<CoordinatorConfig>(&text, "c.toml", &[], &|_| None).expect("good");
            assert_eq!(config.tls.expect("a table").api, UserPortSecurity::Plain);
        }
    }

    #[test]
    fn all_configuration_errors_are_reported_together() {
        let text = "farm = 'A'\nlease_ttl = '2s'\nheartbeat = '1s'\n[peers]\nx = 'here'\n";
        let error = parse_config::<CoordinatorConfig>(text, "c.toml", &[], &|_| None)
            .expect_err("nothing of it is right")
            .to_string();
        for part in [
            "farm:",
            "member:",
            "`x` is not a valid member ID",
            "`here` is not a valid host:port",
            "heartbeat:",
        ] {
            assert!(error.contains(part), "{part} in {error}");
        }
    }
}
