//! `TailFleetLogs`: checks the request, adds the stored lines of replaced instances to the past lines
//! of the watching worker, and then relays its new ones.

mod copies;
mod gaps;
mod past;
mod stored;

use std::collections::BTreeSet;

use futures_util::StreamExt as _;
use oast_ledger::state::{FleetRecord, Ledger};
use oast_model::fleet::ObservedFleet;
use oast_model::names::FleetName;
use oast_model::principal::AccessVerb;
use oast_model::release::ReleaseRef;
use oast_proto::v1;
use oast_proto::v1::diagnosis_client::DiagnosisClient;
use oast_proto::worker::v1::open_shell::Diagnosis as Order;
use oast_proto::worker::v1::shell_from_worker::Message as FromWorker;
use tonic::{Code, Status};

use super::{guest_unreachable_error, named_instance};
use crate::api::auth::ApiCaller;
use crate::api::fleets::fleet_streams::FleetPermission;
use crate::api::fleets::service::find_fleet;
use crate::api::forward::forwarded_request;
use crate::api::relay::{lost_worker_error, relay_session};
use crate::api::runs::service::parse_required_field;
use crate::api::{DiagnosisApi, ResponseSender, ResponseStream};
use crate::leader::shells::ShellEnd;
use crate::status;
use past::PastLines;
use stored::{StoredNames, StoredTails};

/// Maximum past lines.
const TAIL_MAX: u32 = 10_000;
/// Maximum instances or units that a request names.
const NAMES_MAX: usize = 100;
/// The longest name that systemd accepts.
const UNIT_BYTES: usize = 255;
const SEARCH_BYTES: usize = 256;

impl DiagnosisApi {
    pub(super) async fn fleet_logs(
        &self,
        caller: &ApiCaller,
        mut params: v1::TailFleetLogsRequest,
    ) -> Result<ResponseStream<v1::FleetLogLines>, Status> {
        if let Some(leader) = self.leader_connection(caller)? {
            let request = forwarded_request(params, caller)?;
            let lines = DiagnosisClient::new(leader)
                .tail_fleet_logs(request)
                .await?;
            return Ok(Box::pin(lines.into_inner()));
        }
        let name: FleetName = parse_required_field("fleet", &params.fleet)?;
        let view = self.read_ledger(caller).await?.view;
        let fleet = find_fleet(&view, &name, caller)?;
        check_limits(&params)?;
        let has_workspace = fleet.spec.log_options().is_some();
        let observation = self.observation_if(&view, fleet, &|version| {
            view.has_daemon(version) || has_workspace && view.is_windows(version)
        })?;
        let verb = required_verb(&view, fleet, &observation);
        if caller.may(verb, Some(&fleet.spec.team)).is_err() {
            let message = "the lines of a Windows fleet can show its secrets, because nothing masks \
                           them: reading them requires the role `operator`";
            return Err(status::with_reason(
                Code::PermissionDenied,
                "DENIED",
                message,
            ));
        }
        let stored = StoredTails::new(self, caller, &view, &fleet.spec);
        let check = |former: &StoredNames| check_names(&params, &view, fleet, &observation, former);
        if check(&StoredNames::default()).is_err() {
            check(&stored.names().await?)?;
        }
        let name = fleet.spec.name.clone();
        drop(view);
        params.fleet = name.to_string();
        params.tail.get_or_insert(TAIL_MAX);
        let needed = FleetPermission {
            fleet: name.clone(),
            verb,
        };
        let order = Order::Logs(params.clone());
        let end = self.live_state.diagnose(name, order).await?;
        let work = move |sender| send_logs(params, stored, end, sender);
        Ok(self.fleet_stream_to(caller, needed, "fleet-logs", work))
    }
}

/// What a reader must be allowed. Only the guest daemon masks secrets.
fn required_verb(view: &Ledger, fleet: &FleetRecord, observation: &ObservedFleet) -> AccessVerb {
    match view.windows_versions(fleet, Some(observation)).is_empty() {
        true => AccessVerb::View,
        false => AccessVerb::Rollout,
    }
}

async fn send_logs(
    params: v1::TailFleetLogsRequest,
    stored: StoredTails,
    mut end: ShellEnd,
    sender: ResponseSender<v1::FleetLogLines>,
) -> Result<(), Status> {
    let mut live = v1::FleetLogLines::default();
    let outcome = match receive_past(&mut end, params.follow, &mut live).await {
        // The client will resume after its newest line, so it must not get later ones first.
        Err(status) if status.code() == Code::Unavailable => return Err(status),
        outcome => outcome,
    };
    let workspace = live.lines.extract_if(.., |line| line.from_workspace);
    let workspace: Vec<v1::FleetLogLine> = workspace.collect();
    let mut past = PastLines::new(&params, live);
    let may_see_workspace = stored.may_see_all_of_its_name();
    stored.add_to(&mut past).await;
    if may_see_workspace {
        past.add_workspace_lines(workspace);
    } else if !workspace.is_empty() {
        let text = "the lines in Log Analytics may be those of a deleted team of the same name, so \
                    they require a farm-wide role";
        past.add_notice("limited", text.to_owned());
    }
    for message in past.into_messages() {
        if sender.send(Ok(message)).await.is_err() {
            return Ok(());
        }
    }
    if outcome.is_err() || !params.follow {
        return outcome;
    }
    let convert = |message: FromWorker| {
        let mut found = log_lines_from_worker(message)?;
        if let Some(found) = &mut found {
            // A worker of an earlier version does not search.
            found.lines.retain(|line| params.finds(line));
        }
        Ok(found)
    };
    relay_session(end, futures_util::stream::pending(), sender, convert).await
}

/// Collects the worker's past lines. One of an earlier version marks none of its messages, so only
/// the end of its stream shows that they are complete.
async fn receive_past(
    end: &mut ShellEnd,
    follows: bool,
    past: &mut v1::FleetLogLines,
) -> Result<(), Status> {
    while let Some(Ok(received)) = end.from.next().await {
        let part = match received.message {
            Some(FromWorker::Exit(_)) => return Ok(()),
            Some(message) => log_lines_from_worker(message)?,
            None => None,
        };
        if let Some(part) = part {
            past.lines.extend(part.lines);
            past.notices.extend(part.notices);
            if follows && !part.more_past {
                return Ok(());
            }
        }
    }
    Err(lost_worker_error(&end.worker))
}

/// Refuses instances and units that are neither present nor `former` ones.
fn check_names(
    request: &v1::TailFleetLogsRequest,
    view: &Ledger,
    fleet: &FleetRecord,
    observation: &ObservedFleet,
    former: &StoredNames,
) -> Result<(), Status> {
    let instances = request.instances.iter();
    for instance in instances.filter(|name| !former.instances.contains(*name)) {
        named_instance(view, fleet, observation, instance)?;
    }
    let mut services = service_names(view, fleet, observation);
    services.extend(former.units.iter().map(String::as_str));
    check_units(&request.units, &services)
}

fn log_lines_from_worker(message: FromWorker) -> Result<Option<v1::FleetLogLines>, Status> {
    match message {
        FromWorker::Lines(lines) => Ok(Some(lines)),
        FromWorker::Failed(why) => Err(guest_unreachable_error(why)),
        FromWorker::Moved(_) => {
            let message = "the worker has stopped watching the fleet: try again";
            Err(status::with_reason(Code::Unavailable, "NO_WORKER", message))
        }
        _ => Ok(None),
    }
}

fn check_limits(request: &v1::TailFleetLogsRequest) -> Result<(), Status> {
    for (field, names) in [("instances", &request.instances), ("units", &request.units)] {
        if names.len() > NAMES_MAX {
            let message = format!("specify at most {NAMES_MAX} {field}");
            return Err(status::invalid_field(field, message));
        }
    }
    if request.search.len() > SEARCH_BYTES {
        let message = format!("search for at most {SEARCH_BYTES} bytes");
        return Err(status::invalid_field("search", message));
    }
    if request.tail.is_some_and(|tail| tail > TAIL_MAX) {
        let message =
            format!("at most {TAIL_MAX} past lines can be read; use a time range instead");
        return Err(status::invalid_field("tail", message));
    }
    if request.until_us > 0 && request.follow {
        return Err(status::invalid_field(
            "until_us",
            "an end time cannot be specified when following the log",
        ));
    }
    if request.until_us > 0 && request.until_us < request.since_us {
        return Err(status::invalid_field(
            "until_us",
            "the end time must not be before the start time",
        ));
    }
    if !request.release.is_empty() && request.release.parse::<ReleaseRef>().is_err() {
        let message = format!(
            "`{}` is not a valid release; use a value such as web:3, or web:3+2 for a specific \
             settings revision",
            request.release
        );
        return Err(status::invalid_field("release", message));
    }
    Ok(())
}

/// The services of the versions that the fleet runs or is getting.
fn service_names<'v>(
    view: &'v Ledger,
    fleet: &FleetRecord,
    observation: &ObservedFleet,
) -> BTreeSet<&'v str> {
    let running = observation
        .instances
        .iter()
        .filter_map(|one| one.version.as_ref());
    let versions = running.chain(fleet.target.as_ref().map(|target| &target.version));
    let apps = versions.filter_map(|version| view.app_of(version));
    let names = apps.flat_map(|app| app.services.keys());
    names.map(String::as_str).collect()
}

/// A misspelled service must not look like one that logs nothing.
fn check_units(units: &[String], services: &BTreeSet<&str>) -> Result<(), Status> {
    let is_unit = |name: &str| {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || ":_.@-".contains(c);
        let is_plain = name.len() <= UNIT_BYTES && name.chars().all(is_allowed);
        is_plain && name.contains('.') && !name.starts_with(['-', '.'])
    };
    let is_unknown = |name: &&String| !services.contains(name.as_str()) && !is_unit(name);
    let Some(unknown) = units.iter().find(is_unknown) else {
        return Ok(());
    };
    let service_names: Vec<&str> = services.iter().copied().collect();
    let message = format!(
        "`{unknown}` is not one of the services ({}); for any other unit, use its full name, such \
         as ssh.service",
        service_names.join(", ")
    );
    Err(status::invalid_field("units", message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_unit_is_a_service_or_a_full_unit_name() {
        let services = BTreeSet::from(["queue", "web"]);
        let check = |name: &str| check_units(&[name.to_owned()], &services);
        for good in ["web", "nginx.service", "getty@tty1.service"] {
            assert!(check(good).is_ok(), "{good}");
        }
        for bad in ["wbe", "", "--file=a.b", "a b.service", "*.service"] {
            assert!(check(bad).unwrap_err().message().contains("(queue, web)"));
        }
    }

    #[test]
    fn impossible_ranges_are_refused() {
        let with = |change: fn(&mut v1::TailFleetLogsRequest)| {
            let mut asked = v1::TailFleetLogsRequest::default();
            change(&mut asked);
            check_limits(&asked).is_ok()
        };
        assert!(with(|asked| asked.release = "web:3+2".into()));
        assert!(!with(|asked| asked.release = "3".into()));
        assert!(!with(|asked| asked.search = "x".repeat(SEARCH_BYTES + 1)));
        assert!(!with(|asked| asked.tail = Some(TAIL_MAX + 1)));
        assert!(!with(|asked| (asked.follow, asked.until_us) = (true, 5)));
        assert!(!with(|asked| (asked.since_us, asked.until_us) = (6, 5)));
    }
}
