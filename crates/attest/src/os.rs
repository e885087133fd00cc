//! The identity of a distribution.

use serde::{Deserialize, Serialize};

/// The operating system, as described by its os-release file.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct OsRelease {
    /// Such as `debian`.
    pub id: String,
    /// Such as `12`; empty for a rolling release.
    pub version: String,
    /// The human-readable name.
    pub pretty: String,
}

impl OsRelease {
    /// Parses an os-release file. Missing fields stay empty, except that the name defaults to
    /// `linux`, as the os-release manual specifies.
    pub fn read(text: &str) -> OsRelease {
        let value = |key: &str| {
            let value = text
                .lines()
                .find_map(|line| line.strip_prefix(key)?.strip_prefix('='));
            value
                .unwrap_or_default()
                .trim()
                .trim_matches(['"', '\''])
                .to_owned()
        };
        let id = value("ID");
        OsRelease {
            id: if id.is_empty() {
                "linux".to_owned()
            } else {
                id
            },
            version: value("VERSION_ID"),
            pretty: value("PRETTY_NAME"),
        }
    }

    /// The distribution in package URL form: `debian-12`.
    pub(crate) fn distro(&self) -> String {
        match self.version.is_empty() {
            true => self.id.clone(),
            false => format!("{}-{}", self.id, self.version),
        }
    }
}
