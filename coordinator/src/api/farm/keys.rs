//! The farm's signing keys and its encryption key.

use oast_model::feature::Feature;
use oast_model::principal::{AccessVerb, authorize_access};
use oast_proto::v1;
use tonic::Status;

use crate::api::auth::ApiCaller;
use crate::api::runs::service::request_id;
use crate::api::{OperatorApi, status};
use crate::ledger_client::WriteError;

/// Maximum bytes of a rotation's reason.
const REASON_MAX: usize = 1024;

impl OperatorApi {
    /// The public keys, and for a farm administrator this member's findings.
    pub(super) async fn farm_keys(&self, caller: &ApiCaller) -> Result<v1::FarmKeys, Status> {
        caller.may_somewhere(AccessVerb::View)?;
        let view = self.farm.read().await?;
        let recorded = &view.keyring().public_keys;
        // The findings explain a key that cannot be read.
        let public = self.secrets.public_keys().await.unwrap_or_default();
        let signing_keys = public.iter().map(|key| {
            let id = key.id();
            let record = recorded.iter().find(|record| record.id == id);
            v1::PublicSigningKey {
                pem: key.to_pem(),
                set_at_ms: record.map_or(0, |record| record.set_at.as_millis()),
                set_by: record
                    .map(|record| record.set_by.clone())
                    .unwrap_or_default(),
                id,
            }
        });
        let mut keys = v1::FarmKeys {
            signing_keys: signing_keys.collect(),
            member: self.farm.handle().member(),
            ..v1::FarmKeys::default()
        };
        if authorize_access(&caller.principal, AccessVerb::Manage, None).is_ok() {
            let findings = self.secrets.findings(&view);
            keys.encryption_key = view.keyring().encryption_key.clone().unwrap_or_default();
            keys.problems = findings.problems();
            keys.warnings = findings.warnings;
        }
        Ok(keys)
    }

    pub(super) async fn rotate_key(
        &self,
        caller: &ApiCaller,
        request: v1::RotateSigningKeyRequest,
    ) -> Result<v1::FarmKeys, Status> {
        self.authorize_key_change(caller).await?;
        let id = request_id(&request.request_id)?;
        if request.reason.len() > REASON_MAX {
            let message = format!("a reason can be at most {REASON_MAX} bytes long");
            return Err(status::invalid_field("reason", message));
        }
        let command = self.secrets.rotation(request.reason, request.force)?;
        self.write(caller, id, command).await?;
        if request.force {
            self.farm.read().await?;
            self.secrets.reencrypt_authority(true).await?;
        }
        self.farm_keys(caller).await
    }

    pub(crate) async fn reencrypt(
        &self,
        caller: &ApiCaller,
        request: v1::ReencryptSecretsRequest,
    ) -> Result<v1::FarmKeys, Status> {
        self.authorize_key_change(caller).await?;
        let id = request_id(&request.request_id)?;
        self.write(caller, id, self.secrets.reencryption()?).await?;
        self.farm.read().await?;
        self.secrets.reencrypt_values().await?;
        self.farm_keys(caller).await
    }

    async fn authorize_key_change(&self, caller: &ApiCaller) -> Result<(), Status> {
        caller.may(AccessVerb::Manage, None)?;
        self.farm.read().await?;
        let needed = Feature::ReplicatedSecrets.cluster_version();
        let checked = self.farm.check_cluster_version(needed);
        Ok(checked.map_err(WriteError::TooNew)?)
    }
}
