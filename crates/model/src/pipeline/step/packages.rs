//! The `packages` step.

use serde::{Deserialize, Serialize};

use crate::document::YamlValue;
use crate::format::*;

pub(crate) const PACKAGE_LIST: BoundedList<ReadWith<TextRule, String>> =
    ListOf(ReadWith(TextRule::Package, read_package))
        .at_most(5_000, "at most $MAX packages can be listed");

/// Distribution packages to install.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "`packages`",
    schema = "Packages",
    extend = short_form_schema(),
    if_text(DiagnosticCode::WrongType, "`packages` must be a list", "use `packages: [nginx-light]`"),
    hint("remove purge", "to remove a package, add a step: `run: apt-get purge -y NAME`"),
    hint("update upgrade", "remove it: the newest available versions are always installed"),
)]
pub struct PackagesStep {
    /// Packages to install, as `name` or `name=version`.
    #[key(PACKAGE_LIST, required, short)]
    pub install: Vec<String>,
    /// Whether to install recommended packages too.
    #[serde(default)]
    pub recommends: bool,
}

/// Reads either a bare list or the map.
pub(super) fn read_packages(reader: &mut DocumentReader, node: &YamlNode) -> Option<PackagesStep> {
    let packages = match node.value {
        YamlValue::List(_) => PackagesStep {
            install: PACKAGE_LIST.read(reader, node)?,
            recommends: false,
        },
        _ => PackagesStep::FORMAT.read(reader, node)?,
    };
    if packages.install.is_empty() {
        reader.error(
            DiagnosticCode::MissingKey,
            node.place,
            "`packages` is empty",
        );
        return None;
    }
    Some(packages)
}

/// Prints the bare list if all other keys have their defaults.
pub(super) fn print_packages(packages: &PackagesStep) -> JsonValue {
    match packages {
        PackagesStep {
            install,
            recommends: false,
        } => PACKAGE_LIST.print(install),
        _ => PackagesStep::FORMAT.print(packages),
    }
}

fn short_form_schema() -> JsonValue {
    let description = "A package, as `name` or `name=version`.";
    let item = json!({ "description": description, "type": ["string", "number", "boolean"] });
    json!({ "type": ["array", "object"], "items": item, "minItems": 1 })
}

fn read_package(reader: &mut DocumentReader, node: &YamlNode) -> Option<String> {
    let package = reader.ruled(node, TextRule::Package)?;
    if reader.is_repeated(&package) {
        let message = format!("`{package}` is listed twice");
        reader.warn(
            DiagnosticCode::Contradiction,
            node.place,
            message,
            "remove one of them",
        );
    }
    Some(package)
}
