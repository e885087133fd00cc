//! Files that a bake starts from: their location and their checksum.

use serde::{Deserialize, Serialize};

use super::{Checksum, HashFunction, IsoInstallation, PackerBuild};
use crate::format::*;

/// A root file system or disk built by other tools.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, UsesFeatures)]
pub struct BaseFile {
    /// The file's format.
    pub format: FileFormat,
    /// The file's location.
    pub place: FilePlace,
}

/// The format of a base file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, FileKeyword)]
#[serde(rename_all = "snake_case")]
pub enum FileFormat {
    /// A tar archive of a root file system, optionally compressed.
    Rootfs,
    /// A tar archive of an OCI image layout, or the output of `docker save`.
    Oci,
    /// A raw, VHD or qcow2 disk, optionally compressed. Its partitions and boot chain are kept.
    Disk,
}

/// Where a base file comes from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, UsesFeatures)]
#[serde(rename_all = "snake_case")]
pub enum FilePlace {
    /// A path in the commit.
    Path(String),
    /// A download.
    Url {
        /// The file's URL.
        url: String,
        /// The expected checksum.
        #[serde(alias = "sha256")]
        checksum: Checksum,
    },
    /// The output of a Packer build.
    Packer(PackerBuild),
    /// The disk that an installer writes in a VM.
    Installer(Box<IsoInstallation>),
}

/// Location of a file: `path`, or `url` with one checksum.
#[derive(Default, FileKeys)]
#[keys(
    what = "a base file",
    schema = "BaseFile",
    stores = FilePlace,
    one_of = &["path", "url"],
    extend = key_count(1, 2),
    check = check_checksums(map.chosen),
    if_text(
        DiagnosticCode::WrongType,
        "a base file must be a map of keys and values",
        "use `{ url: https://..., sha256: ... }`, or `{ path: ... }` for a file in the repository"
    ),
    hint("checksum hash digest", "use `sha256` instead"),
    hint("SHA256SUMS checksums", "use `sums` instead"),
)]
pub(super) struct FileLocationKeys {
    /// Path of the file in the repository.
    #[key(TextRule::Source)]
    path: Option<String>,
    /// URL to download the file from. Requires one checksum key.
    #[key(TextRule::Web)]
    url: Option<String>,
    /// Expected SHA-256 of the download.
    #[key(HashFunction::Sha256)]
    sha256: Option<String>,
    /// Expected SHA-512 of the download.
    #[key(HashFunction::Sha512)]
    sha512: Option<String>,
    /// Expected SHA-1 of the download. Use it only if no stronger checksum is published.
    #[key(HashFunction::Sha1)]
    sha1: Option<String>,
    /// Expected MD5 of the download. Use it only if no stronger checksum is published.
    #[key(HashFunction::Md5)]
    md5: Option<String>,
    /// URL of a checksum list such as `SHA256SUMS`. It is read when the bake starts.
    #[key(TextRule::Web)]
    sums: Option<String>,
}

impl FileLocationKeys {
    fn from_stored(place: &FilePlace) -> Self {
        let mut keys = Self::default();
        match place.clone() {
            FilePlace::Path(path) => keys.path = Some(path),
            FilePlace::Url { url, checksum } => {
                keys.url = Some(url);
                match checksum {
                    Checksum::Digits(function, digits) => *keys.digits(function) = Some(digits),
                    Checksum::List(list) => keys.sums = Some(list),
                }
            }
            // These have their own keys in `bake.from`.
            FilePlace::Packer(_) | FilePlace::Installer(_) => {}
        }
        keys
    }

    fn into_stored(mut self) -> Option<FilePlace> {
        let Some(url) = self.url.take() else {
            return self.path.map(FilePlace::Path);
        };
        let take_checksum =
            |function| Some(Checksum::Digits(function, self.digits(function).take()?));
        let digits = HashFunction::ALL.into_iter().find_map(take_checksum);
        let checksum = self.sums.map(Checksum::List).or(digits)?;
        Some(FilePlace::Url { url, checksum })
    }

    fn digits(&mut self, function: HashFunction) -> &mut Option<String> {
        match function {
            HashFunction::Md5 => &mut self.md5,
            HashFunction::Sha1 => &mut self.sha1,
            HashFunction::Sha256 => &mut self.sha256,
            HashFunction::Sha512 => &mut self.sha512,
        }
    }
}

fn check_checksums(reader: &mut DocumentReader, node: &YamlNode, location: Option<&str>) {
    let keys = std::iter::once("sums").chain(HashFunction::ALL.map(HashFunction::as_str));
    let mut present_keys = keys.filter(|key| node.get(key).is_some());
    let message = match (location, present_keys.next(), present_keys.next()) {
        (Some("url"), None, _) => return report_missing_checksum(reader, node),
        (Some("url"), _, Some(key)) => {
            format!("`{key}` is a second checksum; specify only one")
        }
        (Some("path"), Some(key), _) => {
            format!(
                "`{key}` applies only to a `url`: a file in the repository is pinned by the commit"
            )
        }
        _ => return,
    };
    reader.error(DiagnosticCode::Contradiction, node.place, message);
}

pub(super) fn report_missing_checksum(reader: &mut DocumentReader, node: &YamlNode) {
    let message = "a remote file requires a SHA-256 checksum";
    let hint = "add `sha256: ...`; compute it with `curl -L URL | sha256sum`";
    reader.error_hint(DiagnosticCode::MissingKey, node.place, message, hint);
}

/// A hash function is the format of its hexadecimal digest, which is stored in lowercase.
impl ValueFormat<String> for HashFunction {
    fn read(&self, reader: &mut DocumentReader, node: &YamlNode) -> Option<String> {
        let length = self.digits();
        let what = match self {
            HashFunction::Md5 => "an MD5".to_owned(),
            other => format!("a {}", other.title()),
        };
        let text = reader.fixed(node, &what)?;
        if text.len() == length && text.bytes().all(|b| b.is_ascii_hexdigit()) {
            return Some(text.to_ascii_lowercase());
        }
        let message = format!(
            "`{}` is not {what}: expected {length} hexadecimal digits",
            shorten_for_message(text)
        );
        reader.error(DiagnosticCode::Text, node.place, message);
        None
    }

    fn print(&self, digits: &String) -> JsonValue {
        digits.as_str().into()
    }

    fn schema(&self, definitions: &mut SchemaDefinitions) -> JsonValue {
        let length = self.digits();
        let schema = pattern_schema(&format!("^[0-9a-fA-F]{{{length}}}$"));
        definitions.scalar(&format!("Digits{length}"), self.title(), schema)
    }
}
