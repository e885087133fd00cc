//! What is wrong with a Dockerfile, and where.

use std::fmt;

use oast_model::document::{Diagnostic, DiagnosticCode, DiagnosticSeverity, TextSpan};

/// A problem at one line of a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DockerfileError {
    /// The file's path in the repository.
    pub file: String,
    /// The first line of the instruction, starting at 1.
    pub line: u32,
    /// The cause, without a full stop.
    pub message: String,
    /// The fix.
    pub hint: String,
}

impl DockerfileError {
    /// The problem as a diagnostic that marks its line in `text`, the content of its file.
    pub fn diagnostic(&self, severity: DiagnosticSeverity, text: &str) -> Diagnostic {
        let line = usize::try_from(self.line).unwrap_or(1).max(1);
        let before = text.split_inclusive('\n').take(line - 1);
        let offset: usize = before.map(str::len).sum();
        Diagnostic {
            code: DiagnosticCode::Dockerfile,
            severity,
            file: self.file.clone(),
            place: TextSpan {
                offset,
                line,
                column: 1,
                length: text[offset..].lines().next().map_or(0, str::len),
            },
            path: String::new(),
            message: self.message.clone(),
            hint: Some(self.hint.clone()),
        }
    }
}

impl fmt::Display for DockerfileError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (file, line) = (&self.file, self.line);
        write!(f, "{file}:{line}: {}; {}", self.message, self.hint)
    }
}

impl std::error::Error for DockerfileError {}

/// A problem whose place the caller knows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct InstructionError {
    pub message: String,
    pub hint: String,
    /// Whether the only problem is a variable whose value is not known before the bake.
    pub is_deferred: bool,
}

pub(crate) type InstructionResult<T> = Result<T, InstructionError>;

impl InstructionError {
    pub(crate) fn new(message: impl Into<String>, hint: impl Into<String>) -> InstructionError {
        InstructionError {
            message: message.into(),
            hint: hint.into(),
            is_deferred: false,
        }
    }

    pub(crate) fn at(self, file: &str, line: u32) -> DockerfileError {
        DockerfileError {
            file: file.to_owned(),
            line,
            message: self.message,
            hint: self.hint,
        }
    }
}

/// Shorthand for an error result.
pub(crate) fn instruction_error<T>(
    message: impl Into<String>,
    hint: impl Into<String>,
) -> InstructionResult<T> {
    Err(InstructionError::new(message, hint))
}

/// A hint that names the nearest of the known words, or else all of them.
pub(crate) fn suggestion_hint(word: &str, candidates: &[&str]) -> String {
    match oast_model::document::suggest::nearest_match(word, candidates.iter().copied()) {
        Some(nearest) => format!("did you mean `{nearest}`?"),
        None if candidates.is_empty() => "remove it".to_owned(),
        None => format!("use one of {}", candidates.join(", ")),
    }
}
