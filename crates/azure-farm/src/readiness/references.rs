//! Checks that the identity and the data collection rule that a fleet names exist.

use oast_azure::compute::identities;
use oast_azure::monitor;
use oast_model::fleet::FleetFinding;
use oast_model::resource::AzureInstances;

use super::ReadinessChecks;

impl ReadinessChecks {
    /// One finding for each of them that is missing or cannot be read.
    pub(crate) async fn references(&self, azure: &AzureInstances) -> Vec<FleetFinding> {
        let mut findings = Vec::new();
        if let Some(id) = &azure.identity {
            let call = identities::get(id);
            self.existing(&call, id, "`azure.identity`", &mut findings)
                .await;
        }
        if let Some(logs) = &azure.options.logs {
            let (id, key) = (&logs.rule, "`azure.logs.rule`");
            match monitor::get_rule(id) {
                Ok(call) => {
                    let rule = self.existing(&call, id, key, &mut findings).await;
                    if rule.is_some_and(|rule| rule["kind"] == "Direct") {
                        let problem =
                            format!("{id} is a rule for direct ingestion, not for agents");
                        let fix = format!("set {key} to the template's output `logsRule`");
                        findings.push(FleetFinding::blocker(problem, fix));
                    }
                }
                Err(problem) => findings.push(FleetFinding::blocker(
                    problem.to_string(),
                    format!("correct {key}"),
                )),
            }
        }
        findings
    }
}
