//! Unpacks a file that may be a tar archive, as a Dockerfile's `ADD` does.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read;

use camino::Utf8Path;
use oast_artifacts::Digest;
use oast_sandbox::root_tree::RootTree;

use super::unpack::{TarUnpacker, WhiteoutMode};
use super::{ImportError, TarLimits, decompressing_reader};
use crate::layer::{LayerIndex, PackOptions, scan_directory};

/// The content of an unpacked archive.
#[derive(Debug)]
pub struct UnpackedArchive {
    /// Its paths.
    pub index: LayerIndex,
    /// The directories that have an entry of their own in the archive.
    pub listed_folders: BTreeSet<String>,
}

/// Unpacks `file` into the new directory `root` if it begins like a tar archive, compressed or not.
/// Its name does not matter. Blocks.
///
/// # Errors
/// It is an archive, but damaged or with an entry that no image may have.
pub fn unpack_if_archive(
    file: &Utf8Path,
    root: &Utf8Path,
    host_base: u32,
) -> Result<Option<UnpackedArchive>, ImportError> {
    let io = |doing: &'static str, path: &Utf8Path| {
        let path = path.to_owned();
        move |err| ImportError::Io { doing, path, err }
    };
    let open = || {
        let opened = File::open(file).and_then(decompressing_reader);
        opened.map_err(io("open", file))
    };
    if !starts_with_header(open()?) {
        return Ok(None);
    }
    std::fs::create_dir(root).map_err(io("make", root))?;
    let tree = RootTree::open(root, host_base).map_err(io("open", root))?;
    let stop = oast_daemon::task::current_stop_token();
    let mut unpacker = TarUnpacker::new(&tree, TarLimits::default(), &stop);
    unpacker.layer(open()?, WhiteoutMode::Files)?;
    let listed_folders = unpacker.listed_folders();
    unpacker.finish()?;
    let options = PackOptions {
        key: Digest::of(&[]),
        parent: None,
        host_base,
        since: None,
    };
    let index = scan_directory(root, &options)
        .map_err(|err| io("list", root)(std::io::Error::other(err)))?;
    Ok(Some(UnpackedArchive {
        index,
        listed_folders,
    }))
}

/// Whether a stream begins with a tar header whose checksum is right.
fn starts_with_header(mut stream: impl Read) -> bool {
    let mut header = tar::Header::new_old();
    if stream.read_exact(header.as_mut_bytes()).is_err() {
        return false;
    }
    let mut summed = header.clone();
    summed.set_cksum();
    matches!((header.cksum(), summed.cksum()), (Ok(stated), Ok(actual)) if stated == actual)
}
