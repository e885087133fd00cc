//! Why a run, task, attempt, batch or rollout ended.
//!
//! Replicas must store the same bytes, so a sentence that `apply` writes can never be reworded. A
//! reason is therefore a [`ReasonCode`] with its fields, and gets its words when it is displayed. Only
//! [`released`] knows the sentences of earlier cluster versions.

mod code;
pub mod released;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::fmt;

use serde::de::value::MapAccessDeserializer;
use serde::de::{Error, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

pub use code::ReasonCode;

/// A reason as the ledger stores it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum EndReason {
    /// A sentence of cluster versions 1 to 4, or a quoted message.
    Text(String),
    /// A code with its fields.
    Code(ReasonCode),
}

/// A user who acted, and why.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserRemark {
    /// The user's name.
    pub user: String,
    /// The user's own words.
    pub note: Option<String>,
}

impl UserRemark {
    /// Copies both.
    pub fn new(user: &str, note: Option<&str>) -> UserRemark {
        UserRemark {
            user: user.to_owned(),
            note: note.map(str::to_owned),
        }
    }
}

impl fmt::Display for UserRemark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.note {
            Some(note) => write!(f, "{}: {note}", self.user),
            None => f.write_str(&self.user),
        }
    }
}

/// A run's result on one fleet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FleetOutcome {
    /// Its turn has not come.
    Pending,
    /// Its request is queued.
    Waiting,
    /// Its rollout is active.
    RollingOut,
    /// It runs the version.
    Succeeded,
    /// Its rollout failed or was refused.
    Failed,
    /// It was left as it is, because the run ended before its turn.
    Skipped,
}

impl FleetOutcome {
    /// The name in the API.
    pub const fn as_str(self) -> &'static str {
        match self {
            FleetOutcome::Pending => "pending",
            FleetOutcome::Waiting => "waiting",
            FleetOutcome::RollingOut => "rolling_out",
            FleetOutcome::Succeeded => "succeeded",
            FleetOutcome::Failed => "failed",
            FleetOutcome::Skipped => "skipped",
        }
    }
}

impl EndReason {
    /// Its code; `None` for a text that is no known sentence.
    pub fn code(&self) -> Option<Cow<'_, ReasonCode>> {
        match self {
            EndReason::Text(text) => released::decode_sentence(text, 0).map(Cow::Owned),
            EndReason::Code(code) => Some(Cow::Borrowed(code)),
        }
    }

    /// The name of its code in the API.
    pub fn code_name(&self) -> &'static str {
        self.code().map_or("other", |code| code.name())
    }

    /// For a user's rollback: the version, the user and the user's words.
    pub fn rollback_details(&self) -> Option<String> {
        match &*self.code()? {
            ReasonCode::RollbackRequested { version, by } => Some(format!("{version} by {by}")),
            _ => None,
        }
    }

    /// A text that is the same in every version. `apply` uses it, and never [`fmt::Display`], where
    /// a record holds only text.
    pub fn stable_text(&self) -> String {
        match self {
            EndReason::Text(text) => text.clone(),
            EndReason::Code(ReasonCode::FleetsIncomplete { cause, .. }) => cause.stable_text(),
            EndReason::Code(ReasonCode::WorkersLost { task, worker, .. }) => {
                format!("task {task} kept losing its workers, most recently `{worker}`")
            }
            EndReason::Code(code) => {
                released::sentence_of(code).unwrap_or_else(|| code.name().to_owned())
            }
        }
    }

    /// The form in which cluster versions 1 to 4 store it.
    #[must_use]
    pub fn into_released(self) -> EndReason {
        match &self {
            EndReason::Code(code) => released::sentence_of(code).map_or(self, EndReason::Text),
            EndReason::Text(_) => self,
        }
    }

    /// The reason, or the start of its text if that has more characters than `limit`.
    #[must_use]
    pub fn truncated(&self, limit: usize) -> EndReason {
        let text = self.stable_text();
        match text.char_indices().nth(limit) {
            Some((end, _)) => text[..end].into(),
            None => self.clone(),
        }
    }
}

impl Default for EndReason {
    fn default() -> EndReason {
        EndReason::Text(String::new())
    }
}

impl fmt::Display for EndReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.code() {
            Some(code) => code.fmt(f),
            None => f.write_str(&self.stable_text()),
        }
    }
}

impl From<String> for EndReason {
    fn from(text: String) -> EndReason {
        EndReason::Text(text)
    }
}

impl From<&str> for EndReason {
    fn from(text: &str) -> EndReason {
        EndReason::Text(text.to_owned())
    }
}

impl From<ReasonCode> for EndReason {
    fn from(code: ReasonCode) -> EndReason {
        EndReason::Code(code)
    }
}

impl<'de> Deserialize<'de> for EndReason {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<EndReason, D::Error> {
        deserializer.deserialize_any(ReasonVisitor)
    }
}

struct ReasonVisitor;

impl<'de> Visitor<'de> for ReasonVisitor {
    type Value = EndReason;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a sentence, or a code with its fields")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<EndReason, E> {
        Ok(text.into())
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<EndReason, A::Error> {
        ReasonCode::deserialize(MapAccessDeserializer::new(map)).map(EndReason::Code)
    }
}
