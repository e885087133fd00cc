//! Secret values and the farm's signing key.
//!
//! From cluster version 4, both are in the ledger, encrypted ([`seal`]) with a key that only the
//! members' configuration holds. Below it, they are files in a shared directory (`folder`), which
//! `migration` imports once the version rises. See docs/design/access.md#secrets.

mod authority;
mod fleet;
mod folder;
pub mod git_host;
mod migration;
pub mod monitor;
pub mod seal;
pub mod signing;
#[cfg(test)]
mod tests;
pub mod vault;

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock};

use folder::{SecretFolder, StagedSecret};
use oast_artifacts::ArtifactStore;
use oast_attest::key::SigningKeyError;
use oast_daemon::secret::Secret;
use oast_daemon::task::{TaskPolicy, TaskRegistry};
use oast_daemon::telemetry::error_chain;
use oast_git_host::GitHostConnector;
use oast_ledger::state::{
    Ciphertext, Command, CommandReply, CommandRequest, Ledger, SecretScope, SecretUpkeep,
    SecretVersionId, StoreSecret, VaultOrigin,
};
use oast_model::audit::AuditRecord;
use oast_model::feature::Feature;
use oast_model::names::{SecretName, TeamName};
use oast_model::principal::Principal;
use oast_model::task::TaskAssignment;
use seal::{SealError, SealingKeys};
use signing::PrivateKeyFile;
use tracing::warn;

use crate::archive::HistoryArchive;
use crate::audit::AuditQueue;
use crate::ledger_client::{AppliedWrite, LedgerClient, WriteError};
use crate::shared_folder::{FolderFault, FolderState};

/// Largest value of a secret in bytes.
pub const SECRET_MAX: usize = 64 << 10;

/// The dependencies and settings of a [`SecretStore`].
#[derive(Debug)]
pub struct SecretStoreSetup {
    /// The ledger client.
    pub farm: LedgerClient,
    /// Holds the audit log's signatures, against which a key file is checked.
    pub archive: HistoryArchive,
    /// Holds the images' signatures, for the same purpose.
    pub artifacts: ArtifactStore,
    /// Runs blocking file I/O.
    pub tasks: TaskRegistry,
    /// Records deliveries of secrets.
    pub notes: AuditQueue,
    /// The encryption keys.
    pub keys: SealingKeys,
    /// The directory that is used below cluster version 4.
    pub folder: PathBuf,
    /// The configured `signing_key_file`.
    pub signing_key_file: Option<PathBuf>,
}

/// A member's access to secret values and the signing key. Cheap to clone.
#[derive(Clone, Debug)]
pub struct SecretStore {
    farm: LedgerClient,
    archive: HistoryArchive,
    artifacts: ArtifactStore,
    tasks: TaskRegistry,
    notes: AuditQueue,
    keys: SealingKeys,
    folder: SecretFolder,
    /// The key in `signing_key_file`.
    configured_key: Option<PrivateKeyFile>,
    /// The key in the directory, as first read. Used only below cluster version 4.
    folder_key: Arc<OnceLock<PrivateKeyFile>>,
    /// Why the last attempt to use the directory failed.
    folder_problem: Arc<Mutex<Option<String>>>,
    /// Holds the tokens that GitHub Apps' keys have been exchanged for.
    git_hosts: GitHostConnector,
}

/// A secret or the signing key could not be stored or read.
#[derive(Debug, thiserror::Error)]
pub enum SecretError {
    /// Too large, or empty.
    #[error("a secret must be 1 to {SECRET_MAX} bytes long, found {0}")]
    Size(usize),
    /// A file could not be written.
    #[error("cannot write {}", path.display())]
    Write {
        /// The file's path.
        path: PathBuf,
        #[source]
        err: io::Error,
    },
    /// A file could not be read.
    #[error("cannot read {}", path.display())]
    Read {
        /// The file's path.
        path: PathBuf,
        #[source]
        err: io::Error,
    },
    /// A value could not be decrypted.
    #[error("cannot decrypt {what}: {why}")]
    Decrypt {
        /// The secret or its file.
        what: String,
        /// The cause.
        why: SealError,
    },
    /// This member is not configured with the farm's encryption key.
    #[error(
        "this member lacks the farm's encryption key {0}: give it the `secrets_key_file` (by default, the `peer_token_file`) of the other members, or list the previous file in `old_secrets_key_files`"
    )]
    NoEncryptionKey(String),
    /// The directory does not match the ledger.
    #[error("{} {why}", path.display())]
    Folder {
        /// The directory or one of its files.
        path: PathBuf,
        /// The mismatch and its fix.
        why: String,
    },
    /// The signing key is invalid or could not be generated.
    #[error("cannot use {what} as the signing key")]
    SigningKey {
        /// Where the key comes from.
        what: String,
        #[source]
        err: SigningKeyError,
    },
    /// The farm has reached cluster version 4 only just, or its import is blocked.
    #[error("the ledger has no signing key yet: try again, or see `oast doctor`")]
    NoSigningKey,
    /// The command that stores the key has not been applied here yet.
    #[error("the ledger has no instance authority yet: try again")]
    NoInstanceAuthority,
    /// The value is not text, and workers accept only text.
    #[error("secret `{0}` is not text, so it cannot be passed to a task")]
    NotText(SecretName),
    /// A fleet's secret cannot be put into a variable.
    #[error(
        "a fleet secret must be UTF-8 text without NUL characters: encode other data in base64"
    )]
    NotSetting,
    /// The ledger did not accept a change.
    #[error(transparent)]
    Ledger(#[from] WriteError),
    /// The members' private folder hangs, or the member is shutting down.
    #[error(transparent)]
    Unavailable(#[from] FolderFault),
}

/// A secret's new value, and its limits as in [`Command::SetSecret`].
#[derive(Debug)]
pub struct SecretUpdate {
    /// The owning team.
    pub team: TeamName,
    /// The secret's name.
    pub name: SecretName,
    /// The value.
    pub value: Secret<Vec<u8>>,
    /// Branch patterns; absent: unchanged.
    pub branches: Option<Vec<String>>,
    /// Pipelines; absent: unchanged.
    pub pipelines: Option<Vec<String>>,
    /// Whether pull requests get it; absent: unchanged.
    pub pull_requests: Option<bool>,
    /// The key vault that the value comes from.
    pub origin: Option<VaultOrigin>,
}

/// What remains to be done for an update once the ledger has accepted its command.
#[derive(Debug)]
pub struct PreparedSecret {
    update: SecretUpdate,
    /// Below cluster version 4, the value's file.
    staged: Option<StagedSecret>,
}

impl SecretStore {
    /// Creates the store. Reads `signing_key_file`, but does not touch the directory.
    ///
    /// # Errors
    /// The configured key cannot be used. It is never generated, because members that each
    /// generated one would sign as different farms.
    pub fn new(setup: SecretStoreSetup) -> Result<SecretStore, SecretError> {
        let configured_key = setup.signing_key_file.as_deref().map(PrivateKeyFile::read);
        Ok(SecretStore {
            git_hosts: GitHostConnector::new(setup.farm.clock().clone()),
            farm: setup.farm,
            archive: setup.archive,
            artifacts: setup.artifacts,
            tasks: setup.tasks,
            notes: setup.notes,
            keys: setup.keys.clone(),
            folder: SecretFolder {
                path: setup.folder,
                keys: setup.keys,
            },
            configured_key: configured_key.transpose()?,
            folder_key: Arc::default(),
            folder_problem: Arc::default(),
        })
    }

    /// Runs work that may wait for the directory on a blocking thread.
    async fn blocking<T: Send + 'static>(
        &self,
        name: &'static str,
        work: impl FnOnce(&SecretStore) -> Result<T, SecretError> + Send + 'static,
    ) -> Result<T, SecretError> {
        let secrets = self.clone();
        // The directory is beside the hosted repositories, and is verified by its content.
        let gate = self.farm.git_folder();
        gate.run_unverified(&self.tasks, name, move || work(&secrets))
            .await?
    }

    /// Refuses a direct read while the directory is known to hang. The leader reads on the thread
    /// that also sends rollback batches.
    fn refuse_if_hanging(&self) -> Result<(), SecretError> {
        if self.farm.git_folder().report().state != FolderState::Hanging {
            return Ok(());
        }
        Err(SecretError::Folder {
            path: self.folder.path.clone(),
            why: "is not responding: check its mount".to_owned(),
        })
    }

    /// Proposes a command for the farm, from any member. The command must be idempotent.
    async fn write(&self, command: Command) -> Result<AppliedWrite, WriteError> {
        let request = CommandRequest {
            principal: Principal::farm(),
            request_id: None,
            command,
        };
        self.farm.write(&request).await
    }

    async fn maintain(&self, upkeep: SecretUpkeep) -> Result<AppliedWrite, WriteError> {
        self.write(Command::MaintainSecrets(Box::new(upkeep))).await
    }

    /// Encrypts a value for the ledger with the farm's key.
    async fn encrypt(&self, place: &str, value: &[u8]) -> Result<Ciphertext, SecretError> {
        let recorded = self.farm.view().keyring().encryption_key.clone();
        let key = match recorded {
            Some(key) => key,
            None => {
                self.blocking("find-encryption-key", SecretStore::first_encryption_key)
                    .await?
            }
        };
        let encrypted = self.keys.encrypt(&key, place, value);
        encrypted.ok_or(SecretError::NoEncryptionKey(key))
    }

    /// Returns the command that sets a secret. Pass its reply to [`SecretStore::finish`].
    ///
    /// # Errors
    /// [`SecretError`]. Nothing has changed.
    pub async fn prepare(
        &self,
        update: SecretUpdate,
    ) -> Result<(Command, PreparedSecret), SecretError> {
        let value = update.value.expose();
        if value.is_empty() || value.len() > SECRET_MAX {
            return Err(SecretError::Size(value.len()));
        }
        let (team, name) = (update.team.clone(), update.name.clone());
        let (branches, pipelines) = (update.branches.clone(), update.pipelines.clone());
        let view = self.farm.view();
        if view.has(Feature::ReplicatedSecrets) {
            let command = Command::StoreSecret(Box::new(StoreSecret {
                value: self.encrypt(&associated_data(&team, &name), value).await?,
                scope: SecretScope::Team(team),
                name,
                branches,
                pipelines,
                pull_requests: update.pull_requests,
                origin: update.origin.clone(),
            }));
            let staged = None;
            return Ok((command, PreparedSecret { update, staged }));
        }
        let command = Command::SetSecret {
            team: team.clone(),
            name: name.clone(),
            branches,
            pipelines,
        };
        let since = self.farm.check_cluster_version(match update.pull_requests {
            Some(true) => Feature::PullRequests.cluster_version(),
            Some(false) | None => command.since(),
        });
        since.map_err(WriteError::TooNew)?;
        // The value takes effect only after the ledger has accepted its limits. It is on disk
        // before that, so that a full disk changes nothing.
        let (value, sealed) = (Secret::new(value.clone()), view.has(Feature::SealedSecrets));
        let staging = self.blocking("stage-secret", move |secrets| {
            secrets.folder.stage(&team, &name, value.expose(), sealed)
        });
        let staged = Some(staging.await?);
        Ok((command, PreparedSecret { update, staged }))
    }

    /// Completes an update whose command the ledger has accepted.
    ///
    /// # Errors
    /// [`SecretError`].
    pub async fn finish(
        &self,
        prepared: PreparedSecret,
        reply: &CommandReply,
    ) -> Result<(), SecretError> {
        let PreparedSecret { update, staged } = prepared;
        let Some(staged) = staged else {
            return Ok(());
        };
        self.blocking("keep-secret", move |_| staged.commit())
            .await?;
        // If the cluster version rose in between, the import may have read the previous file.
        let view = self.farm.read().await.unwrap_or_else(|_| self.farm.view());
        if let CommandReply::Revision(version) = reply
            && view.has(Feature::ReplicatedSecrets)
        {
            let (team, name) = (&update.team, &update.name);
            let place = associated_data(team, name);
            let attach = SecretUpkeep::Attach {
                id: SecretVersionId::of_team(team, name, *version),
                value: self.encrypt(&place, update.value.expose()).await?,
                replace: true,
            };
            self.maintain(attach).await?;
        }
        Ok(())
    }

    /// Removes the file of a secret that was deleted from the ledger.
    ///
    /// # Errors
    /// [`SecretError::Write`], only below cluster version 4.
    pub async fn remove_file(&self, team: TeamName, name: SecretName) -> Result<(), SecretError> {
        let secrets = self.clone();
        // A file keeps the name that the team had when it was written.
        let teams = self.farm.view().names_of(&team);
        let removing = async move {
            let remove = move |secrets: &SecretStore| {
                let mut teams = teams.iter();
                teams.try_for_each(|team| secrets.folder.remove(team, &name))
            };
            secrets.blocking("remove-secret", remove).await
        };
        if !self.farm.view().has(Feature::ReplicatedSecrets) {
            return removing.await;
        }
        // Nothing reads the file any more, so a directory that hangs must not delay the caller.
        let background = async move {
            if let Err(error) = removing.await {
                warn!(error = %error_chain(&error), "Failed to remove a deleted secret's file.");
            }
        };
        self.tasks
            .spawn("remove-secret", TaskPolicy::REQUEST, background);
        Ok(())
    }

    /// Reads a secret's current value. None if it has none, or if it has expired. Blocks only if
    /// the value is still in a file.
    ///
    /// # Errors
    /// [`SecretError`].
    pub fn get(
        &self,
        team: &TeamName,
        name: &SecretName,
    ) -> Result<Option<Secret<Vec<u8>>>, SecretError> {
        self.value_in(&self.farm.view(), team, name)
    }

    fn value_in(
        &self,
        view: &Ledger,
        team: &TeamName,
        name: &SecretName,
    ) -> Result<Option<Secret<Vec<u8>>>, SecretError> {
        if !view.has(Feature::ReplicatedSecrets) {
            self.refuse_if_hanging()?;
            let file = self.folder.read(team, name)?;
            let value = file.map(|file| self.folder.open(team, name, file));
            return value.transpose();
        }
        let record = view.secrets().get(&(team.clone(), name.clone()));
        let now = self.farm.clock().wall();
        let Some(record) = record.filter(|record| !record.is_expired(now)) else {
            return Ok(None);
        };
        match view.secret_value(team, name) {
            Some(value) => self.decrypt(team, name, value).map(Some),
            None => {
                let folder = self.verify_folder(view)?;
                self.read_verified(&folder, team, name, record).map(Some)
            }
        }
    }

    fn decrypt(
        &self,
        team: &TeamName,
        name: &SecretName,
        value: &Ciphertext,
    ) -> Result<Secret<Vec<u8>>, SecretError> {
        let sealed_for = value.sealed_for.as_ref().unwrap_or(team);
        let opened = self.keys.decrypt(&associated_data(sealed_for, name), value);
        opened.map_err(|why| SecretError::Decrypt {
            what: format!("secret {team}/{name}"),
            why,
        })
    }

    /// Why this member cannot deliver a secret, as far as the ledger shows it.
    pub fn problem_with(&self, view: &Ledger, team: &TeamName, name: &SecretName) -> Option<&str> {
        let record = view.secrets().get(&(team.clone(), name.clone()))?;
        if record.is_expired(self.farm.clock().wall()) {
            return Some("it has expired in its key vault");
        }
        match view.secret_value(team, name) {
            Some(value) if !self.keys.has(&value.key) => {
                Some("the member does not have the key that encrypted it; see `oast doctor`")
            }
            None if view.has(Feature::ReplicatedSecrets) => {
                Some("its file is not imported yet; set the secret again, or see `oast doctor`")
            }
            _ => None,
        }
    }

    /// Adds the values of the secrets that an assignment names and is allowed to receive. A missing
    /// value is omitted, and the worker then reports which step needs it. Returns the errors for
    /// values that could not be read.
    pub fn fill(&self, view: &Ledger, assignment: &mut TaskAssignment) -> Vec<SecretError> {
        let mut unread = Vec::new();
        for (team, name) in view.secrets_for(assignment) {
            if git_host::is_app_key(view, &team, &name) {
                continue;
            }
            match self.text(view, &team, &name) {
                Ok(None) => {}
                Ok(Some(text)) => {
                    assignment.secrets.insert(name.to_string(), text);
                    self.notes.add(delivery_record(view, assignment, &name));
                }
                Err(err) => unread.push(err),
            }
        }
        unread.extend(self.fill_release(view, assignment));
        unread
    }

    fn text(
        &self,
        view: &Ledger,
        team: &TeamName,
        name: &SecretName,
    ) -> Result<Option<String>, SecretError> {
        let Some(value) = self.value_in(view, team, name)? else {
            return Ok(None);
        };
        let text = std::str::from_utf8(value.expose());
        text.map(|text| Some(text.to_owned()))
            .map_err(|_| SecretError::NotText(name.clone()))
    }
}

/// What the authentication tag of a team's secret covers in the ledger.
fn associated_data(team: &TeamName, name: &SecretName) -> String {
    format!("team {team} secret {name}")
}

/// The same for any secret, so that no fleet can be given the ciphertext of another.
fn scoped_place(scope: &SecretScope, name: &SecretName) -> String {
    match scope {
        SecretScope::Team(team) => associated_data(team, name),
        SecretScope::Fleet(team, fleet) => format!("team {team} fleet {fleet} secret {name}"),
    }
}

/// Names a secret in messages to the farm's operators.
fn secret_label(id: &SecretVersionId) -> String {
    match &id.scope {
        SecretScope::Team(team) => format!("secret {team}/{}", id.name),
        scope => format!("version {} of {}", id.version, scope.describe(&id.name)),
    }
}

/// The audit record for delivering a secret to a worker.
fn delivery_record(view: &Ledger, assignment: &TaskAssignment, name: &SecretName) -> AuditRecord {
    let lease = view.leases().get(&assignment.token);
    let run = assignment.run;
    AuditRecord {
        who: lease.map_or_else(|| "a worker".to_owned(), |lease| lease.worker.to_string()),
        what: "was given".to_owned(),
        object: format!("secret {name}"),
        team: Some(assignment.team.clone()),
        reason: run.map(|run| format!("for run {run}")).unwrap_or_default(),
        ..AuditRecord::default()
    }
}
