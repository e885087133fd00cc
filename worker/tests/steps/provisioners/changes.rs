//! What a build changed in its base's root file system, as text.
//!
//! A text file is described by the lines that it gained and lost. So a recording stays valid when
//! Debian updates the base.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use anyhow::{Result, anyhow};
use oast_artifacts::Digest;
use oast_disk_format::inspect::disk::{DiskSource, root_of};
use oast_disk_format::inspect::ext4::{Ext4Reader, Inode, InodeKind};

/// The description of each changed path.
pub type FileChanges = BTreeMap<String, String>;

/// Parts of paths that are never compared: Ansible's work directories, caches, and the last logins.
const IGNORED: [&str; 4] = [
    "/.ansible/",
    "/__pycache__/",
    "/var/cache/apt/",
    "/var/log/lastlog/",
];
/// Directories whose files hold times. Only their content is not compared.
const VARYING: [&str; 3] = ["/var/cache/", "/var/lib/apt/lists/", "/var/log/"];
/// The flags of `chattr` that programs set: immutable, append only, no dump and no access times.
const CHATTR_FLAGS: u32 = 0xf0;
/// From this size on, a file is not read as text, and its allocation is compared.
const LARGE_BYTES: u64 = 1 << 20;
/// More changed lines than this are described by their digest.
const LINES_MAX: usize = 40;
const REMOVED: &str = "removed";

pub struct RootFiles {
    system: Ext4Reader,
    inodes: BTreeMap<String, Inode>,
    /// The first name of each file that has several.
    first_names: BTreeMap<u32, String>,
}

impl RootFiles {
    pub fn has(&self, path: &str) -> bool {
        self.inodes.contains_key(path)
    }

    pub fn read(disk: DiskSource, len: u64) -> Result<RootFiles> {
        let system = root_of(&disk, len).map_err(|why| anyhow!(why))?;
        let mut inodes = BTreeMap::from([("/".to_owned(), system.root()?)]);
        let mut first_names = BTreeMap::new();
        for (path, inode) in system.walk()? {
            let path = format!("/{}", path.escape_debug());
            if inode.kind != InodeKind::Folder && inode.links > 1 {
                first_names
                    .entry(inode.number)
                    .or_insert_with(|| path.clone());
            }
            inodes.insert(path, inode);
        }
        Ok(RootFiles {
            system,
            inodes,
            first_names,
        })
    }

    /// The paths that differ from `base` in more than their times.
    pub fn changes(&self, base: &RootFiles, varying: &[String]) -> Result<FileChanges> {
        let mut changes = FileChanges::new();
        for (path, inode) in &self.inodes {
            let old = base.inodes.get(path);
            let mut description = self.attributes(inode)?;
            if let Some(old) = old
                && base.attributes(old)? == description
                && self.has_content_of(inode, base, old)?
            {
                continue;
            }
            let varies = varying.contains(path) || VARYING.iter().any(|top| path.starts_with(top));
            if inode.kind == InodeKind::File && !varies {
                description.push_str(&self.content(path, inode, base)?);
            }
            changes.insert(path.clone(), description);
        }
        for path in base.inodes.keys() {
            let parent = path.rsplit_once('/').map_or("", |(parent, _)| parent);
            let has_parent = parent.is_empty() || self.inodes.contains_key(parent);
            if has_parent && !self.inodes.contains_key(path) {
                changes.insert(path.clone(), REMOVED.to_owned());
            }
        }
        changes.retain(|path, _| !IGNORED.iter().any(|part| format!("{path}/").contains(part)));
        Ok(changes)
    }

    /// Everything but a file's content.
    fn attributes(&self, inode: &Inode) -> Result<String> {
        let Inode { kind, mode, .. } = inode;
        let mut text = format!("{kind:?} {mode:04o} {}:{}", inode.uid, inode.gid);
        match kind {
            InodeKind::Link => write!(text, " -> {}", self.system.target(inode)?)?,
            InodeKind::CharDevice | InodeKind::BlockDevice => {
                write!(text, " {:?}", inode.device())?
            }
            InodeKind::File if inode.size >= LARGE_BYTES => match inode.allocated >= inode.size {
                true => text.push_str(" allocated"),
                false => text.push_str(" sparse"),
            },
            _ => {}
        }
        if let Some(first) = self.first_names.get(&inode.number) {
            write!(text, " one of {} names of {first}", inode.links)?;
        }
        if inode.flags & CHATTR_FLAGS != 0 {
            write!(text, " flags={:#x}", inode.flags & CHATTR_FLAGS)?;
        }
        for (name, value) in &inode.xattrs {
            write!(text, " {name}=")?;
            for byte in value {
                write!(text, "{byte:02x}")?;
            }
        }
        Ok(text)
    }

    fn has_content_of(&self, inode: &Inode, base: &RootFiles, old: &Inode) -> Result<bool> {
        if inode.kind != InodeKind::File || (inode.size, inode.mtime) == (old.size, old.mtime) {
            return Ok(true);
        }
        Ok(self.system.hash(inode)? == base.system.hash(old)?)
    }

    fn content(&self, path: &str, inode: &Inode, base: &RootFiles) -> Result<String> {
        let Some(text) = self.text(path)? else {
            let hash = self.system.hash(inode)?.to_hex();
            return Ok(format!(" {} bytes {}", inode.size, &hash[..12]));
        };
        let old = base.text(path)?.unwrap_or_default();
        let (lost, gained) = (extra_lines(&old, &text), extra_lines(&text, &old));
        let mut lines = String::new();
        for (sign, side) in [('-', &lost), ('+', &gained)] {
            for line in side {
                match line.strip_suffix('\n') {
                    Some(line) => write!(lines, "\n  {sign}{line:?}")?,
                    None => write!(lines, "\n  {sign}{line:?} without a line end")?,
                }
            }
        }
        if lost.len() + gained.len() > LINES_MAX {
            let digest = Digest::of(lines.as_bytes()).short();
            return Ok(format!(" -{} +{} lines {digest}", lost.len(), gained.len()));
        }
        Ok(lines)
    }

    /// The content of a small text file.
    fn text(&self, path: &str) -> Result<Option<String>> {
        let is_small = |inode: &&Inode| inode.kind == InodeKind::File && inode.size < LARGE_BYTES;
        let Some(inode) = self.inodes.get(path).filter(is_small) else {
            return Ok(None);
        };
        let text = String::from_utf8(self.system.read(inode, LARGE_BYTES)?).ok();
        let text = text.filter(|text| !text.contains('\0'));
        Ok(match path.starts_with("/etc/shadow") {
            true => text.as_deref().map(without_password_dates),
            false => text,
        })
    }
}

/// The lines of `text` that `other` has less often.
fn extra_lines<'t>(text: &'t str, other: &str) -> Vec<&'t str> {
    let mut counts: BTreeMap<&str, i64> = BTreeMap::new();
    for line in other.split_inclusive('\n') {
        *counts.entry(line).or_default() += 1;
    }
    let mut extra = Vec::new();
    for line in text.split_inclusive('\n') {
        match counts.get_mut(line) {
            Some(count) if *count > 0 => *count -= 1,
            _ => extra.push(line),
        }
    }
    extra
}

fn without_password_dates(shadow: &str) -> String {
    let lines = shadow.split_inclusive('\n').map(|line| {
        let mut fields: Vec<&str> = line.split(':').collect();
        if let Some(day) = fields.get_mut(2).filter(|day| day.len() > 1) {
            *day = "DAY";
        }
        fields.join(":")
    });
    lines.collect()
}
