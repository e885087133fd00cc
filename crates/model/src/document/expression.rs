//! Parses and checks the `${{ inputs.NAME }}` references in a text.
//!
//! [`crate::pipeline::inputs`] describes the syntax and substitutes the values.

use std::collections::BTreeMap;

use super::{DiagnosticCode, DocumentReader, YamlNode};

const OPEN: &str = "${{";
const CLOSE: &str = "}}";
const ESCAPED: &str = "$${{";

/// The declared inputs, and whether the text being read can contain string inputs.
#[derive(Debug, Default)]
pub struct InputScope {
    /// Where each input may be used, by name.
    pub declared: BTreeMap<String, InputUse>,
    /// Set while a command is read.
    pub in_command: bool,
}

/// Where a declared input may be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InputUse {
    /// In any text, because its values mean nothing to a shell.
    Anywhere,
    /// Not in commands, where the shell would execute its value.
    OutsideCommands,
}

/// A part of a text: a literal, or the name of an input.
pub(crate) enum TextPiece<'t> {
    Literal(&'t str),
    Input(&'t str),
}

pub(crate) fn split_pieces(text: &str) -> Result<Vec<TextPiece<'_>>, String> {
    let mut pieces = Vec::new();
    let mut rest = text;
    while let Some(at) = rest.find(OPEN) {
        if at > 0 && rest.as_bytes()[at - 1] == b'$' {
            // `$${{`: the literal keeps one dollar.
            pieces.push(TextPiece::Literal(&rest[..at - 1]));
            pieces.push(TextPiece::Literal(OPEN));
            rest = &rest[at + OPEN.len()..];
            continue;
        }
        pieces.push(TextPiece::Literal(&rest[..at]));
        let inner = &rest[at + OPEN.len()..];
        let end = inner
            .find(CLOSE)
            .ok_or_else(|| format!("`{OPEN}` has no closing `{CLOSE}`"))?;
        let expression = inner[..end].trim();
        let name = expression
            .strip_prefix("inputs.")
            .filter(|name| is_name(name))
            .ok_or_else(|| {
                format!(
                    "`{expression}` is not an input: only `{OPEN} inputs.NAME {CLOSE}` is supported"
                )
            })?;
        pieces.push(TextPiece::Input(name));
        rest = &inner[end + CLOSE.len()..];
    }
    pieces.push(TextPiece::Literal(rest));
    Ok(pieces)
}

/// The rule of an input's name: a letter or `_`, then letters, digits, `_` and `-`.
pub fn is_name(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
        && text
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || b == b'_' || b == b'-')
}

/// Whether a text needs substitution or unescaping.
pub fn needs_substitution(text: &str) -> bool {
    text.contains(OPEN)
}

/// Reports invalid input references in a text.
pub fn check_input_references(reader: &mut DocumentReader, node: &YamlNode, text: &str) {
    if !needs_substitution(text) {
        return;
    }
    let pieces = match split_pieces(text) {
        Ok(pieces) => pieces,
        Err(reason) => {
            let hint = format!("use `{ESCAPED}` for a literal `{OPEN}`");
            reader.error_hint(DiagnosticCode::Expression, node.place, reason, hint);
            return;
        }
    };
    for piece in pieces {
        let TextPiece::Input(name) = piece else {
            continue;
        };
        match reader.scope.declared.get(name) {
            None => {
                let message = format!("there is no input `{name}`");
                let declared_names = reader.scope.declared.keys().map(String::as_str);
                let hint = match crate::document::suggest::nearest_match(name, declared_names) {
                    Some(near) => format!("did you mean `{near}`?"),
                    None => format!(
                        "declare it under `inputs:` as `{name}: {{ type: string, required: true }}`"
                    ),
                };
                reader.error_hint(DiagnosticCode::UnknownInput, node.place, message, hint);
            }
            Some(InputUse::OutsideCommands) if reader.scope.in_command => {
                let message = format!(
                    "the string input `{name}` cannot be used in a command, because the shell would execute its contents"
                );
                let variable = name.to_ascii_uppercase().replace('-', "_");
                let hint = format!(
                    "pass it in an earlier step: `- env: {{ {variable}: \"{OPEN} inputs.{name} {CLOSE}\" }}`, and use \"${variable}\" here"
                );
                reader.error_hint(DiagnosticCode::InputInCommand, node.place, message, hint);
            }
            Some(_) => {}
        }
    }
}
