//! Exports an image's disk atomically to a verified, sparse file.
//!
//! Data goes to a temporary file next to the target, with holes for zeros. The file is renamed only
//! after its length and, if the farm knows it, its blake3 hash have been verified.

use std::fs::{File, OpenOptions};
use std::io::{self, IsTerminal, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

use anyhow::Context;
use camino::Utf8Path;
use clap::ValueEnum;
use clap::builder::{PathBufValueParser, TypedValueParser};
use indicatif::{ProgressBar, ProgressStyle};
use oast_daemon::exit::ProcessExit;
use oast_daemon::random;
use oast_disk_format::inspect::archive::{TarExportError, write_tar};
use oast_disk_format::inspect::disk::DiskReader;
use oast_platform::files::set_sparse_length;
use oast_proto::v1;
use oast_proto::v1::export_chunk::Content;
use tonic::{Status, Streaming};

use crate::client::FarmClient;
use crate::fail::CliError;
use crate::output::{OutputFormat, format_bytes, inline_text, print_note};

/// Zeros that are hashed at once.
static ZEROS: [u8; 4 << 10] = [0; 4 << 10];

/// Export format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ExportFormat {
    /// A raw disk image, for QEMU and dd.
    Raw,
    /// A fixed VHD, for Azure and Hyper-V.
    Vhd,
    /// The version's name, number, digest and regions as Terraform variables (no disk).
    TfvarsJson,
    /// A qcow2 disk image, for QEMU and QEMU-based clouds.
    Qcow2,
    /// A tar archive of the root file system.
    Tar,
}

impl ExportFormat {
    pub(super) fn word(self) -> &'static str {
        match self {
            ExportFormat::Raw => "raw",
            ExportFormat::Vhd => "vhd",
            ExportFormat::TfvarsJson => "tfvars.json",
            ExportFormat::Qcow2 => "qcow2",
            ExportFormat::Tar => "tar",
        }
    }

    /// Whether the CLI converts the raw disk to this format locally.
    fn is_converted_locally(self) -> bool {
        matches!(self, ExportFormat::Qcow2 | ExportFormat::Tar)
    }
}

/// Parses the name of the exported file. In other commands `-o` selects a format, so the name of a
/// format is a mistake here.
pub fn file_argument() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().try_map(|path: PathBuf| match format_mistake(&path) {
        Some(message) => Err(message),
        None => Ok(path),
    })
}

fn format_mistake(path: &Path) -> Option<String> {
    let name = path.to_str()?;
    let is_format =
        OutputFormat::from_str(name, true).is_ok() || ExportFormat::from_str(name, true).is_ok();
    is_format.then(|| {
        format!(
            "`{name}` is a format, but in this command -o specifies the output file: use --format \
             to set the disk format, or --file ./{name} to write a file with that name"
        )
    })
}

/// Why a version must no longer be used.
pub fn revocation_message(version: &v1::ImageVersion) -> Option<String> {
    let revoked = version.revoked.as_ref()?;
    let name = &version.version;
    Some(format!(
        "{name} was revoked by {}: {}",
        revoked.by,
        inline_text(&revoked.reason)
    ))
}

/// Writes a version as Terraform variables, for users who manage their scale sets with Terraform.
pub fn write_terraform_variables(
    version: &v1::ImageVersion,
    file: &Path,
    force: bool,
) -> anyhow::Result<ProcessExit> {
    // Terraform would create any number of VMs from it.
    if !version.missing_replica.is_empty() {
        return Err(CliError::failed(version.missing_replica.clone()).into());
    }
    let (name, number) = version.version.rsplit_once(':').unwrap_or_default();
    let variables = serde_json::json!({
        "image_name": name,
        "image_version": number,
        "image_digest": version.digest,
        "image_regions": version.regions,
    });
    if file.symlink_metadata().is_ok() && !force {
        return Err(
            CliError::failed(format!("{} already exists", file.display()))
                .hint("add --force to overwrite it")
                .into(),
        );
    }
    let text = format!("{}\n", serde_json::to_string_pretty(&variables)?);
    std::fs::write(file, text).with_context(|| format!("cannot write {}", file.display()))?;
    print_note(format!("{} in {}", version.version, file.display()));
    Ok(ProcessExit::Ok)
}

/// Writes the version's disk to `file`.
pub async fn export_disk(
    client: &FarmClient,
    version: &str,
    format: ExportFormat,
    file: &Path,
    force: bool,
) -> anyhow::Result<ProcessExit> {
    if file.is_dir() {
        return Err(
            CliError::usage(format!("{} is a directory", file.display()))
                .hint(format!(
                    "-o {}",
                    file.join(format!("{}.{}", version.replace(':', "-"), format.word()))
                        .display()
                ))
                .into(),
        );
    }
    if file.symlink_metadata().is_ok() && !force {
        return Err(
            CliError::failed(format!("{} already exists", file.display()))
                .hint("add --force to overwrite it")
                .into(),
        );
    }
    let draft = PartialFile::new(file)?;
    let writing = async {
        if format.is_converted_locally() {
            let size = download_and_convert(client, version, format, draft, force).await?;
            return Ok(format_bytes(size));
        }
        let stream = open_export_stream(client, version, format).await?;
        let (size, hash) = receive_disk(stream, draft, force).await?;
        anyhow::Ok(format!("{} (blake3 {hash})", format_bytes(size)))
    };
    tokio::select! {
        biased;
        _ = tokio::signal::ctrl_c() => {
            print_note("Nothing was written.");
            Ok(ProcessExit::Interrupted)
        }
        written = writing => {
            print_note(format!("{version} in {}: {}", file.display(), written?));
            Ok(ProcessExit::Ok)
        }
    }
}

async fn open_export_stream(
    client: &FarmClient,
    version: &str,
    format: ExportFormat,
) -> anyhow::Result<Streaming<v1::ExportChunk>> {
    let request = v1::ExportImageRequest {
        version: version.to_owned(),
        format: format.word().to_owned(),
        // `export` has checked `--revoked`, and the other callers only inspect the disk.
        allow_revoked: true,
    };
    let opened = client.open(|member| {
        let request = request.clone();
        async move { member.images().export_image(request).await }
    });
    Ok(opened.await?.0)
}

/// Converts the raw disk to another format. The raw disk is stored next to the target file in the
/// meantime.
async fn download_and_convert(
    client: &FarmClient,
    version: &str,
    format: ExportFormat,
    draft: PartialFile,
    force: bool,
) -> anyhow::Result<u64> {
    let beside = draft
        .wanted
        .parent()
        .filter(|folder| *folder != Path::new(""));
    let folder = tempfile::tempdir_in(beside.unwrap_or_else(|| Path::new(".")))?;
    let raw = folder.path().join("disk.raw");
    download_raw_disk(client, version, &raw).await?;
    let failed = |err| write_failure(&draft.wanted, err);
    match format {
        ExportFormat::Tar => {
            let raw =
                Utf8Path::from_path(&raw).context("the directory's name is not valid UTF-8")?;
            let disk = DiskReader::open(raw)?;
            let root = disk.root.as_ref();
            let root = root.map_err(|why| {
                CliError::failed(format!("cannot read the image's root file system: {why}"))
            })?;
            write_tar(root, io::BufWriter::new(&draft.file)).map_err(|err| match err {
                TarExportError::Write(err) => failed(err),
                err => err.into(),
            })?;
        }
        _ => {
            let raw = File::open(&raw)?;
            let length = raw.metadata()?.len();
            oast_disk_format::qcow2::write_qcow2(&raw, length, &draft.file).map_err(failed)?;
        }
    }
    let size = draft.file.metadata()?.len();
    draft.name(force)?;
    Ok(size)
}

/// Downloads the version's raw disk to a private file, which must not exist. The data is verified
/// against the farm's hash.
pub async fn download_raw_disk(
    client: &FarmClient,
    version: &str,
    file: &Path,
) -> anyhow::Result<()> {
    let stream = open_export_stream(client, version, ExportFormat::Raw).await?;
    receive_disk(stream, PartialFile::new(file)?, false)
        .await
        .map(drop)
}

async fn receive_disk(
    mut stream: Streaming<v1::ExportChunk>,
    mut draft: PartialFile,
    force: bool,
) -> anyhow::Result<(u64, blake3::Hash)> {
    let header = match next_chunk(&mut stream).await? {
        Some(Content::Header(header)) => header,
        _ => anyhow::bail!("the farm sent disk data without a header"),
    };
    draft.prepare(header.size)?;
    let bar = progress_bar(header.size);
    while let Some(content) = next_chunk(&mut stream).await? {
        match content {
            Content::Data(data) => draft.data(&data)?,
            Content::ZeroBytes(count) => draft.zeros(count)?,
            Content::Header(_) => anyhow::bail!("the farm sent a second header"),
        }
        bar.set_position(draft.length);
    }
    bar.finish_and_clear();
    draft.finish(&header, force)
}

async fn next_chunk(stream: &mut Streaming<v1::ExportChunk>) -> Result<Option<Content>, Status> {
    Ok(stream.message().await?.and_then(|chunk| chunk.content))
}

fn progress_bar(size: u64) -> ProgressBar {
    if !io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let style = ProgressStyle::with_template(
        "  {bar:32} {binary_bytes}/{binary_total_bytes} {binary_bytes_per_sec}",
    );
    ProgressBar::new(size).with_style(style.expect("the template is well-formed"))
}

/// The file under its other name; removed unless it was finished.
#[derive(Debug)]
struct PartialFile {
    wanted: PathBuf,
    path: PathBuf,
    file: File,
    expected: u64,
    length: u64,
    hasher: blake3::Hasher,
    named: bool,
}

impl PartialFile {
    fn new(destination: &Path) -> anyhow::Result<PartialFile> {
        let mut name = destination
            .file_name()
            .context("the output path has no file name")?
            .to_owned();
        name.push(format!(".{:08x}.part", random::number() & 0xffff_ffff));
        let path = destination.with_file_name(name);
        let file = OpenOptions::new().write(true).create_new(true).open(&path);
        let file = file.map_err(|err| write_failure(destination, err))?;
        Ok(PartialFile {
            wanted: destination.to_owned(),
            path,
            file,
            expected: 0,
            length: 0,
            hasher: blake3::Hasher::new(),
            named: false,
        })
    }

    fn prepare(&mut self, size: u64) -> anyhow::Result<()> {
        self.expected = size;
        set_sparse_length(&self.file, size).map_err(|err| write_failure(&self.wanted, err))
    }

    fn data(&mut self, data: &[u8]) -> anyhow::Result<()> {
        self.grow(data.len() as u64)?;
        self.hasher.update(data);
        self.file
            .write_all(data)
            .map_err(|err| write_failure(&self.wanted, err))
    }

    fn zeros(&mut self, count: u64) -> anyhow::Result<()> {
        self.grow(count)?;
        let mut left = count;
        while left > 0 {
            let some = usize::try_from(left).unwrap_or(usize::MAX).min(ZEROS.len());
            self.hasher.update(&ZEROS[..some]);
            left -= some as u64;
        }
        self.file
            .seek(SeekFrom::Start(self.length))
            .map_err(|err| write_failure(&self.wanted, err))?;
        Ok(())
    }

    fn grow(&mut self, by: u64) -> anyhow::Result<()> {
        self.length = self.length.saturating_add(by);
        anyhow::ensure!(
            self.length <= self.expected,
            "the farm sent more data than the expected {}",
            self.expected
        );
        Ok(())
    }

    fn finish(self, header: &v1::ExportHeader, force: bool) -> anyhow::Result<(u64, blake3::Hash)> {
        anyhow::ensure!(
            self.length == self.expected,
            "the download is incomplete: received {} of {}; try again",
            format_bytes(self.length),
            format_bytes(self.expected)
        );
        let hash = self.hasher.finalize();
        if !header.digest.is_empty() && hash.to_hex().as_str() != header.digest {
            let message = format!(
                "the download was discarded: its BLAKE3 hash is {hash}, expected {}",
                header.digest
            );
            return Err(CliError::failed(message)
                .hint("try again; if the error persists, the artifact store is damaged")
                .into());
        }
        let length = self.length;
        self.name(force)?;
        Ok((length, hash))
    }

    /// Moves the finished file to its final name.
    fn name(mut self, force: bool) -> anyhow::Result<()> {
        self.file
            .sync_all()
            .map_err(|err| write_failure(&self.wanted, err))?;
        let rename_result = if force {
            std::fs::rename(&self.path, &self.wanted)
        } else {
            // Unlike a rename, a link never replaces a file created in the meantime.
            std::fs::hard_link(&self.path, &self.wanted).or_else(|err| match err.kind() {
                io::ErrorKind::AlreadyExists => Err(err),
                // Some file systems do not support hard links.
                _ => std::fs::rename(&self.path, &self.wanted),
            })
        };
        rename_result.map_err(|err| write_failure(&self.wanted, err))?;
        self.named = force || !self.path.exists();
        Ok(())
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        if !self.named {
            // Best effort: the process is about to report the actual error.
            let _ = std::fs::remove_file(&self.path);
        }
    }
}

fn write_failure(file: &Path, err: io::Error) -> anyhow::Error {
    if err.kind() == io::ErrorKind::StorageFull || err.kind() == io::ErrorKind::QuotaExceeded {
        let message = format!(
            "not enough space to write {}; the partial file was discarded",
            file.display()
        );
        return CliError::failed(message)
            .hint("free up space, or write elsewhere with --file")
            .into();
    }
    anyhow::Error::new(err).context(format!("write {}", file.display()))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    fn header(text: &[u8]) -> v1::ExportHeader {
        v1::ExportHeader {
            size: text.len() as u64,
            digest: blake3::hash(text).to_hex().to_string(),
        }
    }

    fn left(folder: &Path) -> Vec<String> {
        let mut names: Vec<String> = std::fs::read_dir(folder)
            .expect("list")
            .map(|entry| {
                entry
                    .expect("an entry")
                    .file_name()
                    .to_string_lossy()
                    .into_owned()
            })
            .collect();
        names.sort();
        names
    }

    #[test]
    fn zeros_become_holes_and_the_hash_covers_them() {
        let folder = tempfile::tempdir().expect("a folder");
        let file = folder.path().join("disk.raw");
        let mut whole = vec![0; 8 << 20];
        whole[..4].copy_from_slice(b"head");
        whole.extend_from_slice(b"tail");
        whole.extend_from_slice(&[0; 4096]);
        let mut draft = PartialFile::new(&file).expect("a draft");
        draft.prepare(whole.len() as u64).expect("prepare");
        draft.data(b"head").expect("data");
        draft.zeros((8 << 20) - 4).expect("zeros");
        draft.data(b"tail").expect("data");
        draft.zeros(4096).expect("zeros");
        draft.finish(&header(&whole), false).expect("finish");
        assert_eq!(std::fs::read(&file).expect("read"), whole);
        assert!(
            file.metadata().expect("stat").blocks() * 512 < 1 << 20,
            "it is sparse"
        );
        assert_eq!(left(folder.path()), ["disk.raw"]);
    }

    #[test]
    fn a_truncated_or_corrupt_download_leaves_no_file() {
        let folder = tempfile::tempdir().expect("a folder");
        let file = folder.path().join("disk.raw");
        for (data, why) in [(&b"dis"[..], "incomplete"), (&b"dusk"[..], "BLAKE3")] {
            let mut draft = PartialFile::new(&file).expect("a draft");
            draft.prepare(4).expect("prepare");
            draft.data(data).expect("data");
            let err = draft.finish(&header(b"disk"), false).expect_err("refused");
            assert!(err.to_string().contains(why), "{err}");
            assert!(left(folder.path()).is_empty());
        }
        let mut draft = PartialFile::new(&file).expect("a draft");
        draft.prepare(2).expect("prepare");
        assert!(draft.data(b"disk").is_err(), "more than was said");
    }

    #[test]
    fn a_file_made_in_between_is_not_replaced() {
        let folder = tempfile::tempdir().expect("a folder");
        let file = folder.path().join("disk.raw");
        let mut draft = PartialFile::new(&file).expect("a draft");
        draft.prepare(4).expect("prepare");
        draft.data(b"disk").expect("data");
        std::fs::write(&file, "mine").expect("write");
        assert!(draft.finish(&header(b"disk"), false).is_err());
        assert_eq!(std::fs::read(&file).expect("read"), b"mine");
        assert_eq!(left(folder.path()), ["disk.raw"]);
    }

    #[test]
    fn a_full_disk_gets_a_readable_error_message() {
        let err = write_failure(Path::new("x"), io::Error::from(io::ErrorKind::StorageFull));
        assert!(err.to_string().contains("not enough space"), "{err}");
    }

    #[test]
    fn a_format_is_not_taken_for_the_name_of_the_file() {
        for format in ["json", "YAML", "name", "wide", "vhd", "qcow2"] {
            assert!(format_mistake(Path::new(format)).is_some(), "{format}");
        }
        for file in ["./json", "web.json", "out/vhd", "disk"] {
            assert_eq!(format_mistake(Path::new(file)), None, "{file}");
        }
    }
}
