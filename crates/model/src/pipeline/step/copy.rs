//! The `copy` step.

use serde::{Deserialize, Serialize};

use super::{is_default, read_owner};
use crate::format::*;
use crate::names::{ChannelName, ImageName};
use crate::pipeline::{HashFunction, report_missing_checksum};

/// Common modes that other tools write in decimal. Kubernetes writes 420 for 0644.
const DECIMAL_MODES: [u32; 12] = [
    0o400, 0o440, 0o444, 0o555, 0o600, 0o640, 0o644, 0o660, 0o666, 0o700, 0o750, 0o755,
];
const FILE_MODE: CustomFormat<u32> = CustomFormat {
    read: read_mode,
    print: |mode| format!("{mode:04o}").into(),
    schema: |_| json!({ "type": ["string", "integer"] }),
};

/// Files that are copied into the image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
pub struct CopyFiles {
    /// A repository path, a URL or a path in another image, depending on `source`.
    #[key(skip)]
    pub from: String,
    /// Absolute destination path in the image. For a directory, its content is copied here.
    #[key(TextRule::Target)]
    pub to: String,
    /// Octal permissions of the copied files, such as `"0644"`. Default: those of the source.
    ///
    /// Directories get `x` wherever they have `r`.
    #[serde(default)]
    #[key(FILE_MODE)]
    pub mode: Option<u32>,
    /// Owner of the copied files, as a `user` or `user:group` of the image. Default: `root`.
    #[serde(default)]
    #[key(FixedText(|reader, node| read_owner(reader, node, "an owner")))]
    pub owner: Option<String>,
    /// The kind of source that `from` refers to.
    #[serde(default, skip_serializing_if = "is_default")]
    #[key(skip)]
    pub source: CopySource,
}

/// The kind of source of a `copy` step.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, UsesFeatures)]
#[serde(rename_all = "snake_case")]
pub enum CopySource {
    /// The commit.
    #[default]
    Commit,
    /// A download of one file.
    Url {
        /// The expected SHA-256, in lowercase hexadecimal.
        sha256: String,
    },
    /// The current version of an image in a channel.
    Image {
        /// An image of the same team.
        image: ImageName,
        /// Its channel.
        channel: ChannelName,
    },
}

/// The keys that select the source of a [`CopyFiles`].
#[derive(FileKeys)]
#[keys(
    what = "`copy`",
    schema = "Copy",
    stores = CopyFiles,
    one_of = if map.has("url") { &["url", "from", "image"] } else { &[] },
    extend = json!({ "minProperties": 2 }),
    check = check_source(image, channel, sha256),
    if_text(
        DiagnosticCode::WrongType,
        "`copy` is a map of keys and values",
        "write `copy: { from: web/site, to: /var/www/html }`"
    ),
    hint("src source", "the key is `from`"),
    hint("dest dst destination", "the key is `to`"),
    hint("checksum hash digest", "the key is `sha256`"),
)]
pub(super) struct CopyKeys {
    /// Source file or directory: a path from the repository root, or an absolute path in `image`.
    #[key(
        TextRule::Source,
        required_if = !map.has("url"),
        read = DocumentReader::ruled(source_rule(map.node.get("image").is_some())),
        visit = visit_source(image.is_some()),
    )]
    from: Option<String>,
    /// URL of one file to download, instead of `from`. Requires `sha256`.
    #[key(TextRule::Web)]
    url: Option<String>,
    /// Expected SHA-256 of the download.
    #[key(HashFunction::Sha256)]
    sha256: Option<String>,
    /// Image to copy from: the team's own, or a shared `TEAM/NAME`. Requires `channel`.
    #[key(INPUT_IMAGE)]
    image: Option<ImageName>,
    /// Channel of `image`.
    #[key(CHANNEL_NAME)]
    channel: Option<ChannelName>,
    #[key(flatten)]
    copy: CopyFiles,
}

impl CopyKeys {
    fn from_stored(copy: &CopyFiles) -> Self {
        let written = Some(copy.from.clone());
        let (from, url, sha256, image, channel) = match copy.source.clone() {
            CopySource::Commit => (written, None, None, None, None),
            CopySource::Url { sha256 } => (None, written, Some(sha256), None, None),
            CopySource::Image { image, channel } => {
                (written, None, None, Some(image), Some(channel))
            }
        };
        Self {
            from,
            url,
            sha256,
            image,
            channel,
            copy: copy.clone(),
        }
    }

    fn into_stored(self) -> Option<CopyFiles> {
        let (from, source) = match (self.sha256, self.image, self.channel) {
            (None, None, None) => (self.from?, CopySource::Commit),
            (Some(sha256), None, None) => (self.url?, CopySource::Url { sha256 }),
            (None, Some(image), Some(channel)) => {
                (self.from?, CopySource::Image { image, channel })
            }
            _ => return None,
        };
        Some(CopyFiles {
            from,
            source,
            ..self.copy
        })
    }
}

fn source_rule(in_image: bool) -> TextRule {
    if in_image {
        TextRule::Target
    } else {
        TextRule::Source
    }
}

fn visit_source(from: &mut String, path: &str, visitor: &mut TextVisitor<'_>, in_image: bool) {
    visitor(path, source_rule(in_image), from);
}

fn check_source(
    reader: &mut DocumentReader,
    node: &YamlNode,
    image: &Option<ImageName>,
    channel: &Option<ChannelName>,
    sha256: &Option<String>,
) {
    match (node.get("url"), sha256, image, channel) {
        (None, None, None, None)
        | (Some(_), Some(_), None, None)
        | (None, None, Some(_), Some(_)) => {}
        (Some(_), None, None, None) => report_missing_checksum(reader, node),
        (None, None, Some(_), None) => {
            let message = "a copy from an image needs its channel";
            let hint = "add `channel: ...`, such as `channel: stable`";
            reader.error_hint(DiagnosticCode::MissingKey, node.place, message, hint);
        }
        _ => {
            let message = "`sha256` is for a `url`, `channel` for an `image`";
            reader.error(DiagnosticCode::Contradiction, node.place, message);
        }
    }
}

fn read_mode(reader: &mut DocumentReader, node: &YamlNode) -> Option<u32> {
    let text = reader.fixed(node, "a mode")?;
    let octal = text.strip_prefix("0o").unwrap_or(text);
    match u32::from_str_radix(octal, 8) {
        Ok(mode) if mode <= 0o7777 && (3..=5).contains(&octal.len()) && !octal.starts_with('+') => {
            let decimal = text.parse().unwrap_or_default();
            if !text.starts_with('0')
                && DECIMAL_MODES.contains(&decimal)
                && !DECIMAL_MODES.contains(&mode)
            {
                let message = format!("`{text}` is the mode {mode:04o} here, not {decimal:04o}");
                let hint = format!("write \"{decimal:04o}\" if you mean the decimal number");
                reader.warn(DiagnosticCode::Text, node.place, message, hint);
            }
            Some(mode)
        }
        _ => {
            let message = format!(
                "`{}` is not a mode: octal digits, such as \"0644\"",
                shorten(text)
            );
            reader.error(DiagnosticCode::Text, node.place, message);
            None
        }
    }
}
