//! Decides when the outbox's entries are delivered, and in which words.
//!
//! [`DeliveryPlanner`] selects the entries that fit the destinations' rate limits. The leader sends
//! them and proposes the results. The other modules turn an entry's facts into plain text, which each
//! sender escapes for its own format.

mod failure;
mod limits;
mod notice;
mod planner;
mod problems;
mod status;

use oast_model::terminal;

pub use notice::NoticeText;
pub use planner::{DeliveryPlan, DeliveryPlanner, PlannedDelivery};
pub use problems::{DestinationProblem, delivery_problems};
pub use status::{
    SourceAnnotation, describe_rollout, describe_run, failure_annotations, summarize_run,
};

/// A text as one line without colours, and with its other control characters escaped.
fn one_line(text: &str) -> String {
    let words: Vec<String> = text
        .split_whitespace()
        .map(terminal::visible_text)
        .collect();
    words.join(" ").trim().to_owned()
}
