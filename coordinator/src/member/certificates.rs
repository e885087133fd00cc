//! Issues worker certificates: the first in exchange for a join token, each renewal in exchange for
//! the previous certificate.
//!
//! The member signs with its own issuer, then submits the certificate to the ledger. The worker
//! gets the one that the ledger accepted, even if two members handled the request concurrently.

use std::time::Duration;

use oast_daemon::telemetry::error_chain;
use oast_ledger::state::{Command, CommandRequest, JoinWorker};
use oast_model::digest::Digest;
use oast_model::names::WorkerName;
use oast_model::principal::Principal;
use oast_proto::worker::v1 as wire;
use oast_proto::worker::v1::certificates_server::Certificates;
use oast_tls::{
    Certificate, CertificateName, CertificateOrder, CertificateRole, IssueError, PublicKey,
    TlsIdentity, request,
};
use tonic::{Code, Response, Status};
use tracing::info;

use crate::ledger_client::LedgerClient;
use crate::member::certificate_upkeep::is_too_skewed;
use crate::status;
use crate::tokens::hash_token;

/// Maximum length of a join token or request id.
const TEXT_MAX: usize = 512;
/// A worker's certificate and its issuer's.
const CHAIN_MAX: usize = 2;

/// The service, on every member with TLS.
#[derive(Clone, Debug)]
pub struct CertificateService {
    farm: LedgerClient,
    identity: TlsIdentity,
    life: Duration,
}

impl CertificateService {
    /// `life` is the lifetime of the certificates that this member issues.
    pub fn new(farm: LedgerClient, identity: TlsIdentity, life: Duration) -> CertificateService {
        CertificateService {
            farm,
            identity,
            life,
        }
    }

    fn check_not_removed(&self, worker: &str) -> Result<(), Status> {
        match self.farm.view().why_removed(worker) {
            Some(why) => Err(status::with_reason(Code::PermissionDenied, "REMOVED", why)),
            None => Ok(()),
        }
    }

    fn renewal(
        &self,
        worker: &str,
        key: PublicKey,
    ) -> Result<Response<wire::RenewResponse>, Status> {
        let chain = self.sign(worker, key)?;
        info!(worker_id = worker, "Renewed a worker's certificate.");
        Ok(Response::new(wire::RenewResponse {
            chain: chain.into_iter().map(Into::into).collect(),
        }))
    }

    /// Issues a worker's certificate and returns the chain: that certificate, then the issuer's.
    fn sign(&self, worker: &str, key: PublicKey) -> Result<Vec<Vec<u8>>, Status> {
        if is_too_skewed(self.farm.status().borrow().skew_ms) {
            // The certificate would lock the worker out, which cannot replace it by itself.
            let message =
                "this member's clock is wrong, so it cannot sign certificates: try another member";
            return Err(Status::unavailable(message));
        }
        let current = self.identity.current();
        let Some(issuer) = current.issuer() else {
            let message = "this member has no issuer.pem and cannot sign certificates: try \
                           another member, or create one with `oast operator pki issue member`";
            return Err(status::with_reason(
                Code::FailedPrecondition,
                "NO_ISSUER",
                message,
            ));
        };
        let name = CertificateName::new(current.name().farm(), CertificateRole::Worker, worker)
            .map_err(|err| status::invalid_field("worker", error_chain(&err).to_string()))?;
        let order = CertificateOrder {
            name,
            hosts: Vec::new(),
            key,
            now: self.identity.clock().wall(),
            life: self.life,
        };
        let signed = issuer.issue(&order).map_err(|err| match err {
            IssueError::Over { .. } => status::with_reason(
                Code::FailedPrecondition,
                "ISSUER_OVER",
                error_chain(&err).to_string(),
            ),
            err => status::internal_error(&err),
        })?;
        Ok([&signed, issuer.certificate()]
            .map(certificate_der)
            .to_vec())
    }
}

fn certificate_der(certificate: &Certificate) -> Vec<u8> {
    certificate.der().to_vec()
}

fn key_of(request_der: &[u8]) -> Result<PublicKey, Status> {
    request::verify_signing_request(request_der)
        .map_err(|err| status::invalid_field("request", err.to_string()))
}

impl Certificates for CertificateService {
    async fn join(
        &self,
        request: tonic::Request<wire::JoinRequest>,
    ) -> Result<Response<wire::JoinResponse>, Status> {
        let params = request.into_inner();
        for (field, text) in [("token", &params.token), ("request_id", &params.request_id)] {
            if text.is_empty() || text.len() > TEXT_MAX {
                let message = format!("{field} must be 1 to {TEXT_MAX} characters long");
                return Err(status::invalid_field(field, message));
            }
        }
        let worker = WorkerName::new(params.worker)
            .map_err(|err| status::invalid_field("worker", err.to_string()))?;
        let token = hash_token(&params.token);
        let key = key_of(&params.request)?;
        // Callers are unauthenticated, so a request that the ledger would reject must cost neither
        // a signature nor a log entry. Another member may have just created the token.
        if self.farm.view().join_token(&token).is_none()
            && self.farm.read().await?.join_token(&token).is_none()
        {
            let message = "this join token is unknown: it was revoked, has expired, or belongs \
                 to another farm; ask an administrator to create a new one with `oast operator \
                 worker-token create`";
            return Err(status::unauthenticated(message));
        }
        let digest = Digest::of(key.info());
        let join = JoinWorker {
            token: token.clone(),
            worker: worker.clone(),
            request_id: params.request_id.clone(),
            key: digest,
            chain: self.sign(worker.as_str(), key)?,
        };
        // The ledger deduplicates this request by its id and key for as long as the token exists.
        let command = CommandRequest {
            principal: Principal::farm(),
            request_id: Some(format!(
                "join-{}-{}",
                &token[..16],
                hash_token(&params.request_id)
            )),
            command: Command::JoinWorker(join),
        };
        self.farm.write(&command).await?;
        let view = self.farm.read().await?;
        let used = view.join_token(&token).and_then(|token| token.used.clone());
        let Some(used) = used.filter(|used| used.key == digest && used.worker == worker) else {
            let message = "this join token was just used by another worker";
            return Err(status::with_reason(
                Code::FailedPrecondition,
                "TOKEN_USED",
                message,
            ));
        };
        info!(worker_id = %worker, "A worker joined.");
        let current = self.identity.current();
        Ok(Response::new(wire::JoinResponse {
            chain: used.chain.into_iter().map(Into::into).collect(),
            authorities: current
                .roots()
                .iter()
                .map(|root| certificate_der(root).into())
                .collect(),
            farm: current.name().farm().to_owned(),
        }))
    }

    async fn renew(
        &self,
        request: tonic::Request<wire::RenewRequest>,
    ) -> Result<Response<wire::RenewResponse>, Status> {
        let certificate_name = request.extensions().get::<CertificateName>().cloned();
        let Some(certificate_name) = certificate_name
            .filter(|certificate_name| certificate_name.role() == CertificateRole::Worker)
        else {
            let message = "only a worker can renew its certificate; to join a new worker, create a token with `oast operator worker-token create`";
            return Err(status::unauthenticated(message));
        };
        self.check_not_removed(certificate_name.name())?;
        let key = key_of(&request.into_inner().request)?;
        self.renewal(certificate_name.name(), key)
    }

    async fn resume(
        &self,
        request: tonic::Request<wire::ResumeRequest>,
    ) -> Result<Response<wire::RenewResponse>, Status> {
        let chain = request.into_inner().chain.into_iter().take(CHAIN_MAX);
        let chain = chain.filter_map(|der| Certificate::read(&der.to_vec().into()).ok());
        let Some((name, key)) = self.identity.resumable_worker(&Vec::from_iter(chain)) else {
            let message = "this certificate cannot be resumed; join the worker again with a token from `oast operator worker-token create`";
            return Err(status::unauthenticated(message));
        };
        // A member that was cut off by the same expiry may not know of a removal yet.
        self.farm.read().await?;
        self.check_not_removed(name.name())?;
        self.renewal(name.name(), key)
    }
}
