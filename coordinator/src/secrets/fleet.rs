//! The values of fleets' secrets. They exist only in the ledger, from cluster version 4.

use oast_daemon::secret::Secret;
use oast_ledger::state::{
    Ciphertext, Command, Ledger, SecretScope, SecretVersionId, StoreSecret, VaultOrigin,
};
use oast_model::audit::AuditRecord;
use oast_model::names::SecretName;
use oast_model::resource::SettingValue;
use oast_model::task::TaskAssignment;

use super::{SECRET_MAX, SecretError, SecretStore, delivery_record, scoped_place, secret_label};

impl SecretStore {
    /// Returns the command that stores the next version of a fleet's secret.
    ///
    /// # Errors
    /// [`SecretError`]. Nothing has changed.
    pub async fn prepare_for_fleet(
        &self,
        scope: SecretScope,
        name: SecretName,
        value: &[u8],
        origin: Option<VaultOrigin>,
    ) -> Result<Command, SecretError> {
        if value.is_empty() || value.len() > SECRET_MAX {
            return Err(SecretError::Size(value.len()));
        }
        // Checked here, because a rollout would only find out after it has drained an instance.
        if !std::str::from_utf8(value).is_ok_and(SettingValue::fits_variable) {
            return Err(SecretError::NotSetting);
        }
        Ok(Command::StoreSecret(Box::new(StoreSecret {
            value: self.encrypt(&scoped_place(&scope, &name), value).await?,
            scope,
            name,
            branches: None,
            pipelines: None,
            pull_requests: None,
            origin,
        })))
    }

    /// Decrypts one version of any secret.
    pub(super) fn open(
        &self,
        id: &SecretVersionId,
        value: &Ciphertext,
    ) -> Result<Secret<Vec<u8>>, SecretError> {
        let mut scope = id.scope.clone();
        if let Some(sealed_for) = &value.sealed_for {
            let (SecretScope::Team(team) | SecretScope::Fleet(team, _)) = &mut scope;
            team.clone_from(sealed_for);
        }
        let opened = self.keys.decrypt(&scoped_place(&scope, &id.name), value);
        opened.map_err(|why| SecretError::Decrypt {
            what: secret_label(id),
            why,
        })
    }

    /// Whether this member can decrypt a version.
    pub fn can_open(&self, view: &Ledger, id: &SecretVersionId) -> bool {
        let value = view.secret_values().get(id);
        value.is_some_and(|value| self.keys.has(&value.key))
    }

    /// Adds the secret values of the release that an assignment delivers. Expiry is ignored, because
    /// a repair must give a new instance what the others have.
    pub(super) fn fill_release(
        &self,
        view: &Ledger,
        assignment: &mut TaskAssignment,
    ) -> Vec<SecretError> {
        let mut unread = Vec::new();
        for id in view.fleet_secrets_for(assignment) {
            let Some(value) = view.secret_values().get(&id) else {
                continue;
            };
            match self.open(&id, value) {
                Ok(value) => {
                    let text = String::from_utf8_lossy(value.expose()).into_owned();
                    assignment.secrets.insert(id.name.to_string(), text);
                    self.notes.add(AuditRecord {
                        object: secret_label(&id),
                        ..delivery_record(view, assignment, &id.name)
                    });
                }
                Err(err) => unread.push(err),
            }
        }
        unread
    }
}
