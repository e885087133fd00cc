//! The installer VM's firmware and disk settings, including those in `qemuargs`.

use oast_model::pipeline::{DriveInterface, VmFirmware};

use crate::map::mapper::{BuildMapper, MapResult};
use crate::settings::BlockSettings;
use crate::value::HclValue;

/// QEMU arguments that affect how the VM runs, but not what the guest sees.
const HARMLESS: [&str; 31] = [
    "M",
    "accel",
    "audio",
    "audiodev",
    "bios",
    "boot",
    "chardev",
    "cpu",
    "device",
    "display",
    "enable-kvm",
    "global",
    "k",
    "m",
    "machine",
    "monitor",
    "name",
    "net",
    "netdev",
    "nic",
    "nographic",
    "object",
    "pflash",
    "rtc",
    "serial",
    "smp",
    "soundhw",
    "usb",
    "uuid",
    "vga",
    "vnc",
];
/// Substrings of an argument that indicate UEFI firmware.
const UEFI: [&str; 3] = ["OVMF", "edk2", "pflash"];
/// Substrings of an argument that indicate a disk attached as `/dev/sda`.
const SATA: [&str; 5] = ["ide-hd", "scsi-hd", "if=ide", "if=scsi", "if=sata"];

/// Each argument with its value.
fn qemu_arguments(settings: &BlockSettings) -> Vec<(String, String)> {
    let Some(HclValue::List(lines)) = settings.get("qemuargs").map(|setting| &setting.value) else {
        return Vec::new();
    };
    let words = |line: &HclValue| match line {
        HclValue::List(words) => words.iter().filter_map(HclValue::to_text).collect(),
        word => Vec::from_iter(word.to_text()),
    };
    let pair = |line| {
        let mut words = words(line).into_iter();
        let name = words.next().unwrap_or_default();
        (name, words.next().unwrap_or_default())
    };
    lines.iter().map(pair).collect()
}

/// Rejects arguments that a worker's VM does not support.
pub(super) fn check_supported(
    mapper: &mut BuildMapper<'_>,
    settings: &BlockSettings,
) -> MapResult<()> {
    let span = settings
        .get("qemuargs")
        .map_or(settings.span, |setting| setting.span);
    let folder = mapper.text(settings, "output_directory")?;
    let name = mapper.text(settings, "vm_name")?;
    let disk = format!(
        "{}/{}",
        folder.unwrap_or_else(|| format!("output-{}", mapper.name)),
        name.unwrap_or_else(|| format!("packer-{}", mapper.name)),
    );
    for (argument, value) in qemu_arguments(settings) {
        let Some(plain) = argument.strip_prefix('-') else {
            continue;
        };
        let plain = plain.trim_start_matches('-');
        // A template that lists drives must also list those that Packer would have attached.
        let is_usual = plain == "drive"
            && (value.contains("if=pflash")
                || value
                    .split(',')
                    .any(|part| part.strip_prefix("file=") == Some(disk.as_str())));
        if !is_usual && !HARMLESS.contains(&plain) {
            let message = format!(
                "`{argument}` in `qemuargs` adds hardware that installer VMs do not support"
            );
            let hint = "to pass files to the installer, use `http_directory`, `http_content` or \
                `cd_files`";
            return Err(mapper.refuse(span, message, hint));
        }
    }
    Ok(())
}

fn mentions_any(settings: &BlockSettings, marks: &[&str]) -> bool {
    let values = qemu_arguments(settings).into_iter();
    let mut texts = values.flat_map(|(name, value)| [name, value]);
    texts.any(|text| marks.iter().any(|mark| text.contains(mark)))
}

pub(super) fn vm_firmware(mapper: &mut BuildMapper<'_>, settings: &BlockSettings) -> VmFirmware {
    let firmware = settings
        .get("firmware")
        .and_then(|setting| setting.value.to_text());
    let firmware = firmware.unwrap_or_default();
    let is_uefi = mapper.is_true(settings, "efi_boot")
        || settings.get("efi_firmware_code").is_some()
        || UEFI.iter().any(|mark| firmware.contains(mark))
        || mentions_any(settings, &UEFI);
    match is_uefi {
        true => VmFirmware::Uefi,
        false => VmFirmware::Bios,
    }
}

/// The disk interface, which determines the disk's name in the installer's answers.
pub(super) fn drive_interface(
    mapper: &mut BuildMapper<'_>,
    settings: &BlockSettings,
) -> MapResult<DriveInterface> {
    let interface = mapper.text(settings, "disk_interface")?.unwrap_or_default();
    let is_sata = ["ide", "sata", "scsi", "virtio-scsi"].contains(&interface.as_str());
    Ok(match is_sata || mentions_any(settings, &SATA) {
        true => DriveInterface::Sata,
        false => DriveInterface::Virtio,
    })
}
