//! The boot partition's contents: a unified kernel image, or the distribution's signed boot chain.
//!
//! ```text
//! unified   firmware -> EFI/BOOT/BOOTX64.EFI (stub + kernel + initrd + command line)
//! signed    firmware -> BOOTX64.EFI (shim) -> grubx64.efi -> EFI/<distribution>/grub.cfg -> vmlinuz, initrd.img
//! ```
//!
//! In the signed chain, Microsoft signs the shim and the distribution signs GRUB and the kernel.
//! Both chains start the same kernel with the same initrd and command line, and keep all they need
//! in the boot partition, so the root file system does not depend on which it is.

use std::{fs, io};

use camino::{Utf8Path, Utf8PathBuf};
use oast_artifacts::Digest;
use oast_disk_format::boot::{KERNEL, MENUS, RAM_DISK};
use oast_disk_format::command_line;
use oast_disk_format::uki::{self, UkiSection};

use super::disk::{DiskError, io_at};
use super::esp::LOADER;

const GRUB: &str = "EFI/BOOT/GRUBX64.EFI";

/// Programs that the engine needs in addition to the image's own files.
#[derive(Debug, Clone)]
pub struct BootTools {
    /// The boot loader that the firmware starts.
    pub loader: BootLoader,
    /// A static busybox (Debian package busybox-static).
    pub busybox: Utf8PathBuf,
}

/// The boot loader that the firmware starts.
#[derive(Debug, Clone)]
pub enum BootLoader {
    /// The UEFI stub of systemd (`linuxx64.efi.stub`, Debian package systemd-boot-efi), which
    /// becomes one file with the kernel.
    Unified(Utf8PathBuf),
    /// The distribution's signed boot chain, as packaged.
    Signed {
        /// `shimx64.efi.signed`, package shim-signed.
        shim: Utf8PathBuf,
        /// `grubx64.efi.signed`, package grub-efi-amd64-signed.
        grub: Utf8PathBuf,
    },
}

impl BootTools {
    /// Hashes of everything here that a disk's bytes depend on.
    pub fn hashes(&self) -> Result<Vec<Digest>, (&Utf8Path, io::Error)> {
        let loader = match &self.loader {
            BootLoader::Unified(stub) => vec![stub],
            BootLoader::Signed { shim, grub } => vec![shim, grub],
        };
        let files = loader.into_iter().chain([&self.busybox]);
        let hash = |path: &'_ Utf8PathBuf| fs::read(path).map(|bytes| Digest::of(&bytes));
        files
            .map(|path| hash(path).map_err(|err| (path.as_path(), err)))
            .chain([Ok(Digest::of(super::initrd::INIT.as_bytes()))])
            .collect()
    }
}

/// The inputs to a boot: the kernel, its initrd and its command line.
pub(super) struct BootParts<'a> {
    pub release: &'a str,
    pub kernel: Vec<u8>,
    pub ram_disk: Vec<u8>,
    pub command_line: &'a str,
    pub os_release: &'a [u8],
}

/// Files of the boot partition with their paths.
pub(super) type BootFiles = Vec<(&'static str, Vec<u8>)>;

/// The files that start `parts`.
pub(super) fn boot_files(
    loader: &BootLoader,
    parts: BootParts<'_>,
) -> Result<BootFiles, DiskError> {
    let read = |path: &Utf8Path| fs::read(path).map_err(io_at("read", path));
    match loader {
        BootLoader::Unified(stub) => {
            let command_line = format!("{}\0", parts.command_line);
            let sections = [
                (".osrel", parts.os_release),
                (".cmdline", command_line.as_bytes()),
                (".uname", parts.release.as_bytes()),
                (".initrd", &parts.ram_disk),
                (".linux", &parts.kernel),
            ]
            .map(|(name, data)| UkiSection { name, data });
            let unified = uki::build(&read(stub)?, &sections).map_err(|err| DiskError::Uki {
                stub: stub.clone(),
                err,
            })?;
            Ok(vec![(LOADER, unified)])
        }
        BootLoader::Signed { shim, grub } => {
            let grub = read(grub)?;
            Ok(vec![
                (LOADER, read(shim)?),
                (menu_place(&grub), grub_menu(&parts).into_bytes()),
                (GRUB, grub),
                (KERNEL, parts.kernel),
                (RAM_DISK, parts.ram_disk),
            ])
        }
    }
}

fn menu_place(grub: &[u8]) -> &'static str {
    let ubuntu = b"/EFI/ubuntu";
    let is_ubuntu = grub.windows(ubuntu.len()).any(|part| part == ubuntu);
    MENUS[usize::from(is_ubuntu)]
}

/// Generates the GRUB menu. GRUB's root is the partition that it was started from.
fn grub_menu(parts: &BootParts<'_>) -> String {
    format!(
        "# Made by oast: the kernel is that of /boot.\nset timeout=0\nset release={}\nlinux /{KERNEL} {}\ninitrd /{RAM_DISK}\nboot\n",
        parts.release,
        command_line::to_grub(parts.command_line)
    )
}

/// The missing part of a shim-based signed boot chain, if any.
pub(super) fn missing_boot_chain_part(has: &dyn Fn(&str) -> bool) -> Option<&'static str> {
    if !MENUS.iter().any(|menu| has(menu)) {
        return Some("GRUB menu");
    }
    [GRUB, KERNEL, RAM_DISK].into_iter().find(|path| !has(path))
}
