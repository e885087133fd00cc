//! Parses a resource file, and reports all its problems at once.

use std::collections::BTreeMap;

pub use super::{DAYS_KEPT_MAX, RUNS_KEPT_MAX, UNIFORM_MAX};
use super::{Resource, ResourceDocument, ResourceKind};
use crate::document::{CheckedDocument, DiagnosticCode, DocumentReader, TextSpan};
use crate::format::ValueFormat;
use crate::names::TeamName;

/// The maximum number of documents in one file.
pub const RESOURCES_MAX: usize = 1_000;

/// Parses a file with one resource per document. `file` is the name that diagnostics show.
pub fn parse_resources(file: &str, text: &str) -> CheckedDocument<Vec<Resource>> {
    let (mut reader, documents) = DocumentReader::open(file, text);
    if documents.is_empty() && !reader.failed() {
        let place = TextSpan {
            line: 1,
            column: 1,
            ..TextSpan::default()
        };
        reader.error(DiagnosticCode::Documents, place, "the file is empty");
    }
    if let Some(beyond) = documents.get(RESOURCES_MAX) {
        reader.error(
            DiagnosticCode::TooLarge,
            beyond.place,
            format!("a file can contain at most {RESOURCES_MAX} resources"),
        );
    }
    let mut first: BTreeMap<(ResourceKind, TeamName, String), usize> = BTreeMap::new();
    let mut resources = Vec::new();
    for document in documents.iter().take(RESOURCES_MAX) {
        reader.enter_team(document.get("spec"));
        let Some(resource) = ResourceDocument::FORMAT.read(&mut reader, document) else {
            continue;
        };
        let (kind, name) = (resource.kind(), resource.name().to_owned());
        let identity = (kind, resource.team().clone(), name.clone());
        if let Some(line) = first.insert(identity, document.place.line) {
            let message = format!("the {} `{name}` is declared twice", kind.as_str());
            reader.error_hint(
                DiagnosticCode::Contradiction,
                document.place,
                message,
                format!("it was first declared on line {line}"),
            );
        }
        resources.push(resource);
    }
    let value = if reader.failed() {
        None
    } else {
        Some(resources)
    };
    CheckedDocument {
        value,
        problems: reader.finish(),
    }
}
