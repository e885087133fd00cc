//! Role assignments.

use serde_json::Value;

use crate::store::is_within;
use crate::wire::http::Target;
use crate::wire::json;

/// A role that a principal has on a scope and everything below it.
#[derive(Clone, Debug)]
pub struct Assignment {
    /// Object id, or `*`.
    pub principal: String,
    /// The id of a subscription, resource group or resource.
    pub scope: String,
    /// Patterns of the permitted actions.
    pub actions: Vec<String>,
    /// Patterns of the exceptions.
    pub not_actions: Vec<String>,
}

impl Assignment {
    /// Reads the body of `POST /__sim/roles`.
    ///
    /// # Errors
    /// The scope is missing.
    pub fn read(body: &Value) -> Result<Assignment, String> {
        let texts = |name: &str| {
            let all = json::list(body, name).iter().filter_map(Value::as_str);
            all.map(str::to_owned).collect()
        };
        Ok(Assignment {
            principal: json::text(body, "principal").unwrap_or("*").to_owned(),
            scope: json::text(body, "scope").ok_or("scope")?.to_owned(),
            actions: texts("actions"),
            not_actions: texts("notActions"),
        })
    }

    /// Whether it applies to a scope. The URL of an operation or a data service does not name the
    /// resource behind it, so an assignment on any scope applies.
    pub(crate) fn covers(&self, scope: &str) -> bool {
        let is_operation = |target: Target| {
            let route = target.route();
            target.group.is_none() && route.contains("operation")
        };
        is_within(scope, &self.scope) || Target::parse(scope).is_none_or(is_operation)
    }

    pub(crate) fn grants(&self, action: &str) -> bool {
        let action = action.to_ascii_lowercase();
        let listed = |patterns: &[String]| {
            let mut patterns = patterns.iter();
            patterns.any(|pattern| matches(&pattern.to_ascii_lowercase(), &action))
        };
        listed(&self.actions) && !listed(&self.not_actions)
    }
}

/// Whether a pattern matches a text. `*` stands for any characters.
fn matches(pattern: &str, text: &str) -> bool {
    let Some((start, rest)) = pattern.split_once('*') else {
        return pattern == text;
    };
    text.strip_prefix(start).is_some_and(|text| {
        let mut tails = (0..=text.len()).filter_map(|at| text.get(at..));
        tails.any(|tail| matches(rest, tail))
    })
}
