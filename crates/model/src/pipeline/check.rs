//! Parses pipeline and policy files, and reports all their problems at once.

use super::policy::PolicyDocument;
use super::{Pipeline, PipelinePolicy};
use crate::document::{CheckedDocument, DiagnosticCode, DocumentReader, TextSpan};
use crate::format::ValueFormat;

/// Parses a pipeline file. `file` is the name that diagnostics show.
pub fn parse_pipeline(file: &str, text: &str) -> CheckedDocument<Pipeline> {
    let (mut reader, documents) = DocumentReader::open(file, text);
    let start = TextSpan {
        line: 1,
        column: 1,
        ..TextSpan::default()
    };
    reader.enter_team(documents.first());
    let value = match documents.as_slice() {
        [] if reader.failed() => None,
        [] => {
            let hint = "run `oast init` to create a starter pipeline";
            reader.error_hint(DiagnosticCode::Documents, start, "the file is empty", hint);
            None
        }
        [document] => Pipeline::FORMAT.read(&mut reader, document),
        [document, second, ..] => {
            let hint = "a file can contain only one pipeline; put resources for `oast apply` in separate files";
            reader.error_hint(
                DiagnosticCode::Documents,
                second.place,
                "unexpected second YAML document",
                hint,
            );
            Pipeline::FORMAT.read(&mut reader, document)
        }
    };
    let value = value.filter(|_| !reader.failed());
    CheckedDocument {
        value,
        problems: reader.finish(),
    }
}

/// Parses a file with one policy per document. `file` is the name that diagnostics show.
pub fn parse_policies(file: &str, text: &str) -> CheckedDocument<Vec<PipelinePolicy>> {
    let (mut reader, documents) = DocumentReader::open(file, text);
    if documents.is_empty() && !reader.failed() {
        let start = TextSpan {
            line: 1,
            column: 1,
            ..TextSpan::default()
        };
        let hint = "restore the file, or remove `source.policy_file` to run without policies";
        reader.error_hint(DiagnosticCode::Documents, start, "the file is empty", hint);
    }
    let policies: Option<Vec<PipelinePolicy>> = documents
        .iter()
        .map(|document| {
            Some(
                PolicyDocument::FORMAT
                    .read(&mut reader, document)?
                    .into_policy(),
            )
        })
        // Continue after an invalid document.
        .collect::<Vec<_>>()
        .into_iter()
        .collect();
    let value = policies.filter(|_| !reader.failed());
    CheckedDocument {
        value,
        problems: reader.finish(),
    }
}
