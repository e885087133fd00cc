//! Reads a fleet's older lines from Log Analytics.
//!
//! Only a request with a start time and without `follow` does, because a query takes seconds and
//! shares the workspace's limit with the gates.

use oast_model::azure::queries::LogQuery;
use oast_model::fleet::FleetWatch;
use oast_proto::v1;
use serde_json::Value;

use super::logs::PAST_MAX;
use crate::fleets::guest::report::one_line;
use crate::fleets::probe::LogQueryService;

/// The year 3000, in Unix microseconds.
const NO_END_US: u64 = 32_503_680_000_000_000;
const NO_LINES: &str = "Log Analytics has no lines of this time: it needs the farm's records, and \
                        images with rsyslog that were baked by this version of Oast";

/// The lines, or a notice. `prefix` is what the resource IDs of the fleet's VMs start with.
pub(super) async fn workspace_lines(
    service: Option<&dyn LogQueryService>,
    (watch, prefix): (&FleetWatch, &str),
    asked: &v1::TailFleetLogsRequest,
) -> v1::FleetLogLines {
    let mut found = v1::FleetLogLines::default();
    let is_wanted = asked.since_us > 0 && !asked.follow && asked.tail != Some(0);
    if !is_wanted || watch.fleet.log_options().is_none() {
        return found;
    }
    let rows = match service {
        _ if asked.release.contains('+') => {
            Err("it knows versions, but not their settings".to_owned())
        }
        Some(service) => {
            let query = query_of(LogQuery::FLEET_LOGS, (watch, prefix), asked, &[]);
            service.rows(None, &query).await
        }
        None => Err("the fleet's worker has no access to it".to_owned()),
    };
    let lines = rows.and_then(|rows| {
        let lines: Option<Vec<v1::FleetLogLine>> = rows.iter().map(|row| line_of(row)).collect();
        lines.ok_or_else(|| "its response has other columns than the query".to_owned())
    });
    match lines {
        Ok(lines) if lines.is_empty() && asked.search.is_empty() => {
            found
                .notices
                .push(v1::FleetLogNotice::new("limited", NO_LINES.to_owned()));
        }
        // A match may lie beyond the cut.
        Ok(lines) => found
            .lines
            .extend(lines.into_iter().filter(|line| asked.finds(line))),
        Err(why) => {
            let text = format!(
                "cannot read older lines from Log Analytics: {}",
                one_line(&why)
            );
            found
                .notices
                .push(v1::FleetLogNotice::new("unreachable", text));
        }
    }
    found
}

/// The query with the request's parameters, and with further ones.
pub(super) fn query_of(
    query: LogQuery,
    (watch, prefix): (&FleetWatch, &str),
    asked: &v1::TailFleetLogsRequest,
    further: &[(&str, &str)],
) -> String {
    let teams = [watch.fleet.team.as_str()]
        .into_iter()
        .chain(watch.owner.as_deref());
    let until_us = Some(asked.until_us).filter(|at| *at > 0);
    let parameters: &[(&str, &str)] = &[
        ("Fleet", watch.fleet.name.as_str()),
        ("Teams", &Vec::from_iter(teams).join(",")),
        ("Prefix", prefix),
        ("Since", &asked.since_us.min(NO_END_US).to_string()),
        (
            "Until",
            &until_us.unwrap_or(NO_END_US).min(NO_END_US).to_string(),
        ),
        ("Instances", &asked.instances.join(",")),
        ("Units", &asked.units.join(",")),
        ("Version", &asked.release),
        ("Search", &asked.search),
        (
            "Count",
            &asked.tail.unwrap_or(PAST_MAX).min(PAST_MAX).to_string(),
        ),
    ];
    query.with(&[parameters, further].concat())
}

pub(super) fn line_of(row: &[Value]) -> Option<v1::FleetLogLine> {
    let [micros, instance, version, process, is_error, text] = row else {
        return None;
    };
    Some(v1::FleetLogLine {
        at_us: micros.as_u64()?,
        instance: one_line(instance.as_str()?),
        release: one_line(version.as_str()?),
        unit: one_line(process.as_str()?),
        text: text.as_str()?.to_owned(),
        // The service's responses have a truth value in either form.
        error: *is_error == true || *is_error == 1,
        from_workspace: true,
        ..v1::FleetLogLine::default()
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Mutex;

    use oast_guest_protocol::layout::SERVICE_PROCESS_OFFSET;
    use oast_model::gates::LogCounts;
    use oast_model::resource::{Resource, parse_resources};
    use serde_json::json;

    use super::*;
    use crate::fleets::probe::MetricSample;

    const FLEET: &str = "apiVersion: oast/v1
kind: Fleet
name: web
spec:
  team: shop
  provider: azure
  azure:
    size: Standard_D2s_v5
    subnet: /subscriptions/s/resourceGroups/g/providers/Microsoft.Network/virtualNetworks/n/subnets/a
    identity: /subscriptions/s/resourceGroups/g/providers/Microsoft.ManagedIdentity/userAssignedIdentities/i
    logs: { rule: /subscriptions/s/resourceGroups/g/providers/Microsoft.Insights/dataCollectionRules/r }
  sets: [{ name: a, region: westeurope, count: 1 }]
  health: { http: { port: 80, path: / } }
  channel: { image: web, channel: stable }
";

    #[derive(Debug)]
    struct Workspace(Result<Value, String>, Mutex<Vec<String>>);

    #[tonic::async_trait]
    impl LogQueryService for Workspace {
        async fn value(&self, _: Option<&str>, _: &str) -> MetricSample {
            MetricSample::Empty
        }

        async fn counts(
            &self,
            _: Option<&str>,
            _: &str,
        ) -> Result<BTreeMap<String, LogCounts>, String> {
            Ok(BTreeMap::new())
        }

        async fn rows(&self, _: Option<&str>, query: &str) -> Result<Vec<Vec<Value>>, String> {
            self.1.lock().unwrap().push(query.to_owned());
            Ok(serde_json::from_value(self.0.clone()?).unwrap())
        }
    }

    async fn read(rows: Result<Value, String>, since_us: u64) -> (v1::FleetLogLines, String) {
        let parsed = parse_resources("fleet.yaml", FLEET).into_result().unwrap();
        let [Resource::Fleet(fleet)] = &parsed[..] else {
            panic!("one fleet");
        };
        let watch: FleetWatch = serde_json::from_value(json!({ "fleet": fleet })).unwrap();
        let asked = v1::TailFleetLogsRequest {
            since_us,
            search: "'price".into(),
            ..v1::TailFleetLogsRequest::default()
        };
        let workspace = Workspace(rows, Mutex::default());
        let found = workspace_lines(Some(&workspace), (&watch, "/subscriptions/s/"), &asked).await;
        (found, workspace.1.into_inner().unwrap().concat())
    }

    #[tokio::test]
    async fn only_the_teams_masked_lines_are_asked_for_and_only_with_a_start_time() {
        let rows = json!([[7, "a-0", "web:3", "web", true, "KeyError: 'price'"]]);
        let (found, query) = read(Ok(rows.clone()), 5).await;
        let [line] = &found.lines[..] else {
            panic!("{found:?}");
        };
        assert!(line.error && line.from_workspace && line.release == "web:3");
        let masked = format!("ProcessID >= {SERVICE_PROCESS_OFFSET}\n");
        for part in [&*masked, "split('shop', ',')", r"contains '\'price'"] {
            assert!(query.contains(part), "{part} in {query}");
        }
        assert_eq!(read(Ok(rows), 0).await, Default::default());
    }

    #[tokio::test]
    async fn a_workspace_that_fails_or_answers_otherwise_gives_a_notice() {
        for rows in [Err("throttled".to_owned()), Ok(json!([[7, "a-0"]]))] {
            let (found, _) = read(rows, 5).await;
            assert!(found.lines.is_empty() && found.notices[0].kind == "unreachable");
        }
    }
}
