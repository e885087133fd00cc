//! The hardware of a test's VM. For an image that goes to Azure, it resembles Azure's.

use oast_disk_format::inspect::disk::DiskReader;
use oast_disk_format::inspect::lint::{UploadMethod, lint_for_azure};

use crate::vm::FILES;

/// The default of a fleet on Azure.
const AZURE_DISK_BYTES: u64 = 30 << 30;
/// A virtual function has the address of the interface that it belongs to.
const INTERFACE: &str = "virtio-net-pci,romfile=,mac=52:54:00:12:34:56";

/// The disk controller and the network interfaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum VmShape {
    Plain,
    AzureScsi,
    AzureNvme,
}

impl VmShape {
    /// NVMe if the gallery will claim it. qemu has Azure's kind of NVMe controller, but not Hyper-V's SCSI.
    pub(super) fn for_azure(disk: &DiskReader) -> VmShape {
        match lint_for_azure(disk, UploadMethod::Exported, None).boots_from_nvme() {
            true => VmShape::AzureNvme,
            false => VmShape::AzureScsi,
        }
    }

    /// The size of the VM's disk for an image of this size.
    pub(super) fn disk_bytes(self, image_bytes: u64) -> u64 {
        match self {
            VmShape::Plain => image_bytes,
            _ => image_bytes.max(AZURE_DISK_BYTES),
        }
    }

    /// The end of the sentence that says how the disk boots.
    pub(super) fn description(self) -> String {
        let controller = match self {
            VmShape::Plain => return String::new(),
            VmShape::AzureScsi => "SCSI",
            VmShape::AzureNvme => "NVMe",
        };
        format!(
            "; as on Azure, it has {controller}, a larger disk and a second interface without DHCP"
        )
    }

    /// qemu's arguments for the disk, and for the interfaces on the network `net`.
    pub(super) fn arguments(self) -> Vec<String> {
        // Growing the file system writes zeros, which must not fill the worker's disk.
        let drive =
            "-drive if=none,id=os,format=raw,cache=unsafe,discard=unmap,detect-zeroes=unmap";
        let controller = match self {
            VmShape::Plain => "virtio-blk-pci,drive=os",
            VmShape::AzureScsi => "virtio-scsi-pci -device scsi-hd,drive=os",
            VmShape::AzureNvme => "nvme,serial=os,drive=os",
        };
        let second = match self {
            VmShape::Plain => String::new(),
            _ => format!("-netdev hubport,id=vf,hubid=1 -device {INTERFACE},netdev=vf"),
        };
        let line = format!(
            "{drive},file={FILES}/disk -device {INTERFACE},netdev=net {second} -device virtio-rng-pci \
             -device {controller}"
        );
        line.split_whitespace().map(str::to_owned).collect()
    }
}
