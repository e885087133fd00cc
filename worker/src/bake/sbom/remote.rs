//! Finds the packages on a disk. It reads directories, metadata files and archives, and only the
//! headers of programs.

use std::collections::BTreeMap;
use std::io;

use oast_attest::inventory::{EvidenceKind, FileFinding, PackageInventory};
use oast_disk_format::inspect::ext4::{Ext4Reader, InodeKind};

pub(super) fn read_inventory(root: &Ext4Reader) -> io::Result<PackageInventory> {
    let mut findings: Vec<(String, FileFinding)> = Vec::new();
    let mut links: BTreeMap<String, String> = BTreeMap::new();
    for (path, inode) in root.walk().map_err(io::Error::other)? {
        if inode.kind == InodeKind::Link {
            // Only these links are followed, and reading another's target can cost a request.
            if path.contains("usr/share/doc/") || path.contains("os-release") {
                links.insert(path, root.target(&inode).map_err(io::Error::other)?);
            }
        } else if inode.kind == InodeKind::File
            && let Some(kind) = EvidenceKind::of(&path, inode.mode, inode.size)
        {
            let file = root.pieces(&inode).map_err(io::Error::other)?;
            let mut read =
                |from: u64, into: &mut [u8]| file.fill(from, into).map_err(io::Error::other);
            let finding = kind.read(&path, inode.size, &mut read)?;
            findings.extend(finding.map(|finding| (path, finding)));
        }
    }
    let findings = findings.iter().map(|(path, one)| (path.as_str(), one));
    let symlink = |path: &str| links.get(path).map(String::as_str);
    Ok(PackageInventory::assemble(&findings.collect(), &symlink))
}
