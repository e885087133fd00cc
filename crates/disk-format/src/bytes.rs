//! Random access to the bytes of a local file or a remote disk.

use std::fmt::Debug;
use std::fs::File;
use std::io;
use std::sync::Arc;

use oast_platform::files::FileExt as _;

/// The byte source for a disk's partition tables and file systems.
pub trait DiskBytes: Debug + Send + Sync {
    /// Fills `into` with the bytes at offset `at`.
    ///
    /// # Errors
    /// The source cannot be read, or ends too early.
    fn fill(&self, into: &mut [u8], at: u64) -> io::Result<()>;
}

impl DiskBytes for File {
    fn fill(&self, into: &mut [u8], at: u64) -> io::Result<()> {
        self.read_exact_at(into, at)
    }
}

impl<B: DiskBytes + ?Sized> DiskBytes for Arc<B> {
    fn fill(&self, into: &mut [u8], at: u64) -> io::Result<()> {
        (**self).fill(into, at)
    }
}
