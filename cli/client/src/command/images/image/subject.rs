//! Resolves an image argument to a local file or to a version's downloaded disk.

use anyhow::Context;
use camino::{Utf8Path, Utf8PathBuf};
use oast_disk_format::inspect::disk::DiskReader;
use oast_model::names::scoped;
use oast_proto::v1;

use super::{export, fetch_version};
use crate::client::FarmClient;
use crate::context::ConnectArgs;
use crate::fail::CliError;
use crate::output::print_note;

/// An image given on the command line.
#[derive(Debug)]
pub enum ImageArgument {
    /// A version of the farm.
    Version(Box<v1::ImageVersion>),
    /// A file.
    File(Utf8PathBuf),
}

/// Whether an argument is a file path. Names have no dots, and a slash only after a team. If the part
/// before the slash is a directory, `TEAM/NAME` is a path unless it has a version or a channel.
fn is_file(text: &str) -> bool {
    let name = text.split([':', '@']).next().unwrap_or_default();
    let may_be_image = !text.contains('.') && scoped::check_scoped(name).is_ok();
    let path = Utf8Path::new(text);
    let is_in_directory = may_be_path(text) && path.parent().is_some_and(Utf8Path::is_dir);
    text.contains(['.', '/', std::path::MAIN_SEPARATOR])
        && (!may_be_image || path.is_file() || is_in_directory)
}

/// Whether an argument has a directory, and neither a version nor a channel.
fn may_be_path(text: &str) -> bool {
    text.contains('/') && !text.contains([':', '@'])
}

impl ImageArgument {
    /// Resolves an argument. Contacts the farm only for a version.
    pub async fn find(
        text: &str,
        connect: &ConnectArgs,
        client: &mut Option<FarmClient>,
    ) -> anyhow::Result<ImageArgument> {
        if is_file(text) {
            let path = Utf8PathBuf::from(text);
            if !path.is_file() {
                return Err(CliError::failed(format!("{path} is not a file"))
                    .hint(
                        "to use one of the farm's images, specify NAME, [TEAM/]NAME:VERSION or \
                        [TEAM/]NAME@CHANNEL",
                    )
                    .into());
            }
            return Ok(ImageArgument::File(path));
        }
        let version = async {
            let client = match client {
                Some(client) => client,
                None => client.insert(connect.client()?),
            };
            anyhow::Ok(fetch_version(client, text, false).await?)
        };
        let version = version.await;
        if version.is_err() && may_be_path(text) {
            print_note(format!(
                "The file {text} does not exist, so the argument was interpreted as TEAM/NAME."
            ));
        }
        Ok(ImageArgument::Version(Box::new(version?)))
    }

    /// Its display name.
    pub fn name(&self) -> &str {
        match self {
            ImageArgument::Version(version) => &version.version,
            ImageArgument::File(path) => path.as_str(),
        }
    }

    /// Opens its disk. A version's disk is first downloaded to a sparse file, which is deleted when
    /// the result is dropped.
    pub async fn open(&self, client: Option<&FarmClient>) -> anyhow::Result<OpenedImage> {
        let (path, folder) = match self {
            ImageArgument::File(path) => (path.clone(), None),
            ImageArgument::Version(version) => {
                let client = client.context("a version has a farm")?;
                let folder = tempfile::Builder::new()
                    .prefix("oast-image-")
                    .tempdir()
                    .context("cannot create a temporary directory for the disk in TMPDIR")?;
                let path = Utf8PathBuf::from_path_buf(folder.path().join("disk.raw"));
                let path = path.map_err(|path| {
                    CliError::usage(format!("TMPDIR is not valid UTF-8: {}", path.display()))
                })?;
                export::download_raw_disk(client, &version.version, path.as_std_path()).await?;
                (path, Some(folder))
            }
        };
        let disk = DiskReader::open(&path)?;
        Ok(OpenedImage {
            disk,
            _folder: folder,
        })
    }
}

/// An open disk and its temporary directory, if any.
#[derive(Debug)]
pub struct OpenedImage {
    /// The reader for inspecting the disk.
    pub disk: DiskReader,
    _folder: Option<tempfile::TempDir>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_teams_image_is_not_taken_for_a_file() {
        for image in ["web", "web:3", "pay/web", "pay/web:3", "pay/web@stable"] {
            assert!(!is_file(image), "{image}");
        }
        for file in ["web.vhd", "./web", "/disks/web", "a/b/web", "pay/web:3.raw"] {
            assert!(is_file(file), "{file}");
        }
    }

    #[test]
    fn a_missing_file_in_an_existing_directory_is_not_taken_for_an_image() {
        // Tests run in the crate's directory.
        assert!(is_file("src/disk"));
        assert!(!is_file("src/disk:3") && !is_file("src/disk@stable"));
    }
}
