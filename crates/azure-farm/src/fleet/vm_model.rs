//! The settings of existing VMs that a rollout cannot change, or must not lose.
//!
//! A Uniform set has one model, and a rollout changes only its image. The image therefore has to
//! fit the model's security type and plan. Azure fixes further properties when it creates the set;
//! the simulator's table of rejections has their sources.

use std::collections::BTreeMap;

use oast_azure::compute::options::{DEFAULT_DISK_TYPE, os_disk_type};
use oast_azure::compute::traits::ImageTraits;
use oast_model::azure::PurchasePlan;
use serde_json::Value;

use super::DesiredSet;
use super::inventory::ObservedSet;

pub(super) const STANDARD: &str = "Standard";
pub(super) const TRUSTED_LAUNCH: &str = "TrustedLaunch";

/// A VM, or the model of a scale set, as Azure reports it.
#[derive(Debug)]
pub(super) struct VmModel {
    pub(super) security_type: String,
    pub(super) secure_boot: bool,
    pub(super) encryption_at_host: bool,
    pub(super) encryption_set: Option<String>,
    pub(super) plan: Option<PurchasePlan>,
    /// The first network interface of a set's model; null if there is none.
    pub(super) interface: Value,
    pub(super) host_name_prefix: Option<String>,
    pub(super) os_disk_gb: Option<u64>,
    os_disk_type: Option<String>,
    placement: Option<String>,
    /// By LUN.
    data_disk_types: BTreeMap<u64, String>,
}

fn string_at(value: &Value, path: &str) -> Option<String> {
    value.pointer(path)?.as_str().map(str::to_owned)
}

/// A plan as `publisher:product:name`.
pub(super) fn plan_name(plan: Option<&PurchasePlan>) -> String {
    plan.map_or_else(
        || "none".to_owned(),
        |plan| format!("{}:{}:{}", plan.publisher, plan.product, plan.name),
    )
}

impl VmModel {
    /// Reads the body of a VM or scale set.
    pub(super) fn of(body: &Value) -> VmModel {
        let properties = &body["properties"];
        let profile = properties.get("virtualMachineProfile");
        let profile = profile.unwrap_or(properties);
        let (security, storage) = (&profile["securityProfile"], &profile["storageProfile"]);
        let disk_type = |disk| string_at(disk, "/managedDisk/storageAccountType");
        let data_disks = storage["dataDisks"].as_array().into_iter().flatten();
        VmModel {
            security_type: string_at(security, "/securityType")
                .unwrap_or_else(|| STANDARD.to_owned()),
            secure_boot: security["uefiSettings"]["secureBootEnabled"] == true,
            encryption_at_host: security["encryptionAtHost"] == true,
            encryption_set: string_at(storage, "/osDisk/managedDisk/diskEncryptionSet/id"),
            plan: serde_json::from_value(body["plan"].clone()).ok(),
            interface: profile["networkProfile"]["networkInterfaceConfigurations"][0].clone(),
            host_name_prefix: string_at(profile, "/osProfile/computerNamePrefix"),
            os_disk_gb: storage["osDisk"]["diskSizeGB"].as_u64(),
            os_disk_type: disk_type(&storage["osDisk"]),
            placement: string_at(storage, "/osDisk/diffDiskSettings/placement"),
            data_disk_types: data_disks
                .filter_map(|disk| Some((disk["lun"].as_u64()?, disk_type(disk)?)))
                .collect(),
        }
    }

    /// Why a Uniform set with this model cannot run an image.
    pub(super) fn image_conflict(&self, image: &ImageTraits) -> Option<String> {
        // Without a security type, the definition could not be read.
        let security = image.security.as_deref()?;
        let is_fixed = image.requires_trusted_launch() || security.eq_ignore_ascii_case(STANDARD);
        let plans = [self.plan.as_ref(), image.plan.as_ref()].map(plan_name);
        let (what, key, own, needed) =
            if is_fixed && !security.eq_ignore_ascii_case(&self.security_type) {
                (
                    "security type",
                    "securityType",
                    &self.security_type,
                    security,
                )
            } else if !plans[0].eq_ignore_ascii_case(&plans[1]) {
                ("purchase plan", "plan", &plans[0], plans[1].as_str())
            } else {
                return None;
            };
        Some(format!(
            "the Uniform set has the {what} {own}, but the image has {needed}: publish an image \
             with a matching `bake.azure.{key}`, or use a new set (another name in `sets`)"
        ))
    }
}

/// The first key whose new value cannot be applied to a set that the farm created.
pub(super) fn fixed_key(
    observed_set: &ObservedSet,
    desired_set: &DesiredSet,
) -> Option<&'static str> {
    let (old, new) = (&observed_set.record.machines, &desired_set.record.machines);
    if old.zones.iter().any(|zone| !new.zones.contains(zone)) {
        return Some("azure.zones");
    }
    if !observed_set.record.is_uniform() || !desired_set.record.is_uniform() {
        return None;
    }
    let (model, vm) = (&observed_set.model, &desired_set.options.vm);
    let differs =
        |own: Option<&String>, new: &str| own.is_some_and(|own| !own.eq_ignore_ascii_case(new));
    let network = |subnet: &str| {
        let subnet = subnet.to_lowercase();
        subnet.split("/subnets/").next().map(str::to_owned)
    };
    let retyped = desired_set.options.data_disks.iter().any(|disk| {
        let kind = disk.storage_account_type.as_deref();
        let own = model.data_disk_types.get(&disk.lun.into());
        differs(own, kind.unwrap_or(DEFAULT_DISK_TYPE))
    });
    let keys = [
        (
            "azure.securityType",
            differs(vm.security_type.as_ref(), &model.security_type),
        ),
        (
            "azure.osDisk.placement",
            model.placement != vm.os_disk.placement,
        ),
        (
            "azure.osDisk.storageAccountType",
            differs(model.os_disk_type.as_ref(), os_disk_type(vm)),
        ),
        ("azure.dataDisks.storageAccountType", retyped),
        ("azure.spot", old.spot != new.spot),
        ("azure.subnet", network(&old.subnet) != network(&new.subnet)),
    ];
    keys.into_iter()
        .find_map(|(key, changed)| changed.then_some(key))
}
