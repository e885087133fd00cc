//! Smoke-tests a regional copy of an image: boots a new VM from it and runs the usual checks.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use oast_azure::ArmName;
use oast_azure::compute::interfaces::{self, NetworkInterface};
use oast_azure::compute::machines;
use oast_model::pipeline::{AzureImageId, BootTest, OsFamily};
use oast_worker::check::{self, CheckTarget, GuestOutput, GuestShell};
use oast_worker::publish::lint::NO_VM_AGENT_TAG;
use oast_worker::runner::{AttemptError, TaskAttempt};

use crate::bake::AzureBaker;
use crate::bake::machine::{BootSource, BuilderSpec, BuilderVm, RetainedCommands, ScriptResult};
use crate::refusal::attempt_error;

/// Timeout for a check's command.
const COMMAND: Duration = Duration::from_secs(120);

/// Runs commands in an Azure VM. Even the smallest takes half a minute.
#[derive(Debug)]
struct RunCommandShell {
    bakes: AzureBaker,
    machine: ArmName,
    kept: RetainedCommands,
    count: AtomicU32,
    os: OsFamily,
}

impl GuestShell for RunCommandShell {
    fn os(&self) -> OsFamily {
        self.os
    }

    fn run<'a>(&'a self, command: &'a str) -> BoxFuture<'a, Result<GuestOutput, String>> {
        let number = self.count.fetch_add(1, Ordering::Relaxed);
        Box::pin(async move {
            let name = format!("check-{number}");
            let text = command.to_owned();
            let script = self.bakes.run_script(
                (&self.machine, &self.kept),
                &name,
                text,
                COMMAND,
                Vec::new(),
                |_, _| (),
            );
            match script.await {
                Ok(ScriptResult::Ran {
                    exit,
                    output,
                    error,
                }) => Ok(GuestOutput {
                    status: i32::try_from(exit).unwrap_or(-1),
                    output: output + &error,
                }),
                Ok(ScriptResult::Late) => Err("the command did not finish".to_owned()),
                Ok(ScriptResult::Off) => Err("the VM powered off".to_owned()),
                Ok(ScriptResult::Gone) => Err("the VM is gone".to_owned()),
                Err(
                    AttemptError::Failed { reason, .. }
                    | AttemptError::Errored { reason }
                    | AttemptError::Unavailable { reason }
                    | AttemptError::Misconfigured { reason }
                    | AttemptError::NoFile { reason }
                    | AttemptError::Skipped { reason, .. },
                ) => Err(reason),
            }
        })
    }
}

/// Boots a VM from `version` and runs the tests in order.
///
/// # Errors
/// A test failed, or no VM could be started.
pub(crate) async fn run_tests(
    bakes: &AzureBaker,
    attempt: &TaskAttempt,
    version: String,
    (os, sizes): (OsFamily, Vec<String>),
    tests: &[BootTest],
) -> Result<(), AttemptError> {
    let builder_spec = BuilderSpec {
        sizes,
        spot: false,
        disk_gb: None,
        os,
    };
    let mut bench = BuilderVm::new(bakes, attempt, 0, builder_spec)?;
    bakes.clean_up_earlier_attempts(attempt, 0).await?;
    let from = BootSource::Image(AzureImageId::Id(version));
    bench.ensure_running(&from).await?;
    let name = bench.machine().cloned();
    let name = name.ok_or_else(|| AttemptError::errored("the new VM is gone"))?;
    let result = run_checks(bakes, attempt, (&name, os), tests).await;
    if result.is_err() {
        bench.log_serial_console(&name).await;
    }
    result
}

async fn run_checks(
    bakes: &AzureBaker,
    attempt: &TaskAttempt,
    (name, os): (&ArmName, OsFamily),
    tests: &[BootTest],
) -> Result<(), AttemptError> {
    let machine = CheckTarget {
        dial: Arc::new(address(bakes, name).await?),
        shell: Arc::new(RunCommandShell {
            bakes: bakes.clone(),
            machine: name.clone(),
            kept: RetainedCommands::default(),
            count: AtomicU32::new(0),
            os,
        }),
    };
    for (index, test) in tests.iter().enumerate() {
        let told = |line: String| attempt.log.engine(0, line);
        let limit = test.timeout.duration();
        let mut test = test.clone();
        // The tests share this VM, and have the same commands.
        if index > 0 {
            test.setup.before.clear();
        }
        let test = &check::start_app(&*bakes.clock, &machine, &test, limit, told).await?;
        check::wait_for_checks(&*bakes.clock, &machine, &test.checks, limit, told)
            .await
            .map_err(|unmet| AttemptError::failed(format!("on a new VM: {unmet}")))?;
        if bakes.options.vm.tags.contains_key(NO_VM_AGENT_TAG) {
            let text = "warning: failed units are not listed, because the image has no VM agent";
            attempt.log.engine(0, text);
        } else {
            let allowed = check::AllowedFailures {
                test,
                has_network: true,
            };
            check::require_no_failed_units(&*bakes.clock, &machine, allowed, attempt, 0).await?;
        }
    }
    Ok(())
}

/// The VM's address in the worker's network.
async fn address(bakes: &AzureBaker, machine: &ArmName) -> Result<IpAddr, AttemptError> {
    let doing = "look up the address of the new VM";
    let made = machines::get(&bakes.scope, machine);
    let made = bakes
        .ask
        .get_optional(doing, made)
        .await?
        .unwrap_or_default();
    // Azure may give the interface a different name than requested.
    let id = made.pointer("/properties/networkProfile/networkInterfaces/0/id");
    let name = id.and_then(|id| id.as_str()?.rsplit('/').next());
    let name =
        ArmName::new(name.unwrap_or_default()).map_err(|problem| attempt_error(doing, &problem))?;
    let found = bakes
        .ask
        .get_optional(doing, Ok(interfaces::get(&bakes.scope, &name)));
    let interface = found.await?.and_then(NetworkInterface::of);
    interface
        .and_then(|interface| interface.address())
        .ok_or_else(|| AttemptError::errored("the new VM has no address"))
}
