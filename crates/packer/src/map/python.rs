//! Reads plain YAML scalars as Python does, for cloud-init and Ansible: `0644` is 420, `yes` is
//! true, and `12:30` is 750.

use oast_model::document::{YamlNode, YamlValue};
use oast_model::units::parse_bool;

/// The type of a scalar.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum ScalarKind {
    Null,
    Bool(bool),
    Int(i64),
    Float(f64),
    Text,
}

/// The type and value that Python gives a scalar.
pub(super) fn classify_scalar(node: &YamlNode) -> ScalarKind {
    let YamlValue::Scalar { text, plain: true } = &node.value else {
        return ScalarKind::Text;
    };
    if node.is_null() {
        return ScalarKind::Null;
    }
    // PyYAML reads `y` and `n` as strings, unlike YAML 1.1.
    if let Some(is_true) = parse_bool(text).filter(|_| text.len() > 1) {
        return ScalarKind::Bool(is_true);
    }
    match parse_int(text) {
        Some(number) => ScalarKind::Int(number),
        None => parse_float(text).map_or(ScalarKind::Text, ScalarKind::Float),
    }
}

/// How Python prints a scalar, if that differs from the source text.
pub(super) fn reprinted_text(node: &YamlNode) -> Option<String> {
    let printed = match classify_scalar(node) {
        ScalarKind::Null => "None".to_owned(),
        ScalarKind::Bool(true) => "True".to_owned(),
        ScalarKind::Bool(false) => "False".to_owned(),
        ScalarKind::Int(number) => number.to_string(),
        ScalarKind::Float(number) => format!("{number:?}"),
        ScalarKind::Text => return None,
    };
    Some(printed).filter(|printed| node.scalar() != Some(printed))
}

fn parse_int(text: &str) -> Option<i64> {
    let (sign, digits) = match text.strip_prefix('-') {
        Some(digits) => (-1, digits),
        None => (1, text.strip_prefix('+').unwrap_or(text)),
    };
    if !digits.starts_with(|c: char| c.is_ascii_digit()) {
        return None;
    }
    let digits = digits.replace('_', "");
    let radix = |digits: &str, radix| {
        let is_whole = digits.bytes().all(|b| b.is_ascii_alphanumeric());
        i64::from_str_radix(digits, radix).ok().filter(|_| is_whole)
    };
    let number = if let Some(bits) = digits.strip_prefix("0b") {
        radix(bits, 2)
    } else if let Some(hex) = digits.strip_prefix("0x") {
        radix(hex, 16)
    } else if digits.contains(':') {
        parse_sexagesimal(&digits)
    } else if digits.len() > 1 && digits.starts_with('0') {
        radix(&digits, 8)
    } else {
        radix(&digits, 10)
    };
    number.map(|number| sign * number)
}

/// Parses a base-60 integer: `1:30` is 90.
fn parse_sexagesimal(digits: &str) -> Option<i64> {
    let mut parts = digits.split(':');
    let first = parts.next().filter(|first| !first.starts_with('0'))?;
    parts.try_fold(first.parse::<i64>().ok()?, |sum, part| {
        let part = part.parse::<i64>().ok().filter(|_| part.len() <= 2);
        let part = part.filter(|part| (0..60).contains(part))?;
        sum.checked_mul(60)?.checked_add(part)
    })
}

fn parse_float(text: &str) -> Option<f64> {
    let digits = text.strip_prefix(['-', '+']).unwrap_or(text);
    // An exponent needs a preceding point and a sign, so `1e3` is a string.
    let exponent = digits.find(['e', 'E']).map(|at| &digits[at + 1..]);
    let is_signed = exponent.is_none_or(|exponent| exponent.starts_with(['-', '+']));
    let is_number = digits.starts_with(|c: char| c.is_ascii_digit() || c == '.')
        && digits.bytes().any(|b| b.is_ascii_digit())
        && digits
            .bytes()
            .all(|b| b.is_ascii_digit() || b"._eE+-".contains(&b));
    if !(digits.contains('.') && is_signed && is_number) {
        return None;
    }
    text.replace('_', "").parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_yaml_scalars_get_the_same_types_as_in_python() {
        let of = |text: &str| {
            let value = YamlValue::Scalar {
                text: text.to_owned(),
                plain: true,
            };
            classify_scalar(&YamlNode {
                value,
                place: Default::default(),
            })
        };
        for (text, expected) in [
            ("0644", ScalarKind::Int(420)),
            ("644", ScalarKind::Int(644)),
            ("0x1f", ScalarKind::Int(31)),
            ("-0b101", ScalarKind::Int(-5)),
            ("1_000", ScalarKind::Int(1000)),
            ("1:30", ScalarKind::Int(90)),
            ("1.10", ScalarKind::Float(1.1)),
            ("1.5e+3", ScalarKind::Float(1500.0)),
            ("yes", ScalarKind::Bool(true)),
            ("Off", ScalarKind::Bool(false)),
            ("", ScalarKind::Null),
            ("~", ScalarKind::Null),
            ("y", ScalarKind::Text),
            ("0o644", ScalarKind::Text),
            ("0899", ScalarKind::Text),
            ("1e3", ScalarKind::Text),
            ("1.5e3", ScalarKind::Text),
            ("1.2.3", ScalarKind::Text),
            ("2026-01-02", ScalarKind::Text),
            ("00:30", ScalarKind::Text),
            ("web", ScalarKind::Text),
            ("-", ScalarKind::Text),
            (".", ScalarKind::Text),
        ] {
            assert_eq!(of(text), expected, "{text}");
        }
    }
}
