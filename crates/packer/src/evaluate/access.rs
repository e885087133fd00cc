//! Attribute and index access, and string interpolation.

use std::collections::BTreeMap;

use oast_model::document::suggest::nearest_match;

use super::{EvalResult, EvalScope, eval_error};
use crate::problem::TemplateProblem;
use crate::syntax::{ExprKind, HclExpr, HclSpan};
use crate::value::{DeferredPiece, DeferredReference, DeferredValue, HclNumber, HclType, HclValue};

/// A string under construction.
#[derive(Default)]
pub(super) struct TextBuilder {
    pieces: Vec<DeferredPiece>,
    /// The known text since the last deferred piece.
    pub(super) known: String,
}

impl TextBuilder {
    pub(super) fn push_deferred(&mut self, later: DeferredValue) {
        for piece in later.pieces {
            match piece {
                DeferredPiece::Text(text) => self.known.push_str(&text),
                gap => {
                    if !self.known.is_empty() {
                        let known_text = std::mem::take(&mut self.known);
                        self.pieces.push(DeferredPiece::Text(known_text));
                    }
                    self.pieces.push(gap);
                }
            }
        }
    }

    pub(super) fn finish(mut self) -> HclValue {
        if self.pieces.is_empty() {
            return HclValue::Text(self.known);
        }
        if !self.known.is_empty() {
            self.pieces.push(DeferredPiece::Text(self.known));
        }
        HclValue::Later(DeferredValue {
            pieces: self.pieces,
        })
    }
}

/// The keys and items that a `for` iterates over.
pub(super) fn iteration_pairs(
    value: HclValue,
    span: HclSpan,
) -> EvalResult<Vec<(HclValue, HclValue)>> {
    match value {
        HclValue::List(items) => {
            let keys = (0_i64..).map(HclValue::from);
            Ok(keys.zip(items).collect())
        }
        HclValue::Object(items) => Ok(items
            .into_iter()
            .map(|(key, value)| (HclValue::Text(key), value))
            .collect()),
        other => eval_error(
            span,
            format!("`for` requires a list or an object, found {}", other.kind()),
        ),
    }
}

pub(super) fn expect_bool(value: HclValue, span: HclSpan) -> EvalResult<bool> {
    match HclType::Bool.convert(value) {
        Ok(HclValue::Bool(truth)) => Ok(truth),
        Ok(_) => eval_error(span, "expected true or false, found null"),
        Err(why) => eval_error(span, why),
    }
}

pub(super) fn expect_number(value: HclValue, span: HclSpan) -> EvalResult<HclNumber> {
    match HclType::Number.convert(value) {
        Ok(HclValue::Number(number)) => Ok(number),
        Ok(_) => eval_error(span, "expected a number, found null"),
        Err(why) => eval_error(span, why),
    }
}

pub(super) fn finite_number(float: f64, span: HclSpan) -> EvalResult {
    match HclNumber::from_float(float) {
        Some(number) => Ok(HclValue::Number(number)),
        None => eval_error(span, "the result is too large"),
    }
}

pub(super) fn unknown_name(name: &str, scope: EvalScope<'_>, span: HclSpan) -> EvalResult {
    let mut known_names: Vec<&str> = scope.roots.keys().copied().collect();
    let mut frame = scope.frame;
    while let Some(inner) = frame {
        known_names.push(inner.name);
        frame = inner.outer;
    }
    let mut problem = TemplateProblem::reference(span, format!("unknown name `{name}`"));
    problem = match nearest_match(name, known_names.iter().copied()) {
        Some(near) => problem.hint(format!("did you mean `{near}`?")),
        None if scope.roots.contains_key("var") => problem.hint(format!(
            "use `var.{name}` for a variable, or `\"{name}\"` for a string"
        )),
        None => problem,
    };
    Err(Box::new(problem))
}

/// Looks up an attribute of an object.
pub(super) fn get_attribute(
    value: HclValue,
    name: &str,
    of: &HclExpr,
    span: HclSpan,
) -> EvalResult {
    match value {
        HclValue::Later(later) => Ok(HclValue::Later(deferred_field(&later, name))),
        HclValue::Object(mut items) => match items.remove(name) {
            Some(item) => Ok(item),
            None => Err(Box::new(missing_field(&items, name, of, span))),
        },
        HclValue::List(_) => {
            let message = format!("a list has no attribute `{name}`");
            let hint = format!("use `[*].{name}` to read it from each item");
            Err(Box::new(
                TemplateProblem::expression(span, message).hint(hint),
            ))
        }
        other => eval_error(span, format!("{} has no attribute `{name}`", other.kind())),
    }
}

/// An attribute of a value that a plugin supplies is also deferred to that plugin.
fn deferred_field(later: &DeferredValue, name: &str) -> DeferredValue {
    match later.pieces.as_slice() {
        [DeferredPiece::Gap(DeferredReference::Plugin(path))] => {
            DeferredValue::of(DeferredReference::Plugin(format!("{path}.{name}")))
        }
        [DeferredPiece::Gap(DeferredReference::Machine(path))] => {
            DeferredValue::of(DeferredReference::Machine(format!("{path}.{name}")))
        }
        _ => later.derived(),
    }
}

fn missing_field(
    items: &BTreeMap<String, HclValue>,
    name: &str,
    of: &HclExpr,
    span: HclSpan,
) -> TemplateProblem {
    let message = match &of.kind {
        ExprKind::Name(root) if root == "var" => format!("no variable `{name}` is declared"),
        ExprKind::Name(root) if root == "local" => format!("no local `{name}` is declared"),
        _ => format!("the object has no attribute `{name}`"),
    };
    let problem = TemplateProblem::reference(span, message);
    match nearest_match(name, items.keys().map(String::as_str)) {
        Some(near) => problem.hint(format!("did you mean `{near}`?")),
        None => match &of.kind {
            ExprKind::Name(root) if root == "var" => {
                problem.hint(format!("declare it: `variable \"{name}\" {{}}`"))
            }
            _ => problem,
        },
    }
}

pub(super) fn get_by_index(
    value: HclValue,
    by: &HclValue,
    of: &HclExpr,
    span: HclSpan,
) -> EvalResult {
    if let Some(later) = by.find_deferred() {
        return Ok(HclValue::Later(later.derived()));
    }
    match value {
        HclValue::Later(later) => Ok(HclValue::Later(later.derived())),
        HclValue::Object(_) => match by.to_text() {
            Some(name) => get_attribute(value, &name, of, span),
            None => eval_error(span, format!("a key must be a string, found {}", by.kind())),
        },
        HclValue::List(mut items) => {
            let place = expect_number(by.clone(), span)?.as_integer();
            let place = place.and_then(|place| usize::try_from(place).ok());
            match place.filter(|place| *place < items.len()) {
                Some(place) => Ok(items.swap_remove(place)),
                None => eval_error(
                    span,
                    format!(
                        "the list has {} items, so index {by} is out of range",
                        items.len()
                    ),
                ),
            }
        }
        other => eval_error(span, format!("{} cannot be indexed", other.kind())),
    }
}
