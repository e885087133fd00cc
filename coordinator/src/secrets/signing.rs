//! The farm's signing key: which one is in use, its rotation, and the change of the encryption key.

use std::fs;
use std::io;
use std::path::Path;
use std::sync::Arc;

use oast_attest::key::{SigningKey, VerifyingKey};
use oast_daemon::secret::Secret;
use oast_daemon::telemetry::error_chain;
use oast_ledger::state::{
    Ciphertext, Command, KeyChangeCause, Ledger, SecretUpkeep, SigningKeyChange,
};
use oast_model::feature::Feature;
use tracing::info;

use super::{SecretError, SecretStore, folder, scoped_place};
use crate::provenance::SigningKeySource;

/// What the authentication tag of the signing key covers.
pub(super) const PLACE: &str = "signing key";

/// A signing key together with its PEM text.
#[derive(Clone, Debug)]
pub(super) struct PrivateKeyFile {
    pub key: Arc<SigningKey>,
    pub pem: Arc<Secret<Vec<u8>>>,
}

impl PrivateKeyFile {
    fn parse(what: &str, pem: Secret<Vec<u8>>) -> Result<PrivateKeyFile, SecretError> {
        let text = std::str::from_utf8(pem.expose()).unwrap_or_default();
        let key = SigningKey::read(text).map_err(|err| SecretError::SigningKey {
            what: what.to_owned(),
            err,
        })?;
        Ok(PrivateKeyFile {
            key: Arc::new(key),
            pem: Arc::new(pem),
        })
    }

    pub fn read(path: &Path) -> Result<PrivateKeyFile, SecretError> {
        let pem = fs::read(path).map_err(|err| SecretError::Read {
            path: path.to_owned(),
            err,
        })?;
        PrivateKeyFile::parse(&path.display().to_string(), Secret::new(pem))
    }

    pub fn read_if_present(path: &Path) -> Result<Option<PrivateKeyFile>, SecretError> {
        match PrivateKeyFile::read(path) {
            Err(SecretError::Read { err, .. }) if err.kind() == io::ErrorKind::NotFound => Ok(None),
            read => read.map(Some),
        }
    }

    pub fn generate() -> Result<PrivateKeyFile, SecretError> {
        const WHAT: &str = "a generated key";
        let pem = SigningKey::generate().map_err(|err| SecretError::SigningKey {
            what: WHAT.to_owned(),
            err,
        })?;
        PrivateKeyFile::parse(WHAT, Secret::new(pem.into_bytes()))
    }

    /// Whether the farm signs or has signed with this key, according to its keyring.
    pub fn is_recorded(&self, view: &Ledger) -> bool {
        let id = self.key.public().id();
        view.keyring().public_keys.iter().any(|key| key.id == id)
    }

    /// The command that stores this key, given its ciphertext.
    pub fn command(&self, private_key: Ciphertext, cause: KeyChangeCause) -> Command {
        let public = self.key.public();
        Command::SetSigningKey(Box::new(SigningKeyChange {
            id: public.id(),
            pem: public.to_pem(),
            private_key,
            cause,
        }))
    }
}

impl SigningKeySource for SecretStore {
    fn signing_key(&self) -> Result<Arc<SigningKey>, String> {
        let current_key = self.current_key(&self.farm.view());
        current_key
            .map(|current_key| current_key.key)
            .map_err(|err| error_chain(&err).to_string())
    }
}

impl SecretStore {
    /// Generates the key file of a new farm that will stay below cluster version 4, unless a key is
    /// configured or another member was first.
    ///
    /// # Errors
    /// [`SecretError`].
    pub fn create_key_file(&self) -> Result<(), SecretError> {
        let path = self.folder.key_file();
        if self.configured_key.is_none() && !path.exists() {
            folder::create_once(&path, PrivateKeyFile::generate()?.pem.expose())?;
            info!(path = %path.display(), "Generated the signing key of a new farm.");
        }
        Ok(())
    }

    /// The key that signs now. Blocks only if it is still in a file.
    pub(super) fn current_key(&self, view: &Ledger) -> Result<PrivateKeyFile, SecretError> {
        if view.keyring().private_key.is_some() {
            return self.recorded_key(view);
        }
        if let Some(key) = &self.configured_key {
            return Ok(key.clone());
        }
        if view.has(Feature::ReplicatedSecrets) {
            let key = self.verify_folder(view)?.signing_key;
            return key.ok_or(SecretError::NoSigningKey);
        }
        if let Some(key) = self.folder_key.get() {
            return Ok(key.clone());
        }
        self.refuse_if_hanging()?;
        let path = self.folder.key_file();
        // A new farm has no cluster version until it has heard from every member.
        if view.farm().version == 0 && !path.exists() && self.verify_folder(view).is_ok() {
            self.create_key_file()?;
        }
        let key = PrivateKeyFile::read_if_present(&path)?.ok_or_else(|| SecretError::Folder {
            path,
            why: "is missing, so this member cannot sign: mount or restore the farm's directory"
                .to_owned(),
        })?;
        Ok(self.folder_key.get_or_init(|| key).clone())
    }

    fn recorded_key(&self, view: &Ledger) -> Result<PrivateKeyFile, SecretError> {
        let encrypted = view.keyring().private_key.as_ref();
        let encrypted = encrypted.ok_or(SecretError::NoSigningKey)?;
        if !self.keys.has(&encrypted.key) {
            return Err(SecretError::NoEncryptionKey(encrypted.key.clone()));
        }
        let pem = self.keys.decrypt(PLACE, encrypted);
        let pem = pem.map_err(|why| SecretError::Decrypt {
            what: "the signing key".to_owned(),
            why,
        })?;
        PrivateKeyFile::parse("the key in the ledger", pem)
    }

    /// The keys that verify the farm's signatures, the current one first.
    ///
    /// # Errors
    /// The key is still in a file, which cannot be used.
    pub async fn public_keys(&self) -> Result<Vec<VerifyingKey>, SecretError> {
        let view = self.farm.view();
        let recorded = view.keyring().public_keys.iter().rev();
        let recorded: Vec<VerifyingKey> = recorded
            .filter_map(|key| VerifyingKey::read(&key.pem).ok())
            .collect();
        if !recorded.is_empty() {
            return Ok(recorded);
        }
        let reading = self.blocking("read-signing-key", move |secrets| {
            secrets.current_key(&view)
        });
        Ok(vec![reading.await?.key.public()])
    }

    /// The command that replaces the signing key: by the configured key if the farm has never used
    /// it, and otherwise by a generated one.
    ///
    /// # Errors
    /// Without `force`, this member must have the farm's encryption key.
    pub fn rotation(&self, reason: String, force: bool) -> Result<Command, SecretError> {
        let view = self.farm.view();
        let configured = self.configured_key.clone();
        let next = match configured.filter(|key| !key.is_recorded(&view)) {
            Some(key) => key,
            None => PrivateKeyFile::generate()?,
        };
        let recorded = view.keyring().encryption_key.clone();
        let usable = recorded.filter(|key| !force || self.keys.has(key));
        let key = usable.unwrap_or_else(|| self.keys.preferred());
        let encrypted = self.keys.encrypt(&key, PLACE, next.pem.expose());
        let encrypted = encrypted.ok_or(SecretError::NoEncryptionKey(key))?;
        Ok(next.command(encrypted, KeyChangeCause::Rotation { reason, force }))
    }

    /// The command that makes this member's preferred key the farm's encryption key. Follow it with
    /// [`SecretStore::reencrypt_values`].
    ///
    /// # Errors
    /// This member cannot decrypt the signing key.
    pub fn reencryption(&self) -> Result<Command, SecretError> {
        let current = self.recorded_key(&self.farm.view())?;
        let key = self.keys.preferred();
        let encrypted = self.keys.encrypt(&key, PLACE, current.pem.expose());
        let encrypted = encrypted.ok_or(SecretError::NoEncryptionKey(key))?;
        Ok(current.command(encrypted, KeyChangeCause::Reencryption))
    }

    /// Encrypts with the farm's key every value that has another. A value that this member cannot
    /// decrypt stays as it is, and [`SecretStore::findings`] reports it.
    ///
    /// # Errors
    /// [`SecretError`]. Calling it again continues.
    pub async fn reencrypt_values(&self) -> Result<(), SecretError> {
        let view = self.farm.view();
        let key = view.keyring().encryption_key.as_ref();
        let all = view.secret_values().iter();
        let outdated: Vec<_> = all.filter(|(_, value)| Some(&value.key) != key).collect();
        for (id, value) in outdated {
            let Ok(plain) = self.open(id, value) else {
                continue;
            };
            let attach = SecretUpkeep::Attach {
                id: id.clone(),
                value: self
                    .encrypt(&scoped_place(&id.scope, &id.name), plain.expose())
                    .await?,
                replace: true,
            };
            self.maintain(attach).await?;
        }
        self.reencrypt_authority(false).await
    }
}
