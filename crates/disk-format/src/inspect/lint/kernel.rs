//! Kernel rules: the command line, and the drivers available before and after the root is mounted.

use std::collections::BTreeSet;

use crate::busybox;
use crate::inspect::disk::DiskReader;
use crate::inspect::ext4::{Ext4ReadError, InodeKind};
use crate::inspect::initrd;

/// Maximum size of a kernel or initrd that is read.
const BOOT_FILE_MAX: u64 = 1 << 30;

/// Where a driver is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DriverLocation {
    /// In the kernel or its initrd, so it is available before the root is mounted.
    Early,
    /// Among the modules of the root.
    Later,
    /// Not present.
    Missing,
    /// It may be in the RAM disk, which cannot be read.
    Unknown,
}

/// One kernel of an image.
#[derive(Debug, Default)]
pub struct InstalledKernel {
    /// Such as `6.1.0-56-cloud-amd64`.
    pub release: String,
    /// The command line that the boot loader passes, or `None` if it was not found.
    pub command_line: Option<String>,
    early: BTreeSet<String>,
    later: BTreeSet<String>,
    /// Why its RAM disk could not be read.
    pub blind: Option<String>,
    /// The applets that the script of Oast's initrd calls, and its busybox lacks.
    pub missing_applets: Vec<String>,
}

/// `kernel/drivers/hv/hv-vmbus.ko.xz` -> `hv_vmbus`.
fn module_name(path: &str) -> Option<String> {
    let name = path.rsplit('/').next()?;
    let (stem, _) = name.split_once(".ko")?;
    Some(stem.replace('-', "_"))
}

impl InstalledKernel {
    /// The kernel of a unified image, whose RAM disk is in it.
    pub fn unified(
        disk: &DiskReader,
        release: String,
        command_line: String,
        ram_disk: &[u8],
    ) -> InstalledKernel {
        let mut kernel = InstalledKernel {
            release,
            command_line: Some(command_line),
            ..InstalledKernel::default()
        };
        kernel.take_ram_disk(ram_disk);
        kernel.take_modules(disk);
        kernel
    }

    /// The newest kernel in `/boot`, as GRUB starts it.
    ///
    /// # Errors
    /// The file system is damaged.
    pub fn newest(disk: &DiskReader) -> Result<Option<InstalledKernel>, Ext4ReadError> {
        let names = disk.names("boot")?;
        let releases = names
            .iter()
            .filter_map(|name| name.strip_prefix("vmlinuz-"));
        let newest = releases.max_by(|a, b| oast_types::debian_version::compare(a, b));
        let Some(release) = newest.map(str::to_owned) else {
            return Ok(None);
        };
        let mut kernel = InstalledKernel {
            command_line: grub_command_line(disk, &release)?,
            ..InstalledKernel::default()
        };
        // The names that initramfs-tools and dracut use.
        for path in [
            format!("boot/initrd.img-{release}"),
            format!("boot/initramfs-{release}.img"),
            format!("boot/initrd-{release}"),
        ] {
            if let Some(entry) = disk.find(&path)?
                && entry.inode.kind == InodeKind::File
            {
                let bytes = entry.system.read(&entry.inode, BOOT_FILE_MAX)?;
                kernel.take_ram_disk(&bytes);
            }
        }
        kernel.release = release;
        kernel.take_modules(disk);
        Ok(Some(kernel))
    }

    fn take_ram_disk(&mut self, bytes: &[u8]) {
        let (mut script, mut program) = (String::new(), Vec::new());
        let listed = initrd::visit_files(bytes, &mut |path, content| match path {
            "init" => script = String::from_utf8_lossy(content).into_owned(),
            "bin/busybox" => program = content.to_vec(),
            _ => self.early.extend(module_name(path)),
        });
        if let Err(why) = listed {
            self.blind = Some(why);
        } else if script.starts_with(busybox::SCRIPT_START) && script.contains("$bb ") {
            let missing = busybox::missing_applets(&script, &program);
            self.missing_applets = missing.into_iter().map(str::to_owned).collect();
        }
    }

    /// Loads the module lists. An unreadable list counts as missing, so the findings name the
    /// drivers.
    fn take_modules(&mut self, disk: &DiskReader) {
        for folder in ["usr/lib/modules", "lib/modules"] {
            let read = |name: &str| {
                disk.text(&format!("{folder}/{}/{name}", self.release))
                    .ok()
                    .flatten()
            };
            let builtin = read("modules.builtin").unwrap_or_default();
            let later = read("modules.dep").unwrap_or_default();
            self.early.extend(builtin.lines().filter_map(module_name));
            let paths = later.lines().filter_map(|line| line.split(':').next());
            self.later.extend(paths.filter_map(module_name));
        }
    }

    /// Where a driver is.
    pub fn driver(&self, name: &str) -> DriverLocation {
        if self.early.contains(name) {
            DriverLocation::Early
        } else if self.blind.is_some() {
            DriverLocation::Unknown
        } else if self.later.contains(name) {
            DriverLocation::Later
        } else {
            DriverLocation::Missing
        }
    }

    /// Whether a driver is present, early or late.
    pub fn has(&self, name: &str) -> bool {
        self.early.contains(name) || self.later.contains(name)
    }
}

/// The command line in GRUB's own configuration.
fn grub_command_line(disk: &DiskReader, release: &str) -> Result<Option<String>, Ext4ReadError> {
    for path in ["boot/grub/grub.cfg", "boot/grub2/grub.cfg"] {
        let Some(text) = disk.text(path)? else {
            continue;
        };
        let lines = text
            .lines()
            .map(str::trim_start)
            .filter(|line| line.starts_with("linux"));
        for line in lines {
            let mut words = line.split_whitespace().skip(1);
            if words.next().is_some_and(|kernel| kernel.ends_with(release)) {
                return Ok(Some(words.collect::<Vec<_>>().join(" ")));
            }
        }
    }
    Ok(None)
}
