//! The Compute calls that the farm needs, with one file for each kind of resource.
//!
//! Each function builds a [`crate::ArmCall`] and sends nothing. Bodies use the generated
//! client's models where possible, and otherwise JSON with a comment that gives the reason. The
//! models omit empty lists and nulls, so they cannot remove a value. They also fail to parse a
//! whole list if one element has a new value of a closed enumeration, so responses are parsed
//! element by element ([`parse_model`], [`ListResult`]).
//!
//! Building a call fails only if the generated client cannot serialize the request, which no known
//! input causes.

use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::problem::{AzureError, ErrorClass, ours};

pub mod capacity;
pub mod commands;
pub mod diagnostics;
pub mod disks;
pub mod extensions;
pub mod galleries;
pub mod groups;
pub mod identities;
pub mod images;
pub mod instances;
pub mod interfaces;
pub mod machines;
pub mod marketplace;
pub mod network;
pub mod options;
pub mod policies;
pub mod pools;
pub mod sets;
pub mod snapshots;
pub mod tags;
pub mod traits;

/// The generated client's types.
pub use azure_mgmt_compute::package_2024_07_01::models;

/// Parses a body as one of the generated client's types.
///
/// # Errors
/// The body does not match the type.
pub fn parse_model<Model: DeserializeOwned>(body: Value) -> Result<Model, AzureError> {
    serde_json::from_value(body).map_err(|error| {
        let why = format!("Azure's response has an unexpected format: {error}");
        AzureError::ours(ErrorClass::Permanent, ours::UNREADABLE, why)
    })
}

/// The elements of a list, some of which may be unparsable.
#[derive(Debug)]
pub struct ListResult<Model> {
    /// The elements that were parsed.
    pub found: Vec<Model>,
    /// Ids of unreadable resources, with the reason. Code that deletes unlisted resources must
    /// check these too.
    pub unread: Vec<(String, String)>,
}

impl<Model: DeserializeOwned> ListResult<Model> {
    /// Reads each element separately.
    #[must_use]
    pub fn of(elements: Vec<Value>) -> ListResult<Model> {
        let mut result = ListResult {
            found: Vec::new(),
            unread: Vec::new(),
        };
        for element in elements {
            let id = element.get("id").and_then(Value::as_str);
            let id = id.unwrap_or("without an ID").to_owned();
            match serde_json::from_value(element) {
                Ok(model) => result.found.push(model),
                Err(error) => result.unread.push((id, error.to_string())),
            }
        }
        result
    }
}

/// The suffix of the first status code with this prefix, such as `succeeded` in
/// `ProvisioningState/succeeded`.
fn status_code_suffix<'v>(view: &'v Value, prefix: &str) -> Option<&'v str> {
    let statuses = view.get("statuses")?.as_array()?;
    let codes = statuses.iter().filter_map(|one| one.get("code")?.as_str());
    codes
        .filter_map(|code| code.split_once('/'))
        .find(|(kind, _)| kind.eq_ignore_ascii_case(prefix))
        .map(|(_, state)| state)
}

/// The string at a JSON pointer.
fn str_at<'v>(body: &'v Value, path: &str) -> Option<&'v str> {
    body.pointer(path)?.as_str()
}

/// A VM's power state, from the statuses of its instance view.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PowerState {
    /// The VM is starting.
    Starting,
    /// The VM is running.
    Running,
    /// The VM is stopping.
    Stopping,
    /// The VM is stopped but still billed.
    Stopped,
    /// The VM is stopped and uses no cores.
    Deallocated,
    /// Azure reports no state, or an unrecognized one.
    Unknown,
}

impl PowerState {
    /// Parses the instance view of a VM or scale set instance.
    #[must_use]
    pub fn of_view(view: &Value) -> PowerState {
        match status_code_suffix(view, "PowerState") {
            Some("starting") => PowerState::Starting,
            Some("running") => PowerState::Running,
            Some("stopping" | "deallocating") => PowerState::Stopping,
            Some("stopped") => PowerState::Stopped,
            Some("deallocated") => PowerState::Deallocated,
            _ => PowerState::Unknown,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn one_unreadable_element_does_not_fail_the_whole_list() {
        let disk = |id: &str, location: Value| json!({"id": id, "location": location});
        let elements = vec![
            disk("/a", json!("x")),
            disk("/b", json!(7)),
            disk("/c", json!("x")),
        ];
        let listed: ListResult<models::Disk> = ListResult::of(elements);
        assert_eq!(listed.found.len(), 2);
        assert_eq!(listed.unread.len(), 1);
        assert_eq!(listed.unread[0].0, "/b");
    }
}
