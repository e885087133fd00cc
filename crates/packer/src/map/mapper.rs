//! Shared provisioner support: settings as strings, and steps with source locations.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use oast_model::document::yaml::{self, YamlDialect};
use oast_model::document::{DiagnosticSeverity, TextSpan, YamlNode, text};
use oast_model::pipeline::{BakeStep, FilePlace, OsFamily, SecretDelivery, SecretUse, StepAction};
use oast_model::units::TimeSpan;

use crate::engine::{self, ActionContext};
use crate::environment::EvalEnvironment;
use crate::files::{FileKind, resolve_template_path};
use crate::functions::times::parse_go_duration;
use crate::problem::{ErrorReported, SourceFiles, TemplateProblem, TemplateProblems};
use crate::read::ParsedTemplate;
use crate::settings::{BlockSetting, BlockSettings};
use crate::syntax::HclSpan;
use crate::value::{DeferredPiece, DeferredReference, DeferredValue, HclValue};
use crate::variables::TemplateValues;

/// Packer has no default provisioner timeout; this value stands in for none.
pub(super) const PATIENCE: TimeSpan = TimeSpan::from_secs(4 * 60 * 60);
/// Maximum timeout of a step.
const PATIENCE_MAX: TimeSpan = TimeSpan::from_secs(12 * 60 * 60);

/// Settings of every provisioner that are either handled centrally or ignored.
const COMMON: [&str; 8] = [
    "only",
    "except",
    "override",
    "pause_before",
    "max_retries",
    "timeout",
    "keep_input_artifact",
    "name",
];

/// Maps the parts of one build.
pub(super) struct BuildMapper<'a> {
    pub(super) template: &'a ParsedTemplate,
    pub(super) values: &'a TemplateValues,
    pub(super) around: EvalEnvironment<'a>,
    /// Whether values may be missing.
    pub(super) is_open: bool,
    /// The image's operating system.
    pub(super) os: OsFamily,
    /// Whether the steps run in an Azure VM.
    pub(super) on_azure: bool,
    /// Whether the base is a disk image or an installer's result, with its own boot loader and network tools.
    pub(super) has_disk_base: bool,
    /// Download locations of ISO and disk images, by their names in the template.
    pub(super) downloads: &'a BTreeMap<String, FilePlace>,
    /// Images that have no download location yet.
    pub(super) absent: BTreeSet<String>,
    /// Paths on the temporary disk at which scripts expect files.
    pub(super) laid_out: Vec<String>,
    /// Whether steps may log in, have a launcher and upload.
    pub(super) has_logins: bool,
    /// The account that Packer logs in as, which is the value of `build.User`.
    pub(super) account: Option<String>,
    /// The user that runs the provisioners. Without one, root runs them and nothing logs in.
    pub(super) login: Option<String>,
    /// The provisioner that runs `waagent -deprovision`.
    pub(super) deprovisioned_at: Option<HclSpan>,
    /// Whether the template removes the account that it logs in as.
    pub(super) removes_login: bool,
    /// Names of files put into the image that run Sysprep.
    pub(super) sealing: Vec<String>,
    /// The source's name.
    pub(super) name: &'a str,
    /// The source's type.
    pub(super) kind: &'a str,
    pub(super) files: &'a mut SourceFiles,
    pub(super) problems: &'a mut TemplateProblems,
    /// The variables and secrets that need a value before this can be baked.
    pub(super) needs: BTreeSet<String>,
}

pub(super) type MapResult<T> = Result<T, ErrorReported>;

impl BuildMapper<'_> {
    /// Reports something that is valid for Packer but unsupported here.
    pub(super) fn refuse(
        &mut self,
        span: HclSpan,
        message: impl Into<String>,
        hint: impl Into<String>,
    ) -> ErrorReported {
        self.problems
            .push(TemplateProblem::refused(span, message).hint(hint))
    }

    /// Records that a script deprovisions the machine, if it does.
    pub(super) fn note_deprovisioning(&mut self, script: &str, span: HclSpan) {
        let lines = script.lines().map(str::trim_start);
        let commands = lines.filter(|line| !line.starts_with('#') && line.contains("waagent"));
        for line in commands.filter(|line| line.contains("-deprovision")) {
            self.deprovisioned_at = Some(span);
            self.removes_login |= line.contains("deprovision+user");
        }
    }

    /// Rejects unknown settings.
    pub(super) fn reject_unknown_settings(&mut self, settings: &BlockSettings) -> MapResult<()> {
        settings.ignore(COMMON);
        let mut result = Ok(());
        for (name, span) in settings.unknown() {
            let owner = format!("{} `{}`", settings.kind, settings.label);
            let near = settings.suggestion(&name);
            let problem = TemplateProblem::unknown_key(span, &name, &owner, near.as_deref());
            result = Err(self.problems.push(problem));
        }
        result
    }

    /// Whether a provisioner or post-processor applies to this source.
    pub(super) fn applies_to_source(&self, settings: &BlockSettings) -> bool {
        let source = format!("{}.{}", self.kind, self.name);
        let names_it = |setting: &str| match settings.get(setting).map(|setting| &setting.value) {
            Some(HclValue::List(items)) if !items.is_empty() => {
                let mut names = items.iter().filter_map(HclValue::to_text);
                Some(names.any(|name| name == source || name == self.name))
            }
            _ => None,
        };
        names_it("only").unwrap_or(true) && !names_it("except").unwrap_or(false)
    }

    /// A value with its `{{...}}` expanded as the plugin would.
    pub(super) fn expand_value(
        &mut self,
        value: &HclValue,
        span: HclSpan,
        fields: &[(&str, &str)],
    ) -> MapResult<HclValue> {
        let undeclared = RefCell::new(BTreeSet::new());
        let user = self.account.as_deref().map(|name| ("User", name));
        let fields: Vec<(&str, &str)> = fields.iter().copied().chain(user).collect();
        let fill = |text: &str| {
            let variables = |name: &str| {
                let value = self.values.variable(name).cloned();
                value.or_else(|| {
                    undeclared.borrow_mut().insert(name.to_owned());
                    Some(match self.is_open {
                        // The user who runs Packer may supply a value.
                        true => HclValue::Later(DeferredValue::of(DeferredReference::Variable(
                            format!("var.{name}"),
                        ))),
                        // This matches Packer.
                        false => HclValue::from(""),
                    })
                })
            };
            let context = ActionContext {
                around: self.around,
                fields: &fields,
                variables: self.template.is_json.then_some(&variables),
                environment: None,
                build: Some((self.name, self.kind)),
                leaves_fields: false,
            };
            engine::expand_template_string(text, context)
        };
        let filled = match value {
            HclValue::Text(text) => fill(text),
            HclValue::Later(later) => {
                let mut pieces = Vec::new();
                for piece in &later.pieces {
                    match piece {
                        DeferredPiece::Text(text) => match fill(text) {
                            Ok(HclValue::Later(inner)) => pieces.extend(inner.pieces),
                            Ok(text) => pieces.extend(text.to_text().map(DeferredPiece::Text)),
                            Err(why) => {
                                return Err(self
                                    .problems
                                    .push(TemplateProblem::expression(span, why)));
                            }
                        },
                        gap => pieces.push(gap.clone()),
                    }
                }
                Ok(HclValue::Later(DeferredValue { pieces }))
            }
            other => Ok(other.clone()),
        };
        for name in undeclared.into_inner() {
            let message = format!("no variable `{name}` is declared, so an empty string is used");
            let hint = format!("give it a value: `vars: {{ {name}: ... }}`");
            let problem = TemplateProblem::reference(span, message)
                .hint(hint)
                .warning();
            self.problems.push(problem);
        }
        filled.map_err(|why| self.problems.push(TemplateProblem::expression(span, why)))
    }

    /// The text of a value. An unknown value is rejected, or written as `${var.x}` if values may be
    /// missing.
    pub(super) fn text_of(
        &mut self,
        value: &HclValue,
        span: HclSpan,
        fields: &[(&str, &str)],
    ) -> MapResult<String> {
        let value = self.expand_value(value, span, fields)?;
        let HclValue::Later(later) = &value else {
            return value.to_text().ok_or_else(|| {
                let message = format!("expected a string, found {}", value.kind());
                self.problems
                    .push(TemplateProblem::expression(span, message))
            });
        };
        for piece in &later.pieces {
            if let DeferredPiece::Gap(wait) | DeferredPiece::Made(wait) = piece {
                self.check_deferred(wait, span)?;
            }
        }
        Ok(later.to_string())
    }

    /// Reports a variable without a value. Values that are unknown for other reasons were reported
    /// earlier.
    fn report_missing_variable(&mut self, reference: &str) {
        let mut variables = self.template.variables.iter();
        let is_referenced = |name: &str| reference.strip_prefix("var.") == Some(name);
        let Some(variable) = variables.find(|variable| is_referenced(&variable.name)) else {
            return;
        };
        let name = &variable.name;
        if !self.values.missing.contains(name) {
            return;
        }
        let hint = if variable.is_sensitive {
            format!("to read it from a team secret, set `vars: {{ {name}: {{ secret: NAME }} }}`")
        } else {
            format!("set `vars: {{ {name}: ... }}`, or give the variable a default")
        };
        let message = format!("variable `{name}` has no value, and a step needs it");
        self.problems
            .push(TemplateProblem::reference(variable.span, message).hint(hint));
    }

    /// Checks whether a value may stay unknown, and reports an error if not.
    fn check_deferred(&mut self, wait: &DeferredReference, span: HclSpan) -> MapResult<()> {
        let reference = wait.reference();
        match wait {
            DeferredReference::Variable(_) => {
                self.needs.insert(reference.to_owned());
                if self.is_open {
                    return Ok(());
                }
                self.report_missing_variable(reference);
                Err(ErrorReported)
            }
            DeferredReference::Secret(_) if self.is_open => {
                self.needs.insert(reference.to_owned());
                Ok(())
            }
            DeferredReference::Secret(_) => {
                let message = format!(
                    "the secret `{reference}` would appear in the step, in the ledger and in logs"
                );
                let hint = "pass it only to the script: `environment_vars = [\"NAME=${var.x}\"]`";
                Err(self.refuse(span, message, hint.replace("var.x", reference)))
            }
            DeferredReference::Machine(_) => {
                let message = format!(
                    "`{reference}` is available only while Packer's own machine is running"
                );
                let hint = "Packer's machine does not run during a bake; remove the reference, or \
                    make the value a variable";
                Err(self.refuse(span, message, hint))
            }
            DeferredReference::Outside(_) if self.is_open => Ok(()),
            DeferredReference::Outside(_) => {
                let message = format!("`{reference}` is a file on a user's machine");
                let hint = "put the file in the repository, or make its content a variable";
                Err(self.refuse(span, message, hint))
            }
            DeferredReference::Plugin(_) => {
                let message = format!("`{reference}` is provided by a Packer plugin");
                let hint = "make the value a variable, and look it up before you start the run";
                Err(self.refuse(span, message, hint))
            }
        }
    }

    /// The text of a setting.
    pub(super) fn text(
        &mut self,
        settings: &BlockSettings,
        name: &str,
    ) -> MapResult<Option<String>> {
        match settings.get(name) {
            None => Ok(None),
            Some(setting) => self.text_of(&setting.value, setting.span, &[]).map(Some),
        }
    }

    /// The values of a setting that is a list, or one value.
    pub(super) fn list(
        &mut self,
        settings: &BlockSettings,
        name: &str,
    ) -> MapResult<Vec<BlockSetting>> {
        let Some(setting) = settings.get(name) else {
            return Ok(Vec::new());
        };
        let span = setting.span;
        match &setting.value {
            HclValue::List(items) => Ok(items
                .iter()
                .map(|value| BlockSetting {
                    value: value.clone(),
                    span,
                })
                .collect()),
            HclValue::Later(later) if !self.is_open => {
                let later = later.clone();
                self.check_deferred(later.first_dependency(), span)?;
                Ok(Vec::new())
            }
            HclValue::Object(_) => {
                let message = format!("`{name}` must be a list, found an object");
                Err(self
                    .problems
                    .push(TemplateProblem::expression(span, message)))
            }
            _ => Ok(vec![setting.clone()]),
        }
    }

    /// The texts of a list.
    pub(super) fn texts(&mut self, settings: &BlockSettings, name: &str) -> MapResult<Vec<String>> {
        let items = self.list(settings, name)?;
        items
            .iter()
            .map(|item| self.text_of(&item.value, item.span, &[]))
            .collect()
    }

    /// Whether a setting is true.
    pub(super) fn is_true(&mut self, settings: &BlockSettings, name: &str) -> bool {
        let Some(setting) = settings.get(name) else {
            return false;
        };
        let value = self.expand_value(&setting.value, setting.span, &[]);
        let text = value.ok().and_then(|value| value.to_text());
        // These are the spellings that Go accepts.
        matches!(
            text.as_deref(),
            Some("1" | "t" | "T" | "true" | "True" | "TRUE")
        )
    }

    /// A non-negative integer.
    pub(super) fn number(
        &mut self,
        settings: &BlockSettings,
        name: &str,
    ) -> MapResult<Option<u32>> {
        let Some(text) = self.text(settings, name)? else {
            return Ok(None);
        };
        if let Ok(number) = text.parse() {
            return Ok(Some(number));
        }
        let span = settings
            .get(name)
            .map_or(settings.span, |setting| setting.span);
        let message = format!("`{name}` must be a whole number, found {text:?}");
        Err(self
            .problems
            .push(TemplateProblem::expression(span, message)))
    }

    /// A provisioner's timeout and number of retries.
    pub(super) fn limits(&mut self, settings: &BlockSettings) -> MapResult<(TimeSpan, u32)> {
        let retries = self.number(settings, "max_retries")?.unwrap_or(0);
        let Some(text) = self.text(settings, "timeout")? else {
            return Ok((PATIENCE, retries));
        };
        if self.is_open && text.contains("${") {
            return Ok((PATIENCE, retries));
        }
        let span = settings
            .get("timeout")
            .map_or(settings.span, |setting| setting.span);
        let seconds =
            parse_go_duration(&text).and_then(|length| u64::try_from(length.as_secs()).ok());
        let seconds =
            seconds.filter(|seconds| (1..=PATIENCE_MAX.duration().as_secs()).contains(seconds));
        match seconds {
            Some(seconds) => Ok((TimeSpan::from_secs(seconds), retries)),
            None => {
                let message = format!("`timeout` is {text:?}; it must be between 1s and 12h");
                Err(self
                    .problems
                    .push(TemplateProblem::expression(span, message)))
            }
        }
    }

    /// A file or folder of the repository that a setting names.
    pub(super) fn path(&mut self, raw_path: &str, span: HclSpan) -> MapResult<(String, FileKind)> {
        if self.is_open && raw_path.contains("${") {
            return Ok((raw_path.to_owned(), FileKind::File));
        }
        let resolved_path = resolve_template_path(self.around.files, self.around.folder, raw_path);
        let resolved_path = resolved_path.and_then(|path| {
            let kind = self.around.files.kind(&path);
            kind.map(|kind| (path, kind))
                .ok_or_else(|| "is not in the repository".to_owned())
        });
        resolved_path.map_err(|why| {
            let hint = "commit the files that the step needs, and use paths relative to the \
                template or the repository root";
            let problem = TemplateProblem::reference(span, format!("`{raw_path}` {why}"));
            self.problems.push(problem.hint(hint))
        })
    }

    /// The bytes of a file of the repository.
    pub(super) fn read(&mut self, path: &str, span: HclSpan) -> MapResult<Vec<u8>> {
        if self.is_open && path.contains("${") {
            return Ok(Vec::new());
        }
        self.around.files.read(path).map_err(|why| {
            let message = format!("{path} cannot be read: {why}");
            self.problems
                .push(TemplateProblem::reference(span, message))
        })
    }

    /// The text of a file for another program that accepts only UTF-8.
    pub(super) fn utf8(&mut self, path: &str, span: HclSpan) -> MapResult<String> {
        let bytes = self.read(path, span)?;
        text::decode_utf8(bytes).map_err(|why| {
            let message = format!("{path} cannot be read: {why}");
            self.problems
                .push(TemplateProblem::reference(span, message))
        })
    }

    /// Parses a YAML file as its consumer would. An error is reported at its own line, and the file
    /// then yields nothing.
    pub(super) fn yaml(
        &mut self,
        name: &str,
        text: &str,
        dialect: YamlDialect,
    ) -> MapResult<Option<YamlNode>> {
        let parsed = yaml::parse_as(name, text, dialect);
        let mut result = Ok(());
        for found in parsed.problems {
            let mut problem = TemplateProblem::new(
                found.code,
                self.span_in(name, text, found.place),
                found.message,
            );
            problem.severity = found.severity;
            problem.hint = found.hint;
            let error_reported = self.problems.push(problem);
            if found.severity == DiagnosticSeverity::Error {
                result = Err(error_reported);
            }
        }
        result.map(|()| parsed.documents.into_iter().next())
    }

    /// A span in a file that the template refers to.
    pub(super) fn span_in(&mut self, name: &str, text: &str, place: TextSpan) -> HclSpan {
        let byte = |offset: usize| u32::try_from(offset).unwrap_or(u32::MAX);
        HclSpan {
            file: self.files.get_or_add(name, text),
            start: byte(place.offset),
            end: byte(place.offset + place.length),
        }
    }

    /// A script's variable: either plain, or a team secret that only the script sees.
    pub(super) fn script_variable(
        &mut self,
        name: &str,
        value: &HclValue,
        span: HclSpan,
    ) -> MapResult<Result<String, SecretUse>> {
        let value = self.expand_value(value, span, &[])?;
        if let HclValue::Later(later) = &value
            && let [DeferredPiece::Gap(DeferredReference::Secret(reference))] =
                later.pieces.as_slice()
        {
            if let Some(Some(secret)) = self.values.secrets.get(reference) {
                return Ok(Err(SecretUse {
                    name: secret.clone(),
                    delivery: SecretDelivery::Env(name.to_owned()),
                }));
            }
            if !self.is_open {
                let variable = reference.trim_start_matches("var.");
                let secret = variable.replace('_', "-").to_lowercase();
                let message =
                    format!("the value of `{reference}` is secret but is written in plain text");
                let hint = format!(
                    "run `oast secret set {secret}`, then set `vars: {{ {variable}: {{ secret: \
                     {secret} }} }}`"
                );
                return Err(self.refuse(span, message, hint));
            }
        }
        self.text_of(&value, span, &[]).map(Ok)
    }

    /// Creates a step with its source location.
    pub(super) fn step(
        &self,
        settings: &BlockSettings,
        name: Option<String>,
        action: StepAction,
    ) -> BakeStep {
        let file = self.files.get(settings.span).map(|file| file.name.clone());
        BakeStep {
            name,
            line: u32::try_from(self.files.line(settings.span)).unwrap_or(0),
            file,
            ..BakeStep::new(action)
        }
    }
}
