//! Imports a base built by other tools: a root file system or an OCI image in one file.
//!
//! ```text
//! rootfs   tar, plain or compressed (gzip, xz, zstd) --unpack--> root
//! oci      tar of an image layout, or of `docker save` --layout--> layers in order --unpack--> root
//! disk     raw, VHD or qcow2 --media--> raw disk, kept; the files of its root --disk--> root
//! ```
//!
//! The file is untrusted. The kernel resolves every path inside the root, names and sizes are
//! limited, unsupported entries are rejected by name, and OCI blobs are verified against their
//! digests. The caller removes an unfinished root.
//!
//! An OCI image's entry point, user and environment apply only to containers and are ignored.

mod archive;
mod disk;
mod layout;
mod media;
mod unpack;

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};

use camino::{Utf8Path, Utf8PathBuf};
use oast_model::pipeline::FileFormat;
use oast_sandbox::root_tree::RootTree;
use tokio_util::sync::CancellationToken;

pub use archive::{UnpackedArchive, unpack_if_archive};
pub use disk::DiskImportError;
pub use layout::LayoutError;
pub use unpack::{TarLimits, TarUnpackError};

use unpack::TarUnpacker;

use crate::layer::ImportedLayout;

/// Limits the dictionary of an xz stream.
const XZ_MEMORY_BYTES_MAX: u64 = 256 << 20;
/// Limits the window of a zstd stream: 128 MiB, what `zstd --long` writes.
const ZSTD_WINDOW_LOG_MAX: u32 = 27;
/// Bytes needed to detect a file's compression.
const MAGIC_BYTES: usize = 6;

/// A file cannot be imported as a base.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// The archive cannot be unpacked.
    #[error(transparent)]
    Unpack(#[from] TarUnpackError),
    /// The OCI image layout cannot be read.
    #[error(transparent)]
    Layout(#[from] LayoutError),
    /// The disk image cannot be imported.
    #[error(transparent)]
    Disk(#[from] DiskImportError),
    /// An I/O error on the host.
    #[error("{doing} {path}")]
    Io {
        /// The operation that failed.
        doing: &'static str,
        /// The affected path.
        path: Utf8PathBuf,
        #[source]
        err: io::Error,
    },
}

impl ImportError {
    /// Whether the user's file caused the error.
    pub fn is_user_error(&self) -> bool {
        match self {
            Self::Unpack(err) => err.is_user_error(),
            Self::Layout(err) => err.is_user_error(),
            Self::Disk(err) => err.is_user_error(),
            Self::Io { .. } => false,
        }
    }
}

/// The import of a file as a root.
#[derive(Clone, Debug)]
pub struct BaseImport<'a> {
    /// The file's format.
    pub format: FileFormat,
    /// The file's path.
    pub file: &'a Utf8Path,
    /// Debian's name of the image's architecture.
    pub architecture: &'a str,
    /// A directory for temporary files and for a raw disk. It must not exist.
    pub scratch: &'a Utf8Path,
    /// The host ID that the image's ID 0 maps to.
    pub host_base: u32,
    /// Size and entry limits.
    pub limits: TarLimits,
    /// Checked between entries.
    pub cancel: &'a CancellationToken,
}

/// The outputs of an import other than the root.
#[derive(Debug, Default)]
pub struct ImportedBase {
    /// One line for each skipped item.
    pub left_out: Vec<String>,
    /// The raw disk and the location of its root. The caller must keep or remove the file.
    pub disk: Option<(Utf8PathBuf, ImportedLayout)>,
}

impl BaseImport<'_> {
    /// Creates the root directory, which must not exist.
    ///
    /// # Errors
    /// See [`ImportError`].
    pub fn run(&self, root: &Utf8Path) -> Result<ImportedBase, ImportError> {
        let io = |doing: &'static str, path: &Utf8Path| {
            let path = path.to_owned();
            move |err| ImportError::Io { doing, path, err }
        };
        let tree = create_root(root, self.host_base)?;
        let mut unpacker = TarUnpacker::new(&tree, self.limits, self.cancel);
        let mut imported_disk = None;
        match self.format {
            FileFormat::Rootfs => {
                let file = File::open(self.file).map_err(io("open", self.file))?;
                let stream = decompressing_reader(file).map_err(io("read", self.file))?;
                unpacker.layer(stream, unpack::WhiteoutMode::Files)?;
            }
            FileFormat::Oci => {
                let unpack_result = layout::find_layers(self).and_then(|layers| {
                    for layer in layers {
                        layout::unpack_layer(&layer, &mut unpacker)?;
                    }
                    Ok(())
                });
                // The extracted blobs are large and no longer needed.
                let _ = std::fs::remove_dir_all(self.scratch);
                unpack_result?;
            }
            FileFormat::Disk => {
                std::fs::create_dir(self.scratch).map_err(io("make", self.scratch))?;
                let raw = self.scratch.join("disk.raw");
                let imported_layout =
                    disk::convert_to_raw_disk(self.file, &raw, self.limits, self.cancel)?;
                disk::unpack_root_files(&raw, &imported_layout, &mut unpacker)?;
                imported_disk = Some((raw, imported_layout));
            }
        }
        Ok(ImportedBase {
            left_out: unpacker.finish()?,
            disk: imported_disk,
        })
    }
}

/// A layer of a container image.
#[derive(Debug)]
pub struct ContainerLayer {
    /// A tar archive, plain or compressed.
    pub blob: File,
    /// The digest of the uncompressed archive, as `sha256:...`.
    pub content: String,
}

/// Unpacks layers, the lowest first, into a root that must not exist. Returns one line for each
/// skipped item.
///
/// # Errors
/// See [`ImportError`].
pub fn unpack_container(
    layers: Vec<ContainerLayer>,
    root: &Utf8Path,
    host_base: u32,
    cancel: &CancellationToken,
) -> Result<Vec<String>, ImportError> {
    let tree = create_root(root, host_base)?;
    let mut unpacker = TarUnpacker::new(&tree, TarLimits::default(), cancel);
    for layer in layers {
        let digits = layer.content.trim_start_matches("sha256:");
        layout::unpack_blob(layer.blob, digits, &mut unpacker)?;
    }
    Ok(unpacker.finish()?)
}

fn create_root(root: &Utf8Path, host_base: u32) -> Result<RootTree, ImportError> {
    let tree = std::fs::create_dir(root).and_then(|()| RootTree::open(root, host_base));
    tree.map_err(|err| ImportError::Io {
        doing: "make",
        path: root.to_owned(),
        err,
    })
}

/// Returns a reader that decompresses the file if it is compressed.
///
/// # Errors
/// The file cannot be read.
pub fn decompressing_reader(file: impl Read + 'static) -> io::Result<Box<dyn Read>> {
    let mut file = BufReader::with_capacity(128 << 10, file);
    let start = file.fill_buf()?;
    let start = &start[..start.len().min(MAGIC_BYTES)];
    Ok(match start {
        [0x1f, 0x8b, ..] => Box::new(flate2::bufread::MultiGzDecoder::new(file)),
        [0x28, 0xb5, 0x2f, 0xfd, ..] => {
            let mut decoder = zstd::stream::read::Decoder::with_buffer(file)?;
            decoder.window_log_max(ZSTD_WINDOW_LOG_MAX)?;
            Box::new(decoder)
        }
        [0xfd, b'7', b'z', b'X', b'Z', 0] => {
            let stream = liblzma::stream::Stream::new_stream_decoder(
                XZ_MEMORY_BYTES_MAX,
                liblzma::stream::CONCATENATED,
            )?;
            Box::new(liblzma::bufread::XzDecoder::new_stream(file, stream))
        }
        [b'B', b'Z', b'h', b'1'..=b'9', ..] => Box::new(bzip2::bufread::MultiBzDecoder::new(file)),
        _ => Box::new(file),
    })
}

#[cfg(test)]
mod tests;
