//! A diagnostic: the problem, its location and a suggested fix.
//!
//! A diagnostic is plain data, because the ledger also stores it as the reason for a failed run.
//! The CLI renders source excerpts; [`Diagnostic`]'s `Display` is the one-line form for editors.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The kind of problem. The codes are stable and documented.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[expect(
    missing_docs,
    reason = "each code's meaning is the text that `explain` returns"
)]
pub enum DiagnosticCode {
    #[serde(rename = "OAST-P0001")]
    Syntax,
    #[serde(rename = "OAST-P0002")]
    Tab,
    #[serde(rename = "OAST-P0003")]
    DuplicateKey,
    #[serde(rename = "OAST-P0004")]
    TooLarge,
    #[serde(rename = "OAST-P0005")]
    Alias,
    #[serde(rename = "OAST-P0006")]
    Documents,
    #[serde(rename = "OAST-P0007")]
    Unreadable,
    #[serde(rename = "OAST-P0101")]
    UnknownKey,
    #[serde(rename = "OAST-P0102")]
    MissingKey,
    #[serde(rename = "OAST-P0103")]
    WrongType,
    #[serde(rename = "OAST-P0104")]
    NoChoice,
    #[serde(rename = "OAST-P0105")]
    SeveralChoices,
    #[serde(rename = "OAST-P0106")]
    UnknownValue,
    #[serde(rename = "OAST-P0107")]
    OutOfRange,
    #[serde(rename = "OAST-P0201")]
    Name,
    #[serde(rename = "OAST-P0202")]
    Duration,
    #[serde(rename = "OAST-P0203")]
    Size,
    #[serde(rename = "OAST-P0204")]
    Amount,
    #[serde(rename = "OAST-P0205")]
    Path,
    #[serde(rename = "OAST-P0206")]
    Glob,
    #[serde(rename = "OAST-P0207")]
    Cron,
    #[serde(rename = "OAST-P0208")]
    Timezone,
    #[serde(rename = "OAST-P0209")]
    Address,
    #[serde(rename = "OAST-P0210")]
    Secret,
    #[serde(rename = "OAST-P0211")]
    Text,
    #[serde(rename = "OAST-P0301")]
    UnknownInput,
    #[serde(rename = "OAST-P0302")]
    Expression,
    #[serde(rename = "OAST-P0303")]
    InputNotHere,
    #[serde(rename = "OAST-P0304")]
    InputInCommand,
    #[serde(rename = "OAST-P0305")]
    InputDeclaration,
    #[serde(rename = "OAST-P0401")]
    Contradiction,
    #[serde(rename = "OAST-P0402")]
    NoEffect,
    #[serde(rename = "OAST-P0601")]
    PackerRefused,
    #[serde(rename = "OAST-P0602")]
    PackerReference,
    #[serde(rename = "OAST-P0603")]
    PackerExpression,
    #[serde(rename = "OAST-P0701")]
    Dockerfile,
    /// A code from a newer version.
    #[serde(other, rename = "OAST-P0000")]
    Other,
}

impl DiagnosticCode {
    /// Every code of this program, in order.
    pub const ALL: [DiagnosticCode; 36] = [
        DiagnosticCode::Syntax,
        DiagnosticCode::Tab,
        DiagnosticCode::DuplicateKey,
        DiagnosticCode::TooLarge,
        DiagnosticCode::Alias,
        DiagnosticCode::Documents,
        DiagnosticCode::Unreadable,
        DiagnosticCode::UnknownKey,
        DiagnosticCode::MissingKey,
        DiagnosticCode::WrongType,
        DiagnosticCode::NoChoice,
        DiagnosticCode::SeveralChoices,
        DiagnosticCode::UnknownValue,
        DiagnosticCode::OutOfRange,
        DiagnosticCode::Name,
        DiagnosticCode::Duration,
        DiagnosticCode::Size,
        DiagnosticCode::Amount,
        DiagnosticCode::Path,
        DiagnosticCode::Glob,
        DiagnosticCode::Cron,
        DiagnosticCode::Timezone,
        DiagnosticCode::Address,
        DiagnosticCode::Secret,
        DiagnosticCode::Text,
        DiagnosticCode::UnknownInput,
        DiagnosticCode::Expression,
        DiagnosticCode::InputNotHere,
        DiagnosticCode::InputInCommand,
        DiagnosticCode::InputDeclaration,
        DiagnosticCode::Contradiction,
        DiagnosticCode::NoEffect,
        DiagnosticCode::PackerRefused,
        DiagnosticCode::PackerReference,
        DiagnosticCode::PackerExpression,
        DiagnosticCode::Dockerfile,
    ];

    /// The stable text.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Syntax => "OAST-P0001",
            Self::Tab => "OAST-P0002",
            Self::DuplicateKey => "OAST-P0003",
            Self::TooLarge => "OAST-P0004",
            Self::Alias => "OAST-P0005",
            Self::Documents => "OAST-P0006",
            Self::Unreadable => "OAST-P0007",
            Self::UnknownKey => "OAST-P0101",
            Self::MissingKey => "OAST-P0102",
            Self::WrongType => "OAST-P0103",
            Self::NoChoice => "OAST-P0104",
            Self::SeveralChoices => "OAST-P0105",
            Self::UnknownValue => "OAST-P0106",
            Self::OutOfRange => "OAST-P0107",
            Self::Name => "OAST-P0201",
            Self::Duration => "OAST-P0202",
            Self::Size => "OAST-P0203",
            Self::Amount => "OAST-P0204",
            Self::Path => "OAST-P0205",
            Self::Glob => "OAST-P0206",
            Self::Cron => "OAST-P0207",
            Self::Timezone => "OAST-P0208",
            Self::Address => "OAST-P0209",
            Self::Secret => "OAST-P0210",
            Self::Text => "OAST-P0211",
            Self::UnknownInput => "OAST-P0301",
            Self::Expression => "OAST-P0302",
            Self::InputNotHere => "OAST-P0303",
            Self::InputInCommand => "OAST-P0304",
            Self::InputDeclaration => "OAST-P0305",
            Self::Contradiction => "OAST-P0401",
            Self::NoEffect => "OAST-P0402",
            Self::PackerRefused => "OAST-P0601",
            Self::PackerReference => "OAST-P0602",
            Self::PackerExpression => "OAST-P0603",
            Self::Dockerfile => "OAST-P0701",
            Self::Other => "OAST-P0000",
        }
    }
}

impl fmt::Display for DiagnosticCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// Whether the file can be used despite the problem.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DiagnosticSeverity {
    /// The file cannot be used.
    Error,
    /// The file can be used, but probably does not do what was intended.
    Warning,
}

impl DiagnosticSeverity {
    /// The severity as one word.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Error => "error",
            Self::Warning => "warning",
        }
    }
}

/// A span of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct TextSpan {
    /// The byte offset.
    pub offset: usize,
    /// The line, counted from 1.
    pub line: usize,
    /// The column in characters, counted from 1.
    pub column: usize,
    /// Its length in bytes, within its first line.
    pub length: usize,
}

/// One problem in a file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Diagnostic {
    /// The kind of problem.
    pub code: DiagnosticCode,
    /// Whether the file can be used.
    pub severity: DiagnosticSeverity,
    /// The file as its reader named it.
    pub file: String,
    /// The position in the file.
    pub place: TextSpan,
    /// The path in the document, such as `bake.steps[2].run`; empty for the whole document.
    #[serde(default)]
    pub path: String,
    /// A description of the problem, without a full stop.
    pub message: String,
    /// A suggested fix, if one is known.
    #[serde(default)]
    pub hint: Option<String>,
}

impl fmt::Display for Diagnostic {
    /// `file:line:column: error[code]: message`, on one line whatever the message holds.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let TextSpan { line, column, .. } = self.place;
        let severity = self.severity.as_str();
        write!(
            f,
            "{}:{line}:{column}: {severity}[{}]: {}",
            self.file,
            self.code,
            one_line(&self.message)
        )
    }
}

fn one_line(text: &str) -> String {
    text.replace(['\n', '\r'], " ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_code_is_stored_as_its_text_and_a_newer_one_can_be_read() {
        for code in DiagnosticCode::ALL {
            let json = serde_json::to_string(&code).expect("json");
            assert_eq!(json, format!("{:?}", code.as_str()));
            assert_eq!(
                serde_json::from_str::<DiagnosticCode>(&json).expect("read"),
                code
            );
        }
        assert_eq!(
            serde_json::from_str::<DiagnosticCode>("\"OAST-P9999\"").expect("read"),
            DiagnosticCode::Other
        );
    }
}
