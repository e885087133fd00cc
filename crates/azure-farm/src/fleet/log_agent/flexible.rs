//! Installs the log agent on the VMs of a Flexible set, while they already serve.
//!
//! The result is recorded on the VM's interface together with the rule that it holds for. A VM
//! with a good result costs no further call.

use std::time::Duration;

use futures_util::future::join_all;
use oast_azure::compute::{extensions, machines, options};
use oast_azure::monitor;
use oast_daemon::telemetry::error_chain;
use oast_model::azure::VmOptions;
use oast_model::fleet::{InstanceLogs, LogAgentState};
use tracing::warn;

use super::status::{AgentStatus, takes_extensions};
use super::{Progress, RETRY, association_problem, is_lasting};
use crate::fleet::flexible::FlexibleSet;
use crate::fleet::inventory::ObservedSet;
use crate::fleet::machine::{FleetMachine, operation_mark};
use crate::fleet::record::TAG_MAX;
use crate::fleet::{CALL, ProviderResult};
use crate::refusal::provider_error;

/// On an interface: the mark of the rule, a space, and [`READY`] or the failure.
const RESULT_TAG: &str = "oast-logs-result";
const READY: &str = "ready";
/// VMs that get a step in one poll of a set, so that the poll stays short.
const STEPS_MAX: usize = 20;
/// cloud-init can report a VM as ready before its VM agent runs.
const VM_AGENT_WAIT: Duration = Duration::from_secs(5 * 60);
/// An installation takes about 100 s.
const INSTALL_WAIT: Duration = Duration::from_secs(30 * 60);

/// What a VM's set asks for.
#[derive(Clone, Copy)]
struct WantedAgent<'a> {
    rule: &'a str,
    identity: &'a str,
}

impl<'a> WantedAgent<'a> {
    fn of(set: &'a ObservedSet) -> Option<WantedAgent<'a>> {
        Some(WantedAgent {
            rule: set.record.logs_rule.as_deref()?,
            identity: set.record.machines.identity.as_deref()?,
        })
    }

    /// Why a VM cannot get the agent until it is replaced.
    fn obstacle(self, machine: &FleetMachine) -> Option<&'static str> {
        let is_own = |id: &String| id.eq_ignore_ascii_case(self.identity);
        if machine.image.name.is_empty() {
            Some("the VM was adopted; its replacement will get the agent")
        } else if !machine.identities.iter().any(is_own) {
            Some("the VM does not have `azure.identity`; its replacement will get the agent")
        } else {
            None
        }
    }

    fn recorded(self, machine: &FleetMachine) -> LogAgentState {
        let result = machine
            .interface_tag(RESULT_TAG)
            .and_then(|tag| tag.split_once(' '));
        match result.filter(|(rule, _)| *rule == operation_mark(self.rule)) {
            None => LogAgentState::Installing,
            Some((_, READY)) => LogAgentState::Ready,
            Some((_, problem)) => LogAgentState::Failed(problem.to_owned()),
        }
    }

    fn has_work(self, machine: &FleetMachine) -> bool {
        machine.is_running()
            && !machine.lacks_interface()
            && machine.pending_extensions().is_none()
            && self.obstacle(machine).is_none()
            && self.recorded(machine) != LogAgentState::Ready
    }
}

impl FlexibleSet<'_> {
    fn machine_id(&self, machine: &FleetMachine) -> String {
        self.0.scope.compute("virtualMachines", &machine.name)
    }

    /// The logs of a VM, as far as its tags tell.
    pub(in crate::fleet) fn logs(&self, set: &ObservedSet, machine: &FleetMachine) -> InstanceLogs {
        let agent = WantedAgent::of(set).map(|wanted| {
            match wanted.obstacle(machine).filter(|_| machine.is_running()) {
                Some(obstacle) => LogAgentState::Failed(obstacle.to_owned()),
                None => wanted.recorded(machine),
            }
        });
        InstanceLogs {
            resource: Some(self.machine_id(machine).to_lowercase()),
            agent,
        }
    }

    /// Takes the next step for the VMs that have waited longest.
    pub(in crate::fleet) async fn install_log_agents(&self, set: &ObservedSet) {
        let Some(desired_agent) = WantedAgent::of(set) else {
            return;
        };
        let mut steps = Vec::new();
        for (machine, progress) in self.due_steps(set, desired_agent) {
            steps.push(self.advance_log_agent(set, machine, desired_agent, progress));
        }
        join_all(steps).await;
    }

    fn due_steps<'s>(
        &self,
        set: &'s ObservedSet,
        desired_agent: WantedAgent<'_>,
    ) -> Vec<(&'s FleetMachine, Progress)> {
        let (work, now) = (&self.0.log_agents, self.0.clock.monotonic());
        let mut open: Vec<&FleetMachine> = set
            .newest()
            .filter(|one| desired_agent.has_work(one))
            .collect();
        open.sort_by_cached_key(|one| {
            work.get(&self.machine_id(one), desired_agent.rule)
                .map(|progress| progress.next)
        });
        let due = open.into_iter().filter_map(|one| {
            Some((
                one,
                work.take_step(&self.machine_id(one), desired_agent.rule, now)?,
            ))
        });
        due.take(STEPS_MAX).collect()
    }

    async fn advance_log_agent(
        &self,
        set: &ObservedSet,
        machine: &FleetMachine,
        desired_agent: WantedAgent<'_>,
        mut progress: Progress,
    ) {
        let now = self.0.clock.monotonic();
        let waited = now.saturating_sub(progress.began);
        let result = match self
            .log_agent_step(set, machine, desired_agent, &mut progress)
            .await
        {
            Ok(LogAgentState::Ready) => Some(READY.to_owned()),
            Ok(LogAgentState::Failed(problem)) => Some(problem),
            Ok(LogAgentState::Installing) => (waited > INSTALL_WAIT)
                .then(|| "Azure Monitor Agent was not installed within 30 minutes".to_owned()),
            Err(error) if is_lasting(&error) || waited > INSTALL_WAIT => Some(format!(
                "Azure Monitor Agent cannot be installed: {}",
                error.reason
            )),
            Err(error) => {
                warn!(machine = %machine.name, error = %error_chain(&error),
                    "Failed to install the log agent; will retry.");
                None
            }
        };
        if let Some(result) = result {
            match self
                .record_log_result(set, machine, desired_agent, &result)
                .await
            {
                Ok(()) => progress.next = now + RETRY,
                Err(error) => {
                    warn!(machine = %machine.name, error = %error_chain(&error),
                        "Failed to record the log agent's state; will retry.");
                }
            }
        }
        self.0
            .log_agents
            .record(&self.machine_id(machine), progress);
    }

    async fn record_log_result(
        &self,
        set: &ObservedSet,
        machine: &FleetMachine,
        desired_agent: WantedAgent<'_>,
        result: &str,
    ) -> ProviderResult<()> {
        let mut tag = format!("{} {result}", operation_mark(desired_agent.rule));
        tag.truncate(tag.floor_char_boundary(TAG_MAX));
        if machine.interface_tag(RESULT_TAG) == Some(tag.as_str()) {
            return Ok(());
        }
        if result != READY {
            warn!(machine = %machine.name, problem = result, "An instance is not sending logs.");
        }
        self.update_interface(set, machine, |interface| {
            interface.set_tag(RESULT_TAG, &tag)
        })
        .await
    }

    async fn log_agent_step(
        &self,
        set: &ObservedSet,
        machine: &FleetMachine,
        desired_agent: WantedAgent<'_>,
        progress: &mut Progress,
    ) -> ProviderResult<LogAgentState> {
        let (inner, doing) = (self.0, "install the log agent");
        // First the association, so that the agent finds its rule when it starts.
        if !progress.associated {
            let call = monitor::associate_rule(&self.machine_id(machine), desired_agent.rule);
            if let Err(problem) = inner.azure.send(&call, CALL).await {
                let error = provider_error(doing, &problem);
                return match is_lasting(&error) {
                    true => Ok(LogAgentState::Failed(association_problem(&error))),
                    false => Err(error),
                };
            }
            progress.associated = true;
        }
        let call = machines::get_instance_view(&inner.scope, &machine.name);
        let call = call.map_err(|problem| provider_error(doing, &problem))?;
        let view = inner.azure.read(&call, CALL).await;
        let view = view.map_err(|problem| provider_error(doing, &problem))?;
        let waited = inner.clock.monotonic().saturating_sub(progress.began);
        Ok(match AgentStatus::of(&view) {
            AgentStatus::Ready => LogAgentState::Ready,
            AgentStatus::Failed(problem) => LogAgentState::Failed(problem),
            AgentStatus::Absent if takes_extensions(&view) => {
                let agent = extensions::log_agent(machine.os, desired_agent.identity);
                let call = extensions::put(&inner.scope, &machine.name, &set.region, &agent);
                let call = call.map_err(|problem| provider_error(doing, &problem))?;
                let begin_result = inner
                    .azure
                    .begin(&options::with_tags(call, &user_tags(set)), CALL)
                    .await;
                begin_result.map_err(|problem| provider_error(doing, &problem))?;
                LogAgentState::Installing
            }
            // Without a VM agent, Azure would wait for the extension and then fail the whole VM.
            AgentStatus::Absent if waited > VM_AGENT_WAIT => LogAgentState::Failed(
                "the VM agent is not running; the image needs waagent with extensions enabled"
                    .to_owned(),
            ),
            AgentStatus::Absent | AgentStatus::Installing => LogAgentState::Installing,
        })
    }
}

/// The set's tags that are not the farm's, which a policy may also require on an extension. An
/// observer may never have received the fleet's options.
fn user_tags(set: &ObservedSet) -> VmOptions {
    let mut tags = set.tags.clone();
    tags.retain(|name, _| !name.starts_with("oast-"));
    VmOptions {
        tags,
        ..VmOptions::default()
    }
}
