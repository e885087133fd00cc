//! The names of releases, and which release an instance reports.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{GateProbe, InstanceView, VersionRef};

/// Numbers one combination of a fleet's variables, files, secret versions and services.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct SettingsRevision(pub u64);

impl SettingsRevision {
    /// No settings, and all services.
    pub const NONE: SettingsRevision = SettingsRevision(0);

    /// Whether it is [`SettingsRevision::NONE`].
    pub fn is_none(&self) -> bool {
        *self == SettingsRevision::NONE
    }

    /// The release of this version with this revision.
    pub fn of(self, version: &VersionRef) -> ReleaseRef {
        ReleaseRef {
            version: version.clone(),
            revision: self,
        }
    }
}

impl fmt::Display for SettingsRevision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// A version with a settings revision of one fleet, written `web:3+2`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ReleaseRef {
    /// The image version.
    pub version: VersionRef,
    /// Its settings.
    pub revision: SettingsRevision,
}

/// A release without settings reads like its version, which stored texts rely on.
impl fmt::Display for ReleaseRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.revision {
            SettingsRevision::NONE => write!(f, "{}", self.version),
            revision => write!(f, "{}+{revision}", self.version),
        }
    }
}

/// An invalid name of a release.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a release; use a form such as web:3+2")]
pub struct ParseReleaseError(String);

impl FromStr for ReleaseRef {
    type Err = ParseReleaseError;

    fn from_str(text: &str) -> Result<ReleaseRef, ParseReleaseError> {
        let error = || ParseReleaseError(text.to_owned());
        let (version, revision) = text.split_once('+').unwrap_or((text, "0"));
        Ok(ReleaseRef {
            version: version.parse().map_err(|_| error())?,
            revision: SettingsRevision(revision.parse().map_err(|_| error())?),
        })
    }
}

impl InstanceView {
    /// The revision that the instance itself reports now.
    pub fn reported_revision(&self) -> Option<SettingsRevision> {
        let report = self.guest.as_ref()?;
        let revision = report.revision.filter(|_| report.unreachable.is_none());
        revision.map(SettingsRevision)
    }
}

impl GateProbe {
    /// Whether an instance has the batch's release. The others are the baseline of a comparison.
    pub fn is_new(&self, view: &InstanceView) -> bool {
        let is_updated = match view.reported_revision() {
            Some(revision) => revision == self.revision,
            None => self.updated.is_empty() || self.updated.contains(&view.name),
        };
        view.version == self.version && is_updated
    }
}
