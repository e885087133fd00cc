//! User-assigned managed identities.

use http::Method;

use crate::call::ArmCall;

/// Reads an identity by its resource ID.
#[must_use]
pub fn get(id: &str) -> ArmCall {
    ArmCall::new(Method::GET, format!("{id}?api-version=2023-01-31"))
}
