//! The public API, `oast.v1`. Any member can serve any call.
//!
//! ```text
//! request -> auth (token -> principal) -> service
//!     -> read: barrier, then the ledger or the archive
//!     -> write: LedgerClient::write, authorized again in the ledger
//!     -> leader's in-memory state: forward the call to the leader
//! ```
//!
//! Watches are level-triggered: on each state change they send the object if its revision differs
//! from the last one sent. A missed wake-up or a reconnect therefore loses nothing.

pub mod auth;
mod changes;
mod convert;
mod examination;
mod farm;
mod filter;
mod fleets;
mod forward;
mod handles;
mod images;
mod insights;
mod leftovers;
mod names;
mod offers;
mod page;
mod prune;
mod relay;
mod resource_trial;
mod resources;
mod rollouts;
mod runs;
pub(crate) mod sources;
mod team_header;
mod teams;
#[cfg(test)]
pub(crate) mod tests;
mod workers;

use std::pin::Pin;

use axum::Router;
use futures_util::FutureExt as _;
use oast_daemon::panic::{PanicScope, contain_future, subject_with_object};
use oast_daemon::task::TaskPolicy;
use oast_proto::v1::changes_server::ChangesServer;
use oast_proto::v1::diagnosis_server::DiagnosisServer;
use oast_proto::v1::fleets_server::FleetsServer;
use oast_proto::v1::images_server::ImagesServer;
use oast_proto::v1::insights_server::InsightsServer;
use oast_proto::v1::operator_server::OperatorServer;
use oast_proto::v1::resources_server::ResourcesServer;
use oast_proto::v1::runs_server::RunsServer;
use oast_proto::v1::sign_in_server::SignInServer;
use oast_proto::v1::worker_tokens_server::WorkerTokensServer;
use oast_server::{FastRoute, panic_status};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::codegen::Service as _;

use crate::ledger_client::LedgerRead;
use crate::status;
use crate::tokens::KNOWN_FOR;
use auth::ApiCaller;
pub(crate) use farm::exports::{FinishedActivity, OpenActivity, open_activity};
use farm::health;
pub use handles::{
    ApiContext, ApiCore, ApiService, ChangesApi, CommitsApi, DiagnosisApi, FleetsApi, ImagesApi,
    InsightsApi, LogsApi, OperatorApi, ResourcesApi, RunsApi, SignInApi, WebhookApi,
    WorkerTokensApi,
};

/// Messages that may wait in a stream for a slow client.
const STREAM_QUEUE: usize = 8;

/// The response of a streaming call.
pub(crate) type ResponseStream<T> =
    Pin<Box<dyn tokio_stream::Stream<Item = Result<T, Status>> + Send>>;
/// The sending end of a response stream.
pub(crate) type ResponseSender<T> = mpsc::Sender<Result<T, Status>>;

impl ApiCore {
    /// Runs `work` to feed a stream. If it returns an error, that is the stream's last message.
    fn stream<T, W>(
        &self,
        name: &'static str,
        work: impl FnOnce(ResponseSender<T>) -> W,
    ) -> ResponseStream<T>
    where
        T: Send + 'static,
        W: Future<Output = Result<(), Status>> + Send + 'static,
    {
        let (sender, receiver) = mpsc::channel(STREAM_QUEUE);
        let work = work(sender.clone());
        let subject = subject_with_object(&name);
        // The handle is not needed: the task ends with its stream or with the process.
        let _handle = self.tasks.spawn(name, TaskPolicy::REQUEST, async move {
            let last = sender.clone();
            let ended = tokio::select! {
                () = sender.closed() => return,
                ended = contain_future(PanicScope::Request, &subject, Box::pin(work)) => ended,
            };
            // A stream that just ended would pass for a complete one.
            let ended = ended.unwrap_or_else(|_| Err(panic_status()));
            if let Err(status) = ended {
                // Ignore errors: the client may have disconnected.
                let _ = last.send(Err(status)).await;
            }
        });
        Box::pin(ReceiverStream::new(receiver))
    }

    /// As [`ApiCore::stream`], for as long as the caller's token keeps its roles.
    pub(crate) fn stream_to<T, W>(
        &self,
        caller: &ApiCaller,
        name: &'static str,
        work: impl FnOnce(ResponseSender<T>) -> W,
    ) -> ResponseStream<T>
    where
        T: Send + 'static,
        W: Future<Output = Result<(), Status>> + Send + 'static,
    {
        let (api, caller) = (self.clone(), caller.clone());
        self.stream(name, |sender| {
            let work = work(sender);
            async move {
                tokio::select! {
                    ended = work => ended,
                    status = api.until_refused(&caller) => Err(status),
                }
            }
        })
    }

    /// Waits until the caller's token is no longer accepted, and returns the reason.
    async fn until_refused(&self, caller: &ApiCaller) -> Status {
        loop {
            self.farm.clock().sleep(KNOWN_FOR).await;
            if let Err(status) = self.recheck(caller) {
                return status;
            }
        }
    }

    /// Reads the ledger with the caller's requested consistency, and records the state for the
    /// response metadata.
    async fn read_ledger(&self, caller: &ApiCaller) -> Result<LedgerRead, Status> {
        let look = self.farm.read_with(caller.patience).await?;
        caller.record_read(&look);
        Ok(look)
    }

    /// Runs blocking work on the artifact store, if this member can use it.
    async fn on_store<T: Send + 'static>(
        &self,
        name: &'static str,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Status> {
        Ok(self.farm.store().run(&self.tasks, name, work).await?)
    }

    /// Runs file I/O on a blocking thread. Not for the shared folders, which can hang.
    async fn blocking<T: Send + 'static>(
        &self,
        name: &'static str,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Status> {
        let result = self.tasks.blocking(name, work).await;
        result.map_err(|lost| status::internal_error(&lost))
    }
}

/// The gRPC routes, and a fast path for the most frequent calls.
pub fn grpc_router(api: &ApiService) -> (Router, FastRoute) {
    let runs = submit_run_fast_route(api);
    let fresh = api.farm.clone().keep_fresh();
    let _handle = api.tasks.spawn("keep-fresh", TaskPolicy::BACKGROUND, fresh);
    let router = grpc_services(api).merge(health::routes(&api.farm, &api.tasks));
    (router, runs)
}

/// A fast path for run submissions, which are most of a busy farm's requests. The router's layers
/// would account for a tenth of their cost.
fn submit_run_fast_route(api: &ApiService) -> FastRoute {
    let (api, server) = (api.clone(), RunsServer::new(api.runs.clone()));
    FastRoute::new("/oast.v1.Runs/", move |request| {
        let (api, mut server) = (api.clone(), server.clone());
        Box::pin(async move {
            let serve = |request| {
                let answer = server.call(request);
                answer.map(|Ok(answer)| answer.map(axum::body::Body::new))
            };
            auth::authenticate_and_serve(&api, request, serve).await
        })
    })
}

/// The gRPC services behind authentication, and reflection in both versions.
fn grpc_services(api: &ApiService) -> Router {
    let services = tonic::service::Routes::new(RunsServer::new(api.runs.clone()))
        .add_service(ImagesServer::new(api.images.clone()))
        .add_service(FleetsServer::new(api.fleets.clone()))
        .add_service(DiagnosisServer::new(api.diagnosis.clone()))
        .add_service(InsightsServer::new(api.insights.clone()))
        .add_service(ResourcesServer::new(api.resources.clone()))
        .add_service(OperatorServer::new(api.operator.clone()))
        .add_service(ChangesServer::new(api.changes.clone()))
        .add_service(WorkerTokensServer::new(api.worker_tokens.clone()))
        .add_service(SignInServer::new(api.sign_in.clone()))
        .into_axum_router()
        // Other routers are merged in, and an unknown path must return a 404, not a gRPC response.
        .reset_fallback()
        .layer(axum::middleware::from_fn_with_state(
            ApiCore::clone(api),
            auth::authenticate_request,
        ));
    let mut router = services;
    for reflection in [reflect_v1(), reflect_v1alpha()] {
        router = router.merge(reflection);
    }
    router
}

fn reflect_v1() -> Router {
    let service = tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(oast_proto::DESCRIPTORS)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        .build_v1()
        .expect("the build made these descriptors");
    let routes = tonic::service::Routes::new(service);
    routes.into_axum_router().reset_fallback()
}

/// Python's client still uses this version.
fn reflect_v1alpha() -> Router {
    let service = tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(oast_proto::DESCRIPTORS)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        .build_v1alpha()
        .expect("the build made these descriptors");
    let routes = tonic::service::Routes::new(service);
    routes.into_axum_router().reset_fallback()
}
