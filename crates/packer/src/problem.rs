//! Template diagnostics with source locations.

use oast_model::document::{Diagnostic, DiagnosticCode, DiagnosticSeverity, TextSpan};

/// Maximum problems kept per template.
const PROBLEMS_MAX: usize = 200;

/// Maximum message length. A message may quote a template value, and becomes the reason of a failed
/// run.
const MESSAGE_MAX: usize = 600;

/// A byte range in a source file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct HclSpan {
    /// The file's number.
    pub file: u16,
    /// The first byte.
    pub start: u32,
    /// The byte after the last.
    pub end: u32,
}

impl HclSpan {
    /// From the start of this to the end of the other.
    pub const fn to(self, other: HclSpan) -> HclSpan {
        HclSpan {
            end: other.end,
            ..self
        }
    }
}

/// The fix for an unknown key, given the most similar valid one.
pub(crate) fn unknown_key_hint(near: Option<&str>) -> String {
    match near {
        Some(near) => format!("did you mean `{near}`?"),
        None => "remove it".to_owned(),
    }
}

/// One problem.
#[derive(Debug, Clone, PartialEq)]
pub struct TemplateProblem {
    /// The kind of problem.
    pub code: DiagnosticCode,
    /// Whether it prevents using the template.
    pub severity: DiagnosticSeverity,
    /// Its location.
    pub span: HclSpan,
    /// A one-sentence description.
    pub message: String,
    /// How to fix it.
    pub hint: Option<String>,
}

impl TemplateProblem {
    /// An error.
    pub fn new(code: DiagnosticCode, span: HclSpan, message: impl Into<String>) -> Self {
        Self {
            code,
            severity: DiagnosticSeverity::Error,
            span,
            message: message.into(),
            hint: None,
        }
    }

    /// The text is not valid HCL or JSON.
    pub fn syntax(span: HclSpan, message: impl Into<String>) -> Self {
        Self::new(DiagnosticCode::Syntax, span, message)
    }

    /// A key that its format does not have. `owner` names what holds it, and `near` is the most
    /// similar valid key.
    pub fn unknown_key(span: HclSpan, name: &str, owner: &str, near: Option<&str>) -> Self {
        let message = format!("unknown key `{name}` in {owner}");
        Self::new(DiagnosticCode::UnknownKey, span, message).hint(unknown_key_hint(near))
    }

    /// A duplicate definition.
    pub fn duplicate(span: HclSpan, message: impl Into<String>) -> Self {
        Self::new(DiagnosticCode::DuplicateKey, span, message)
    }

    /// A feature that is valid for Packer but unsupported here.
    pub fn refused(span: HclSpan, message: impl Into<String>) -> Self {
        Self::new(DiagnosticCode::PackerRefused, span, message)
    }

    /// An expression that cannot be evaluated.
    pub fn expression(span: HclSpan, message: impl Into<String>) -> Self {
        Self::new(DiagnosticCode::PackerExpression, span, message)
    }

    /// An undefined name.
    pub fn reference(span: HclSpan, message: impl Into<String>) -> Self {
        Self::new(DiagnosticCode::PackerReference, span, message)
    }

    /// Adds a hint.
    #[must_use]
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    /// Downgrades the problem to a warning.
    #[must_use]
    pub fn warning(mut self) -> Self {
        self.severity = DiagnosticSeverity::Warning;
        self
    }
}

/// An error that has already been reported. The receiver abandons the current item.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ErrorReported;

/// All problems of a template.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct TemplateProblems(Vec<TemplateProblem>);

impl TemplateProblems {
    /// Adds a problem, unless it is a duplicate.
    pub fn push(&mut self, problem: TemplateProblem) -> ErrorReported {
        if self.0.len() < PROBLEMS_MAX && !self.0.contains(&problem) {
            self.0.push(problem);
        }
        ErrorReported
    }

    /// Returns the value, or records the error.
    pub fn take<T>(&mut self, result: Result<T, Box<TemplateProblem>>) -> Option<T> {
        result.map_err(|problem| self.push(*problem)).ok()
    }

    /// Whether the limit on problems is reached.
    pub fn is_full(&self) -> bool {
        self.0.len() >= PROBLEMS_MAX
    }

    /// Whether the template cannot be used.
    pub fn failed(&self) -> bool {
        self.0
            .iter()
            .any(|problem| problem.severity == DiagnosticSeverity::Error)
    }

    /// In the order in which they were found.
    pub fn iter(&self) -> impl Iterator<Item = &TemplateProblem> {
        self.0.iter()
    }
}

/// A file that was read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TemplateSource {
    /// Its path, as shown to users.
    pub name: String,
    /// Its text.
    pub text: String,
    /// The byte offsets of its lines.
    lines: Vec<usize>,
}

fn truncate_message(text: &str) -> String {
    match text.char_indices().nth(MESSAGE_MAX) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text.to_owned(),
    }
}

/// The files that were read. An [`HclSpan`] refers to one of them.
#[derive(Debug, Clone, Default)]
pub struct SourceFiles(Vec<TemplateSource>);

impl SourceFiles {
    /// Adds a file and returns its number.
    pub fn add(&mut self, name: impl Into<String>, text: impl Into<String>) -> u16 {
        let number = u16::try_from(self.0.len()).unwrap_or(u16::MAX);
        let text = text.into();
        let ends = text.match_indices('\n').map(|(end, _)| end + 1);
        self.0.push(TemplateSource {
            name: name.into(),
            lines: std::iter::once(0).chain(ends).collect(),
            text,
        });
        number
    }

    /// Returns a file's number, adding the file if it is new.
    pub fn get_or_add(&mut self, name: &str, text: &str) -> u16 {
        let is_same = |file: &TemplateSource| file.name == name && file.text == text;
        let existing_index = self.0.iter().position(is_same);
        match existing_index.and_then(|number| u16::try_from(number).ok()) {
            Some(number) => number,
            None => self.add(name, text),
        }
    }

    /// The file that contains a span.
    pub fn get(&self, span: HclSpan) -> Option<&TemplateSource> {
        self.0.get(usize::from(span.file))
    }

    /// All files.
    pub fn iter(&self) -> impl Iterator<Item = &TemplateSource> {
        self.0.iter()
    }

    /// The line on which a span starts, counted from 1.
    pub fn line(&self, span: HclSpan) -> usize {
        let start = span.start as usize;
        self.get(span)
            .map_or(1, |file| file.lines.partition_point(|line| *line <= start))
            .max(1)
    }

    fn place(&self, span: HclSpan) -> TextSpan {
        let text = self.get(span).map_or("", |file| file.text.as_str());
        let mut offset = (span.start as usize).min(text.len());
        while !text.is_char_boundary(offset) {
            offset -= 1;
        }
        let before = &text[..offset];
        let line_start = before.rfind('\n').map_or(0, |end| end + 1);
        // Highlight only the span's first line.
        let length = (span.end as usize).saturating_sub(offset);
        let line_rest = text[offset..].find('\n').unwrap_or(text.len() - offset);
        TextSpan {
            line: self.line(span),
            column: before[line_start..].chars().count() + 1,
            offset,
            length: length.min(line_rest).max(1),
        }
    }

    /// Converts a problem to the farm's common diagnostic format.
    pub fn diagnostic(&self, problem: &TemplateProblem) -> Diagnostic {
        Diagnostic {
            code: problem.code,
            severity: problem.severity,
            file: self
                .get(problem.span)
                .map_or_else(|| "<template>".to_owned(), |file| file.name.clone()),
            place: self.place(problem.span),
            path: String::new(),
            message: truncate_message(&problem.message),
            hint: problem.hint.as_deref().map(truncate_message),
        }
    }

    /// All problems, in the order of files and lines.
    pub fn diagnostics(&self, problems: &TemplateProblems) -> Vec<Diagnostic> {
        let mut sorted: Vec<&TemplateProblem> = problems.iter().collect();
        sorted.sort_by_key(|problem| problem.span);
        sorted.into_iter().map(|p| self.diagnostic(p)).collect()
    }
}
