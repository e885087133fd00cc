//! The names of releases, from the versions and settings revisions in the API's messages.

use crate::v1;

/// `web:3+2`, or `web:3` for a release without settings. Empty without a version.
pub fn name(version: &str, revision: u64) -> String {
    match revision == 0 || version.is_empty() {
        true => version.to_owned(),
        false => format!("{version}+{revision}"),
    }
}

impl v1::Rollout {
    /// The release that the fleet had; empty before its first.
    pub fn old_release(&self) -> String {
        name(&self.from, self.from_revision)
    }

    /// The release that the rollout brings.
    pub fn new_release(&self) -> String {
        name(&self.to, self.to_revision)
    }
}

impl v1::Instance {
    /// The release that the instance has; empty if that is unknown.
    pub fn release_name(&self) -> String {
        name(&self.version, self.settings_revision)
    }
}
