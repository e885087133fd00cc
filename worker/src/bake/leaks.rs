//! Keeps secrets from entering an image unnoticed.
//!
//! A step that must not store its secrets is searched for them, and fails before its layer is stored.
//! Its key says so, which keeps unsearched layers out and lets the layer outlive a rotation. The key
//! of every other step has the versions of its secrets, so a rotation rebuilds it.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use oast_model::names::SecretName;
use oast_model::pipeline::{LeakAction, OsFamily};

use super::ActiveBake;
use crate::runner::AttemptError;
use crate::secret_forms::SecretForms;

/// The number of files that a message names.
pub const NAMED_FILES_MAX: usize = 5;
/// Files are searched in blocks of this size.
const BLOCK_BYTES: u64 = 1 << 20;

/// A secret that a step received and must not store.
#[derive(Debug)]
pub struct WatchedSecret {
    /// Its name.
    pub name: SecretName,
    /// The texts to search for.
    pub forms: SecretForms,
}

/// A file of the image that contains a secret.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SecretLeak {
    /// The path in the image.
    pub path: String,
    /// The secret's name.
    pub secret: SecretName,
}

impl ActiveBake<'_> {
    fn leak_action(&self, index: usize) -> LeakAction {
        self.request.bake.steps[index].leak_action(self.attempt.is_strict)
    }

    /// What a step's key must say about its secrets, besides their names.
    pub(super) fn secrets_key_input(&self, index: usize, os: OsFamily) -> Option<String> {
        let used = self.request.bake.steps[index].action.secrets();
        if used.is_empty() {
            return None;
        }
        // A search proves nothing about a Windows disk, or about a value that is too short.
        let is_findable = |secret: &WatchedSecret| secret.forms.longest() > 0;
        if self.leak_action(index) == LeakAction::Fail
            && os == OsFamily::Linux
            && self.watched_secrets(index).iter().all(is_findable)
        {
            return Some("not in the layer".to_owned());
        }
        let versions = used.iter().filter_map(|used| {
            let version = self.attempt.secret_versions.get(&used.name)?;
            Some(format!("{} version {version}", used.name))
        });
        Some(versions.collect::<Vec<String>>().join(", ")).filter(|text| !text.is_empty())
    }

    /// The secrets to search a step's files for.
    pub fn watched_secrets(&self, index: usize) -> Vec<WatchedSecret> {
        let mut watched: Vec<WatchedSecret> = Vec::new();
        if self.leak_action(index) == LeakAction::Allow {
            return watched;
        }
        for used in self.request.bake.steps[index].action.secrets() {
            if let Some(value) = self.attempt.secrets.0.get(used.name.as_str())
                && watched.iter().all(|known| known.name != used.name)
            {
                watched.push(WatchedSecret {
                    name: used.name.clone(),
                    forms: SecretForms::for_files(value),
                });
            }
        }
        watched
    }

    /// Fails a step for the secrets that were found in its files, or warns about them.
    pub fn report_leaks(&self, index: usize, leaks: &[SecretLeak]) -> Result<(), AttemptError> {
        if leaks.is_empty() {
            return Ok(());
        }
        let label = self.label(index);
        let listed_leaks = leaks.iter().take(NAMED_FILES_MAX);
        let listed_leaks =
            listed_leaks.map(|leak| format!("secret {} in {}", leak.secret, leak.path));
        let mut files = listed_leaks.collect::<Vec<String>>().join(", ");
        if leaks.len() > NAMED_FILES_MAX {
            files.push_str(" and more");
        }
        let problem = format!(
            "{label} stores {files}, where every viewer of the image can read it; delete the file in the same step, or set `allowSecretsInImage: true`"
        );
        if self.leak_action(index) == LeakAction::Fail {
            return Err(AttemptError::failed(problem));
        }
        let warning = format!("warning: {problem}");
        self.attempt.log.engine(label.number, warning);
        Ok(())
    }
}

/// Searches the names, link targets and contents below `root`, in the order of their paths. Blocks.
pub(super) fn find_leaks(root: &Path, secrets: &[WatchedSecret]) -> io::Result<Vec<SecretLeak>> {
    let mut leaks = Vec::new();
    let mut folders = vec![PathBuf::new()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(root.join(&folder))? {
            let entry = entry?;
            let (kind, path) = (entry.file_type()?, folder.join(entry.file_name()));
            let mut is_found = vec![false; secrets.len()];
            let mut search = |bytes: &[u8]| {
                for (is_found, secret) in is_found.iter_mut().zip(secrets) {
                    *is_found = *is_found || secret.forms.occur_in(bytes);
                }
            };
            search(entry.file_name().as_bytes());
            if kind.is_dir() {
                folders.push(path.clone());
            } else if kind.is_symlink() {
                search(fs::read_link(entry.path())?.as_os_str().as_bytes());
            } else if kind.is_file() {
                let overlap = secrets.iter().map(|secret| secret.forms.longest()).max();
                read_blocks(&entry.path(), overlap.unwrap_or(0), &mut search)?;
            }
            let is_leaked = secrets
                .iter()
                .zip(is_found)
                .filter(|(_, is_leaked)| *is_leaked);
            leaks.extend(is_leaked.map(|(secret, _)| SecretLeak {
                path: format!("/{}", path.display()),
                secret: secret.name.clone(),
            }));
        }
    }
    leaks.sort();
    Ok(leaks)
}

/// Passes a file to `visit` in blocks, each of which repeats the last `overlap` bytes.
fn read_blocks(path: &Path, overlap: usize, visit: &mut dyn FnMut(&[u8])) -> io::Result<()> {
    let (file, mut block) = (File::open(path)?, Vec::new());
    while (&file).take(BLOCK_BYTES).read_to_end(&mut block)? > 0 {
        visit(&block);
        block.drain(..block.len().saturating_sub(overlap));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    const VALUE: &str = "hunter2-and-more";

    #[test]
    fn secrets_are_found_in_contents_names_and_links_but_not_behind_links() {
        let (root, outside) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let write = |path: &str, text: &str| fs::write(root.path().join(path), text).unwrap();
        fs::create_dir_all(root.path().join("etc/app")).unwrap();
        write("etc/app/clean", "hunter2-and-less");
        write("etc/app/settings", &format!("password = {VALUE}\n"));
        let padding = "\0".repeat(usize::try_from(BLOCK_BYTES).unwrap() - 5);
        write("large", &format!("{padding}{VALUE}"));
        write(VALUE, "");
        symlink(VALUE, root.path().join("link")).unwrap();
        fs::write(outside.path().join("file"), VALUE).unwrap();
        symlink(outside.path(), root.path().join("outside")).unwrap();

        let watched = [("other", "something-else"), ("key", VALUE)];
        let watched = watched.map(|(name, value)| WatchedSecret {
            name: name.parse().unwrap(),
            forms: SecretForms::for_files(value),
        });
        let leaks = find_leaks(root.path(), &watched).unwrap();
        let paths: Vec<&str> = leaks.iter().map(|leak| leak.path.as_str()).collect();
        assert_eq!(
            paths,
            ["/etc/app/settings", "/hunter2-and-more", "/large", "/link"]
        );
        assert!(leaks.iter().all(|leak| leak.secret.as_str() == "key"));
    }
}
