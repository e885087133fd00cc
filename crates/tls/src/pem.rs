//! Files of certificates and keys.
//!
//! A key and its chain share one file, so that one rename replaces both: a concurrent reader sees
//! the old pair or the new one, never a key with another's certificate.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use oast_daemon::random;
use oast_platform::files::{
    create_private_directory, has_public_mode, sync_directory, write_options,
};
use rustls::pki_types::pem::{PemObject, SectionKind};
use zeroize::{Zeroize, Zeroizing};

use super::certificate::Certificate;
use super::key::{PrivateKey, SecretText};

/// Maximum file size. Even a bundle of many roots is far smaller.
const FILE_MAX: u64 = 1 << 20;
/// Characters in a line.
const LINE: usize = 64;
/// Permissions of a file with a key.
const SECRET_MODE: u32 = 0o600;
/// Permissions of a file without a key.
const PUBLIC_MODE: u32 = 0o644;

/// A certificate or key file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// The file cannot be read.
    #[error("cannot read {}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        #[source]
        err: io::Error,
    },
    /// The file cannot be written.
    #[error("cannot write {}", path.display())]
    Write {
        /// The file.
        path: PathBuf,
        #[source]
        err: io::Error,
    },
    /// The file already exists.
    #[error("{} already exists and will not be overwritten: remove it, or use another directory", path.display())]
    Exists {
        /// The file.
        path: PathBuf,
    },
    /// The file holds a key and is readable by other users.
    #[error("{} contains a private key and is readable by other users: run chmod 600 \
        {}", path.display(), path.display())]
    Open {
        /// The file.
        path: PathBuf,
    },
    /// The file's contents are invalid.
    #[error("{} {what}", path.display())]
    Contents {
        /// The file.
        path: PathBuf,
        /// The problem with the contents.
        what: &'static str,
    },
}

/// The contents of one PEM file.
#[derive(Clone, Debug, Default)]
pub struct PemBundle {
    /// The certificates in file order: the leaf first, then its issuers.
    pub chain: Vec<Certificate>,
    /// The key of the first certificate, if the file has one.
    pub key: Option<PrivateKey>,
}

impl PemBundle {
    /// Reads a file; one with a key must not be world-readable.
    ///
    /// # Errors
    /// [`FileError`].
    pub fn read(path: &Path) -> Result<PemBundle, FileError> {
        let failed = |err| FileError::Read {
            path: path.to_owned(),
            err,
        };
        let file = File::open(path).map_err(failed)?;
        let is_public = has_public_mode(&file.metadata().map_err(failed)?);
        let mut text = Zeroizing::new(Vec::new());
        file.take(FILE_MAX).read_to_end(&mut text).map_err(failed)?;
        let bundle = PemBundle::parse(&text).map_err(|what| FileError::Contents {
            path: path.to_owned(),
            what,
        })?;
        if bundle.key.is_some() && is_public {
            return Err(FileError::Open {
                path: path.to_owned(),
            });
        }
        Ok(bundle)
    }

    /// Reads PEM text.
    ///
    /// # Errors
    /// The problem, worded as the end of a sentence about the file.
    pub fn parse(text: &[u8]) -> Result<PemBundle, &'static str> {
        let mut bundle = PemBundle::default();
        for section in <(SectionKind, Vec<u8>)>::pem_slice_iter(text) {
            let (kind, mut der) =
                section.map_err(|_| "is damaged: a PEM section cannot be read")?;
            match kind {
                SectionKind::Certificate => {
                    let certificate = Certificate::read(&der.into())
                        .map_err(|_| "contains a certificate that cannot be read")?;
                    bundle.chain.push(certificate);
                }
                SectionKind::PrivateKey if bundle.key.is_none() => {
                    bundle.key = Some(PrivateKey::from_pkcs8(der));
                }
                SectionKind::PrivateKey => {
                    der.zeroize();
                    return Err("contains two private keys");
                }
                SectionKind::EcPrivateKey | SectionKind::RsaPrivateKey => {
                    der.zeroize();
                    return Err(
                        "contains a private key in an old format: convert it with `openssl pkcs8 \
                         -topk8 -nodes`",
                    );
                }
                _ => {}
            }
        }
        if bundle.chain.is_empty() && bundle.key.is_none() {
            return Err("contains no certificate");
        }
        Ok(bundle)
    }

    /// As PEM text; the key first, if there is one.
    fn text(&self) -> SecretText {
        let mut text = SecretText::default();
        // Allocate once, so that no copy of a key remains in a freed buffer.
        let key = self
            .key
            .as_ref()
            .map_or(0, |key| encoded_size(key.pkcs8().expose()));
        let chain: usize = self.chain.iter().map(|one| encoded_size(one.der())).sum();
        text.reserve(key + chain);
        if let Some(key) = &self.key {
            push_pem_block(&mut text, "PRIVATE KEY", key.pkcs8().expose());
        }
        for certificate in &self.chain {
            push_pem_block(&mut text, "CERTIFICATE", certificate.der());
        }
        text
    }

    /// Writes a new file.
    ///
    /// # Errors
    /// [`FileError::Exists`], or [`FileError::Write`].
    pub fn create(&self, path: &Path) -> Result<(), FileError> {
        self.write(path, |draft| {
            // Unlike a rename, a link never replaces.
            let linked = fs::hard_link(draft, path);
            let removed = fs::remove_file(draft);
            linked.and(removed)
        })
    }

    /// Writes a file atomically, replacing any existing one.
    ///
    /// # Errors
    /// [`FileError::Write`].
    pub fn replace(&self, path: &Path) -> Result<(), FileError> {
        self.write(path, |draft| fs::rename(draft, path))
    }

    fn write(
        &self,
        path: &Path,
        place: impl FnOnce(&Path) -> io::Result<()>,
    ) -> Result<(), FileError> {
        let failed = |err: io::Error| match err.kind() {
            io::ErrorKind::AlreadyExists => FileError::Exists {
                path: path.to_owned(),
            },
            _ => FileError::Write {
                path: path.to_owned(),
                err,
            },
        };
        let folder = match path.parent() {
            Some(folder) if !folder.as_os_str().is_empty() => folder,
            _ => Path::new("."),
        };
        let draft = folder.join(format!(".draft-{:016x}", random::number()));
        let mode = match self.key {
            Some(_) => SECRET_MODE,
            None => PUBLIC_MODE,
        };
        let write_result = (|| {
            let mut file = write_options(mode).create_new(true).open(&draft)?;
            file.write_all(self.text().as_bytes())?;
            file.sync_all()?;
            place(&draft)?;
            sync_directory(folder)
        })();
        if write_result.is_err() {
            // The temporary file may not exist, and a failure to remove it cannot be handled.
            let _ = fs::remove_file(&draft);
        }
        write_result.map_err(failed)
    }
}

/// Creates a key directory that only its owner can access. An existing directory is left unchanged.
///
/// # Errors
/// [`FileError::Write`].
pub fn create_key_directory(path: &Path) -> Result<(), FileError> {
    create_private_directory(path).map_err(|err| FileError::Write {
        path: path.to_owned(),
        err,
    })
}

/// Certificates as PEM text, for messages and the command line's file of contexts.
#[must_use]
pub fn encode_certificates(chain: &[Certificate]) -> String {
    let bundle = PemBundle {
        chain: chain.to_vec(),
        key: None,
    };
    bundle.text().as_str().to_owned()
}

/// An upper bound on the size of `der` as a PEM section.
fn encoded_size(der: &[u8]) -> usize {
    der.len() * 4 / 3 + der.len() / LINE * 2 + 128
}

fn push_pem_block(out: &mut SecretText, kind: &str, der: &[u8]) {
    let body = Zeroizing::new(STANDARD.encode(der));
    out.push_str("-----BEGIN ");
    out.push_str(kind);
    out.push_str("-----\n");
    for line in body.as_bytes().chunks(LINE) {
        out.push_str(std::str::from_utf8(line).expect("base64 is ASCII"));
        out.push('\n');
    }
    out.push_str("-----END ");
    out.push_str(kind);
    out.push_str("-----\n");
}
