//! The `systemd` step.

use serde::{Deserialize, Serialize};

use crate::format::*;
use crate::pipeline::rules;

/// Changes to the systemd units of the image.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "`systemd`",
    schema = "Systemd",
    extend = json!({ "minProperties": 1 }),
    check = check_units,
    if_text(
        DiagnosticCode::WrongType,
        "`systemd` must be a map of keys and values",
        "use `systemd: { enable: [nginx.service] }`"
    ),
    hint(
        "start restart",
        "services are not started during a bake: use `enable` to start a service at boot"
    ),
    hint("units copy", "use `install` instead"),
)]
pub struct SystemdStep {
    /// Unit files in the repository to install in `/etc/systemd/system`.
    #[serde(default)]
    #[key(ListOf(ReadWith(TextRule::Source, read_unit_file)))]
    pub install: Vec<String>,
    /// Units to start at boot.
    #[serde(default)]
    #[key(ListOf(TextRule::Unit))]
    pub enable: Vec<String>,
    /// Units not to start at boot.
    #[serde(default)]
    #[key(ListOf(TextRule::Unit))]
    pub disable: Vec<String>,
    /// Units to mask, so that they cannot be started.
    #[serde(default)]
    #[key(ListOf(TextRule::Unit))]
    pub mask: Vec<String>,
    /// Units to unmask.
    #[serde(default)]
    #[key(ListOf(TextRule::Unit))]
    pub unmask: Vec<String>,
    /// Default boot target, such as `multi-user.target`.
    #[serde(default)]
    #[key(TextRule::Unit, read = read_target)]
    pub default: Option<String>,
}

impl SystemdStep {
    /// Returns each operation with its units, in execution order.
    pub fn verbs(&self) -> [(&'static str, &[String]); 6] {
        [
            ("install", &self.install),
            ("unmask", &self.unmask),
            ("disable", &self.disable),
            ("enable", &self.enable),
            ("mask", &self.mask),
            ("set-default", self.default.as_slice()),
        ]
    }
}

fn check_units(reader: &mut DocumentReader, node: &YamlNode, systemd: &SystemdStep) {
    if systemd.verbs().iter().all(|(_, units)| units.is_empty()) {
        reader.error(
            DiagnosticCode::MissingKey,
            node.place,
            "`systemd` must specify at least one unit",
        );
    }
    let both = systemd
        .enable
        .iter()
        .find(|unit| systemd.disable.contains(unit) || systemd.mask.contains(unit));
    if let Some(unit) = both {
        let message = format!(
            "`{}` is listed in `enable`, so it cannot also be disabled or masked",
            shorten_for_message(unit)
        );
        reader.error(DiagnosticCode::Contradiction, node.place, message);
    }
}

fn read_unit_file(reader: &mut DocumentReader, node: &YamlNode) -> Option<String> {
    let path = reader.ruled(node, TextRule::Source)?;
    if let Err(wrong) = rules::unit_file(&path) {
        reader.error(
            DiagnosticCode::Text,
            node.place,
            format!("`{}` {wrong}", shorten_for_message(&path)),
        );
        return None;
    }
    Some(path)
}

fn read_target(reader: &mut DocumentReader, node: &YamlNode) -> Option<String> {
    let target = reader.ruled(node, TextRule::Unit)?;
    if target.ends_with(".target") || target.contains("${{") {
        return Some(target);
    }
    let message = format!(
        "`{}` is not a systemd target; use a name such as multi-user.target",
        shorten_for_message(&target)
    );
    reader.error(DiagnosticCode::Text, node.place, message);
    None
}
