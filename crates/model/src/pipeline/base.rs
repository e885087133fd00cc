//! `bake.from`: the system that a bake starts from.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::*;
use crate::document::suggest::nearest_match;
use crate::format::*;
use crate::names::{ChannelName, ImageName};

/// The supported releases, as distribution, release and suite.
pub const RELEASES: [(BaseDistribution, &str, &str); 5] = [
    (BaseDistribution::Debian, "12", "bookworm"),
    (BaseDistribution::Debian, "13", "trixie"),
    (BaseDistribution::Ubuntu, "22.04", "jammy"),
    (BaseDistribution::Ubuntu, "24.04", "noble"),
    (BaseDistribution::Ubuntu, "26.04", "resolute"),
];

/// The name of the empty base.
const SCRATCH: &str = "scratch";

/// A distribution from whose packages a base is built, by its ID in `os-release`.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, FileKeyword,
)]
#[serde(rename_all = "snake_case")]
pub enum BaseDistribution {
    /// Debian GNU/Linux.
    Debian,
    /// Ubuntu.
    Ubuntu,
}

/// The system that a bake starts from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, UsesFeatures)]
#[serde(rename_all = "snake_case")]
pub enum BaseImage {
    /// A system built from the packages of a distribution.
    Distribution {
        /// The distribution.
        distribution: BaseDistribution,
        /// Its release, such as `12` or `24.04`.
        release: String,
    },
    /// The current version of another image in a channel.
    Image {
        /// The image.
        image: ImageName,
        /// Its channel.
        channel: ChannelName,
    },
    /// A file built by other tools.
    File(BaseFile),
    /// An Azure image.
    Azure(AzureImage),
    /// The source of the Packer template, or the base of a Dockerfile. The source task replaces this variant.
    Template,
    /// An image in a container registry.
    #[since(Feature::RegistryImages)]
    Registry(RegistryImage),
    /// Another stage of the bake, with its environment, working directory and user.
    #[since(Feature::BuildStages)]
    Stage(StageName),
    /// An empty root file system.
    #[since(Feature::BuildStages)]
    Scratch,
}

impl BaseImage {
    /// The image that this base is, or whose tools build it.
    pub fn image(&self) -> Option<(&ImageName, &ChannelName)> {
        match self {
            Self::Image { image, channel }
            | Self::File(BaseFile {
                place: FilePlace::Packer(PackerBuild { image, channel, .. }),
                ..
            }) => Some((image, channel)),
            _ => None,
        }
    }

    /// The stage that this base is.
    pub const fn stage(&self) -> Option<&StageName> {
        match self {
            Self::Stage(name) => Some(name),
            _ => None,
        }
    }

    /// The number of its layers. Only a worker knows whether an image or a stage has more.
    pub const fn fewest_layers(&self) -> usize {
        match self {
            // One layer has the packages, and one the output of their scripts.
            Self::Distribution { .. } => 2,
            _ => 1,
        }
    }

    /// Returns the suite of a distribution base, such as `bookworm`.
    pub fn suite(&self) -> Option<&'static str> {
        let Self::Distribution {
            distribution,
            release,
        } = self
        else {
            return None;
        };
        RELEASES
            .iter()
            .find(|(d, r, _)| d == distribution && r == release)
            .map(|(_, _, suite)| *suite)
    }
}

impl fmt::Display for BaseImage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Distribution {
                distribution,
                release,
            } => write!(f, "{}-{release}", distribution.as_str()),
            Self::Image { image, channel } => write!(f, "{image}@{channel}"),
            Self::Template => f.write_str("of the Packer template"),
            Self::Registry(image) => write!(f, "registry {image}"),
            Self::Stage(name) => write!(f, "stage {name}"),
            Self::Scratch => f.write_str(SCRATCH),
            Self::Azure(azure) => write!(f, "azure {}", azure.image),
            Self::File(file) => match &file.place {
                FilePlace::Path(path) => write!(f, "{} {path}", file.format.as_str()),
                FilePlace::Url { url, .. } => write!(f, "{} {url}", file.format.as_str()),
                FilePlace::Packer(build) => write!(f, "packer {}", build.template),
                FilePlace::Installer(installation) => match &installation.disc {
                    FilePlace::Url { url, .. } => write!(f, "installer {url}"),
                    FilePlace::Path(path) => write!(f, "installer {path}"),
                    _ => f.write_str("installer"),
                },
            },
        }
    }
}

/// A base in a file: the name of a release, or [`BaseKeys`].
pub(super) struct BaseFormat;

impl ValueFormat<BaseImage> for BaseFormat {
    fn read(&self, reader: &mut DocumentReader, node: &YamlNode) -> Option<BaseImage> {
        match node.scalar() {
            Some(SCRATCH) => Some(BaseImage::Scratch),
            Some(_) => read_release(reader, node),
            None => BaseKeys::FORMAT.read(reader, node)?.into_base(),
        }
    }

    fn print(&self, base: &BaseImage) -> JsonValue {
        match BaseKeys::of(base) {
            Some(keys) => BaseKeys::FORMAT.print(&keys),
            None if *base == BaseImage::Template => JsonValue::Null,
            None => base.to_string().into(),
        }
    }

    fn schema(&self, definitions: &mut SchemaDefinitions) -> JsonValue {
        BaseKeys::FORMAT.schema(definitions)
    }

    fn visit(&self, base: &mut BaseImage, path: &str, visitor: &mut TextVisitor<'_>) {
        if let Some(mut keys) = BaseKeys::of(base) {
            BaseKeys::FORMAT.visit(&mut keys, path, visitor);
            *base = keys.into_base().expect("the keys came from a base");
        }
    }
}

fn release_names() -> [String; RELEASES.len()] {
    RELEASES.map(|(distribution, release, _)| format!("{}-{release}", distribution.as_str()))
}

fn read_release(reader: &mut DocumentReader, node: &YamlNode) -> Option<BaseImage> {
    let text = reader.fixed(node, "a base")?;
    let names = release_names();
    if let Some(index) = RELEASES.iter().position(|(_, _, suite)| *suite == text) {
        let message = format!("`{text}` is a release codename, not a base");
        let hint = format!("use `{}`", names[index]);
        reader.error_hint(DiagnosticCode::UnknownValue, node.place, message, hint);
        return None;
    }
    let names = names.each_ref().map(String::as_str);
    let Some(index) = names.iter().position(|name| *name == text) else {
        let message = format!("`{}` is not a known base", shorten_for_message(text));
        let hint = unknown_base_hint(text, &names);
        reader.error_hint(DiagnosticCode::UnknownValue, node.place, message, hint);
        return None;
    };
    let (distribution, release, _) = RELEASES[index];
    Some(BaseImage::Distribution {
        distribution,
        release: release.to_owned(),
    })
}

/// The fix for a text that is no release. It is often a base that needs a key.
fn unknown_base_hint(text: &str, releases: &[&str]) -> String {
    let is_registry_image = RegistryImage::new(text).parse().is_ok();
    let nearest = nearest_match(text, releases.iter().copied().chain([SCRATCH]));
    if is_registry_image && text.contains([':', '/']) {
        let release = nearest.map(|name| format!("`{name}`, or "));
        let release = release.unwrap_or_default();
        return format!("use {release}`{{ registry: \"{text}\" }}` for a container image");
    }
    match (nearest, text.split_once('@')) {
        (Some(name), _) => format!("did you mean `{name}`?"),
        (None, Some((image, channel))) if !channel.contains(':') => format!(
            "use `{{ image: {}, channel: {} }}`",
            shorten_for_message(image),
            shorten_for_message(channel)
        ),
        _ => {
            let name = if is_registry_image { text } else { "NAME" };
            format!(
                "use one of {}; for a container image, use `{{ registry: {name} }}`; for a \
                 stage, use `{{ stage: {name} }}`",
                releases.join(", ")
            )
        }
    }
}

fn release_schema() -> JsonValue {
    let names = release_names();
    let pattern = format!("^({}|{SCRATCH})$", names.join("|").replace('.', "\\."));
    json!({ "type": ["string", "object"], "examples": names, "pattern": pattern })
}

/// A base that is not a distribution release.
#[derive(FileKeys)]
#[keys(
    what = "a base",
    schema = "From",
    order = "image channel",
    extend = with_keywords(key_count(1, 2), release_schema()),
    check = check_channel(channel, map.chosen),
    hint("url path sha256", "nest it, as in `rootfs: { url: https://..., sha256: ... }`"),
    hint(
        "raw vhd qcow2",
        "use `disk: { path: ... }`: the format is detected automatically"
    ),
)]
struct BaseKeys {
    /// Channel of `image`.
    #[key(CHANNEL_NAME)]
    channel: Option<ChannelName>,
    #[key(flatten)]
    source: BaseSource,
}

/// The keys that select the kind of base.
#[derive(FileKeys)]
enum BaseSource {
    /// Another image of the team, or `TEAM/NAME` for one that is shared with it. The bake uses the
    /// current version in `channel`.
    #[key(INPUT_IMAGE)]
    Image(ImageName),
    /// Tar archive of a root file system, optionally compressed.
    #[key(FileLocationKeys::FORMAT)]
    Rootfs(FilePlace),
    /// Tar archive of an OCI image layout, or the output of `docker save`.
    #[key(FileLocationKeys::FORMAT)]
    Oci(FilePlace),
    /// Image in a container registry, such as `node:22` or `registry.example.com/shop/web:1.4`. Its
    /// tag is resolved once per run.
    #[key(RegistryImageFormat)]
    #[since(Feature::RegistryImages)]
    Registry(RegistryImage),
    /// Raw, VHD or qcow2 disk, optionally compressed. Its partitions and boot chain are kept.
    #[key(FileLocationKeys::FORMAT)]
    Disk(FilePlace),
    /// Runs Packer in one of the team's images and uses the disk that it builds.
    Packer(PackerBuild),
    /// Boots an installer ISO in a VM and uses the installed system. The installation is complete
    /// when the VM restarts.
    Installer(Box<IsoInstallation>),
    /// Azure image. The bake starts a VM from it, or reads its disk with `engine: disk`.
    Azure(AzureImage),
    /// Another stage, with its `env`, `workdir` and `user`. Only as the base of a stage.
    #[key(STAGE_NAME)]
    #[since(Feature::BuildStages)]
    Stage(StageName),
}

impl BaseKeys {
    fn of(base: &BaseImage) -> Option<Self> {
        let (source, channel) = match base.clone() {
            BaseImage::Distribution { .. } | BaseImage::Template | BaseImage::Scratch => {
                return None;
            }
            BaseImage::Stage(name) => (BaseSource::Stage(name), None),
            BaseImage::Image { image, channel } => (BaseSource::Image(image), Some(channel)),
            BaseImage::Registry(image) => (BaseSource::Registry(image), None),
            BaseImage::Azure(image) => (BaseSource::Azure(image), None),
            BaseImage::File(file) => match (file.place, file.format) {
                (FilePlace::Packer(build), _) => (BaseSource::Packer(build), None),
                (FilePlace::Installer(setup), _) => (BaseSource::Installer(setup), None),
                (place, FileFormat::Rootfs) => (BaseSource::Rootfs(place), None),
                (place, FileFormat::Oci) => (BaseSource::Oci(place), None),
                (place, FileFormat::Disk) => (BaseSource::Disk(place), None),
            },
        };
        Some(Self { channel, source })
    }

    fn into_base(self) -> Option<BaseImage> {
        let file = |format, place| Some(BaseImage::File(BaseFile { format, place }));
        match self.source {
            BaseSource::Image(image) => self
                .channel
                .map(|channel| BaseImage::Image { image, channel }),
            BaseSource::Rootfs(place) => file(FileFormat::Rootfs, place),
            BaseSource::Oci(place) => file(FileFormat::Oci, place),
            BaseSource::Disk(place) => file(FileFormat::Disk, place),
            BaseSource::Packer(build) => file(FileFormat::Disk, FilePlace::Packer(build)),
            BaseSource::Installer(setup) => file(FileFormat::Disk, FilePlace::Installer(setup)),
            BaseSource::Registry(image) => Some(BaseImage::Registry(image)),
            BaseSource::Stage(name) => Some(BaseImage::Stage(name)),
            BaseSource::Azure(image) => Some(BaseImage::Azure(image)),
        }
    }
}

fn check_channel(
    reader: &mut DocumentReader,
    node: &YamlNode,
    channel: &Option<ChannelName>,
    source: Option<&str>,
) {
    match (source, channel) {
        (Some("image"), None) => {
            let message = "a base image requires a channel";
            let hint = "add `channel: ...`, such as `channel: stable`";
            reader.error_hint(DiagnosticCode::MissingKey, node.place, message, hint);
        }
        (Some("rootfs" | "oci" | "disk" | "registry"), Some(_)) => {
            let message = "`channel` applies only to `image`";
            reader.error(DiagnosticCode::Contradiction, node.place, message);
        }
        // The image is right, so this is no `NoEffect`, which fails `oast validate` and a first run.
        (Some(source), Some(_)) if source != "image" => {
            let message = format!("`channel` has no effect with `{source}`");
            reader.warn(
                DiagnosticCode::Contradiction,
                node.place,
                message,
                "remove `channel`",
            );
        }
        _ => {}
    }
}
