//! The root file system: mke2fs creates an empty ext4 and debugfs scripts write changes into it,
//! both at a byte offset of the disk file.
//!
//! The same script language writes the first layer and patches in every later one. debugfs sets any
//! owner, mode, attribute and device without privileges, and takes file contents from the unpacked
//! layer.
//!
//! Limits that come from the script's form: no line breaks in names (refused when a layer is
//! packed) and lines below [`MAX_LINE_BYTES`].

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Seek, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;

use camino::Utf8Path;

use super::FIXED_TIME;
use super::merged::TreeChange;
use super::tool::{self, ToolError};
use super::undo::{LayerUndo, is_too_large_to_undo};
use super::undo_log::read_undo_log;
use crate::layer::{BLOCK_BYTES, LayerEntry, LayerIndex, LayerNode};

/// debugfs reads lines into a buffer of 8192 bytes.
const MAX_LINE_BYTES: usize = 8000;
/// Listed explicitly, so that they do not depend on the version of mke2fs.
const FEATURES: &str = "none,has_journal,ext_attr,resize_inode,dir_index,filetype,extent,64bit,flex_bg,sparse_super,\
large_file,huge_file,dir_nlink,extra_isize,metadata_csum";
const JOURNAL_MIB: &str = "size=16";
/// Always empty on a new disk, so that every instance gets its own at first boot.
const MACHINE_ID: &str = "etc/machine-id";

/// The file system's location in the disk file.
#[derive(Debug, Clone, Copy)]
pub struct PartitionLocation<'a> {
    pub disk: &'a Utf8Path,
    pub offset: u64,
    pub len: u64,
}

/// Why the file system could not be created or changed.
#[derive(Debug, thiserror::Error)]
pub enum Ext4Error {
    #[error(transparent)]
    Tool(#[from] ToolError),
    #[error(
        "the root file system ({mib} MiB) is full; increase the image's disk size with \
         `bake.disk.size`"
    )]
    Full { mib: u64 },
    #[error("{path:?} cannot be written to a disk: the command would be too long for debugfs")]
    TooLong { path: String },
    #[error("debugfs could not apply a change: {said}")]
    Script { said: String },
    #[error("cannot write the debugfs script")]
    Write(#[source] std::io::Error),
}

impl PartitionLocation<'_> {
    pub(super) fn device(&self) -> String {
        format!("{}?offset={}", self.disk, self.offset)
    }
}

/// Creates an empty file system. Equal arguments give equal bytes.
pub fn format(place: PartitionLocation<'_>, uuid: &str, label: &str) -> Result<(), Ext4Error> {
    let extended = format!(
        "offset={},lazy_itable_init=1,lazy_journal_init=1,nodiscard,root_owner=0:0,hash_seed={uuid}",
        place.offset
    );
    let blocks = (place.len / BLOCK_BYTES).to_string();
    let args = [
        "-q",
        "-F",
        "-b",
        "4096",
        "-I",
        "256",
        "-i",
        "16384",
        "-m",
        "1",
        "-O",
        FEATURES,
        "-J",
        JOURNAL_MIB,
        "-U",
        uuid,
        "-L",
        label,
        "-E",
        &extended,
        place.disk.as_str(),
        &blocks,
    ];
    let output = tool::run("mke2fs", &args, None)?;
    if output.code != 0 {
        return Err(ToolError::Failed {
            tool: "mke2fs",
            said: output.combined_output(),
        }
        .into());
    }
    Ok(())
}

/// Applies `changes`, which come from `index`. File contents are read from the unpacked layer at
/// `root`.
pub fn apply_changes(
    place: PartitionLocation<'_>,
    changes: &[TreeChange<'_>],
    index: &LayerIndex,
    root: &Utf8Path,
) -> Result<(), Ext4Error> {
    run_script(place, changes, index, root, None).map(drop)
}

/// Like [`apply_changes`], but also returns what it has overwritten, if that can be recorded.
pub fn change_recorded(
    place: PartitionLocation<'_>,
    changes: &[TreeChange<'_>],
    index: &LayerIndex,
    root: &Utf8Path,
) -> Result<Option<LayerUndo>, Ext4Error> {
    let undo = match is_too_large_to_undo(index) {
        true => None,
        false => record_superblock(place),
    };
    run_script(place, changes, index, root, undo)
}

/// Begins a record with the superblock. When debugfs saves that, it adds the partition's offset
/// twice, so it saves another block, which must be inside the disk.
fn record_superblock(place: PartitionLocation<'_>) -> Option<LayerUndo> {
    let disk = File::open(place.disk).ok()?;
    if place.offset * 2 + BLOCK_BYTES > disk.metadata().ok()?.len() {
        return None;
    }
    let mut block = [0; BLOCK_BYTES as usize];
    disk.read_exact_at(&mut block, place.offset).ok()?;
    let mut undo = LayerUndo::default();
    undo.record(place.offset, &block);
    Some(undo)
}

fn run_script(
    place: PartitionLocation<'_>,
    changes: &[TreeChange<'_>],
    index: &LayerIndex,
    root: &Utf8Path,
    undo: Option<LayerUndo>,
) -> Result<Option<LayerUndo>, Ext4Error> {
    if changes.is_empty() {
        return Ok(Some(LayerUndo::default()));
    }
    let folder = tempfile::tempdir().map_err(Ext4Error::Write)?;
    let scratch = Utf8Path::from_path(folder.path()).ok_or_else(|| {
        Ext4Error::Write(std::io::Error::other(
            "the temporary directory's name is not UTF-8",
        ))
    })?;
    let script = DebugfsScript::new(scratch, root).build(changes, index)?;
    let undo_log = scratch.join("undo");
    let mut options = vec!["-w"];
    if undo.is_some() {
        options.extend(["-z", undo_log.as_str()]);
    }
    run_debugfs(place, &options, &script)?;
    let leaks = |change: &TreeChange<'_>| matches!(change, TreeChange::FreeAttributes(_));
    if changes.iter().any(leaks) && free_leaked_blocks(place)? {
        return Ok(None);
    }
    Ok(undo.and_then(|undo| read_undo_log(&File::open(&undo_log).ok()?, undo)))
}

/// Runs a script and returns its output.
fn run_debugfs(
    place: PartitionLocation<'_>,
    options: &[&str],
    script: &[u8],
) -> Result<String, Ext4Error> {
    let mut file = tempfile::tempfile().map_err(Ext4Error::Write)?;
    file.write_all(script)
        .and_then(|()| file.rewind())
        .map_err(Ext4Error::Write)?;
    let device = place.device();
    let args = [options, &["-f", "-", &device]].concat();
    let output = tool::run("debugfs", &args, Some(file))?;
    // debugfs always exits with 0. Every line on stderr except the banner is a failure.
    let mut problems = output
        .err
        .lines()
        .filter(|line| !line.starts_with("debugfs 1.") && !line.is_empty());
    if let Some(first) = problems.next() {
        if output.err.contains("Could not allocate") {
            return Err(Ext4Error::Full {
                mib: place.len >> 20,
            });
        }
        return Err(Ext4Error::Script {
            said: first.to_owned(),
        });
    }
    if output.code != 0 {
        return Err(ToolError::Failed {
            tool: "debugfs",
            said: output.combined_output(),
        }
        .into());
    }
    Ok(output.out)
}

/// The blocks of the files and directories among these entries.
pub fn blocks_of(
    place: PartitionLocation<'_>,
    entries: &[&LayerEntry],
) -> Result<Vec<u64>, Ext4Error> {
    let mut script = DebugfsScript::new(Utf8Path::new(""), Utf8Path::new(""));
    for LayerEntry { path, node, .. } in entries {
        if matches!(node, LayerNode::File { .. } | LayerNode::Folder { .. }) {
            script.line(
                path,
                &format!("blocks {}", quote_for_debugfs(&absolute_path(path))),
            )?;
        }
    }
    let output = run_debugfs(place, &[], &script.text)?;
    // It repeats each command.
    let lists = output.lines().filter(|line| !line.starts_with("debugfs:"));
    let parse = |word: &str| {
        word.parse().map_err(|_| Ext4Error::Script {
            said: word.to_owned(),
        })
    };
    lists.flat_map(str::split_whitespace).map(parse).collect()
}

/// Frees the attribute blocks of removed files. Returns whether that changed the file system.
fn free_leaked_blocks(place: PartitionLocation<'_>) -> Result<bool, ToolError> {
    if check_file_system(place)?.is_none() {
        return Ok(false);
    }
    let args = ["-f", "-y", "-E", "fixes_only,nodiscard", &place.device()];
    let output = tool::run("e2fsck", &args, None)?;
    // 1 means that errors were corrected.
    if !matches!(output.code, 0 | 1) {
        return Err(ToolError::Failed {
            tool: "e2fsck",
            said: output.combined_output(),
        });
    }
    Ok(true)
}

/// Checks the file system without changing it. Returns `Ok(None)` if it is clean, and otherwise
/// e2fsck's output.
pub fn check_file_system(place: PartitionLocation<'_>) -> Result<Option<String>, ToolError> {
    let output = tool::run("e2fsck", &["-f", "-n", &place.device()], None)?;
    Ok((output.code != 0).then(|| output.combined_output()))
}

struct DebugfsScript<'a> {
    scratch: &'a Utf8Path,
    root: &'a Utf8Path,
    text: Vec<u8>,
    /// debugfs's current directory.
    at: Option<String>,
    values: usize,
}

impl<'a> DebugfsScript<'a> {
    fn new(scratch: &'a Utf8Path, root: &'a Utf8Path) -> Self {
        Self {
            scratch,
            root,
            text: Vec::new(),
            at: None,
            values: 0,
        }
    }

    fn build(
        mut self,
        changes: &[TreeChange<'_>],
        index: &LayerIndex,
    ) -> Result<Vec<u8>, Ext4Error> {
        // The lifetime write counter is not reproducible. At 0 it is no longer updated.
        self.line("", "ssv kbytes_written 0")?;
        std::fs::write(self.scratch.join("empty"), b"").map_err(Ext4Error::Write)?;
        let mut names: BTreeMap<&str, u32> = BTreeMap::new();
        for entry in index.entries() {
            if let LayerNode::HardLink { target } = &entry.node {
                *names.entry(target).or_insert(1) += 1;
            }
        }
        for change in changes {
            match change {
                TreeChange::Remove(path) => {
                    self.at_parent(path, |name| format!("rm {}", quote_for_debugfs(name)))?
                }
                TreeChange::RemoveFolder(path) => {
                    self.at_parent(path, |name| format!("rmdir {}", quote_for_debugfs(name)))?
                }
                TreeChange::Create(entry) => {
                    self.create(entry, &names)?;
                    let runs = index.allocated().get(&entry.path);
                    for run in runs.into_iter().flatten() {
                        self.allocate(&entry.path, run)?;
                    }
                }
                TreeChange::ClearBlock(block) => self.line("", &format!("zap_block {block}"))?,
                TreeChange::Redate(entry) => {
                    self.set(&entry.path, "mtime", &format!("@{}", entry.mtime))?
                }
                TreeChange::Update { .. } | TreeChange::FreeAttributes(_) => {}
            }
        }
        // A link's name can sort before its target.
        for change in changes {
            if let TreeChange::Create(entry) = change
                && let LayerNode::HardLink { target } = &entry.node
            {
                self.link(&entry.path, target)?;
            }
        }
        // Update directories last, because creating entries changes their times.
        for change in changes {
            match change {
                TreeChange::Create(entry) if matches!(entry.node, LayerNode::Folder { .. }) => {
                    self.metadata(entry, true)?
                }
                TreeChange::Update { entry, old_xattrs } => {
                    for name in old_xattrs {
                        let line = format!(
                            "ea_rm {} {}",
                            quote_for_debugfs(&absolute_path(&entry.path)),
                            quote_for_debugfs(name)
                        );
                        self.line(&entry.path, &line)?;
                    }
                    self.metadata(entry, true)?;
                }
                _ => {}
            }
        }
        Ok(self.text)
    }

    fn create(&mut self, entry: &LayerEntry, names: &BTreeMap<&str, u32>) -> Result<(), Ext4Error> {
        let path = entry.path.as_str();
        match &entry.node {
            LayerNode::Folder { .. } => {
                return self.at_parent(path, |name| format!("mkdir {}", quote_for_debugfs(name)));
            }
            LayerNode::File { .. } => {
                let source = if path == MACHINE_ID {
                    self.scratch.join("empty")
                } else {
                    self.root.join(path)
                };
                self.at_parent(path, |name| {
                    format!(
                        "write {} {}",
                        quote_for_debugfs(source.as_str()),
                        quote_for_debugfs(name)
                    )
                })?;
            }
            LayerNode::Symlink { target } => {
                self.at_parent(path, |name| {
                    format!(
                        "symlink {} {}",
                        quote_for_debugfs(name),
                        quote_for_debugfs(target)
                    )
                })?;
            }
            LayerNode::CharDevice { major, minor } => {
                self.at_parent(path, |name| {
                    format!("mknod {} c {major} {minor}", quote_for_debugfs(name))
                })?;
            }
            LayerNode::BlockDevice { major, minor } => {
                self.at_parent(path, |name| {
                    format!("mknod {} b {major} {minor}", quote_for_debugfs(name))
                })?;
            }
            LayerNode::Fifo => {
                self.at_parent(path, |name| format!("mknod {} p", quote_for_debugfs(name)))?
            }
            LayerNode::HardLink { .. } | LayerNode::Whiteout => return Ok(()),
        }
        self.metadata(entry, false)?;
        if let Some(count) = names.get(path) {
            self.set(path, "links_count", &count.to_string())?;
        }
        Ok(())
    }

    fn link(&mut self, path: &str, target: &str) -> Result<(), Ext4Error> {
        // `ln` does not enlarge a full directory, so another entry makes room first.
        self.at_parent(path, |name| format!("mknod {} p", quote_for_debugfs(name)))?;
        self.at_parent(path, |name| {
            format!("rm {}", quote_for_debugfs(&format!("./{name}")))
        })?;
        let target = quote_for_debugfs(&absolute_path(target));
        self.at_parent(path, |name| {
            format!("ln {target} {}", quote_for_debugfs(&format!("./{name}")))
        })
    }

    /// Allocates blocks of zeros, which `write` has left out.
    fn allocate(&mut self, path: &str, run: &Range<u64>) -> Result<(), Ext4Error> {
        let (file, first, last) = (
            quote_for_debugfs(&absolute_path(path)),
            run.start,
            run.end - 1,
        );
        // Next to written blocks, `fallocate` extends them without clearing the new ones, which would
        // expose deleted files. So it keeps a distance, and `bmap` clears the two blocks between.
        if last - first > 1 {
            self.line(
                path,
                &format!("fallocate {file} {} {}", first + 1, last - 1),
            )?;
        }
        self.line(path, &format!("bmap -a {file} {first}"))?;
        self.line(path, &format!("bmap -a {file} {last}"))
    }

    /// Sets the metadata that differs from debugfs's defaults for a new inode (owner 0, the fixed
    /// time), or all metadata if `all` is set.
    fn metadata(&mut self, entry: &LayerEntry, all: bool) -> Result<(), Ext4Error> {
        let path = entry.path.as_str();
        let kind = match &entry.node {
            LayerNode::Folder { .. } => 0o040_000,
            LayerNode::File { .. } => 0o100_000,
            LayerNode::CharDevice { .. } => 0o020_000,
            LayerNode::BlockDevice { .. } => 0o060_000,
            LayerNode::Fifo => 0o010_000,
            LayerNode::Symlink { .. } => 0o120_000,
            LayerNode::HardLink { .. } | LayerNode::Whiteout => return Ok(()),
        };
        if !matches!(entry.node, LayerNode::Symlink { .. }) {
            self.set(path, "mode", &format!("0{:o}", kind | entry.mode))?;
        }
        if all || entry.uid != 0 {
            self.set(path, "uid", &entry.uid.to_string())?;
        }
        if all || entry.gid != 0 {
            self.set(path, "gid", &entry.gid.to_string())?;
        }
        if all || entry.mtime != FIXED_TIME {
            self.set(path, "mtime", &format!("@{}", entry.mtime))?;
        }
        for xattr in &entry.xattrs {
            self.values += 1;
            let value = self.scratch.join(format!("value-{}", self.values));
            std::fs::write(&value, &xattr.value).map_err(Ext4Error::Write)?;
            let line = format!(
                "ea_set -f {} {} {}",
                quote_for_debugfs(value.as_str()),
                quote_for_debugfs(&absolute_path(path)),
                quote_for_debugfs(&xattr.name)
            );
            self.line(path, &line)?;
        }
        Ok(())
    }

    fn set(&mut self, path: &str, field: &str, value: &str) -> Result<(), Ext4Error> {
        if path.is_empty() {
            return self.line(path, &format!("sif / {field} {value}"));
        }
        // A name like <12> would be parsed as an inode number.
        self.at_parent(path, |name| {
            format!(
                "sif {} {field} {value}",
                quote_for_debugfs(&format!("./{name}"))
            )
        })
    }

    /// Emits a command on the last component of `path`, after changing to its parent directory. New
    /// names must not contain a slash, and short names resolve fastest.
    fn at_parent(&mut self, path: &str, command: impl Fn(&str) -> String) -> Result<(), Ext4Error> {
        let (parent, name) = path.rsplit_once('/').unwrap_or(("", path));
        if self.at.as_deref() != Some(parent) {
            self.line(
                path,
                &format!("cd {}", quote_for_debugfs(&absolute_path(parent))),
            )?;
            self.at = Some(parent.to_owned());
        }
        self.line(path, &command(name))
    }

    fn line(&mut self, path: &str, line: &str) -> Result<(), Ext4Error> {
        if line.len() > MAX_LINE_BYTES {
            return Err(Ext4Error::TooLong {
                path: path.to_owned(),
            });
        }
        self.text.extend_from_slice(line.as_bytes());
        self.text.push(b'\n');
        Ok(())
    }
}

fn absolute_path(path: &str) -> String {
    format!("/{path}")
}

/// debugfs splits lines at blanks; inside quotes only a doubled quote is special.
fn quote_for_debugfs(text: &str) -> String {
    format!("\"{}\"", text.replace('"', "\"\""))
}
