//! Renews the worker's certificate with any reachable member.
//!
//! Renewal does not use the session, because it must also work while there is no leader.

use std::time::Duration;

use oast_daemon::clock::{SharedClock, with_timeout};
use oast_daemon::telemetry::error_chain;
use oast_proto::worker::v1 as wire;
use oast_proto::worker::v1::certificates_client::CertificatesClient;
use oast_tls::{
    Certificate, CertificateProblem, CertificateRenewer, LoadedCertificates, MemberAddress,
    MemberDialer, RenewError, SignedChain,
};
use tonic::transport::{Channel, Endpoint};

use crate::address::MemberAddresses;

/// Timeout for one member's response, including the connection.
const ANSWER: Duration = Duration::from_secs(5);

/// Renews certificates through the members, which sign them.
#[derive(Clone, Debug)]
pub struct RemoteRenewer {
    addresses: MemberAddresses,
    dialer: MemberDialer,
    clock: SharedClock,
}

/// What a member is asked to sign.
enum SigningRequest {
    Renew(wire::RenewRequest),
    Resume(wire::ResumeRequest),
}

impl RemoteRenewer {
    /// Creates a renewer that may use any of these members.
    pub fn new(
        addresses: MemberAddresses,
        dialer: MemberDialer,
        clock: SharedClock,
    ) -> RemoteRenewer {
        RemoteRenewer {
            addresses,
            dialer,
            clock,
        }
    }

    /// Tries the members in turn, starting with a random one.
    async fn request_from_any(
        self,
        request: SigningRequest,
    ) -> Result<Vec<Certificate>, RenewError> {
        let mut last = "no member is configured".to_owned();
        let first = self.addresses.first_turn();
        for place in 0..self.addresses.all().len() {
            let address = self.addresses.pick(first + place);
            let response = with_timeout(
                &*self.clock,
                ANSWER,
                self.request_from_member(address, &request),
            )
            .await;
            match response.map_err(|late| late.to_string()) {
                Ok(Ok(chain)) => return Ok(chain),
                Ok(Err(why)) | Err(why) => last = format!("{address}: {why}"),
            }
        }
        Err(RenewError::Asked(last))
    }

    async fn request_from_member(
        &self,
        address: MemberAddress,
        request: &SigningRequest,
    ) -> Result<Vec<Certificate>, String> {
        let channel = connect_to_member(address, &self.dialer).await;
        let channel = channel.map_err(|unreachable| unreachable.to_string())?;
        let mut client = CertificatesClient::new(channel);
        let answer = match request {
            SigningRequest::Renew(request) => client.renew(request.clone()).await,
            SigningRequest::Resume(request) => client.resume(request.clone()).await,
        };
        let answer = answer.map_err(|status| match self.dialer.refusal() {
            Some(refused) => refused.problem.to_string(),
            None => status.message().to_owned(),
        })?;
        parse_certificates(&answer.into_inner().chain)
    }
}

impl CertificateRenewer for RemoteRenewer {
    fn renew(&self, request: Vec<u8>) -> SignedChain {
        let request = SigningRequest::Renew(wire::RenewRequest {
            request: request.into(),
        });
        Box::pin(self.clone().request_from_any(request))
    }

    fn resume(&self, expired: &LoadedCertificates) -> Option<SignedChain> {
        // No member accepts the expired certificate in a handshake.
        let anonymous = RemoteRenewer {
            dialer: MemberDialer::trusting(expired.roots(), self.clock.clone()).ok()?,
            ..self.clone()
        };
        let chain = expired.chain().iter().map(|one| one.der().to_vec().into());
        let request = SigningRequest::Resume(wire::ResumeRequest {
            chain: chain.collect(),
        });
        Some(Box::pin(anonymous.request_from_any(request)))
    }
}

/// Why there is no connection to a member.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MemberUnreachable {
    /// One side does not trust the other, so retrying cannot help.
    #[error("{0}")]
    Distrust(CertificateProblem),
    /// Anything else.
    #[error("{0}")]
    Other(String),
}

/// A connection to one member.
pub(crate) async fn connect_to_member(
    address: MemberAddress,
    dialer: &MemberDialer,
) -> Result<Channel, MemberUnreachable> {
    channel_with(address, dialer, |endpoint| endpoint).await
}

/// Like [`connect_to_member`], with other settings.
pub(crate) async fn channel_with(
    address: MemberAddress,
    dialer: &MemberDialer,
    configure: fn(Endpoint) -> Endpoint,
) -> Result<Channel, MemberUnreachable> {
    let other = |err: &tonic::transport::Error| match oast_tls::find_tls_refusal(err) {
        Some(refused) if refused.problem.is_distrust() => {
            MemberUnreachable::Distrust(refused.problem.clone())
        }
        _ => MemberUnreachable::Other(error_chain(err).to_string()),
    };
    let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(|err| other(&err))?;
    let endpoint = configure(endpoint.connect_timeout(ANSWER));
    let connected = endpoint.connect_with_connector(dialer.connector()).await;
    connected.map_err(|err| other(&err))
}

/// Parses the certificates that a member sent.
pub(crate) fn parse_certificates<B: AsRef<[u8]>>(ders: &[B]) -> Result<Vec<Certificate>, String> {
    let read = ders
        .iter()
        .map(|der| Certificate::read(&der.as_ref().to_vec().into()));
    read.collect::<Result<_, _>>()
        .map_err(|err| format!("it sent a certificate that cannot be used: {err}"))
}
