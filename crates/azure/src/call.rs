//! An Azure call as data: the request, and whether it is safe to retry.
//!
//! Calls are built from the generated client's requests (`sdk.rs`), or from JSON where its models
//! cannot express the request. They hold no token and can be stored, compared and resent. A call's
//! method and target determine which of Azure's limits it counts against (`limits.rs`).

use std::fmt;

use bytes::Bytes;
use http::Method;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::problem::{AzureError, ErrorClass, ours};

/// The effect of a call on its resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum CallVerb {
    /// No effect.
    Read,
    /// PUT or PATCH: the result is the resource.
    Write,
    /// POST: the result is an output, or nothing.
    Act,
    /// DELETE: the resource is removed.
    Delete,
}

/// Whether a call may be retried when its outcome is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetrySafety {
    /// The call is idempotent.
    Harmless,
    /// Retry only if the call was certainly not executed: it was throttled or never sent.
    OnlyUndone,
}

/// One call.
#[derive(Clone, PartialEq, Eq)]
pub struct ArmCall {
    /// The HTTP method.
    pub method: Method,
    /// Path and query, from the root of the Resource Manager.
    pub target: String,
    /// The conditional headers: `if-match` and `if-none-match`.
    pub conditions: Vec<(&'static str, String)>,
    /// The JSON body, or empty.
    pub body: Bytes,
    /// Whether it may be sent twice.
    pub repeat: RetrySafety,
}

/// Shows only the body's length, because it may contain a password.
impl fmt::Debug for ArmCall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ArmCall")
            .field("method", &self.method)
            .field("target", &self.target)
            .field("conditions", &self.conditions)
            .field("body", &self.body.len())
            .field("repeat", &self.repeat)
            .finish()
    }
}

impl ArmCall {
    /// Creates a call from only a method and a target.
    #[must_use]
    pub fn new(method: Method, target: impl Into<String>) -> ArmCall {
        let repeat = match method {
            Method::POST => RetrySafety::OnlyUndone,
            _ => RetrySafety::Harmless,
        };
        ArmCall {
            method,
            target: target.into(),
            conditions: Vec::new(),
            body: Bytes::new(),
            repeat,
        }
    }

    /// Sets the JSON body.
    #[must_use]
    pub fn with_json(mut self, body: &Value) -> ArmCall {
        self.body = body.to_string().into();
        self
    }

    /// Modifies the JSON body.
    #[must_use]
    pub fn edit_json(self, edit: impl FnOnce(&mut Value)) -> ArmCall {
        let mut body = serde_json::from_slice(&self.body).unwrap_or_default();
        edit(&mut body);
        self.with_json(&body)
    }

    /// Marks a POST as idempotent.
    #[must_use]
    pub fn idempotent(mut self) -> ArmCall {
        self.repeat = RetrySafety::Harmless;
        self
    }

    /// Marks a PUT as not idempotent.
    #[must_use]
    pub fn non_idempotent(mut self) -> ArmCall {
        self.repeat = RetrySafety::OnlyUndone;
        self
    }

    /// Makes the call conditional on the resource being unchanged since it was read.
    #[must_use]
    pub fn if_match(mut self, etag: impl Into<String>) -> ArmCall {
        self.conditions.push(("if-match", etag.into()));
        self
    }

    /// Makes the call conditional on the resource not existing yet.
    #[must_use]
    pub fn if_absent(mut self) -> ArmCall {
        self.conditions.push(("if-none-match", "*".to_owned()));
        self
    }

    /// The call's effect on its resource.
    #[must_use]
    pub fn verb(&self) -> CallVerb {
        match self.method {
            Method::GET | Method::HEAD => CallVerb::Read,
            Method::DELETE => CallVerb::Delete,
            Method::POST => CallVerb::Act,
            _ => CallVerb::Write,
        }
    }

    /// The call that reads the resource that this one writes or deletes.
    #[must_use]
    pub fn read_call(&self) -> ArmCall {
        ArmCall::new(Method::GET, self.target.clone())
    }
}

/// A resource name that is safe to use in a path.
///
/// It is validated because the generated requests insert names into paths unescaped: `..` or `/`
/// would address another resource.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ArmName(String);

/// Longest name of any resource.
const LONGEST_NAME: usize = 90;

impl ArmName {
    /// Validates a name.
    ///
    /// # Errors
    /// The name is not valid for a resource.
    pub fn new(name: impl Into<String>) -> Result<ArmName, AzureError> {
        let name = name.into();
        let usual = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.' | '(' | ')');
        let plain = !name.is_empty() && name.len() <= LONGEST_NAME && name.chars().all(usual);
        if plain && !name.ends_with('.') && !name.starts_with('.') {
            return Ok(ArmName(name));
        }
        let why = format!(
            "'{}' is not a valid resource name: use 1 to {LONGEST_NAME} letters, digits, '-', \
             '_', '.', '(' and ')', with no '.' at either end",
            name.escape_debug()
        );
        Err(AzureError::ours(
            ErrorClass::Permanent,
            ours::BAD_REQUEST,
            why,
        ))
    }

    /// The name as a string.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for ArmName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl From<&ArmName> for String {
    fn from(name: &ArmName) -> String {
        name.0.clone()
    }
}

/// A resource group of a subscription.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupScope {
    /// The subscription's id.
    pub subscription: ArmName,
    /// The group's name.
    pub group: ArmName,
}

impl GroupScope {
    /// Validates both names.
    ///
    /// # Errors
    /// One of the names is invalid.
    pub fn new(
        subscription: impl Into<String>,
        group: impl Into<String>,
    ) -> Result<GroupScope, AzureError> {
        Ok(GroupScope {
            subscription: ArmName::new(subscription)?,
            group: ArmName::new(group)?,
        })
    }

    /// `/subscriptions/S/resourceGroups/G`.
    #[must_use]
    pub fn path(&self) -> String {
        format!(
            "/subscriptions/{}/resourceGroups/{}",
            self.subscription, self.group
        )
    }

    /// `…/providers/Microsoft.Compute/disks/NAME` for `disks`, `NAME`.
    #[must_use]
    pub fn compute(&self, types: &str, name: &ArmName) -> String {
        format!("{}/providers/Microsoft.Compute/{types}/{name}", self.path())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_cannot_lead_to_another_resource() {
        for name in ["oast-b-12_(3).x", "A", &"x".repeat(90)] {
            assert_eq!(ArmName::new(name).expect(name).as_str(), name);
        }
        for name in [
            "", "..", ".a", "a.", "a/b", "a?b", "a#b", "a%2fb", "ä", "a b", "a\n",
        ] {
            let refused = ArmName::new(name).expect_err(name);
            assert_eq!(refused.class, ErrorClass::Permanent, "{refused}");
        }
        assert!(ArmName::new("x".repeat(91)).is_err());
    }

    #[test]
    fn only_posts_are_not_repeated_blindly() {
        assert_eq!(
            ArmCall::new(Method::PUT, "/a").repeat,
            RetrySafety::Harmless
        );
        assert_eq!(
            ArmCall::new(Method::DELETE, "/a").repeat,
            RetrySafety::Harmless
        );
        let act = ArmCall::new(Method::POST, "/a");
        assert_eq!(act.repeat, RetrySafety::OnlyUndone);
        assert_eq!(act.idempotent().repeat, RetrySafety::Harmless);
    }
}
