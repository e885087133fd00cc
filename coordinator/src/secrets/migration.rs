//! Imports secret values and the signing key from their directory into the ledger.
//!
//! ```text
//! cluster version 4 -> verify the directory -> Attach each value -> SetSigningKey
//! ```
//!
//! An import is permanent, so the directory must first match the ledger. Its key must have made the
//! farm's signatures, and a file must be as recent as its secret's version. Any member with such a
//! directory imports; the others wait and say why. The files stay, for a restore of an older
//! snapshot.

use std::cmp::Reverse;
use std::sync::PoisonError;
use std::time::Duration;

use oast_attest::dsse;
use oast_daemon::secret::Secret;
use oast_daemon::task::in_place;
use oast_daemon::telemetry::error_chain;
use oast_ledger::state::{
    CommandReply, KeyChangeCause, Ledger, SecretRecord, SecretUpkeep, SecretVersionId,
};
use oast_model::feature::Feature;
use oast_model::ids::Seq;
use oast_model::names::{SecretName, TeamName};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::seal::key_of;
use super::signing::{PLACE, PrivateKeyFile};
use super::{SecretError, SecretStore, associated_data, vault};
use crate::archive::AuditSummary;
use crate::provenance::SBOM_MAX;

/// Interval between checks of the ledger for work.
const LOOK: Duration = Duration::from_millis(100);
/// Pause after the directory could not be used. Followers also leave the leader this head start.
const RETRY: Duration = Duration::from_secs(3);
/// Interval between checks for plain-text files at cluster version 3.
const SEAL_EVERY: Duration = Duration::from_secs(60);
/// The number of recent images whose signatures are compared with a key file.
const SIGNATURES_MAX: usize = 16;
/// How much older than its version a file may be. It is written before the command, and the file
/// server's clock may differ from the leader's.
const FILE_AGE_MAX: Duration = Duration::from_secs(60);

/// A directory that matches the ledger.
#[derive(Debug)]
pub(super) struct VerifiedFolder {
    /// None if the farm has never had a key.
    pub signing_key: Option<PrivateKeyFile>,
    /// Whether anything shows that its unencrypted files are this farm's.
    accepts_plain_text: bool,
}

/// How a directory's key relates to the farm's recent signatures.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct SignatureCount {
    readable: usize,
    matching: usize,
}

impl SignatureCount {
    /// Whether the key is the farm's. Released members generated a key when they found none, so a
    /// farm can have signatures of several. A key with a minority of them needs a directory that
    /// also holds every secret.
    fn proves_key(self, has_every_secret: bool) -> bool {
        self.matching > 0 && (has_every_secret || self.matching * 2 >= self.readable)
    }
}

impl SecretStore {
    /// The farm's recent signed envelopes, without those that cannot be read. None if it has never
    /// signed. The ledger holds their digests, so a wrong store cannot supply others.
    fn signatures(&self, view: &Ledger) -> Option<Vec<Vec<u8>>> {
        let versions = view.versions().iter();
        let mut images: Vec<_> = versions
            .filter_map(|(_, known)| Some((known.published_at, known.image.provenance?)))
            .collect();
        let seal = view.farm().audit.map_or(0, |head| head.sealed);
        if images.is_empty() && seal == 0 {
            return None;
        }
        images.sort_by_key(|(published_at, _)| Reverse(*published_at));
        let recent = images.into_iter().take(SIGNATURES_MAX);
        let mut envelopes: Vec<Vec<u8>> = recent
            .filter_map(|(_, blob)| self.artifacts.read_blob(blob, SBOM_MAX).ok())
            .collect();
        if seal > 0
            && let Ok(Some(AuditSummary { record, .. })) = self.archive.summary(Seq::from_u64(seal))
        {
            envelopes.push(record.seal.into_bytes());
        }
        Some(envelopes)
    }

    /// Compares the directory with what the ledger knows. Blocks.
    pub(super) fn verify_folder(&self, view: &Ledger) -> Result<VerifiedFolder, SecretError> {
        self.refuse_if_hanging()?;
        let mut missing = None;
        for (team, name, record) in view.secrets_in_files() {
            // Below cluster version 4, a key vault withdraws some secrets by removing their files.
            let is_mirrored = record.set_by.starts_with(vault::AUTHOR_PREFIX);
            if !is_mirrored && self.folder.read(team, name)?.is_none() {
                missing = Some(format!("{team}/{name}"));
                break;
            }
        }
        if let Some(key) = &self.configured_key {
            // An encrypted file vouches for itself.
            return Ok(VerifiedFolder {
                signing_key: Some(key.clone()),
                accepts_plain_text: missing.is_none(),
            });
        }
        let key = PrivateKeyFile::read_if_present(&self.folder.key_file())?;
        if key.as_ref().is_some_and(|key| key.is_recorded(view)) {
            return Ok(VerifiedFolder {
                signing_key: key,
                accepts_plain_text: true,
            });
        }
        // A handler gets here for a secret that is not imported, and the index may have to catch up.
        let mismatch = match (&key, in_place(|| self.signatures(view))) {
            (_, None) => missing.map(|secret| format!("is missing secret {secret}")),
            (None, Some(_)) => {
                Some("has no signing key, although the farm has signed images".to_owned())
            }
            (Some(_), Some(envelopes)) if envelopes.is_empty() => {
                Some("cannot be verified, because the store lacks the farm's signatures".to_owned())
            }
            (Some(key), Some(envelopes)) => {
                let public = [key.key.public()];
                let matching = envelopes.iter();
                let matching =
                    matching.filter(|signed| dsse::find_signer(signed, &public).is_some());
                let count = SignatureCount {
                    readable: envelopes.len(),
                    matching: matching.count(),
                };
                let why = "has a different key from the one that made the farm's signatures";
                (!count.proves_key(missing.is_none())).then(|| why.to_owned())
            }
        };
        match mismatch {
            None => Ok(VerifiedFolder {
                signing_key: key,
                accepts_plain_text: true,
            }),
            Some(why) => Err(SecretError::Folder {
                path: self.folder.path.clone(),
                why: format!(
                    "{why}, so nothing was imported: mount or restore the farm's directory"
                ),
            }),
        }
    }

    /// Reads the value of the version that the ledger names. Blocks.
    pub(super) fn read_verified(
        &self,
        folder: &VerifiedFolder,
        team: &TeamName,
        name: &SecretName,
        record: &SecretRecord,
    ) -> Result<Secret<Vec<u8>>, SecretError> {
        let refuse = |why: &str| SecretError::Folder {
            path: self.folder.path.clone(),
            why: format!(
                "{why} version {} of secret {team}/{name}: restore it, or run `oast secret set {name} --team {team}`",
                record.version
            ),
        };
        let file = self.folder.read(team, name)?;
        let file = file.ok_or_else(|| refuse("has no file for"))?;
        // Archives without timestamps restore every file with the time 0.
        let has_time = file.written_at.as_millis() > 0;
        if has_time && file.written_at + FILE_AGE_MAX < record.set_at {
            return Err(refuse("has a file that is older than"));
        }
        if !file.is_sealed && !folder.accepts_plain_text {
            return Err(refuse(
                "is missing other secrets, so it cannot be trusted to provide",
            ));
        }
        self.folder.open(team, name, file)
    }

    /// The id of the key for the ledger's first ciphertext. Encrypted files show which key the farm
    /// has used, so a member with another one cannot make it the farm's. Blocks.
    pub(super) fn first_encryption_key(&self) -> Result<String, SecretError> {
        let view = self.farm.view();
        let mut secrets: Vec<_> = view.secrets_in_files().collect();
        secrets.sort_by_key(|(_, _, record)| Reverse(record.set_at));
        let mut unknown = None;
        for (team, name, _) in secrets {
            let file = self.folder.read(team, name)?.filter(|file| file.is_sealed);
            match file.and_then(|file| key_of(file.bytes.expose())) {
                Some(key) if self.keys.has(&key) => return Ok(key),
                key => unknown = unknown.or(key),
            }
        }
        match unknown {
            Some(key) => Err(SecretError::NoEncryptionKey(key)),
            None => Ok(self.keys.preferred()),
        }
    }

    /// Imports what the ledger lacks, or generates the key of a new farm. One secret's failure does
    /// not stop the others; the first is returned.
    pub(crate) async fn import(&self) -> Result<(), SecretError> {
        let view = self.farm.view();
        let checked = view.clone();
        let reading = self.blocking("read-secret-files", move |secrets| {
            let folder = secrets.verify_folder(&checked)?;
            let values = checked.secrets_in_files().map(|(team, name, record)| {
                let value = secrets.read_verified(&folder, team, name, record);
                (team.clone(), name.clone(), record.version, value)
            });
            let values: Vec<_> = values.collect();
            Ok((folder.signing_key, values))
        });
        let (key, values) = reading.await?;
        let mut failure = None;
        for (team, name, version, value) in values {
            let value = match value {
                Ok(value) => value,
                Err(err) => {
                    failure.get_or_insert(err);
                    continue;
                }
            };
            let attach = SecretUpkeep::Attach {
                id: SecretVersionId::of_team(&team, &name, version),
                value: self
                    .encrypt(&associated_data(&team, &name), value.expose())
                    .await?,
                replace: false,
            };
            if self.maintain(attach).await?.answer == CommandReply::Done {
                info!(%team, secret = %name, version, "Imported a secret into the ledger.");
            }
            self.blocking("seal-secret", move |secrets| {
                secrets.seal_file(&team, &name);
                Ok(())
            })
            .await?;
        }
        if view.keyring().private_key.is_none() {
            self.store_first_key(key).await?;
        }
        failure.map_or(Ok(()), Err)
    }

    async fn store_first_key(
        &self,
        existing_key: Option<PrivateKeyFile>,
    ) -> Result<(), SecretError> {
        let generated = existing_key.is_none();
        let key = existing_key.map_or_else(PrivateKeyFile::generate, Ok)?;
        let encrypted = self.encrypt(PLACE, key.pem.expose()).await?;
        let command = key.command(encrypted, KeyChangeCause::First);
        if self.write(command).await?.answer == CommandReply::Done {
            let key = key.key.public().id();
            info!(%key, generated, "Stored the signing key in the ledger.");
        }
        Ok(())
    }

    /// Encrypts a secret's plain-text file, if it has one. Blocks.
    fn seal_file(&self, team: &TeamName, name: &SecretName) {
        if let Err(error) = self.folder.seal(team, name) {
            warn!(error = %error_chain(&error), "Failed to encrypt a secret's file.");
        }
    }

    /// Maintains the directory below cluster version 4. Blocks.
    fn maintain_folder(&self, view: &Ledger, seal: bool) -> Result<(), SecretError> {
        if seal {
            for (team, name) in view.secrets().keys() {
                self.seal_file(team, name);
            }
        }
        self.current_key(view).map(drop)
    }

    /// Keeps the directory usable below cluster version 4, and imports it from then on.
    pub async fn migrate(self, shutdown: CancellationToken) {
        let clock = self.farm.clock().clone();
        let (mut next_attempt, mut next_sealing) = (Duration::ZERO, Duration::ZERO);
        let mut was_replicated = false;
        loop {
            let (view, now) = (self.farm.view(), clock.monotonic());
            let is_replicated = view.has(Feature::ReplicatedSecrets);
            if is_replicated && !was_replicated {
                let is_leader = self.farm.leading().is_some();
                next_attempt = if is_leader { now } else { now + RETRY };
                self.set_folder_problem(None);
                was_replicated = true;
            }
            if now >= next_attempt && view.farm().version > 0 {
                let outcome = if !is_replicated {
                    let seal = view.has(Feature::SealedSecrets) && now >= next_sealing;
                    if seal {
                        next_sealing = now + SEAL_EVERY;
                    }
                    let work = move |secrets: &SecretStore| secrets.maintain_folder(&view, seal);
                    self.blocking("seal-secrets", work).await
                } else if needs_import(&view) && self.farm.read().await.is_ok() {
                    // After that read, a member that has just started decides on the current state.
                    let imported = self.import().await;
                    self.prepare_authority(&self.farm.view()).await;
                    imported
                } else {
                    self.prepare_authority(&view).await;
                    Ok(())
                };
                // A lost leader says nothing about the directory.
                if !matches!(outcome, Err(SecretError::Ledger(_))) {
                    self.set_folder_problem(outcome.err().map(|err| error_chain(&err).to_string()));
                }
                next_attempt = clock.monotonic() + RETRY;
            }
            tokio::select! {
                biased;
                () = shutdown.cancelled() => return,
                () = clock.sleep(if was_replicated { RETRY } else { LOOK }) => {}
            }
        }
    }

    fn set_folder_problem(&self, problem: Option<String>) {
        let locked = self.folder_problem.lock();
        *locked.unwrap_or_else(PoisonError::into_inner) = problem;
    }
}

/// Whether the ledger lacks the signing key or a value.
pub(super) fn needs_import(view: &Ledger) -> bool {
    view.keyring().private_key.is_none() || view.secrets_in_files().next().is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_matching_few_signatures_is_accepted_only_if_all_secrets_are_present() {
        let count = |matching: usize| SignatureCount {
            readable: 6,
            matching,
        };
        assert!(!count(0).proves_key(true));
        assert!(!count(1).proves_key(false));
        assert!(count(1).proves_key(true));
        assert!(count(3).proves_key(false));
    }
}
