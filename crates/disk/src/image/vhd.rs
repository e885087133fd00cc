//! The fixed VHD format: the raw disk followed by a 512-byte footer.
//!
//! Azure accepts only this format, sized in whole MiB. The footer is appended in place, so no copy
//! is needed.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use camino::{Utf8Path, Utf8PathBuf};
use oast_artifacts::Digest;
use oast_types::vhd;

pub const FOOTER_BYTES: u64 = vhd::FOOTER_BYTES as u64;
const COOKIE: &[u8; 8] = b"conectix";

/// Why a disk could not be converted to a VHD.
#[derive(Debug, thiserror::Error)]
pub enum VhdError {
    #[error(
        "{path} is {len} bytes, but a VHD must be a multiple of 1 MiB (1048576 bytes); resize the \
         disk"
    )]
    NotAligned { path: Utf8PathBuf, len: u64 },
    #[error("cannot write {path}")]
    Io {
        path: Utf8PathBuf,
        #[source]
        err: io::Error,
    },
}

/// Appends the footer to a raw disk. The disk's ID is derived from `id`.
pub fn make_fixed_vhd(path: &Utf8Path, id: Digest) -> Result<(), VhdError> {
    let io = |err| VhdError::Io {
        path: path.to_owned(),
        err,
    };
    let file = File::options()
        .read(true)
        .write(true)
        .open(path)
        .map_err(io)?;
    let len = file.metadata().map_err(io)?.len();
    if len == 0 || !len.is_multiple_of(vhd::ALIGNMENT) {
        return Err(VhdError::NotAligned {
            path: path.to_owned(),
            len,
        });
    }
    file.write_all_at(&vhd::fixed_disk_footer(len, id), len)
        .map_err(io)
}

/// Checks that the last 512 bytes are a valid fixed-VHD footer for the preceding disk. `Err`
/// describes the problem.
pub(super) fn check_footer(file: &File, file_len: u64) -> Result<(), String> {
    let mut footer = [0; vhd::FOOTER_BYTES];
    let len = file_len - FOOTER_BYTES;
    file.read_exact_at(&mut footer, len)
        .map_err(|err| err.to_string())?;
    let sum = u32::from_be_bytes(footer[64..68].try_into().expect("four bytes"));
    if &footer[..8] != COOKIE || vhd::footer_checksum(&footer) != sum {
        return Err("the VHD footer is damaged".to_owned());
    }
    if u64::from_be_bytes(footer[48..56].try_into().expect("eight bytes")) != len
        || !len.is_multiple_of(vhd::ALIGNMENT)
    {
        return Err("the VHD footer records a different size".to_owned());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn the_footer_states_the_exact_size() {
        let folder = tempfile::tempdir().unwrap();
        let path = Utf8PathBuf::from_path_buf(folder.path().join("disk.vhd")).unwrap();
        let file = File::create_new(&path).unwrap();
        file.set_len(3 * MIB).unwrap();
        make_fixed_vhd(&path, Digest::of(b"id")).unwrap();
        let file = File::open(&path).unwrap();
        let len = file.metadata().unwrap().len();
        assert_eq!(len, 3 * MIB + FOOTER_BYTES);
        assert_eq!(check_footer(&file, len), Ok(()));
        assert!(matches!(
            make_fixed_vhd(&path, Digest::of(b"id")),
            Err(VhdError::NotAligned { .. })
        ));
    }
}
