//! VM extensions.

use http::Method;
use oast_model::azure::VmExtension;
use oast_model::azure::rules::{LOG_AGENT_NAME, LOG_AGENT_TYPES};
use oast_model::pipeline::OsFamily;
use serde_json::{Value, json};

use super::machines::VERSION;
use crate::call::{ArmCall, ArmName, GroupScope};
use crate::problem::AzureError;

/// Lists the extensions of a VM.
#[must_use]
pub fn list(scope: &GroupScope, machine: &ArmName) -> ArmCall {
    let machine = scope.compute("virtualMachines", machine);
    ArmCall::new(Method::GET, format!("{machine}/extensions?{VERSION}"))
}

/// Installs an extension in a running VM.
pub fn put(
    scope: &GroupScope,
    machine: &ArmName,
    region: &str,
    extension: &VmExtension,
) -> Result<ArmCall, AzureError> {
    let machine = scope.compute("virtualMachines", machine);
    let name = ArmName::new(&*extension.name)?;
    let call = ArmCall::new(
        Method::PUT,
        format!("{machine}/extensions/{name}?{VERSION}"),
    );
    Ok(call.with_json(&json!({"location": region, "properties": extension_properties(extension)})))
}

/// Azure Monitor Agent, signing in with a user-assigned identity.
#[must_use]
pub fn log_agent(os: OsFamily, identity: &str) -> VmExtension {
    let identity = json!({"identifier-name": "mi_res_id", "identifier-value": identity});
    VmExtension {
        name: LOG_AGENT_NAME.to_owned(),
        publisher: "Microsoft.Azure.Monitor".to_owned(),
        kind: LOG_AGENT_TYPES[usize::from(os == OsFamily::Windows)].to_owned(),
        type_handler_version: "1.0".to_owned(),
        settings: [(
            "authentication".to_owned(),
            json!({"managedIdentity": identity}),
        )]
        .into(),
    }
}

pub(super) fn extension_properties(extension: &VmExtension) -> Value {
    let mut properties = json!({
        "publisher": extension.publisher,
        "type": extension.kind,
        "typeHandlerVersion": extension.type_handler_version,
        "autoUpgradeMinorVersion": true,
        "settings": extension.settings,
    });
    // Azure would otherwise mark a VM as failed because it sends no logs.
    if extension.name == LOG_AGENT_NAME {
        properties["suppressFailures"] = json!(true);
    }
    properties
}
