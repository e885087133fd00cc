//! Inspects disk images without changing, mounting or booting them: contents, differences and cloud
//! compatibility.
//!
//! ```text
//! file (raw, VHD) --disk: footer, partition table, boot partition--> disk
//!     |--ext4-----> files
//!     |--archive--> the same files as tar
//!     |--lint-----> findings, compatibility
//!     '--diff-----> packages, files, sizes
//! ```
//!
//! Files are parsed in process, without external tools or privileges, and are untrusted. Every
//! count is bounded, and corruption produces an error with a location, never a panic or a huge
//! allocation.
//!
//! Only ext4 is supported. For other root file systems, the lint runs only the checks that do not
//! read files.

pub mod archive;
pub mod diff;
pub mod disk;
pub mod ext4;
mod initrd;
pub mod lint;
