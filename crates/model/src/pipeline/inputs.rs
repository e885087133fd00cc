//! Substitutes the values of a run for `${{ inputs.NAME }}` in a pipeline.
//!
//! ```yaml
//! inputs:
//!   version: { type: string, default: "1.27" }
//! bake:
//!   steps:
//!     - env: { VERSION: "${{ inputs.version }}" }
//!     - run: fetch-release "$VERSION"
//! ```
//!
//! Spaces inside the braces are ignored, and `$${{` is a literal `${{`. Commands, environment
//! variables, paths, packages, URLs and checks can contain inputs. Names, durations and sizes
//! cannot, so the file alone determines what a run can affect. A `string` input must reach a
//! command through `env`, because the shell would otherwise execute its value.
//!
//! [`crate::document::expression`] validates the references when the file is read. [`resolve_inputs`]
//! substitutes the values, once per run.

use std::collections::BTreeMap;

use crate::document::expression::{TextPiece, needs_substitution, split_pieces};
use crate::document::reader::shorten_for_message;
use crate::format::ValueFormat;
use crate::pipeline::{InputKind, InputValue, Pipeline};
use crate::units::parse_bool;

/// The maximum length of an input's value.
pub const VALUE_BYTES_MAX: usize = 16 << 10;

/// Why the inputs of a run cannot be substituted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InputError {
    /// A value is required.
    #[error("the input `{name}` is required{}: pass --var {name}=...", description_suffix(.description))]
    Missing {
        /// The input.
        name: String,
        /// Its description.
        description: Option<String>,
    },
    /// The pipeline declares no such input.
    #[error("the pipeline has no input `{name}`{}", did_you_mean_suffix(.nearest))]
    Unknown {
        /// The given name.
        name: String,
        /// The most similar declared name.
        nearest: Option<String>,
    },
    /// The value has the wrong type.
    #[error("the input `{name}` must be {}, not {given:?}", describe_accepted_values(*.kind))]
    Type {
        /// The input.
        name: String,
        /// The expected type.
        kind: InputKind,
        /// The given value.
        given: String,
    },
    /// The value is too long.
    #[error(
        "the value of the input `{name}` is {length} bytes, but the limit is {VALUE_BYTES_MAX}"
    )]
    TooLong {
        /// The input.
        name: String,
        /// Its length.
        length: usize,
    },
    /// A text is invalid after substitution, such as a path that leaves the repository.
    #[error("at {place}: {reason}")]
    Expression {
        /// Where in the pipeline, such as `bake.steps[2].run`.
        place: String,
        /// The reason.
        reason: String,
    },
}

fn description_suffix(description: &Option<String>) -> String {
    description
        .as_ref()
        .map(|text| format!(" ({text})"))
        .unwrap_or_default()
}

/// Describes the values that a type accepts.
pub(crate) const fn describe_accepted_values(kind: InputKind) -> &'static str {
    match kind {
        InputKind::String => "a string",
        InputKind::Bool => "true or false",
        InputKind::Number => "a whole number",
    }
}

fn did_you_mean_suffix(nearest: &Option<String>) -> String {
    nearest
        .as_ref()
        .map(|name| format!(", did you mean `{name}`?"))
        .unwrap_or_default()
}

/// Reads a value for an input as it is written on a command line.
pub fn read_value(name: &str, kind: InputKind, text: &str) -> Result<InputValue, InputError> {
    if text.len() > VALUE_BYTES_MAX {
        return Err(InputError::TooLong {
            name: name.to_owned(),
            length: text.len(),
        });
    }
    let value = match kind {
        InputKind::String => Some(InputValue::String(text.to_owned())),
        InputKind::Bool => parse_bool(text.trim()).map(InputValue::Bool),
        InputKind::Number => text.trim().parse().ok().map(InputValue::Number),
    };
    value.ok_or_else(|| InputError::Type {
        name: name.to_owned(),
        kind,
        given: text.to_owned(),
    })
}

/// Returns the pipeline of one run, with every input replaced by its value or default.
///
/// All problems with the given values are returned together.
pub fn resolve_inputs(
    pipeline: &Pipeline,
    input_values: &BTreeMap<String, String>,
) -> Result<Pipeline, Vec<InputError>> {
    let mut errors = Vec::new();
    let mut values: BTreeMap<&str, String> = BTreeMap::new();
    for (name, text) in input_values {
        match pipeline.inputs.get(name) {
            Some(input) => match read_value(name, input.kind, text) {
                Ok(value) => drop(values.insert(name, value.to_string())),
                Err(error) => errors.push(error),
            },
            None => {
                let input_names = pipeline.inputs.keys().map(String::as_str);
                let nearest =
                    crate::document::suggest::nearest_match(name, input_names).map(str::to_owned);
                errors.push(InputError::Unknown {
                    name: name.clone(),
                    nearest,
                });
            }
        }
    }
    for (name, input) in &pipeline.inputs {
        if input_values.contains_key(name) {
            continue;
        }
        match (&input.default, input.required) {
            (Some(default), _) => drop(values.insert(name, default.to_string())),
            (None, true) => errors.push(InputError::Missing {
                name: name.clone(),
                description: input.description.clone(),
            }),
            // An optional input without a default has the zero value of its type.
            (None, false) => {
                let empty = match input.kind {
                    InputKind::String => "",
                    InputKind::Bool => "false",
                    InputKind::Number => "0",
                };
                values.insert(name, empty.to_owned());
            }
        }
    }
    if !errors.is_empty() {
        return Err(errors);
    }
    let mut resolved = pipeline.clone();
    Pipeline::FORMAT.visit(&mut resolved, "", &mut |place, rule, text| {
        if !needs_substitution(text) {
            return;
        }
        let validation =
            substitute_inputs(text, &values).and_then(|filled| match rule.validate(&filled) {
                Ok(()) => Ok(filled),
                Err(wrong) => Err(format!("`{}` {wrong}", shorten_for_message(&filled))),
            });
        match validation {
            Ok(filled) => *text = filled,
            Err(reason) => errors.push(InputError::Expression {
                place: place.to_owned(),
                reason,
            }),
        }
    });
    if errors.is_empty() {
        Ok(resolved)
    } else {
        Err(errors)
    }
}

fn substitute_inputs(text: &str, values: &BTreeMap<&str, String>) -> Result<String, String> {
    let mut filled = String::with_capacity(text.len());
    for piece in split_pieces(text)? {
        match piece {
            TextPiece::Literal(literal) => filled.push_str(literal),
            TextPiece::Input(name) => {
                filled.push_str(
                    values
                        .get(name)
                        .ok_or_else(|| format!("there is no input `{name}`"))?,
                );
            }
        }
    }
    Ok(filled)
}
