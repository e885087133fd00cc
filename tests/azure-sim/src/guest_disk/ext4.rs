//! Enough of ext4 to look up small files: inodes, extents, directories and links.
//!
//! The layout is that of Documentation/filesystems/ext4 in the Linux source. Whatever is damaged or
//! unsupported reads as absent.

use super::{ReadAt, number};

const MAGIC: u64 = 0xef53;
const EXTENT_MAGIC: u64 = 0xf30a;
const INCOMPAT_64BIT: u64 = 0x80;
const ROOT_INODE: u64 = 2;
const DIRECTORY: u64 = 0x4;
const REGULAR: u64 = 0x8;
const LINK: u64 = 0xa;
/// The size of `i_block`, which holds the root of the extent tree or a short link's target.
const INLINE_BYTES: usize = 60;
/// Only this much of a file or directory is read.
const READ_MAX: usize = 256 << 10;
const LINKS_MAX: usize = 40;
/// A file of [`READ_MAX`] bytes needs far fewer nodes in its extent tree.
const NODES_MAX: usize = 64;

pub(super) struct FileSystem<'a> {
    disk: ReadAt<'a>,
    start: u64,
    block: u64,
    inodes_per_group: u64,
    inode_bytes: u64,
    descriptor_bytes: u64,
    /// The block of the first group descriptor.
    descriptors: u64,
}

struct Inode {
    kind: u64,
    len: usize,
    inline: Vec<u8>,
}

impl<'a> FileSystem<'a> {
    pub(super) fn open(disk: ReadAt<'a>, start: u64) -> Option<FileSystem<'a>> {
        let superblock = disk(start + 1024, 1024);
        let field = |at: usize, width: usize| number(&superblock, at, width);
        let is_wide = field(96, 4) & INCOMPAT_64BIT != 0;
        let is_valid = field(56, 2) == MAGIC && field(24, 4) <= 6 && field(40, 4) > 0;
        is_valid.then(|| FileSystem {
            disk,
            start,
            block: 1024 << field(24, 4),
            inodes_per_group: field(40, 4),
            inode_bytes: field(88, 2),
            descriptor_bytes: if is_wide { field(254, 2) } else { 32 },
            descriptors: field(20, 4) + 1,
        })
    }

    pub(super) fn exists(&self, path: &str) -> bool {
        self.find(path, true).is_some()
    }

    /// The beginning of a regular file.
    pub(super) fn text(&self, path: &str) -> Option<String> {
        let file = self.find(path, true).filter(|file| file.kind == REGULAR)?;
        Some(String::from_utf8_lossy(&self.content(&file)).into_owned())
    }

    pub(super) fn link_target(&self, path: &str) -> Option<String> {
        let link = self.find(path, false).filter(|link| link.kind == LINK)?;
        Some(self.target(&link))
    }

    /// The sorted names in a directory.
    pub(super) fn list(&self, path: &str) -> Vec<String> {
        let folder = self.find(path, true);
        let entries = folder.map(|folder| self.entries(&folder));
        let names = entries.into_iter().flatten().map(|(name, _)| name);
        let mut names: Vec<String> = names.filter(|name| !name.starts_with('.')).collect();
        names.sort();
        names
    }

    fn read(&self, block: u64, offset: u64, len: usize) -> Vec<u8> {
        let at = block.saturating_mul(self.block);
        (self.disk)(at.saturating_add(self.start + offset), len)
    }

    fn inode(&self, id: u64) -> Inode {
        let (group, index) = (
            (id - 1) / self.inodes_per_group,
            (id - 1) % self.inodes_per_group,
        );
        let descriptor = self.read(self.descriptors, group * self.descriptor_bytes, 32);
        let raw = self.read(number(&descriptor, 8, 4), index * self.inode_bytes, 128);
        Inode {
            kind: number(&raw, 0, 2) >> 12,
            len: usize::try_from(number(&raw, 4, 4)).map_or(READ_MAX, |len| len.min(READ_MAX)),
            inline: raw[40..40 + INLINE_BYTES].to_vec(),
        }
    }

    fn content(&self, inode: &Inode) -> Vec<u8> {
        let mut bytes = vec![0; inode.len];
        let size = |blocks: u64| usize::try_from(blocks * self.block).unwrap_or(usize::MAX);
        let mut nodes = vec![inode.inline.clone()];
        for _ in 0..NODES_MAX {
            let Some(node) = nodes
                .pop()
                .filter(|node| number(node, 0, 2) == EXTENT_MAGIC)
            else {
                break;
            };
            let count = usize::try_from(number(&node, 2, 2)).unwrap_or_default();
            for entry in node[12..].as_chunks::<12>().0.iter().take(count) {
                let from = size(number(entry, 0, 4));
                if from >= bytes.len() {
                    break;
                }
                if number(&node, 6, 2) > 0 {
                    nodes.push(self.read(number(entry, 4, 6), 0, size(1)));
                    continue;
                }
                // A longer extent is allocated but not written, and reads as zeros.
                let blocks = Some(number(entry, 4, 2)).filter(|blocks| *blocks <= 1 << 15);
                let len = size(blocks.unwrap_or(0)).min(bytes.len() - from);
                let first = number(entry, 6, 2) << 32 | number(entry, 8, 4);
                bytes[from..from + len].copy_from_slice(&self.read(first, 0, len));
            }
        }
        bytes
    }

    fn target(&self, link: &Inode) -> String {
        let bytes = match link.len < INLINE_BYTES {
            true => link.inline[..link.len].to_vec(),
            false => self.content(link),
        };
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// Names and inode numbers. The index of a large directory looks like unused entries.
    fn entries(&self, folder: &Inode) -> Vec<(String, u64)> {
        if folder.kind != DIRECTORY {
            return Vec::new();
        }
        let (bytes, mut found, mut at) = (self.content(folder), Vec::new(), 0);
        while let Some(&[_, _, _, _, low, high, name_len, _]) = bytes.get(at..at + 8) {
            let (id, name) = (
                number(&bytes, at, 4),
                bytes.get(at + 8..at + 8 + usize::from(name_len)),
            );
            if let (1.., Some(name)) = (id, name) {
                found.push((String::from_utf8_lossy(name).into_owned(), id));
            }
            at += usize::from(u16::from_le_bytes([low, high])).max(8);
        }
        found
    }

    fn find(&self, path: &str, follows_last: bool) -> Option<Inode> {
        let parts = |path: &str| -> Vec<String> {
            let parts = path.rsplit('/').filter(|part| !part.is_empty());
            parts.map(str::to_owned).collect()
        };
        let (mut rest, mut here, mut links) = (parts(path), self.inode(ROOT_INODE), 0);
        while let Some(part) = rest.pop() {
            let entries = self.entries(&here);
            let next = self.inode(entries.iter().find(|(name, _)| *name == part)?.1);
            if next.kind != LINK || (rest.is_empty() && !follows_last) {
                here = next;
                continue;
            }
            links += 1;
            if links > LINKS_MAX {
                return None;
            }
            let target = self.target(&next);
            if target.starts_with('/') {
                here = self.inode(ROOT_INODE);
            }
            rest.extend(parts(&target));
        }
        Some(here)
    }
}
