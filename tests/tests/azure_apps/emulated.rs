//! Boots the bytes that were uploaded to the simulator in QEMU, with hardware like Azure's.
//!
//! A guest reaches only its metadata service and the database, both at [`HOST`].

use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use oast_azure_sim::resources::save_os_disk;
use oast_azure_sim::serve::{Sim, metadata_of};
use oast_azure_sim::state::RunningMachine;
use oast_guest_protocol::{DAEMON_PORT, HEALTH_PORT};
use oast_tests::azure::cloud::SUBNET;
use oast_tests::azure::machines::{METADATA_PORT, follow_machines};
use oast_tests::database::{self, DatabaseServer};
use oast_tests::farm::{Farm, Plan};
use oast_tests::git::Copy;
use oast_tests::ports::Ports;
use oast_tests::wait::{LONG, seen, until};
use oast_tests::{http, need};
use serde_json::Value;
use tokio::net::TcpListener;
use tokio::process::Command;
use tokio_util::sync::CancellationToken;

use super::{check_no_leak, start_farm};
use crate::services::story::SECRET_MARK;

const HOST: &str = "10.0.2.100";
const SERVICE_PORT: u16 = 3000;
const FIRMWARE: &str = "/usr/share/OVMF/OVMF_CODE_4M.fd";
/// A bake, an upload and three boots without KVM, on a busy machine.
const RUN: Duration = Duration::from_secs(900);

#[tokio::test(flavor = "multi_thread")]
async fn the_uploaded_debian_12_serves_from_scsi() -> Result<()> {
    let test = "the_uploaded_debian_12_serves_from_scsi";
    play(test, "12", "virtio-scsi-pci -device scsi-hd,drive=os").await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_uploaded_debian_13_serves_from_nvme() -> Result<()> {
    let test = "the_uploaded_debian_13_serves_from_nvme";
    play(test, "13", "nvme,serial=os,drive=os").await
}

struct EmulatorHost {
    sim: Arc<Sim>,
    /// For the VMs' serial logs.
    logs: PathBuf,
    controller: &'static str,
    database: SocketAddr,
}

impl EmulatorHost {
    /// Returns only with an error.
    async fn run(self: Arc<Self>, machine: RunningMachine, number: u32) -> Result<()> {
        let disk = tempfile::NamedTempFile::new()?;
        tokio::task::block_in_place(|| save_os_disk(&self.sim.world(), &machine, disk.as_file()))?;
        let metadata = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let address = machine.address.context("its address")?;
        let mut network = String::from("user,id=net,restrict=on,ipv6=off");
        for port in [DAEMON_PORT, HEALTH_PORT, SERVICE_PORT] {
            network.extend([format!(",hostfwd=tcp:{address}:{port}-:{port}")]);
        }
        for (port, to) in [
            (METADATA_PORT, metadata.local_addr()?),
            (5432, self.database),
        ] {
            let (ip, outside) = (to.ip(), to.port());
            network.extend([format!(
                ",guestfwd=tcp:{HOST}:{port}-cmd:busybox nc {ip} {outside}"
            )]);
        }
        let interface = "virtio-net-pci,romfile=,mac=52:54:00:12:34:56";
        let line = format!(
            "-machine q35 -m 1024 -nodefaults -display none -serial stdio \
             -drive if=pflash,format=raw,readonly=on,file={FIRMWARE} \
             -drive if=pflash,format=raw,snapshot=on,file={} \
             -drive if=none,id=os,format=raw,cache=unsafe,discard=unmap,detect-zeroes=unmap,file={} -device {} \
             -device virtio-rng-pci -device {interface},netdev=net \
             -netdev hubport,id=vf,hubid=1 -device {interface},netdev=vf -netdev",
            FIRMWARE.replace("CODE", "VARS"),
            disk.path().display(),
            self.controller
        );
        let log = File::create(self.logs.join(format!("vm-{number}.log")))?;
        let mut qemu = Command::new("qemu-system-x86_64")
            .args(line.split_whitespace())
            .arg(network)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .kill_on_drop(true)
            .spawn()?;
        tokio::select! {
            () = metadata_of(self.sim.clone(), machine.id.clone(), metadata) => Ok(()),
            status = qemu.wait() => bail!("QEMU ended: {status:?}"),
        }
    }
}

async fn play(test: &str, release: &str, controller: &'static str) -> Result<()> {
    let has_emulator =
        need::program("qemu-system-x86_64") && need::program("busybox") && fs::exists(FIRMWARE)?;
    let can_run = database::have_postgres(test)
        && need::have(need::root(), "root, for the daemon's ports", test)
        && need::have(
            has_emulator,
            "qemu-system-x86, ovmf and busybox-static",
            test,
        );
    let Some(oast) = need::oast(test).filter(|_| can_run) else {
        return Ok(());
    };
    let ports = Ports::block()?;
    let database = DatabaseServer::postgres(ports.at(0))?;
    database.sql(&format!(
        "CREATE ROLE shop SUPERUSER LOGIN PASSWORD '{SECRET_MARK}'"
    ))?;
    let plan = Plan::new(&oast).package_cache(need::cache());
    let (cloud, farm, _root) = start_farm(plan, &ports).await?;
    let host = Arc::new(EmulatorHost {
        sim: cloud.sim.clone(),
        logs: farm.folder().to_owned(),
        controller,
        database: ports.at(0),
    });
    let stop = CancellationToken::new();
    let run = move |machine, number| host.clone().run(machine, number);
    let machines = tokio::spawn(follow_machines(cloud.sim.clone(), stop.clone(), run));
    let played = deploy_reboot_and_roll_back(&farm, release).await;
    stop.cancel();
    farm.explain(machines.await?.and(played))?;
    check_no_leak(&cloud)?;
    farm.finish().await
}

/// What the only instance says, once it serves and `is_wanted`.
async fn answer(farm: &Farm, is_wanted: impl Fn(&Value) -> bool) -> Result<Value> {
    until("the service's answer", RUN, async || {
        let all = farm.fleet("shop").await?.instances;
        let serving = all.iter().find(|one| one.healthy && all.len() == 1);
        let page = serving.and_then(|one| http::get(&one.direct, "/").ok());
        let said = page.and_then(|page| serde_json::from_str::<Value>(&page.body).ok());
        Ok(seen(
            said.clone().filter(&is_wanted),
            format!("{said:?} {all:?}"),
        ))
    })
    .await
}

async fn deploy_reboot_and_roll_back(farm: &Farm, release: &str) -> Result<()> {
    farm.apply(&format!(
        "apiVersion: oast/v1
kind: Fleet
name: shop
spec:
  team: demo
  provider: azure
  azure: {{ size: Standard_D2s_v5, subnet: {SUBNET} }}
  sets: [{{ name: a, region: westeurope, count: 1 }}]
  serve: {{ port: {SERVICE_PORT} }}
  health: {{ http: {{ port: {SERVICE_PORT} }}, interval: 1s, timeout: 5s }}
  drain: {{ timeout: 100ms }}
  channel: {{ image: shop, channel: candidate }}
  rollout: {{ strategy: {{ soak: 1s, healthyDeadline: 10m }} }}
  settings: {{ env: {{ DATABASE_URL: {{ secret: db }}, TITLE: Autumn sale }} }}
  hooks: {{ before: [migrate] }}
"
    ))
    .await?;
    let copy = Copy::new()?;
    let cli = farm.cli().limit(RUN).at(copy.folder());
    let url = format!("postgres://shop:{SECRET_MARK}@{HOST}/postgres");
    cli.clone()
        .typed(&url)
        .good(&["secret", "set", "db", "--team", "demo", "--fleet", "shop"])?;
    let pipeline = include_str!("emulated.yaml").replace("@RELEASE@", release);
    let deploy = |version: &str| {
        let files = [
            ("oast.yaml", &*pipeline),
            ("app/shop.py", include_str!("emulated.py")),
            ("app/version", version),
        ];
        copy.commit(version, &files)?;
        let began = Instant::now();
        let done = cli.run(&["run"]);
        println!("version {version}: {:.0?}", began.elapsed());
        done
    };

    let done = deploy("1")?;
    ensure!(done.code == 0, "{}", done.said());
    let first = answer(farm, |_| true).await?;
    let is_set_up = first["title"] == "Autumn sale" && first["migrations"] == "1";
    ensure!(
        is_set_up && first["debian"] == release && first["rootGiB"].as_u64() >= Some(28),
        "{first}"
    );
    let exec = |command: &str| {
        cli.good(&[
            "fleet", "exec", "shop", "--root", "-n", "--", "sh", "-c", command,
        ])
    };
    let failed =
        exec("systemctl is-system-running --wait > /dev/null; systemctl --failed --no-legend")?;
    ensure!(failed.trim().is_empty(), "{failed}");

    exec("touch /kept; systemd-run --on-active=1 --timer-property=AccuracySec=1 systemctl reboot")?;
    let rebooted = answer(farm, |said| said["boot"] != first["boot"]).await?;
    ensure!(rebooted["title"] == first["title"], "{rebooted}");
    until("the same disk, through the new daemon", LONG, async || {
        let kept = exec("test -e /kept");
        Ok(seen(kept.as_ref().ok().map(drop), format!("{kept:?}")))
    })
    .await?;

    let done = deploy("2")?;
    ensure!(done.code == 0, "{}", done.said());
    let second = answer(farm, |_| true).await?;
    ensure!(
        second["version"] == "2" && second["migrations"] == "1 2",
        "{second}"
    );

    deploy("broken")?.failed(1, &["the price list is missing"])?;
    let restored = answer(farm, |_| true).await?;
    ensure!(
        restored["version"] == "2" && restored["migrations"] == "1 2 broken",
        "{restored}"
    );
    ensure!(farm.fleet("shop").await?.last_phase == "rolled_back");
    Ok(())
}
