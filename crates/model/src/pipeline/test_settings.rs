//! What a boot test gives the image's application: settings, preparatory steps and commands.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::app::is_setting_name;
use super::{AppSpec, BakeStep, BootIn, BootTest, ImageCheck, StepAction, TestSpec, rules};
use crate::document::{YamlKey, YamlValue, suggest};
use crate::format::*;

const VALUE: ReadWith<TextRule, String> = ReadWith(TextRule::Any, read_value);

/// The settings with which a boot test starts the services of `app`. They are plain values: a test
/// receives no secrets.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "`settings`",
    schema = "TestSettings",
    hint("*", "variables belong inside `env`, and files inside `files`")
)]
pub struct TestSettings {
    /// Environment variables by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[key(TableOf("`env`", VALUE, check_variable))]
    #[since(Feature::AppServices)]
    pub env: BTreeMap<String, String>,
    /// Contents of the files in `/run/oast/files`, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[key(TableOf("`files`", VALUE, check_file))]
    #[since(Feature::AppServices)]
    pub files: BTreeMap<String, String>,
}

/// The keys of a boot test that concern the image's application.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
pub struct TestSetup {
    /// Settings with which the services of `app` start in this test.
    #[serde(default, skip_serializing_if = "super::is_default")]
    #[key(default, omit)]
    #[since(Feature::AppServices)]
    pub settings: TestSettings,
    /// `run` and `packages` steps that change the image for this test only, for example to install
    /// a database. Only for `in: namespaces`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[key(ListOf(ReadWith(BakeStep::FORMAT, read_step)).at_most(20, "a test can have at most $MAX steps"))]
    #[since(Feature::AppServices)]
    pub steps: Vec<BakeStep>,
    /// Names of `app.commands` to run, in order, after the boot and before the services start.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[key(ListOf(FixedText(read_command_name)))]
    #[since(Feature::AppServices)]
    pub before: Vec<String>,
    /// The pipeline's `app`, which the source task copies here.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[key(skip)]
    #[since(Feature::AppServices)]
    pub app: Option<Box<AppSpec>>,
}

impl TestSetup {
    /// The entries of `app.needs` that these settings lack.
    pub fn missing_settings<'a>(&self, app: &'a AppSpec) -> Vec<&'a str> {
        let TestSettings { env, files } = &self.settings;
        let needs = app.needs.iter().map(String::as_str);
        let is_missing = |name: &&str| !env.contains_key(*name) && !files.contains_key(*name);
        needs.filter(is_missing).collect()
    }
}

fn read_value(reader: &mut DocumentReader, node: &YamlNode) -> Option<String> {
    if node.get("secret").is_some() {
        let message = "a test cannot receive secrets";
        let hint = "use a test-only value instead";
        reader.error_hint(DiagnosticCode::Secret, node.place, message, hint);
        return None;
    }
    reader.ruled(node, TextRule::Any)
}

fn read_command_name(reader: &mut DocumentReader, node: &YamlNode) -> Option<String> {
    reader.name(node, "a command name").map(str::to_owned)
}

fn check_variable(reader: &mut DocumentReader, key: &YamlKey, _: &YamlNode) {
    let problem = match key.text.starts_with("OAST_") {
        true => Some("begins with `OAST_`, which is reserved".to_owned()),
        false => rules::check_variable_name(&key.text).err(),
    };
    if let Some(problem) = problem {
        let message = format!("`{}` {problem}", shorten_for_message(&key.text));
        reader.error(DiagnosticCode::Text, key.place, message);
    }
}

fn check_file(reader: &mut DocumentReader, key: &YamlKey, _: &YamlNode) {
    if !is_setting_name(&key.text) {
        let message = format!(
            "`{}` is not a valid file name",
            shorten_for_message(&key.text)
        );
        let hint = "use letters, digits, `_`, `-` and `.`; the file is created in /run/oast/files";
        reader.error_hint(DiagnosticCode::Path, key.place, message, hint);
    }
}

/// Reads a step that needs neither the repository nor a secret, which a test task cannot read.
fn read_step(reader: &mut DocumentReader, node: &YamlNode) -> Option<BakeStep> {
    let step = BakeStep::FORMAT.read(reader, node)?;
    let is_supported = match &step.action {
        StepAction::Run(run) => {
            run.script.is_none() && run.secrets.is_empty() && run.caches.is_empty()
        }
        action => matches!(action, StepAction::Packages(_)),
    };
    if !is_supported {
        let message =
            "a test step must be `packages`, or `run` without `script`, `secrets` or `caches`";
        let hint = "copy files in `bake.steps`, or write them with a `run` step";
        reader.error_hint(DiagnosticCode::Contradiction, node.place, message, hint);
        return None;
    }
    Some(step)
}

/// Checks each boot test against the pipeline's `app`.
pub(super) fn check_test_setups(
    reader: &mut DocumentReader,
    pipeline: &YamlNode,
    app: &Option<Box<AppSpec>>,
    tests: &[TestSpec],
) {
    let Some(YamlValue::List(nodes)) = pipeline.get("test").map(|node| &node.value) else {
        return;
    };
    let app = app.as_deref().filter(|app| app.has_processes());
    let mut on_azure = None;
    for (test, node) in tests.iter().zip(nodes) {
        if let (TestSpec::Boot(test), Some(node)) = (test, node.get("boot")) {
            check_setup(reader, node, app, test);
            // These tests share one VM, whose services start once.
            if test.place == BootIn::Azure && *on_azure.get_or_insert(&test.setup) != &test.setup {
                let message = "the boot tests on Azure have different `settings` or `before`";
                let hint = "merge them into one test";
                reader.error_hint(DiagnosticCode::Contradiction, node.place, message, hint);
            }
        }
    }
}

fn check_setup(
    reader: &mut DocumentReader,
    node: &YamlNode,
    app: Option<&AppSpec>,
    test: &BootTest,
) {
    let setup = &test.setup;
    if !setup.steps.is_empty() && test.place != BootIn::Namespaces {
        let message = "a test that boots the disk cannot have `steps`";
        let hint = "move them to a second test with `in: namespaces`";
        let place = node.place_of("steps");
        reader.error_hint(DiagnosticCode::Contradiction, place, message, hint);
    }
    let Some(app) = app else {
        for key in ["settings", "before"] {
            if node.get(key).is_some() {
                let message = format!("`{key}` requires services or commands defined in `app`");
                let hint = format!("add `app` to the pipeline, or remove `{key}`");
                reader.error_hint(
                    DiagnosticCode::Contradiction,
                    node.place_of(key),
                    message,
                    hint,
                );
            }
        }
        return;
    };
    for name in &setup.before {
        if !app.commands.contains_key(name) {
            let command_names = app.commands.keys().map(String::as_str);
            let hint = match suggest::nearest_match(name, command_names) {
                Some(nearest) => format!("did you mean `{nearest}`?"),
                None => "add it to `app.commands`".to_owned(),
            };
            let message = format!("`app.commands` does not define `{name}`");
            let place = node.place_of("before");
            reader.error_hint(DiagnosticCode::UnknownValue, place, message, hint);
        }
    }
    let missing = setup.missing_settings(app);
    if missing.is_empty() {
        return;
    }
    let message = format!(
        "`app.needs` lists {}, which the test does not set",
        missing.join(", ")
    );
    let hint = "add it to the test's `settings.env` or `settings.files`";
    let connects =
        |check: &ImageCheck| matches!(check, ImageCheck::Http(_) | ImageCheck::Tcp { .. });
    if let Some(settings) = node.get("settings") {
        reader.error_hint(DiagnosticCode::MissingKey, settings.place, message, hint);
    } else if test.checks.iter().any(connects) {
        let message = format!("{message}; if the services do not start, their checks are skipped");
        reader.warn(DiagnosticCode::MissingKey, node.place, message, hint);
    }
}
