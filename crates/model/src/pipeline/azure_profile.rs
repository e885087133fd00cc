//! What the distributions' own images for Azure have besides their agents
//! (docs/design/azure.md#agents).
//!
//! Sources: `config_space` of debian-cloud-images, `docs/azure` of canonical/ubuntu-cloud-docs, the rules of
//! Azure/azure-vm-utils, and Microsoft's pages on time synchronization and accelerated networking.

use super::cloud_base::lists_package;
use super::{
    BakeEngine, BakeSpec, BakeStep, BaseDistribution, BaseImage, RunStep, StepAction, StepNetwork,
};

const SCRIPT: &str = include_str!("azure_profile.sh");
/// One of the files that the step writes.
pub const NETWORK_FILE: &str = "/etc/systemd/network/01-oast-virtual-functions.network";
const STEP_NAME: &str = "configure the base for Azure";
const TIME_SERVICE: &str = "chrony";
/// These conflict with [`TIME_SERVICE`].
const OTHER_TIME_SERVICES: [&str; 4] = ["ntp", "ntpsec", "openntpd", "systemd-timesyncd"];
const KERNEL_PREFIX: &str = "linux-image-";

/// Debian's cloud kernel is already that of every base. Ubuntu's general one lacks Azure's NVMe and MANA drivers.
fn profile_packages(distribution: BaseDistribution, release: &str) -> &'static [&'static str] {
    match (distribution, release) {
        (BaseDistribution::Debian, "12") => &[TIME_SERVICE, "hyperv-daemons"],
        (BaseDistribution::Debian, _) => &[
            TIME_SERVICE,
            "hyperv-daemons",
            "azure-vm-utils",
            "systemd-repart",
        ],
        (BaseDistribution::Ubuntu, _) => &[TIME_SERVICE, "linux-image-azure"],
    }
}

/// Gives a distribution base the profile's packages, unless the pipeline has its own agent. Returns the
/// added ones. A time service or kernel that the pipeline chooses takes the profile's place.
pub fn add_packages(bake: &mut BakeSpec, has_own_agent: bool) -> Vec<&'static str> {
    let BaseImage::Distribution {
        distribution,
        release,
    } = &bake.from
    else {
        return Vec::new();
    };
    if bake.engine != BakeEngine::Disk || has_own_agent {
        return Vec::new();
    }
    let mut chosen = bake.packages.clone();
    for step in &bake.steps {
        if let StepAction::Packages(packages) = &step.action {
            chosen.extend(packages.install.iter().cloned());
        }
    }
    let is_replaced = |name: &str| match name {
        TIME_SERVICE => OTHER_TIME_SERVICES
            .iter()
            .any(|it| lists_package(&chosen, it)),
        _ => {
            name.starts_with(KERNEL_PREFIX) && chosen.iter().any(|it| it.starts_with(KERNEL_PREFIX))
        }
    };
    let mut added = profile_packages(*distribution, release).to_vec();
    added.retain(|name| !lists_package(&bake.packages, name) && !is_replaced(name));
    bake.packages
        .extend(added.iter().map(|name| (*name).to_owned()));
    added
}

/// Makes the profile's files the first step of a distribution base, so that the pipeline's steps can change them.
pub fn add_step(bake: &mut BakeSpec) {
    if bake.engine != BakeEngine::Disk || !matches!(bake.from, BaseImage::Distribution { .. }) {
        return;
    }
    let run = RunStep {
        network: StepNetwork::None,
        ..RunStep::new(SCRIPT)
    };
    let step = BakeStep {
        name: Some(STEP_NAME.to_owned()),
        policy: Some(super::host_keys::POLICY.to_owned()),
        ..BakeStep::new(StepAction::Run(run))
    };
    bake.steps.insert(0, step);
}

/// Whether the source task has added the step, which it does for an image that goes to Azure.
pub fn has_step(bake: &BakeSpec) -> bool {
    let mut steps = bake.steps.iter();
    steps.any(|step| step.policy.is_some() && step.name.as_deref() == Some(STEP_NAME))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bake(keys: &str) -> BakeSpec {
        let text = format!(
            "apiVersion: oast/v1\nname: web\nteam: shop\nbake: {{ {keys} }}\n\
             publish: {{ image: web, channel: stable }}\n"
        );
        let parsed = crate::pipeline::parse_pipeline("oast.yaml", &text);
        parsed.into_result().expect("a valid pipeline").bake
    }

    #[test]
    fn a_pipelines_own_time_service_or_kernel_is_not_displaced() {
        for (keys, expected) in [
            ("from: debian-12", "chrony hyperv-daemons"),
            (
                "from: debian-13",
                "chrony hyperv-daemons azure-vm-utils systemd-repart",
            ),
            ("from: ubuntu-22.04", "chrony linux-image-azure"),
            ("from: debian-12, packages: [chrony=4.3]", "hyperv-daemons"),
            (
                "from: debian-12, steps: [packages: [ntpsec]]",
                "hyperv-daemons",
            ),
            (
                "from: ubuntu-26.04, packages: [linux-image-generic]",
                "chrony",
            ),
            ("from: { image: golden, channel: stable }", ""),
        ] {
            assert_eq!(add_packages(&mut bake(keys), false).join(" "), expected);
            assert!(add_packages(&mut bake(keys), true).is_empty());
        }
    }

    #[test]
    fn only_a_distribution_gets_the_step_and_it_comes_first() {
        let mut debian = bake("from: debian-12, steps: [run: id]");
        assert!(!has_step(&debian));
        add_step(&mut debian);
        assert!(has_step(&debian) && debian.steps[0].policy.is_some());
        let mut child = bake("from: { image: golden, channel: stable }");
        add_step(&mut child);
        assert!(child.steps.is_empty());
    }
}
