//! Compares an existing scale set with the fleet that is to manage it.

use std::collections::BTreeSet;

use oast_azure::compute::galleries::normalize_region;
use oast_azure::compute::{network, sets, tags};
use oast_model::azure::VmOptions;
use oast_model::resource::{AzureInstances, OrchestrationMode};
use oast_worker::fleets::provider::SetSpec;
use serde_json::Value;

use super::{AdoptionPlan, ExistingSet, ObservedSet, str_at};
use crate::fleet::vm_model::{STANDARD, TRUSTED_LAUNCH, VmModel, plan_name};

/// Azure's limit for one resource.
const TAGS_MAX: usize = 50;

/// Switches that let Azure create or replace instances during a rollout, with Terraform's names.
const AUTOMATION: [(&str, &str); 3] = [
    ("overprovision", "overprovision"),
    (
        "automaticRepairsPolicy/enabled",
        "automatic_instance_repair",
    ),
    (
        "upgradePolicy/automaticOSUpgradePolicy/enableAutomaticOSUpgrade",
        "automatic_os_upgrade_policy",
    ),
];

fn array_at<'v>(value: &'v Value, path: &str) -> &'v [Value] {
    value
        .pointer(path)
        .and_then(Value::as_array)
        .map_or(&[], Vec::as_slice)
}

/// The IP configurations of all of an instance's network interfaces.
fn ip_configurations<'s>(set: &'s ExistingSet, instance: &'s Value) -> Vec<&'s Value> {
    let id = str_at(instance, "/id");
    let attached = set
        .interfaces
        .iter()
        .filter(|one| str_at(one, "/properties/virtualMachine/id").eq_ignore_ascii_case(id));
    let inline = "/properties/networkProfileConfiguration/networkInterfaceConfigurations";
    attached
        .chain(array_at(instance, inline))
        .flat_map(|one| array_at(one, "/properties/ipConfigurations"))
        .collect()
}

fn backend_pool_ids(address: &Value) -> BTreeSet<String> {
    let kinds = [
        "/properties/loadBalancerBackendAddressPools",
        "/properties/applicationGatewayBackendAddressPools",
    ];
    let all = kinds.iter().flat_map(|kind| array_at(address, kind));
    all.map(|pool| str_at(pool, "/id").to_lowercase()).collect()
}

impl AdoptionPlan {
    /// Adds a blocker once, however many instances cause it.
    fn block(&mut self, reason: impl Into<String>) {
        let reason = reason.into();
        if !self.blockers.contains(&reason) {
            self.blockers.push(reason);
        }
    }

    fn warn(&mut self, warning: impl Into<String>) {
        let warning = warning.into();
        if !self.warnings.contains(&warning) {
            self.warnings.push(warning);
        }
    }

    fn compare(&mut self, key: &str, declared: &str, actual: &str) {
        if !declared.eq_ignore_ascii_case(actual) {
            self.block(format!(
                "the fleet has `{key}: {declared}`, but the set has {actual}: change the fleet to \
                 match"
            ));
        }
    }
}

/// Adds the blockers and warnings of an adoption that adds `new_tags` tags to the set.
pub(super) fn check_adoption(
    set: &ExistingSet,
    spec: &SetSpec,
    count: u32,
    new_tags: usize,
    plan: &mut AdoptionPlan,
) {
    let Some(fleet) = spec.azure.as_ref().filter(|azure| azure.adopt) else {
        return plan.block("the fleet would create its own sets: add `azure.adopt: true`");
    };
    let body = &set.body;
    let mode = if set.is_uniform() {
        OrchestrationMode::Uniform
    } else {
        OrchestrationMode::Flexible
    };
    plan.compare(
        "azure.orchestration",
        fleet.orchestration.as_str(),
        mode.as_str(),
    );
    plan.compare(
        "region",
        spec.region.as_deref().unwrap_or_default(),
        &normalize_region(str_at(body, "/location")),
    );
    plan.compare(
        "count",
        &count.to_string(),
        &set.instances.len().to_string(),
    );
    if !matches!(
        str_at(body, "/properties/upgradePolicy/mode"),
        "" | "Manual"
    ) {
        plan.block(format!(
            "Azure upgrades the instances itself: run `az vmss update -g {} -n {} --set \
             upgradePolicy.mode=Manual`. If you use Terraform, run this command before you change \
             `upgrade_mode`, and check that the plan is empty; otherwise Terraform destroys the \
             scale set",
            set.scope.group,
            str_at(body, "/name")
        ));
    }
    for (path, terraform) in AUTOMATION {
        if body.pointer(&format!("/properties/{path}")) == Some(&Value::Bool(true)) {
            plan.block(format!(
                "`{}` interferes with rollouts: turn it off (Terraform: `{terraform}`)",
                path.replace('/', ".")
            ));
        }
    }
    if tags::from_resource(body).len() + new_tags > TAGS_MAX {
        plan.block(format!(
            "the farm needs to add {new_tags} tags, but a set can have at most {TAGS_MAX}: remove \
             some of your own tags"
        ));
    }
    let declared = fleet.pool.iter().chain(fleet.options.pools());
    let declared: BTreeSet<String> = declared.map(|id| id.to_lowercase()).collect();
    for instance in &set.instances {
        let [address] = ip_configurations(set, instance)[..] else {
            plan.block(
                "each instance must have exactly one IP configuration, which must be in the set's \
                 resource group",
            );
            continue;
        };
        plan.compare(
            "azure.subnet",
            &fleet.subnet,
            str_at(address, "/properties/subnet/id"),
        );
        let actual = backend_pool_ids(address);
        for pool in actual.difference(&declared) {
            plan.block(format!(
                "instances are in {pool}: add it to the fleet's pools (`azure.pool`)"
            ));
        }
        for pool in declared.difference(&actual) {
            plan.block(format!(
                "an instance is not in {pool}: add the instance to the pool, or remove the pool \
                 from the fleet"
            ));
        }
    }
    plan.warnings.extend([
        "The first rollout cannot be rolled back, because the current image was not built by the \
         farm.",
        "The fleet's `count` determines the capacity. Remove autoscale settings from the set.",
    ].map(str::to_owned));
    match mode {
        OrchestrationMode::Uniform => check_uniform_set(body, fleet, !declared.is_empty(), plan),
        OrchestrationMode::Flexible => check_flexible_set(set, fleet, plan),
    }
}

/// Once the fleet names the security type, a rollout refuses other images before it drains.
fn security_type(model: &VmModel, vm: &VmOptions, plan: &mut AdoptionPlan) {
    match model.security_type.as_str() {
        STANDARD => {}
        TRUSTED_LAUNCH if vm.trusted_launch() == Some(true) => plan.warn(
            "The instances use Trusted Launch. Bake their images with `bake.azure.securityType: TrustedLaunch`.",
        ),
        TRUSTED_LAUNCH => plan.block(
            "the instances use Trusted Launch: set `azure.securityType: TrustedLaunch` in the fleet, and `bake.azure.securityType` in its pipeline",
        ),
        other => plan.block(format!(
            "the instances have the security type {other}, which `azure.securityType` does not support"
        )),
    }
}

/// Blocks an adoption after which a VM's replacement would be less protected.
fn check_vm_protection(model: &VmModel, vm: &VmOptions, plan: &mut AdoptionPlan) {
    security_type(model, vm, plan);
    if model.security_type == TRUSTED_LAUNCH {
        // Turning Secure Boot on can keep unsigned drivers from loading.
        plan.compare(
            "azure.secureBootEnabled",
            &vm.secure_boot_enabled.unwrap_or(true).to_string(),
            &model.secure_boot.to_string(),
        );
    }
    if model.encryption_at_host && !vm.encryption_at_host {
        plan.block("new VMs would lose encryption at host: set `azure.encryptionAtHost: true`");
    }
    if let Some(id) = &model.encryption_set {
        let declared = vm.disk_encryption_set.as_deref().unwrap_or("none");
        plan.compare("azure.diskEncryptionSet", declared, id);
    }
}

fn check_uniform_set(
    body: &Value,
    fleet: &AzureInstances,
    has_pools: bool,
    plan: &mut AdoptionPlan,
) {
    plan.compare("azure.size", &fleet.size, str_at(body, "/sku/name"));
    let (model, vm) = (VmModel::of(body), &fleet.options.vm);
    security_type(&model, vm, plan);
    // The model keeps its own group, so the fleet need not name it.
    if let Some(declared) = &fleet.options.network_security_group {
        let actual = network::security_group(&model.interface);
        plan.compare(
            "azure.networkSecurityGroup",
            declared,
            actual.unwrap_or("none"),
        );
    }
    if model.security_type == STANDARD {
        let declared = vm.security_type.as_deref().unwrap_or(STANDARD);
        plan.compare("azure.securityType", declared, STANDARD);
    }
    if model.plan.is_some() {
        plan.warn(format!(
            "The set has the purchase plan {}. Rollouts accept only images with that `bake.azure.plan`.",
            plan_name(model.plan.as_ref())
        ));
    }
    // Azure does not change the type of a set's image (MicrosoftDocs/azure-docs#89791).
    match sets::image_of(body).filter(|id| id.to_lowercase().contains("/galleries/")) {
        Some(image) => plan.warnings.push(format!(
            "Rollouts replace the model's image (currently {image}) and erase the OS disks. The \
             fleet's other VM settings are not applied."
        )),
        None => plan.block("the set does not use a gallery image, and Azure cannot change the image type: recreate the set from a gallery image"),
    }
    if has_pools {
        let warning = "An upgraded instance rejoins the model's pools, so it can receive traffic before its gates pass.";
        plan.warnings.push(warning.to_owned());
    }
}

/// Blocks an adoption after which a VM's replacement would admit other traffic than the VM.
fn security_groups(interface: &Value, fleet: &AzureInstances, plan: &mut AdoptionPlan) {
    match (
        network::security_group(interface),
        &fleet.options.network_security_group,
    ) {
        (Some(actual), Some(declared)) => {
            plan.compare("azure.networkSecurityGroup", declared, actual)
        }
        (Some(actual), None) => plan.block(format!(
            "new VMs must use the same security group as the old ones: set \
             `azure.networkSecurityGroup: {actual}`"
        )),
        (None, Some(_)) => plan.warn(
            "New VMs will use `azure.networkSecurityGroup`. The old VMs have \
            no security group of their own.",
        ),
        (None, None) => {}
    }
    let addresses = array_at(interface, "/properties/ipConfigurations").iter();
    for group in addresses.flat_map(|one| array_at(one, "/properties/applicationSecurityGroups")) {
        plan.block(format!(
            "new VMs would not be in the application security group {}: rewrite its rules to use \
             the subnet's addresses, and remove the VMs from it",
            str_at(group, "/id")
        ));
    }
}

fn check_flexible_set(set: &ExistingSet, fleet: &AzureInstances, plan: &mut AdoptionPlan) {
    if set.body["properties"]["singlePlacementGroup"] == true {
        plan.block("new VMs cannot join the set: turn off `singlePlacementGroup` (Terraform: `single_placement_group`)");
    }
    let zones = |all: BTreeSet<String>| format!("[{}]", Vec::from_iter(all).join(", "));
    let actual = array_at(&set.body, "/zones")
        .iter()
        .map(|zone| str_at(zone, "").to_owned());
    plan.compare(
        "azure.zones",
        &zones(fleet.zones.iter().map(u8::to_string).collect()),
        &zones(actual.collect()),
    );
    for interface in &set.interfaces {
        security_groups(interface, fleet, plan);
    }
    for vm in &set.instances {
        check_vm_protection(&VmModel::of(vm), &fleet.options.vm, plan);
        plan.compare(
            "azure.size",
            &fleet.size,
            str_at(vm, "/properties/hardwareProfile/vmSize"),
        );
        if !array_at(vm, "/properties/storageProfile/dataDisks").is_empty() {
            plan.block(
                "the VMs have data disks, which their replacements would not get: detach the \
                 disks first",
            );
        }
    }
    plan.warnings.extend([
        "Rollouts delete each VM and create a new one from the fleet's `azure` settings. Custom data, logins, identities, \
         extensions, public addresses and inbound NAT rules of the old VMs are not copied.",
        "Disks and network interfaces of old VMs remain unless their `deleteOption` is Delete.",
    ].map(str::to_owned));
}

/// Adds the blockers and warnings of a release.
pub(super) fn check_release(set: &ExistingSet, plan: &mut AdoptionPlan) {
    let Some(observed_set) = ObservedSet::of(&set.body) else {
        return;
    };
    let fleet = &observed_set.record.fleet;
    if observed_set.adopted_as().is_none() {
        return plan.block(format!(
            "fleet {fleet} created this set; only adopted sets can be released"
        ));
    }
    plan.warnings.push(format!(
        "If fleet {fleet} still exists, its rollouts and repairs will fail: delete the fleet first."
    ));
    for instance in &set.instances {
        let serves = ip_configurations(set, instance)
            .iter()
            .any(|one| !backend_pool_ids(one).is_empty());
        if !serves && !observed_set.record.pools().is_empty() {
            plan.warnings.push(format!(
                "{} is drained and will stay out of its pools.",
                str_at(instance, "/name")
            ));
        }
    }
}
