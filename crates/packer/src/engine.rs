//! Go templates (`{{ ... }}`), used in plugin settings and throughout legacy JSON templates.
//!
//! Only the subset used by image templates is supported: fields, functions with plain arguments,
//! and pipes. Anything else is rejected.

use std::fmt::Write as _;

use oast_model::document::suggest::nearest_match;

use crate::environment::EvalEnvironment;
use crate::functions::{self, times};
use crate::value::{DeferredPiece, DeferredReference, DeferredValue, HclValue};

/// Finds a variable by its name.
pub type VariableLookup<'a> = &'a dyn Fn(&str) -> Option<HclValue>;

/// The context in which actions are evaluated.
#[derive(Clone, Copy)]
pub struct ActionContext<'a> {
    /// Files and the time.
    pub around: EvalEnvironment<'a>,
    /// `{{ .Path }}`: fields and their values.
    pub fields: &'a [(&'a str, &'a str)],
    /// The variables for `{{ user "x" }}`; `None` where that function is unavailable.
    pub variables: Option<VariableLookup<'a>>,
    /// The environment for `{{ env "X" }}`; `None` where that function is unavailable.
    pub environment: Option<&'a dyn Fn(&str) -> String>,
    /// `{{ build_name }}` and `{{ build_type }}`.
    pub build: Option<(&'a str, &'a str)>,
    /// Whether fields are left unexpanded. The fields in a variable are expanded where it is used.
    pub leaves_fields: bool,
}

impl std::fmt::Debug for ActionContext<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ActionContext")
            .field("fields", &self.fields)
            .field("build", &self.build)
            .finish_non_exhaustive()
    }
}

/// Functions, for suggestions.
const NAMES: [&str; 19] = [
    "build",
    "build_name",
    "build_type",
    "clean_resource_name",
    "env",
    "isotime",
    "lower",
    "packer_version",
    "pwd",
    "replace",
    "replace_all",
    "split",
    "strftime",
    "template_dir",
    "timestamp",
    "upper",
    "user",
    "uuid",
    "clean_image_name",
];

/// Expands a template string. A string without `{{` is returned unchanged.
pub fn expand_template_string(text: &str, context: ActionContext<'_>) -> Result<HclValue, String> {
    if !text.contains("{{") {
        return Ok(HclValue::from(text));
    }
    let mut pieces: Vec<DeferredPiece> = Vec::new();
    let mut output = String::new();
    let mut rest = text;
    while let Some(open) = rest.find("{{") {
        let inner = &rest[open + 2..];
        let before = &rest[..open];
        let trim_left = inner.starts_with("- ");
        output.push_str(if trim_left { before.trim_end() } else { before });
        let inner = if trim_left { &inner[1..] } else { inner };
        let Some(close) = end_of(inner) else {
            return Err("`}}` is missing after `{{`".to_owned());
        };
        let action = &inner[..close];
        rest = &inner[close + 2..];
        let trimmed = action.strip_suffix(" -");
        if trimmed.is_some() {
            rest = rest.trim_start();
        }
        let action = trimmed.unwrap_or(action).trim();
        if action.starts_with("/*") {
            continue;
        }
        if context.leaves_fields && action.starts_with('.') {
            let _ = write!(output, "{{{{ {action} }}}}");
            continue;
        }
        match evaluate_pipeline(action, context)? {
            HclValue::Later(later) => {
                if !output.is_empty() {
                    pieces.push(DeferredPiece::Text(std::mem::take(&mut output)));
                }
                pieces.extend(later.pieces);
            }
            value => match value.to_text() {
                Some(text) => output.push_str(&text),
                None => {
                    return Err(format!(
                        "`{{{{{action}}}}}` is {}, which cannot be converted to a string",
                        value.kind()
                    ));
                }
            },
        }
        if output.len() > functions::TEXT_MAX {
            return Err("the result is too long".to_owned());
        }
    }
    output.push_str(rest);
    if pieces.is_empty() {
        return Ok(HclValue::Text(output));
    }
    if !output.is_empty() {
        pieces.push(DeferredPiece::Text(output));
    }
    Ok(HclValue::Later(DeferredValue { pieces }))
}

/// The position of the first `}}` outside quotes.
fn end_of(text: &str) -> Option<usize> {
    let mut quote = None;
    let mut escaped = false;
    for (place, c) in text.char_indices() {
        match quote {
            Some(_) if escaped => escaped = false,
            Some('"') if c == '\\' => escaped = true,
            Some(open) if c == open => quote = None,
            Some(_) => {}
            None if c == '"' || c == '`' => quote = Some(c),
            None if text[place..].starts_with("}}") => return Some(place),
            None => {}
        }
    }
    None
}

/// A word of an action.
#[derive(Debug, PartialEq)]
enum ActionWord {
    Bare(String),
    Text(String),
    Pipe,
}

fn split_action_words(action: &str) -> Result<Vec<ActionWord>, String> {
    let mut words = Vec::new();
    let mut rest = action.trim_start();
    while let Some(c) = rest.chars().next() {
        let length = match c {
            '|' => {
                words.push(ActionWord::Pipe);
                1
            }
            '`' => {
                let end = rest[1..].find('`').ok_or("a quote is not closed")?;
                words.push(ActionWord::Text(rest[1..=end].to_owned()));
                end + 2
            }
            '"' => {
                let mut escaped = false;
                let end = rest[1..].find(|c| {
                    let ends = c == '"' && !escaped;
                    escaped = c == '\\' && !escaped;
                    ends
                });
                let end = end.ok_or("a quote is not closed")?;
                let text = serde_json::from_str(&rest[..end + 2]);
                words.push(ActionWord::Text(
                    text.map_err(|_| "a string has an invalid escape sequence")?,
                ));
                end + 2
            }
            _ => {
                let end = rest
                    .find([' ', '\t', '\n', '|', '"', '`'])
                    .unwrap_or(rest.len());
                words.push(ActionWord::Bare(rest[..end].to_owned()));
                end
            }
        };
        rest = rest[length..].trim_start();
    }
    Ok(words)
}

/// `user "x" | upper`: the result of each part is the last argument of the next.
fn evaluate_pipeline(action: &str, context: ActionContext<'_>) -> Result<HclValue, String> {
    let words = split_action_words(action)?;
    let mut carried: Option<HclValue> = None;
    for part in words.split(|word| *word == ActionWord::Pipe) {
        let Some((first, arguments)) = part.split_first() else {
            return Err(format!(
                "`{{{{{action}}}}}` has an empty command in its pipeline"
            ));
        };
        let mut values = Vec::new();
        for argument in arguments {
            values.push(match argument {
                ActionWord::Text(text) => HclValue::from(text.as_str()),
                ActionWord::Bare(bare) if bare.starts_with('.') => look_up_field(bare, context)?,
                ActionWord::Bare(bare) => match crate::value::HclNumber::parse(bare) {
                    Some(number) => HclValue::Number(number),
                    None => return Err(format!("`{bare}` is not allowed here")),
                },
                ActionWord::Pipe => continue,
            });
        }
        values.extend(carried.take());
        carried = Some(match first {
            ActionWord::Text(text) if values.is_empty() => HclValue::from(text.as_str()),
            ActionWord::Bare(name) if name.starts_with('.') && values.is_empty() => {
                look_up_field(name, context)?
            }
            ActionWord::Bare(name) => call_function(name, &values, context)?,
            _ => return Err(format!("`{{{{{action}}}}}` cannot be parsed")),
        });
    }
    carried.ok_or_else(|| "`{{}}` is empty".to_owned())
}

fn look_up_field(field_text: &str, known: ActionContext<'_>) -> Result<HclValue, String> {
    let name = field_text.trim_start_matches('.');
    let entry = known.fields.iter().find(|(field, _)| *field == name);
    if let Some((_, value)) = entry {
        return Ok(HclValue::from(*value));
    }
    let fields: Vec<String> = known
        .fields
        .iter()
        .map(|(name, _)| format!("`{{{{ .{name} }}}}`"))
        .collect();
    let known = match fields.as_slice() {
        [] => "no substitutions are available here".to_owned(),
        fields => format!("only {} can be used here", fields.join(", ")),
    };
    Err(format!(
        "`{{{{ {field_text} }}}}` is unknown: {known}; use `{{{{ \"{{{{\" }}}}` for braces meant for another program"
    ))
}

fn call_function(
    name: &str,
    values: &[HclValue],
    context: ActionContext<'_>,
) -> Result<HclValue, String> {
    if let Some(later) = values.iter().find_map(HclValue::find_deferred) {
        return Ok(HclValue::Later(later.derived()));
    }
    let text = |at: usize| {
        let text = values.get(at).and_then(HclValue::to_text);
        text.ok_or_else(|| format!("`{name}` needs another string argument"))
    };
    let now = context.around.now;
    let changed = |function: &str, values: &[HclValue]| {
        functions::call_function(function, values, context.around)
    };
    match name {
        "user" => match context.variables {
            Some(variables) => {
                let name = text(0)?;
                let value = variables(&name);
                let value = value.ok_or_else(|| format!("no variable `{name}` is declared"))?;
                match &value {
                    HclValue::Text(text) if text.contains("{{") && !context.leaves_fields => {
                        let inner = ActionContext {
                            variables: None,
                            ..context
                        };
                        expand_template_string(text, inner)
                    }
                    _ => Ok(value),
                }
            }
            None => Err("`user` is supported only in JSON templates; use `${var.NAME}`".to_owned()),
        },
        "env" => match context.environment {
            Some(environment) => Ok(HclValue::Text(environment(&text(0)?))),
            None => Err("`env` is allowed only in `variables`".to_owned()),
        },
        "build_name" | "build_type" => match context.build {
            Some((build, kind)) => Ok(HclValue::from(if name == "build_name" {
                build
            } else {
                kind
            })),
            None => Err(format!("`{name}` has no value here")),
        },
        "build" => {
            let name = text(0)?;
            let unknown = DeferredReference::Machine(format!("build.{name}"));
            Ok(look_up_field(&name, context)
                .unwrap_or_else(|_| HclValue::Later(DeferredValue::of(unknown))))
        }
        "timestamp" => Ok(HclValue::from(now.as_second())),
        "isotime" => match values {
            [] => Ok(HclValue::Text(times::format_rfc3339(now))),
            _ => changed("legacy_isotime", &values[..1]),
        },
        "strftime" => changed("legacy_strftime", values),
        "upper" | "lower" => changed(name, values),
        "clean_resource_name" | "clean_image_name" => changed("clean_resource_name", values),
        "replace_all" | "replace" => {
            // `replace OLD NEW COUNT TEXT`, and without the count for `replace_all`.
            let (old, new, subject) = (text(0)?, text(1)?, text(values.len().saturating_sub(1))?);
            if name == "replace" && text(2)? != "-1" {
                return Err("`replace` with a count is not supported; use `replace_all`".to_owned());
            }
            changed("replace", &[subject.into(), old.into(), new.into()])
        }
        "split" => {
            let (subject, by, at) = (text(0)?, text(1)?, text(2)?);
            let at: usize = at
                .parse()
                .map_err(|_| "`split` requires an index as its last argument".to_owned())?;
            let part = subject.split(by.as_str()).nth(at).map(HclValue::from);
            part.ok_or_else(|| format!("`split` has no result at index {at}"))
        }
        "template_dir" | "pwd" => Ok(HclValue::from(match context.around.folder {
            "" => ".",
            folder => folder,
        })),
        "packer_version" => Ok(HclValue::from(crate::PACKER_VERSION)),
        "uuid" => Err("`uuid` returns a different value each time; use a fixed value".to_owned()),
        "consul_key" | "vault" | "aws_secretsmanager" => Err(format!(
            "`{name}` queries a server; pass the value as a variable"
        )),
        "if" | "range" | "with" | "end" | "else" | "define" | "template" | "block" => Err(format!(
            "`{{{{ {name} }}}}` is an unsupported Go template action"
        )),
        _ => {
            let near = nearest_match(name, NAMES).map(|near| format!("; did you mean `{near}`?"));
            Err(format!(
                "there is no function `{name}`{}",
                near.unwrap_or_default()
            ))
        }
    }
}
