//! `bake.from.installer`: an installer that runs in a VM, with its keystrokes and answer files.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{BUILD_TIMEOUT_MAX, FileLocationKeys, FilePlace};
use crate::document::YamlKey;
use crate::format::*;
use crate::units::{ByteSize, TimeSpan};

/// The URL at which the VM finds the answer files.
pub const INSTALLER_WEB: &str = "http://10.0.2.2:8000";
/// The default timeout of an installation.
pub const INSTALLER_TIMEOUT: TimeSpan = TimeSpan::from_secs(60 * 60);
/// The default delay before the first keystroke. Packer has the same default.
pub const INSTALLER_WAIT: TimeSpan = TimeSpan::from_secs(10);
/// The default memory of the VM.
pub const INSTALLER_MEMORY: ByteSize = ByteSize::from_bytes(2 << 30);
/// No installer boots with less memory.
const MEMORY_MIN: ByteSize = ByteSize::from_bytes(128 << 20);
/// More memory is assumed to be a mistake.
const MEMORY_MAX: ByteSize = ByteSize::from_bytes(64 << 30);
/// The longest file system label that every installer can read.
const LABEL_MAX: usize = 11;
const WAIT_MAX: TimeSpan = TimeSpan::from_secs(60 * 60);

/// An unattended installation from an ISO.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "an installer",
    schema = "Installer",
    hint("url path", "nest it, as in `iso: { url: https://..., sha256: ... }`"),
    hint("boot_command command type", "use `keys` instead"),
    hint("http http_directory files", "use `answers` instead")
)]
pub struct IsoInstallation {
    /// Installer ISO: `path`, or `url` with a checksum.
    #[key(FileLocationKeys::FORMAT, name = "iso", alias = "disc")]
    pub disc: FilePlace,
    /// Keystrokes in the syntax of Packer's `boot_command`, such as `<esc><wait>auto
    /// url=http://10.0.2.2:8000/preseed.cfg<enter>`.
    #[key(ListOf(TextRule::Keys))]
    pub keys: Vec<String>,
    /// Delay between the start of the VM and the first keystroke.
    #[key(DurationIn("the delay before the first keystroke", NO_TIME, WAIT_MAX), default = INSTALLER_WAIT)]
    pub wait: TimeSpan,
    /// Repository directory that is served to the VM at `http://10.0.2.2:8000`.
    #[serde(default)]
    #[key(TextRule::Source)]
    pub answers: Option<String>,
    /// Additional files to serve, as a map from path to content.
    #[serde(default)]
    #[key(TableOf("`texts`", TextRule::Any, check_served_path))]
    pub texts: BTreeMap<String, String>,
    /// Also provides the files on a small disk with this label, such as `cidata` or `OEMDRV`.
    #[serde(default)]
    #[key(FixedText(read_label))]
    pub label: Option<String>,
    /// Firmware of the VM.
    #[serde(default)]
    #[key(default)]
    pub firmware: VmFirmware,
    /// Disk interface of the VM. The disk is `/dev/vda` with `virtio` and `/dev/sda` with `sata`.
    #[serde(default)]
    #[key(default)]
    pub drive: DriveInterface,
    /// Memory of the VM.
    #[key(SizeFormat(read_memory), default = INSTALLER_MEMORY)]
    pub memory: ByteSize,
    /// Maximum duration of the installation.
    #[key(
        DurationIn("an installer's timeout", ONE_SECOND, BUILD_TIMEOUT_MAX),
        default = INSTALLER_TIMEOUT,
    )]
    pub timeout: TimeSpan,
}

fn check_served_path(reader: &mut DocumentReader, key: &YamlKey, _: &YamlNode) {
    if let Err(wrong) = TextRule::Source.validate(&key.text) {
        let message = format!("`{}` {wrong}", shorten_for_message(&key.text));
        reader.error(DiagnosticCode::Path, key.place, message);
    }
}

fn read_label(reader: &mut DocumentReader, node: &YamlNode) -> Option<String> {
    let text = reader.fixed(node, "a label")?;
    let allowed = |b: u8| b.is_ascii_alphanumeric() || b"-_".contains(&b);
    if text.bytes().all(allowed) && (1..=LABEL_MAX).contains(&text.len()) {
        return Some(text.to_owned());
    }
    let message = format!("`{}` is not a valid disk label", shorten_for_message(text));
    let hint = format!("use at most {LABEL_MAX} letters and digits, such as `cidata`");
    reader.error_hint(DiagnosticCode::Text, node.place, message, hint);
    None
}

fn read_memory(reader: &mut DocumentReader, node: &YamlNode) -> Option<ByteSize> {
    let size = reader.size(node, "a VM's memory")?;
    if (MEMORY_MIN..=MEMORY_MAX).contains(&size) {
        return Some(size);
    }
    let message =
        format!("a VM's memory must be between {MEMORY_MIN} and {MEMORY_MAX}, found {size}");
    reader.error(DiagnosticCode::OutOfRange, node.place, message);
    None
}

/// The firmware of a VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, FileKeyword)]
#[serde(rename_all = "snake_case")]
#[keys(what = "a firmware type")]
pub enum VmFirmware {
    /// BIOS, which is also Packer's default.
    #[default]
    Bios,
    /// UEFI, as in Azure's generation 2 VMs.
    Uefi,
}

/// The disk interface of a VM, which determines the device name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, FileKeyword)]
#[serde(rename_all = "snake_case")]
#[keys(what = "a drive")]
pub enum DriveInterface {
    /// `/dev/vda`
    #[default]
    Virtio,
    /// `/dev/sda`
    Sata,
}
