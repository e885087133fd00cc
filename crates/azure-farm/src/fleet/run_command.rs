//! Runs a script in a Windows instance as a managed Run Command, and deletes that afterwards.
//!
//! Every call uses a new name, because the agent skips one that it has seen.

use std::time::Duration;

use oast_azure::compute::commands::{self, RunCommandScript, ScriptExecution};
use oast_azure::{ArmName, AzureError, ErrorClass};
use oast_daemon::random;
use oast_daemon::telemetry::error_chain;
use oast_worker::fleets::provider::{
    ErrorKind, InstanceObservation, InstanceScript, ProviderError, ScriptExit, ScriptPurpose,
};
use tracing::warn;

use super::inventory::ObservedSet;
use super::{ProviderInner, ProviderResult};
use crate::refusal::provider_error;

/// The limit for one call, including its wait for the farm's share of Azure's limits.
const CALL: Duration = Duration::from_secs(5 * 60);
/// The time for the agent to start a script and to report its end.
const GRACE: Duration = Duration::from_secs(10 * 60);

const fn name_prefix(purpose: ScriptPurpose) -> &'static str {
    match purpose {
        ScriptPurpose::Services => "oast-services-",
        ScriptPurpose::Status => "oast-status-",
        ScriptPurpose::Command => "oast-command-",
    }
}

impl ProviderInner {
    pub(super) async fn run_script(
        &self,
        set: &ObservedSet,
        instance: &InstanceObservation,
        script: &InstanceScript,
    ) -> ProviderResult<ScriptExit> {
        let doing = format!(
            "run a script in instance {} of set {}",
            instance.id, set.name
        );
        let failed = |problem: AzureError| provider_error(&*doing, &problem);
        let transient = |reason: String| ProviderError {
            kind: ErrorKind::Transient,
            doing: doing.clone(),
            reason,
        };
        let machine = instance.logs.resource.as_deref();
        let machine = machine.ok_or_else(|| transient("it has no VM yet".to_owned()))?;
        let prefix = name_prefix(script.purpose);
        let minds_leftovers = match script.purpose {
            ScriptPurpose::Services => set.record.is_uniform(),
            ScriptPurpose::Status => true,
            ScriptPurpose::Command => false,
        };
        if minds_leftovers {
            self.delete_leftovers(machine, prefix)
                .await
                .map_err(failed)?;
        }
        let name = ArmName::new(format!("{prefix}{:016x}", random::number())).map_err(failed)?;
        let command = RunCommandScript {
            location: set.region.clone(),
            text: script.text.clone(),
            seconds: u32::try_from(script.timeout.as_secs()).unwrap_or(u32::MAX),
            detached: true,
            secrets: script.protected.clone(),
        };
        let call = commands::run_in(machine, &name, &command).map_err(failed)?;
        let running = async {
            self.azure.begin(&call, CALL).await.map_err(failed)?;
            let look = commands::get_in(machine, &name);
            let pause = self.settings.poll_interval.duration();
            let end = self.clock.monotonic() + script.timeout + GRACE;
            while self.clock.monotonic() < end {
                self.clock.sleep(pause).await;
                let state = self.azure.read(&look, CALL).await.map_err(failed)?;
                match ScriptExecution::of(&state) {
                    ScriptExecution::Ended {
                        exit: code,
                        output,
                        error,
                    } => {
                        return Ok(ScriptExit {
                            code,
                            output,
                            error,
                        });
                    }
                    ScriptExecution::Stopped(reason) => return Err(transient(reason)),
                    ScriptExecution::Running { .. } => {}
                    ScriptExecution::Pending | ScriptExecution::Unknown(_) => {
                        if state["properties"]["provisioningState"] == "Failed" {
                            return Err(transient("the VM agent did not accept it".to_owned()));
                        }
                    }
                }
            }
            Err(transient("the VM agent reports no result".to_owned()))
        };
        let result = running.await;
        // Deleting a Run Command ends its script, and a command must outlive a failed read.
        if (result.is_ok() || script.purpose != ScriptPurpose::Command)
            && let Err(problem) = self.delete_command(machine, &name).await
        {
            warn!(machine, script = %name, error = %error_chain(&problem), "Failed to delete a finished Run Command.");
        }
        result
    }

    async fn delete_command(&self, machine: &str, name: &ArmName) -> Result<(), AzureError> {
        let call = commands::delete_in(machine, name);
        match self.azure.begin(&call, CALL).await {
            Err(problem) if problem.class != ErrorClass::NotFound => Err(problem),
            _ => Ok(()),
        }
    }

    /// Deletes the scripts of a worker that has died. A VM can have only 25. An instance of a Uniform
    /// set keeps them when it is reimaged, and would give the new disk the old release each time.
    async fn delete_leftovers(&self, machine: &str, prefix: &str) -> Result<(), AzureError> {
        let listed = self.azure.read(&commands::list_in(machine), CALL).await?;
        for command in listed["value"].as_array().into_iter().flatten() {
            let name = command["name"].as_str().unwrap_or_default();
            if name.starts_with(prefix) && command["properties"]["provisioningState"] != "Deleting"
            {
                self.delete_command(machine, &ArmName::new(name)?).await?;
            }
        }
        Ok(())
    }
}
