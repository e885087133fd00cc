//! Runs the runbook that restores a farm of `up`.

use anyhow::{Context as _, Result, ensure};
use oast_azure_sim::wire::http::Method;
use serde_json::{Value, json};

use super::by_hand::{ask, in_groups, refuses};
use super::site::AzureSite;
use super::{UP, commands_of, confirmed};

const PAGE: &str = "docs/runbooks/restore-azure.md";
const MACHINES: &str = "oast/providers/Microsoft.Compute/virtualMachines";
/// A member that finds no backup makes one.
const BACK_UP: &str =
    "systemctl stop oast-coordinator; rm -r /var/backups/oast/*; systemctl start oast-coordinator";

fn script(titles: &[&str]) -> Result<String> {
    let parts = titles.iter().map(|title| commands_of(PAGE, title));
    Ok(parts.collect::<Result<Vec<_>>>()?.concat().join("\n"))
}

fn set_secret(site: &AzureSite, name: &str) -> Result<()> {
    let script = format!("echo some-value | oast secret set {name} --fleet shop-prod");
    site.run_in("shop", &script).map(drop)
}

/// Makes a backup that has the secret `saved`, and lacks `later`.
fn back_up(site: &AzureSite) -> Result<()> {
    set_secret(site, "saved")?;
    site.hosts.on("m1", BACK_UP)?;
    let listed = "oast operator backup list /var/backups/oast -o name | grep .";
    site.hosts.eventually("m1", listed)?;
    set_secret(site, "later")
}

/// Checks that the farm has its worker, and whether it has what came after the backup.
fn require_state(site: &AzureSite, has_later: bool) -> Result<()> {
    let script = "cd /root/shop; git ls-remote oast; oast worker list -o name | grep oast-worker-1
        oast secret list --fleet shop-prod";
    let said = site.hosts.eventually("op", script)?;
    ensure!(
        said.contains("saved") && said.contains("later") == has_later,
        "{said}"
    );
    Ok(())
}

fn finish(site: &AzureSite) -> Result<()> {
    require_state(site, false)?;
    site.hosts
        .eventually("op", &confirmed(&script(&["Finish"])?))?;
    site.run_in("shop", UP).map(drop)
}

/// Returns the ID of the data disk that the VM leaves.
pub(super) fn delete_machine(site: &AzureSite, name: &str, host: &str) -> Result<Option<String>> {
    let path = format!("{MACHINES}/oast-{name}");
    let machine = site.resource(&path).context("the VM")?;
    let id = in_groups(&path);
    ask(site, Method::Delete, &id, "2024-07-01", &Value::Null)?;
    site.clear_system_disk(host)?;
    let disk = &machine["properties"]["storageProfile"]["dataDisks"][0]["managedDisk"]["id"];
    Ok(disk.as_str().map(str::to_owned))
}

fn delete_disk(site: &AzureSite, id: &str, host: &str) -> Result<()> {
    ask(site, Method::Delete, id, "2024-03-02", &Value::Null)?;
    let script = "rm -rf /var/lib/oast/coordinator* /var/lib/oast/worker";
    site.hosts.on(host, script).map(drop)
}

/// The new VM has the old one's disk, also after another deployment.
fn a_member_returns_with_its_disk(site: &AzureSite, name: &str, host: &str) -> Result<()> {
    let disk = delete_machine(site, name, host)?.context("a disk")?;
    let said = site.run_in("shop", &confirmed(&script(&["A VM is gone"])?))?;
    let short = disk.rsplit('/').next().unwrap_or_default();
    ensure!(said.contains(&format!("with its disk {short}")), "{said}");
    let machine = site.resource(&format!("{MACHINES}/oast-{name}"));
    let disks = &machine.context("the VM")?["properties"]["storageProfile"]["dataDisks"];
    ensure!(disks[0]["managedDisk"]["id"] == *disk, "{disks}");
    require_state(site, true)
}

pub(super) fn one_machine_outlasts_each_loss(site: &AzureSite) -> Result<()> {
    back_up(site)?;
    a_member_returns_with_its_disk(site, "member-1", "m1")?;
    site.run_in("shop", &script(&["Reach the VMs", "Restore one VM"])?)?;
    finish(site)?;

    back_up(site)?;
    let disk = delete_machine(site, "member-1", "m1")?.context("a disk")?;
    delete_disk(site, &disk, "m1")?;
    refuses(site, "shop", "oast azure up", &["newest backup", "--yes"])?;
    for _ in 0..2 {
        refuses(site, "shop", UP, &["oast operator reconcile"])?;
    }
    let status = site.run_in("shop", "oast status")?;
    ensure!(
        status.contains("is on hold") && !status.contains("push it"),
        "{status}"
    );
    finish(site)
}

pub(super) fn three_members_outlast_each_loss(site: &AzureSite) -> Result<()> {
    back_up(site)?;
    let said = site.run_in(
        "shop",
        &script(&["Reach the VMs", "Restore three members"])?,
    )?;
    println!("{said}");
    for id in [2, 3] {
        site.hosts
            .eventually("op", &format!("oast operator raft promote {id}"))?;
    }
    finish(site)?;

    set_secret(site, "later")?;
    delete_machine(site, "worker-1", "w1")?;
    site.hosts.on("w1", "rm -rf /var/lib/oast/worker")?;
    let larger = json!({"properties": {"hardwareProfile": {"vmSize": "Standard_D4s_v5"}}});
    let third = in_groups(&format!("{MACHINES}/oast-member-3"));
    ask(site, Method::Patch, &third, "2024-07-01", &larger)?;
    let planned = ["oast-member-3 from Standard_D4s_v5 to", "add --yes"];
    refuses(site, "shop", "oast azure up", &planned)?;
    a_member_returns_with_its_disk(site, "member-2", "m2")?;
    let peers = site.run_in("shop", "oast operator raft list-peers")?;
    ensure!(peers.matches("voter").count() == 3, "{peers}");

    let disk = delete_machine(site, "member-3", "m3")?.context("a disk")?;
    delete_disk(site, &disk, "m3")?;
    refuses(site, "shop", UP, &["so is its data disk", PAGE])
}
