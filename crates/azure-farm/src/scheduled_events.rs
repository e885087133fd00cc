//! Scheduled Events: Azure's advance notice of a VM's eviction or restart.
//!
//! The metadata service shows an event to every VM in a group. It applies to this worker if it
//! names the worker's VM; in worker fleets, workers are named after their VMs.

use std::time::Duration;

use http::{HeaderValue, Method};
use oast_azure::{AzureError, HttpReply, HttpRequest, SharedWire};
use oast_daemon::clock::{SharedClock, with_timeout};
use serde::Deserialize;
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};
use url::Url;

const PATH: &str = "/metadata/scheduledevents?api-version=2020-07-01";
/// Polling interval. A spot VM gets thirty seconds' notice.
const EVERY: Duration = Duration::from_secs(2);
/// The first response for a VM can take two minutes.
const ANSWER: Duration = Duration::from_secs(150);
/// Polling interval when the metadata service does not respond, as outside Azure.
const UNANSWERED: Duration = Duration::from_secs(300);
/// Events that stop the VM's workload. `Freeze` lasts only seconds.
const ENDS: [&str; 4] = ["Preempt", "Terminate", "Redeploy", "Reboot"];

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ScheduledEvents {
    #[serde(default)]
    events: Vec<ScheduledEvent>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ScheduledEvent {
    event_type: String,
    #[serde(default)]
    resources: Vec<String>,
}

/// The upcoming event for a VM, if any.
fn upcoming_event(document: ScheduledEvents, machine: &str) -> Option<String> {
    let ours = |event: &ScheduledEvent| {
        ENDS.contains(&event.event_type.as_str())
            && event
                .resources
                .iter()
                .any(|one| one.eq_ignore_ascii_case(machine))
    };
    let event = document.events.into_iter().find(ours);
    event.map(|event| event.event_type)
}

/// Polls until this VM is about to be stopped, then reports the event.
pub(crate) async fn watch_scheduled_events(
    wire: SharedWire,
    metadata: Url,
    machine: String,
    clock: SharedClock,
    leaving: CancellationToken,
) {
    let Ok(address) = metadata.join(PATH) else {
        return;
    };
    let mut request = HttpRequest::new(Method::GET, address);
    let yes = HeaderValue::from_static("true");
    request.headers.insert("metadata", yes);
    request.bypass_proxy = true;
    loop {
        let read = |reply: HttpReply| match reply.succeeded() {
            true => serde_json::from_slice(&reply.body).map_err(|err| err.to_string()),
            false => Err(AzureError::from_response(&reply).to_string()),
        };
        let answer = match with_timeout(&*clock, ANSWER, wire.ask(&request)).await {
            Ok(Ok(reply)) => read(reply),
            Ok(Err(broken)) => Err(broken.to_string()),
            Err(late) => Err(late.to_string()),
        };
        let pause = match answer {
            Ok(document) => {
                if let Some(event) = upcoming_event(document, &machine) {
                    warn!(
                        event,
                        "Azure is about to evict or restart this machine; releasing its tasks."
                    );
                    leaving.cancel();
                    return;
                }
                EVERY
            }
            Err(reason) => {
                debug!(reason, "Cannot read this machine's scheduled events.");
                UNANSWERED
            }
        };
        clock.sleep(pause).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_eviction_event_for_this_vm_counts() {
        let said = |kind: &str, machine: &str| {
            let text = format!(
                r#"{{"DocumentIncarnation": 2, "Events": [{{"EventId": "1", "EventType": "{kind}",
                "ResourceType": "VirtualMachine", "Resources": ["other", "{machine}"], "EventStatus": "Scheduled"}}]}}"#
            );
            upcoming_event(
                serde_json::from_str(&text).expect("a document"),
                "build--a-0",
            )
        };
        assert_eq!(said("Preempt", "Build--a-0").as_deref(), Some("Preempt"));
        assert_eq!(said("Freeze", "build--a-0"), None);
        assert_eq!(said("Preempt", "build--a-1"), None);
        let nothing = r#"{"DocumentIncarnation": 1, "Events": []}"#;
        let nothing = serde_json::from_str(nothing).expect("a document");
        assert_eq!(upcoming_event(nothing, "build--a-0"), None);
    }
}
