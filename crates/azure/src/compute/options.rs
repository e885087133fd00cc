//! Adds the options of a pipeline or fleet to requests that create VMs, scale sets and disks.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use oast_model::azure::{AzureFleetOptions, DataDiskOptions, PurchasePlan, VmOptions};
use serde_json::{Value, json};

use super::machines::VERSION;
use super::{extensions, pools};
use crate::call::ArmCall;

/// The type of a disk whose options name none.
pub const DEFAULT_DISK_TYPE: &str = "Premium_LRS";

/// The first version in which a VM can tag the interface that it creates (`tags` of
/// `VirtualMachineNetworkInterfaceConfiguration` in Compute's TypeSpec).
const INTERFACE_TAGS_VERSION: &str = "api-version=2025-04-01";

/// The first version that takes the security type `Standard` without a subscription feature
/// (Azure/azure-cli#33280).
const STANDARD_SECURITY_VERSION: &str = "api-version=2025-11-01";

/// Adds tags, replacing those whose names differ in case only, as Azure does.
pub fn merge_tags(tags: &mut BTreeMap<String, String>, added: &BTreeMap<String, String>) {
    tags.retain(|name, _| !added.keys().any(|new| new.eq_ignore_ascii_case(name)));
    tags.extend(added.clone());
}

/// Tags any resource.
#[must_use]
pub fn with_tags(call: ArmCall, vm: &VmOptions) -> ArmCall {
    call.edit_json(|body| {
        for (name, value) in &vm.tags {
            body["tags"][name] = json!(value);
        }
    })
}

/// Tags and encrypts a disk or snapshot.
#[must_use]
pub fn with_disk_options(call: ArmCall, vm: &VmOptions) -> ArmCall {
    with_tags(call, vm).edit_json(|body| {
        if let Some(id) = &vm.disk_encryption_set {
            body["properties"]["encryption"] =
                json!({"type": "EncryptionAtRestWithCustomerKey", "diskEncryptionSetId": id});
        }
    })
}

/// Configures a VM.
#[must_use]
pub fn with_vm_options(mut call: ArmCall, vm: &VmOptions, plan: Option<&PurchasePlan>) -> ArmCall {
    // A subscription can default to Trusted Launch for marketplace images. Scale sets boot only
    // gallery images with a fixed security type, so their model needs no such override.
    if vm.trusted_launch() == Some(false) {
        call.target = call.target.replace(VERSION, STANDARD_SECURITY_VERSION);
        call = call.edit_json(|body| {
            body["properties"]["securityProfile"] = json!({"securityType": "Standard"});
        });
    }
    if !vm.tags.is_empty() {
        call.target = call.target.replace(VERSION, INTERFACE_TAGS_VERSION);
        call = with_tags(call, vm)
            .edit_json(|body| first_interface_mut(body)["tags"] = json!(vm.tags));
    }
    call.edit_json(|body| {
        if let Some(plan) = plan {
            body["plan"] = json!(plan);
        }
        write_common_properties(&mut body["properties"], vm);
    })
}

/// Gives a VM of a Flexible set its pools and its data disks, as listed in a VM's body.
#[must_use]
pub fn with_pools_and_disks(call: ArmCall, pool_ids: &[String], data_disks: &[Value]) -> ArmCall {
    call.edit_json(|body| {
        let address = &mut first_interface_mut(body)["properties"]["ipConfigurations"][0];
        pools::write_pool_ids(&mut address["properties"], pool_ids);
        if !data_disks.is_empty() {
            body["properties"]["storageProfile"]["dataDisks"] = json!(data_disks);
        }
    })
}

/// Gives the interface of a VM a network security group.
#[must_use]
pub fn with_security_group(call: ArmCall, group: Option<&str>) -> ArmCall {
    call.edit_json(|body| set_security_group(&mut body["properties"], group))
}

fn set_security_group(profile: &mut Value, group: Option<&str>) {
    if let Some(id) = group {
        let interface = &mut profile["networkProfile"]["networkInterfaceConfigurations"][0];
        interface["properties"]["networkSecurityGroup"] = json!({"id": id});
    }
}

/// Configures the model of a Uniform set. Its tags and pools are written elsewhere.
#[must_use]
pub fn uniform_set(
    call: ArmCall,
    options: &AzureFleetOptions,
    plan: Option<&PurchasePlan>,
) -> ArmCall {
    call.edit_json(|body| {
        if let Some(plan) = plan {
            body["plan"] = json!(plan);
        }
        let profile = &mut body["properties"]["virtualMachineProfile"];
        write_common_properties(profile, &options.vm);
        set_security_group(profile, options.network_security_group.as_deref());
        if !options.data_disks.is_empty() {
            let disks = options.data_disks.iter();
            profile["storageProfile"]["dataDisks"] =
                disks.map(|disk| empty_disk(disk, &options.vm)).collect();
        }
        // An empty list would remove the extensions that a policy has added to the set.
        if !options.extensions.is_empty() {
            let all = options.extensions.iter();
            let all =
                all.map(|one| json!({"name": one.name, "properties": extensions::extension_properties(one)}));
            profile["extensionProfile"]["extensions"] = all.collect();
        }
    })
}

/// A data disk that Azure creates with its VM.
#[must_use]
pub fn empty_disk(disk: &DataDiskOptions, vm: &VmOptions) -> Value {
    json!({
        "lun": disk.lun,
        "createOption": "Empty",
        "diskSizeGB": disk.disk_size_gb,
        "caching": disk.caching.as_deref().unwrap_or("None"),
        "managedDisk": managed_disk(disk.storage_account_type.as_deref(), vm),
    })
}

/// An existing data disk that outlives its VM.
#[must_use]
pub fn attached_disk(disk: &DataDiskOptions, id: &str) -> Value {
    json!({
        "lun": disk.lun,
        "createOption": "Attach",
        "deleteOption": "Detach",
        "caching": disk.caching.as_deref().unwrap_or("None"),
        "managedDisk": {"id": id},
    })
}

/// The type of the OS disk that Azure creates with a VM.
#[must_use]
pub fn os_disk_type(vm: &VmOptions) -> &str {
    let kind = vm.os_disk.storage_account_type.as_deref();
    match vm.os_disk.placement {
        Some(_) => "Standard_LRS",
        None => kind.unwrap_or(DEFAULT_DISK_TYPE),
    }
}

fn first_interface_mut(machine: &mut Value) -> &mut Value {
    &mut machine["properties"]["networkProfile"]["networkInterfaceConfigurations"][0]
}

fn managed_disk(kind: Option<&str>, vm: &VmOptions) -> Value {
    let mut disk = json!({"storageAccountType": kind.unwrap_or(DEFAULT_DISK_TYPE)});
    if let Some(id) = &vm.disk_encryption_set {
        disk["diskEncryptionSet"] = json!({"id": id});
    }
    disk
}

/// Writes the properties that a VM and the model of a scale set have in common.
fn write_common_properties(profile: &mut Value, vm: &VmOptions) {
    if vm.trusted_launch() == Some(true) {
        let secure_boot = vm.secure_boot_enabled.unwrap_or(true);
        profile["securityProfile"] = json!({
            "securityType": "TrustedLaunch",
            "uefiSettings": {"secureBootEnabled": secure_boot, "vTpmEnabled": true},
        });
    }
    if vm.encryption_at_host {
        profile["securityProfile"]["encryptionAtHost"] = json!(true);
    }
    let has_diagnostics = vm.boot_diagnostics.unwrap_or(true);
    profile["diagnosticsProfile"] = json!({"bootDiagnostics": {"enabled": has_diagnostics}});
    if let Some(data) = &vm.user_data {
        profile["userData"] = json!(STANDARD.encode(data));
    }
    let disk = &mut profile["storageProfile"]["osDisk"];
    // An attached disk got its type, size and encryption when it was created.
    if disk["createOption"] == "Attach" {
        return;
    }
    if let Some(placement) = &vm.os_disk.placement {
        disk["diffDiskSettings"] = json!({"option": "Local", "placement": placement});
        disk["caching"] = json!("ReadOnly");
    }
    disk["managedDisk"] = managed_disk(Some(os_disk_type(vm)), vm);
    if let Some(size) = vm.os_disk.disk_size_gb {
        disk["diskSizeGB"] = json!(size);
    }
}

/// Turns Windows Update off in a VM, or in the model of a Uniform set, which has no patch settings.
#[must_use]
pub fn without_automatic_updates(call: ArmCall) -> ArmCall {
    call.edit_json(|body| {
        let mut settings = json!({"provisionVMAgent": true, "enableAutomaticUpdates": false});
        let mut machine = &mut body["properties"];
        match machine.get("virtualMachineProfile") {
            Some(_) => machine = &mut machine["virtualMachineProfile"],
            None => settings["patchSettings"] = json!({"patchMode": "Manual"}),
        }
        machine["osProfile"]["windowsConfiguration"] = settings;
    })
}
