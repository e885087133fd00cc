//! Writes a signed SHA-256 next to an exported file.
//!
//! The farm signs only bytes that it has hashed itself, which are the formats that it sends. Formats
//! that the CLI converts need the user's own key.

use std::fs::{self, File};
use std::io::Read as _;
use std::path::{Path, PathBuf};

use anyhow::Context;
use oast_attest::checksum::{ChecksumFile, ChecksumHasher, ChecksumName};
use oast_attest::key::SigningKey;
use oast_daemon::secret::Secret;
use oast_proto::v1;

use super::export::ExportFormat;
use crate::client::FarmClient;
use crate::fail::CliError;
use crate::output::print_note;

/// Bytes that are hashed at once.
const BLOCK: usize = 1 << 20;

/// The checksum options of `oast image export`.
#[derive(Debug, clap::Args)]
pub struct ChecksumArgs {
    /// Also write FILE.sha256, and the farm's signature of it as FILE.sha256.sig (raw and vhd)
    #[arg(long)]
    checksum: bool,
    /// Like --checksum, for any format, but sign with this Ed25519 private key (PEM)
    #[arg(long, value_name = "FILE")]
    checksum_key: Option<PathBuf>,
}

/// A checksum that is written once the export has succeeded.
#[derive(Debug)]
pub struct PlannedChecksum {
    file: PathBuf,
    name: ChecksumName,
    signer: ChecksumSigner,
}

#[derive(Debug)]
enum ChecksumSigner {
    Farm {
        signed: ChecksumFile,
        key: String,
    },
    User {
        subject: String,
        key: Box<SigningKey>,
    },
}

impl ChecksumArgs {
    /// Does everything that can fail before the export. None if no checksum is wanted.
    pub async fn plan(
        &self,
        client: &FarmClient,
        version: &str,
        format: ExportFormat,
        file: &Path,
        force: bool,
    ) -> anyhow::Result<Option<PlannedChecksum>> {
        if !self.checksum && self.checksum_key.is_none() {
            return Ok(None);
        }
        let file_name = file.file_name().and_then(|name| name.to_str());
        let file_name = file_name.unwrap_or_default();
        let name = ChecksumName::new(file_name)
            .map_err(|why| CliError::usage(format!("{}: {why}", file.display())))?;
        let [text, signature] = side_files(file);
        for path in [file, &text, &signature] {
            if !force && path.symlink_metadata().is_ok() {
                let message = format!("{} already exists", path.display());
                return Err(CliError::failed(message)
                    .hint("add --force to overwrite it")
                    .into());
            }
        }
        let signer = match &self.checksum_key {
            Some(path) => ChecksumSigner::User {
                subject: format!("{version} as {}", format.word()),
                key: Box::new(read_key(path)?),
            },
            None if matches!(format, ExportFormat::Raw | ExportFormat::Vhd) => {
                let request = v1::SignChecksumRequest {
                    version: version.to_owned(),
                    format: format.word().to_owned(),
                    file_name: file_name.to_owned(),
                };
                ask_farm(client, request).await?
            }
            None => {
                let message = format!(
                    "the farm signs only the files that it serves, but {} is generated on this \
                     machine",
                    format.word()
                );
                let hint = "export as raw or vhd, or sign with your own key: --checksum-key FILE";
                return Err(CliError::usage(message).hint(hint).into());
            }
        };
        let file = file.to_owned();
        Ok(Some(PlannedChecksum { file, name, signer }))
    }
}

impl PlannedChecksum {
    /// Hashes the exported file, and writes the checksum and its signature.
    pub fn write(self) -> anyhow::Result<()> {
        let path_display = self.file.display();
        print_note(format!("Hashing {path_display} for its checksum."));
        let hasher =
            hash_file(&self.file).with_context(|| format!("cannot read {path_display}"))?;
        let (signed, key) = match self.signer {
            ChecksumSigner::User { subject, key } => {
                (hasher.sign(&self.name, &subject, &key), key.public().id())
            }
            ChecksumSigner::Farm { signed, key } => {
                if !signed.text.starts_with(&hasher.line(&self.name)) {
                    let message = format!(
                        "{path_display} does not match the SHA-256 checksum that the farm signed"
                    );
                    let hint = "do not use it; export it again with --force";
                    return Err(CliError::failed(message).hint(hint).into());
                }
                (signed, key)
            }
        };
        let [text, signature] = side_files(&self.file);
        for (path, bytes) in [
            (&text, signed.text.into_bytes()),
            (&signature, signed.signature),
        ] {
            fs::write(path, bytes).with_context(|| format!("cannot write {}", path.display()))?;
        }
        print_note(format!("Used key {key} to sign {}.", text.display()));
        Ok(())
    }
}

async fn ask_farm(
    client: &FarmClient,
    request: v1::SignChecksumRequest,
) -> anyhow::Result<ChecksumSigner> {
    print_note("Waiting for the farm to hash the disk.");
    let opened = client.open(|member| {
        let request = request.clone();
        async move { member.images().sign_checksum(request).await }
    });
    let (mut stream, _) = opened.await?;
    let answer = stream.message().await?;
    let answer = answer.context("the farm did not return a checksum")?;
    let signed = ChecksumFile {
        text: answer.text,
        signature: answer.signature.to_vec(),
    };
    let key = answer.key;
    Ok(ChecksumSigner::Farm { signed, key })
}

/// The paths of the checksum and its signature.
fn side_files(file: &Path) -> [PathBuf; 2] {
    [".sha256", ".sha256.sig"].map(|suffix| {
        let mut path = file.as_os_str().to_owned();
        path.push(suffix);
        PathBuf::from(path)
    })
}

fn read_key(path: &Path) -> anyhow::Result<SigningKey> {
    let text =
        fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
    SigningKey::read(Secret::new(text).expose()).map_err(|why| {
        CliError::usage(format!(
            "{} is not a valid private key: {why}",
            path.display()
        ))
        .into()
    })
}

fn hash_file(path: &Path) -> std::io::Result<ChecksumHasher> {
    let (mut file, mut block) = (File::open(path)?, vec![0; BLOCK]);
    let mut hasher = ChecksumHasher::default();
    loop {
        match file.read(&mut block)? {
            0 => return Ok(hasher),
            count => hasher.update(&block[..count]),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_farms_checksum_is_written_only_for_the_bytes_that_it_signed() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("web.raw");
        let key = SigningKey::read(&SigningKey::generate().unwrap()).unwrap();
        let name = ChecksumName::new("web.raw").unwrap();
        for (content, is_signed) in [("dusk", false), ("disk", true)] {
            fs::write(&file, content).unwrap();
            let mut hasher = ChecksumHasher::default();
            hasher.update(b"disk");
            let planned = PlannedChecksum {
                file: file.clone(),
                name: name.clone(),
                signer: ChecksumSigner::Farm {
                    signed: hasher.sign(&name, "web:1", &key),
                    key: key.public().id(),
                },
            };
            assert_eq!(planned.write().is_ok(), is_signed);
            assert_eq!(side_files(&file).map(|path| path.exists()), [is_signed; 2]);
        }
    }
}
