//! Images from container registries, and the logins for those registries.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::{BakeSpec, BaseImage};
use crate::document::YamlKey;
pub use crate::document::image_reference::{DOCKER_HUB, ImageReference, registry_host};
use crate::feature::uses_no_features;
use crate::format::*;
use crate::names::SecretName;

/// The manifest digest that each image has had since the start of a run, by its full
/// [`ImageReference`].
pub type ImagePins = BTreeMap<String, String>;

/// An image in a container registry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegistryImage {
    /// The name as written, such as `node:22`.
    pub reference: String,
    /// Where it is written, such as `line 3 of Dockerfile`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub place: Option<String>,
}

// `BaseImage::Registry` declares the feature.
uses_no_features!(RegistryImage);

impl RegistryImage {
    /// An image without a source location.
    pub fn new(reference: impl Into<String>) -> Self {
        Self {
            reference: reference.into(),
            place: None,
        }
    }

    /// Splits the name into its parts.
    ///
    /// # Errors
    /// A message that continues a sentence starting with the name.
    pub fn parse(&self) -> Result<ImageReference, String> {
        self.reference.parse()
    }
}

impl fmt::Display for RegistryImage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.reference)
    }
}

/// A [`RegistryImage`] in a file: its name.
pub(super) struct RegistryImageFormat;

impl ValueFormat<RegistryImage> for RegistryImageFormat {
    fn read(&self, reader: &mut DocumentReader, node: &YamlNode) -> Option<RegistryImage> {
        Some(RegistryImage {
            reference: reader.ruled(node, TextRule::Image)?,
            place: Some(format!("line {} of the pipeline file", node.place.line)),
        })
    }

    fn print(&self, image: &RegistryImage) -> JsonValue {
        image.reference.as_str().into()
    }

    fn schema(&self, definitions: &mut SchemaDefinitions) -> JsonValue {
        TextRule::Image.schema(definitions)
    }

    fn visit(&self, image: &mut RegistryImage, path: &str, visitor: &mut TextVisitor<'_>) {
        visitor(path, TextRule::Image, &mut image.reference);
    }
}

/// The login for a container registry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "a registry login",
    schema = "RegistryLogin",
    if_text(
        DiagnosticCode::WrongType,
        "a registry login must be a map of keys and values",
        "use `{ secret: NAME }`"
    ),
    hint(
        "password token",
        "store it with `oast secret set`, and use `secret: NAME`"
    ),
    hint("username", "use `user` instead")
)]
pub struct RegistryLogin {
    /// The team's secret that holds `USER:PASSWORD`, or only the password if `user` is set. An
    /// access token counts as a password.
    #[key(SECRET_NAME)]
    #[since(Feature::RegistryImages, unless = is_never_unused)]
    pub secret: SecretName,
    /// The user name, if the secret holds only the password.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[key(TextRule::Filled)]
    #[since(Feature::RegistryImages)]
    pub user: Option<String>,
}

/// A required key always uses its feature.
const fn is_never_unused(_: &SecretName) -> bool {
    false
}

/// Checks a key of `bake.registries`.
pub(super) fn check_registry_host(reader: &mut DocumentReader, key: &YamlKey, _: &YamlNode) {
    let text = key.text.as_str();
    let hint = match registry_host(text) {
        Some(host) if host == text => return,
        Some(host) => format!("use `{host}`"),
        None => "specify only the host and port, such as `docker.io` or `hub.example.com:5000`"
            .to_owned(),
    };
    let message = format!(
        "`{}` is not a valid registry name",
        shorten_for_message(text)
    );
    reader.error_hint(DiagnosticCode::Address, key.place, message, hint);
}

impl BakeSpec {
    /// The registry images that the bake starts from. One that is named twice appears twice.
    pub fn registry_images(&self) -> Vec<&RegistryImage> {
        let bases = self.bases();
        let images = bases.filter_map(|base| match base {
            BaseImage::Registry(image) => Some(image),
            _ => None,
        });
        images.collect()
    }

    /// The secrets of the registries from which the bake pulls images.
    pub fn registry_secrets(&self) -> Vec<SecretName> {
        let images = self.registry_images().into_iter();
        let logins = images.filter_map(|image| self.registries.get(&image.parse().ok()?.host));
        logins.map(|login| login.secret.clone()).collect()
    }
}
