//! Checks the attested documents of the worker's own VM, as a sample of its instances'.

use oast_azure::attestation::AttestationVerifier;
use oast_azure::{AzureCredential, HttpRequest, SharedWire};
use oast_daemon::clock::{SharedClock, with_timeout};
use oast_daemon::telemetry::error_chain;
use oast_guest_protocol::{SessionBinding, random_bytes};
use oast_sandbox::preflight::{PreflightFinding, PreflightOutcome};
use serde_json::Value;
use url::Url;

use super::{WITHIN, new_finding};
use crate::settings::AzureSettings;

const NAME: &str = "attestation";

/// None if the worker is not an Azure VM.
pub(super) async fn check_attestation(
    settings: &AzureSettings,
    metadata: &Url,
    wire: SharedWire,
    clock: SharedClock,
) -> Option<PreflightFinding> {
    let (own, cloud) = (&settings.attestation, &settings.cloud);
    let verifier = match AttestationVerifier::new(own, cloud, wire.clone(), clock.clone()) {
        Ok(verifier) => verifier,
        Err(err) => {
            let (text, fix) = (error_chain(&err).to_string(), "correct `azure.attestation`");
            return Some(new_finding(NAME, PreflightOutcome::Failed, text, Some(fix)));
        }
    };
    // With other credentials, nothing says that there is a metadata service.
    if !matches!(settings.credential, AzureCredential::ManagedIdentity { .. }) {
        return None;
    }
    // The second document shows whether the service repeats the first.
    for _ in 0..2 {
        let nonce = SessionBinding(random_bytes()).azure_nonce();
        let path = format!("/metadata/attested/document?api-version=2020-09-01&nonce={nonce}");
        let request = HttpRequest::new(http::Method::GET, metadata.join(&path).ok()?);
        let mut request = request.header("Metadata", "true").ok()?;
        request.bypass_proxy = true;
        let reply = with_timeout(&*clock, WITHIN, wire.ask(&request)).await;
        let body: Value = serde_json::from_slice(&reply.ok()?.ok()?.body).ok()?;
        let signature = body["signature"].as_str()?;
        if let Err(error) = verifier.verify_any_machine(signature, &nonce).await {
            let fix = "this check must pass for fleets whose pipeline defines `app`; see \
                docs/guides/azure-services.md";
            let text = error.to_string();
            return Some(new_finding(
                NAME,
                PreflightOutcome::Limited,
                text,
                Some(fix),
            ));
        }
    }
    let text = "this VM's attested documents are fresh and chain to a trusted root".to_owned();
    Some(new_finding(NAME, PreflightOutcome::Passed, text, None))
}
