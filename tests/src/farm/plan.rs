//! What a farm consists of, and its start.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, Result};
use oast_daemon::random;
use oast_model::digest::Digest;
use oast_sandbox::isolate::{FarmNamespace, FarmSpec};

use super::net::Net;
use super::process::listen;
use super::shared_base::SharedBase;
use super::{FAR_PORT, FARM_PORT, FAULTS, Farm, TOKENS};
use crate::account::TestAccount;
use crate::delay::{Distance, Link};
use crate::faults::Disks;
use crate::need;
use crate::ports::Ports;

/// Puts what an earlier farm left into the folder of one that begins, for the ports that this one
/// has. Its tokens, in `tokens/`, are the earlier farm's.
pub type Found = fn(&Path, &Ports) -> Result<()>;

/// What a farm consists of.
#[derive(Clone, Debug)]
pub struct Plan {
    pub(super) oast: PathBuf,
    pub(super) members: u16,
    pub(super) spares: u16,
    pub(super) workers: Vec<Vec<&'static str>>,
    pub(super) cloud: bool,
    pub(super) worker_extra: String,
    pub(super) member_extra: String,
    /// The lines `lease_ttl` and `heartbeat`, or nothing.
    pub(super) lease_timing: &'static str,
    pub(super) env: Vec<(String, String)>,
    pub(super) cloud_extra: String,
    pub(super) cache: Option<PathBuf>,
    pub(super) shared_base: bool,
    pub(super) far_store: bool,
    pub(super) linked_store: Option<PathBuf>,
    /// The container's URL, if the farm starts on an account.
    pub(super) account: Option<String>,
    /// The line `store_azure`, or nothing.
    pub(super) account_access: String,
    pub(super) tls: Option<String>,
    pub(super) disks: Disks,
    pub(super) networks: bool,
    pub(super) apart: Option<Duration>,
    pub(super) link: Option<Link>,
    pub(super) older: Option<PathBuf>,
    pub(super) found: Option<Found>,
    /// The folder of the farm whose hosts this one replaces.
    pub(super) replaced: Option<PathBuf>,
}

impl Plan {
    /// Three members and nothing else.
    #[must_use]
    pub fn new(oast: &Path) -> Plan {
        Plan {
            oast: oast.to_owned(),
            members: 3,
            spares: 0,
            workers: Vec::new(),
            cloud: false,
            worker_extra: String::new(),
            member_extra: String::new(),
            lease_timing: "lease_ttl = \"3s\"\nheartbeat = \"500ms\"\n",
            env: Vec::new(),
            cloud_extra: String::new(),
            cache: None,
            shared_base: false,
            far_store: false,
            linked_store: None,
            account: None,
            account_access: String::new(),
            tls: None,
            disks: Disks::Healthy,
            networks: false,
            apart: None,
            link: None,
            older: None,
            found: None,
            replaced: None,
        }
    }

    /// Every process begins with this program, see [`Farm::install`].
    #[must_use]
    pub fn older(mut self, program: &Path) -> Plan {
        self.older = Some(program.to_owned());
        self
    }

    /// The farm goes on with what an earlier one left, which had a name already.
    #[must_use]
    pub fn found(mut self, found: Found) -> Plan {
        self.found = Some(found);
        self
    }

    /// New, empty hosts for a farm: they have its tokens, and nothing runs until [`Farm::resume`].
    #[must_use]
    pub fn replacing(mut self, farm: &Farm) -> Plan {
        self.replaced = Some(farm.folder().to_owned());
        self
    }

    /// Certificates that live this long (`30d`, `8s`), between members and workers; the workers
    /// join with one-time tokens. The API ports stay plain.
    #[must_use]
    pub fn tls(mut self, life: &str) -> Plan {
        self.tls = Some(life.to_owned());
        self
    }

    /// That many members.
    #[must_use]
    pub fn members(mut self, members: u16) -> Plan {
        self.members = members;
        self
    }

    /// Leases and heartbeats as in production, instead of the short ones of tests.
    #[must_use]
    pub fn default_leases(mut self) -> Plan {
        self.lease_timing = "";
        self
    }

    /// That many members more that are not started: they are to join later.
    #[must_use]
    pub fn spares(mut self, spares: u16) -> Plan {
        self.spares = spares;
        self
    }

    /// One more worker, for these kinds of task.
    #[must_use]
    pub fn worker(mut self, capabilities: &[&'static str]) -> Plan {
        self.workers.push(capabilities.to_vec());
        self
    }

    /// The local cloud too.
    #[must_use]
    pub fn cloud(mut self) -> Plan {
        self.cloud = true;
        self
    }

    /// Lines at the end of each worker's configuration.
    #[must_use]
    pub fn worker_extra(mut self, toml: &str) -> Plan {
        self.worker_extra = toml.to_owned();
        self
    }

    /// Lines for each member's configuration, outside of any table.
    #[must_use]
    pub fn member_extra(mut self, toml: &str) -> Plan {
        self.member_extra = toml.to_owned();
        self
    }

    /// A variable for every process.
    #[must_use]
    pub fn env(mut self, key: &str, value: &str) -> Plan {
        self.env.push((key.to_owned(), value.to_owned()));
        self
    }

    /// Lines at the end of the local cloud's configuration.
    #[must_use]
    pub fn cloud_extra(mut self, toml: &str) -> Plan {
        self.cloud_extra = toml.to_owned();
        self
    }

    /// Packages that workers fetched stay in this folder for the next farm.
    #[must_use]
    pub fn package_cache(mut self, folder: PathBuf) -> Plan {
        self.cache = Some(folder);
        self
    }

    /// The layer cache already has the base of [`crate::debian::base_keys`].
    #[must_use]
    pub fn shared_base(mut self) -> Plan {
        self.shared_base = true;
        self.package_cache(need::cache())
    }

    /// Whether the farm starts with the state and tokens of an earlier one.
    pub(super) fn has_earlier_state(&self) -> bool {
        self.shared_base || self.found.is_some() || self.replaced.is_some()
    }

    /// Workers do not see the folder of the artifact store. Not with the local cloud.
    #[must_use]
    pub fn far_store(mut self) -> Plan {
        self.far_store = true;
        self
    }

    /// The store is in this account, and no two processes share a folder. Not with
    /// [`Plan::shared_base`].
    #[must_use]
    pub fn account(mut self, account: &TestAccount) -> Plan {
        self.account = Some(account.url());
        self.account_access(account).far_store()
    }

    /// Members and the local cloud have the credentials for this account, whichever store they use.
    #[must_use]
    pub fn account_access(mut self, account: &TestAccount) -> Plan {
        self.account_access = account.access_toml();
        self
    }

    /// The store is this existing folder. Processes reach it through links, which
    /// [`Farm::link_store`] redirects as if another file system was mounted.
    #[must_use]
    pub fn linked_store(mut self, folder: &Path) -> Plan {
        self.linked_store = Some(folder.to_owned());
        self
    }

    /// The members' disks can be made to fail, see [`Farm::fault`]. Needs a C compiler.
    #[must_use]
    pub fn faulty_disks(mut self) -> Plan {
        self.disks = Disks::Faulty;
        self
    }

    /// The members' disks can lose what was not synced, see [`Farm::lose_power`]. Needs a C
    /// compiler.
    #[must_use]
    pub fn forgetful_disks(mut self) -> Plan {
        self.disks = Disks::Forgetful;
        self
    }

    /// Each member in a network of its own, see [`Farm::cut`]. Needs root and `nft`; not with TLS.
    #[must_use]
    pub fn networks(mut self) -> Plan {
        self.networks = true;
        self
    }

    /// What members and workers send to a member arrives so much later, as if each member was in a
    /// region of its own. Not with TLS.
    #[must_use]
    pub fn apart(mut self, one_way: Duration) -> Plan {
        self.apart = Some(one_way);
        self
    }

    /// Workers reach the member over this link. Only for one member with TLS.
    #[must_use]
    pub fn link(mut self, link: &Link) -> Plan {
        self.link = Some(link.clone());
        self
    }

    /// Starts everything and waits until the farm has a leader and all its workers.
    ///
    /// # Errors
    /// With the ends of all logs.
    pub async fn start(self) -> Result<Farm> {
        let farm = self.spawn().await?;
        let up = farm.set_up().await;
        farm.explain(up)?;
        Ok(farm)
    }

    /// Starts everything and waits for nothing.
    ///
    /// # Errors
    /// The folder or the init could not be made.
    pub async fn spawn(self) -> Result<Farm> {
        let folder = tempfile::Builder::new().prefix("oast-test-").tempdir()?;
        let ports = Ports::block()?;
        if let Some(store) = &self.linked_store {
            symlink(store, folder.path().join("store"))?;
            for id in 1..=self.members + self.spares {
                symlink("store", folder.path().join(format!("store-{id}")))?;
            }
        }
        // The local cloud only reads the store, so it does not make its folders.
        let store = self.account.is_none().then_some("store/chunks");
        for name in ["logs", "config", "tokens", "home"]
            .into_iter()
            .chain(store)
        {
            fs::create_dir_all(folder.path().join(name))?;
        }
        self.disks.prepare(&folder.path().join(FAULTS))?;
        if let Some(found) = self.found {
            found(folder.path(), &ports)?;
        }
        if self.shared_base {
            let base = SharedBase::provide(&self.oast).await?;
            base.restore(&self.oast, folder.path(), self.members, self.workers.len())?;
        }
        let mut tokens = BTreeMap::new();
        for name in TOKENS {
            let path = folder.path().join("tokens").join(name);
            if let Some(replaced) = &self.replaced {
                fs::copy(replaced.join("tokens").join(name), &path)?;
            }
            let token = match self.has_earlier_state() {
                true => fs::read_to_string(&path)?,
                false => random::access_token().expose().clone(),
            };
            fs::write(path, &token)?;
            tokens.insert(name.to_owned(), token);
        }
        let farm = format!(
            "oast-test-{}",
            Digest::of(folder.path().as_os_str().as_encoded_bytes()).short()
        );
        let spec = FarmSpec {
            exe: self.oast.clone(),
            farm: farm.clone(),
        };
        let (init, events) = FarmNamespace::start(spec)
            .await
            .context("start the farm's init")?;
        let life = Arc::new(Mutex::new(BTreeMap::new()));
        let older = self.older.clone();
        let listener = tokio::task::spawn(listen(events, Arc::clone(&life)));
        let mut farm = Farm {
            plan: self,
            name: farm,
            ports,
            net: None,
            distances: Vec::new(),
            tokens,
            installed: Mutex::default(),
            init,
            life,
            listener,
            panics: super::process::PanicCheck(folder.path().join("logs")),
            folder,
        };
        if farm.plan.networks {
            farm.net = Some(Net::make(&farm).await?);
        }
        if let Some(one_way) = farm.plan.apart {
            for offset in 0..farm.plan.members {
                let (near, far) = (farm.ports.at(FAR_PORT + offset), farm.ports.at(offset));
                let distance = Distance::between(near, far, one_way).await?;
                farm.distances.push(distance);
            }
        }
        if let Some(link) = farm.plan.link.clone() {
            let (near, far) = (farm.ports.at(FAR_PORT), farm.ports.at(FARM_PORT));
            farm.distances.push(Distance::over(near, far, link).await?);
        }
        if let Some(older) = older {
            for name in farm.names() {
                farm.install(&name, &older);
            }
        }
        farm.write_configs()?;
        farm.make_certificates()?;
        if farm.plan.replaced.is_some() {
            return Ok(farm);
        }
        for name in farm.names() {
            // Workers of a farm with TLS need a token first, which a named farm makes.
            if farm.plan.tls.is_none() || !name.starts_with("worker") {
                farm.begin(&name).await?;
            }
        }
        Ok(farm)
    }
}
