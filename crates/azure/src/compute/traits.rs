//! What an image requires of the VMs that boot from it.

use http::Method;
use oast_model::azure::{PurchasePlan, VmOptions};
use oast_model::pipeline::OsFamily;
use serde_json::Value;

use super::str_at;
use crate::call::{ArmCall, ArmName};
use crate::problem::AzureError;

/// The traits of a marketplace image, image definition, managed image, disk or snapshot.
/// `None` means that Azure did not report the trait.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ImageTraits {
    /// The operating system.
    pub os: Option<OsFamily>,
    /// `V1` boots with a BIOS, `V2` with UEFI.
    pub generation: Option<String>,
    /// `x64` or `Arm64`.
    pub architecture: Option<String>,
    /// Such as `SCSI, NVMe`.
    pub controllers: Option<String>,
    /// Such as `Standard`, `TrustedLaunch` or `TrustedLaunchSupported`.
    pub security: Option<String>,
    /// The plan that each VM must name.
    pub plan: Option<PurchasePlan>,
    /// The size of the OS disk in GiB.
    pub size_gb: Option<u64>,
}

impl ImageTraits {
    /// Reads the body of any of these resources.
    #[must_use]
    pub fn of(body: &Value) -> ImageTraits {
        let Some(properties) = body.get("properties") else {
            return ImageTraits::default();
        };
        let first = |paths: &[&str]| paths.iter().find_map(|path| str_at(properties, path));
        let feature = |name: &str, of_disk: &str, default: &str| {
            let mut features = properties["features"].as_array().into_iter().flatten();
            let feature_entry = features.find(|one| one["name"] == name);
            let value = feature_entry.and_then(|one| str_at(one, "/value"));
            Some(
                value
                    .or_else(|| first(&[of_disk]))
                    .unwrap_or(default)
                    .to_owned(),
            )
        };
        let os = first(&[
            "/osType",
            "/osDiskImage/operatingSystem",
            "/storageProfile/osDisk/osType",
        ]);
        let plan = |key| serde_json::from_value(properties.get(key)?.clone()).ok();
        ImageTraits {
            os: os.map(|os| {
                if os == "Windows" {
                    OsFamily::Windows
                } else {
                    OsFamily::Linux
                }
            }),
            generation: first(&["/hyperVGeneration"]).map(str::to_owned),
            architecture: first(&["/architecture", "/supportedCapabilities/architecture"])
                .map(str::to_owned),
            controllers: feature(
                "DiskControllerTypes",
                "/supportedCapabilities/diskControllerTypes",
                "SCSI",
            ),
            security: feature("SecurityType", "/securityProfile/securityType", "Standard"),
            plan: plan("purchasePlan").or_else(|| plan("plan")),
            size_gb: properties["diskSizeGB"].as_u64(),
        }
    }

    /// Whether only Trusted Launch VMs can boot from it.
    #[must_use]
    pub fn requires_trusted_launch(&self) -> bool {
        self.security
            .as_deref()
            .is_some_and(|kind| kind.eq_ignore_ascii_case("TrustedLaunch"))
    }

    /// Whether both Trusted Launch and Standard VMs can boot from it.
    #[must_use]
    pub fn offers_trusted_launch(&self) -> bool {
        self.security
            .as_deref()
            .is_some_and(|kind| kind.eq_ignore_ascii_case("TrustedLaunchSupported"))
    }

    /// The options with the security type that the image requires.
    #[must_use]
    pub fn complete(&self, vm: &VmOptions) -> VmOptions {
        let mut vm = vm.clone();
        if self.requires_trusted_launch() {
            vm.security_type = Some("TrustedLaunch".to_owned());
        }
        vm
    }
}

/// Reads an image, a disk or a snapshot by its ID, in any resource group.
pub fn get(id: &str) -> Result<ArmCall, AzureError> {
    for part in id.split('/').skip(1) {
        ArmName::new(part)?;
    }
    let version = match id.to_ascii_lowercase().split('/').nth(7) {
        Some("disks" | "snapshots") => "api-version=2024-03-02",
        Some("galleries") => "api-version=2023-07-03",
        _ => super::machines::VERSION,
    };
    Ok(ArmCall::new(Method::GET, format!("{id}?{version}")))
}

/// The ID of the resource that has the traits: for a gallery version, its definition.
#[must_use]
pub fn trait_holder_id(id: &str) -> &str {
    id.to_ascii_lowercase()
        .rfind("/versions/")
        .map_or(id, |at| &id[..at])
}
