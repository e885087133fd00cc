//! The serial log that boot diagnostics keep of a VM.

use serde_json::Value;

use super::machines::VERSION;
use crate::blob::SasUrl;
use crate::call::ArmCall;
use crate::problem::{AzureError, ErrorClass, ours};

/// Requests short-lived SAS URLs. `machine_id` is that of a VM, or of a Uniform set's instance.
#[must_use]
pub fn request_links(machine_id: &str) -> ArmCall {
    let query = format!("sasUriExpirationTimeInMinutes=5&{VERSION}");
    let target = format!("{machine_id}/retrieveBootDiagnosticsData?{query}");
    ArmCall::new(http::Method::POST, target).idempotent()
}

/// Extracts the serial log's URL from the result of [`request_links`].
///
/// # Errors
/// The result has no valid URL.
pub fn serial_log_link(links: &Value) -> Result<SasUrl, AzureError> {
    let link = SasUrl::new(
        links["serialConsoleLogBlobUri"]
            .as_str()
            .unwrap_or_default(),
    );
    link.map_err(|why| AzureError::ours(ErrorClass::Permanent, ours::UNREADABLE, why.to_string()))
}
