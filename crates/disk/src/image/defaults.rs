//! Default files that layers can override. The engine generates them as the lowest layer of every
//! disk, and shows them to steps.

use std::{fs, io};

use camino::Utf8Path;
use oast_artifacts::Digest;
use oast_disk_format::gpt::Guid;

use crate::layer::stack::{covers_path, visible_entry};
use crate::layer::{GeneratedEntry, GeneratedNode, LayerIndex, LayerNode, UnpackedLayer};

pub(super) const FSTAB: &str = "etc/fstab";
const NETWORK: &str = "[Match]\nType=ether\n\n[Network]\nDHCP=yes\n";
const REPART: &str = "[Partition]\nType=root\n";
const NETWORKD: &str = "/lib/systemd/system/systemd-networkd.service";
const WANTS: &str = "etc/systemd/system/multi-user.target.wants";
const GRUB: &str = r#"# The kernel's arguments are read from this file and grub.d/*.cfg when the image is baked.
GRUB_DEFAULT=0
GRUB_TIMEOUT=0
GRUB_CMDLINE_LINUX_DEFAULT=""
GRUB_CMDLINE_LINUX=""
"#;
const MODULES: &str = "# Modules that the initrd loads, one per line with its options. Read when the image is baked.\n";
const FOLDERS: [&str; 10] = [
    "etc",
    "etc/default",
    "etc/default/grub.d",
    "etc/initramfs-tools",
    "etc/initramfs-tools/conf.d",
    "etc/repart.d",
    "etc/systemd",
    "etc/systemd/network",
    "etc/systemd/system",
    WANTS,
];
/// The root, the directories that the kernel and systemd mount on, and the one that mke2fs creates.
/// That is declared so that a layer that also has it patches it.
const FRAME: [(&str, u32); 7] = [
    ("", 0o755),
    ("dev", 0o755),
    ("lost+found", 0o700),
    ("proc", 0o555),
    ("run", 0o755),
    ("sys", 0o555),
    ("tmp", 0o1777),
];

/// The UUID of the root file system of every disk whose lowest layer has this key.
pub(super) fn root_uuid(lowest: Digest) -> String {
    Guid::derived(lowest, "root file system").to_string()
}

fn default_entries(root_uuid: &str, hostname: &str) -> Vec<GeneratedEntry> {
    let fstab =
        format!("UUID={root_uuid} / ext4 defaults,errors=remount-ro,x-systemd.growfs 0 1\n");
    let mut entries = FOLDERS.map(GeneratedEntry::folder).to_vec();
    entries.extend([
        GeneratedEntry::file("etc/default/grub", GRUB),
        GeneratedEntry::file(FSTAB, fstab),
        GeneratedEntry::file("etc/hostname", format!("{hostname}\n")),
        GeneratedEntry::file("etc/initramfs-tools/modules", MODULES),
        GeneratedEntry::file("etc/machine-id", ""),
        GeneratedEntry::file("etc/repart.d/50-root.conf", REPART),
        GeneratedEntry::file("etc/systemd/network/80-dhcp.network", NETWORK),
        GeneratedEntry {
            path: format!("{WANTS}/systemd-networkd.service"),
            node: GeneratedNode::Symlink(NETWORKD.to_owned()),
            mode: 0o777,
        },
    ]);
    entries
}

/// The defaults that the disk of these layers has, because no layer replaces or deletes them.
///
/// # Errors
/// The lowest layer cannot be read.
pub fn default_files(layers: &[UnpackedLayer], hostname: &str) -> io::Result<Vec<GeneratedEntry>> {
    let Some(lowest) = layers.first() else {
        return Ok(Vec::new());
    };
    let ignores_fstab = has_empty_fstab(lowest)?;
    let mut entries = default_entries(&root_uuid(lowest.key), hostname);
    entries.retain(|entry| {
        let ignored = usize::from(ignores_fstab && entry.path == FSTAB);
        // Without its directory here, the whiteout of a default would show in listings.
        (entry.node == GeneratedNode::Folder && visible_entry(layers, &entry.path).is_some())
            || !layers[ignored..]
                .iter()
                .any(|layer| covers_path(layer, &entry.path))
    });
    Ok(entries)
}

/// Base systems come with an fstab that has only a comment. It must not hide the default, which
/// mounts the root.
pub(super) fn has_empty_fstab(lowest: &UnpackedLayer) -> io::Result<bool> {
    let Some(LayerNode::File { .. }) = lowest.index.get(FSTAB).map(|entry| &entry.node) else {
        return Ok(false);
    };
    let bytes = fs::read(lowest.root.join(FSTAB))?;
    let is_blank = |line: &str| line.trim().is_empty() || line.trim_start().starts_with('#');
    Ok(String::from_utf8_lossy(&bytes).lines().all(is_blank))
}

/// Writes the defaults below `root`, an empty folder.
pub(super) fn write_defaults_layer(
    root: &Utf8Path,
    root_uuid: &str,
    hostname: &str,
) -> io::Result<UnpackedLayer> {
    let mut entries = default_entries(root_uuid, hostname);
    entries.iter().try_for_each(|entry| entry.create(root))?;
    entries.extend(FRAME.map(|(path, mode)| GeneratedEntry {
        mode,
        ..GeneratedEntry::folder(path)
    }));
    let index = LayerIndex::new(entries.iter().map(GeneratedEntry::entry).collect());
    let key = Digest::of(&index.encode());
    Ok(UnpackedLayer {
        key,
        content: key,
        index: index.into(),
        root: root.to_owned(),
        held: None,
    })
}
