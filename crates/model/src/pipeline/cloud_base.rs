//! The packages that a distribution base needs on Azure (docs/design/azure.md#agents).
//!
//! The source task adds them to `bake.packages`. They are then ordinary inputs of the base's key,
//! and the keys of all other pipelines do not depend on this module.

use super::{BakeEngine, BaseDistribution, BaseImage, BootIn, Pipeline, TestSpec};
use crate::azure::is_unset;

/// cloud-init provisions a VM and uses the next four. Azure Monitor Agent reads from rsyslog.
const PROVISIONING: [&str; 7] = [
    "cloud-init",
    "cloud-guest-utils",
    "iproute2",
    "openssh-client",
    "sudo",
    "rsyslog",
    "logrotate",
];

/// The further programs of a marketplace image that scripts and playbooks take for granted.
const MARKETPLACE: [&str; 14] = [
    "ca-certificates",
    "curl",
    "gnupg",
    "iputils-ping",
    "less",
    "lsb-release",
    "netbase",
    "openssh-server",
    "procps",
    "psmisc",
    "python3",
    "python3-apt",
    "wget",
    "xz-utils",
];

/// The packages that provision a VM, install its extensions and forward its system log.
pub fn agent_packages(distribution: BaseDistribution) -> Vec<&'static str> {
    let vm_agent = match distribution {
        BaseDistribution::Debian => "waagent",
        BaseDistribution::Ubuntu => "walinuxagent",
    };
    [vm_agent].into_iter().chain(PROVISIONING).collect()
}

/// The packages of a base that replaces the distribution's marketplace image, sorted.
pub fn marketplace_packages(distribution: BaseDistribution) -> Vec<&'static str> {
    let mut packages = agent_packages(distribution);
    packages.extend(MARKETPLACE);
    packages.sort_unstable();
    packages
}

/// Whether a pipeline's image goes to Azure. Without `publish.regions`, that depends on the worker.
pub fn publishes_to_azure(pipeline: &Pipeline, worker_has_gallery: bool) -> bool {
    let regions = &pipeline.publish.regions;
    let boots_there =
        |test: &TestSpec| matches!(test, TestSpec::Boot(boot) if boot.place == BootIn::Azure);
    (regions.is_empty() && worker_has_gallery)
        || regions.iter().any(|name| is_azure_region(name.as_str()))
        || !is_unset(&pipeline.publish.azure)
        || !is_unset(&pipeline.bake.azure)
        || pipeline.test.iter().any(boots_there)
}

/// Azure names a region by a place and a direction in one word, such as `westeurope` or `uksouth`.
/// Only the government regions, such as `usgovtexas`, have no direction.
fn is_azure_region(name: &str) -> bool {
    let has_part = |part: &&str| name.contains(part) && name.len() >= part.len() + 2;
    let parts = ["north", "east", "south", "west", "central", "usgov"];
    name.bytes().all(|byte| byte.is_ascii_alphanumeric()) && parts.iter().any(has_part)
}

/// Adds the agents to a distribution base, unless the pipeline declares its own. Returns the added
/// packages. A package that the pipeline lists keeps its version.
pub fn add_agents(pipeline: &mut Pipeline) -> Vec<&'static str> {
    let bake = &mut pipeline.bake;
    let BaseImage::Distribution { distribution, .. } = bake.from else {
        return Vec::new();
    };
    if bake.engine != BakeEngine::Disk || pipeline.publish.azure.agent.is_some() {
        return Vec::new();
    }
    let mut added = agent_packages(distribution);
    added.retain(|name| !lists_package(&bake.packages, name));
    bake.packages
        .extend(added.iter().map(|name| (*name).to_owned()));
    added
}

/// Whether a list names a package, with or without a version, suite or architecture.
pub fn lists_package(list: &[String], name: &str) -> bool {
    list.iter()
        .any(|entry| entry.split(['=', '/', ':']).next() == Some(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pipeline(bake: &str, publish: &str) -> Pipeline {
        let text = format!(
            "apiVersion: oast/v1\nname: web\nteam: shop\nbake: {{ {bake} }}\n\
             publish: {{ image: web, channel: stable{publish} }}\n"
        );
        let parsed = crate::pipeline::parse_pipeline("oast.yaml", &text);
        parsed.into_result().expect("a valid pipeline")
    }

    #[test]
    fn regions_and_keys_say_whether_an_image_goes_to_azure() {
        for (publish, has_gallery, expected) in [
            ("", false, false),
            ("", true, true),
            (", regions: [westeurope]", false, true),
            (", regions: [lab, eastus2]", false, true),
            (", regions: [usgovtexas]", false, true),
            (", regions: [lab]", true, false),
            (", regions: [eu-west, east]", false, false),
            (", azure: { replicaCount: 2 }", false, true),
        ] {
            let pipeline = pipeline("from: debian-12", publish);
            let found = publishes_to_azure(&pipeline, has_gallery);
            assert_eq!(found, expected, "{publish}");
        }
    }

    #[test]
    fn a_distribution_gets_its_agents_once_and_keeps_pinned_versions() {
        let mut debian = pipeline("from: debian-13, packages: [cloud-init=25.1]", "");
        let added = add_agents(&mut debian);
        assert!(added.contains(&"waagent") && !added.contains(&"cloud-init"));
        assert_eq!(debian.bake.packages[0], "cloud-init=25.1");
        assert!(add_agents(&mut debian).is_empty());
        let mut ubuntu = pipeline("from: ubuntu-24.04", "");
        assert!(add_agents(&mut ubuntu).contains(&"walinuxagent"));
    }

    #[test]
    fn other_bases_and_own_agents_get_nothing() {
        for mut given in [
            pipeline("from: { image: golden, channel: stable }", ""),
            pipeline("from: debian-12", ", azure: { agent: ready.service }"),
        ] {
            assert!(add_agents(&mut given).is_empty());
            assert!(given.bake.packages.is_empty());
        }
    }
}
