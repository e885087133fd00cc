//! Lint rules that check a disk image for cloud compatibility.
//!
//! ```text
//! lint(disk) --media, boot, storage, identity, provision--> findings (rule, location, reason, fix)
//!                                  '---> compatible generations, security types, controllers
//! ```
//!
//! An **error** prevents an Azure VM from being created or booted, or gives all VMs the same
//! identity. A **warning** violates an Azure recommendation and is likely to cause trouble later.
//! The rules follow Azure's documentation for custom Linux images and run offline.

mod agents;
mod boot;
mod identity;
mod kernel;
mod media;
mod platform;
mod provision;
mod storage;
mod units;

use serde::Serialize;

use super::disk::DiskReader;
use super::ext4::Ext4ReadError;

/// The name of the guest feature that installs extensions and runs commands.
pub const EXTENSIONS: &str = "Extensions";
/// The name of the guest feature from which Azure Monitor Agent reads the system log.
pub const SYSLOG: &str = "Syslog";
/// The rule that an agent reports to Azure.
const PROVISIONING: &str = "provisioning";
/// The rules that a VM has to meet before its agent can report.
const BOOT_RULES: [&str; 7] = [
    "size-allowed",
    "partition-table",
    "gen2-boot",
    "kernel",
    "initrd",
    "hyperv-drivers",
    "network-dhcp",
];

/// The severity of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum LintSeverity {
    /// The image does not work, or is unsafe.
    Error,
    /// The image works, but with drawbacks.
    Warning,
}

/// A problem found in an image.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct LintFinding {
    /// The severity.
    pub severity: LintSeverity,
    /// Name of the rule.
    pub rule: &'static str,
    /// The location in the image.
    pub place: String,
    /// A description of the problem.
    pub reason: String,
    /// How to fix it.
    pub fix: String,
}

impl LintFinding {
    /// Whether a VM would never become ready. An image with its own agent may also boot and configure
    /// its network in a way that no rule knows, so only that agent is judged.
    pub fn prevents_provisioning(&self, has_own_agent: bool) -> bool {
        self.severity == LintSeverity::Error
            && (self.rule == PROVISIONING || (!has_own_agent && BOOT_RULES.contains(&self.rule)))
    }

    fn error(
        rule: &'static str,
        place: impl Into<String>,
        reason: impl Into<String>,
        fix: impl Into<String>,
    ) -> LintFinding {
        LintFinding {
            severity: LintSeverity::Error,
            rule,
            place: place.into(),
            reason: reason.into(),
            fix: fix.into(),
        }
    }

    fn warning(
        rule: &'static str,
        place: impl Into<String>,
        reason: impl Into<String>,
        fix: impl Into<String>,
    ) -> LintFinding {
        LintFinding {
            severity: LintSeverity::Warning,
            ..LintFinding::error(rule, place, reason, fix)
        }
    }
}

/// Whether an image supports one Azure option.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct FeatureFit {
    /// Azure's name for the option.
    pub name: &'static str,
    /// Whether the image supports it.
    pub fits: bool,
    /// Why not, or under which condition.
    pub why: String,
}

impl FeatureFit {
    fn yes(name: &'static str, why: impl Into<String>) -> FeatureFit {
        FeatureFit {
            name,
            fits: true,
            why: why.into(),
        }
    }

    fn no(name: &'static str, why: impl Into<String>) -> FeatureFit {
        FeatureFit {
            fits: false,
            ..FeatureFit::yes(name, why)
        }
    }
}

/// The result of all lint rules for an image.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct LintReport {
    /// The findings, errors first.
    pub findings: Vec<LintFinding>,
    /// `hyperVGeneration`.
    pub generations: Vec<FeatureFit>,
    /// `securityType`.
    pub security_types: Vec<FeatureFit>,
    /// `osState`.
    pub os_states: Vec<FeatureFit>,
    /// `diskControllerTypes`.
    pub controllers: Vec<FeatureFit>,
    /// [`EXTENSIONS`] and [`SYSLOG`]. Empty if the root file system cannot be read.
    pub guest_features: Vec<FeatureFit>,
}

impl LintReport {
    /// Why the image is known to lack a guest feature.
    pub fn lacks(&self, feature: &str) -> Option<&str> {
        let mut features = self.guest_features.iter();
        let lacking = features.find(|fit| fit.name == feature && !fit.fits);
        lacking.map(|fit| fit.why.as_str())
    }

    /// Whether its kernel is known to find its root on an NVMe disk.
    pub fn boots_from_nvme(&self) -> bool {
        let mut controllers = self.controllers.iter();
        controllers.any(|fit| fit.name == "NVMe" && fit.fits)
    }

    /// Whether there is an error.
    pub fn has_errors(&self) -> bool {
        self.findings
            .iter()
            .any(|finding| finding.severity == LintSeverity::Error)
    }
}

/// A group of rules about the root file system's contents.
type LintRule = fn(&DiskReader) -> Result<Vec<LintFinding>, Ext4ReadError>;
const RULES: [(&str, LintRule); 2] = [
    ("storage", storage::check_storage),
    ("identity", identity::check_identities),
];

/// How the file is uploaded to Azure, which determines its required format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UploadMethod {
    /// Uploaded unchanged.
    AsIs,
    /// Uploaded through an export, which creates the VHD.
    Exported,
}

/// Applies only the rules about agents and the network. Finds nothing in an unreadable root.
pub fn lint_provisioning(disk: &DiskReader, own_agent: Option<&str>) -> Vec<LintFinding> {
    let checked = disk
        .root
        .is_ok()
        .then(|| provision::check_provisioning(disk, "", own_agent));
    let checked = checked.and_then(Result::ok);
    checked.map(|found| found.findings).unwrap_or_default()
}

/// Lints an image for Azure. `own_agent` is the unit that its pipeline declares as its agent.
pub fn lint_for_azure(disk: &DiskReader, way: UploadMethod, own_agent: Option<&str>) -> LintReport {
    let mut findings = media::check_media(disk, way);
    let boot = boot::check_boot_chain(disk, &mut findings);
    let (mut provisioned, mut guest_features) = (false, Vec::new());
    match &disk.root {
        Err(why) => findings.push(LintFinding::warning(
            "root-readable",
            "root file system",
            format!("it was not inspected: {why}"),
            "only the disk's outer structure was checked; check identity, swap, agent and drivers manually",
        )),
        Ok(root) => {
            if !root.is_clean() {
                findings.push(LintFinding::warning(
                    "root-clean",
                    "root file system",
                    "it was not unmounted cleanly; its journal may hold changes that were not inspected",
                    "shut the VM down before capturing its disk, or run e2fsck on it",
                ));
            }
            for (name, rule) in RULES {
                findings.extend(rule(disk).unwrap_or_else(|err| vec![unreadable_finding(name, &err)]));
            }
            match provision::check_provisioning(disk, &boot.command_line, own_agent) {
                Ok(found) => {
                    findings.extend(found.findings);
                    (provisioned, guest_features) = (found.reports_ready, found.features);
                }
                Err(err) => findings.push(unreadable_finding("provisioning", &err)),
            }
        }
    }
    findings.sort_by(|a, b| (a.severity, a.rule, &a.place).cmp(&(b.severity, b.rule, &b.place)));
    LintReport {
        findings,
        generations: boot.generations(),
        security_types: boot.security_types(),
        os_states: os_states(provisioned),
        controllers: boot.controllers(),
        guest_features,
    }
}

fn unreadable_finding(what: &str, err: &Ext4ReadError) -> LintFinding {
    LintFinding::error(
        "root-readable",
        "root file system",
        format!("the files for {what} cannot be read: {err}"),
        "check the file system with e2fsck -fn, and rebuild the image",
    )
}

fn os_states(agent: bool) -> Vec<FeatureFit> {
    vec![
        match agent {
            true => FeatureFit::yes("Generalized", ""),
            false => FeatureFit::no(
                "Generalized",
                "nothing in the image reports to Azure that the VM is ready, so a deployment \
                 would time out",
            ),
        },
        FeatureFit::yes(
            "Specialized",
            "VMs do not get a user, key or host name from Azure; they keep the ones from the image",
        ),
    ]
}
