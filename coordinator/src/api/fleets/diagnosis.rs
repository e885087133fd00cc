//! The `Diagnosis` service: what happens inside a fleet's instances.
//!
//! ```text
//! logs, exec   member -> leader -> the worker that watches the fleet -> guest daemons
//! stored logs  member -> leader -> artifact store
//! usage        member -> the leader's observation
//! overview     member -> leader -> artifact store, and the minute that is open
//! evidence     any member -> artifact store
//! ```

mod evidence;
mod exec;
mod logs;
mod overview;
mod usage;

use oast_ledger::state::{FleetRecord, Ledger};
use oast_model::fleet::{InstanceView, ObservedFleet, VersionRef};
use oast_model::release::{ReleaseRef, SettingsRevision};
use oast_proto::v1;
use oast_proto::v1::diagnosis_server::Diagnosis;
use tonic::{Code, Request, Response, Status, Streaming};

use crate::api::auth::request_caller;
use crate::api::{DiagnosisApi, ResponseStream, status};
pub(crate) use evidence::RecentEvidence;
pub(crate) use overview::RecentFigures;

impl Diagnosis for DiagnosisApi {
    type TailFleetLogsStream = ResponseStream<v1::FleetLogLines>;

    async fn tail_fleet_logs(
        &self,
        request: Request<v1::TailFleetLogsRequest>,
    ) -> Result<Response<Self::TailFleetLogsStream>, Status> {
        let caller = request_caller(&request)?;
        let lines = self.fleet_logs(&caller, request.into_inner()).await?;
        Ok(Response::new(lines))
    }

    type ExecCommandStream = ResponseStream<v1::ExecOutput>;

    async fn exec_command(
        &self,
        request: Request<Streaming<v1::ExecInput>>,
    ) -> Result<Response<Self::ExecCommandStream>, Status> {
        let caller = request_caller(&request)?;
        let output = self.exec(&caller, request.into_inner()).await?;
        Ok(Response::new(output))
    }

    async fn get_fleet_usage(
        &self,
        request: Request<v1::GetFleetUsageRequest>,
    ) -> Result<Response<v1::FleetUsage>, Status> {
        let caller = request_caller(&request)?;
        let usage = self.fleet_usage(&caller, request.into_inner()).await?;
        Ok(Response::new(usage))
    }

    async fn get_fleet_overview(
        &self,
        request: Request<v1::GetFleetOverviewRequest>,
    ) -> Result<Response<v1::FleetOverview>, Status> {
        let caller = request_caller(&request)?;
        let overview = self.fleet_overview(&caller, request.into_inner()).await?;
        Ok(Response::new(overview))
    }

    async fn list_evidence(
        &self,
        request: Request<v1::ListEvidenceRequest>,
    ) -> Result<Response<v1::ListEvidenceResponse>, Status> {
        let caller = request_caller(&request)?;
        let evidence = self.evidence(&caller, request.get_ref()).await?;
        Ok(Response::new(v1::ListEvidenceResponse { evidence }))
    }
}

impl DiagnosisApi {
    /// The leader's observation of a fleet that has the guest daemon, or will have it soon.
    fn diagnosable(&self, view: &Ledger, fleet: &FleetRecord) -> Result<ObservedFleet, Status> {
        self.observation_if(view, fleet, &|version| view.has_daemon(version))
    }

    /// The leader's observation of a fleet that has such a version, or will have it soon.
    fn observation_if(
        &self,
        view: &Ledger,
        fleet: &FleetRecord,
        is_served: &dyn Fn(&VersionRef) -> bool,
    ) -> Result<ObservedFleet, Status> {
        let name = &fleet.spec.name;
        let observation = self.live_state.observation(name);
        let running = observation
            .iter()
            .flat_map(|observation| &observation.instances);
        let mut versions = running
            .filter_map(|instance| instance.version.as_ref())
            .chain(fleet.good.as_ref())
            .chain(fleet.target.as_ref().map(|target| &target.version));
        if !versions.any(is_served) {
            return Err(no_daemon(view, fleet));
        }
        let why = match observation {
            Some(ObservedFleet {
                error: Some(error), ..
            }) => error,
            Some(observation) => return Ok(observation),
            None => self
                .live_state
                .note(name)
                .unwrap_or_else(|| "no worker with access to its provider is connected".to_owned()),
        };
        let message = format!("the state of the instances in fleet `{name}` is unknown: {why}");
        Err(status::with_reason(Code::Unavailable, "NO_WORKER", message))
    }
}

fn no_daemon(view: &Ledger, fleet: &FleetRecord) -> Status {
    let name = &fleet.spec.name;
    let target = fleet.target.as_ref().map(|target| &target.version);
    let message = match target.or(fleet.good.as_ref()) {
        None => {
            format!(
                "fleet `{name}` is not running a version yet: roll out one whose pipeline defines \
                 `app`"
            )
        }
        Some(version) if view.is_windows(version) => format!(
            "fleet `{name}` runs Windows, which has no guest daemon: logs require `azure.logs`, \
             `exec` requires `app.services`, and usage is in the table `Perf` of Log Analytics"
        ),
        Some(version) => format!(
            "fleet `{name}` runs {version}, which has no guest daemon: declare `app.services` in its pipeline and roll out the result"
        ),
    };
    status::with_reason(Code::FailedPrecondition, "NO_DAEMON", message)
}

/// The instance that a request names, if it has the guest daemon or runs Windows.
fn named_instance<'s>(
    view: &Ledger,
    fleet: &FleetRecord,
    observation: &'s ObservedFleet,
    name: &str,
) -> Result<&'s InstanceView, Status> {
    let all = || observation.instances.iter();
    let Some(instance) = all().find(|instance| instance.name.as_str() == name) else {
        let names = all().map(|instance| instance.name.as_str());
        return Err(status::not_found_near("instance", name, names));
    };
    let is_served = |version| view.may_have_daemon(fleet, version) || view.is_windows(version);
    if instance.version.as_ref().is_some_and(is_served) {
        return Ok(instance);
    }
    let message = format!("instance {name} runs a version that has no guest daemon");
    Err(status::with_reason(
        Code::FailedPrecondition,
        "NO_DAEMON",
        message,
    ))
}

/// The error for a worker that cannot reach an instance's daemon.
fn guest_unreachable_error(message: impl Into<String>) -> Status {
    status::with_reason(Code::FailedPrecondition, "INSTANCE_UNREACHABLE", message)
}

/// An instance's release, or its version while its daemon has reported none.
fn release_of(instance: &InstanceView) -> String {
    let revision = instance.guest.as_ref().and_then(|report| report.revision);
    let release = instance.version.clone().map(|version| ReleaseRef {
        version,
        revision: SettingsRevision(revision.unwrap_or(0)),
    });
    release
        .as_ref()
        .map(ToString::to_string)
        .unwrap_or_default()
}
