//! The members that a worker can contact: those configured, and those the leader has announced.
//!
//! Announced addresses are saved, so a worker still finds its farm after every configured member
//! was replaced. Editing `coordinators` discards them, because the edit may name another farm.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::{fs, io};

use camino::Utf8PathBuf;
use oast_daemon::staging::StagedPath;
use oast_tls::MemberAddress;
use serde::{Deserialize, Serialize};

/// A list of member addresses. Clones share it.
#[derive(Clone, Debug)]
pub struct MemberAddresses {
    file: Utf8PathBuf,
    configured: Arc<[MemberAddress]>,
    announced: Arc<Mutex<Vec<String>>>,
}

#[derive(Serialize, Deserialize)]
struct SavedAddresses {
    configured: Vec<String>,
    announced: Vec<String>,
}

impl MemberAddresses {
    /// Loads the saved addresses. The file is a cache, so a missing or damaged one is ignored.
    pub fn load(file: Utf8PathBuf, configured: &[MemberAddress]) -> MemberAddresses {
        let announced = fs::read(&file)
            .ok()
            .and_then(|bytes| serde_json::from_slice::<SavedAddresses>(&bytes).ok())
            .filter(|saved| saved.configured == to_strings(configured))
            .map(|saved| saved.announced);
        MemberAddresses {
            file,
            configured: configured.into(),
            announced: Arc::new(Mutex::new(announced.unwrap_or_default())),
        }
    }

    /// Every address once, configured ones first.
    pub fn all(&self) -> Vec<MemberAddress> {
        let announced = self.announced();
        let others = announced.iter().filter_map(|text| text.parse().ok());
        let others = others.filter(|address| !self.configured.contains(address));
        self.configured.iter().copied().chain(others).collect()
    }

    /// The address to try on this turn of a round robin.
    pub fn pick(&self, turn: usize) -> MemberAddress {
        let all = self.all();
        all[turn % all.len()]
    }

    /// A random turn that picks a configured member.
    pub fn first_turn(&self) -> usize {
        let random = usize::try_from(oast_daemon::random::number() >> 32).unwrap_or_default();
        random % self.configured.len().max(1)
    }

    /// Takes the leader's list, and saves it if it changed.
    ///
    /// # Errors
    /// The file cannot be written. This process uses the list anyway.
    pub fn update(&self, announced: Vec<String>) -> io::Result<()> {
        if announced.is_empty() || *self.announced() == announced {
            return Ok(());
        }
        self.announced().clone_from(&announced);
        let saved = SavedAddresses {
            configured: to_strings(&self.configured),
            announced,
        };
        let bytes = serde_json::to_vec(&saved)?;
        StagedPath::of(&self.file)
            .verify(|path| fs::write(path, bytes))?
            .place()
    }

    fn announced(&self) -> MutexGuard<'_, Vec<String>> {
        self.announced
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

fn to_strings(addresses: &[MemberAddress]) -> Vec<String> {
    addresses.iter().map(ToString::to_string).collect()
}
