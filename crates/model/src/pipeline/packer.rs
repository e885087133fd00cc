//! `bake.packer`, a template that is translated to steps, and `bake.from.packer`, a Packer run.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::rules::PatternSubject;
use super::{FileLocationKeys, FilePlace, GlobList, VARIABLES};
use crate::document::YamlValue;
use crate::format::*;
use crate::names::{ChannelName, ImageName, SecretName};
use crate::units::TimeSpan;

/// The default timeout of a Packer build.
pub const PACKER_TIMEOUT: TimeSpan = TimeSpan::from_secs(60 * 60);
/// The maximum timeout of a Packer build or an installer.
pub(super) const BUILD_TIMEOUT_MAX: TimeSpan = TimeSpan::from_secs(12 * 60 * 60);
/// The maximum number of entries in `vars`.
const VALUES_MAX: usize = 1_000;
/// The longest user name that Linux accepts.
const LOGIN_BYTES_MAX: usize = 32;
const VARS: TableOf<PackerValueFormat> = TableOf("`vars`", PackerValueFormat, any_key);

/// A Packer template in the repository, with the options for reading it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "`packer`",
    schema = "Packer",
    if_text(
        DiagnosticCode::WrongType,
        "`packer` must be a map with the key `template`",
        "use `packer: { template: $TEXT }`"
    ),
    hint("var variables", "use `vars` instead"),
    hint("varFile var-file", "use `varFiles` instead, which takes a list"),
    hint("file path", "use `template` instead"),
    hint("from", "move it out of `packer`, to the same level")
)]
pub struct PackerTemplate {
    /// Path of an HCL or JSON template, or of a directory whose files form one template.
    #[key(TextRule::Source)]
    pub template: String,
    /// Variable files. Later files override earlier ones.
    #[serde(default)]
    #[key(ListOf(TextRule::Source))]
    pub var_files: Vec<String>,
    /// Variable values, written as on Packer's command line or as `{ secret: NAME }`.
    #[serde(default)]
    #[key(VARS, read = read_vars)]
    pub vars: BTreeMap<String, PackerValue>,
    /// Locations of ISOs and disks that the template names by a local path or without a checksum,
    /// such as `/iso/rhel.iso: { url: https://..., sha256: ... }`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[key(TableOf("`downloads`", FileLocationKeys::FORMAT, any_key))]
    pub downloads: BTreeMap<String, FilePlace>,
    /// Builds to include, such as `qemu.web`. One build must remain. Default: all builds.
    #[serde(default)]
    #[key(GlobList(PatternSubject::Builds))]
    pub only: Vec<String>,
    /// Builds and post-processors to exclude.
    #[serde(default)]
    #[key(GlobList(PatternSubject::Builds))]
    pub except: Vec<String>,
    /// Sets `allowSecretsInImage` for the template's provisioners that receive a secret.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[since(Feature::StrictImages)]
    pub allow_secrets_in_image: Option<bool>,
    /// The user that provisioners run as. Default: the source's `ssh_username`, otherwise `root`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[key(FixedText(read_user))]
    #[since(Feature::TemplateLogins)]
    pub user: Option<String>,
}

/// Whether `useradd` accepts a name, and it is safe in a path and in `sudoers`.
pub fn is_login_name(name: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte);
    name.starts_with(|first: char| first.is_ascii_alphabetic() || first == '_')
        && name.len() <= LOGIN_BYTES_MAX
        && name.bytes().all(is_plain)
}

fn read_user(reader: &mut DocumentReader, node: &YamlNode) -> Option<String> {
    let name = reader.fixed(node, "a user")?;
    if is_login_name(name) {
        return Some(name.to_owned());
    }
    let message = format!(
        "`{}` is not a valid user name; use a name such as root",
        shorten_for_message(name)
    );
    reader.error(DiagnosticCode::Text, node.place, message);
    None
}

fn read_vars(
    reader: &mut DocumentReader,
    node: &YamlNode,
) -> Option<BTreeMap<String, PackerValue>> {
    let vars = VARS.read(reader, node)?;
    if vars.len() > VALUES_MAX {
        let message = format!("at most {VALUES_MAX} variables are allowed here");
        reader.error(DiagnosticCode::OutOfRange, node.place, message);
    }
    Some(vars)
}

/// The value of a template variable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, UsesFeatures)]
#[serde(rename_all = "snake_case")]
pub enum PackerValue {
    /// A value as on Packer's command line.
    Text(String),
    /// A team secret. Only scripts receive its value.
    Secret(SecretName),
}

/// A value as on Packer's command line, or a team secret.
#[derive(FileKeys)]
#[keys(
    what = "the value of a variable",
    schema = "PackerValue",
    extend = json!({ "type": ["string", "number", "boolean", "object"] }),
    hint("*", "use Packer's command-line syntax for an object: `'{ a = 1 }'`"),
)]
struct SecretVariable {
    /// Name of a team secret. Only scripts receive its value.
    #[key(SECRET_NAME)]
    secret: SecretName,
}

/// A text, or a [`SecretVariable`].
struct PackerValueFormat;

impl ValueFormat<PackerValue> for PackerValueFormat {
    fn read(&self, reader: &mut DocumentReader, node: &YamlNode) -> Option<PackerValue> {
        match &node.value {
            YamlValue::Scalar { .. } => reader.text(node).map(PackerValue::Text),
            YamlValue::List(_) => {
                let message = "the value of a variable must be a string, found a list";
                let hint = "use Packer's command-line syntax for a list: `'[\"a\", \"b\"]'`";
                reader.error_hint(DiagnosticCode::WrongType, node.place, message, hint);
                None
            }
            YamlValue::Map(_) | YamlValue::Binary(_) => {
                let variable = SecretVariable::FORMAT.read(reader, node)?;
                Some(PackerValue::Secret(variable.secret))
            }
        }
    }

    fn print(&self, value: &PackerValue) -> JsonValue {
        match value.clone() {
            PackerValue::Text(text) => text.into(),
            PackerValue::Secret(secret) => SecretVariable::FORMAT.print(&SecretVariable { secret }),
        }
    }

    fn schema(&self, definitions: &mut SchemaDefinitions) -> JsonValue {
        SecretVariable::FORMAT.schema(definitions)
    }

    fn visit(&self, value: &mut PackerValue, path: &str, visitor: &mut TextVisitor<'_>) {
        if let PackerValue::Text(text) = value {
            visitor(path, TextRule::Any, text);
        }
    }
}

/// A Packer run whose output disk is the base.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "a Packer build",
    schema = "PackerBuild",
    hint("vars var", "use `variables` instead"),
    hint("path file", "use `template` instead"),
    hint("output disk", "use `artifact` instead")
)]
pub struct PackerBuild {
    /// Own or shared image that contains Packer and the tools that the template's builders need.
    #[key(INPUT_IMAGE)]
    pub image: ImageName,
    /// Channel of that image, such as `stable`.
    #[key(CHANNEL_NAME)]
    pub channel: ChannelName,
    /// Path of the template in the repository. The build can use all files in its directory.
    #[key(TextRule::Source)]
    pub template: String,
    /// Values of the template's variables. Do not put secrets here.
    #[serde(default)]
    #[key(VARIABLES)]
    pub variables: BTreeMap<String, String>,
    /// Path of the output disk, relative to the template's directory. Default: the only new disk
    /// file there.
    #[serde(default)]
    #[key(TextRule::Source)]
    pub artifact: Option<String>,
    /// Maximum duration of the build.
    #[key(DurationIn("a build's timeout", ONE_SECOND, BUILD_TIMEOUT_MAX), default = PACKER_TIMEOUT)]
    pub timeout: TimeSpan,
}
