//! What a VM's instance view says about Azure Monitor Agent.

use oast_model::azure::rules::{LOG_AGENT_NAME, LOG_AGENT_TYPES};
use serde_json::Value;

/// Extensions quote whole logs in their status.
const MESSAGE_MAX: usize = 200;

/// The state of the agent's extension.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::fleet) enum AgentStatus {
    Absent,
    Installing,
    Ready,
    Failed(String),
}

impl AgentStatus {
    /// Also finds an agent that a policy installed under another name.
    pub(in crate::fleet) fn of(view: &Value) -> AgentStatus {
        let is_agent = |extension: &&Value| {
            // The view puts the publisher in front of the type.
            let kind = extension["type"]
                .as_str()
                .and_then(|kind| kind.rsplit('.').next());
            let is_type = |own: &&str| kind.is_some_and(|kind| kind.eq_ignore_ascii_case(own));
            extension["name"] == LOG_AGENT_NAME || LOG_AGENT_TYPES.iter().any(is_type)
        };
        extension_views(view)
            .find(is_agent)
            .map_or(AgentStatus::Absent, status_of)
    }
}

fn extension_views(view: &Value) -> impl Iterator<Item = &Value> {
    view["extensions"].as_array().into_iter().flatten()
}

fn status_of(extension: &Value) -> AgentStatus {
    let status = &extension["statuses"][0];
    let code = status["code"].as_str().unwrap_or_default();
    match code.to_ascii_lowercase().split('/').nth(1) {
        Some("succeeded") => AgentStatus::Ready,
        Some("failed") => {
            let message = status["message"].as_str().unwrap_or(code);
            let printable = |character: char| {
                if character.is_control() {
                    ' '
                } else {
                    character
                }
            };
            let message: String = message.chars().take(MESSAGE_MAX).map(printable).collect();
            AgentStatus::Failed(format!("Azure Monitor Agent failed: {message}"))
        }
        _ => AgentStatus::Installing,
    }
}

/// Whether the VM agent, which installs extensions, is running.
pub(super) fn takes_extensions(view: &Value) -> bool {
    view["vmAgent"]["statuses"][0]["displayStatus"] == "Ready"
}

/// Whether a VM has booted and installed all of its model's extensions but the farm's log agent.
pub(in crate::fleet) fn awaits_only_agent(view: &Value, in_model: usize) -> bool {
    let is_pending =
        |one: &Value| one["name"] == LOG_AGENT_NAME && status_of(one) == AgentStatus::Installing;
    let installed = extension_views(view).filter(|one| status_of(one) == AgentStatus::Ready);
    takes_extensions(view)
        && extension_views(view).any(is_pending)
        && installed.count() + 1 >= in_model
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn view(extensions: &[(&str, &str, &str)]) -> Value {
        let entry = |(name, kind, state): &(&str, &str, &str)| {
            let status =
                json!({"code": format!("ProvisioningState/{state}"), "message": "exit\n51"});
            json!({"name": name, "type": kind, "statuses": [status]})
        };
        let extensions: Value = extensions.iter().map(entry).collect();
        json!({"vmAgent": {"statuses": [{"displayStatus": "Ready"}]}, "extensions": extensions})
    }

    #[test]
    fn the_agent_is_found_by_its_type_or_by_the_farms_name() {
        let by_policy = (
            "ama",
            "Microsoft.Azure.Monitor.AzureMonitorWindowsAgent",
            "succeeded",
        );
        assert_eq!(AgentStatus::of(&view(&[by_policy])), AgentStatus::Ready);
        assert_eq!(
            AgentStatus::of(&view(&[("a", "b", "failed")])),
            AgentStatus::Absent
        );
        assert_eq!(
            AgentStatus::of(&view(&[(LOG_AGENT_NAME, "", "failed/51")])),
            AgentStatus::Failed("Azure Monitor Agent failed: exit 51".to_owned())
        );
    }

    #[test]
    fn a_vm_still_waits_for_its_other_extensions_and_for_its_boot() {
        let agent = (LOG_AGENT_NAME, "", "transitioning");
        assert!(awaits_only_agent(&view(&[agent]), 1));
        assert!(awaits_only_agent(
            &view(&[agent, ("a", "b", "succeeded")]),
            2
        ));
        assert!(!awaits_only_agent(
            &view(&[agent, ("a", "b", "transitioning")]),
            2
        ));
        assert!(!awaits_only_agent(&view(&[agent]), 2));
        assert!(!awaits_only_agent(
            &view(&[(LOG_AGENT_NAME, "", "succeeded")]),
            1
        ));
        let mut booting = view(&[agent]);
        booting["vmAgent"] = Value::Null;
        assert!(!awaits_only_agent(&booting, 1));
    }
}
