//! A file system as a tar archive, with owners, modes, times, attributes, devices and hard links.
//!
//! Entries are sorted by path, so a disk always yields the same archive.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};

use tar::{Builder, EntryType, Header};

use super::ext4::{Ext4ReadError, Ext4Reader, FileChunks, Inode, InodeKind};

/// The PAX key prefix for extended attributes.
const ATTRIBUTE: &str = "SCHILY.xattr.";
/// Created by mkfs, and not part of the system.
const LOST: &str = "lost+found";

/// Why the export failed.
#[derive(Debug, thiserror::Error)]
pub enum TarExportError {
    /// The file system cannot be read.
    #[error("read /{path}")]
    Read {
        /// The affected path.
        path: String,
        #[source]
        err: Ext4ReadError,
    },
    /// The archive cannot be written.
    #[error("cannot write the archive")]
    Write(#[from] io::Error),
}

/// Writes the archive.
pub fn write_tar(system: &Ext4Reader, out: impl Write) -> Result<(), TarExportError> {
    let unread = |path: &str| {
        let path = path.to_owned();
        move |err| TarExportError::Read { path, err }
    };
    let mut archive = Builder::new(out);
    // The first path of each hard-linked file.
    let mut first: BTreeMap<u32, String> = BTreeMap::new();
    for (path, inode) in system.walk().map_err(unread(""))? {
        if path == LOST || inode.kind == InodeKind::Socket {
            continue;
        }
        let mut header = tar_header(&inode);
        if inode.kind != InodeKind::Folder && inode.links > 1 {
            if let Some(target) = first.get(&inode.number) {
                header.set_entry_type(EntryType::Link);
                header.set_size(0);
                archive.append_link(&mut header, &path, target)?;
                continue;
            }
            first.insert(inode.number, path.clone());
        }
        let attributes = inode.xattrs.iter();
        let attributes: Vec<(String, &[u8])> = attributes
            .map(|(name, value)| (format!("{ATTRIBUTE}{name}"), value.as_slice()))
            .collect();
        if !attributes.is_empty() {
            let attributes = attributes
                .iter()
                .map(|(name, value)| (name.as_str(), *value));
            archive.append_pax_extensions(attributes)?;
        }
        match inode.kind {
            InodeKind::Link => {
                let target = system.target(&inode).map_err(unread(&path))?;
                archive.append_link(&mut header, &path, target)?;
            }
            InodeKind::File => {
                let pieces = system.pieces(&inode).map_err(unread(&path))?;
                archive.append_data(&mut header, &path, FileContent::of(pieces))?;
            }
            _ => archive.append_data(&mut header, &path, io::empty())?,
        }
    }
    archive.into_inner()?.flush()?;
    Ok(())
}

fn tar_header(inode: &Inode) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(match inode.kind {
        InodeKind::File | InodeKind::Socket => EntryType::Regular,
        InodeKind::Folder => EntryType::Directory,
        InodeKind::Link => EntryType::Symlink,
        InodeKind::CharDevice => EntryType::Char,
        InodeKind::BlockDevice => EntryType::Block,
        InodeKind::Fifo => EntryType::Fifo,
    });
    header.set_mode(inode.mode);
    header.set_uid(inode.uid.into());
    header.set_gid(inode.gid.into());
    header.set_mtime(u64::try_from(inode.mtime).unwrap_or(0));
    header.set_size(match inode.kind {
        InodeKind::File => inode.size,
        _ => 0,
    });
    if matches!(inode.kind, InodeKind::CharDevice | InodeKind::BlockDevice) {
        let (major, minor) = device_numbers(inode.device());
        // A GNU header has both fields.
        let _ = header.set_device_major(major);
        let _ = header.set_device_minor(minor);
    }
    header
}

/// Major and minor number: small ones are in the first word, larger ones packed into the second.
fn device_numbers((small, large): (u32, u32)) -> (u32, u32) {
    match small {
        0 => (
            (large >> 8) & 0xfff,
            (large & 0xff) | ((large >> 12) & 0xf_ff00),
        ),
        small => ((small >> 8) & 0xff, small & 0xff),
    }
}

/// Adapts a file's content to `Read` for the archive builder.
struct FileContent<'a> {
    pieces: FileChunks<'a>,
    piece: Vec<u8>,
    done: usize,
}

impl<'a> FileContent<'a> {
    fn of(pieces: FileChunks<'a>) -> FileContent<'a> {
        FileContent {
            pieces,
            piece: Vec::new(),
            done: 0,
        }
    }
}

impl Read for FileContent<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if self.done == self.piece.len() {
            self.pieces
                .next(&mut self.piece)
                .map_err(io::Error::other)?;
            self.done = 0;
        }
        let mut rest = &self.piece[self.done..];
        let length = rest.read(into)?;
        self.done += length;
        Ok(length)
    }
}
