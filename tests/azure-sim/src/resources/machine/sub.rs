//! Scripts on a VM: the Run Command action, managed Run Commands and extensions.

use serde_json::Value;

use super::super::running::running_machine;
use super::super::{Rules, agent, provisioning, tick_at};
use super::{not_running, vm};
use crate::operations::{Operation, Verb};
use crate::rejections::AzureRejection;
use crate::state::{Act, Power, Run, State, Tick, Work};
use crate::store::{Resource, key};
use crate::wire::http::{Method, Reply};
use crate::wire::json;
use crate::wire::problem::Problem;
use crate::world::{Begin, Call, World};

const ROW: &str = "POST /virtualMachines/{}/runCommand";
/// Default timeout of a managed Run Command.
const LIMIT_SECONDS: u64 = 90 * 60;
/// Maximum managed Run Commands per VM (run-command-overview.md).
const COMMANDS_MAX: usize = 25;
/// The delay that stands for a result which the agent never reports.
const NEVER_MS: u64 = 30 * 24 * 60 * 60 * 1000;
/// Time for the shutdown script to wait, deprovision and power off the VM.
const DEPROVISIONED_MS: u64 = 60_000;

/// The Run Command action. Only one runs at a time, and the operation's result carries its output.
pub(super) fn run_command(
    world: &mut World,
    call: &Call<'_>,
    resource: &Resource,
) -> Result<Reply, Problem> {
    if vm(resource).is_none_or(|vm| vm.power != Power::Running) {
        return Err(not_running("runCommand", &resource.name));
    }
    if !provisioning::has_agent(world, resource) {
        return Err(provisioning::no_agent_error(&resource.name));
    }
    if resource.busy() {
        return Err(Problem::new(
            409,
            "Conflict",
            "Run command extension execution is in progress. Please wait for completion before invoking a run command.",
        ));
    }
    let body = call.body()?;
    let id = json::text(&body, "commandId").ok_or_else(|| Problem::required("commandId"))?;
    let lines = json::list(&body, "script").iter().filter_map(Value::as_str);
    let script = lines.collect::<Vec<_>>().join("\n");
    if script.is_empty() && id.starts_with("Run") {
        return Err(Problem::required("script"));
    }
    let usual = world.durations.sample(ROW, &mut world.dice);
    let run = world
        .guests
        .run(&resource.id, &script, world.now, usual, None);
    let ms = run.ends.since(world.now);
    let begin = Begin {
        key: call.key.clone(),
        verb: Verb::Act,
        work: Work::Act(Act::RunCommand(Box::new(run))),
        ms,
        shared: false,
    };
    let id = world.begin(call, begin)?;
    Ok(world.with_polling_headers(call, &id, Reply::empty(202)))
}

/// The parent VM of a nested resource, which must be running.
fn running_parent(world: &World, call: &Call<'_>) -> Result<Resource, Problem> {
    let parent = call.target.parent();
    let machine = world.store.get(&key(&parent.id()));
    let machine = machine.ok_or_else(|| Problem::bad_reference(&parent.id()))?;
    match running_machine(world, machine) {
        Some(_) => Ok(machine.clone()),
        None => Err(Problem::not_allowed(
            "Cannot modify extensions in the VM when the VM is not running.",
        )),
    }
}

pub(in crate::resources) struct Commands;

impl Rules for Commands {
    fn check(
        &self,
        world: &mut World,
        call: &Call<'_>,
        old: Option<&Resource>,
        body: &mut Value,
    ) -> Result<State, Problem> {
        let machine = running_parent(world, call)?;
        let there = world.store.of_kind(&machine.key(), call.kind).count();
        let full = old.is_none() && there >= COMMANDS_MAX;
        AzureRejection::RunCommandCount.when(full, world, &[&machine.name])?;
        let source = ["script", "scriptUri", "commandId"]
            .iter()
            .find_map(|path| json::text(body, &format!("properties.source.{path}")));
        let script = source
            .ok_or_else(|| Problem::required("properties.source.script"))?
            .to_owned();
        json::default(body, "properties.asyncExecution", false);
        json::default(body, "properties.timeoutInSeconds", LIMIT_SECONDS);
        let limit = json::number(body, "properties.timeoutInSeconds").unwrap_or(LIMIT_SECONDS);
        let usual = world.durations.sample(ROW, &mut world.dice);
        let limit = Some(limit.max(1) * 1000);
        let mut run = world
            .guests
            .run(&machine.id, &script, world.now, usual, limit);
        // A command's sequence number starts at zero and rises with each update.
        if let Some(State::Command(before)) = old.map(|old| &old.state) {
            run.sequence = before.sequence + 1;
        }
        let is_new = provisioning::has_agent(world, &machine)
            && agent::state(world, &machine)
                .is_none_or(|disk| disk.accept(call.target.name(), run.sequence));
        if is_new && let Some(result) = agent::execute(world, &machine, body) {
            (run.exit, run.stdout, run.stderr) = (result.exit, result.stdout, result.stderr);
        }
        // Deprovisioning stops the agent that reports the script's result, unless it is deferred to
        // another process.
        let ends_agent = script.contains("waagent") && script.contains("-deprovision");
        let later = script.contains("systemd-run");
        let mut busy_until = run.ends;
        if !is_new || (ends_agent && !later) {
            run.ends = world.now.after(NEVER_MS);
        } else if ends_agent && run.succeeded() && !run.detached_fails {
            busy_until = run.ends.after(DEPROVISIONED_MS);
            tick_at(world, busy_until, &machine.key(), Tick::Deprovisioned);
        }
        if run.unreported {
            run.ends = world.now.after(NEVER_MS);
        }
        world.record_work(&machine.key(), busy_until.since(world.now));
        Ok(State::Command(Box::new(run)))
    }

    fn write_takes(&self, _fresh: bool, _method: Method) -> Option<&'static str> {
        Some(ROW)
    }

    fn write_ms(&self, world: &mut World, call: &Call<'_>) -> Option<u64> {
        if provisioning::extension_error(world, &call.key).is_some() {
            return Some(provisioning::TIMEOUT_MS);
        }
        let resource = world.store.get(&call.key)?;
        let State::Command(run) = &resource.state else {
            return None;
        };
        // An asynchronous command's operation completes once the agent has accepted it.
        let alone =
            json::at(&resource.body, "properties.asyncExecution") == Some(&Value::Bool(true));
        let whole = run.ends.since(world.now).max(1);
        Some(if alone { whole.min(1000) } else { whole })
    }

    fn delete_takes(&self) -> Option<&'static str> {
        Some("POST /virtualMachines/{}/reapply")
    }

    fn written(&self, world: &mut World, operation: &Operation) -> Result<(), Problem> {
        if let Some(error) = provisioning::extension_error(world, &operation.key) {
            return Err(error);
        }
        let Some(resource) = world.store.get(&operation.key) else {
            return Ok(());
        };
        let path = "properties.treatFailureAsDeploymentFailure";
        let strict = json::at(&resource.body, path) == Some(&Value::Bool(true));
        match &resource.state {
            State::Command(run) if strict && run.ends <= world.now && !run.succeeded() => {
                Err(failure(&resource.name, run))
            }
            _ => Ok(()),
        }
    }

    fn show(&self, world: &World, resource: &Resource, expand: &str, body: &mut Value) {
        if let State::Command(run) = &resource.state
            && expand.eq_ignore_ascii_case("instanceView")
        {
            json::set(body, "properties.instanceView", run.view(world.now));
        }
    }
}

fn failure(name: &str, run: &Run) -> Problem {
    Problem::new(
        409,
        "VMExtensionProvisioningError",
        format!(
            "VM has reported a failure when processing run command '{name}': the script ended with exit code {}.",
            run.exit
        ),
    )
}

pub(in crate::resources) struct Extensions;

impl Rules for Extensions {
    fn check(
        &self,
        world: &mut World,
        call: &Call<'_>,
        _old: Option<&Resource>,
        body: &mut Value,
    ) -> Result<State, Problem> {
        running_parent(world, call)?;
        for part in ["publisher", "type", "typeHandlerVersion"] {
            if json::text(body, &format!("properties.{part}")).is_none() {
                return Err(Problem::required(&format!("properties.{part}")));
            }
        }
        json::default(body, "properties.autoUpgradeMinorVersion", false);
        Ok(State::Plain)
    }

    fn write_takes(&self, fresh: bool, method: Method) -> Option<&'static str> {
        Some(match method {
            Method::Put if fresh => "PUT /virtualMachines/{}/extensions/{}",
            _ => "PATCH /virtualMachines/{}/extensions/{}",
        })
    }

    fn write_ms(&self, world: &mut World, call: &Call<'_>) -> Option<u64> {
        provisioning::extension_error(world, &call.key).map(|_| provisioning::TIMEOUT_MS)
    }

    fn written(&self, world: &mut World, operation: &Operation) -> Result<(), Problem> {
        provisioning::extension_error(world, &operation.key).map_or(Ok(()), Err)
    }

    fn delete_takes(&self) -> Option<&'static str> {
        Some("DELETE /virtualMachines/{}/extensions/{}")
    }

    fn show(&self, _world: &World, _resource: &Resource, _expand: &str, _body: &mut Value) {}
}
