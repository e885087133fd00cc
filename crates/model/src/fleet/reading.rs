//! The result of evaluating a gate.

use serde::{Deserialize, Serialize};

use crate::names::InstanceName;

/// The outcome of a gate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum GateOutcome {
    /// Passed.
    Open,
    /// No result. This does not count as passed.
    Unknown,
    /// Failed.
    Shut,
}

/// One evaluation of a gate, with what was measured.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GateReading {
    /// Index of the gate in the rollout's policy.
    pub gate: u16,
    /// The probed instance, for per-instance gates.
    pub instance: Option<InstanceName>,
    /// The outcome.
    pub outcome: GateOutcome,
    /// A short description of the measurement.
    pub measured: String,
    /// The numbers in it. Stored since cluster version 5, and absent from an older worker's reading.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub values: Option<Box<GateValues>>,
}

/// A reading of a whole batch, before it is filed under its gate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GateMeasurement {
    /// The outcome.
    pub outcome: GateOutcome,
    /// A short description.
    pub measured: String,
    /// The numbers in it.
    pub values: GateValues,
}

impl GateMeasurement {
    /// A measurement without numbers.
    pub fn new(outcome: GateOutcome, measured: impl Into<String>) -> GateMeasurement {
        GateValues::Nothing.judged(outcome, measured.into())
    }

    /// The reading of the gate with this index.
    pub fn into_reading(self, gate: u16) -> GateReading {
        GateReading {
            gate,
            instance: None,
            outcome: self.outcome,
            measured: self.measured,
            values: Some(Box::new(self.values)),
        }
    }
}

/// What a gate measured. A pair is a count and its base: failed and all requests, or errors and
/// instance minutes.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "code")]
pub enum GateValues {
    /// No numbers.
    Nothing,
    /// The result of a query.
    Query { value: f64 },
    /// The requests that queries counted.
    Requests { new: (f64, f64), old: (f64, f64) },
    /// The errors in the logs, and how many pass.
    LogErrors {
        new: (f64, f64),
        old: Option<(f64, f64)>,
        limit: Option<f64>,
    },
    /// What the guest daemons measured.
    Releases {
        new: ReleaseValues,
        old: Option<ReleaseValues>,
    },
}

impl GateValues {
    /// The measurement with these numbers.
    pub fn judged(self, outcome: GateOutcome, measured: String) -> GateMeasurement {
        GateMeasurement {
            outcome,
            measured,
            values: self,
        }
    }
}

/// Compares the stored bytes, so that a value that is not a number equals itself.
impl PartialEq for GateValues {
    fn eq(&self, other: &GateValues) -> bool {
        crate::codec::encode(self) == crate::codec::encode(other)
    }
}

impl Eq for GateValues {}

/// One side of the built-in comparison.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ReleaseValues {
    /// Its size.
    pub instances: f64,
    /// Restarts and out-of-memory kills of all instances.
    pub crashes: f64,
    /// Error lines of all instances.
    pub error_lines: f64,
    /// Per instance.
    pub cores: f64,
    /// Per instance.
    pub memory_mib: f64,
    /// Failed and all requests, if the service counts them.
    pub requests: Option<(f64, f64)>,
}
