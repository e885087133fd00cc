//! A farm of real processes in a folder of its own.
//!
//! The processes are children of an init in a PID namespace (`oast_sandbox::isolate::FarmNamespace`, what
//! quickstart uses too), so nothing outlives the test, whatever happens to it. Members get ports
//! of a locked block, workers what [`Plan`] says.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use oast_daemon::random;
use oast_model::digest::Digest;
use oast_proto::localcloud::v1::ListSetsRequest;
use oast_proto::localcloud::v1::local_cloud_client::LocalCloudClient;
use oast_proto::v1::{
    ApplyResourceRequest, GetStoreStatusRequest, InitFarmRequest, ListPeersRequest,
    ListWorkersRequest, WhoAmIRequest,
};
use oast_sandbox::isolate::FarmNamespace;
use tempfile::TempDir;

use crate::api::{Api, Authorized, call};
use crate::cli::Cli;
use crate::delay::Distance;
use crate::ports::Ports;
use crate::wait::{Seen, seen, until};

mod config;
mod fleet;
mod net;
mod plan;
mod process;
mod shared_base;
mod version;

use net::Net;
pub use plan::{Found, Plan};
pub use process::Life;
use process::Lives;

/// How long a farm may take to elect a leader and to know its workers.
pub const START: Duration = Duration::from_secs(60);
/// Place of the fleet's port in the block; the members are 0 to 2.
const FLEET_PORT: u16 = 10;
const CLOUD_PORT: u16 = 9;
/// First of the members' ports for the farm, when it has TLS.
const FARM_PORT: u16 = 3;
/// First of the members' ports as the others see them, when they are apart.
const FAR_PORT: u16 = 6;
/// SIGKILL.
pub const KILL: i32 = 9;
/// SIGTERM.
pub const TERM: i32 = 15;
/// SIGCONT.
pub const GO_ON: i32 = 18;
/// SIGSTOP.
pub const FREEZE: i32 = 19;
/// Folder with the members' faults.
const FAULTS: &str = "faults";
/// What a farm's tokens are called, and their files in `tokens/`.
pub const TOKENS: [&str; 4] = ["admin", "worker", "cloud", "peer"];

/// A running farm. Dropping it ends every process.
#[derive(Debug)]
pub struct Farm {
    plan: Plan,
    name: String,
    ports: Ports,
    net: Option<Net>,
    distances: Vec<Distance>,
    tokens: BTreeMap<String, String>,
    /// Programs of processes that do not run the plan's.
    installed: Mutex<BTreeMap<String, PathBuf>>,
    init: FarmNamespace,
    life: Lives,
    listener: tokio::task::JoinHandle<()>,
    panics: process::PanicCheck,
    // Last, so that it is removed when everything else is gone.
    folder: TempDir,
}

impl Farm {
    /// The folder with everything.
    #[must_use]
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// Names the farm's control groups.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The ports that are the farm's.
    #[must_use]
    pub fn ports(&self) -> &Ports {
        &self.ports
    }

    /// Addresses of the members, first member first.
    #[must_use]
    pub fn members(&self) -> Vec<String> {
        (1..=usize::from(self.plan.members))
            .map(|id| self.address(id))
            .collect()
    }

    /// Where members answer members and workers, first member first; as [`Farm::members`] without
    /// TLS.
    #[must_use]
    pub fn farm_ports(&self) -> Vec<String> {
        let first = match (&self.plan.tls, self.plan.apart) {
            (None, None) => return self.members(),
            (Some(_), _) if self.plan.link.is_some() => FAR_PORT,
            (Some(_), _) => FARM_PORT,
            (None, Some(_)) => FAR_PORT,
        };
        (0..self.plan.members)
            .map(|offset| self.ports.at(first + offset).to_string())
            .collect()
    }

    /// Where a fleet of the test may listen.
    #[must_use]
    pub fn fleet_address(&self) -> String {
        self.ports.at(FLEET_PORT).to_string()
    }

    /// `admin`, `worker`, `cloud` or `peer`.
    ///
    /// # Panics
    /// There is no such token.
    #[must_use]
    pub fn token(&self, name: &str) -> &str {
        self.tokens.get(name).expect("a token of every farm")
    }

    /// Member `id` (from 1) with the administrator's token.
    ///
    /// # Errors
    /// There is no such member.
    pub fn api(&self, id: usize) -> Result<Api> {
        self.api_as(id, Some(self.token("admin")))
    }

    /// Member `id` (from 1) with any token.
    ///
    /// # Errors
    /// There is no such member.
    pub fn api_as(&self, id: usize, token: Option<&str>) -> Result<Api> {
        ensure!((1..=self.slots()).contains(&id), "no such member");
        Api::new(&self.address(id), token)
    }

    /// The local cloud itself, past the farm.
    ///
    /// # Errors
    /// Its address is none.
    pub fn cloud(&self) -> Result<LocalCloudClient<Authorized>> {
        let address = self.ports.at(CLOUD_PORT).to_string();
        Ok(Api::new(&address, Some(self.token("cloud")))?.local_cloud())
    }

    /// Which instances of a fleet were ever given which version, as the cloud has written down.
    /// Those that are gone are not counted.
    ///
    /// # Errors
    /// The cloud does not answer.
    pub async fn given(&self, fleet: &str) -> Result<BTreeMap<String, BTreeSet<String>>> {
        let asked = ListSetsRequest {
            fleet: fleet.to_owned(),
        };
        let sets = self.cloud()?.list_sets(call(asked)).await?.into_inner();
        let mut given: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for instance in sets.sets.into_iter().flat_map(|set| set.instances) {
            let name = format!("{}-{}", instance.set, instance.id);
            for operation in instance.history {
                let instances = given.entry(operation.image_version).or_default();
                instances.insert(name.clone());
            }
        }
        Ok(given)
    }

    /// Where member `id` (from 1) is, also a spare one.
    #[must_use]
    pub fn address(&self, id: usize) -> String {
        let offset = u16::try_from(id.wrapping_sub(1)).unwrap_or(0);
        let own = self.ports.at(offset);
        match &self.net {
            Some(net) => format!("{}:{}", net.address(id), own.port()),
            None => own.to_string(),
        }
    }

    /// Members and spare ones.
    fn slots(&self) -> usize {
        usize::from(self.plan.members + self.plan.spares)
    }

    /// The command line, for this farm and with the administrator's token.
    #[must_use]
    pub fn cli(&self) -> Cli {
        self.cli_of(&self.plan.oast)
    }

    /// The same of another program than the plan's.
    #[must_use]
    pub fn cli_of(&self, program: &Path) -> Cli {
        Cli::new(program, &self.folder().join("home"))
            .env("OAST_ADDR", &self.members().join(","))
            .env("OAST_TOKEN", self.token("admin"))
    }

    /// Names of all processes.
    #[must_use]
    pub fn names(&self) -> Vec<String> {
        let members = (1..=self.plan.members).map(|id| format!("member-{id}"));
        let cloud = self.plan.cloud.then(|| "local-cloud".to_owned());
        let workers = (1..=self.plan.workers.len()).map(|number| format!("worker-{number}"));
        members.chain(cloud).chain(workers).collect()
    }

    /// The member that leads, from 1, as a living member says.
    ///
    /// # Errors
    /// Nobody leads in time.
    pub async fn leader(&self) -> Result<usize> {
        self.leader_but(0).await
    }

    /// The member that leads, if it is not `other`.
    ///
    /// # Errors
    /// Nobody else leads in time.
    pub async fn leader_but(&self, other: usize) -> Result<usize> {
        let leader = until("a leader", START, async || {
            for id in 1..=self.slots() {
                if self.life(&format!("member-{id}")).pid.is_none() {
                    continue;
                }
                let peers = self
                    .api(id)?
                    .operator()
                    .list_peers(call(ListPeersRequest::default()))
                    .await;
                let Ok(peers) = peers else { continue };
                let leader = usize::try_from(peers.into_inner().leader)?;
                let lives = self.life(&format!("member-{leader}")).pid.is_some();
                if leader != 0 && leader != other && lives {
                    return Ok(Seen::This(leader));
                }
            }
            Ok(Seen::NotYet("no leader".into()))
        });
        let leader = leader.await;
        self.explain(leader)
    }

    /// Applies a resource document.
    ///
    /// # Errors
    /// It was refused.
    pub async fn apply(&self, document: &str) -> Result<()> {
        let request = ApplyResourceRequest {
            request_id: random::request_id(),
            document: document.to_owned(),
            validate_only: false,
            expected_revision: -1,
            ..ApplyResourceRequest::default()
        };
        let leader = self.leader().await?;
        let applied = self
            .api(leader)?
            .resources()
            .apply_resource(call(request))
            .await;
        applied.map(drop).context("apply a resource")
    }

    /// Starts the processes of a farm from [`Plan::replacing`], and waits as [`Plan::start`] does.
    ///
    /// # Errors
    /// With the ends of all logs.
    pub async fn resume(&self) -> Result<()> {
        for name in self.names() {
            self.begin(&name).await?;
        }
        self.explain(self.set_up().await)
    }

    async fn set_up(&self) -> Result<()> {
        if !self.plan.has_earlier_state() {
            self.take_name().await?;
        }
        self.everybody_answers().await?;
        if self.plan.shared_base {
            self.release_version().await?;
        }
        if self.plan.shared_base || !self.plan.has_earlier_state() {
            self.newest_version().await?;
        }
        if self.plan.account.is_some() {
            self.store_is("ready").await?;
        }
        if self.plan.tls.is_some() {
            for number in 1..=self.plan.workers.len() {
                let name = format!("worker-{number}");
                self.make_join_token(&name).await?;
                self.begin(&name).await?;
            }
        }
        let wanted = self.plan.workers.len();
        until("every worker is connected", START, async || {
            let list = self
                .api(1)?
                .operator()
                .list_workers(call(ListWorkersRequest::default()))
                .await?;
            let workers = list.into_inner().workers;
            Ok(seen(
                (workers.len() == wanted).then_some(()),
                format!("{workers:?}"),
            ))
        })
        .await
    }

    /// Waits until every member that lives reports this state of its store.
    ///
    /// # Errors
    /// One does not.
    pub async fn store_is(&self, state: &str) -> Result<()> {
        let lives = |id: &usize| self.life(&format!("member-{id}")).pid.is_some();
        for id in (1..=self.slots()).filter(lives) {
            let what = format!("the store of member {id} is {state}");
            until(&what, START, async || {
                let mut operator = self.api(id)?.operator();
                let status = operator.get_store_status(call(GetStoreStatusRequest {}));
                let folders = status.await?.into_inner().folders;
                let is = folders.first().is_some_and(|store| store.state == state);
                Ok(seen(is.then_some(()), format!("{folders:?}")))
            })
            .await?;
        }
        Ok(())
    }

    async fn take_name(&self) -> Result<()> {
        let hash = |name: &str| Digest::of(self.token(name).as_bytes()).to_string();
        let request = InitFarmRequest {
            name: "test".into(),
            bootstrap: self.token("peer").to_owned(),
            admin_hash: hash("admin"),
            worker_hash: hash("worker"),
        };
        until("the farm takes its name", START, async || {
            let answer = self
                .api(1)?
                .operator()
                .init_farm(call(request.clone()))
                .await;
            Ok(match answer {
                Ok(_) => Seen::This(true),
                Err(_) if self.somebody_ended() => Seen::This(false),
                Err(status) => Seen::NotYet(status.to_string()),
            })
        })
        .await
        .and_then(|up| {
            ensure!(up, "a process ended while the farm was started");
            Ok(())
        })
    }

    /// Waits until every member that lives answers a linearizable call.
    ///
    /// # Errors
    /// One does not.
    pub async fn everybody_answers(&self) -> Result<()> {
        for id in 1..=usize::from(self.plan.members) {
            if self.life(&format!("member-{id}")).started > 0
                && self.life(&format!("member-{id}")).pid.is_none()
            {
                continue;
            }
            let what = format!("member {id} answers");
            let answers = until(&what, START, async || {
                let api = self.api(id)?;
                let who = api.operator().who_am_i(call(WhoAmIRequest {})).await?;
                let list = oast_proto::v1::ListResourcesRequest::default();
                api.resources().list_resources(call(list)).await?;
                let farm = who.into_inner().farm;
                Ok(seen((farm == "test").then_some(()), farm))
            });
            let answers = answers.await;
            self.explain(answers)?;
        }
        Ok(())
    }

    /// Ends everything in order and waits for it.
    ///
    /// # Errors
    /// It did not end in time.
    pub async fn finish(self) -> Result<()> {
        self.init.shutdown(Duration::from_secs(5))?;
        let Farm {
            listener,
            panics,
            folder,
            plan,
            ..
        } = self;
        match tokio::time::timeout(START, listener).await {
            Ok(_) => {}
            Err(_) => bail!("the farm did not end within {START:?}"),
        }
        drop(panics);
        remove(&plan.oast, folder)
    }
}

/// Mapped users' files, which only the farm's own root can remove.
fn remove(oast: &Path, folder: TempDir) -> Result<()> {
    let path = folder.keep();
    let removed = std::process::Command::new(oast)
        .args(["internal", "farm-remove"])
        .arg(&path)
        .status()?;
    ensure!(
        removed.success() && !path.exists(),
        "{} could not be removed",
        path.display()
    );
    Ok(())
}
