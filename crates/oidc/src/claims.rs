//! Compares the claims of an ID token.

use jsonwebtoken::dangerous::insecure_decode;
use oast_model::pipeline::rules::glob_matches;
use serde_json::{Map, Value};

/// Whether the token names this audience. It is not verified, so use it only to select rules.
pub fn names_audience(token: &str, audience: &str) -> bool {
    let decoded = insecure_decode::<Map<String, Value>>(token);
    decoded.is_ok_and(|decoded| has_claim(&decoded.claims, "aud", audience))
}

/// A claim's values as text.
pub fn claim_strings(value: &Value) -> Vec<String> {
    match value {
        Value::String(text) => vec![text.clone()],
        Value::Bool(_) | Value::Number(_) => vec![value.to_string()],
        Value::Array(values) => values.iter().flat_map(claim_strings).collect(),
        Value::Null | Value::Object(_) => Vec::new(),
    }
}

/// Whether one of a claim's values matches the pattern.
pub fn has_claim(claims: &Map<String, Value>, name: &str, pattern: &str) -> bool {
    let fits = |value: &String| match pattern.contains('*') {
        true => glob_matches(pattern, value),
        false => value == pattern,
    };
    claims
        .get(name)
        .is_some_and(|value| claim_strings(value).iter().any(fits))
}
