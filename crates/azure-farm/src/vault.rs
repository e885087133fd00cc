//! Key vaults from which members copy secrets.

use std::path::PathBuf;
use std::sync::Arc;

use oast_azure::blob::BlobAccess;
use oast_azure::transport::TrustStoreError;
pub use oast_azure::vault::VaultClient;
use oast_azure::{
    AzureClient, AzureCredential, ClientOptions, CloudConfigError, CloudSettings, ConnectionPool,
    NoMeter, OpenGate, PollingPolicy,
};
use oast_daemon::clock::SharedClock;
use oast_daemon::retry::RandomJitter;
use serde::Deserialize;
use serde_json::Value;

use crate::settings::{SettingsError, own_identity, read_authorities};

/// A member's credentials: the `azure` table of a key vault or of `[export]`.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct MemberCredentials {
    #[serde(default)]
    cloud: CloudSettings,
    #[serde(default = "own_identity")]
    credential: AzureCredential,
    #[serde(default)]
    authorities: Option<PathBuf>,
}

/// Opens a vault from its URL and settings.
///
/// # Errors
/// The URL or a setting is invalid.
pub fn open_vault(
    url: &str,
    settings: &Value,
    clock: &SharedClock,
) -> Result<VaultClient, SettingsError> {
    let (azure, storage) = member_services(settings, SettingsError::Vault, clock)?;
    Ok(VaultClient::new(azure, storage, url)?)
}

/// The client for an `azure` table of a member's configuration.
pub(crate) fn member_services(
    settings: &Value,
    invalid: fn(serde_json::Error) -> SettingsError,
    clock: &SharedClock,
) -> Result<(AzureClient, BlobAccess), SettingsError> {
    let none = Value::Object(serde_json::Map::new());
    let settings = if settings.is_null() { &none } else { settings };
    let settings = MemberCredentials::deserialize(settings).map_err(invalid)?;
    let authorities = read_authorities(settings.authorities.as_deref())?;
    data_plane_client(&settings.cloud, &settings.credential, &authorities, clock)
}

/// A client for callers that use only data-plane services, not Resource Manager.
pub(crate) fn data_plane_client<E: From<CloudConfigError> + From<TrustStoreError>>(
    cloud: &CloudSettings,
    credential: &AzureCredential,
    authorities: &[u8],
    clock: &SharedClock,
) -> Result<(AzureClient, BlobAccess), E> {
    let wire = Arc::new(ConnectionPool::new(authorities)?);
    let jitter = Arc::new(RandomJitter);
    let azure = AzureClient::new(ClientOptions {
        cloud: cloud.resolve()?,
        credential: credential.clone(),
        wire: wire.clone(),
        clock: clock.clone(),
        jitter: jitter.clone(),
        polling: PollingPolicy::default(),
        gate: Arc::new(OpenGate),
        meter: Arc::new(NoMeter),
    });
    let storage = BlobAccess {
        wire,
        clock: clock.clone(),
        jitter,
    };
    Ok((azure, storage))
}
