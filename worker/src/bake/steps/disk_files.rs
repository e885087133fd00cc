//! Shows a step the files that the engine adds to the disk, so that it can read and edit them.
//!
//! They are a [scaffold](oast_disk::layer::scaffold) above the step's layers. It also has what only
//! a step needs: an address for its host name, and the commands that update a boot chain.

use std::fs;
use std::io;
use std::os::unix::fs::FileTypeExt;

use camino::{Utf8Path, Utf8PathBuf};
use oast_disk::image::default_files;
use oast_disk::layer::stack::ancestor_directories;
use oast_disk::layer::{GeneratedEntry, GeneratedNode, LayerNode, UnpackedLayer, scaffold};

use super::view::LayerView;
use crate::runner::AttemptError;

/// The host name of a step whose layer is shared by images with different names.
pub const SHARED_HOST_NAME: &str = "oast";
const HOSTNAME: &str = "etc/hostname";
const HOSTS: &str = "etc/hosts";
/// The host's address during a step. No script looks for this one, unlike Debian's 127.0.1.1.
const HOST_ADDRESS: &str = "127.0.79.1";
/// The longest name that the kernel takes.
const HOST_NAME_MAX: usize = 64;
/// A larger /etc/hosts is a block list, which is not worth copying for each step.
const HOSTS_BYTES_MAX: u64 = 1 << 20;
/// It precedes the packages' directories in every search path, also that of `sudo`.
const COMMANDS: &str = "usr/local/sbin";
const UPDATE_GRUB: &str = "#!/bin/sh\necho \"update-grub: Oast applies the kernel's arguments when it writes the disk\" >&2\n";
const UPDATE_INITRAMFS: &str = include_str!("update-initramfs.sh");

/// The generated files of one step.
#[derive(Debug)]
pub struct DiskFiles {
    /// The layer to put above the others.
    pub layer: UnpackedLayer,
    /// The files that must not reach the step's layer unless it has changed their content.
    transient: Vec<GeneratedEntry>,
}

/// The host name that the layers configure.
pub fn host_name(below: &[UnpackedLayer]) -> Option<String> {
    let text = LayerView(below).read(HOSTNAME).ok()?;
    let mut lines = text.lines().map(str::trim);
    let name = lines.find(|line| !line.is_empty() && !line.starts_with('#'))?;
    let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
    (name.len() <= HOST_NAME_MAX && name.bytes().all(is_valid)).then(|| name.to_owned())
}

impl DiskFiles {
    /// Writes the files to the new directory `root`. `default_name` is the host name of the disk
    /// that the engine builds; `None` for a stage, and for a base that brings its own disk.
    ///
    /// # Errors
    /// The layers cannot be read, or the directory cannot be written.
    pub fn write(
        below: &[UnpackedLayer],
        default_name: Option<&str>,
        root: &Utf8Path,
        host_base: u32,
    ) -> Result<DiskFiles, AttemptError> {
        let view = LayerView(below);
        let mut entries = match default_name {
            Some(name) => default_files(below, name).map_err(|err| AttemptError::error(&err))?,
            None => Vec::new(),
        };
        let own_name = entries.iter().find(|entry| entry.path == HOSTNAME);
        let name = host_name(below).or_else(|| own_name.and(default_name).map(str::to_owned));
        let mut transient = Vec::from_iter(own_name.cloned());
        if default_name.is_some() && view.at(COMMANDS).is_some() {
            for (command, script) in [
                ("update-grub", UPDATE_GRUB),
                ("update-grub2", UPDATE_GRUB),
                ("update-initramfs", UPDATE_INITRAMFS),
            ] {
                let path = format!("{COMMANDS}/{command}");
                transient.extend(view.at(&path).is_none().then(|| GeneratedEntry {
                    mode: 0o755,
                    ..GeneratedEntry::file(&path, script)
                }));
            }
        }
        entries.extend(transient.iter().filter(|it| it.path != HOSTNAME).cloned());
        entries.extend(hosts_file_entry(
            view,
            name.as_deref().unwrap_or(SHARED_HOST_NAME),
        ));
        let layer = scaffold(below, &entries, root, host_base);
        let layer = layer.map_err(|err| AttemptError::error(&err))?;
        Ok(DiskFiles { layer, transient })
    }

    /// Removes what only the step was meant to see from its upper directory.
    ///
    /// # Errors
    /// The directory cannot be changed.
    pub fn remove_from(&self, upper: &Utf8Path) -> io::Result<()> {
        for entry in &self.transient {
            let (Some((path, metadata)), GeneratedNode::File(text)) =
                (find_upper_entry(upper, &entry.path), &entry.node)
            else {
                continue;
            };
            // `chmod -R` copies a file up. Deleting /etc/hostname is a change, unlike deleting a command.
            let is_unchanged = metadata.is_file()
                && metadata.len() == text.len() as u64
                && fs::read(&path)? == text.as_bytes();
            if is_unchanged || (metadata.file_type().is_char_device() && entry.path != HOSTNAME) {
                fs::remove_file(path)?;
            }
        }
        if self.layer.index.get(HOSTS).is_some()
            && let Some((path, metadata)) = find_upper_entry(upper, HOSTS)
            && metadata.is_file()
            && metadata.len() <= 256 * HOSTS_BYTES_MAX
        {
            let text = fs::read(&path)?;
            let lines = text.split_inclusive(|byte| *byte == b'\n');
            let kept_lines = lines.filter(|line| !is_own_line(line));
            let kept_lines: Vec<u8> = kept_lines.flatten().copied().collect();
            if kept_lines != text {
                fs::write(path, kept_lines)?;
            }
        }
        Ok(())
    }
}

fn is_own_line(line: &[u8]) -> bool {
    let rest = line.strip_prefix(HOST_ADDRESS.as_bytes());
    rest.is_some_and(|rest| rest.first().is_some_and(u8::is_ascii_whitespace))
}

/// The image's /etc/hosts with an address for the host name, if that needs one. A real machine gets
/// it from its network.
fn hosts_file_entry(view: LayerView<'_>, name: &str) -> Option<GeneratedEntry> {
    match view.at(HOSTS).map(|(_, entry)| &entry.node) {
        Some(LayerNode::File { size, .. }) if *size <= HOSTS_BYTES_MAX => {}
        None if view.at("etc").is_some() => {}
        _ => return None,
    }
    let mut text = view.read(HOSTS).ok()?;
    let entries = text.lines().filter_map(|line| line.split('#').next());
    if entries
        .flat_map(str::split_whitespace)
        .any(|word| word == name)
    {
        return None;
    }
    if !text.is_empty() && !text.ends_with('\n') {
        text.push('\n');
    }
    Some(GeneratedEntry::file(
        HOSTS,
        format!("{text}{HOST_ADDRESS}\t{name}\n"),
    ))
}

/// An entry of an upper directory. The step may have replaced a directory by a link to anywhere.
fn find_upper_entry(upper: &Utf8Path, path: &str) -> Option<(Utf8PathBuf, fs::Metadata)> {
    let metadata = |path: &str| upper.join(path).symlink_metadata().ok();
    if !ancestor_directories(path)
        .all(|folder| metadata(folder).is_some_and(|found| found.is_dir()))
    {
        return None;
    }
    Some((upper.join(path), metadata(path)?))
}
