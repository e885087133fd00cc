//! `oast image sbom`, `provenance` and `verify`: print and verify an image's attestations.

use std::fs::File;
use std::io::{IsTerminal, Read, Seek, Write};
use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::ValueEnum;
use oast_attest::dsse;
use oast_attest::key::VerifyingKey;
use oast_attest::provenance::{self, ProvenanceStatement};
use oast_attest::verify::{ImageEvidence, VerifiedClaims, verify};
use oast_daemon::exit::ProcessExit;
use oast_proto::v1;
use oast_proto::v1::export_chunk::Content;
use serde::Serialize;

use super::fetch_version_summary;
use crate::client::FarmClient;
use crate::context::ConnectArgs;
use crate::fail::CliError;
use crate::output::{OutputArgs, format_facts, prefixed_line, print_note};

/// Maximum size of a document read from a farm or a file.
const DOCUMENT_MAX: u64 = 64 << 20;
/// A VHD is the raw disk plus a footer of this many bytes.
const FOOTER: u64 = 512;
const MIB: u64 = 1 << 20;
/// Zeros that are hashed at once.
static ZEROS: [u8; 4 << 10] = [0; 4 << 10];

/// SBOM format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum SbomFormat {
    /// CycloneDX 1.6, JSON
    Cyclonedx,
    /// SPDX 2.3, JSON
    Spdx,
}

/// Arguments of `oast image verify`.
#[derive(Debug, clap::Args)]
pub struct VerifyArgs {
    /// web (the newest), web:3 or web@channel; omit it to verify files offline
    #[arg(
        value_name = "NAME[:V|@CHANNEL]",
        required_unless_present = "provenance"
    )]
    version: Option<String>,
    /// Public keys (PEM) of the expected signer [default: the key that the farm reports]
    #[arg(long, value_name = "FILE", required_unless_present = "version")]
    key: Option<PathBuf>,
    /// The signed statement, from `oast image provenance`
    #[arg(long, value_name = "FILE", conflicts_with = "version")]
    provenance: Option<PathBuf>,
    /// The disk, raw or VHD, from `oast image export`
    #[arg(long, value_name = "FILE", conflicts_with = "version")]
    disk: Option<PathBuf>,
    /// The CycloneDX SBOM
    #[arg(long, value_name = "FILE", conflicts_with = "version")]
    cyclonedx: Option<PathBuf>,
    /// The SPDX SBOM
    #[arg(long, value_name = "FILE", conflicts_with = "version")]
    spdx: Option<PathBuf>,
    /// Compare only the recorded hash, without reading the disk
    #[arg(long, requires = "version")]
    no_disk: bool,
    #[command(flatten)]
    connect: ConnectArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// Prints a document as it is stored, byte for byte.
pub async fn print_document(
    connect: &ConnectArgs,
    version: &str,
    document: &str,
) -> anyhow::Result<ProcessExit> {
    let client = connect.client()?;
    let version = fetch_version_summary(&client, version).await?.version;
    let bytes = document_of(&client, &version, document).await?;
    let mut out = std::io::stdout().lock();
    out.write_all(&bytes)?;
    if out.is_terminal() && !bytes.ends_with(b"\n") {
        out.write_all(b"\n")?;
    }
    Ok(ProcessExit::Ok)
}

/// What `-o json` prints.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct VerifyOutput {
    verified: bool,
    version: Option<String>,
    key: String,
    /// Whether the key came from the farm that is judged.
    key_of_the_farm: bool,
    proved: Vec<String>,
    statement: ProvenanceStatement,
}

/// Verifies an image, either in a farm or from files.
pub async fn verify_image(args: &VerifyArgs) -> anyhow::Result<ProcessExit> {
    let keys = args.key.as_deref().map(read_keys).transpose()?;
    let (version, key, own, proof) = match &args.version {
        Some(version) => {
            let client = args.connect.client()?;
            let image_version = fetch_version_summary(&client, version).await?;
            if let Some(why) = super::export::revocation_message(&image_version) {
                print_note(format!(
                    "{why}. Verification only proves where the image came from."
                ));
            }
            let (key, own) = match keys {
                Some(keys) => {
                    let envelope =
                        document_of(&client, &image_version.version, "provenance").await?;
                    (expected_signer(&envelope, &keys), false)
                }
                None => (farm_key(&client, &image_version.version).await?, true),
            };
            let proof = verify_from_farm(&client, &image_version, &key, args.no_disk).await?;
            (Some(image_version.version), key, own, proof)
        }
        None => {
            let keys = keys.context("clap wants a key")?;
            let file = args.provenance.as_deref();
            let envelope = read_document_file(file.context("clap wants a statement")?)?;
            let key = expected_signer(&envelope, &keys);
            (None, key, false, verify_from_files(args, &key)?)
        }
    };
    let verdict = VerifyOutput {
        verified: true,
        version,
        key: key.id(),
        key_of_the_farm: own,
        proved: proof.proved,
        statement: proof.statement,
    };
    let name = verdict.version.clone().unwrap_or_default();
    args.output
        .one(&name, &verdict, || render_verdict(&verdict))?;
    Ok(ProcessExit::Ok)
}

fn render_verdict(verdict: &VerifyOutput) -> String {
    let mut text = String::new();
    for line in &verdict.proved {
        text += &prefixed_line("verified: ", line);
    }
    if verdict.key_of_the_farm {
        text += "The key came from this farm, so this only proves that nothing was \
            modified.\nPass --key FILE to verify the signer.\n";
    }
    text.push('\n');
    let build = &verdict.statement.predicate.build_definition;
    let field_text =
        |from: &std::collections::BTreeMap<String, serde_json::Value>, key: &str| match from
            .get(key)
        {
            None | Some(serde_json::Value::Null) => String::new(),
            Some(serde_json::Value::String(text)) => text.clone(),
            Some(other) => other.to_string(),
        };
    let details = &verdict.statement.predicate.run_details;
    text += &format_facts(&[
        ("Signed by", details.builder.id.clone()),
        (
            "Repository",
            field_text(&build.external_parameters, "repository"),
        ),
        ("Commit", field_text(&build.external_parameters, "commit")),
        ("Base", field_text(&build.external_parameters, "base")),
        ("Worker", field_text(&build.internal_parameters, "worker")),
        ("Bake", details.metadata.invocation_id.clone()),
        ("Inputs", build.resolved_dependencies.len().to_string()),
    ]);
    text
}

/// Verifies a version's signature and SBOMs with the farm's key, and returns a one-line summary.
///
/// # Errors
/// Verification failed.
pub async fn signed_provenance(client: &FarmClient, version: &str) -> anyhow::Result<String> {
    let image_version = fetch_version_summary(client, version).await?;
    let key = farm_key(client, version).await?;
    let proof = verify_from_farm(client, &image_version, &key, true).await?;
    let statement = &proof.statement.predicate;
    Ok(format!(
        "{version} is signed by {}: {} packages in its SBOM, {} inputs pinned by digest (for \
         details, run `oast image verify {version}`)",
        statement.run_details.builder.id,
        image_version.package_count,
        statement.build_definition.resolved_dependencies.len(),
    ))
}

async fn farm_key(client: &FarmClient, version: &str) -> anyhow::Result<VerifyingKey> {
    let pem = document_of(client, version, "key").await?;
    let pem = String::from_utf8(pem).context("the farm's key is not valid UTF-8")?;
    VerifyingKey::read(&pem).context("cannot read the farm's key")
}

async fn verify_from_farm(
    client: &FarmClient,
    version: &v1::ImageVersion,
    key: &VerifyingKey,
    no_disk: bool,
) -> anyhow::Result<VerifiedClaims> {
    let name = &version.version;
    let envelope = document_of(client, name, "provenance").await?;
    let cyclonedx = document_of(client, name, "cyclonedx").await?;
    let spdx = document_of(client, name, "spdx").await?;
    let bills = [
        (provenance::CYCLONEDX, cyclonedx.as_slice()),
        (provenance::SPDX, spdx.as_slice()),
    ];
    // Verify the bytes that the farm serves, not the hash that it reports.
    let disk = match no_disk {
        true => version.digest.clone(),
        false => hash_of_export(client, name).await?,
    };
    let mut claims = verify_evidence(
        name,
        ImageEvidence {
            envelope: &envelope,
            key,
            disk: Some(&disk),
            bills: &bills,
        },
    )?;
    if no_disk && let Some(line) = claims.proved.iter_mut().find(|line| line.ends_with(&disk)) {
        *line = format!(
            "the farm's recorded digest matches the signed one; the disk was not read: blake3 \
             {disk}"
        );
    }
    Ok(claims)
}

fn verify_from_files(args: &VerifyArgs, key: &VerifyingKey) -> anyhow::Result<VerifiedClaims> {
    let file = args
        .provenance
        .as_deref()
        .context("clap wants a statement")?;
    let envelope = read_document_file(file)?;
    let disk = args.disk.as_deref().map(hash_of_file).transpose()?;
    let mut files = Vec::new();
    for (name, file) in [
        (provenance::CYCLONEDX, &args.cyclonedx),
        (provenance::SPDX, &args.spdx),
    ] {
        if let Some(file) = file {
            files.push((name, read_document_file(file)?));
        }
    }
    let bills: Vec<(&'static str, &[u8])> = files
        .iter()
        .map(|(name, bytes)| (*name, bytes.as_slice()))
        .collect();
    verify_evidence(
        &file.display().to_string(),
        ImageEvidence {
            envelope: &envelope,
            key,
            disk: disk.as_deref(),
            bills: &bills,
        },
    )
}

fn verify_evidence(what: &str, evidence: ImageEvidence<'_>) -> anyhow::Result<VerifiedClaims> {
    verify(evidence).map_err(|err| {
        CliError::failed(format!("{what} could not be verified: {err}"))
            .hint(
                "do not use it until you know the cause; use `oast image show` to find the run \
                that built it",
            )
            .into()
    })
}

async fn document_of(
    client: &FarmClient,
    version: &str,
    document: &str,
) -> anyhow::Result<Vec<u8>> {
    let request = v1::ReadDocumentRequest {
        version: version.to_owned(),
        document: document.to_owned(),
    };
    let (mut stream, _) = client
        .open(|member| {
            let request = request.clone();
            async move { member.images().read_document(request).await }
        })
        .await?;
    let mut header = None;
    let mut bytes = Vec::new();
    while let Some(chunk) = stream.message().await? {
        match chunk.content {
            Some(Content::Header(first)) => header = Some(first),
            Some(Content::Data(data)) => bytes.extend_from_slice(&data),
            Some(Content::ZeroBytes(_)) | None => {}
        }
        anyhow::ensure!(
            bytes.len() as u64 <= DOCUMENT_MAX,
            "the farm sent more data than expected for the document"
        );
    }
    let header = header.context("the farm sent the document without a header")?;
    anyhow::ensure!(
        header.size == bytes.len() as u64 && header.digest == blake3::hash(&bytes).to_string(),
        "the document was corrupted in transit; try again"
    );
    Ok(bytes)
}

/// The blake3 hash of the raw disk as the farm serves it. Writes no file.
async fn hash_of_export(client: &FarmClient, version: &str) -> anyhow::Result<String> {
    let request = v1::ExportImageRequest {
        version: version.to_owned(),
        format: "raw".to_owned(),
        allow_revoked: true,
    };
    let (mut stream, _) = client
        .open(|member| {
            let request = request.clone();
            async move { member.images().export_image(request).await }
        })
        .await?;
    let mut hasher = blake3::Hasher::new();
    while let Some(chunk) = stream.message().await? {
        match chunk.content {
            Some(Content::Data(data)) => drop(hasher.update(&data)),
            Some(Content::ZeroBytes(count)) => {
                let mut left = count;
                while left > 0 {
                    let some = usize::try_from(left).unwrap_or(usize::MAX).min(ZEROS.len());
                    hasher.update(&ZEROS[..some]);
                    left -= some as u64;
                }
            }
            Some(Content::Header(_)) | None => {}
        }
    }
    Ok(hasher.finalize().to_string())
}

/// Magic numbers of other disk formats, and how to convert each to a raw disk.
const FORMS: [(&[u8], &str, &str); 7] = [
    (
        b"QFI\xfb",
        "a qcow2 image",
        "qemu-img convert -O raw FILE disk.raw",
    ),
    (
        b"vhdxfile",
        "a VHDX image",
        "qemu-img convert -O raw FILE disk.raw",
    ),
    (
        b"KDMV",
        "a VMDK image",
        "qemu-img convert -O raw FILE disk.raw",
    ),
    (
        b"conectix",
        "a dynamic VHD",
        "qemu-img convert -O raw FILE disk.raw",
    ),
    (b"\x1f\x8b", "compressed with gzip", "gunzip FILE"),
    (b"\xfd7zXZ", "compressed with xz", "unxz FILE"),
    (b"\x28\xb5\x2f\xfd", "compressed with zstd", "unzstd FILE"),
];

/// blake3 of a disk in a file; a VHD's footer is not part of the disk.
fn hash_of_file(path: &Path) -> anyhow::Result<String> {
    let mut file = File::open(path).with_context(|| format!("cannot open {}", path.display()))?;
    let mut head = Vec::new();
    let read = (&file).take(8).read_to_end(&mut head);
    read.and_then(|_| file.rewind())
        .with_context(|| format!("cannot read {}", path.display()))?;
    if let Some((_, form, way)) = FORMS.iter().find(|(begins, ..)| head.starts_with(begins)) {
        // The bytes differ although the disk may be the same, so this is not evidence of tampering.
        let message = format!(
            "{} is {form}, but the signature covers the raw disk",
            path.display()
        );
        let way = way.replace("FILE", &path.display().to_string());
        let hint = format!("convert it first: {way}");
        return Err(CliError::usage(message).hint(hint).into());
    }
    let len = file.metadata()?.len();
    let disk = match len % MIB {
        FOOTER => len - FOOTER,
        _ => len,
    };
    let mut hasher = blake3::Hasher::new();
    std::io::copy(&mut file.take(disk), &mut hasher)
        .with_context(|| format!("cannot read {}", path.display()))?;
    Ok(hasher.finalize().to_string())
}

/// The key that signed an envelope. Otherwise the first, so that verification explains the mismatch.
fn expected_signer(envelope: &[u8], keys: &[VerifyingKey]) -> VerifyingKey {
    dsse::find_signer(envelope, keys).unwrap_or(keys[0])
}

fn read_keys(path: &Path) -> anyhow::Result<Vec<VerifyingKey>> {
    let text = String::from_utf8_lossy(&read_document_file(path)?).into_owned();
    VerifyingKey::read_all(&text).map_err(|err| {
        CliError::usage(format!(
            "{} is not a valid public key: {err}",
            path.display()
        ))
        .into()
    })
}

fn read_document_file(path: &Path) -> anyhow::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let read =
        File::open(path).and_then(|file| file.take(DOCUMENT_MAX + 1).read_to_end(&mut bytes));
    read.with_context(|| format!("cannot read {}", path.display()))?;
    anyhow::ensure!(
        bytes.len() as u64 <= DOCUMENT_MAX,
        "{} is too large to be a key, an SBOM or a signed statement",
        path.display()
    );
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_footer_of_a_vhd_is_not_hashed() {
        let folder = tempfile::tempdir().expect("a folder");
        let (raw, vhd) = (folder.path().join("raw"), folder.path().join("vhd"));
        let mut disk = vec![7; usize::try_from(MIB).expect("small")];
        std::fs::write(&raw, &disk).expect("written");
        disk.extend([1; 512]);
        std::fs::write(&vhd, &disk).expect("written");
        let hash = hash_of_file(&raw).expect("a hash");
        assert_eq!(hash, hash_of_file(&vhd).expect("a hash"));
        std::fs::write(&raw, [7; 513]).expect("written");
        assert_ne!(hash, hash_of_file(&raw).expect("a hash"));
    }

    #[test]
    fn hashing_a_qcow2_file_fails_with_an_error_that_names_the_format() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(file.path(), b"QFI\xfb\0\0\0\x03 and so on").expect("written");
        let refused = hash_of_file(file.path()).expect_err("not the raw disk");
        assert!(
            refused.to_string().contains("is a qcow2 image"),
            "{refused}"
        );
    }
}
