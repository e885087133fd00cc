//! The sentences in which released workers report the numbers of a gate.

use super::template::TemplateMatch;
use crate::fleet::{GateValues, ReleaseValues};
use crate::pipeline::RolloutGate;

const REQUESTS: [&str; 2] = [
    "{failed} of {all} requests failed, {old_failed} of {old_all} on the version before{rest}",
    "{failed} of {all} requests failed, compared with {old_failed} of {old_all} on the previous version{rest}",
];
const LOG_ERRORS: [&str; 2] = [
    "{errors} errors in {minutes} instance minutes (at most {limit} pass); the old version had {old_errors} in {old_minutes}",
    "{errors} errors in {minutes} instance minutes; no earlier version is recorded",
];
/// One of the clauses that follow the summary of a built-in comparison.
const RELEASE: [&str; 2] = [
    "{size} {side} instance{time}: {restarts} restarts, {kills} OOM kills, {cores} cores, {memory} MiB, {lines} error lines",
    "{size} {side} instance{time}: {restarts} restarts, {kills} OOM kills, {cores} cores, {memory} MiB, {lines} error lines, {failed} of {all} requests failed",
];

/// The numbers in a reading that has only its sentence.
pub fn decode_reading(gate: &RolloutGate, measured: &str) -> Option<GateValues> {
    match gate {
        RolloutGate::Compare(gate) if gate.is_built_in => {
            let side = |name: &str| {
                measured
                    .rsplit("; ")
                    .find_map(|text| decode_release(text, name))
            };
            Some(GateValues::Releases {
                new: side("new")?,
                old: side("old"),
            })
        }
        RolloutGate::Compare(_) => REQUESTS.into_iter().find_map(|template| {
            let found = TemplateMatch::of(template, measured)?;
            Some(GateValues::Requests {
                new: found.pair("failed", "all")?,
                old: found.pair("old_failed", "old_all")?,
            })
        }),
        RolloutGate::LogErrors(_) => LOG_ERRORS.into_iter().find_map(|template| {
            let found = TemplateMatch::of(template, measured)?;
            Some(GateValues::LogErrors {
                new: found.pair("errors", "minutes")?,
                old: found.pair("old_errors", "old_minutes"),
                limit: found.number("limit"),
            })
        }),
        RolloutGate::Prometheus(gate) | RolloutGate::LogAnalytics(gate) => {
            let result = measured.strip_prefix(gate.query.as_str())?;
            let value =
                TemplateMatch::of(" = {value} ({limits}){rest}", result)?.number("value")?;
            Some(GateValues::Query { value })
        }
        _ => None,
    }
}

fn decode_release(clause: &str, side: &str) -> Option<ReleaseValues> {
    let mut matches = RELEASE
        .into_iter()
        .filter_map(|template| TemplateMatch::of(template, clause));
    let found = matches.find(|found| found.text("side") == Some(side))?;
    Some(ReleaseValues {
        instances: found.number("size")?,
        crashes: found.number("restarts")? + found.number("kills")?,
        error_lines: found.number("lines")?,
        cores: found.number("cores")?,
        memory_mib: found.number("memory")?,
        requests: found.pair("failed", "all"),
    })
}
