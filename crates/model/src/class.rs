//! Task classes: what a task requires of a worker. Tasks of one class can run on the same workers,
//! so the scheduler matches once per class instead of once per task.

use std::fmt;

use crate::feature::FeatureSet;
use crate::names::RegionName;
use crate::pipeline::{
    Arch, BakeEngine, BaseFile, BaseImage, BootIn, FilePlace, Pipeline, TestSpec, VmFirmware,
};
use crate::resource::ProviderKind;
use crate::site::PlacementRule;
use crate::task::WorkKind;

/// The capability of a worker that can boot an image for its machine steps.
pub const BOOT_CAPABILITY: &str = "boot";

/// The firmware of a VM on a worker, which determines what must be installed there.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum GuestKind {
    /// A BIOS, which comes with the hypervisor.
    Bios,
    /// UEFI.
    Uefi,
    /// UEFI with Secure Boot.
    SecureBoot,
}

impl GuestKind {
    /// Every kind.
    pub const ALL: [GuestKind; 3] = [GuestKind::Bios, GuestKind::Uefi, GuestKind::SecureBoot];

    /// The capability that a worker reports if it cannot start this kind of VM. Older workers do
    /// not report what they lack.
    pub const fn unsupported_capability(self) -> &'static str {
        match self {
            GuestKind::Bios => "no-vm",
            GuestKind::Uefi => "no-uefi-vm",
            GuestKind::SecureBoot => "no-secure-boot-vm",
        }
    }

    /// The kind of VM that a run requires from its first bake on, because an image that cannot be
    /// tested need not be built.
    pub fn of(pipeline: &Pipeline) -> Option<GuestKind> {
        let bake = &pipeline.bake;
        if bake.engine != BakeEngine::Disk {
            return None;
        }
        let tests = pipeline.test.iter().filter_map(|test| match test {
            TestSpec::Boot(boot) if boot.place == BootIn::Vm => Some(match boot.secure_boot {
                true => GuestKind::SecureBoot,
                false => GuestKind::Uefi,
            }),
            _ => None,
        });
        let installer = match &bake.from {
            BaseImage::File(BaseFile {
                place: FilePlace::Installer(installation),
                ..
            }) => Some(match installation.firmware {
                VmFirmware::Bios => GuestKind::Bios,
                VmFirmware::Uefi => GuestKind::Uefi,
            }),
            _ => None,
        };
        tests.chain(installer).max()
    }
}

/// Completes a sentence after "start".
impl fmt::Display for GuestKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            GuestKind::Bios => "virtual machines (install qemu-system-x86 on one)",
            GuestKind::Uefi => {
                "virtual machines with UEFI (install qemu-system-x86 and ovmf on one)"
            }
            GuestKind::SecureBoot => {
                "virtual machines with Secure Boot (install qemu-system-x86 and ovmf on one)"
            }
        })
    }
}

/// The requirements of a task on a worker.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TaskClass {
    /// The capability.
    pub kind: WorkKind,
    /// The architecture that it bakes for or boots.
    pub arch: Option<Arch>,
    /// The provider of the affected instances.
    pub provider: Option<ProviderKind>,
    /// The region that the worker must be in.
    pub region: Option<RegionName>,
    /// The virtual machine that it must be able to start.
    pub guest: Option<GuestKind>,
    /// It must have [`BOOT_CAPABILITY`], unless no otherwise suitable worker has.
    pub boots: bool,
    /// The features that it must have.
    pub features: FeatureSet,
    /// What its team and pipeline require of the worker.
    pub placement: PlacementRule,
    /// Its attempts keep losing their workers, so it needs one that holds no other such task.
    pub is_suspect: bool,
}

impl TaskClass {
    /// The class of tasks that need nothing but the capability of their kind.
    pub const fn plain(kind: WorkKind) -> TaskClass {
        TaskClass {
            kind,
            arch: None,
            provider: None,
            region: None,
            guest: None,
            boots: false,
            features: FeatureSet::EMPTY,
            placement: PlacementRule::ANYWHERE,
            is_suspect: false,
        }
    }
}

/// Completes a sentence after "no connected worker can".
impl fmt::Display for TaskClass {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let own = match (&self.arch, &self.provider, &self.region) {
            (Some(arch), ..) => write!(f, "{} for {}", self.kind.as_str(), arch.as_str()),
            (_, Some(provider), _) => write!(f, "reach the provider `{}`", provider.as_str()),
            (_, _, Some(region)) => write!(f, "{} to region `{region}`", self.kind.as_str()),
            _ => write!(f, "do a {} task", self.kind.as_str()),
        };
        own?;
        match &self.guest {
            Some(guest) => write!(f, " and start {guest}"),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pipeline;

    #[test]
    fn the_required_vm_kind_is_derived_from_the_boot_tests() {
        let guest = |test: &str, from: &str| {
            let text = format!(
                "apiVersion: oast/v1\nname: web\nteam: shop\nbake: {{ from: {from} }}\ntest: [{test}]\npublish: {{ image: web, channel: stable }}\n"
            );
            let parsed = pipeline::parse_pipeline("oast.yaml", &text);
            let pipeline = parsed.value;
            GuestKind::of(&pipeline.unwrap_or_else(|| panic!("{:?}", parsed.problems)))
        };
        assert_eq!(guest("{ boot: {} }", "debian-12"), None);
        assert_eq!(
            guest("{ boot: { in: vm } }", "debian-12"),
            Some(GuestKind::Uefi)
        );
        let both = "{ boot: { in: vm, secureBoot: true } }, { boot: { in: vm } }";
        assert_eq!(guest(both, "debian-12"), Some(GuestKind::SecureBoot));
    }

    #[test]
    fn a_task_class_that_needs_a_vm_names_the_packages_to_install() {
        let class = TaskClass {
            arch: Some(Arch::Amd64),
            guest: Some(GuestKind::Uefi),
            ..TaskClass::plain(WorkKind::Bake)
        };
        assert_eq!(
            class.to_string(),
            "bake for amd64 and start virtual machines with UEFI (install qemu-system-x86 and ovmf on one)"
        );
    }
}
