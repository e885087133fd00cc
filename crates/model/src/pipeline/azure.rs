//! `bake.from.azure` and `bake.machine`, and the limits of each engine.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{
    BakeEngine, BakeSpec, BaseImage, BootChain, CopySource, PublishSpec, StepAction, StepNetwork,
    is_default,
};
use crate::azure::is_unset;
use crate::azure::read::report_violations;
use crate::azure::rules::{RuleViolation, definition_name, violated_rules};
use crate::format::*;

const AZURE_NAME: FixedText<String> = FixedText(read_azure_name);

/// An Azure image: `id`, or the `publisher`, `offer` and `sku` of a Marketplace image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "an Azure image",
    schema = "AzureImage",
    order = "publisher offer sku version id",
    extend = json!({ "minProperties": 1 }),
    hint("urn", "set `publisher`, `offer`, `sku` and `version` separately"),
    hint("osType os_type", "use `os` instead"),
)]
pub struct AzureImage {
    /// Operating system of the image. Steps for Windows are written in PowerShell.
    #[serde(default)]
    #[key(default)]
    pub os: OsFamily,
    /// Identifies the image.
    #[key(flatten = AzureImageKeys)]
    pub image: AzureImageId,
}

/// An operating system, which determines the language of the steps.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, FileKeyword)]
#[serde(rename_all = "snake_case")]
#[keys(what = "an operating system")]
pub enum OsFamily {
    /// Steps are shell scripts.
    #[default]
    Linux,
    /// Steps are PowerShell scripts.
    Windows,
}

/// Identifies an image on Azure.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, UsesFeatures)]
#[serde(rename_all = "snake_case")]
pub enum AzureImageId {
    /// A Marketplace image.
    Market {
        /// For example `MicrosoftWindowsServer`.
        publisher: String,
        /// For example `WindowsServer`.
        offer: String,
        /// For example `2022-datacenter-g2`.
        sku: String,
        /// For example `20348.2700.240905`, or `latest`.
        version: String,
    },
    /// The resource ID of a gallery image version or a managed image.
    Id(String),
}

impl AzureImageId {
    /// Why `engine: disk` cannot start from a managed image, and the fix.
    pub const MANAGED_IMAGE_AS_DISK: (&'static str, &'static str) = (
        "`engine: disk` requires a disk, but `bake.from.azure.id` is a managed image, from which \
         Azure cannot create one",
        "use a gallery version of the image (`az sig image-version create --managed-image`), or \
         remove `engine`",
    );

    /// Whether it names a managed image.
    #[must_use]
    pub fn is_managed_image(&self) -> bool {
        matches!(self, Self::Id(id) if id.to_lowercase().contains("/microsoft.compute/images/"))
    }
}

impl fmt::Display for AzureImageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Market {
                publisher,
                offer,
                sku,
                version,
            } => write!(f, "{publisher}:{offer}:{sku}:{version}"),
            Self::Id(id) => f.write_str(id),
        }
    }
}

/// The keys of an [`AzureImageId`].
#[derive(Default, FileKeys)]
#[keys(stores = AzureImageId)]
struct AzureImageKeys {
    /// Resource ID of a gallery image version or a managed image. Replaces the Marketplace keys.
    #[key(FixedText(read_image_id))]
    id: Option<String>,
    /// Marketplace publisher, such as `MicrosoftWindowsServer`. Required without `id`.
    #[key(AZURE_NAME, only_if = !matches!(id, Some(Some(_))), required_if = true)]
    publisher: Option<String>,
    /// Marketplace offer, such as `WindowsServer`. Required without `id`.
    #[key(AZURE_NAME, only_if = !matches!(id, Some(Some(_))), required_if = true)]
    offer: Option<String>,
    /// Marketplace SKU, such as `2022-datacenter-g2`. Required without `id`.
    #[key(AZURE_NAME, only_if = !matches!(id, Some(Some(_))), required_if = true)]
    sku: Option<String>,
    /// Marketplace version. Default: `latest`, resolved when the bake starts.
    #[key(AZURE_NAME, only_if = !matches!(id, Some(Some(_))))]
    version: Option<String>,
}

impl AzureImageKeys {
    fn from_stored(image: &AzureImageId) -> Self {
        match image.clone() {
            AzureImageId::Id(id) => Self {
                id: Some(id),
                ..Self::default()
            },
            AzureImageId::Market {
                publisher,
                offer,
                sku,
                version,
            } => Self {
                id: None,
                publisher: Some(publisher),
                offer: Some(offer),
                sku: Some(sku),
                version: Some(version),
            },
        }
    }

    fn into_stored(self) -> Option<AzureImageId> {
        Some(match self.id {
            Some(id) => AzureImageId::Id(id),
            None => AzureImageId::Market {
                publisher: self.publisher?,
                offer: self.offer?,
                sku: self.sku?,
                version: self.version.unwrap_or_else(|| "latest".to_owned()),
            },
        })
    }
}

fn read_image_id(reader: &mut DocumentReader, node: &YamlNode) -> Option<String> {
    let id = reader.fixed(node, "an image ID")?;
    if id.starts_with("/subscriptions/") || id.starts_with("/SharedGalleries/") {
        return Some(id.to_owned());
    }
    let message = format!("`{}` is not a valid image ID", shorten_for_message(id));
    let hint =
        "it must begin with `/subscriptions/`; to find the ID, run `az sig image-version list`";
    reader.error_hint(DiagnosticCode::Text, node.place, message, hint);
    None
}

/// Reads a VM size or a part of a Marketplace image's name.
fn read_azure_name(reader: &mut DocumentReader, node: &YamlNode) -> Option<String> {
    let text = reader.fixed(node, "an Azure name")?;
    let good = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    if !text.is_empty() && text.bytes().all(good) {
        return Some(text.to_owned());
    }
    let message = format!("`{}` is not a valid Azure name", shorten_for_message(text));
    reader.error(DiagnosticCode::Text, node.place, message);
    None
}

/// The Azure VM in which an image is built.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "`machine`",
    schema = "BakeMachine",
    hint(
        "size",
        "use `sizes: [Standard_D2s_v5]`; the first available size is used"
    )
)]
pub struct BakeMachine {
    /// Acceptable VM sizes in order of preference, such as `Standard_D2s_v5`. The first available
    /// size is used. Default: the worker's setting.
    #[key(ListOf(AZURE_NAME).at_most(16, "at most $MAX sizes are allowed"))]
    pub sizes: Vec<String>,
    /// Whether to use a cheaper Spot VM. After an eviction, the interrupted step restarts.
    #[serde(default, skip_serializing_if = "is_default")]
    pub spot: bool,
}

/// Rejects settings and steps that the chosen engine does not support.
pub(super) fn check_engine(reader: &mut DocumentReader, node: &YamlNode, bake: &BakeSpec) {
    let place = node.place;
    if bake.engine == BakeEngine::Disk {
        if let BaseImage::Azure(azure) = &bake.from
            && let Some((message, hint)) = unsupported_by_disk(azure)
        {
            reader.error_hint(DiagnosticCode::Contradiction, place, message, hint);
        }
        // Only a warning, because released versions accept the file.
        if matches!(&bake.from, BaseImage::Azure(azure) if azure.image.is_managed_image()) {
            let (message, hint) = AzureImageId::MANAGED_IMAGE_AS_DISK;
            reader.warn(DiagnosticCode::Contradiction, place, message, hint);
        }
        // The source of a template can be an Azure image.
        if bake.machine.is_some() && bake.packer.is_none() {
            let message =
                "`machine` applies only to `engine: azure-vm`; this bake does not start a VM";
            reader.error(DiagnosticCode::Contradiction, place, message);
        }
        return;
    }
    if let BaseImage::Distribution { .. } | BaseImage::File(_) | BaseImage::Registry(_) = bake.from
    {
        let message = format!("the `azure-vm` engine cannot start from {}", bake.from);
        let hint = "start from an Azure image: `from: { azure: { publisher: Debian, offer: debian-12, sku: 12-gen2 } }`";
        reader.error_hint(DiagnosticCode::Contradiction, place, message, hint);
    }
    if bake.mirror.is_some() || !bake.sources.is_empty() {
        let message = "`mirror` and `sources` apply only to the `disk` engine";
        let hint = "change the VM's package sources in a `run` step";
        reader.error_hint(DiagnosticCode::Contradiction, place, message, hint);
    }
    for (step, number) in bake.steps.iter().zip(bake.own_chain().first + 1..) {
        if let Some((what, hint)) = unsupported_in_vm(&step.action) {
            let message = format!("step {number} ({}): {what}", step.title());
            reader.error_hint(
                DiagnosticCode::Contradiction,
                node.place_of("steps"),
                message,
                hint,
            );
        }
        // Not `NoEffect`: that code fails `oast validate` and the first run of a pipeline.
        if matches!(&step.action, StepAction::Run(run) if run.network == StepNetwork::None) {
            let message = format!(
                "step {number} ({}): `network: none` is ignored, because an Azure VM can reach its whole subnet",
                step.title()
            );
            let hint = "remove `network`, or isolate the step with `engine: disk`";
            let place = node.place_of("steps");
            reader.warn(DiagnosticCode::Contradiction, place, message, hint);
        }
    }
}

/// Returns a message and a hint if the disk engine cannot start from the image.
fn unsupported_by_disk(azure: &AzureImage) -> Option<(&'static str, &'static str)> {
    if azure.os == OsFamily::Windows {
        return Some((
            "the `disk` engine can only build Linux images",
            "remove `engine`: Windows images are baked in an Azure VM",
        ));
    }
    match &azure.image {
        AzureImageId::Market { version, .. } if version == "latest" => Some((
            "the `disk` engine requires an exact version of the base image",
            "set `version` (to list versions, run `az vm image list --all`), or remove `engine`",
        )),
        _ => None,
    }
}

/// Returns a message and a hint if the step cannot run in an Azure VM.
fn unsupported_in_vm(action: &StepAction) -> Option<(&'static str, &'static str)> {
    match action {
        StepAction::Ansible(_) => Some((
            "`ansible` steps are not supported on Azure VMs",
            "install Ansible in a `run` step, and run the playbook there with `--connection local`",
        )),
        StepAction::Copy(copy) => matches!(copy.source, CopySource::Image { .. }).then_some((
            "files from other images cannot be copied to Azure VMs",
            "copy them from the repository or from a `url`",
        )),
        StepAction::Run(run) => (!run.caches.is_empty())
            .then_some(("caches are not supported on Azure VMs", "remove `caches`")),
        StepAction::Env(_)
        | StepAction::Workdir(_)
        | StepAction::User(_)
        | StepAction::Packages(_)
        | StepAction::Systemd(_)
        | StepAction::App(_)
        | StepAction::Instruction(_) => None,
    }
}

/// Checks the Azure options of a pipeline against its other keys.
pub(super) fn check_pipeline_options(
    reader: &mut DocumentReader,
    node: &YamlNode,
    bake: &BakeSpec,
    publish: &PublishSpec,
) {
    let options = node.get("bake").and_then(|bake| bake.get("azure"));
    let place = options.map_or_else(|| node.place_of("publish"), |options| options.place);
    report_violations(reader, place, option_violations(bake, publish));
}

/// The rules that a pipeline's Azure options violate.
fn option_violations(bake: &BakeSpec, publish: &PublishSpec) -> Vec<RuleViolation> {
    let vm = &bake.azure.vm;
    let secure_boot = vm.trusted_launch() == Some(true) && vm.secure_boot_enabled != Some(false);
    let unsigned =
        bake.disk.boot == BootChain::Unified && matches!(bake.from, BaseImage::Distribution { .. });
    let mut violations = violated_rules([
        (
            vm.os_disk.placement.is_some(),
            "an ephemeral OS disk does not support snapshots, which a bake requires",
            "move `bake.azure.osDisk.placement` to the fleet",
        ),
        (
            vm.os_disk.disk_size_gb.is_some(),
            "`bake.azure.osDisk.diskSizeGB` applies only to fleets",
            "set `bake.disk.size`",
        ),
        (
            secure_boot && unsigned,
            "Secure Boot rejects the unsigned kernel of `bake.disk.boot: unified`",
            "set `bake.disk.boot: signed` or `bake.azure.secureBootEnabled: false`",
        ),
    ]);
    let sets = &publish.azure.disk_encryption_sets;
    let encrypted = vm.disk_encryption_set.is_some() || !sets.is_empty();
    // Other clouds have regions too. For the remaining pipelines, an Azure worker checks the name.
    let uses_azure = bake.engine == BakeEngine::AzureVm
        || matches!(bake.from, BaseImage::Azure(_))
        || !is_unset(&bake.azure)
        || !is_unset(&publish.azure);
    for region in &publish.regions {
        if encrypted && !sets.contains_key(region.as_str()) {
            let fix = "add the region to `publish.azure.diskEncryptionSets`";
            violations.push((format!("{region} has no disk encryption set"), fix));
        }
        if uses_azure {
            violations.extend(definition_name(publish.image.as_str(), region.as_str()));
        }
    }
    for region in sets.keys() {
        if !publish.regions.iter().any(|known| known.as_str() == region) {
            let problem =
                format!("`publish.azure.diskEncryptionSets` lists the unused region {region}");
            violations.push((problem, "remove it, or add it to `publish.regions`"));
        }
    }
    violations
}
