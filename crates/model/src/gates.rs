//! The arithmetic of the gates that workers evaluate: from measurements to a reading.

mod analysis;
mod compare;
mod figures;
mod log_errors;

pub use analysis::{CanaryEvidence, judge_canary, period_of};
pub use compare::{CanaryComparison, FLOOR, SampleCounts, compare};
pub use figures::{GateFigure, gate_figures};
pub use log_errors::{LogCounts, LogSide, compare_log_errors};
