//! Keeps the host's access control lists (ACLs) out of images.

use std::io;
use std::path::Path;

use oast_disk_format::acl::{ACCESS, DEFAULT};
use rustix::fs::lremovexattr;
use rustix::io::Errno;

/// Removes the ACLs that a new directory has inherited from the host, so that the image's files do
/// not inherit them in turn.
pub fn remove_inherited(folder: &Path) -> io::Result<()> {
    for name in [DEFAULT, ACCESS] {
        match lremovexattr(folder, name) {
            Ok(()) | Err(Errno::NODATA | Errno::NOTSUP) => {}
            Err(errno) => return Err(errno.into()),
        }
    }
    Ok(())
}
