//! The `ansible` step.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{RUN_TIMEOUT, STEP_DURATION, SecretUse, StepNetwork, VARIABLES};
use crate::format::*;
use crate::units::TimeSpan;

/// An Ansible playbook that runs against the image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "`ansible`",
    schema = "Ansible",
    check = check_paths,
    if_text(
        DiagnosticCode::WrongType,
        "`ansible` must be a map of keys and values",
        "use `ansible: { playbook: ansible/site.yml }`"
    ),
    hint("secrets", "move it out of `ansible`, to the same level"),
    hint("inventory hosts", "the inventory contains only the image: use `hosts: all` in the play"),
    hint("vars extraVars", "use `variables` instead"),
    hint(
        "roles collections",
        "roles are taken from the playbook's directory: commit them, or list them in a `requirements` file"
    ),
)]
pub struct AnsibleStep {
    /// Path of the playbook in the repository. Its plays should use `hosts: all`.
    #[key(TextRule::Source)]
    pub playbook: String,
    /// Repository directory that the playbook can access. Default: the playbook's directory.
    #[serde(default)]
    #[key(TextRule::Source)]
    pub folder: Option<String>,
    /// Extra variables. Do not put secrets here.
    #[serde(default)]
    #[key(VARIABLES)]
    pub variables: BTreeMap<String, String>,
    /// Runs only tasks with one of these tags. Default: all tasks.
    #[serde(default)]
    #[key(ListOf(FixedText(read_tag)))]
    pub tags: Vec<String>,
    /// Skips tasks with one of these tags.
    #[serde(default)]
    #[key(ListOf(FixedText(read_tag)))]
    pub skip_tags: Vec<String>,
    /// Galaxy requirements file within `folder`. Its roles and collections are downloaded first and
    /// are not added to the image.
    #[serde(default)]
    #[key(TextRule::Source)]
    pub requirements: Option<String>,
    /// Maximum duration of the step.
    #[key(STEP_DURATION, default = RUN_TIMEOUT)]
    pub timeout: TimeSpan,
    /// Network access, as for `run`.
    #[serde(default)]
    #[key(default)]
    pub network: StepNetwork,
    /// The secrets that the playbook receives.
    #[serde(default)]
    #[key(skip)]
    pub secrets: Vec<SecretUse>,
    /// The user that a template's provisioner logs in as. Without one, the play runs as root.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[key(skip)]
    #[since(Feature::TemplateLogins)]
    pub login: Option<String>,
    /// The inventory of a template's provisioner, in INI format.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[key(skip)]
    #[since(Feature::TemplateLogins)]
    pub inventory: Option<String>,
    /// Further arguments of `ansible-playbook`, from a template's provisioner.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[key(skip)]
    #[since(Feature::TemplateLogins)]
    pub arguments: Vec<String>,
}

impl AnsibleStep {
    /// Returns the repository directory that the playbook can access.
    pub fn folder(&self) -> &str {
        match &self.folder {
            Some(folder) => folder,
            None => self
                .playbook
                .rsplit_once('/')
                .map_or(".", |(folder, _)| folder),
        }
    }
}

/// Rejects a playbook or requirements file outside `folder`.
fn check_paths(reader: &mut DocumentReader, node: &YamlNode, play: &AnsibleStep) {
    let folder = play.folder().trim_start_matches("./").trim_end_matches('/');
    let is_inside = |path: &str| {
        let below = path.trim_start_matches("./").strip_prefix(folder);
        let inside = folder.is_empty() || folder == ".";
        inside || below.is_some_and(|rest| rest.starts_with('/')) || path.contains("${{")
    };
    if let Some(requirements) = &play.requirements
        && !is_inside(requirements)
        && !folder.contains("${{")
    {
        let message = format!("`{requirements}` is not in the directory that the play can access");
        let hint = "put it beside the playbook, or set `folder` to a directory that contains both";
        reader.error_hint(DiagnosticCode::Contradiction, node.place, message, hint);
    }
    if !is_inside(&play.playbook) && !folder.contains("${{") {
        let message = format!(
            "the playbook `{}` is not in `{}`, the only directory that the play can access",
            shorten_for_message(&play.playbook),
            shorten_for_message(folder)
        );
        let place = node.place_of("playbook");
        reader.error_hint(
            DiagnosticCode::Contradiction,
            place,
            message,
            "set `folder` to a directory that contains both",
        );
    }
}

fn read_tag(reader: &mut DocumentReader, node: &YamlNode) -> Option<String> {
    let tag = reader.fixed(node, "a tag")?;
    let good = |b: u8| b.is_ascii_alphanumeric() || b"-_.".contains(&b);
    if tag.bytes().all(good) && !tag.starts_with('-') {
        return Some(tag.to_owned());
    }
    reader.error(
        DiagnosticCode::Text,
        node.place,
        format!("`{}` is not a valid tag", shorten_for_message(tag)),
    );
    None
}
