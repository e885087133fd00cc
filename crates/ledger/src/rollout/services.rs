//! Judges the services of an updated instance by its report.

use oast_model::fleet::{
    GuestReport, InstanceView, ObservedFleet, ServiceCondition, ServiceReport,
};
use oast_model::names::InstanceName;
use oast_model::reason::ReasonCode;
use oast_model::time::Timestamp;

/// Why an instance's services do not let its batch pass.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ServiceVerdict {
    /// The batch fails.
    Failed(String),
    /// There is no result yet.
    Unknown(String),
}

/// Checks an instance for exits from `since` on. `None` leaves the verdict to its health.
pub(super) fn judge_services(
    view: &InstanceView,
    since: Timestamp,
    when: &str,
) -> Option<ServiceVerdict> {
    let (name, report) = (&view.name, view.guest.as_ref()?);
    let has_exited = |service: &&ServiceReport| {
        let is_down = service.state.has_crashed() && report.unreachable.is_none();
        is_down || service.restarted_at.is_some_and(|time| time >= since)
    };
    if let Some(service) = report.services.iter().find(has_exited) {
        return Some(ServiceVerdict::Failed(format!(
            "instance {name}: service {} exited {when}{}",
            service.name,
            service.cause()
        )));
    }
    if let Some(why) = &report.unreachable {
        // A machine that hangs also fails the provider's check, which ends the batch.
        let reason = format!("the state of the services on instance {name} is unknown: {why}");
        return view.healthy.then_some(ServiceVerdict::Unknown(reason));
    }
    // The machine was rebooted.
    let starting = report.inactive_service()?;
    let reason = format!("service {} on instance {name} is starting", starting.name);
    (starting.state == ServiceCondition::Starting).then_some(ServiceVerdict::Unknown(reason))
}

/// Why a soak that has reached its `end` still waits: an answer from before cannot cover all of it.
pub(super) fn pending_poll(
    instances: &[InstanceName],
    seen: &ObservedFleet,
    end: Timestamp,
) -> Option<String> {
    let is_stale = |report: &GuestReport| report.polled_at.is_some_and(|time| time < end);
    let mut views = instances.iter().filter_map(|name| seen.instance(name));
    let view = views.find(|view| view.guest.as_ref().is_some_and(is_stale))?;
    Some(format!(
        "instance {} has yet to report its services",
        view.name
    ))
}

/// Why an instance that runs is not healthy.
pub(super) fn health_fault(view: &InstanceView) -> ReasonCode {
    let instance = view.name.clone();
    match view.guest.as_ref().and_then(GuestReport::fault) {
        Some(message) => ReasonCode::ServiceUnhealthy { instance, message },
        None => ReasonCode::InstanceUnhealthy { instance },
    }
}
