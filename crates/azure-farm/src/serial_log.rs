//! Reads the end of a VM's serial log, which Azure deletes with the VM.

use std::time::Duration;

use oast_azure::blob::{BlobAccess, read_end};
use oast_azure::compute::diagnostics;
use oast_azure::{AzureClient, AzureError};

/// Far more than is shown, because the blob may end with zeros.
const END_BYTES: u64 = 1 << 20;
/// The limit for each request, including retries.
const CALL: Duration = Duration::from_secs(20);

/// `machine_id` is that of a VM, or of a Uniform set's instance.
pub(crate) async fn read_serial_log(
    azure: &AzureClient,
    storage: &BlobAccess,
    machine_id: &str,
) -> Result<String, AzureError> {
    let call = diagnostics::request_links(machine_id);
    let link = diagnostics::serial_log_link(&azure.read(&call, CALL).await?)?;
    let bytes = read_end(storage, &link, END_BYTES, CALL).await?;
    Ok(String::from_utf8_lossy(&bytes).replace('\0', ""))
}
