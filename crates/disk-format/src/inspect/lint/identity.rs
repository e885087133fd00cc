//! Identity rules: data that must be unique per machine, and leftover personal data.

use super::LintFinding;
use crate::inspect::disk::DiskReader;
use crate::inspect::ext4::{Ext4ReadError, InodeKind};

const MACHINE_ID: &str = "etc/machine-id";
/// systemd also generates an ID at first boot if the file contains this value.
const UNINITIALIZED: &str = "uninitialized";
const SSH: &str = "etc/ssh";
const SHADOW: &str = "etc/shadow";
/// Leftovers from a previous boot, each with its effect on the next VM.
const LEFT: [(&str, &str); 8] = [
    (
        "var/lib/cloud/instance",
        "cloud-init treats the VM as already provisioned",
    ),
    (
        "var/lib/waagent/provisioned",
        "the agent treats the VM as already provisioned",
    ),
    ("var/log/waagent.log", "it is another machine's log"),
    ("root/.bash_history", "it is a user's shell history"),
    (
        "var/lib/systemd/random-seed",
        "all VMs start with the same random seed",
    ),
    (
        "var/lib/systemd/credential.secret",
        "all VMs share one secret for their credentials",
    ),
    (
        "var/lib/dhcp/dhclient.leases",
        "it contains another machine's addresses",
    ),
    (
        "etc/udev/rules.d/70-persistent-net.rules",
        "it refers to another machine's network interfaces",
    ),
];

/// Checks for machine identities and leftovers.
///
/// # Errors
/// The file system is damaged.
pub fn check_identities(disk: &DiskReader) -> Result<Vec<LintFinding>, Ext4ReadError> {
    let mut findings = Vec::new();
    match disk.text(MACHINE_ID)? {
        Some(id) if !matches!(id.trim(), "" | UNINITIALIZED) => findings.push(LintFinding::error(
            "machine-id",
            format!("/{MACHINE_ID}"),
            "every VM from this image would have the same machine ID, and therefore the same DHCP identity",
            "run `truncate -s 0 /etc/machine-id` in the last step",
        )),
        Some(_) => {}
        None => findings.push(LintFinding::warning(
            "machine-id",
            format!("/{MACHINE_ID}"),
            "it is missing, so a VM with a read-only /etc gets a new machine ID at every boot",
            "run `: > /etc/machine-id` in the last step",
        )),
    }
    let dbus = "var/lib/dbus/machine-id";
    if let Ok(root) = &disk.root
        && let Some(inode) = root.find_link(dbus)?
        && inode.kind == InodeKind::File
        && inode.size > 0
    {
        findings.push(LintFinding::error(
            "machine-id",
            format!("/{dbus}"),
            "it contains a separate machine ID that every VM from this image would share",
            "ln -sf /etc/machine-id /var/lib/dbus/machine-id",
        ));
    }
    for name in disk.names(SSH)? {
        if name.starts_with("ssh_host_") && name.ends_with("_key") {
            findings.push(LintFinding::error(
                "host-keys",
                format!("/{SSH}/{name}"),
                "every VM from this image would have the same host key, and anyone with the image \
                 can read it",
                "run `rm /etc/ssh/ssh_host_*` in the last step; cloud-init and waagent generate new keys",
            ));
        }
    }
    for line in disk.text(SHADOW)?.unwrap_or_default().lines() {
        let mut fields = line.split(':');
        let (Some(user), Some(password)) = (fields.next(), fields.next()) else {
            continue;
        };
        if password.starts_with('$') || password.is_empty() {
            let what = if password.is_empty() {
                "an empty password"
            } else {
                "a password that is the same on every VM"
            };
            findings.push(LintFinding::error(
                "passwords",
                format!("/{SHADOW}"),
                format!("{user} has {what}"),
                format!("run `passwd -l {user}` in the last step"),
            ));
        }
    }
    let homes = disk.paths(&["home"])?;
    for home in homes.iter().map(String::as_str).chain(["root"]) {
        let keys = format!("{home}/.ssh/authorized_keys");
        if disk
            .text(&keys)?
            .is_some_and(|keys| !keys.trim().is_empty())
        {
            findings.push(LintFinding::warning(
                "leftovers",
                format!("/{keys}"),
                "anyone with this key can log in to every VM from this image",
                "remove it unless that is intended",
            ));
        }
    }
    for (path, what) in LEFT {
        if disk.has(path)? {
            findings.push(LintFinding::warning(
                "leftovers",
                format!("/{path}"),
                what,
                format!("run `rm -rf /{path}` in the last step (or `waagent -force -deprovision` or `cloud-init clean`)"),
            ));
        }
    }
    Ok(findings)
}
