//! Boots the simulator's running VMs in the local cloud's sandboxes.
//!
//! ```text
//! worker -> 127.N.x.y:PORT, the VM's private address -> PORT in the sandbox
//! daemon -> 127.0.0.1:8169 in the sandbox            -> the simulator's metadata service for that VM
//! ```
//!
//! A sandbox runs the layers from which the VM's disk was made. It has only a loopback device, and
//! the runtime keeps Azure's agents from starting. It gets nothing from the local cloud's identity
//! mechanism, so the daemon takes the same path as on Azure. A reboot loses the disk.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use camino::Utf8PathBuf;
use oast_artifacts::ArtifactStore;
use oast_azure_sim::serve::{Sim, metadata_of};
use oast_azure_sim::state::RunningMachine;
use oast_daemon::clock::SystemClock;
use oast_daemon::task::TaskRegistry;
use oast_guest_protocol::{DAEMON_PORT, HEALTH_PORT};
use oast_local_cloud::BootPolicy;
use oast_local_cloud::backend::Dial;
use oast_local_cloud::instance::{RuntimeOptions, SandboxRuntime};
use oast_local_cloud::layers::StoreLayers;
use oast_local_cloud::runtime::{BootOptions, BootSpec, InstanceRuntime as _};
use oast_local_cloud::spec::InstanceImage;
use oast_sandbox::{IdMap, SandboxLauncher, cgroup};
use serde_json::Value;
use tokio::net::TcpListener;
use tokio::task::{JoinHandle, JoinSet};
use tokio_util::sync::CancellationToken;

use crate::hosts::HostNetwork;

/// Where a VM finds its metadata service.
pub const METADATA_PORT: u16 = 8169;
const DATABASE_PORT: u16 = 5432;
const POLL: Duration = Duration::from_millis(50);

/// Keeps one sandbox running for each VM.
#[derive(Debug)]
pub struct MachineHost {
    stop: CancellationToken,
    task: JoinHandle<Result<()>>,
    cgroups: String,
}

/// Where the VMs' images are, and what the VMs are connected to.
#[expect(missing_debug_implementations, reason = "it holds a closure")]
pub struct MachineSetup {
    /// For their disks.
    pub folder: PathBuf,
    /// The farm's artifact store.
    pub store: PathBuf,
    /// Returns the output of `oast image list -o json`.
    pub list_images: Box<dyn Fn() -> Result<String> + Send + Sync>,
    /// The worker's network, unless it is that of the test.
    pub network: Option<HostNetwork>,
    /// The port that is forwarded beside those of the daemon.
    pub service_port: u16,
    /// What a VM finds at port 5432 of its loopback address.
    pub database: Option<SocketAddr>,
    /// Files on top of each image.
    pub extra_layer: Option<PathBuf>,
}

struct Hypervisor {
    runtime: SandboxRuntime,
    sim: Arc<Sim>,
    setup: MachineSetup,
}

impl MachineHost {
    /// Begins to follow the simulator.
    ///
    /// # Errors
    /// The store cannot be opened, or this machine has no sandboxes.
    pub fn start(oast: &Path, sim: Arc<Sim>, setup: MachineSetup) -> Result<Self> {
        let folder = Utf8PathBuf::try_from(setup.folder.clone())?;
        let (idmap, clock) = (IdMap::detect()?, SystemClock::shared());
        let store = ArtifactStore::open_read_only(&Utf8PathBuf::try_from(setup.store.clone())?)?;
        let layers = StoreLayers::open(store, &folder.join("vms/layers"), idmap.host_base())?;
        let cgroups = format!("azure-sim-{}", sim.world().settings.network[1]);
        let runtime = SandboxRuntime::new(RuntimeOptions {
            launcher: SandboxLauncher::new(oast, idmap),
            layers: Arc::new(layers),
            folder: folder.join("vms/disks"),
            farm: cgroups.clone(),
            boot: BootPolicy::Init,
            tasks: TaskRegistry::new(clock.clone(), CancellationToken::new()),
            clock,
        })?;
        let hypervisor = Arc::new(Hypervisor {
            runtime,
            sim: sim.clone(),
            setup,
        });
        let stop = CancellationToken::new();
        let task = tokio::spawn(follow_machines(
            sim,
            stop.clone(),
            move |machine, number| hypervisor.clone().run(machine, number),
        ));
        Ok(MachineHost {
            stop,
            task,
            cgroups,
        })
    }

    /// Ends all sandboxes.
    ///
    /// # Errors
    /// A VM could not be booted.
    pub async fn stop(self) -> Result<()> {
        self.stop.cancel();
        let followed = self.task.await?;
        cgroup::remove_farm_groups(&self.cgroups)?;
        followed
    }
}

/// Keeps one `run` going for each VM, with a number of its own. Ends them all after a failure.
///
/// # Errors
/// That failure.
pub async fn follow_machines<F: Future<Output = Result<()>> + Send + 'static>(
    sim: Arc<Sim>,
    stop: CancellationToken,
    run: impl Fn(RunningMachine, u32) -> F,
) -> Result<()> {
    let mut boots: Vec<(RunningMachine, JoinHandle<Result<()>>)> = Vec::new();
    let (mut number, mut result) = (0, Ok(()));
    loop {
        let is_over = stop.is_cancelled() || result.is_err();
        let mut wanted = sim.running_machines();
        wanted.retain(|machine| !is_over && machine.address.is_some());
        // A farm's own VMs have a marketplace image.
        wanted.retain(|machine| machine.image.starts_with("/subscriptions/"));
        for (machine, task) in std::mem::take(&mut boots) {
            if wanted.contains(&machine) && !task.is_finished() {
                wanted.retain(|other| *other != machine);
                boots.push((machine, task));
                continue;
            }
            // Azure promises no orderly shutdown, so the sandbox is killed.
            task.abort();
            if let Ok(Err(error)) = task.await {
                println!("{} failed: {error:#}", machine.id);
                result = Err(error.context(machine.id));
            }
        }
        if is_over {
            return result;
        }
        for machine in wanted {
            number += 1;
            let task = tokio::spawn(run(machine.clone(), number));
            boots.push((machine, task));
        }
        tokio::time::sleep(POLL).await;
    }
}

impl Hypervisor {
    /// Boots a VM and connects it to the network. Returns only with an error.
    async fn run(self: Arc<Self>, machine: RunningMachine, number: u32) -> Result<()> {
        let metadata = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let mut connect = BTreeMap::from([(METADATA_PORT, metadata.local_addr()?.to_string())]);
        connect.extend(
            self.setup
                .database
                .map(|at| (DATABASE_PORT, at.to_string())),
        );
        let extra_layers = self
            .setup
            .extra_layer
            .iter()
            .cloned()
            .map(Utf8PathBuf::try_from);
        let spec = BootSpec {
            set: "vm".to_owned(),
            id: number.to_string(),
            number,
            boot: 1,
            image: self.image_of(&machine)?,
            options: BootOptions {
                connect,
                extra_layers: extra_layers.collect::<Result<_, _>>()?,
                ..BootOptions::default()
            },
        };
        let mut boot = self.runtime.prepare(spec).await?.start().await?;
        let dial = boot.dial();
        let [daemon, health, service] = [DAEMON_PORT, HEALTH_PORT, self.setup.service_port]
            .map(|port| self.forward(&machine, port, dial.clone()));
        tokio::select! {
            () = metadata_of(self.sim.clone(), machine.id.clone(), metadata) => Ok(()),
            failed = async { tokio::try_join!(daemon, health, service) } => failed.map(drop),
            reason = boot.ended() => anyhow::bail!("it ended: {reason}"),
        }
    }

    /// The layers of the version that the run in the image's tags has published.
    fn image_of(&self, machine: &RunningMachine) -> Result<InstanceImage> {
        let run = {
            let world = self.sim.world();
            let image = world.store.by_id(&machine.image).context("its image")?;
            image.body["tags"]["oast-run"].clone()
        };
        let images: Vec<Value> =
            serde_json::from_str(&tokio::task::block_in_place(&self.setup.list_images)?)?;
        let mut versions = images
            .iter()
            .filter_map(|image| image["versions"].as_array())
            .flatten();
        let version = versions.find(|version| run == version["run"]);
        let version = version.with_context(|| format!("the version of run {run}"))?;
        Ok(InstanceImage {
            name: "vm".to_owned(),
            version: serde_json::from_value(version["version"].clone())?,
            layers: serde_json::from_value(version["layers"].clone())?,
            base_layers: 1,
        })
    }

    async fn forward(
        &self,
        machine: &RunningMachine,
        port: u16,
        dial: Arc<dyn Dial>,
    ) -> Result<()> {
        let address = SocketAddr::from((machine.address.context("its address")?, port));
        let listener = match &self.setup.network {
            Some(network) => network.bind(address)?,
            None => TcpListener::bind(address).await?,
        };
        let mut connections = JoinSet::new();
        loop {
            let (mut outside, _) = listener.accept().await?;
            while connections.try_join_next().is_some() {}
            // The simulator may already report the next boot, which this one must not answer for.
            if !self.sim.running_machines().contains(machine) {
                continue;
            }
            let dial = dial.clone();
            connections.spawn(async move {
                let mut inside = dial.dial(port).await?;
                outside.set_nodelay(true)?;
                inside.set_nodelay(true)?;
                tokio::io::copy_bidirectional(&mut outside, &mut inside).await
            });
        }
    }
}
