//! The control API (`oast.localcloud.v1`). It maps wire types to calls on the owner task, and
//! errors to status codes.
//!
//! This layer makes no decisions. A bearer token is checked before every call. Only loopback
//! addresses are allowed, because the token is sent unencrypted.

use std::pin::Pin;
use std::sync::Arc;

use futures_util::{Stream, StreamExt};
use tokio_stream::wrappers::WatchStream;
use tonic::{Request, Response, Status};

use oast_daemon::clock::SharedClock;
use oast_daemon::secret::Secret;
use oast_proto::localcloud::v1 as wire;
use oast_proto::localcloud::v1::local_cloud_server::LocalCloud;

use super::cloud::{CloudError, CloudHandle, InstanceAction, InstanceCall};
use super::examine::SetObstacle;
use super::view::LocalInstanceView;

mod convert;
mod status;

pub use status::ETAG_TRAILER;

/// The service.
#[derive(Clone, Debug)]
pub struct CloudApi {
    cloud: CloudHandle,
    clock: SharedClock,
}

impl CloudApi {
    /// Serves `cloud`.
    #[must_use]
    pub fn new(cloud: CloudHandle, clock: SharedClock) -> CloudApi {
        CloudApi { cloud, clock }
    }

    async fn act(&self, call: InstanceCall) -> Result<Response<wire::Instance>, Status> {
        let view = self
            .cloud
            .instance(call)
            .await
            .map_err(status::error_to_status)?;
        Ok(Response::new(convert::instance_to_wire(&view)))
    }

    async fn find(&self, set: &str, id: &str) -> Result<LocalInstanceView, CloudError> {
        let instance = self
            .cloud
            .set(set)
            .await?
            .instances
            .into_iter()
            .find(|i| i.record.id == id);
        instance.ok_or_else(|| CloudError::NotFound(format!("instance {id} of set {set}")))
    }
}

/// Refuses calls without the cloud's token.
#[derive(Clone, Debug)]
pub struct TokenGuard(Arc<Secret<String>>);

impl TokenGuard {
    /// Accepts exactly this token.
    #[must_use]
    pub fn new(token: Secret<String>) -> TokenGuard {
        TokenGuard(Arc::new(token))
    }
}

impl tonic::service::Interceptor for TokenGuard {
    fn call(&mut self, request: Request<()>) -> Result<Request<()>, Status> {
        let authorization = request
            .metadata()
            .get("authorization")
            .and_then(|v| v.to_str().ok());
        match authorization.and_then(|v| v.strip_prefix("Bearer ")) {
            Some(token) if self.0.matches(token.as_bytes()) => Ok(request),
            Some(_) => Err(Status::unauthenticated(
                "the bearer token is not valid for this cloud",
            )),
            None => Err(Status::unauthenticated("the request has no bearer token")),
        }
    }
}

type StateStream = Pin<Box<dyn Stream<Item = Result<wire::SetState, Status>> + Send>>;

impl LocalCloud for CloudApi {
    async fn put_set(
        &self,
        request: Request<wire::PutSetRequest>,
    ) -> Result<Response<wire::PutSetResponse>, Status> {
        let call = request.into_inner();
        let spec =
            convert::set_spec(call.spec).map_err(|err| status::error_to_status(err.into()))?;
        let (view, created) = self
            .cloud
            .put_set(call.operation_id, call.if_match, spec)
            .await
            .map_err(status::error_to_status)?;
        let set = Some(convert::set_to_wire(&view));
        Ok(Response::new(wire::PutSetResponse { set, created }))
    }

    async fn delete_set(
        &self,
        request: Request<wire::DeleteSetRequest>,
    ) -> Result<Response<wire::DeleteSetResponse>, Status> {
        let call = request.into_inner();
        self.cloud
            .delete_set(call.operation_id, call.if_match, call.set)
            .await
            .map_err(status::error_to_status)?;
        Ok(Response::new(wire::DeleteSetResponse {}))
    }

    async fn get_set(
        &self,
        request: Request<wire::GetSetRequest>,
    ) -> Result<Response<wire::SetState>, Status> {
        let view = self
            .cloud
            .set(&request.into_inner().set)
            .await
            .map_err(status::error_to_status)?;
        Ok(Response::new(convert::set_state_to_wire(&view)))
    }

    async fn list_sets(
        &self,
        request: Request<wire::ListSetsRequest>,
    ) -> Result<Response<wire::ListSetsResponse>, Status> {
        let fleet = request.into_inner().fleet;
        let views = self.cloud.sets().await.map_err(status::error_to_status)?;
        let selected_sets = views
            .iter()
            .filter(|v| fleet.is_empty() || v.spec.fleet == fleet);
        let sets = selected_sets.map(convert::set_state_to_wire).collect();
        Ok(Response::new(wire::ListSetsResponse { sets }))
    }

    async fn put_instance(
        &self,
        request: Request<wire::PutInstanceRequest>,
    ) -> Result<Response<wire::Instance>, Status> {
        let call = request.into_inner();
        self.act(InstanceCall {
            operation_id: call.operation_id,
            caller_token: call.caller_token,
            set: call.set,
            id: call.id,
            if_match: String::new(),
            action: InstanceAction::Create {
                image: call.image.map(convert::image_from_wire),
                held: call.held,
                identity: convert::identity_from_wire(call.identity),
                spec: convert::release_spec(call.release_spec)
                    .map_err(|err| status::error_to_status(err.into()))?,
            },
        })
        .await
    }

    async fn reimage(
        &self,
        request: Request<wire::ReimageRequest>,
    ) -> Result<Response<wire::Instance>, Status> {
        let call = request.into_inner();
        let image = call
            .image
            .ok_or_else(|| Status::invalid_argument("image: is required"))?;
        self.act(InstanceCall {
            operation_id: call.operation_id,
            caller_token: call.caller_token,
            set: call.set,
            id: call.id,
            if_match: call.if_match,
            action: InstanceAction::Reimage {
                image: convert::image_from_wire(image),
                identity: convert::identity_from_wire(call.identity),
                spec: convert::release_spec(call.release_spec)
                    .map_err(|err| status::error_to_status(err.into()))?,
            },
        })
        .await
    }

    async fn restart(
        &self,
        request: Request<wire::RestartRequest>,
    ) -> Result<Response<wire::Instance>, Status> {
        let call = request.into_inner();
        self.act(InstanceCall {
            operation_id: call.operation_id,
            caller_token: call.caller_token,
            set: call.set,
            id: call.id,
            if_match: call.if_match,
            action: InstanceAction::Restart,
        })
        .await
    }

    async fn delete_instance(
        &self,
        request: Request<wire::DeleteInstanceRequest>,
    ) -> Result<Response<wire::DeleteInstanceResponse>, Status> {
        let call = request.into_inner();
        let deleted = self
            .cloud
            .instance(InstanceCall {
                operation_id: call.operation_id,
                caller_token: String::new(),
                set: call.set,
                id: call.id,
                if_match: call.if_match,
                action: InstanceAction::Delete,
            })
            .await;
        match deleted {
            Ok(_) | Err(CloudError::NotFound(_) | CloudError::Gone(_)) => {
                Ok(Response::new(wire::DeleteInstanceResponse {}))
            }
            Err(err) => Err(status::error_to_status(err)),
        }
    }

    async fn drain(
        &self,
        request: Request<wire::DrainRequest>,
    ) -> Result<Response<wire::Instance>, Status> {
        let call = request.into_inner();
        self.act(InstanceCall {
            operation_id: call.operation_id,
            caller_token: String::new(),
            set: call.set,
            id: call.id,
            if_match: call.if_match,
            action: InstanceAction::Drain,
        })
        .await
    }

    async fn undrain(
        &self,
        request: Request<wire::UndrainRequest>,
    ) -> Result<Response<wire::Instance>, Status> {
        let call = request.into_inner();
        self.act(InstanceCall {
            operation_id: call.operation_id,
            caller_token: String::new(),
            set: call.set,
            id: call.id,
            if_match: call.if_match,
            action: InstanceAction::Undrain,
        })
        .await
    }

    async fn get_instance(
        &self,
        request: Request<wire::GetInstanceRequest>,
    ) -> Result<Response<wire::Instance>, Status> {
        let call = request.into_inner();
        let view = self
            .find(&call.set, &call.id)
            .await
            .map_err(status::error_to_status)?;
        Ok(Response::new(convert::instance_to_wire(&view)))
    }

    async fn list_instances(
        &self,
        request: Request<wire::ListInstancesRequest>,
    ) -> Result<Response<wire::ListInstancesResponse>, Status> {
        let view = self
            .cloud
            .set(&request.into_inner().set)
            .await
            .map_err(status::error_to_status)?;
        let instances = view
            .instances
            .iter()
            .map(convert::instance_to_wire)
            .collect();
        Ok(Response::new(wire::ListInstancesResponse { instances }))
    }

    type WatchStream = StateStream;

    async fn watch(
        &self,
        request: Request<wire::WatchRequest>,
    ) -> Result<Response<StateStream>, Status> {
        let set = request.into_inner().set;
        let views = self
            .cloud
            .watch(set.clone())
            .await
            .map_err(status::error_to_status)?;
        let states =
            WatchStream::from_changes(views).map(|view| Ok(convert::set_state_to_wire(&view)));
        // The channel closes when the set is deleted, or when the cloud stops and the transport
        // closes anyway.
        let not_found_stream = futures_util::stream::once(async move {
            Err(status::error_to_status(CloudError::NotFound(format!(
                "set {set}"
            ))))
        });
        Ok(Response::new(Box::pin(states.chain(not_found_stream))))
    }

    async fn examine_set(
        &self,
        request: Request<wire::ExamineSetRequest>,
    ) -> Result<Response<wire::ExamineSetResponse>, Status> {
        let spec = convert::set_spec(request.into_inner().spec);
        let spec = spec.map_err(|err| status::error_to_status(err.into()))?;
        let findings = self.cloud.examine(&spec).into_iter();
        let to_wire = |SetObstacle { problem, fix }| wire::Obstacle { problem, fix };
        let domains = self.cloud.examine_domains(&spec, &*self.clock).await;
        let address = self.cloud.address_obstacle(spec).await;
        let address = address.map_err(status::error_to_status)?;
        Ok(Response::new(wire::ExamineSetResponse {
            obstacles: findings.map(to_wire).collect(),
            daemon_obstacle: self.cloud.daemon_obstacle().map(to_wire),
            address_obstacle: address.map(to_wire),
            domain_warnings: domains.warnings.into_iter().map(to_wire).collect(),
            domain_outages: domains.outages.into_iter().map(to_wire).collect(),
            knows_domains: true,
        }))
    }

    async fn check_proof(
        &self,
        request: Request<wire::CheckProofRequest>,
    ) -> Result<Response<wire::CheckProofResponse>, Status> {
        let call = request.into_inner();
        let view = self
            .find(&call.set, &call.id)
            .await
            .map_err(status::error_to_status)?;
        let guest = view.record.guest;
        let valid = guest.is_some_and(|guest| guest.is_proof(&call.binding, &call.proof));
        Ok(Response::new(wire::CheckProofResponse { valid }))
    }

    async fn prefetch(
        &self,
        request: Request<wire::PrefetchRequest>,
    ) -> Result<Response<wire::PrefetchResponse>, Status> {
        let image = request.into_inner().image;
        let image = image.ok_or_else(|| Status::invalid_argument("image: is required"))?;
        let began = self.clock.monotonic();
        self.cloud
            .prefetch(&convert::image_from_wire(image))
            .await
            .map_err(status::error_to_status)?;
        let took = self.clock.monotonic().saturating_sub(began);
        let took_ms = u64::try_from(took.as_millis()).unwrap_or(u64::MAX);
        Ok(Response::new(wire::PrefetchResponse { took_ms }))
    }
}
