//! Provisioning rules: an agent reports to Azure, and the network comes up.
//!
//! Each rule asks whether a component will run. One that is disabled, masked or misconfigured counts
//! as missing.

use super::agents::{InstalledAgents, WAAGENT_CONF};
use super::platform::{NETWORKD, asks_for_address, check_platform, excludes_machines};
use super::units::{InstalledUnits, StartObstacle, StartVerdict, obstacle_verdict};
use super::{EXTENSIONS, FeatureFit, LintFinding, PROVISIONING, SYSLOG};
use crate::inspect::disk::DiskReader;
use crate::inspect::ext4::Ext4ReadError;

const IFUPDOWN: &str = "etc/network/interfaces.d";
const MONITOR_AGENT: &str = "/opt/microsoft/azuremonitoragent";

/// The result of the provisioning rules.
#[derive(Debug)]
pub struct ProvisioningReport {
    /// The problems.
    pub findings: Vec<LintFinding>,
    /// Whether an agent reports to Azure that the VM is ready.
    pub reports_ready: bool,
    /// What else works in the guest.
    pub features: Vec<FeatureFit>,
}

/// Checks the agents and the network. `command_line` is the kernel's.
///
/// # Errors
/// The file system is damaged.
pub fn check_provisioning(
    disk: &DiskReader,
    command_line: &str,
    own_agent: Option<&str>,
) -> Result<ProvisioningReport, Ext4ReadError> {
    let units = InstalledUnits::read(disk, command_line)?;
    let agents = InstalledAgents::read(disk, &units)?;
    let mut findings = Vec::new();
    let problem = match own_agent {
        Some(unit) => units.start_obstacle(unit)?,
        None => known_agents_obstacle(&agents, &units)?,
    };
    let reports_ready = problem.is_none();
    if let Some(StartObstacle { place, reason, fix }) = problem {
        let other = match own_agent {
            Some(_) => "correct `publish.azure.agent`",
            None => "set `publish.azure.agent` to your own agent's unit",
        };
        findings.push(LintFinding::error(
            PROVISIONING,
            place,
            format!("{reason}, so VMs never report ready and fail with OSProvisioningTimedOut"),
            format!("{fix}; or {other}"),
        ));
    }
    if agents.waagent_setting("ResourceDisk.EnableSwap") == "y"
        && agents.waagent_setting("ResourceDisk.Format") != "y"
    {
        findings.push(LintFinding::warning(
            "no-swap",
            WAAGENT_CONF,
            "swap is configured on the temporary disk, but that disk is never formatted",
            "set ResourceDisk.Format=y, or use cloud-init's mounts",
        ));
    }
    if disk.has(MONITOR_AGENT)? {
        findings.push(LintFinding::warning(
            "leftovers",
            MONITOR_AGENT,
            "Azure does not support cloning a VM that has Azure Monitor Agent",
            "remove it, and let the fleet install it",
        ));
    }
    // cloud-init writes a network configuration of its own.
    if agents.cloud_init_obstacle()?.is_some() && !uses_dhcp(disk, &units)? {
        findings.push(LintFinding::error(
            "network-dhcp",
            "/etc",
            "no enabled service requests a DHCP address (systemd-networkd, ifupdown, netplan, NetworkManager, cloud-init)",
            "enable systemd-networkd, and write /etc/systemd/network/80-dhcp.network with [Match] Driver=hv_netvsc virtio_net and [Network] DHCP=yes",
        ));
    }
    findings.extend(check_platform(disk, &units)?);
    let syslog = match units.starts("syslog-ng.service")? {
        true => None,
        false => units.start_obstacle("rsyslog.service")?,
    };
    let features = [
        (EXTENSIONS, agents.extensions_obstacle()?),
        (SYSLOG, syslog),
    ];
    let features = features.map(|(name, problem)| match problem {
        None => FeatureFit::yes(name, ""),
        Some(problem) => FeatureFit::no(name, problem.reason),
    });
    Ok(ProvisioningReport {
        findings,
        reports_ready,
        features: features.into(),
    })
}

/// `None` if any known agent provisions; otherwise the obstacle of the first installed one.
fn known_agents_obstacle(agents: &InstalledAgents<'_>, units: &InstalledUnits<'_>) -> StartVerdict {
    let azure_init = "azure-init.service";
    let verdicts = [
        (agents.cloud_init.is_some(), agents.cloud_init_obstacle()?),
        (
            agents.waagent.is_some(),
            agents.waagent_provisioning_obstacle()?,
        ),
        (units.has(azure_init), units.start_obstacle(azure_init)?),
    ];
    if verdicts.iter().any(|(_, problem)| problem.is_none()) {
        return Ok(None);
    }
    match verdicts.into_iter().find(|(is_installed, _)| *is_installed) {
        Some((_, problem)) => Ok(problem),
        None => obstacle_verdict(
            "/usr",
            "none of cloud-init, waagent or azure-init is installed",
            "install cloud-init and waagent in a step; a distribution base gets them if \
             `publish.regions` includes an Azure region",
        ),
    }
}

/// Whether a network manager starts and asks for an address.
fn uses_dhcp(disk: &DiskReader, units: &InstalledUnits<'_>) -> Result<bool, Ext4ReadError> {
    if units.starts("NetworkManager.service")? || units.starts("dhcpcd.service")? {
        return Ok(true);
    }
    let networks = match units.starts("systemd-networkd.service")? {
        true => disk.paths(&NETWORKD)?,
        false => Vec::new(),
    };
    for path in networks {
        // Units for containers and tunnels are named accordingly, and match by kind.
        let text = match path.ends_with(".network") {
            true => disk.text(&path)?.unwrap_or_default(),
            false => continue,
        };
        let lines = || text.lines().map(str::trim);
        if lines().any(asks_for_address) && !lines().any(excludes_machines) {
            return Ok(true);
        }
    }
    let mut interfaces = disk.paths(&[IFUPDOWN])?;
    interfaces.push("etc/network/interfaces".to_owned());
    for path in interfaces {
        let text = disk.text(&path)?.unwrap_or_default();
        let dhcp =
            |line: &str| line.trim_start().starts_with("iface ") && line.contains(" inet dhcp");
        if text.lines().any(dhcp) && units.starts("networking.service")? {
            return Ok(true);
        }
    }
    for path in disk.paths(&["etc/netplan"])? {
        if disk
            .text(&path)?
            .is_some_and(|text| text.contains("dhcp4: true") || text.contains("dhcp4: yes"))
        {
            return Ok(true);
        }
    }
    Ok(false)
}
