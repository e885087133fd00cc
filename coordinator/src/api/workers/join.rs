//! The API for workers' join tokens.

use std::time::Duration;

use oast_daemon::random;
use oast_ledger::state::{Command, JoinToken};
use oast_model::names::WorkerName;
use oast_model::principal::AccessVerb;
use oast_proto::v1;
use oast_proto::v1::worker_tokens_server::WorkerTokens;
use oast_tls::Certificate;
use tonic::{Code, Response, Status};

use crate::api::auth::{self, request_caller};
use crate::api::runs::service::optional_name;
use crate::api::{WorkerTokensApi, status};

/// The default lifetime of a token.
const TTL: Duration = Duration::from_secs(3_600);

impl WorkerTokens for WorkerTokensApi {
    async fn create_worker_token(
        &self,
        request: tonic::Request<v1::CreateWorkerTokenRequest>,
    ) -> Result<Response<v1::CreateWorkerTokenResponse>, Status> {
        let caller = request_caller(&request)?;
        caller.may(AccessVerb::Manage, None)?;
        let Some(identity) = &self.identity else {
            let message = "this farm runs on one machine without TLS, so its workers share a token \
                 and need no certificates; to set up a farm with TLS, run `oast operator pki init`";
            return Err(status::with_reason(
                Code::FailedPrecondition,
                "NO_TLS",
                message,
            ));
        };
        let params = request.into_inner();
        let worker = optional_name::<WorkerName>("worker", &params.worker)?;
        let ttl_ms = match params.ttl_ms {
            0 => u64::try_from(TTL.as_millis()).unwrap_or(u64::MAX),
            said => said,
        };
        let current = identity.current();
        // The root that signed this member's certificate. A worker finds it in the chain that the
        // member presents.
        let signed_by = |root: &&Certificate| {
            let issuer = current
                .issuer()
                .map_or_else(|| current.certificate(), |issuer| issuer.certificate());
            issuer.names_as_issuer(root)
        };
        let root = current.roots().iter().find(signed_by);
        let Some(root) = root.or_else(|| current.roots().first()) else {
            return Err(status::with_reason(
                Code::Internal,
                "INTERNAL",
                "ca.pem is empty",
            ));
        };
        let token = random::access_token();
        let hash = auth::hash_token(token.expose());
        let command = Command::CreateJoinToken {
            hash: hash.clone(),
            worker,
            ttl_ms,
            fleet: None,
        };
        let id = Some(random::request_id());
        self.write(&caller, id, command).await?;
        let view = self.farm.read().await?;
        let token_record = view.join_token(&hash);
        Ok(Response::new(v1::CreateWorkerTokenResponse {
            token: token.expose().clone(),
            ca_hash: root.pin(),
            addresses: self.farm.addresses(),
            expires_at_ms: token_record
                .map_or(0, |token_record| token_record.expires_at.as_millis()),
        }))
    }

    async fn list_worker_tokens(
        &self,
        request: tonic::Request<v1::ListWorkerTokensRequest>,
    ) -> Result<Response<v1::ListWorkerTokensResponse>, Status> {
        request_caller(&request)?.may(AccessVerb::Manage, None)?;
        let view = self.farm.read().await?;
        let mut tokens: Vec<v1::WorkerToken> = view
            .join_tokens()
            .iter()
            .map(|(hash, token)| join_token_to_proto(hash, token))
            .collect();
        tokens.sort_by(|a, b| b.created_at_ms.cmp(&a.created_at_ms).then(a.id.cmp(&b.id)));
        Ok(Response::new(v1::ListWorkerTokensResponse { tokens }))
    }

    async fn revoke_worker_token(
        &self,
        request: tonic::Request<v1::RevokeWorkerTokenRequest>,
    ) -> Result<Response<v1::RevokeWorkerTokenResponse>, Status> {
        let caller = request_caller(&request)?;
        let id = request.into_inner().id;
        let request_id = Some(random::request_id());
        self.write(&caller, request_id, Command::RevokeJoinToken { id })
            .await?;
        Ok(Response::new(v1::RevokeWorkerTokenResponse {}))
    }
}

fn join_token_to_proto(hash: &str, token: &JoinToken) -> v1::WorkerToken {
    let used = token.used.as_ref();
    v1::WorkerToken {
        id: JoinToken::id(hash).to_owned(),
        worker: token
            .worker
            .as_ref()
            .map(ToString::to_string)
            .unwrap_or_default(),
        created_by: token.created_by.clone(),
        created_at_ms: token.created_at.as_millis(),
        expires_at_ms: token.expires_at.as_millis(),
        used_by: used.map(|used| used.worker.to_string()).unwrap_or_default(),
        used_at_ms: used.map_or(0, |used| used.at.as_millis()),
    }
}
