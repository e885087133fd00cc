//! The image definition that a disk needs.

use oast_azure::compute::galleries::ImageDefinition;
use oast_azure::compute::traits::ImageTraits;
use oast_azure::{ArmName, AzureError, GroupScope};
use oast_model::azure::{AzureBakeOptions, VmOptions};
use oast_model::names::scoped::external_name;
use oast_model::pipeline::{Arch, OsFamily};
use oast_worker::publish::lint::NO_NVME_TAG;
use serde_json::{Value, json};

/// The gallery image definition that holds a copy.
pub(crate) fn of_image(
    scope: &GroupScope,
    gallery: &ArmName,
    image: &str,
    region: &str,
) -> Result<ImageDefinition, AzureError> {
    Ok(ImageDefinition {
        scope: scope.clone(),
        gallery: gallery.clone(),
        image: ArmName::new(format!("{}.{region}", external_name(image)))?,
    })
}

/// Azure's name for an architecture.
pub(crate) fn azure_architecture(arch: Arch) -> &'static str {
    match arch {
        Arch::Amd64 => "x64",
        Arch::Arm64 => "Arm64",
    }
}

/// The disk controllers of a disk from the `disk` engine, as the lint has tagged it.
pub(crate) fn uploaded_disk_controllers(options: &AzureBakeOptions) -> &'static str {
    match options.vm.tags.contains_key(NO_NVME_TAG) {
        true => "SCSI",
        false => "SCSI, NVMe",
    }
}

/// The traits of a disk from the `disk` engine, which boots with UEFI.
pub(crate) fn uploaded_disk_traits(arch: Arch, options: &AzureBakeOptions) -> ImageTraits {
    // An uploaded disk cannot have a security type, so its definition cannot require one.
    let security = match options.vm.trusted_launch() {
        Some(true) => "TrustedLaunchSupported",
        _ => "Standard",
    };
    ImageTraits {
        os: Some(OsFamily::Linux),
        generation: Some("V2".to_owned()),
        architecture: Some(azure_architecture(arch).to_owned()),
        controllers: Some(uploaded_disk_controllers(options).to_owned()),
        security: Some(security.to_owned()),
        plan: options.plan.clone(),
        size_gb: None,
    }
}

/// The security type of the definition for a disk. `TrustedLaunchSupported` takes managed images as
/// sources, but neither disks nor snapshots (hashicorp/packer-plugin-azure#304).
fn security_type(disk: &ImageTraits) -> &'static str {
    if disk.requires_trusted_launch() {
        "TrustedLaunch"
    } else if disk.offers_trusted_launch() {
        "TrustedLaunchSupported"
    } else {
        "Standard"
    }
}

/// Why an uploaded disk cannot be published at all.
pub(crate) fn upload_problem(disk: &ImageTraits) -> Option<&'static str> {
    let is_arm = disk.architecture.as_deref() == Some(azure_architecture(Arch::Arm64));
    (is_arm && disk.offers_trusted_launch()).then_some(
        "a local bake for Trusted Launch requires a managed image, which does not support arm64: \
         remove `bake.azure.securityType`, or use `engine: azure-vm`",
    )
}

/// A fleet's options with the security type that its image was baked for, unless they name one.
pub(crate) fn instance_options(image: &ImageTraits, fleet: &VmOptions) -> VmOptions {
    let mut vm = image.complete(fleet);
    if image.offers_trusted_launch() && vm.security_type.is_none() {
        vm.security_type = Some("TrustedLaunch".to_owned());
    }
    vm
}

/// The properties of a new definition.
pub(crate) fn definition_properties(disk: &ImageTraits, image: &str, region: &str) -> Value {
    let mut features = Vec::new();
    if disk
        .controllers
        .as_ref()
        .is_some_and(|types| types.contains("NVMe"))
    {
        features.push(json!({"name": "DiskControllerTypes", "value": "SCSI, NVMe"}));
    }
    if security_type(disk) != "Standard" {
        features.push(json!({"name": "SecurityType", "value": security_type(disk)}));
    }
    json!({
        "osType": if disk.os == Some(OsFamily::Windows) { "Windows" } else { "Linux" },
        "osState": "Generalized",
        "hyperVGeneration": disk.generation.as_deref().unwrap_or("V2"),
        "architecture": disk.architecture,
        "features": features,
        "purchasePlan": disk.plan,
        "identifier": {"publisher": "oast", "offer": external_name(image), "sku": region},
    })
}

/// Why an existing definition cannot take a disk. Unknown traits are not compared.
pub(crate) fn definition_conflict(
    image: &str,
    definition: &Value,
    disk: &ImageTraits,
) -> Option<String> {
    let fixed = |traits: &ImageTraits| {
        let security = security_type(traits);
        let plan = traits.plan.as_ref();
        let plan = plan.map(|plan| format!("{}:{}:{}", plan.publisher, plan.product, plan.name));
        [
            (
                "operating system",
                "bake.from",
                traits.os.map(|os| os.as_str().to_owned()),
            ),
            ("generation", "bake.from", traits.generation.clone()),
            ("architecture", "bake.arch", traits.architecture.clone()),
            (
                "security type",
                "bake.azure.securityType",
                traits.security.as_ref().map(|_| security.to_owned()),
            ),
            (
                "purchase plan",
                "bake.azure.plan",
                plan.or_else(|| traits.generation.as_ref().map(|_| "none".to_owned())),
            ),
        ]
    };
    let mut pairs = fixed(&ImageTraits::of(definition))
        .into_iter()
        .zip(fixed(disk));
    pairs.find_map(|((what, key, old), (_, _, new))| {
        let (old, new) = old
            .zip(new)
            .filter(|(old, new)| !old.eq_ignore_ascii_case(new))?;
        // No local bake can have been published to such a definition.
        let or_delete = match (old.as_str(), new.as_str()) {
            ("TrustedLaunch", "TrustedLaunchSupported") => {
                ", or delete the definition if it has no versions"
            }
            _ => "",
        };
        Some(format!(
            "the gallery defines `{image}` with the {what} {old}, but this image has {new}: \
             change `{key}` or `publish.image`{or_delete}"
        ))
    })
}
