//! Managed Run Commands: VM scripts that are named resources, so that a later attempt can check
//! whether one has started.

use http::Method;
use oast_daemon::secret::Secret;
use serde_json::{Value, json};

use super::machines::VERSION;
use super::models::VirtualMachineRunCommand;
use super::str_at;
use crate::call::{ArmCall, ArmName, GroupScope};
use crate::problem::AzureError;
use crate::sdk::capture_call;

/// A script to run.
#[derive(Clone, Debug)]
pub struct RunCommandScript {
    /// The VM's region.
    pub location: String,
    /// The script's source.
    pub text: String,
    /// The timeout.
    pub seconds: u32,
    /// Complete the operation when the agent accepts the script, not when it ends, because an
    /// operation must not last as long as a script can.
    pub detached: bool,
    /// Protected values by name: environment variables on Linux, parameters of the script on
    /// Windows.
    pub secrets: Vec<(String, Secret<String>)>,
}

fn command_model(script: &RunCommandScript) -> Result<VirtualMachineRunCommand, AzureError> {
    let secret =
        |(name, value): &(String, Secret<String>)| json!({"name": name, "value": value.expose()});
    super::parse_model(json!({
        "location": script.location,
        "properties": {
            "source": {"script": script.text},
            "asyncExecution": script.detached,
            "timeoutInSeconds": script.seconds,
            "treatFailureAsDeploymentFailure": false,
            "protectedParameters": script.secrets.iter().map(secret).collect::<Vec<_>>(),
        },
    }))
}

/// Runs a script under a name. Reusing a name runs the script again.
pub fn run(
    scope: &GroupScope,
    machine: &ArmName,
    name: &ArmName,
    script: &RunCommandScript,
) -> Result<ArmCall, AzureError> {
    let command = command_model(script)?;
    let call = capture_call(|client| {
        let commands = client.virtual_machine_run_commands_client();
        let GroupScope {
            subscription,
            group,
        } = scope;
        commands
            .create_or_update(group, machine, name, command, subscription)
            .send()
    })?;
    // This PUT runs a script, so it is not idempotent.
    Ok(call.non_idempotent())
}

/// Reads a script's execution state.
pub fn get(scope: &GroupScope, machine: &ArmName, name: &ArmName) -> Result<ArmCall, AzureError> {
    capture_call(|client| {
        let commands = client.virtual_machine_run_commands_client();
        commands
            .get_by_virtual_machine(&scope.group, machine, name, &scope.subscription)
            .expand("instanceView")
            .send()
    })
}

/// Lists a VM's Run Commands.
pub fn list(scope: &GroupScope, machine: &ArmName) -> Result<ArmCall, AzureError> {
    capture_call(|client| {
        let commands = client.virtual_machine_run_commands_client();
        let mut pages = commands
            .list_by_virtual_machine(&scope.group, machine, &scope.subscription)
            .into_stream();
        async move { futures_util::StreamExt::next(&mut pages).await }
    })
}

/// Deletes a Run Command, stopping its script if it is running.
pub fn delete(
    scope: &GroupScope,
    machine: &ArmName,
    name: &ArmName,
) -> Result<ArmCall, AzureError> {
    capture_call(|client| {
        let commands = client.virtual_machine_run_commands_client();
        commands
            .delete(&scope.group, machine, name, &scope.subscription)
            .send()
    })
}

/// As [`run`], by the ID of a VM or of a Uniform set's instance.
pub fn run_in(
    machine_id: &str,
    name: &ArmName,
    script: &RunCommandScript,
) -> Result<ArmCall, AzureError> {
    let target = format!("{machine_id}/runCommands/{name}?{VERSION}");
    let call = ArmCall::new(Method::PUT, target).with_json(&json!(command_model(script)?));
    Ok(call.non_idempotent())
}

/// As [`get`], by such an ID.
#[must_use]
pub fn get_in(machine_id: &str, name: &ArmName) -> ArmCall {
    let target = format!("{machine_id}/runCommands/{name}?{VERSION}&$expand=instanceView");
    ArmCall::new(Method::GET, target)
}

/// As [`list`], by such an ID.
#[must_use]
pub fn list_in(machine_id: &str) -> ArmCall {
    ArmCall::new(Method::GET, format!("{machine_id}/runCommands?{VERSION}"))
}

/// As [`delete`], by such an ID.
#[must_use]
pub fn delete_in(machine_id: &str, name: &ArmName) -> ArmCall {
    let target = format!("{machine_id}/runCommands/{name}?{VERSION}");
    ArmCall::new(Method::DELETE, target)
}

/// A script's execution state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScriptExecution {
    /// The agent has not started the script.
    Pending,
    /// The script is running.
    Running {
        /// The last 4 KiB of stdout so far.
        output: String,
        /// The last 4 KiB of stderr so far.
        error: String,
    },
    /// The script exited on its own.
    Ended {
        /// The exit code.
        exit: i64,
        /// The last 4 KiB of stdout.
        output: String,
        /// The last 4 KiB of stderr.
        error: String,
    },
    /// The script timed out or was cancelled.
    Stopped(String),
    /// Azure reports no state, or an unrecognized one.
    Unknown(String),
}

impl ScriptExecution {
    /// Parses the response to [`get`].
    #[must_use]
    pub fn of(command: &Value) -> ScriptExecution {
        let Some(view) = command.pointer("/properties/instanceView") else {
            return ScriptExecution::Unknown("no instance view".to_owned());
        };
        let word = |name: &str| str_at(view, name).unwrap_or_default().to_owned();
        match str_at(view, "/executionState").unwrap_or_default() {
            "Pending" => ScriptExecution::Pending,
            "Running" => ScriptExecution::Running {
                output: word("/output"),
                error: word("/error"),
            },
            "Succeeded" | "Failed" => ScriptExecution::Ended {
                exit: view.get("exitCode").and_then(Value::as_i64).unwrap_or(-1),
                output: word("/output"),
                error: word("/error"),
            },
            state @ ("TimedOut" | "Canceled") => {
                ScriptExecution::Stopped(format!("{state}: {}", word("/executionMessage")))
            }
            other => ScriptExecution::Unknown(other.to_owned()),
        }
    }
}
