//! The formats of a disk and of what it holds. The crate runs no programs and needs no store, so the
//! client can use it on every system.
//!
//! Start reading at [`inspect`]. `oast_disk` builds disks, and tests the readers on them.

pub mod acl;
pub mod boot;
pub mod busybox;
pub mod bytes;
pub mod command_line;
pub mod gpt;
pub mod inspect;
pub mod packages;
pub mod qcow2;
pub mod uki;
