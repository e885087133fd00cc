//! The `copy` step.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{DockerCopy, DockerSource, is_default, read_owner};
use crate::document::YamlValue;
use crate::document::rules::{glob_base, has_wildcard};
use crate::format::*;
use crate::names::{ChannelName, ImageName};
use crate::pipeline::{HashFunction, STAGE_NAME, StageName, report_missing_checksum};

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
    /// A URL, or a path or glob in the place that `source` names. Empty if there is a `list`, and
    /// only a title with `docker`.
    #[key(skip)]
    pub from: String,
    /// Absolute destination path in the image. For a directory, its content is copied here.
    #[key(TextRule::ImagePath)]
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
    /// The paths and globs of a `from` that is a list.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[key(skip)]
    #[since(Feature::CopySelections)]
    pub list: Vec<String>,
    /// Globs of files and directories to leave out, written as they would appear below `to`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[key(ListOf(TextRule::Exclusion))]
    #[since(Feature::CopySelections)]
    pub exclude: Vec<String>,
    /// The sources and rules of a Dockerfile's instruction.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[key(skip)]
    #[since(Feature::CopySelections)]
    pub docker: Option<Box<DockerCopy>>,
    /// Whether this is a template's upload, which works like `scp -r` by `owner`: links are
    /// followed, and existing files keep their owner and mode. A directory that does not end in `/`
    /// goes inside an existing `to`. `to` can start with `~/`.
    #[serde(default, skip_serializing_if = "is_default")]
    #[key(skip)]
    #[since(Feature::TemplateLogins)]
    pub upload: bool,
}

impl CopyFiles {
    /// Creates a step that copies one path of the commit with default settings.
    pub fn new(from: impl Into<String>, to: impl Into<String>) -> Self {
        Self {
            from: from.into(),
            to: to.into(),
            mode: None,
            owner: None,
            source: CopySource::Commit,
            list: Vec::new(),
            exclude: Vec::new(),
            docker: None,
            upload: false,
        }
    }

    /// The paths and globs of `from`.
    pub fn paths(&self) -> &[String] {
        if self.list.is_empty() {
            std::slice::from_ref(&self.from)
        } else {
            &self.list
        }
    }

    /// Whether the step copies one whole file or directory by the pipeline's rules.
    pub fn is_plain(&self) -> bool {
        let is_glob = has_wildcard(&self.from) && !matches!(self.source, CopySource::Url { .. });
        !is_glob && self.list.is_empty() && self.exclude.is_empty() && self.docker.is_none()
    }

    /// The repository paths that hold everything that the step copies.
    pub(super) fn commit_paths(&self) -> Vec<&str> {
        if self.source != CopySource::Commit {
            return Vec::new();
        }
        let Some(docker) = &self.docker else {
            let bases = self.paths().iter().map(|path| match glob_base(path) {
                "" => ".",
                base => base,
            });
            return bases.collect();
        };
        let mut sources = docker.sources.iter();
        let has_path = sources.any(|source| matches!(source, DockerSource::Path(_)));
        Vec::from_iter(has_path.then(|| docker.context.path()))
    }
}

impl fmt::Display for CopyFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "copy {}", self.paths().join(" "))?;
        if let Some(stage) = self.source.stage() {
            write!(f, " from stage {stage}")?;
        }
        write!(f, " to {}", self.to)
    }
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
    /// The result of a stage of the same bake.
    #[since(Feature::BuildStages)]
    Stage {
        /// The stage.
        #[since(Feature::BuildStages)]
        stage: StageName,
    },
}

impl CopySource {
    /// The stage that is copied from.
    pub const fn stage(&self) -> Option<&StageName> {
        match self {
            Self::Stage { stage } => Some(stage),
            _ => None,
        }
    }
}

/// The value of `from`.
enum CopyPaths {
    One(String),
    List(Vec<String>),
}

/// The format of `from`, with the rule of each path.
struct PathsFormat(TextRule);

impl PathsFormat {
    /// Paths are absolute in a stage or image, and relative in the repository.
    const fn new(is_absolute: bool) -> Self {
        Self(if is_absolute {
            TextRule::Target
        } else {
            TextRule::SourceGlob
        })
    }
}

impl ValueFormat<CopyPaths> for PathsFormat {
    fn read(&self, reader: &mut DocumentReader, node: &YamlNode) -> Option<CopyPaths> {
        if !matches!(node.value, YamlValue::List(_)) {
            return reader.ruled(node, self.0).map(CopyPaths::One);
        }
        let paths = reader.list(node, |reader, item| reader.ruled(item, self.0))?;
        if paths.is_empty() {
            let (message, hint) = ("`from` is an empty list", "specify a file or directory");
            reader.error_hint(DiagnosticCode::Path, node.place, message, hint);
            return None;
        }
        Some(CopyPaths::List(paths))
    }

    fn print(&self, paths: &CopyPaths) -> JsonValue {
        match paths {
            CopyPaths::One(path) => json!(path),
            CopyPaths::List(paths) => json!(paths),
        }
    }

    fn schema(&self, definitions: &mut SchemaDefinitions) -> JsonValue {
        let item = ValueFormat::<String>::schema(&self.0, definitions);
        json!({ "type": ["string", "number", "boolean", "array"], "items": item, "minItems": 1 })
    }

    fn visit(&self, paths: &mut CopyPaths, path: &str, visitor: &mut TextVisitor<'_>) {
        match paths {
            CopyPaths::One(one) => visitor(path, self.0, one),
            CopyPaths::List(list) => ListOf(self.0).visit(list, path, visitor),
        }
    }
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
        "`copy` must be a map of keys and values",
        "use `copy: { from: web/site, to: /var/www/html }`"
    ),
    hint("src source", "use `from` instead"),
    hint("dest dst destination", "use `to` instead"),
    hint("checksum hash digest", "use `sha256` instead"),
    hint("excludes ignore", "use `exclude` instead"),
)]
pub(super) struct CopyKeys {
    /// Source file, directory or glob, or a list of them: paths from the repository root, or
    /// absolute paths in `stage` or `image`.
    #[key(
        PathsFormat::new(false),
        required_if = !map.has("url"),
        read = read_paths(["image", "stage"].iter().any(|key| map.node.get(key).is_some())),
        visit = visit_paths(image.is_some() || stage.is_some()),
    )]
    from: Option<CopyPaths>,
    /// Stage of this pipeline to copy from.
    #[key(STAGE_NAME)]
    stage: Option<StageName>,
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
        let paths = if copy.list.is_empty() {
            CopyPaths::One(copy.from.clone())
        } else {
            CopyPaths::List(copy.list.clone())
        };
        let mut keys = Self {
            from: Some(paths),
            stage: None,
            url: None,
            sha256: None,
            image: None,
            channel: None,
            copy: copy.clone(),
        };
        match copy.source.clone() {
            CopySource::Commit => {}
            CopySource::Url { sha256 } => {
                (keys.from, keys.url, keys.sha256) = (None, Some(copy.from.clone()), Some(sha256));
            }
            CopySource::Image { image, channel } => {
                (keys.image, keys.channel) = (Some(image), Some(channel));
            }
            CopySource::Stage { stage } => keys.stage = Some(stage),
        }
        keys
    }

    fn into_stored(self) -> Option<CopyFiles> {
        let (paths, source) = match (self.sha256, self.image, self.channel, self.stage) {
            (None, None, None, None) => (self.from?, CopySource::Commit),
            (Some(sha256), None, None, None) => {
                (CopyPaths::One(self.url?), CopySource::Url { sha256 })
            }
            (None, Some(image), Some(channel), None) => {
                (self.from?, CopySource::Image { image, channel })
            }
            (None, None, None, Some(stage)) => (self.from?, CopySource::Stage { stage }),
            _ => return None,
        };
        let (from, list) = match paths {
            CopyPaths::One(path) => (path, Vec::new()),
            CopyPaths::List(list) => (String::new(), list),
        };
        Some(CopyFiles {
            from,
            source,
            list,
            ..self.copy
        })
    }
}

fn read_paths(
    reader: &mut DocumentReader,
    node: &YamlNode,
    is_absolute: bool,
) -> Option<CopyPaths> {
    PathsFormat::new(is_absolute).read(reader, node)
}

fn visit_paths(from: &mut CopyPaths, path: &str, visitor: &mut TextVisitor<'_>, is_absolute: bool) {
    PathsFormat::new(is_absolute).visit(from, path, visitor);
}

fn check_source(
    reader: &mut DocumentReader,
    node: &YamlNode,
    image: &Option<ImageName>,
    channel: &Option<ChannelName>,
    sha256: &Option<String>,
) {
    for (key, other) in [("stage", "url"), ("stage", "image"), ("exclude", "url")] {
        if let (Some(value), Some(_)) = (node.get(key), node.get(other)) {
            let message = format!("`{key}` cannot be combined with `{other}`");
            let hint = "remove one of them, or use two `copy` steps";
            reader.error_hint(DiagnosticCode::Contradiction, value.place, message, hint);
            return;
        }
    }
    match (node.get("url"), sha256, image, channel) {
        (None, None, None, None)
        | (Some(_), Some(_), None, None)
        | (None, None, Some(_), Some(_)) => {}
        (Some(_), None, None, None) => report_missing_checksum(reader, node),
        (None, None, Some(_), None) => {
            let message = "copying from an image requires a channel";
            let hint = "add `channel: ...`, such as `channel: stable`";
            reader.error_hint(DiagnosticCode::MissingKey, node.place, message, hint);
        }
        _ => {
            let message = "`sha256` applies only to `url`, and `channel` applies only to `image`";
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
                let message = format!("`{text}` is read as the mode {mode:04o}, not {decimal:04o}");
                let hint = format!("use \"{decimal:04o}\" if you mean the decimal number");
                reader.warn(DiagnosticCode::Text, node.place, message, hint);
            }
            Some(mode)
        }
        _ => {
            let message = format!(
                "`{}` is not a valid file mode: use octal digits, such as \"0644\"",
                shorten_for_message(text)
            );
            reader.error(DiagnosticCode::Text, node.place, message);
            None
        }
    }
}
