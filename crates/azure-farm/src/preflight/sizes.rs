//! Decides whether an image, a VM size and the options fit together.

use oast_azure::compute::options::DEFAULT_DISK_TYPE;
use serde_json::Value;

use super::PlannedResources;

/// Reduces the list of SKUs to the capabilities of each VM size, by its name in lower case.
pub(super) fn size_catalog(skus: &[Value]) -> Value {
    let size = |sku: &Value| {
        let capabilities = sku["capabilities"].as_array()?.iter();
        let pairs =
            capabilities.filter_map(|one| Some((one["name"].as_str()?, one["value"].clone())));
        Some((
            sku["name"].as_str()?.to_lowercase(),
            pairs.collect::<Value>(),
        ))
    };
    skus.iter()
        .filter(|sku| sku["resourceType"] == "virtualMachines")
        .filter_map(size)
        .collect()
}

/// A conflict between the options and the image, whatever the size.
pub(super) fn image_problem(planned: &PlannedResources<'_>) -> Option<String> {
    let PlannedResources { key, image, vm, .. } = planned;
    let security = image.security.as_deref().map(str::to_lowercase);
    let unsupported = security.is_some_and(|kind| !kind.starts_with("trustedlaunch"));
    match vm.trusted_launch() {
        Some(true) if unsupported => Some(format!(
            "the image does not support Trusted Launch: remove `{key}.securityType`, or use an \
             image that does"
        )),
        Some(false) if image.requires_trusted_launch() => Some(format!(
            "the image requires Trusted Launch: remove `{key}.securityType`"
        )),
        _ => {
            let (requested_gb, needed) = (vm.os_disk.disk_size_gb?, image.size_gb?);
            (u64::from(requested_gb) < needed).then(|| {
                format!("the image needs {needed} GiB: increase `{key}.osDisk.diskSizeGB`")
            })
        }
    }
}

/// The planned sizes that fit; all of them if the catalog could not be read.
pub(super) fn usable_sizes(
    catalog: &Value,
    planned: &PlannedResources<'_>,
) -> Result<Vec<String>, String> {
    let Some(catalog) = catalog.as_object().filter(|sizes| !sizes.is_empty()) else {
        return Ok(planned.sizes.to_vec());
    };
    let (mut usable, mut problems) = (Vec::new(), Vec::new());
    for size in planned.sizes {
        let problem = match catalog.get(&size.to_lowercase()) {
            Some(capabilities) => size_problem(capabilities, planned),
            None => Some(format!("does not exist in {}", planned.region)),
        };
        match problem {
            Some(problem) => problems.push(format!("{size} {problem}")),
            None => usable.push(size.clone()),
        }
    }
    if usable.is_empty() {
        return Err(format!(
            "{}: change {}",
            problems.join(", "),
            planned.size_key
        ));
    }
    Ok(usable)
}

/// A capability that Azure does not list rules nothing out.
fn size_problem(size: &Value, planned: &PlannedResources<'_>) -> Option<String> {
    let PlannedResources {
        key,
        image,
        vm,
        data_disks,
        ..
    } = planned;
    let lacks = |capability: &str, any_of: &str| {
        let is_accepted = |one: &str| {
            any_of
                .split(',')
                .any(|own| own.trim().eq_ignore_ascii_case(one.trim()))
        };
        size[capability]
            .as_str()
            .is_some_and(|offered| !offered.split(',').any(is_accepted))
    };
    let number = |capability: &str| size[capability].as_str()?.parse::<u64>().ok();
    for (capability, what, own) in [
        ("CpuArchitectureType", "architecture", &image.architecture),
        ("HyperVGenerations", "generation", &image.generation),
        ("DiskControllerTypes", "disk controller", &image.controllers),
    ] {
        if let Some(own) = own.as_ref().filter(|own| lacks(capability, own)) {
            return Some(format!("cannot boot an image with the {what} {own}"));
        }
    }
    let trusted = image.requires_trusted_launch() || vm.trusted_launch() == Some(true);
    if trusted && lacks("TrustedLaunchDisabled", "False") {
        return Some("does not support Trusted Launch".to_owned());
    }
    let unplaceable = |placement: &str| {
        let room_gb = match placement {
            "CacheDisk" => number("CachedDiskBytes").map(|bytes| bytes >> 30),
            "ResourceDisk" => number("MaxResourceVolumeMB").map(|mib| mib >> 10),
            _ => number("NvmeDiskSizeInMiB").map(|mib| mib >> 10),
        };
        let needed_gb = vm.os_disk.disk_size_gb.map(u64::from).or(image.size_gb);
        lacks("EphemeralOSDiskSupported", "True")
            || lacks("SupportedEphemeralOSDiskPlacements", placement)
            || room_gb
                .zip(needed_gb)
                .is_some_and(|(room, needed)| room < needed)
    };
    let too_fast = |kind: &Option<String>| {
        kind.as_deref()
            .unwrap_or(DEFAULT_DISK_TYPE)
            .starts_with("Premium")
            && lacks("PremiumIO", "True")
    };
    let placement = vm.os_disk.placement.as_deref();
    let options = [
        (
            "encryptionAtHost",
            vm.encryption_at_host && lacks("EncryptionAtHostSupported", "True"),
        ),
        ("osDisk.placement", placement.is_some_and(unplaceable)),
        (
            "osDisk.storageAccountType",
            placement.is_none() && too_fast(&vm.os_disk.storage_account_type),
        ),
        (
            "dataDisks.storageAccountType",
            data_disks
                .iter()
                .any(|disk| too_fast(&disk.storage_account_type)),
        ),
        (
            "dataDisks",
            number("MaxDataDiskCount").is_some_and(|most| most < data_disks.len() as u64),
        ),
    ];
    let (option, _) = options.into_iter().find(|(_, unsupported)| *unsupported)?;
    Some(format!("does not support the value of `{key}.{option}`"))
}
