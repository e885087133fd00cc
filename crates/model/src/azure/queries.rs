//! The Log Analytics queries in deploy/log-analytics, with their parameters filled in.
//!
//! A parameter is written `'{Name}'`, as in a workbook, so each file is a valid query as it is.

/// A shipped query.
#[derive(Clone, Copy, Debug)]
pub struct LogQuery(&'static str);

impl LogQuery {
    /// Takes `Fleet` and `Hours`.
    pub const ERRORS_BY_VERSION: LogQuery = LogQuery(include_str!(
        "../../../../deploy/log-analytics/errors-by-version.kql"
    ));
    /// Takes `Rollout` and `Hours`.
    pub const ROLLOUT_TIMELINE: LogQuery = LogQuery(include_str!(
        "../../../../deploy/log-analytics/rollout-timeline.kql"
    ));
    /// Takes `Fleet`, `Instance` and `Hours`.
    pub const INSTANCE_LOG: LogQuery = LogQuery(include_str!(
        "../../../../deploy/log-analytics/instance-log.kql"
    ));
    /// Takes `Prefix`, `FromSeconds` and `UntilSeconds`.
    pub const GATE: LogQuery = LogQuery(include_str!("../../../../deploy/log-analytics/gate.kql"));
    /// Takes `Fleet`, `Prefix` and `Version`.
    pub const GATE_BASELINE: LogQuery = LogQuery(include_str!(
        "../../../../deploy/log-analytics/gate-baseline.kql"
    ));

    /// Takes `Fleet`, `Teams`, `Prefix`, `Since`, `Until`, `Instances`, `Units`, `Version`, `Search` and
    /// `Count`.
    pub const FLEET_LOGS: LogQuery = LogQuery(include_str!(
        "../../../../deploy/log-analytics/fleet-logs.kql"
    ));

    /// Takes the same, except `Units`, and `ArrivedAfter`.
    pub const WINDOWS_LOGS: LogQuery = LogQuery(include_str!(
        "../../../../deploy/log-analytics/windows-logs.kql"
    ));

    /// The query with these parameters. A value cannot leave its string.
    pub fn with(self, parameters: &[(&str, &str)]) -> String {
        let mut parts = self.0.split("'{");
        let mut query = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            let (name, rest) = part.split_once("}'").unwrap_or((part, ""));
            let value = parameters.iter().find(|(known, _)| *known == name);
            debug_assert!(value.is_some(), "the parameter {name} has no value");
            query.push('\'');
            for character in value.map_or("", |(_, value)| *value).chars() {
                if matches!(character, '\'' | '\\') {
                    query.push('\\');
                }
                query.push(if character.is_control() {
                    ' '
                } else {
                    character
                });
            }
            query.push('\'');
            query.push_str(rest);
        }
        query
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_parameters_are_escaped() {
        let query = LogQuery("T | where A == '{A}' and B == '{B}'");
        let filled = query.with(&[("A", "'{B}' \\\n"), ("B", "b")]);
        assert_eq!(filled, r"T | where A == '\'{B}\' \\ ' and B == 'b'");
    }
}
