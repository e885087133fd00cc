//! The provider over the local cloud's control API.
//!
//! A thin client: each call has a deadline, and status codes map to an [`ErrorKind`]. It does not
//! retry, because only the caller knows whether its intent is still valid.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use oast_daemon::clock::SharedClock;
use oast_daemon::secret::Secret;
use oast_guest_protocol::{InstanceProof, SessionBinding};
use oast_local_cloud::api::ETAG_TRAILER;
use oast_model::resource::FleetSpec;
use oast_proto::localcloud::v1 as wire;
use oast_proto::localcloud::v1::local_cloud_client::LocalCloudClient;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Response, Status};

use super::{
    ErrorKind, FleetExamination, FleetObservation, FleetProvider, ImageRef, InstanceObservation,
    ListedSet, OperationTarget, ProviderError, SetObservation, SetSpec,
};

mod convert;
mod examine;
mod watch;

use convert::{fleet_observation, instance_observation, set_observation, wire_image, wire_spec};

/// Deadline of a call. The local cloud responds after a few synced writes.
const CALL: Duration = Duration::from_secs(10);
/// Deadline of unpacking an image.
const PREFETCH: Duration = Duration::from_secs(300);
const CONNECT: Duration = Duration::from_secs(2);
const KEEP_ALIVE: Duration = Duration::from_secs(5);

/// Adds the bearer token to each call.
#[derive(Clone, Debug)]
pub struct BearerCredentials(Arc<Secret<String>>);

impl Interceptor for BearerCredentials {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let value = format!("Bearer {}", self.0.expose());
        let value = value.parse().map_err(|_| {
            Status::unauthenticated(
                "the local cloud's token contains characters that are invalid in a header",
            )
        })?;
        request.metadata_mut().insert("authorization", value);
        Ok(request)
    }
}

type AuthorizedClient = LocalCloudClient<InterceptedService<Channel, BearerCredentials>>;

/// A local cloud as a provider. Clones share one connection.
#[derive(Clone, Debug)]
pub struct LocalProvider {
    client: AuthorizedClient,
    clock: SharedClock,
}

impl LocalProvider {
    /// Creates a client for the local cloud at `address`. It connects on first use and reconnects
    /// automatically.
    ///
    /// # Errors
    /// The address is not a valid URL.
    pub fn new(
        address: SocketAddr,
        token: Secret<String>,
        clock: SharedClock,
    ) -> Result<LocalProvider, ProviderError> {
        let endpoint =
            Endpoint::from_shared(format!("http://{address}")).map_err(|err| ProviderError {
                kind: ErrorKind::Permanent,
                doing: format!("reach the local cloud at {address}"),
                reason: err.to_string(),
            })?;
        let channel = endpoint
            .connect_timeout(CONNECT)
            .http2_keep_alive_interval(KEEP_ALIVE)
            .keep_alive_timeout(KEEP_ALIVE)
            .connect_lazy();
        let credentials = BearerCredentials(Arc::new(token));
        Ok(LocalProvider {
            client: LocalCloudClient::with_interceptor(channel, credentials),
            clock,
        })
    }

    async fn states(&self, fleet: &str) -> Result<Vec<wire::SetState>, ProviderError> {
        let call = wire::ListSetsRequest {
            fleet: fleet.to_owned(),
        };
        let answer = self
            .client
            .clone()
            .list_sets(request_with_timeout(call, CALL))
            .await;
        answer
            .map(|a| a.into_inner().sets)
            .map_err(|s| status_to_error(format!("observe fleet {fleet}"), &s))
    }

    async fn get_set(&self, set: &str) -> Result<Option<wire::SetState>, ProviderError> {
        let call = wire::GetSetRequest {
            set: set.to_owned(),
        };
        match self
            .client
            .clone()
            .get_set(request_with_timeout(call, CALL))
            .await
        {
            Ok(answer) => Ok(Some(answer.into_inner())),
            Err(status) if status.code() == Code::NotFound => Ok(None),
            Err(status) => Err(status_to_error(format!("read set {set}"), &status)),
        }
    }
}

fn request_with_timeout<T>(message: T, deadline: Duration) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(deadline);
    request
}

fn status_to_error(doing: String, status: &Status) -> ProviderError {
    let etag = status
        .metadata()
        .get(ETAG_TRAILER)
        .and_then(|v| v.to_str().ok());
    let kind = match (status.code(), etag) {
        (Code::FailedPrecondition, Some(etag)) => ErrorKind::Conflict {
            current: Some(etag.to_owned()),
        },
        (Code::AlreadyExists, _) => ErrorKind::Conflict { current: None },
        (Code::NotFound, _) => ErrorKind::NotFound,
        (Code::ResourceExhausted, _) => ErrorKind::Quota,
        (Code::Unauthenticated | Code::PermissionDenied, _) => ErrorKind::Denied,
        (Code::InvalidArgument | Code::FailedPrecondition | Code::Unimplemented, _) => {
            ErrorKind::Permanent
        }
        // Unavailability, deadlines, a restarting cloud, or a full disk that may be freed.
        _ => ErrorKind::Transient,
    };
    ProviderError {
        kind,
        doing,
        reason: status.message().to_owned(),
    }
}

impl OperationTarget {
    fn doing(&self, verb: &str) -> String {
        format!("{verb} instance {} of set {}", self.id, self.set)
    }

    fn etag(&self) -> String {
        self.if_match.clone().unwrap_or_default()
    }
}

fn instance_response(
    answer: Result<Response<wire::Instance>, Status>,
    doing: impl FnOnce() -> String,
) -> Result<InstanceObservation, ProviderError> {
    match answer {
        Ok(answer) => Ok(instance_observation(answer.get_ref())),
        Err(status) => Err(status_to_error(doing(), &status)),
    }
}

#[tonic::async_trait]
impl FleetProvider for LocalProvider {
    async fn list_sets(&self) -> Result<Vec<ListedSet>, ProviderError> {
        let states = self.states("").await.map_err(|error| ProviderError {
            doing: "list the scale sets".to_owned(),
            ..error
        })?;
        let specs = states.into_iter().filter_map(|state| state.set?.spec);
        let sets = specs.map(|spec| ListedSet {
            fleet: spec.fleet,
            tags: spec.tags.into_iter().collect(),
            domains: spec.domains,
        });
        Ok(sets.collect())
    }

    async fn observe(&self, fleet: &str) -> Result<FleetObservation, ProviderError> {
        Ok(fleet_observation(&self.states(fleet).await?))
    }

    fn watch(&self, fleet: &str) -> BoxStream<'static, Result<FleetObservation, ProviderError>> {
        watch::watch_fleet(self.clone(), fleet.to_owned()).boxed()
    }

    async fn examine(&self, fleet: &FleetSpec) -> Option<FleetExamination> {
        examine::examine_fleet(self, fleet).await
    }

    async fn check_proof(
        &self,
        instance: &InstanceObservation,
        binding: &SessionBinding,
        proof: &InstanceProof,
    ) -> Result<(), ProviderError> {
        let (set, id) = (instance.set.clone(), instance.id.clone());
        let doing = format!("check the proof of instance {id} of set {set}");
        if let InstanceProof::Local { tag } = proof {
            let call = wire::CheckProofRequest {
                set,
                id,
                binding: binding.0.to_vec().into(),
                proof: tag.0.clone().into(),
            };
            let answer = self
                .client
                .clone()
                .check_proof(request_with_timeout(call, CALL))
                .await;
            if answer
                .map_err(|s| status_to_error(doing.clone(), &s))?
                .get_ref()
                .valid
            {
                return Ok(());
            }
        }
        Err(ProviderError {
            kind: ErrorKind::Denied,
            doing,
            reason: "the proof was not created by this instance for this connection".to_owned(),
        })
    }

    async fn ensure_set(
        &self,
        operation_id: &str,
        spec: &SetSpec,
    ) -> Result<SetObservation, ProviderError> {
        let desired_spec = wire_spec(spec);
        let mut if_match = String::new();
        if let Some(state) = self.get_set(&spec.name).await? {
            let set = state.set.clone().unwrap_or_default();
            if set.spec.as_ref() == Some(&desired_spec) {
                return Ok(set_observation(&state));
            }
            if_match = set.etag;
        }
        let call = wire::PutSetRequest {
            operation_id: operation_id.to_owned(),
            if_match,
            spec: Some(desired_spec),
        };
        let answer = self
            .client
            .clone()
            .put_set(request_with_timeout(call, CALL))
            .await;
        answer.map_err(|s| status_to_error(format!("change set {}", spec.name), &s))?;
        let state = self.get_set(&spec.name).await?;
        state
            .as_ref()
            .map(set_observation)
            .ok_or_else(|| ProviderError {
                kind: ErrorKind::NotFound,
                doing: format!("read set {}", spec.name),
                reason: "it was deleted concurrently".to_owned(),
            })
    }

    async fn delete_set(&self, operation_id: &str, set: &str) -> Result<(), ProviderError> {
        let call = wire::DeleteSetRequest {
            operation_id: operation_id.to_owned(),
            if_match: String::new(),
            set: set.to_owned(),
        };
        let answer = self
            .client
            .clone()
            .delete_set(request_with_timeout(call, CALL))
            .await;
        answer
            .map(drop)
            .map_err(|s| status_to_error(format!("delete set {set}"), &s))
    }

    async fn create(
        &self,
        target: &OperationTarget,
        image: &ImageRef,
    ) -> Result<InstanceObservation, ProviderError> {
        let call = wire::PutInstanceRequest {
            operation_id: target.operation_id.clone(),
            caller_token: target.caller_token.clone(),
            set: target.set.clone(),
            id: target.id.clone(),
            image: Some(wire_image(image)),
            held: target.held,
            identity: target.identity.clone().unwrap_or_default(),
            release_spec: target.release_spec.as_deref().map(wire_spec),
        };
        let answer = self
            .client
            .clone()
            .put_instance(request_with_timeout(call, CALL))
            .await;
        instance_response(answer, || target.doing("create"))
    }

    async fn reimage(
        &self,
        target: &OperationTarget,
        image: &ImageRef,
    ) -> Result<InstanceObservation, ProviderError> {
        let call = wire::ReimageRequest {
            operation_id: target.operation_id.clone(),
            caller_token: target.caller_token.clone(),
            set: target.set.clone(),
            id: target.id.clone(),
            image: Some(wire_image(image)),
            if_match: target.etag(),
            identity: target.identity.clone().unwrap_or_default(),
            release_spec: target.release_spec.as_deref().map(wire_spec),
        };
        let answer = self
            .client
            .clone()
            .reimage(request_with_timeout(call, CALL))
            .await;
        instance_response(answer, || target.doing("reimage"))
    }

    async fn restart(
        &self,
        target: &OperationTarget,
    ) -> Result<InstanceObservation, ProviderError> {
        let call = wire::RestartRequest {
            operation_id: target.operation_id.clone(),
            caller_token: target.caller_token.clone(),
            set: target.set.clone(),
            id: target.id.clone(),
            if_match: target.etag(),
        };
        let answer = self
            .client
            .clone()
            .restart(request_with_timeout(call, CALL))
            .await;
        instance_response(answer, || target.doing("restart"))
    }

    async fn delete(&self, target: &OperationTarget) -> Result<(), ProviderError> {
        let call = wire::DeleteInstanceRequest {
            operation_id: target.operation_id.clone(),
            set: target.set.clone(),
            id: target.id.clone(),
            if_match: target.etag(),
        };
        let answer = self
            .client
            .clone()
            .delete_instance(request_with_timeout(call, CALL))
            .await;
        answer
            .map(drop)
            .map_err(|s| status_to_error(target.doing("delete"), &s))
    }

    async fn drain(&self, target: &OperationTarget) -> Result<InstanceObservation, ProviderError> {
        let call = wire::DrainRequest {
            operation_id: target.operation_id.clone(),
            set: target.set.clone(),
            id: target.id.clone(),
            if_match: target.etag(),
        };
        let answer = self
            .client
            .clone()
            .drain(request_with_timeout(call, CALL))
            .await;
        instance_response(answer, || target.doing("drain"))
    }

    async fn undrain(
        &self,
        target: &OperationTarget,
    ) -> Result<InstanceObservation, ProviderError> {
        let call = wire::UndrainRequest {
            operation_id: target.operation_id.clone(),
            set: target.set.clone(),
            id: target.id.clone(),
            if_match: target.etag(),
        };
        let answer = self
            .client
            .clone()
            .undrain(request_with_timeout(call, CALL))
            .await;
        instance_response(answer, || target.doing("undrain"))
    }

    async fn prefetch(&self, image: &ImageRef) -> Result<(), ProviderError> {
        let call = wire::PrefetchRequest {
            image: Some(wire_image(image)),
        };
        let answer = self
            .client
            .clone()
            .prefetch(request_with_timeout(call, PREFETCH))
            .await;
        answer.map(drop).map_err(|s| {
            status_to_error(
                format!("prefetch image {}:{}", image.name, image.version),
                &s,
            )
        })
    }
}

#[cfg(test)]
pub(crate) mod tests;
