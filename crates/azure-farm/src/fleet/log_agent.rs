//! Azure Monitor Agent and its rule association, for fleets with `azure.logs`.
//!
//! ```text
//! set's tags   the rule, so that every observer can continue the work
//! flexible     each running VM gets an association and the extension (log_agent/flexible.rs)
//! uniform      the model has the extension, and the set has the association
//! ```
//!
//! The agent never decides whether an instance runs or is healthy. Every call can be repeated, so a
//! worker that takes over needs nothing from its predecessor.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use oast_azure::{ErrorClass, monitor};
use oast_daemon::telemetry::error_chain;
use oast_model::fleet::{InstanceLogs, LogAgentState};
use oast_model::pipeline::OsFamily;
use oast_worker::fleets::provider::{ErrorKind, ProviderError};
use tracing::warn;

use super::inventory::ObservedSet;
use super::options::lock_ignoring_poison;
use super::record::LOGS;
use super::{CALL, DesiredSet, ProviderInner, ProviderResult};
use crate::refusal::provider_error;
pub(super) use status::{AgentStatus, awaits_only_agent};

mod flexible;
mod status;

/// The time between two steps of an installation.
const POLL: Duration = Duration::from_secs(45);
/// The time after which a failure is looked at again. Its cause may have been fixed.
const RETRY: Duration = Duration::from_secs(10 * 60);
/// The time after which a set's association is written again, and an unused entry is forgotten.
const REFRESH: Duration = Duration::from_secs(6 * 60 * 60);

/// What this worker has done for each VM and Uniform set, by resource ID.
#[derive(Debug, Default)]
pub(super) struct LogAgentWork(Mutex<BTreeMap<String, Progress>>);

#[derive(Clone, Debug, Default)]
struct Progress {
    rule: String,
    /// The time of the first step.
    began: Duration,
    /// The earliest time of the next step.
    next: Duration,
    associated: bool,
    /// Why a set has no association.
    problem: Option<String>,
}

impl LogAgentWork {
    fn get(&self, resource: &str, rule: &str) -> Option<Progress> {
        lock_ignoring_poison(&self.0)
            .get(resource)
            .filter(|known| known.rule == rule)
            .cloned()
    }

    /// Takes the next step if it is due, so that concurrent observers do not repeat it.
    fn take_step(&self, resource: &str, rule: &str, now: Duration) -> Option<Progress> {
        let mut all = lock_ignoring_poison(&self.0);
        let mut progress = match all.get(resource).filter(|known| known.rule == rule) {
            Some(known) if known.next > now => return None,
            Some(known) => known.clone(),
            None => {
                all.retain(|_, known| known.next + REFRESH > now);
                Progress {
                    rule: rule.to_owned(),
                    began: now,
                    ..Progress::default()
                }
            }
        };
        progress.next = now + POLL;
        all.insert(resource.to_owned(), progress.clone());
        Some(progress)
    }

    fn record(&self, resource: &str, progress: Progress) {
        lock_ignoring_poison(&self.0).insert(resource.to_owned(), progress);
    }
}

/// Whether the same call will fail again until an operator changes something.
fn is_lasting(error: &ProviderError) -> bool {
    !matches!(
        error.kind,
        ErrorKind::Transient | ErrorKind::Throttled { .. } | ErrorKind::Conflict { .. }
    )
}

/// Why a rule of this kind collects nothing from instances with this operating system.
fn kind_problem(kind: &str, os: Option<OsFamily>) -> Option<&'static str> {
    match (kind.to_ascii_lowercase().as_str(), os) {
        ("direct", _) => Some("is intended for `oast ship`, not for agents"),
        ("linux", Some(OsFamily::Windows)) => Some("is for Linux, but the image runs Windows"),
        ("windows", Some(OsFamily::Linux)) => Some("is for Windows, but the image runs Linux"),
        _ => None,
    }
}

impl ProviderInner {
    /// Checks a rule that is new to a set. A rule that breaks later does not stop rollouts.
    pub(super) async fn check_logs_rule(
        &self,
        desired_set: &DesiredSet,
        observed_set: Option<&ObservedSet>,
        os: Option<OsFamily>,
    ) -> ProviderResult<()> {
        let before = observed_set.and_then(|set| set.record.logs_rule.as_ref());
        let Some(rule) = desired_set
            .record
            .logs_rule
            .as_ref()
            .filter(|rule| Some(*rule) != before)
        else {
            return Ok(());
        };
        let read = match monitor::get_rule(rule) {
            Ok(call) => self.azure.read(&call, CALL).await,
            Err(problem) => Err(problem),
        };
        let problem = match read {
            Ok(body) => {
                kind_problem(body["kind"].as_str().unwrap_or_default(), os).map(str::to_owned)
            }
            Err(problem)
                if matches!(
                    problem.class,
                    ErrorClass::NotFound | ErrorClass::Denied | ErrorClass::Permanent
                ) =>
            {
                Some(format!("cannot be read ({problem})"))
            }
            Err(problem) => return Err(provider_error("read `azure.logs.rule`", &problem)),
        };
        match problem {
            Some(problem) => Err(desired_set.permanent_error(format!(
                "the rule {rule} {problem}: set `azure.logs.rule` to an agent rule that the workers can read"
            ))),
            None => Ok(()),
        }
    }

    /// Gives a Uniform set its association, or removes it if the fleet has dropped the key.
    pub(super) async fn associate_set(&self, set: &ObservedSet) {
        let Some(rule) = set.tags.get(LOGS) else {
            return;
        };
        let id = self.scope.compute("virtualMachineScaleSets", &set.name);
        let now = self.clock.monotonic();
        let Some(mut progress) = self.log_agents.take_step(&id, rule, now) else {
            return;
        };
        let call = match rule.as_str() {
            "" => monitor::dissociate_rule(&id),
            rule => monitor::associate_rule(&id, rule),
        };
        match self.azure.send(&call, CALL).await {
            Ok(_) => {
                (progress.associated, progress.problem) = (true, None);
                progress.next = now + REFRESH;
            }
            Err(problem) => {
                let error = provider_error("associate the rule", &problem);
                warn!(set = %set.name, error = %error_chain(&error), "Failed to associate the `azure.logs` rule; will retry.");
                if is_lasting(&error) {
                    progress.problem = Some(association_problem(&error));
                    progress.next = now + RETRY;
                }
            }
        }
        self.log_agents.record(&id, progress);
    }

    /// The logs of the VM with this number in a Uniform set.
    pub(super) fn member_logs(
        &self,
        set: &ObservedSet,
        number: &str,
        status: &AgentStatus,
        is_running: bool,
    ) -> InstanceLogs {
        let id = self.scope.compute("virtualMachineScaleSets", &set.name);
        let agent = set.record.logs_rule.as_ref().map(|rule| {
            let progress = self.log_agents.get(&id, rule).unwrap_or_default();
            match (progress.problem, status) {
                (Some(problem), _) => LogAgentState::Failed(problem),
                (None, AgentStatus::Failed(problem)) => LogAgentState::Failed(problem.clone()),
                (None, AgentStatus::Ready) if progress.associated => LogAgentState::Ready,
                (None, AgentStatus::Absent) if is_running => LogAgentState::Failed(
                    "the VM was created before `azure.logs` was set; it will get the agent with \
                     the next image version"
                        .to_owned(),
                ),
                (None, _) => LogAgentState::Installing,
            }
        });
        InstanceLogs {
            resource: Some(format!("{id}/virtualMachines/{number}").to_lowercase()),
            agent,
        }
    }
}

fn association_problem(error: &ProviderError) -> String {
    format!(
        "`azure.logs.rule` cannot be associated with the instance: {}",
        error.reason
    )
}
