//! `grpc.health.v1`: SERVING while this member knows a leader, for the farm and for each service.

use axum::Router;
use oast_daemon::task::{TaskPolicy, TaskRegistry};
use oast_proto::v1::changes_server::ChangesServer;
use oast_proto::v1::fleets_server::FleetsServer;
use oast_proto::v1::images_server::ImagesServer;
use oast_proto::v1::operator_server::OperatorServer;
use oast_proto::v1::resources_server::ResourcesServer;
use oast_proto::v1::runs_server::RunsServer;
use tonic::server::NamedService;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use crate::api::{ChangesApi, FleetsApi, ImagesApi, OperatorApi, ResourcesApi, RunsApi};
use crate::ledger_client::LedgerClient;

/// The services that can be checked. The empty name means the member as a whole.
const SERVICES: [&str; 7] = [
    "",
    RunsServer::<RunsApi>::NAME,
    ImagesServer::<ImagesApi>::NAME,
    FleetsServer::<FleetsApi>::NAME,
    ResourcesServer::<ResourcesApi>::NAME,
    OperatorServer::<OperatorApi>::NAME,
    ChangesServer::<ChangesApi>::NAME,
];

/// The health service. It needs no token, because it reveals only whether the member is serving.
pub(crate) fn routes(farm: &LedgerClient, tasks: &TaskRegistry) -> Router {
    let (reporter, service) = tonic_health::server::health_reporter();
    tasks.spawn(
        "health",
        TaskPolicy::BACKGROUND,
        update_serving_status(farm.clone(), reporter),
    );
    tonic::service::Routes::new(service)
        .into_axum_router()
        .reset_fallback()
}

async fn update_serving_status(farm: LedgerClient, reporter: HealthReporter) {
    let mut leadership = farm.leadership();
    let mut last_reported = None;
    loop {
        let now = *leadership.borrow_and_update();
        let led = now.leader.is_some() && !now.stopped;
        if last_reported != Some(led) {
            last_reported = Some(led);
            let word = match led {
                true => ServingStatus::Serving,
                false => ServingStatus::NotServing,
            };
            for service in SERVICES {
                reporter.set_service_status(service, word).await;
            }
        }
        if leadership.changed().await.is_err() {
            return;
        }
    }
}
