//! Runs Log Analytics queries: for a gate's single value or counts by VM, and for a fleet's lines.

use std::collections::BTreeMap;
use std::time::Duration;

use async_trait::async_trait;
use oast_azure::ArmName;
use oast_azure::analytics::AnalyticsClient;
use oast_model::gates::LogCounts;
use oast_worker::fleets::probe::{LogQueryService, MetricSample};
use serde_json::Value;

/// A gate fails if its query does not return within this time.
const WITHIN: Duration = Duration::from_secs(20);

/// Runs the queries of log gates.
#[derive(Clone, Debug)]
pub struct LogWorkspaces {
    pub(crate) analytics: AnalyticsClient,
    /// The default workspace, for gates that specify none.
    pub(crate) usual: Option<String>,
}

/// Explains the usual mistake: the workspace's resource ID in place of its GUID.
pub(crate) fn workspace_problem(workspace: &str) -> Option<String> {
    workspace.contains('/').then(|| {
        "the worker's `azure.workspace` is a resource ID; set it to the workspace's GUID (the \
         template's `workspaceId` output)"
            .to_owned()
    })
}

#[async_trait]
impl LogQueryService for LogWorkspaces {
    async fn rows(&self, workspace: Option<&str>, query: &str) -> Result<Vec<Vec<Value>>, String> {
        let workspace = workspace.or(self.usual.as_deref()).ok_or(
            "no workspace is configured: set the worker's `azure.workspace`, or for a gate its \
                 `workspace`",
        )?;
        if let Some(problem) = workspace_problem(workspace) {
            return Err(problem);
        }
        let rows = match ArmName::new(workspace) {
            Ok(workspace) => self.analytics.rows(&workspace, query, WITHIN).await,
            Err(problem) => Err(problem),
        };
        rows.map_err(|problem| problem.to_string())
    }

    async fn value(&self, workspace: Option<&str>, query: &str) -> MetricSample {
        match self.rows(workspace, query).await {
            Ok(rows) => single_value(&rows),
            Err(why) => MetricSample::Nothing(why),
        }
    }

    async fn counts(
        &self,
        workspace: Option<&str>,
        query: &str,
    ) -> Result<BTreeMap<String, LogCounts>, String> {
        let rows = self.rows(workspace, query).await?;
        let counts: Option<BTreeMap<_, _>> = rows.iter().map(|row| counts_of(row)).collect();
        counts.ok_or_else(|| {
            "each row of the result must contain a resource ID and three counts".to_owned()
        })
    }
}

fn counts_of(row: &[Value]) -> Option<(String, LogCounts)> {
    let [resource, minutes, errors, silent_seconds] = row else {
        return None;
    };
    let counts = LogCounts {
        minutes: minutes.as_u64()?,
        errors: errors.as_u64()?,
        silent_seconds: silent_seconds.as_u64()?,
    };
    Some((resource.as_str()?.to_lowercase(), counts))
}

/// Extracts the single number from a one-row table.
fn single_value(rows: &[Vec<Value>]) -> MetricSample {
    let row = match rows {
        [] => return MetricSample::Empty,
        [row] => row,
        several => {
            let why = format!("the query returned {} rows instead of one", several.len());
            return MetricSample::Nothing(why);
        }
    };
    let mut numbers = row.iter().filter_map(Value::as_f64);
    match (numbers.next(), numbers.next()) {
        (Some(value), None) if value.is_finite() => MetricSample::Value(value),
        (None, _) => MetricSample::Nothing("the query result contains no number".to_owned()),
        _ => MetricSample::Nothing(
            "the query result contains several numbers instead of one".to_owned(),
        ),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_resource_id_is_not_a_workspace() {
        let problem = workspace_problem("/subscriptions/s/resourceGroups/g/workspaces/logs");
        assert!(problem.is_some_and(|text| text.contains("`workspaceId`")));
        assert_eq!(
            workspace_problem("11111111-2222-3333-4444-555555555555"),
            None
        );
    }

    #[test]
    fn a_query_result_must_be_one_row_with_one_number() {
        let row = |values: Value| values.as_array().cloned().expect("a row");
        assert_eq!(single_value(&[]), MetricSample::Empty);
        assert_eq!(single_value(&[row(json!([0.5]))]), MetricSample::Value(0.5));
        assert_eq!(
            single_value(&[row(json!(["web", 3]))]),
            MetricSample::Value(3.0)
        );
        for rows in [
            vec![row(json!([1])), row(json!([2]))],
            vec![row(json!([1, 2]))],
            vec![row(json!(["NaN"]))],
            vec![row(json!([null]))],
        ] {
            assert!(
                matches!(single_value(&rows), MetricSample::Nothing(_)),
                "{rows:?}"
            );
        }
    }
}
