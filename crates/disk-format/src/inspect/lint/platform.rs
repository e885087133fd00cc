//! Rules about running on Azure for long: its second network interface, the clock and the system log.

use super::LintFinding;
use super::units::InstalledUnits;
use crate::inspect::disk::DiskReader;
use crate::inspect::ext4::Ext4ReadError;

/// The directories of `.network` files.
pub(super) const NETWORKD: [&str; 3] = [
    "etc/systemd/network",
    "usr/lib/systemd/network",
    "usr/local/lib/systemd/network",
];
const TIME_SERVICES: [&str; 7] = [
    "chrony.service",
    "chronyd.service",
    "ntp.service",
    "ntpd.service",
    "ntpsec.service",
    "openntpd.service",
    "systemd-timesyncd.service",
];
/// The keys of `[Match]` that a virtual function does not share with the interface that has the address.
const SELECTIVE_KEYS: [&str; 4] = ["Driver=", "Name=", "Path=", "Property="];
const UDEV_RULES: [&str; 3] = [
    "etc/udev/rules.d",
    "usr/lib/udev/rules.d",
    "lib/udev/rules.d",
];
const LOG_ROTATION: &str = "/etc/logrotate.d/rsyslog";

/// Applies these rules.
pub fn check_platform(
    disk: &DiskReader,
    units: &InstalledUnits<'_>,
) -> Result<Vec<LintFinding>, Ext4ReadError> {
    let mut findings = Vec::new();
    if units.starts("systemd-networkd.service")?
        && let Some(path) = network_of_virtual_functions(disk)?
    {
        findings.push(LintFinding::warning(
            "virtual-functions",
            format!("/{path}"),
            "it also matches the second interface of accelerated networking, which gets no address, so a boot \
             waits two minutes for the network",
            "add an earlier .network file with [Match] Driver=mana mlx4_en mlx5_core and [Link] Unmanaged=yes",
        ));
    }
    let mut has_time_service = false;
    for unit in TIME_SERVICES {
        has_time_service |= units.starts(unit)?;
    }
    if !has_time_service {
        findings.push(LintFinding::warning(
            "time-service",
            "/etc",
            "no enabled service keeps the clock in step, and Azure's host does not",
            "install chrony, and let it follow /dev/ptp_hyperv",
        ));
    }
    if units.starts("rsyslog.service")? && !limits_log_size(disk)? {
        findings.push(LintFinding::warning(
            "log-limits",
            LOG_ROTATION,
            "rsyslog's files have no size limit, so they can fill the disk before they are rotated",
            "install logrotate, and add `maxsize 256M` to this file",
        ));
    }
    Ok(findings)
}

/// Whether a line of a `.network` file turns DHCP on.
pub(super) fn asks_for_address(line: &str) -> bool {
    matches!(line, "DHCP=yes" | "DHCP=ipv4" | "DHCP=true" | "DHCP=both")
}

/// Whether a line of a `.network` file selects containers or virtual devices. `Kind=!*` selects the others.
pub(super) fn excludes_machines(line: &str) -> bool {
    let kind = line.strip_prefix("Kind=");
    kind.is_some_and(|kind| !kind.starts_with('!')) || line == "Virtualization=container"
}

/// The file that makes systemd-networkd ask for an address on a virtual function, if any.
fn network_of_virtual_functions(disk: &DiskReader) -> Result<Option<String>, Ext4ReadError> {
    // azure-vm-utils names its rule after what it does.
    if disk
        .paths(&UDEV_RULES)?
        .iter()
        .any(|it| it.contains("azure-unmanaged-sriov"))
    {
        return Ok(None);
    }
    let mut paths = disk.paths(&NETWORKD)?;
    paths.retain(|path| path.ends_with(".network"));
    // The first file by name that matches an interface applies.
    paths.sort_by(|a, b| a.rsplit('/').next().cmp(&b.rsplit('/').next()));
    for path in paths {
        let text = disk.text(&path)?.unwrap_or_default();
        let any = |test: &dyn Fn(&str) -> bool| text.lines().map(str::trim).any(test);
        let names_driver = any(&|line| line.starts_with("Driver=") && line.contains("mlx5"));
        if names_driver && any(&|line| matches!(line, "Unmanaged=yes" | "Unmanaged=true")) {
            return Ok(None);
        }
        let is_selective = |line: &str| {
            let is_key = SELECTIVE_KEYS.iter().any(|key| line.starts_with(key));
            let is_for_all = matches!(line, "Name=*" | "Name=e*") || line.contains("en*");
            (is_key && !is_for_all) || excludes_machines(line)
        };
        if any(&asks_for_address) && !any(&is_selective) {
            return Ok(Some(path));
        }
    }
    Ok(None)
}

fn limits_log_size(disk: &DiskReader) -> Result<bool, Ext4ReadError> {
    let mut text = String::new();
    for path in [
        "/etc/logrotate.conf",
        LOG_ROTATION,
        "/etc/logrotate.d/syslog",
    ] {
        text += &disk.text(path)?.unwrap_or_default();
    }
    let mut directives = text
        .lines()
        .filter_map(|line| line.split([' ', '\t', '=']).find(|it| !it.is_empty()));
    Ok(directives.any(|name| matches!(name, "size" | "maxsize")))
}
