//! The priority that a pipeline or a submitter requests for a run.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::format::FileKeyword;

/// A run's priority, set by its pipeline or its submitter.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    FileKeyword,
)]
#[serde(rename_all = "snake_case")]
#[keys(what = "a priority")]
pub enum Priority {
    /// Somebody sits and waits.
    Interactive,
    /// As everybody's.
    #[default]
    Normal,
    /// Whenever nothing else is to be done.
    Batch,
}

impl Priority {
    /// All priorities, the most urgent first.
    pub const ALL: [Priority; 3] = [Priority::Interactive, Priority::Normal, Priority::Batch];

    /// The number that a task stores; higher goes first.
    pub const fn number(self) -> u8 {
        match self {
            Priority::Interactive => 140,
            Priority::Normal => 100,
            Priority::Batch => 60,
        }
    }
}

impl FromStr for Priority {
    type Err = ParsePriorityError;

    fn from_str(text: &str) -> Result<Priority, ParsePriorityError> {
        Priority::ALL
            .into_iter()
            .find(|priority| priority.as_str() == text)
            .ok_or_else(|| ParsePriorityError(text.to_owned()))
    }
}

impl fmt::Display for Priority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// A word that is no priority.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a valid priority: use interactive, normal or batch")]
pub struct ParsePriorityError(String);
