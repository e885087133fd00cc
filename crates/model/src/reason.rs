//! Why a run, task or attempt ended.
//!
//! Replicas must store the same bytes, so a sentence that `apply` writes can never be reworded. A new
//! reason is therefore a [`ReasonCode`] with its fields, and gets its words when it is displayed.

use std::fmt;

use serde::de::value::MapAccessDeserializer;
use serde::de::{Error, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use crate::admission::PolicyObjection;
use crate::feature::FeatureSet;
use crate::ids::{RolloutId, RunId};
use crate::names::{FleetName, ImageName};
use crate::release::SettingsProblem;

/// A reason as the ledger stores it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum EndReason {
    /// The words of a user, a worker or the leader, or a sentence of cluster versions 1 to 3.
    Text(String),
    /// A decision of the ledger.
    Code(ReasonCode),
}

/// A decision of the ledger. Each variant belongs to the feature whose code writes it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "code")]
pub enum ReasonCode {
    /// A worker of an earlier version rejected a pipeline file, which may use newer keys.
    OutdatedWorker {
        /// The features that the worker lacks.
        missing: FeatureSet,
    },
    /// A run only read the default branch's schedules and base triggers.
    TriggersRead,
    /// An input image has no version of the commit that last changed its files.
    InputNotBuilt {
        /// The input image.
        image: ImageName,
        /// That commit.
        commit: String,
        /// The run that should have built it.
        producer: RunId,
    },
    /// A fleet's policy does not admit the version.
    ExcludedByPolicy {
        /// The rule that it does not meet.
        objection: Box<PolicyObjection>,
    },
    /// A fleet's policy replaced the pipeline's strategy or failure action.
    PolicyReplacesSettings,
    /// A fleet's settings do not fit the version.
    UnfitSettings {
        /// The cause.
        problem: Box<SettingsProblem>,
    },
    /// A rollout leaves out the fleet's newest settings or secrets, because they have failed.
    LastGoodSettings {
        /// The rollout in which they failed.
        rollout: RolloutId,
    },
    /// A fleet was skipped, because one before it failed.
    EarlierFleetFailed {
        /// The fleet that failed.
        fleet: FleetName,
    },
    /// A pull request's image was baked and passed its tests.
    PullRequestPassed,
    /// A pull request got another head or target branch.
    PullRequestChanged {
        /// Its new head.
        commit: String,
    },
    /// A pull request was merged or closed, or its Repository stopped watching it.
    PullRequestClosed,
    /// A run failed on one of several fleets.
    FleetsIncomplete {
        /// The first failure.
        cause: Box<EndReason>,
        /// The result on every fleet, in order.
        fleets: Vec<(FleetName, FleetOutcome)>,
    },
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
    /// A text that is the same in every version. `apply` uses it, and never [`fmt::Display`], to
    /// quote one reason in another.
    pub fn stable_text(&self) -> &str {
        match self {
            EndReason::Text(text) => text,
            EndReason::Code(ReasonCode::OutdatedWorker { .. }) => "outdated_worker",
            EndReason::Code(ReasonCode::TriggersRead) => "triggers_read",
            EndReason::Code(ReasonCode::PullRequestPassed) => "pull_request_passed",
            EndReason::Code(ReasonCode::PullRequestChanged { .. }) => "pull_request_changed",
            EndReason::Code(ReasonCode::PullRequestClosed) => "pull_request_closed",
            EndReason::Code(ReasonCode::InputNotBuilt { .. }) => "input_not_built",
            EndReason::Code(ReasonCode::ExcludedByPolicy { .. }) => "excluded_by_policy",
            EndReason::Code(ReasonCode::PolicyReplacesSettings) => "policy_replaces_settings",
            EndReason::Code(ReasonCode::UnfitSettings { .. }) => "unfit_settings",
            EndReason::Code(ReasonCode::LastGoodSettings { .. }) => "last_good_settings",
            EndReason::Code(ReasonCode::EarlierFleetFailed { .. }) => "earlier_fleet_failed",
            EndReason::Code(ReasonCode::FleetsIncomplete { cause, .. }) => cause.stable_text(),
        }
    }
}

impl fmt::Display for EndReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            EndReason::Text(text) => f.write_str(text),
            EndReason::Code(ReasonCode::TriggersRead) => {
                f.write_str("read the schedules and base triggers of the default branch")
            }
            EndReason::Code(ReasonCode::PullRequestPassed) => {
                f.write_str("the pull request passed; nothing was published")
            }
            EndReason::Code(ReasonCode::PullRequestChanged { commit }) => {
                write!(
                    f,
                    "the pull request changed; a new run builds commit {commit:.12}"
                )
            }
            EndReason::Code(ReasonCode::PullRequestClosed) => {
                f.write_str("the pull request is closed or not watched")
            }
            EndReason::Code(ReasonCode::InputNotBuilt {
                image,
                commit,
                producer,
            }) => write!(
                f,
                "image `{image}` has no version of commit {commit:.12}, which run {producer} should have built: fix or retry that run, then run this pipeline again"
            ),
            EndReason::Code(ReasonCode::OutdatedWorker { missing }) => write!(
                f,
                "a worker without support for {missing} rejected the pipeline, so a newer worker \
                 will read it again"
            ),
            EndReason::Code(ReasonCode::ExcludedByPolicy { objection }) => write!(f, "{objection}"),
            EndReason::Code(ReasonCode::PolicyReplacesSettings) => {
                f.write_str("the fleet's policy replaces the pipeline's `strategy` and `onFailure`")
            }
            EndReason::Code(ReasonCode::UnfitSettings { problem }) => write!(f, "{problem}"),
            EndReason::Code(ReasonCode::LastGoodSettings { rollout }) => write!(
                f,
                "uses the last stable settings, because newer ones were rolled back in {rollout}"
            ),
            EndReason::Code(ReasonCode::EarlierFleetFailed { fleet }) => {
                write!(f, "the earlier fleet `{fleet}` failed")
            }
            EndReason::Code(ReasonCode::FleetsIncomplete { cause, fleets }) => {
                let result = |(fleet, outcome): &(FleetName, FleetOutcome)| {
                    format!("{fleet} {}", outcome.as_str())
                };
                let results: Vec<String> = fleets.iter().map(result).collect();
                write!(f, "{cause} ({})", results.join(", "))
            }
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec;
    use crate::feature::Feature;

    #[test]
    fn a_sentence_is_stored_as_a_plain_string() {
        let reason = EndReason::from("gate shut");
        assert_eq!(codec::encode(&reason), codec::encode("gate shut"));
        assert_eq!(
            codec::decode(&codec::encode("gate shut")).ok(),
            Some(reason)
        );
    }

    #[test]
    fn a_code_is_stored_with_its_fields_and_without_its_words() {
        let missing = FeatureSet::from_iter([Feature::TeamNames]);
        let reason = EndReason::from(ReasonCode::OutdatedWorker { missing });
        let stored = serde_json::json!({ "code": "outdated_worker", "missing": ["team-names"] });
        assert_eq!(codec::encode(&reason), codec::encode(&stored));
        assert!(
            reason
                .to_string()
                .contains("without support for `team-names`")
        );
        assert_eq!(codec::decode(&codec::encode(&stored)).ok(), Some(reason));
    }
}
