//! The instance authority: the key that signs tickets for guest daemons. See
//! docs/design/instances.md#tickets.

use oast_daemon::random;
use oast_daemon::secret::Secret;
use oast_daemon::telemetry::error_chain;
use oast_guest_protocol::GuestKeyPair;
use oast_ledger::state::{CommandReply, InstanceAuthority, Ledger, SecretUpkeep};
use tracing::{info, warn};

use super::seal::SealError;
use super::{SecretError, SecretStore};

/// What the authentication tag of the key covers.
const PLACE: &str = "instance authority";

impl SecretStore {
    /// The key that signs tickets. It is created if the farm has none yet.
    ///
    /// # Errors
    /// This member cannot decrypt it, or the ledger does not take a new one.
    pub async fn instance_authority(&self) -> Result<GuestKeyPair, SecretError> {
        let mut view = self.farm.view();
        if view.keyring().instance_authority.is_none() {
            self.store_authority(&view, Secret::new(random::bytes()))
                .await?;
            // Another member may have been faster.
            view = self.farm.read().await.unwrap_or_else(|_| self.farm.view());
        }
        let stored = view.keyring().instance_authority.as_ref();
        let seed = self.authority_seed(stored.ok_or(SecretError::NoInstanceAuthority)?)?;
        Ok(GuestKeyPair::from_seed(*seed.expose()))
    }

    /// Creates the key before an instance needs it, so that every later snapshot has it.
    pub(super) async fn prepare_authority(&self, view: &Ledger) {
        let keyring = view.keyring();
        if keyring.private_key.is_some()
            && keyring.instance_authority.is_none()
            && self.farm.leading().is_some()
            && let Err(error) = self.instance_authority().await
        {
            warn!(
                error = %error_chain(&error),
                "Failed to create the instance authority; will retry."
            );
        }
    }

    /// Encrypts the key with the farm's encryption key, if it has another. If that one is lost,
    /// `replace_lost` creates a new key, which existing instances do not trust.
    ///
    /// # Errors
    /// [`SecretError`]. Calling it again continues.
    pub async fn reencrypt_authority(&self, replace_lost: bool) -> Result<(), SecretError> {
        let view = self.farm.view();
        let keyring = view.keyring();
        let is_outdated = |stored: &&InstanceAuthority| {
            keyring.encryption_key.as_ref() != Some(&stored.private_key.key)
        };
        let Some(stored) = keyring.instance_authority.as_ref().filter(is_outdated) else {
            return Ok(());
        };
        let seed = match self.authority_seed(stored) {
            Ok(seed) => seed,
            Err(_) if replace_lost => {
                warn!(
                    "The instance authority was lost and is being replaced. Run `oast fleet restart` for each fleet with `app`."
                );
                Secret::new(random::bytes())
            }
            Err(error) => return Err(error),
        };
        self.store_authority(&view, seed).await
    }

    fn authority_seed(&self, stored: &InstanceAuthority) -> Result<Secret<[u8; 32]>, SecretError> {
        let opened = self.keys.decrypt(PLACE, &stored.private_key);
        let seed = opened.and_then(|seed| {
            <[u8; 32]>::try_from(seed.expose().as_slice()).map_err(|_| SealError::Changed)
        });
        seed.map(Secret::new).map_err(|why| SecretError::Decrypt {
            what: "the instance authority".to_owned(),
            why,
        })
    }

    /// Replaces the key that `view` has, unless another member has done so.
    async fn store_authority(
        &self,
        view: &Ledger,
        seed: Secret<[u8; 32]>,
    ) -> Result<(), SecretError> {
        let public_key = GuestKeyPair::from_seed(*seed.expose()).public().to_string();
        let previous = view.keyring().instance_authority.as_ref();
        let upkeep = SecretUpkeep::SetInstanceAuthority {
            authority: InstanceAuthority {
                public_key: public_key.clone(),
                private_key: self.encrypt(PLACE, seed.expose()).await?,
            },
            previous: previous.map(|stored| stored.private_key.clone()),
        };
        if self.maintain(upkeep).await?.answer == CommandReply::Done {
            info!(%public_key, "Stored the instance authority in the ledger.");
        }
        Ok(())
    }
}
