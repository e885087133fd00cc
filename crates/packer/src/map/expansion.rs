//! Expands `{{ user "x" }}` in the parts of a JSON template that are compared, not read as text:
//! names of builds, filters, and the settings from which a source's kind is inferred.

use crate::engine::{self, ActionContext};
use crate::environment::EvalEnvironment;
use crate::settings::BlockSettings;
use crate::value::HclValue;
use crate::variables::TemplateValues;

/// The settings that are compared or searched as they stand.
const COMPARED: [&str; 18] = [
    "collections_path",
    "command_wrapper",
    "communicator",
    "except",
    "firmware",
    "image_sku",
    "inventory_file",
    "iso_url",
    "iso_urls",
    "name",
    "only",
    "override",
    "playbook_file",
    "qemu_binary",
    "qemuargs",
    "roles_path",
    "shutdown_command",
    "source",
];

/// Expands the texts of a JSON template.
#[derive(Clone, Copy)]
pub(super) struct JsonExpansion<'a> {
    pub(super) values: &'a TemplateValues,
    pub(super) around: EvalEnvironment<'a>,
}

impl JsonExpansion<'_> {
    /// A text with its variables and functions expanded. It stays as it is if a value is missing or
    /// an action is wrong, which its reader then reports.
    pub(super) fn text(self, text: &str) -> String {
        let variables = |name: &str| self.values.variable(name).cloned();
        let context = ActionContext {
            around: self.around,
            fields: &[],
            variables: Some(&variables),
            environment: None,
            build: None,
            leaves_fields: true,
        };
        match engine::expand_template_string(text, context) {
            Ok(HclValue::Text(expanded)) => expanded,
            _ => text.to_owned(),
        }
    }

    /// Expands the compared settings of a block.
    pub(super) fn apply(self, block: &mut BlockSettings) {
        for name in COMPARED {
            if let Some(value) = block.value_mut(name) {
                self.expand(value);
            }
        }
    }

    fn expand(self, value: &mut HclValue) {
        match value {
            HclValue::Text(text) => *text = self.text(text),
            HclValue::List(items) => items.iter_mut().for_each(|item| self.expand(item)),
            // The keys of `override` are names of builds. Its values are expanded when they are read.
            HclValue::Object(items) => {
                let old_items = std::mem::take(items).into_iter();
                *items = old_items
                    .map(|(name, item)| (self.text(&name), item))
                    .collect();
            }
            _ => {}
        }
    }
}
