//! The destinations of the leader's export.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Where records go.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ExportTarget {
    /// Events, log lines, instances and the audit log.
    LogAnalytics,
    /// The spans of finished runs.
    Traces,
}

impl ExportTarget {
    /// Every destination.
    pub const ALL: [ExportTarget; 2] = [ExportTarget::LogAnalytics, ExportTarget::Traces];

    /// Its name in commands and metrics.
    pub const fn as_str(self) -> &'static str {
        match self {
            ExportTarget::LogAnalytics => "log-analytics",
            ExportTarget::Traces => "traces",
        }
    }
}

impl fmt::Display for ExportTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}
