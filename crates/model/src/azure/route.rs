//! Chooses the copy of an image that a new Azure VM starts from (docs/design/azure.md#fast-copies).
//!
//! The image, the VMs and the batch each contribute obstacles. The fastest route that no obstacle
//! rules out wins. What Azure does not document for a route counts as an obstacle to it.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::{AzurePublishOptions, VmOptions};

/// The largest batch that starts from a fast copy. Azure creates 20 VMs from one at a time, and
/// parallel fleets share it.
pub const FAST_BATCH_MAX: usize = 10;
/// The first generation of VM sizes that has no SCSI controller.
const NVME_GENERATION: u32 = 6;

/// A copy of an image in a region, the fastest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CopyRoute {
    /// A managed image, ready in seconds.
    ManagedImage,
    /// A gallery version that refers to its source, ready in under a minute.
    ShallowVersion,
    /// The gallery version that is kept.
    FullReplica,
}

impl CopyRoute {
    /// The routes of the temporary copies.
    pub const FAST: [CopyRoute; 2] = [CopyRoute::ManagedImage, CopyRoute::ShallowVersion];

    /// The name in the API and in metrics.
    pub const fn as_str(self) -> &'static str {
        match self {
            CopyRoute::ManagedImage => "managed_image",
            CopyRoute::ShallowVersion => "shallow_version",
            CopyRoute::FullReplica => "full_replica",
        }
    }
}

impl fmt::Display for CopyRoute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            CopyRoute::ManagedImage => "a managed image",
            CopyRoute::ShallowVersion => "a shallow version",
            CopyRoute::FullReplica => "the full replica",
        })
    }
}

/// A reason against a fast copy. If several apply, the first explains the choice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RouteObstacle {
    /// `publish.azure.fastCopy` is false.
    TurnedOff,
    /// A batch from the fast copy failed, and not because of the version.
    BatchFailed,
    /// The scale set has Uniform orchestration.
    UniformSet,
    /// The VMs have ephemeral disks in a resource group that cleanup may not see.
    AdoptedEphemeralDisk,
    /// The image was baked in a VM of another region.
    OtherRegion,
    /// The batch has more than [`FAST_BATCH_MAX`] instances.
    LargeBatch,
    /// The image is for arm64.
    Arm64,
    /// The image or the VMs use Trusted Launch.
    TrustedLaunch,
    /// The VM size may have no SCSI controller.
    NvmeSize,
    /// The image has a purchase plan.
    PurchasePlan,
    /// The image or the VMs use a disk encryption set.
    EncryptionSet,
    /// The region has no managed image of this version.
    NoManagedImage,
    /// The region has no shallow version of this version.
    NoShallowVersion,
}

impl RouteObstacle {
    const fn rules_out(self, route: CopyRoute) -> bool {
        match self {
            RouteObstacle::TurnedOff
            | RouteObstacle::BatchFailed
            | RouteObstacle::UniformSet
            | RouteObstacle::AdoptedEphemeralDisk
            | RouteObstacle::OtherRegion
            | RouteObstacle::LargeBatch => !matches!(route, CopyRoute::FullReplica),
            RouteObstacle::Arm64
            | RouteObstacle::TrustedLaunch
            | RouteObstacle::NvmeSize
            | RouteObstacle::PurchasePlan
            | RouteObstacle::NoManagedImage => matches!(route, CopyRoute::ManagedImage),
            RouteObstacle::EncryptionSet | RouteObstacle::NoShallowVersion => {
                matches!(route, CopyRoute::ShallowVersion)
            }
        }
    }
}

impl fmt::Display for RouteObstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            RouteObstacle::TurnedOff => "`publish.azure.fastCopy` is false",
            RouteObstacle::BatchFailed => "a batch from the fast copy failed",
            RouteObstacle::UniformSet => "a Uniform set also scales out from its model's image",
            RouteObstacle::AdoptedEphemeralDisk => {
                "the ephemeral disks of an adopted set need a permanent image"
            }
            RouteObstacle::OtherRegion => "the image was baked in another region",
            RouteObstacle::LargeBatch => {
                return write!(
                    f,
                    "a fast copy only supports batches of up to {FAST_BATCH_MAX}"
                );
            }
            RouteObstacle::Arm64 => "a managed image does not support arm64",
            RouteObstacle::TrustedLaunch => "a managed image does not support Trusted Launch",
            RouteObstacle::NvmeSize => "a managed image does not support NVMe sizes",
            RouteObstacle::PurchasePlan => "a managed image does not support purchase plans",
            RouteObstacle::EncryptionSet => {
                "a shallow version does not support disk encryption sets"
            }
            RouteObstacle::NoManagedImage => "no managed image was created (see the publish log)",
            RouteObstacle::NoShallowVersion => {
                "no shallow version was created (see the publish log)"
            }
        })
    }
}

/// Everything that speaks against a fast copy. It displays as the chosen route with its reason.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteObstacles(BTreeSet<RouteObstacle>);

impl RouteObstacles {
    /// Those of an image, as far as its pipeline shows them.
    pub fn of_image(is_arm64: bool, options: &AzurePublishOptions) -> RouteObstacles {
        let gallery = &options.gallery;
        RouteObstacles::of_options(&options.bake.vm)
            .with(RouteObstacle::TurnedOff, gallery.fast_copy == Some(false))
            .with(RouteObstacle::Arm64, is_arm64)
            .with(RouteObstacle::PurchasePlan, options.bake.plan.is_some())
            .with(
                RouteObstacle::EncryptionSet,
                !gallery.disk_encryption_sets.is_empty(),
            )
    }

    /// Those of VMs of this size.
    pub fn of_machines(size: &str, vm: &VmOptions) -> RouteObstacles {
        RouteObstacles::of_options(vm).with(RouteObstacle::NvmeSize, !has_scsi(size))
    }

    fn of_options(vm: &VmOptions) -> RouteObstacles {
        let is_trusted = vm.trusted_launch() == Some(true);
        let is_encrypted = vm.disk_encryption_set.is_some();
        RouteObstacles::default()
            .with(RouteObstacle::TrustedLaunch, is_trusted)
            .with(RouteObstacle::EncryptionSet, is_encrypted)
    }

    /// Adds an obstacle if it applies.
    #[must_use]
    pub fn with(mut self, obstacle: RouteObstacle, applies: bool) -> RouteObstacles {
        self.0.extend(applies.then_some(obstacle));
        self
    }

    /// Adds the obstacles of `other`.
    #[must_use]
    pub fn and(mut self, other: &RouteObstacles) -> RouteObstacles {
        self.0.extend(&other.0);
        self
    }

    /// Adds the obstacle of a batch with this many instances.
    #[must_use]
    pub fn for_batch(self, instances: usize) -> RouteObstacles {
        self.with(RouteObstacle::LargeBatch, instances > FAST_BATCH_MAX)
    }

    /// The fastest route that nothing rules out.
    pub fn route(&self) -> CopyRoute {
        let mut fast = CopyRoute::FAST.into_iter();
        let open = fast.find(|route| self.first_against(*route).is_none());
        open.unwrap_or(CopyRoute::FullReplica)
    }

    /// The route, unless it is the full replica.
    pub fn fast_route(&self) -> Option<CopyRoute> {
        Some(self.route()).filter(|route| *route != CopyRoute::FullReplica)
    }

    /// Why no faster route was chosen; empty for the fastest.
    pub fn reason(&self) -> String {
        let chosen = self.route();
        let faster = CopyRoute::FAST.into_iter().filter(|route| *route < chosen);
        let reasons: BTreeSet<RouteObstacle> = faster
            .filter_map(|route| self.first_against(route))
            .collect();
        let reasons: Vec<String> = reasons.iter().map(ToString::to_string).collect();
        reasons.join(" and ")
    }

    fn first_against(&self, route: CopyRoute) -> Option<RouteObstacle> {
        let mut all = self.0.iter().copied();
        all.find(|obstacle| obstacle.rules_out(route))
    }
}

impl fmt::Display for RouteObstacles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.route() {
            route @ CopyRoute::ManagedImage => write!(f, "{route}"),
            route => write!(f, "{route}, because {}", self.reason()),
        }
    }
}

/// Whether a size's name shows a generation that boots from SCSI. The first has no suffix.
fn has_scsi(size: &str) -> bool {
    let size = size.to_ascii_lowercase();
    let mut parts = size.split('_');
    let generation = parts.find_map(|part| part.strip_prefix('v')?.parse::<u32>().ok());
    match generation {
        // These families count their generations separately.
        Some(2) if size.starts_with("standard_fx") => false,
        Some(4..) if size.starts_with("standard_l") => false,
        Some(generation) => generation < NVME_GENERATION,
        None => true,
    }
}

/// The fast copies that a publish task has made in its region.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FastCopies {
    /// The region, by Azure's name.
    pub region: String,
    /// The copies that VMs can start from.
    pub routes: BTreeSet<CopyRoute>,
    /// The obstacles of the image.
    pub of_image: RouteObstacles,
}

impl FastCopies {
    /// The obstacles of the image, and the copies that are missing.
    pub fn obstacles(&self) -> RouteObstacles {
        let lacks = |route: CopyRoute| !self.routes.contains(&route);
        let no_image = lacks(CopyRoute::ManagedImage);
        let no_version = lacks(CopyRoute::ShallowVersion);
        self.of_image
            .clone()
            .with(RouteObstacle::NoManagedImage, no_image)
            .with(RouteObstacle::NoShallowVersion, no_version)
    }
}

/// How much of a region's work a publish task does.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PublishMode {
    /// Makes the full replica, and runs the boot tests on it.
    #[default]
    Full,
    /// Runs the boot tests on a fast copy while it waits for the full replica.
    FastTests,
    /// Starts the full replica, runs the boot tests, and makes fast copies for fleets with these
    /// obstacles. A later task waits for the full replica.
    Early(Vec<RouteObstacles>),
    /// Completes the full replica that an earlier task has started.
    Replica,
}

#[cfg(test)]
mod tests {
    use super::CopyRoute::{FullReplica, ManagedImage, ShallowVersion};
    use super::*;

    fn vm(options: &str) -> VmOptions {
        serde_json::from_str(options).expect("options")
    }

    #[test]
    fn vms_get_the_fastest_route_that_azure_documents_for_them() {
        let trusted = r#"{"securityType": "TrustedLaunch"}"#;
        let encrypted = r#"{"diskEncryptionSet": "keys"}"#;
        let ephemeral = r#"{"osDisk": {"placement": "CacheDisk"}}"#;
        for (size, options, expected) in [
            ("Standard_D2s_v5", "{}", ManagedImage),
            ("Standard_B2s", "{}", ManagedImage),
            ("Standard_NV6ads_A10_v5", "{}", ManagedImage),
            ("Standard_D4s_v3", ephemeral, ManagedImage),
            ("Standard_D2s_v5", encrypted, ManagedImage),
            ("Standard_D2s_v5", trusted, ShallowVersion),
            ("Standard_D2s_v6", "{}", ShallowVersion),
            ("standard_e4AS_V7", "{}", ShallowVersion),
            ("Standard_L8s_v4", "{}", ShallowVersion),
            ("Standard_D2s_v6", encrypted, FullReplica),
        ] {
            let obstacles = RouteObstacles::of_machines(size, &vm(options));
            assert_eq!(obstacles.route(), expected, "{size} {options}");
        }
    }

    #[test]
    fn the_choice_names_one_reason_for_each_faster_route() {
        let mut options = AzurePublishOptions::default();
        let plain = RouteObstacles::of_image(false, &options);
        assert_eq!(plain.clone().for_batch(10).to_string(), "a managed image");
        assert_eq!(
            plain.for_batch(11).to_string(),
            "the full replica, because a fast copy only supports batches of up to 10"
        );
        options.bake.vm = vm(r#"{"diskEncryptionSet": "keys"}"#);
        let copies = FastCopies {
            of_image: RouteObstacles::of_image(true, &options),
            ..FastCopies::default()
        };
        assert_eq!(
            copies.obstacles().to_string(),
            "the full replica, because a managed image does not support arm64 and a shallow \
             version does not support disk encryption sets"
        );
    }
}
