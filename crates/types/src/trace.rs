//! W3C Trace Context (`traceparent`) for runs.
//!
//! The client that starts a run may supply a parent span; otherwise the run starts a new trace.
//! Span ids are derived from the run's name, so every process can compute them and a span exported
//! twice keeps its identity.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::digest::Digest;

/// Identifies an operation within a trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct TraceSpan {
    trace: u128,
    id: u64,
}

/// An invalid `traceparent` value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "`{0}` is not a valid traceparent; expected a value such as \
     00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
)]
pub struct ParseSpanError(String);

impl TraceSpan {
    /// The root span of a trace, derived from a unique name.
    pub fn root(name: &str) -> TraceSpan {
        let [trace, id, ..] = digest_halves(name);
        TraceSpan {
            trace: trace.max(1),
            id: nonzero_low_bits(id),
        }
    }

    /// A child span, derived from a name that is unique among its siblings.
    pub fn child(self, name: &str) -> TraceSpan {
        let [id, ..] = digest_halves(&format!("{self} {name}"));
        TraceSpan {
            trace: self.trace,
            id: nonzero_low_bits(id),
        }
    }

    /// The trace's id: 32 hex digits.
    pub fn trace_id(self) -> String {
        format!("{:032x}", self.trace)
    }

    /// Its own id: 16 hex digits.
    pub fn id(self) -> String {
        format!("{:016x}", self.id)
    }
}

fn digest_halves(name: &str) -> [u128; 2] {
    let digest = Digest::of(name.as_bytes());
    let (first, second) = digest.as_bytes().split_at(16);
    [first, second].map(|half| {
        half.iter()
            .fold(0, |number, byte| number << 8 | u128::from(*byte))
    })
}

/// The low 64 bits, but never zero, which means "no span".
fn nonzero_low_bits(number: u128) -> u64 {
    let [.., a, b, c, d, e, f, g, h] = number.to_be_bytes();
    u64::from_be_bytes([a, b, c, d, e, f, g, h]).max(1)
}

/// The sampled flag is always set, because the farm records everything it does.
impl fmt::Display for TraceSpan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "00-{}-{}-01", self.trace_id(), self.id())
    }
}

impl FromStr for TraceSpan {
    type Err = ParseSpanError;

    fn from_str(text: &str) -> Result<TraceSpan, ParseSpanError> {
        let parts: Vec<&str> = text.split('-').collect();
        let hex = |part: &str, digits: usize| {
            part.len() == digits && part.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'))
        };
        let span = match parts.as_slice() {
            // Later versions may append more fields.
            [version, trace, id, flags, rest @ ..]
                if hex(version, 2)
                    && *version != "ff"
                    && (*version != "00" || rest.is_empty())
                    && hex(trace, 32)
                    && hex(id, 16)
                    && hex(flags, 2) =>
            {
                u128::from_str_radix(trace, 16)
                    .ok()
                    .zip(u64::from_str_radix(id, 16).ok())
            }
            _ => None,
        };
        let span = span.filter(|(trace, id)| *trace != 0 && *id != 0);
        span.map(|(trace, id)| TraceSpan { trace, id })
            .ok_or_else(|| ParseSpanError(text.to_owned()))
    }
}

impl TryFrom<String> for TraceSpan {
    type Error = ParseSpanError;

    fn try_from(text: String) -> Result<TraceSpan, ParseSpanError> {
        text.parse()
    }
}

impl From<TraceSpan> for String {
    fn from(span: TraceSpan) -> String {
        span.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_traceparent_is_read_as_the_recommendation_says() {
        let given = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
        let span: TraceSpan = given.parse().unwrap();
        assert_eq!(span.to_string(), given);
        assert!(
            "cc-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01-what-else"
                .parse::<TraceSpan>()
                .is_ok()
        );
        for wrong in [
            "",
            "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331",
            "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01-more",
            "ff-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
            "00-00000000000000000000000000000000-b7ad6b7169203331-01",
            "00-0af7651916cd43dd8448eb211c80319c-0000000000000000-01",
            "00-0AF7651916CD43DD8448EB211C80319C-b7ad6b7169203331-01",
            "00-+af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
        ] {
            assert!(wrong.parse::<TraceSpan>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn child_spans_keep_the_trace_id_and_are_deterministic() {
        let run = TraceSpan::root("r-1");
        let (bake, test) = (run.child("bake"), run.child("test"));
        assert_eq!((bake.trace_id(), bake), (run.trace_id(), run.child("bake")));
        assert!(bake != test && bake != run && TraceSpan::root("r-2").trace_id() != run.trace_id());
    }
}
