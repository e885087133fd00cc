//! Type constraints, such as `type = list(string)`.

use std::collections::BTreeMap;

use crate::evaluate::EvalResult;
use crate::problem::TemplateProblem;
use crate::syntax::{ExprKind, HclExpr};
use crate::value::{HclType, HclValue, ObjectMember};

/// The type that an expression names.
pub fn kind(expr: &HclExpr) -> EvalResult<HclType> {
    let wrong = |expr: &HclExpr, message: &str| {
        let hint = "use one of string, number, bool, any, list(...), set(...), map(...), \
            tuple([...]), object({...})";
        Err(Box::new(
            TemplateProblem::expression(expr.span, message).hint(hint),
        ))
    };
    // Older templates write simple types in quotes.
    let word = match &expr.kind {
        ExprKind::Name(name) => Some(name.as_str()),
        _ => expr.literal(),
    };
    if let Some(word) = word {
        return match word {
            "string" => Ok(HclType::Text),
            "number" => Ok(HclType::Number),
            "bool" => Ok(HclType::Bool),
            "any" => Ok(HclType::Any),
            "list" => Ok(HclType::List(Box::new(HclType::Any))),
            "set" => Ok(HclType::Set(Box::new(HclType::Any))),
            "map" => Ok(HclType::Map(Box::new(HclType::Any))),
            _ => wrong(expr, &format!("unknown type `{word}`")),
        };
    }
    let ExprKind::Call {
        name, arguments, ..
    } = &expr.kind
    else {
        return wrong(expr, "this is not a valid type");
    };
    match (name.as_str(), arguments.as_slice()) {
        ("list", [of]) => Ok(HclType::List(Box::new(kind(of)?))),
        ("set", [of]) => Ok(HclType::Set(Box::new(kind(of)?))),
        ("map", [of]) => Ok(HclType::Map(Box::new(kind(of)?))),
        ("tuple", [of]) => match &of.kind {
            ExprKind::List(types) => {
                let types: EvalResult<Vec<HclType>> = types.iter().map(kind).collect();
                types.map(HclType::Tuple)
            }
            _ => wrong(of, "`tuple` takes a list of types"),
        },
        ("object", [of]) => match &of.kind {
            ExprKind::Object(members) => {
                let mut object = BTreeMap::new();
                for (name, of) in members {
                    let Some(name) = name.literal() else {
                        return wrong(name, "an attribute name must be an identifier");
                    };
                    object.insert(name.to_owned(), evaluate_member_type(of)?);
                }
                Ok(HclType::Object(object))
            }
            _ => wrong(of, "`object` takes attributes with their types"),
        },
        _ => wrong(expr, &format!("unknown type `{name}(...)`")),
    }
}

/// `string`, `optional(string)`, `optional(string, "x")`
fn evaluate_member_type(expr: &HclExpr) -> EvalResult<ObjectMember> {
    let ExprKind::Call {
        name, arguments, ..
    } = &expr.kind
    else {
        return Ok(ObjectMember {
            kind: kind(expr)?,
            default: None,
        });
    };
    match (name.as_str(), arguments.as_slice()) {
        ("optional", [of]) => Ok(ObjectMember {
            kind: kind(of)?,
            default: Some(HclValue::Null),
        }),
        ("optional", [of, default]) => Ok(ObjectMember {
            kind: kind(of)?,
            default: Some(evaluate_constant(default)?),
        }),
        _ => Ok(ObjectMember {
            kind: kind(expr)?,
            default: None,
        }),
    }
}

/// Evaluates a constant expression, which has no references.
fn evaluate_constant(expr: &HclExpr) -> EvalResult {
    match &expr.kind {
        ExprKind::Null => Ok(HclValue::Null),
        ExprKind::Bool(truth) => Ok(HclValue::Bool(*truth)),
        ExprKind::Number(number) => Ok(HclValue::Number(*number)),
        ExprKind::List(items) => {
            let items: EvalResult<Vec<HclValue>> = items.iter().map(evaluate_constant).collect();
            items.map(HclValue::List)
        }
        ExprKind::Object(items) => {
            let mut object = BTreeMap::new();
            for (key, value) in items {
                let key = key.literal().unwrap_or_default().to_owned();
                object.insert(key, evaluate_constant(value)?);
            }
            Ok(HclValue::Object(object))
        }
        _ => match expr.literal() {
            Some(text) => Ok(HclValue::from(text)),
            None => {
                let message = "a default in a type must be a literal value";
                Err(Box::new(TemplateProblem::expression(expr.span, message)))
            }
        },
    }
}
