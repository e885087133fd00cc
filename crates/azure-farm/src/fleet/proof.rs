//! Finds an instance's guest daemon, and checks that it runs on the VM that Azure reports.
//!
//! Address and `vmId` come from the same observation, so a connection costs no Azure call. If the
//! address has since gone to another VM, that VM's document does not match.

use std::net::{IpAddr, SocketAddr};

use oast_azure::attestation::{AttestationError, AttestationVerifier, ExpectedMachine};
use oast_guest_protocol::{DAEMON_PORT, InstanceProof, SessionBinding};
use oast_worker::fleets::provider::{
    DaemonEndpoint, ErrorKind, InstanceObservation, ProviderError,
};

use super::ProviderResult;

/// The daemon's endpoint on a running VM, once its address and `vmId` are known.
pub(super) fn daemon_endpoint(
    address: Option<IpAddr>,
    vm_id: Option<&str>,
) -> Option<DaemonEndpoint> {
    Some(DaemonEndpoint {
        address: SocketAddr::new(address?, DAEMON_PORT),
        machine: vm_id?.to_owned(),
    })
}

/// Checks the proofs of the VMs in one subscription.
#[derive(Debug)]
pub(super) struct ProofChecks {
    pub(super) verifier: AttestationVerifier,
    pub(super) subscription: String,
}

impl ProofChecks {
    pub(super) async fn check(
        &self,
        instance: &InstanceObservation,
        binding: &SessionBinding,
        proof: &InstanceProof,
    ) -> ProviderResult<()> {
        let failed = |kind: ErrorKind, reason: String| ProviderError {
            kind,
            doing: format!("identify instance {} of set {}", instance.id, instance.set),
            reason,
        };
        let Some(endpoint) = &instance.daemon else {
            let reason = "Azure does not report its VM as running".to_owned();
            return Err(failed(ErrorKind::Transient, reason));
        };
        let InstanceProof::Azure { signature } = proof else {
            let reason = "it presented no attested document".to_owned();
            return Err(failed(ErrorKind::Denied, reason));
        };
        let nonce = binding.azure_nonce();
        let expected = ExpectedMachine {
            vm_id: &endpoint.machine,
            subscription: &self.subscription,
            nonce: &nonce,
        };
        let verified = self.verifier.verify(signature, expected).await;
        verified.map_err(|error| match error {
            // The metadata service has been seen to repeat a document, so the next connection may
            // get a fresh one.
            AttestationError::Nonce | AttestationError::Download { .. } => {
                failed(ErrorKind::Transient, error.to_string())
            }
            _ => failed(ErrorKind::Denied, error.to_string()),
        })
    }
}
