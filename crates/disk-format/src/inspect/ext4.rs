//! Reads an ext4 file system (ext3 and ext2 too) in a part of a file.
//!
//! Directories are read linearly. That also works for indexed directories, whose index blocks look
//! like deleted entries. A pending journal is not replayed; [`Ext4Reader::is_clean`] reports it.

mod blocks;

use std::collections::BTreeMap;
use std::io;

use crate::acl::{PosixAcl, is_acl};
use crate::bytes::DiskBytes;

/// The superblock's offset and length.
const SUPERBLOCK: u64 = 1024;
const SUPERBLOCK_BYTES: usize = 1024;
const MAGIC: u16 = 0xef53;
const ROOT: u32 = 2;
/// No real package creates a larger directory.
const FOLDER_MAX: u64 = 64 << 20;
/// Maximum symbolic links followed in one lookup, as in the kernel.
const LINKS_MAX: usize = 40;
/// Maximum directory depth. It also stops loops on a corrupt disk.
const DEPTH_MAX: usize = 128;
/// Maximum entries in one file system.
const ENTRIES_MAX: usize = 8 << 20;
/// Longest target of a link.
const TARGET_MAX: u64 = 4096;
/// Bytes of file content read at a time.
const PIECE_BYTES: u64 = 1 << 20;
/// Deepest tree of extents that the format allows.
const EXTENT_DEPTH_MAX: u16 = 5;

/// The incompatible features that this reader supports: typed entries, pending journals, extents,
/// 64 bit, multiple mount protection, flexible groups, values in inodes, checksum seeds, large
/// directories and case-folded names.
const UNDERSTOOD: u32 =
    0x2 | 0x4 | 0x40 | 0x80 | 0x100 | 0x200 | 0x400 | 0x2000 | 0x4000 | 0x2_0000;
const NEEDS_RECOVERY: u32 = 0x4;
const INCOMPAT_64BIT: u32 = 0x80;

const EXTENTS_FLAG: u32 = 0x8_0000;
const INLINE_FLAG: u32 = 0x1000_0000;

/// Why a file system cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum Ext4ReadError {
    /// An I/O error on the host.
    #[error("cannot read the disk")]
    Io(#[from] io::Error),
    /// The file system is of another type.
    #[error("it is not an ext4 file system")]
    Foreign,
    /// The file system uses an unsupported feature.
    #[error("it uses an unsupported feature ({0})")]
    Feature(String),
    /// The file system is inconsistent.
    #[error("it is damaged: {0}")]
    Damaged(&'static str),
    /// Larger than the caller's limit.
    #[error("a file of {size} bytes exceeds the limit of {limit}")]
    TooLarge {
        /// The actual size.
        size: u64,
        /// The limit.
        limit: u64,
    },
}

/// The type of an inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum InodeKind {
    /// A regular file.
    File,
    /// A folder.
    Folder,
    /// A symbolic link.
    Link,
    /// A character device.
    CharDevice,
    /// A block device.
    BlockDevice,
    /// A pipe.
    Fifo,
    /// A socket.
    Socket,
}

/// One inode.
#[derive(Clone, Debug)]
pub struct Inode {
    /// Its number.
    pub number: u32,
    /// Its type.
    pub kind: InodeKind,
    /// Permission bits with setuid, setgid and sticky.
    pub mode: u32,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Length in bytes.
    pub size: u64,
    /// The modification time in seconds.
    pub mtime: i64,
    /// The hard link count.
    pub links: u16,
    /// Extended attributes, by full name.
    pub xattrs: BTreeMap<String, Vec<u8>>,
    /// The bytes of its allocated blocks, written or not.
    pub allocated: u64,
    /// Its flags, which include the attributes of `chattr`.
    pub flags: u32,
    block: [u8; 60],
}

/// A contiguous run of a file's allocated blocks.
#[derive(Clone, Copy, Debug)]
struct BlockRun {
    logical: u64,
    physical: u64,
    count: u64,
}

/// A file system.
#[derive(Debug)]
pub struct Ext4Reader {
    file: Box<dyn DiskBytes>,
    start: u64,
    len: u64,
    block: u64,
    blocks: u64,
    inodes: u32,
    inodes_per_group: u32,
    inode_bytes: u64,
    group_bytes: u64,
    groups_at: u64,
    wide: bool,
    clean: bool,
    uuid: [u8; 16],
    label: String,
}

/// The content of a file, piece by piece.
#[derive(Debug)]
pub struct FileChunks<'a> {
    system: &'a Ext4Reader,
    runs: Vec<BlockRun>,
    size: u64,
    at: u64,
}

fn u16_at(bytes: &[u8], at: usize) -> u16 {
    bytes
        .get(at..at + 2)
        .map_or(0, |b| u16::from_le_bytes([b[0], b[1]]))
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    bytes
        .get(at..at + 4)
        .map_or(0, |b| u32::from_le_bytes([b[0], b[1], b[2], b[3]]))
}

/// The modification time in seconds, with two extra bits for times after 2038 if the inode has room
/// for them.
fn inode_mtime(raw: &[u8]) -> i64 {
    let low = i64::from(u32_at(raw, 16).cast_signed());
    let extra = if raw.len() > 128 && u16_at(raw, 128) >= 12 {
        i64::from(u32_at(raw, 136) & 3) << 32
    } else {
        0
    };
    low + extra
}

impl Inode {
    /// A device's major and minor numbers in the inode's encoding.
    pub fn device(&self) -> (u32, u32) {
        (u32_at(&self.block, 0), u32_at(&self.block, 4))
    }
}

impl Ext4Reader {
    /// Opens the file system of `len` bytes at `start` of the file.
    ///
    /// # Errors
    /// There is no file system, or it is unsupported.
    pub fn open(
        file: impl DiskBytes + 'static,
        start: u64,
        len: u64,
    ) -> Result<Ext4Reader, Ext4ReadError> {
        if len < SUPERBLOCK + SUPERBLOCK_BYTES as u64 {
            return Err(Ext4ReadError::Foreign);
        }
        let mut sb = [0; SUPERBLOCK_BYTES];
        file.fill(&mut sb, start + SUPERBLOCK)?;
        if u16_at(&sb, 56) != MAGIC {
            return Err(Ext4ReadError::Foreign);
        }
        let incompat = u32_at(&sb, 96);
        if incompat & !UNDERSTOOD != 0 {
            let unknown = format!("incompatible features {:#x}", incompat & !UNDERSTOOD);
            return Err(Ext4ReadError::Feature(unknown));
        }
        let shift = u32_at(&sb, 24);
        if shift > 6 {
            return Err(Ext4ReadError::Damaged("its block size is invalid"));
        }
        let block = 1024 << shift;
        let wide = incompat & INCOMPAT_64BIT != 0;
        let high = if wide {
            u64::from(u32_at(&sb, 0x150)) << 32
        } else {
            0
        };
        let blocks = u64::from(u32_at(&sb, 4)) | high;
        // Revision 0 has fixed sizes.
        let inode_bytes = match u32_at(&sb, 76) {
            0 => 128,
            _ => u64::from(u16_at(&sb, 88)),
        };
        let group_bytes = match u64::from(u16_at(&sb, 254)) {
            size if wide && size >= 64 => size,
            _ => 32,
        };
        let inodes_per_group = u32_at(&sb, 40);
        let sizes_fit = inode_bytes.is_power_of_two() && (128..=block).contains(&inode_bytes);
        if !sizes_fit || group_bytes > block || inodes_per_group == 0 {
            return Err(Ext4ReadError::Damaged("its superblock has invalid sizes"));
        }
        if blocks.checked_mul(block).is_none_or(|bytes| bytes > len) {
            return Err(Ext4ReadError::Damaged("it is larger than its partition"));
        }
        Ok(Ext4Reader {
            file: Box::new(file),
            start,
            len,
            block,
            blocks,
            inodes: u32_at(&sb, 0),
            inodes_per_group,
            inode_bytes,
            group_bytes,
            groups_at: (u64::from(u32_at(&sb, 20)) + 1) * block,
            wide: wide && group_bytes >= 64,
            clean: incompat & NEEDS_RECOVERY == 0 && u16_at(&sb, 58) & 1 != 0,
            uuid: sb[104..120].try_into().expect("sixteen bytes"),
            label: display_name(
                sb[120..136]
                    .split(|byte| *byte == 0)
                    .next()
                    .unwrap_or_default(),
            ),
        })
    }

    /// The file system's start and length within its file.
    pub fn place(&self) -> (u64, u64) {
        (self.start, self.len)
    }

    /// Its UUID, as `blkid` prints it.
    pub fn uuid(&self) -> String {
        let hex: String = self.uuid.iter().map(|byte| format!("{byte:02x}")).collect();
        let parts = [
            &hex[..8],
            &hex[8..12],
            &hex[12..16],
            &hex[16..20],
            &hex[20..],
        ];
        parts.join("-")
    }

    /// Its name; empty when it has none.
    pub fn label(&self) -> &str {
        &self.label
    }

    /// Whether it was cleanly unmounted, so that its journal is empty.
    pub fn is_clean(&self) -> bool {
        self.clean
    }

    /// Its capacity in bytes.
    pub fn bytes(&self) -> u64 {
        self.blocks * self.block
    }

    fn read_at(&self, at: u64, into: &mut [u8]) -> Result<(), Ext4ReadError> {
        let end = at.checked_add(into.len() as u64);
        if end.is_none_or(|end| end > self.len) {
            return Err(Ext4ReadError::Damaged("a block reference is out of bounds"));
        }
        Ok(self.file.fill(into, self.start + at)?)
    }

    fn block_at(&self, number: u64) -> Result<Vec<u8>, Ext4ReadError> {
        if number >= self.blocks {
            return Err(Ext4ReadError::Damaged("a block number is out of bounds"));
        }
        let mut block = vec![0; usize::try_from(self.block).unwrap_or(0)];
        self.read_at(number * self.block, &mut block)?;
        Ok(block)
    }

    /// The root folder.
    ///
    /// # Errors
    /// [`Ext4ReadError`].
    pub fn root(&self) -> Result<Inode, Ext4ReadError> {
        self.inode(ROOT)
    }

    /// Reads the inode with the number from a directory entry.
    ///
    /// # Errors
    /// The file system is corrupt.
    pub fn inode(&self, number: u32) -> Result<Inode, Ext4ReadError> {
        if number == 0 || number > self.inodes {
            return Err(Ext4ReadError::Damaged("an entry has an invalid inode"));
        }
        let (group, place) = (
            (number - 1) / self.inodes_per_group,
            (number - 1) % self.inodes_per_group,
        );
        let mut descriptor = vec![0; usize::try_from(self.group_bytes).unwrap_or(0)];
        self.read_at(
            self.groups_at + u64::from(group) * self.group_bytes,
            &mut descriptor,
        )?;
        let high = if self.wide {
            u64::from(u32_at(&descriptor, 40)) << 32
        } else {
            0
        };
        let table = u64::from(u32_at(&descriptor, 8)) | high;
        let at = table
            .checked_mul(self.block)
            .and_then(|table| table.checked_add(u64::from(place) * self.inode_bytes))
            .ok_or(Ext4ReadError::Damaged("a block number is out of bounds"))?;
        let mut raw = vec![0; usize::try_from(self.inode_bytes).unwrap_or(0)];
        self.read_at(at, &mut raw)?;
        let kind = match u16_at(&raw, 0) & 0xf000 {
            0x8000 => InodeKind::File,
            0x4000 => InodeKind::Folder,
            0xa000 => InodeKind::Link,
            0x2000 => InodeKind::CharDevice,
            0x6000 => InodeKind::BlockDevice,
            0x1000 => InodeKind::Fifo,
            0xc000 => InodeKind::Socket,
            _ => return Err(Ext4ReadError::Damaged("an inode has an unknown type")),
        };
        let mut block = [0; 60];
        block.copy_from_slice(&raw[40..100]);
        let pair = |low, high| u32::from(u16_at(&raw, low)) | u32::from(u16_at(&raw, high)) << 16;
        Ok(Inode {
            number,
            kind,
            mode: u32::from(u16_at(&raw, 0) & 0o7777),
            uid: pair(2, 120),
            gid: pair(24, 122),
            size: u64::from(u32_at(&raw, 4)) | u64::from(u32_at(&raw, 108)) << 32,
            mtime: inode_mtime(&raw),
            links: u16_at(&raw, 26),
            xattrs: self.xattrs(&raw)?,
            allocated: (u64::from(u32_at(&raw, 28)) | u64::from(u16_at(&raw, 116)) << 32) * 512,
            flags: u32_at(&raw, 32),
            block,
        })
    }

    /// Reads the extended attributes stored after the inode's fields and in a separate block.
    fn xattrs(&self, raw: &[u8]) -> Result<BTreeMap<String, Vec<u8>>, Ext4ReadError> {
        const XATTR_MAGIC: u32 = 0xea02_0000;
        let mut xattrs = BTreeMap::new();
        let extra = 128 + usize::from(u16_at(raw, 128));
        if raw.len() > 128 && extra + 4 < raw.len() && u32_at(raw, extra) == XATTR_MAGIC {
            let inside = &raw[extra + 4..];
            parse_xattrs(inside, inside, &mut xattrs)?;
        }
        let own = u64::from(u32_at(raw, 104)) | u64::from(u16_at(raw, 118)) << 32;
        if own != 0 {
            let block = self.block_at(own)?;
            if u32_at(&block, 0) != XATTR_MAGIC {
                return Err(Ext4ReadError::Damaged("an attribute block is invalid"));
            }
            parse_xattrs(&block[32..], &block, &mut xattrs)?;
        }
        Ok(xattrs)
    }

    /// The content of a file or folder.
    ///
    /// # Errors
    /// The content is larger than `limit`, or the file system is corrupt.
    pub fn read(&self, inode: &Inode, limit: u64) -> Result<Vec<u8>, Ext4ReadError> {
        let size = inode.size;
        if size > limit {
            return Err(Ext4ReadError::TooLarge { size, limit });
        }
        let mut content = vec![0; usize::try_from(size).unwrap_or(0)];
        for run in self.runs(inode)? {
            let at = run.logical * self.block;
            if at < size {
                let end = (at + run.count * self.block).min(size);
                let (from, to) = (usize::try_from(at), usize::try_from(end));
                let (Ok(from), Ok(to)) = (from, to) else {
                    continue;
                };
                self.read_at(run.physical * self.block, &mut content[from..to])?;
            }
        }
        Ok(content)
    }

    /// Streams the content of a file of any size.
    ///
    /// # Errors
    /// The file system is corrupt.
    pub fn pieces(&self, inode: &Inode) -> Result<FileChunks<'_>, Ext4ReadError> {
        Ok(FileChunks {
            system: self,
            runs: self.runs(inode)?,
            size: inode.size,
            at: 0,
        })
    }

    /// A content hash that does not depend on block layout. It covers the length and every non-zero
    /// piece of 1 KiB.
    ///
    /// # Errors
    /// The file system is corrupt.
    pub fn hash(&self, inode: &Inode) -> Result<blake3::Hash, Ext4ReadError> {
        const PIECE: usize = 1024;
        let mut hasher = blake3::Hasher::new();
        hasher.update(&inode.size.to_le_bytes());
        let mut buffer = vec![0; usize::try_from(self.block).unwrap_or(0) * 64];
        for run in self.runs(inode)? {
            let mut bytes_hashed = 0;
            while bytes_hashed < run.count * self.block {
                let at = run.logical * self.block + bytes_hashed;
                if at >= inode.size {
                    break;
                }
                let left = (run.count * self.block - bytes_hashed).min(inode.size - at);
                let some = usize::try_from(left)
                    .unwrap_or(usize::MAX)
                    .min(buffer.len());
                self.read_at(
                    run.physical * self.block + bytes_hashed,
                    &mut buffer[..some],
                )?;
                // Use the smallest block size, so that file systems with different block sizes are
                // comparable.
                for (place, piece) in buffer[..some].chunks(PIECE).enumerate() {
                    if !oast_platform::sparse::is_zero(piece) {
                        hasher.update(&(at + (place * PIECE) as u64).to_le_bytes());
                        hasher.update(piece);
                    }
                }
                bytes_hashed += some as u64;
            }
        }
        Ok(hasher.finalize())
    }

    /// The entries of a directory, without `.` and `..`, sorted by name.
    ///
    /// # Errors
    /// The file system is corrupt, or the inode is not a directory.
    pub fn entries(&self, folder: &Inode) -> Result<BTreeMap<Vec<u8>, u32>, Ext4ReadError> {
        if folder.kind != InodeKind::Folder {
            return Err(Ext4ReadError::Damaged("a directory is invalid"));
        }
        let content = self.read(folder, FOLDER_MAX)?;
        let mut entries = BTreeMap::new();
        for block in content.chunks(usize::try_from(self.block).unwrap_or(usize::MAX)) {
            let mut at = 0;
            while at + 8 <= block.len() {
                let step = match usize::from(u16_at(block, at + 4)) {
                    // 64 KiB does not fit into its field.
                    0 | 0xffff => block.len() - at,
                    step => step,
                };
                let (number, length) = (u32_at(block, at), usize::from(block[at + 6]));
                if step < 8 || at + step > block.len() {
                    return Err(Ext4ReadError::Damaged("a directory's entries overlap"));
                }
                if number != 0 && length > 0 {
                    let name = block.get(at + 8..at + 8 + length);
                    let name = name.ok_or(Ext4ReadError::Damaged(
                        "a name extends past its directory entry",
                    ))?;
                    if !matches!(name, b"." | b"..") {
                        entries.insert(name.to_vec(), number);
                    }
                }
                at += step;
            }
        }
        Ok(entries)
    }

    /// The target of a symbolic link.
    ///
    /// # Errors
    /// The file system is corrupt.
    pub fn target(&self, link: &Inode) -> Result<String, Ext4ReadError> {
        let bytes = match usize::try_from(link.size) {
            // A short target is stored in the inode's block map field.
            Ok(size) if size < link.block.len() && link.flags & EXTENTS_FLAG == 0 => {
                link.block[..size].to_vec()
            }
            _ => self.read(link, TARGET_MAX)?,
        };
        Ok(display_name(&bytes))
    }

    /// The inode at a path, following links inside this file system. `None` if the path does not
    /// exist.
    ///
    /// # Errors
    /// The file system is corrupt.
    pub fn find(&self, path: &str) -> Result<Option<Inode>, Ext4ReadError> {
        self.find_as(path, true)
    }

    /// Like [`Ext4Reader::find`], but does not follow a link in the last component.
    ///
    /// # Errors
    /// The file system is corrupt.
    pub fn find_link(&self, path: &str) -> Result<Option<Inode>, Ext4ReadError> {
        self.find_as(path, false)
    }

    fn find_as(&self, path: &str, follow: bool) -> Result<Option<Inode>, Ext4ReadError> {
        let mut rest: Vec<String> = path.split('/').rev().map(str::to_owned).collect();
        let mut above = Vec::new();
        let mut here = self.root()?;
        let mut links = 0;
        while let Some(part) = rest.pop() {
            match part.as_str() {
                "" | "." => continue,
                ".." => {
                    here = above.pop().map_or_else(|| self.root(), Ok)?;
                    continue;
                }
                _ => {}
            }
            if here.kind != InodeKind::Folder {
                return Ok(None);
            }
            let Some(number) = self.entries(&here)?.get(part.as_bytes()).copied() else {
                return Ok(None);
            };
            let next = self.inode(number)?;
            if next.kind == InodeKind::Link && (follow || !rest.is_empty()) {
                links += 1;
                if links > LINKS_MAX {
                    return Ok(None);
                }
                let target = self.target(&next)?;
                if target.starts_with('/') {
                    above.clear();
                    here = self.root()?;
                }
                rest.extend(target.split('/').rev().map(str::to_owned));
            } else {
                above.push(std::mem::replace(&mut here, next));
            }
        }
        Ok(Some(here))
    }

    /// Every path below the root, sorted within each folder.
    ///
    /// # Errors
    /// The file system is corrupt.
    pub fn walk(&self) -> Result<BTreeMap<String, Inode>, Ext4ReadError> {
        let mut files = BTreeMap::new();
        self.walk_into("", &self.root()?, 0, &mut files)?;
        Ok(files)
    }

    fn walk_into(
        &self,
        path: &str,
        folder: &Inode,
        depth: usize,
        files: &mut BTreeMap<String, Inode>,
    ) -> Result<(), Ext4ReadError> {
        if depth > DEPTH_MAX {
            return Err(Ext4ReadError::Damaged(
                "its directories are nested too deeply or form a cycle",
            ));
        }
        for (name, number) in self.entries(folder)? {
            let inode = self.inode(number)?;
            let path = match path {
                "" => display_name(&name),
                path => format!("{path}/{}", display_name(&name)),
            };
            if files.len() >= ENTRIES_MAX {
                return Err(Ext4ReadError::Damaged("it has too many entries"));
            }
            files.insert(path.clone(), inode.clone());
            if inode.kind == InodeKind::Folder {
                self.walk_into(&path, &inode, depth + 1, files)?;
            }
        }
        Ok(())
    }
}

impl FileChunks<'_> {
    /// Reads the next piece into `piece`, which is left empty at the end of the file.
    ///
    /// # Errors
    /// The file system is corrupt.
    pub fn next(&mut self, piece: &mut Vec<u8>) -> Result<(), Ext4ReadError> {
        let (start, end) = (self.at, self.size.min(self.at + PIECE_BYTES));
        piece.clear();
        piece.resize(usize::try_from(end - start).unwrap_or(0), 0);
        self.fill(start, piece)?;
        self.at = end;
        Ok(())
    }

    /// Fills `piece` from any offset of the file.
    ///
    /// # Errors
    /// The file system is corrupt.
    pub fn fill(&self, start: u64, piece: &mut [u8]) -> Result<(), Ext4ReadError> {
        let end = start + piece.len() as u64;
        piece.fill(0);
        let block = self.system.block;
        // Runs are sorted. Skip those before the piece.
        let first = self
            .runs
            .partition_point(|run| (run.logical + run.count) * block <= start);
        for run in &self.runs[first..] {
            let (from, to) = (run.logical * block, (run.logical + run.count) * block);
            if from >= end {
                break;
            }
            let (from_here, to_here) = (from.max(start), to.min(end));
            let place = |at: u64| usize::try_from(at - start).unwrap_or(0);
            let into = &mut piece[place(from_here)..place(to_here)];
            self.system
                .read_at(run.physical * block + (from_here - from), into)?;
        }
        Ok(())
    }
}

/// Parses extended attribute entries. Value offsets are relative to `values`.
fn parse_xattrs(
    entries: &[u8],
    values: &[u8],
    xattrs: &mut BTreeMap<String, Vec<u8>>,
) -> Result<(), Ext4ReadError> {
    let bad = Ext4ReadError::Damaged("an attribute is out of bounds");
    let mut at = 0;
    while at + 16 <= entries.len() && u32_at(entries, at) != 0 {
        let length = usize::from(entries[at]);
        let prefix = match entries[at + 1] {
            0 => "",
            1 => "user.",
            2 => "system.posix_acl_access",
            3 => "system.posix_acl_default",
            4 => "trusted.",
            6 => "security.",
            7 => "system.",
            _ => "unknown.",
        };
        let Some(name) = entries.get(at + 16..at + 16 + length) else {
            return Err(bad);
        };
        let start = usize::from(u16_at(entries, at + 2));
        let size = usize::try_from(u32_at(entries, at + 8)).unwrap_or(usize::MAX);
        // A value stored in its own inode is not read, so only the name is reported.
        let value = match u32_at(entries, at + 4) {
            0 => start
                .checked_add(size)
                .and_then(|end| values.get(start..end)),
            _ => Some(&[][..]),
        };
        let Some(value) = value else { return Err(bad) };
        let name = format!("{prefix}{}", display_name(name));
        let acl = PosixAcl::from_ext4(value).filter(|_| is_acl(&name));
        let value = acl.map_or_else(|| value.to_vec(), |acl| acl.to_attribute());
        xattrs.insert(name, value);
        at += (16 + length).next_multiple_of(4);
    }
    Ok(())
}

/// Converts a name for display, escaping it if it is not UTF-8.
fn display_name(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) => text.to_owned(),
        Err(_) => bytes.escape_ascii().to_string(),
    }
}
