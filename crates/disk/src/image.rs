//! Images: from a chain of layers to a disk that boots.
//!
//! ```text
//! layers --merged--> operations --ext4 (debugfs script)--> root partition --.
//! kernel + modules --initrd--> cpio --boot--> loader --esp--> EFI partition -+--gpt--> raw disk --check--> (vhd footer)
//! ```
//!
//! A disk is a pure function of its chain: the first layer creates it and every further layer
//! patches it, whether at once or over a week on different workers. Identifiers derive from the
//! first layer's key and timestamps are fixed, so nothing else affects the result. Everything is
//! written at byte offsets, without loop devices, device mapper, mounts or privileges.
//!
//! The disk file is only a cache. Its chunks in the artifact store are durable (`put_sparse_file`).
//!
//! The trade-off: a disk that was patched a hundred times has the same files as one built at once
//! from the merged tree, but a different block layout. Only after an [`exchange_layer`] does that
//! layout also depend on earlier chains.

mod boot;
pub mod check;
mod defaults;
pub mod disk;
mod esp;
mod exchange;
mod ext4;
mod imported;
mod initrd;
mod injection;
mod merged;
pub mod testing;
mod tool;
mod undo;
mod undo_log;
pub mod vhd;

use oast_artifacts::FIXED_TIME;

pub use boot::{BootLoader, BootTools};
pub use check::{CheckError, CheckedDisk, check_disk};
pub use defaults::default_files;
pub use disk::{
    DiskError, DiskInfo, DiskOptions, DiskPurpose, IMAGE_INITRD_BYTES, ParentDisk, PatchedDisk,
    build_disk, patch_disk, touches_boot,
};
pub use exchange::{ExchangeOutcome, ExchangedLayer, exchange_layer, is_exchangeable};
pub use ext4::Ext4Error;
pub use imported::{check_imported, grow_disk, patch_imported, repair_file_system};
pub use initrd::{has_generated_initrd, initramfs_script};
pub use injection::{InjectedFile, inject_files};
pub use merged::MergedTree;
pub use tool::{FileSystemMaker, ToolError};
pub use undo::{DiskChanges, LayerUndo, WrittenRanges, is_too_large_to_undo};
pub use vhd::{VhdError, make_fixed_vhd};

#[cfg(test)]
pub(crate) mod tests;
