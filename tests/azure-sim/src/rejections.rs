//! The requests that Azure rejects although they match the published types.
//!
//! Sources quote messages more often than codes and statuses, so a client must not depend on those.

/// The source of a rule that Azure does not document. A client that obeys it is right either way.
const STRICTER_READING: &str = "undocumented: the stricter reading";

/// One row of the table.
#[derive(Clone, Copy, Debug)]
pub struct RejectionRow {
    /// When Azure rejects a request.
    pub condition: &'static str,
    /// The HTTP status.
    pub status: u16,
    /// The error code.
    pub code: &'static str,
    /// The message, with `{}` for each argument.
    pub message: &'static str,
    /// Where the rule comes from.
    pub source: &'static str,
}

macro_rules! rejections {
    ($($name:ident: $when:literal, $status:literal $code:literal, $text:literal, $from:expr;)*) => {
        /// A reason to reject a request.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum AzureRejection {
            $(#[doc = $when] $name,)*
        }

        impl AzureRejection {
            /// Every reason.
            pub const ALL: &[AzureRejection] = &[$(Self::$name),*];

            /// Its row.
            #[must_use]
            pub fn row(self) -> RejectionRow {
                let (condition, status, code, message, source) = match self {
                    $(Self::$name => ($when, $status, $code, $text, $from),)*
                };
                RejectionRow { condition, status, code, message, source }
            }
        }
    };
}

rejections! {
    DiskController: "The size needs NVMe and the image does not declare it",
        400 "InvalidParameter",
        "The VM size '{}' cannot boot with OS image or disk.",
        "hashicorp/packer-plugin-azure#521";
    SizeGeneration: "The size does not support the image's generation",
        400 "BadRequest",
        "The selected VM size '{}' cannot boot Hypervisor Generation '{}'.",
        "error output in public repositories";
    SizeArchitecture: "The size and the image differ in architecture",
        400 "BadRequest",
        "The VM size '{}' only supports CPU Architecture of '{}', but an image with CPU \
         Architecture '{}' was given.",
        "error output in public repositories";
    ComputerName: "A Windows computer name has more than 15 characters, or its prefix more than 9",
        400 "InvalidParameter",
        "Windows computer name cannot be more than {} characters long.",
        "unconfirmed wording; rule: Compute specification, OSProfile";
    LinuxHostName: "A Linux computer name or its prefix has an underscore or more than 64 characters",
        400 "InvalidParameter",
        "Linux host name cannot exceed 64 characters in length or contain the character '_'.",
        "shortened wording; rule: MicrosoftDocs/azure-docs#5601";
    ManagedImageDisk: "A disk is created from a managed image",
        400 "InvalidParameter",
        "The value of parameter imageReference is invalid.",
        "Azure/azure-cli#6081, Azure/azure-powershell#14000";
    LinuxLogin: "A Windows VM has a Linux configuration",
        400 "InvalidParameter",
        "Parameter 'linuxConfiguration' is not allowed.",
        "unconfirmed wording; rule: Compute specification, OSProfile";
    RunCommandCount: "A VM gets a 26th managed Run Command",
        409 "OperationNotAllowed",
        "The VM '{}' has 25 managed Run Commands, and 25 are allowed.",
        "unconfirmed wording; rule: azure-compute-docs run-command-overview.md";
    SourceGeneration: "A version's source and definition differ in generation",
        409 "Conflict",
        "The resource with id '{}' has a different Hypervisor generation ['{}'] than the \
         parent gallery image Hypervisor generation ['{}'].",
        "azure-compute-docs troubleshooting-shared-images.md";
    SourceSystem: "A version's source and definition differ in operating system",
        409 "Conflict",
        "The resource with id '{}' has a different OS type ['{}'] than the parent gallery \
         image OS type generation ['{}'].",
        "azure-compute-docs troubleshooting-shared-images.md";
    SourceArchitecture: "A version's source and definition differ in architecture",
        409 "Conflict",
        "The resource with id '{}' has a different architecture ['{}'] than the parent \
         gallery image ['{}'].",
        STRICTER_READING;
    SourceSecurity: "A version's disk or snapshot and its definition differ in security type",
        400 "InvalidParameter",
        "The security type '{}' is not supported for the source id '{}'.",
        "hashicorp/packer-plugin-azure#304";
    UploadSecurity: "A disk for an upload has the security type Trusted Launch",
        400 "BadRequest",
        "Security type TrustedLaunch is not supported for the create option '{}'.",
        "unconfirmed wording; rule: Azure/azure-cli#22561";
    ManagedImageSource: "The source of a managed image is for Trusted Launch or arm64",
        409 "OperationNotAllowed",
        "Creation of managed images is not supported for the source '{}'.",
        "unconfirmed wording; rule: azure-compute-docs capture-image-resource.md";
    SourceImageBusy: "A managed image is the source of two versions that are being created",
        409 "Conflict",
        "The source '{}' is being used to create another gallery image version.",
        "unconfirmed wording; rule: azure-compute-docs image-version.md";
    ShallowReplicas: "A shallow version has several regions or replicas, or an encryption set",
        400 "InvalidParameter",
        "Shallow replication supports one unencrypted replica in the source region.",
        "unconfirmed wording; rule: azurerm shared_image_version_resource.go, Azure/AgentBaker#4586";
    ShallowSourceInUse: "The source of a shallow version is deleted",
        409 "OperationNotAllowed",
        "The resource '{}' is the source of a shallow gallery image version.",
        STRICTER_READING;
    ImageInUse: "A managed image is deleted while a VM is created from it",
        409 "OperationNotAllowed",
        "The image '{}' is in use by a VM that is being provisioned.",
        "unconfirmed wording; rule: Azure/azure-cli#6254";
    IncrementalSource: "A version's source is an incremental snapshot",
        400 "InvalidParameter",
        "The source '{}' is an incremental snapshot.",
        STRICTER_READING;
    EncryptedSource: "A version's source is encrypted and in another subscription",
        400 "InvalidParameter",
        "Encrypted source: '{}' is in a different subscription ID than the current gallery \
         image version subscription '{}'.",
        "azure-compute-docs troubleshooting-shared-images.md";
    ReplicaEncryption: "Only some replicas of a version are encrypted",
        400 "InvalidParameter",
        "A disk encryption set is required in target region '{}'.",
        "azure-compute-docs troubleshooting-shared-images.md";
    TrustedLaunchRequired: "A Trusted Launch image or disk boots a Standard VM",
        400 "BadRequest",
        "The provided gallery image only supports creation of VMs and VM Scale Sets with \
         'TrustedLaunch' security type.",
        "hashicorp/terraform-provider-azurerm#23148";
    TrustedLaunchUnsupported: "A Standard image or disk boots a Trusted Launch VM",
        400 "BadRequest",
        "Use of TrustedLaunch setting is not supported for the provided image.",
        "error output in public repositories";
    StandardSecurityType: "A request before API version 2025-11-01 names the security type Standard",
        400 "BadRequest",
        "The value 'Standard' is not available for property 'securityType' until the feature \
         Microsoft.Compute/UseStandardSecurityType is registered on subscription '{}'.",
        "error output in public repositories; rule: Azure/azure-cli#33280";
    PlanMissing: "A VM does not name the purchase plan of its image or disk",
        400 "VMMarketplaceInvalidInput",
        "Creating a virtual machine from Marketplace image or a custom image sourced from a \
         Marketplace image requires Plan information in the request.",
        "azure-compute-docs marketplace-images.md";
    PlanNotAccepted: "The terms of a purchase plan are not accepted",
        400 "ResourcePurchaseValidationFailed",
        "User failed validation to purchase resources. Error message: 'You have not accepted \
         the legal terms on this subscription: '{}' for this plan.'",
        "error output in public repositories";
    EphemeralSize: "The size has no local storage for an ephemeral OS disk",
        400 "NotSupported",
        "Ephemeral OS disk is not supported for VM size {}.",
        "error output in public repositories";
    AttachedDiskSize: "An attached OS disk is given a size",
        409 "PropertyChangeNotAllowed",
        "Changing property 'osDisk.diskSizeGB' is not allowed.",
        STRICTER_READING;
    CustomData: "The custom data of a VM changes",
        409 "PropertyChangeNotAllowed",
        "Changing property 'osProfile.customData' is not allowed.",
        "unconfirmed wording; rule: Azure/acs-engine#132";
    UniformDeleteOption: "A data disk of a Uniform set has a delete option",
        400 "InvalidParameter",
        "Parameter 'dataDisk.deleteOption' is not allowed.",
        "unconfirmed wording; rule: Compute specification, VirtualMachineScaleSetDataDisk";
    SetDiskType: "The type of a Uniform set's OS disk or of one of its data disks changes",
        409 "PropertyChangeNotAllowed",
        "Changing property '{}.managedDisk.storageAccountType' is not allowed.",
        "unconfirmed wording; rule: MicrosoftDocs/azure-docs#48120, Azure/azure-powershell#11163";
    SetPriority: "A Uniform set changes between Spot and Regular",
        409 "PropertyChangeNotAllowed",
        "Changing property 'priority' is not allowed.",
        "unconfirmed wording; rule: Azure's FAQ on Spot scale sets";
    SetZones: "A scale set loses a zone",
        409 "PropertyChangeNotAllowed",
        "Changing property 'zones' is not allowed.",
        "unconfirmed wording; rule: Azure's guide to adding zones to a scale set";
    SetNetwork: "A Uniform set moves to another virtual network",
        409 "PropertyChangeNotAllowed",
        "Changing property 'subnet' is not allowed.",
        "unconfirmed wording; rule: azure-docs virtual-machine-scale-sets-upgrade-scale-set.md";
    SetCreationProperty: "The purchase plan, OS disk placement or host name prefix of a Uniform set changes",
        409 "PropertyChangeNotAllowed",
        "Changing property '{}' is not allowed.",
        STRICTER_READING;
    DiskInUse: "A disk is attached to a second VM",
        409 "ConflictingUserInput",
        "Disk '{}' cannot be attached as the disk is already owned by VM '{}'.",
        "unconfirmed wording; rule: Compute specification, Disk.maxShares";
    PoolKind: "A pool is listed under the wrong kind",
        400 "InvalidRequestFormat",
        "The reference '{}' is not of the type {}.",
        "unconfirmed wording; rule: Compute specification, IP configurations";
    TagPolicy: "A resource, or the interface that a VM creates, lacks a required tag",
        403 "RequestDisallowedByPolicy",
        "Resource '{}' was disallowed by policy.",
        "Azure/AKS#1200";
}
