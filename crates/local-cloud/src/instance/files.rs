//! Writes the files in which an instance differs from its image into its upper directory.

use std::fs;
use std::io;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::Path;

use oast_sandbox::IdMap;

use crate::agents;
use crate::runtime::BootOptions;
use crate::units::ImageTree;

/// Sorts first, so that a drop-in of the image overrides it.
const JOURNAL_DROP_IN: &str = "etc/systemd/journald.conf.d/00-oast.conf";
/// The journal's part of the disk limit, which is journald's own rule for a disk.
const JOURNAL_SHARE: u64 = 10;

pub(super) fn write_instance_files(
    upper: &Path,
    hostname: &str,
    options: &BootOptions,
    tree: &ImageTree,
    idmap: IdMap,
) -> io::Result<()> {
    let write = |path: &str, text: &str| write_as_root(upper, path, text, idmap);
    write("etc/hostname", &format!("{hostname}\n"))?;
    let hosts = format!("127.0.0.1 localhost {hostname}\n::1 localhost\n");
    write("etc/hosts", &hosts)?;
    // If it is empty, the image's init generates one, so instances never share an identity.
    let machine_id = options.guest.as_ref().map(|(it, _)| it.machine_id());
    write("etc/machine-id", &machine_id.unwrap_or_default())?;
    if options.permits.is_some() {
        write("etc/resolv.conf", "nameserver 127.0.0.1\n")?;
    }
    if let Some(disk) = options.disk {
        let text = format!("[Journal]\nSystemMaxUse={}\n", disk / JOURNAL_SHARE);
        write(JOURNAL_DROP_IN, &text)?;
    }
    for (folder, text) in agents::drop_ins(|path| tree.exists(path)) {
        write(&format!("{folder}/{}", agents::DROP_IN), text)?;
    }
    Ok(())
}

fn write_as_root(upper: &Path, file: &str, text: &str, idmap: IdMap) -> io::Result<()> {
    let root = Some(idmap.host_id(0));
    let give = |path: &Path, mode: u32| {
        fs::set_permissions(path, fs::Permissions::from_mode(mode))?;
        chown(path, root, root)
    };
    let mut path = upper.to_owned();
    for part in file.split('/') {
        if path != upper {
            fs::create_dir_all(&path)?;
            give(&path, 0o755)?;
        }
        path.push(part);
    }
    fs::write(&path, text)?;
    give(&path, 0o644)
}
