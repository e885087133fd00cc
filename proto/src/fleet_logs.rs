//! What a request for a fleet's logs selects. Workers apply this to journals, and the leader to
//! stored lines.

use crate::v1;

/// A worker's notice, which the leader drops if replaced instances match.
pub const NO_RUNNING_INSTANCE: &str = "no running instance matches";

impl v1::TailFleetLogsRequest {
    /// Whether it asks for the lines of an instance with this release.
    pub fn selects(&self, instance: &str, release: &str) -> bool {
        let version = release.split('+').next().unwrap_or_default();
        (self.instances.is_empty() || self.instances.iter().any(|name| name == instance))
            && ["", release, version].contains(&self.release.as_str())
    }

    /// Whether a line contains the text that it searches for, in any case.
    pub fn finds(&self, line: &v1::FleetLogLine) -> bool {
        self.search.is_empty() || (line.text.to_lowercase()).contains(&self.search.to_lowercase())
    }
}

impl v1::FleetLogLine {
    /// The lines to display. A carriage return begins one too, so that it hides nothing.
    pub fn parts(&self) -> impl Iterator<Item = &str> {
        let lines = self.text.trim_end_matches(['\n', '\r']).split('\n');
        lines.flat_map(|line| line.trim_matches('\r').split('\r'))
    }
}

impl v1::FleetLogNotice {
    /// A notice without a count of dropped lines.
    pub fn new(kind: &str, text: String) -> v1::FleetLogNotice {
        v1::FleetLogNotice {
            kind: kind.to_owned(),
            text,
            dropped: 0,
        }
    }
}
