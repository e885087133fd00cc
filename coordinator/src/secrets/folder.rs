//! The directory that holds secret values and the signing key below cluster version 4.
//!
//! Each value is one file that only the daemon's user can read: plain text below version 3, and
//! encrypted ([`super::seal`]) from then on. Encrypted values use a different file name, so setting
//! a value and encrypting the old one cannot overwrite each other, even on different members.

use std::fs;
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use oast_daemon::random;
use oast_daemon::secret::Secret;
use oast_model::names::{SecretName, TeamName};
use oast_model::time::Timestamp;

use super::SecretError;
use super::seal::SealingKeys;

/// The file name suffix of an encrypted value. No secret's name can have it.
const SEALED: &str = ".sealed";
/// The signing key's file. Team names have no dot, so it cannot collide with one.
const KEY_FILE: &str = "farm-signing.pem";

/// The directory. It is created by the first write.
#[derive(Clone, Debug)]
pub(super) struct SecretFolder {
    pub path: PathBuf,
    pub keys: SealingKeys,
}

/// A value's file.
#[derive(Debug)]
pub(super) struct SecretFile {
    pub path: PathBuf,
    pub bytes: Secret<Vec<u8>>,
    pub is_sealed: bool,
    pub written_at: Timestamp,
}

/// A value that is on disk but not in effect. Dropping it discards the value.
#[derive(Debug)]
pub(super) struct StagedSecret {
    draft: PathBuf,
    target: PathBuf,
    /// The plain-text file that an encrypted value supersedes.
    superseded: Option<PathBuf>,
}

impl StagedSecret {
    /// Replaces the secret's value; durable when it returns.
    pub fn commit(self) -> Result<(), SecretError> {
        let path = self.target.clone();
        fs::rename(&self.draft, &path)
            .and_then(|()| sync_parent(&path))
            .map_err(|err| SecretError::Write { path, err })?;
        self.superseded.as_deref().map_or(Ok(()), remove_file)
    }
}

impl Drop for StagedSecret {
    fn drop(&mut self) {
        // After a commit, there is no draft.
        let _ = fs::remove_file(&self.draft);
    }
}

impl SecretFolder {
    fn file(&self, team: &TeamName, name: &SecretName, sealed: bool) -> PathBuf {
        let suffix = if sealed { SEALED } else { "" };
        self.path.join(format!("{team}/{name}{suffix}"))
    }

    /// The path of the signing key.
    pub fn key_file(&self) -> PathBuf {
        self.path.join(KEY_FILE)
    }

    /// Writes a value to disk without making it the secret's value yet. Pass `sealed` to encrypt
    /// it, which requires that every member can decrypt it.
    pub fn stage(
        &self,
        team: &TeamName,
        name: &SecretName,
        value: &[u8],
        sealed: bool,
    ) -> Result<StagedSecret, SecretError> {
        let encrypted = sealed.then(|| self.keys.seal(&associated_data(team, name), value));
        let encrypted = encrypted.flatten();
        let target = self.file(team, name, encrypted.is_some());
        Ok(StagedSecret {
            draft: write_draft(&target, encrypted.as_deref().unwrap_or(value))?,
            target,
            superseded: encrypted.map(|_| self.file(team, name, false)),
        })
    }

    /// Encrypts a plain-text value. A value that was set concurrently is not affected.
    pub fn seal(&self, team: &TeamName, name: &SecretName) -> Result<bool, SecretError> {
        let Some(plain) = read_file(self.file(team, name, false), false)? else {
            return Ok(false);
        };
        let Some(sealed) = self
            .keys
            .seal(&associated_data(team, name), plain.bytes.expose())
        else {
            return Ok(false);
        };
        create_once(&self.file(team, name, true), &sealed)?;
        remove_file(&plain.path)?;
        Ok(true)
    }

    /// Reads a value's file, if it exists.
    pub fn read(
        &self,
        team: &TeamName,
        name: &SecretName,
    ) -> Result<Option<SecretFile>, SecretError> {
        // It may be encrypted between the first two reads.
        for sealed in [true, false, true] {
            if let Some(file) = read_file(self.file(team, name, sealed), sealed)? {
                return Ok(Some(file));
            }
        }
        Ok(None)
    }

    /// The value in a file that [`SecretFolder::read`] returned.
    pub fn open(
        &self,
        team: &TeamName,
        name: &SecretName,
        file: SecretFile,
    ) -> Result<Secret<Vec<u8>>, SecretError> {
        if !file.is_sealed {
            return Ok(file.bytes);
        }
        let opened = self
            .keys
            .open(&associated_data(team, name), file.bytes.expose());
        opened.map_err(|why| SecretError::Decrypt {
            what: file.path.display().to_string(),
            why,
        })
    }

    /// Removes a value.
    pub fn remove(&self, team: &TeamName, name: &SecretName) -> Result<(), SecretError> {
        remove_file(&self.file(team, name, true))?;
        remove_file(&self.file(team, name, false))
    }
}

/// What the authentication tag of a file covers.
fn associated_data(team: &TeamName, name: &SecretName) -> String {
    format!("{team}/{name}")
}

/// Durably creates a file, unless another member has already done so.
pub(super) fn create_once(path: &Path, bytes: &[u8]) -> Result<(), SecretError> {
    let draft = write_draft(path, bytes)?;
    // Unlike a rename, a hard link never replaces a file.
    let linked = match fs::hard_link(&draft, path) {
        Err(err) if err.kind() != io::ErrorKind::AlreadyExists => Err(err),
        _ => Ok(()),
    };
    remove_file(&draft)?;
    let path = path.to_owned();
    let synced = linked.and_then(|()| sync_parent(&path));
    synced.map_err(|err| SecretError::Write { path, err })
}

/// Writes a temporary file next to `target`, and returns its path.
fn write_draft(target: &Path, bytes: &[u8]) -> Result<PathBuf, SecretError> {
    // Names never begin with a dot, so this cannot collide with a secret.
    let draft = target.with_file_name(format!(".draft-{:016x}", random::number()));
    let write = || {
        let mut folders = fs::DirBuilder::new();
        folders
            .recursive(true)
            .mode(0o700)
            .create(parent_directory(target))?;
        let mut file = fs::OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&draft)?;
        file.write_all(bytes)?;
        file.sync_all()
    };
    if let Err(err) = write() {
        // Best effort: the first error is the one to report.
        let _ = fs::remove_file(&draft);
        let path = target.to_owned();
        return Err(SecretError::Write { path, err });
    }
    Ok(draft)
}

fn parent_directory(path: &Path) -> &Path {
    path.parent().unwrap_or_else(|| Path::new("."))
}

fn sync_parent(path: &Path) -> io::Result<()> {
    fs::File::open(parent_directory(path))?.sync_all()
}

fn read_file(path: PathBuf, is_sealed: bool) -> Result<Option<SecretFile>, SecretError> {
    let read = || -> io::Result<(Vec<u8>, u64)> {
        let mut file = fs::File::open(&path)?;
        let since = file.metadata()?.modified()?.duration_since(UNIX_EPOCH);
        let millis = u64::try_from(since.unwrap_or_default().as_millis());
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        Ok((bytes, millis.unwrap_or(u64::MAX)))
    };
    match read() {
        Ok((bytes, millis)) => Ok(Some(SecretFile {
            path,
            bytes: Secret::new(bytes),
            is_sealed,
            written_at: Timestamp::from_millis(millis),
        })),
        Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(err) => Err(SecretError::Read { path, err }),
    }
}

fn remove_file(path: &Path) -> Result<(), SecretError> {
    match fs::remove_file(path) {
        Err(err) if err.kind() != io::ErrorKind::NotFound => {
            let path = path.to_owned();
            Err(SecretError::Write { path, err })
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_secret_is_read_back_and_only_by_its_owner() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("secrets");
        let folder = SecretFolder {
            path: path.clone(),
            keys: SealingKeys::of([&Secret::new("the members' secret".to_owned())]),
        };
        let team = TeamName::new("payments").unwrap();
        let name = SecretName::new("git").unwrap();
        let value = || {
            let file = folder.read(&team, &name).unwrap()?;
            let value = folder.open(&team, &name, file).unwrap();
            Some(String::from_utf8(value.expose().clone()).unwrap())
        };
        let set = |value: &[u8], sealed: bool| {
            let staged = folder.stage(&team, &name, value, sealed);
            staged.unwrap().commit().unwrap();
        };
        assert_eq!(value(), None);
        // As an older member writes it.
        set(b"first", false);
        assert_eq!(value().as_deref(), Some("first"));
        assert!(folder.seal(&team, &name).unwrap());
        assert_eq!(value().as_deref(), Some("first"));
        assert!(!folder.seal(&team, &name).unwrap());
        set(b"second", true);
        drop(folder.stage(&team, &name, b"rejected", true).unwrap());
        assert_eq!(value().as_deref(), Some("second"));

        let files = fs::read_dir(path.join("payments")).unwrap();
        let files: Vec<_> = files.map(|file| file.unwrap().path()).collect();
        assert_eq!(files, [path.join("payments/git.sealed")]);
        let stored = fs::read(&files[0]).unwrap();
        assert!(!stored.windows(6).any(|part| part == b"second"));
        let mode = fs::metadata(&files[0]).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);

        // One that was set while an old value was being encrypted stays.
        fs::write(path.join("payments/git"), b"first").unwrap();
        folder.seal(&team, &name).unwrap();
        assert_eq!(value().as_deref(), Some("second"));
        folder.remove(&team, &name).unwrap();
        assert_eq!(value(), None);
    }

    #[test]
    fn of_members_that_create_a_file_together_the_first_wins() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("secrets").join(KEY_FILE);
        for text in ["first", "second"] {
            create_once(&path, text.as_bytes()).unwrap();
        }
        assert_eq!(fs::read(&path).unwrap(), b"first");
        assert_eq!(fs::read_dir(parent_directory(&path)).unwrap().count(), 1);
    }
}
