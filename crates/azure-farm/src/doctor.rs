//! Checks that a worker's configuration can work on Azure before anything is created, and suggests
//! a fix for each problem.

use std::sync::Arc;
use std::time::Duration;

use oast_azure::compute::{galleries, groups};
use oast_azure::{ArmCall, AzureClient, AzureError, ErrorClass, GroupScope, NoMeter, OpenGate};
use oast_daemon::clock::SharedClock;
use oast_sandbox::preflight::{PreflightFinding, PreflightOutcome};
use serde_json::Value;

use crate::readiness::access::NeededAccess;
use crate::readiness::{ReadinessChecks, quota, unchecked_warning};
use crate::settings::AzureSettings;

mod assumptions;
mod attestation;
mod cleanup;
mod create;
mod fleets;
mod pools;
mod role;

pub use create::{CreateCheck, DELETE_DEFINITION};
pub use fleets::examine_fleets;
pub use role::{ACTIONS, FEATURE_ACTIONS, OF_POOLS, OF_SUBSCRIPTION, role_actions};

/// The timeout for the doctor's checks.
const WITHIN: Duration = Duration::from_secs(20);

struct DoctorRun {
    azure: AzureClient,
    checks: ReadinessChecks,
    scope: GroupScope,
    findings: Vec<PreflightFinding>,
}

/// Examines the table `[azure]` of a worker's configuration.
pub async fn check_azure_settings(table: &Value, clock: SharedClock) -> Vec<PreflightFinding> {
    let prepared = AzureSettings::read(table).and_then(|settings| {
        let client =
            crate::create_client(&settings, &clock, Arc::new(OpenGate), Arc::new(NoMeter))?;
        let scope = settings.scope()?;
        Ok((settings, client, scope))
    });
    let (settings, (azure, wire), scope) = match prepared {
        Ok(prepared) => prepared,
        Err(err) => {
            let detail = oast_daemon::telemetry::error_chain(&err).to_string();
            let fix = "see docs/guides/azure.md for the [azure] settings";
            return vec![new_finding(
                "configuration",
                PreflightOutcome::Failed,
                detail,
                Some(fix),
            )];
        }
    };
    let mut examination = DoctorRun {
        checks: ReadinessChecks::new(azure.clone(), clock.clone()),
        azure,
        scope,
        findings: Vec::new(),
    };
    examination.run(&settings).await;
    let metadata = &examination.azure.cloud().metadata;
    let attested = attestation::check_attestation(&settings, metadata, wire, clock).await;
    examination.findings.extend(attested);
    examination.findings
}

impl DoctorRun {
    fn add_finding(
        &mut self,
        name: &str,
        outcome: PreflightOutcome,
        detail: String,
        fix: Option<&str>,
    ) {
        self.findings.push(new_finding(name, outcome, detail, fix));
    }

    async fn run(&mut self, settings: &AzureSettings) {
        let audience = self.azure.cloud().manager_audience.clone();
        if let Err(err) = self.azure.tokens().token(&audience).await {
            let fix = "assign a managed identity to the VM, or set a different azure.credential";
            let detail = oast_daemon::telemetry::error_chain(&err).to_string();
            return self.add_finding("identity", PreflightOutcome::Failed, detail, Some(fix));
        }
        let detail = "Azure issued a token".to_owned();
        self.add_finding("identity", PreflightOutcome::Passed, detail, None);

        let GroupScope {
            subscription,
            group,
        } = self.scope.clone();
        let fix = format!(
            "az group create --subscription {subscription} --name {group} --location {}",
            settings.region
        );
        let there = self
            .check_exists("resource group", Ok(groups::get(&self.scope)), &fix)
            .await;
        if !there {
            return;
        }
        match settings.gallery() {
            Ok((scope, name)) => {
                let fix = format!(
                    "az sig create --resource-group {} --gallery-name {name} --subscription {}",
                    scope.group, scope.subscription
                );
                self.check_exists("gallery", galleries::get(&scope, &name), &fix)
                    .await;
            }
            Err(err) => {
                let detail = oast_daemon::telemetry::error_chain(&err).to_string();
                self.add_finding(
                    "gallery",
                    PreflightOutcome::Failed,
                    detail,
                    Some("set azure.gallery to the name or ID of a gallery"),
                );
            }
        }
        self.check_permissions().await;
        self.check_linked_access(settings).await;
        self.check_quota(settings).await;
    }

    /// Reads a resource and returns whether it exists.
    async fn check_exists(
        &mut self,
        name: &str,
        call: Result<ArmCall, AzureError>,
        fix: &str,
    ) -> bool {
        let resource = match call {
            Ok(call) => self.azure.read(&call, WITHIN).await,
            Err(problem) => Err(problem),
        };
        match resource {
            Ok(resource) => {
                let id = resource
                    .get("id")
                    .and_then(Value::as_str)
                    .unwrap_or_default();
                self.add_finding(name, PreflightOutcome::Passed, id.to_owned(), None);
                true
            }
            Err(problem) => {
                let fix = match problem.class {
                    ErrorClass::NotFound => fix,
                    ErrorClass::Denied => {
                        "assign the worker role from deploy/azure to the identity, scoped to the \
                         resource group"
                    }
                    _ => "check Azure's error message",
                };
                self.add_finding(
                    name,
                    PreflightOutcome::Failed,
                    problem.to_string(),
                    Some(fix),
                );
                false
            }
        }
    }

    async fn check_permissions(&mut self) {
        let granted_permissions = self
            .azure
            .list(&groups::list_permissions(&self.scope), WITHIN)
            .await;
        let permissions = match granted_permissions {
            Ok(permissions) => permissions,
            Err(problem) => {
                let fix = "check Azure's error message; any missing permission will be reported when it \
                     is needed";
                return self.add_finding(
                    "permissions",
                    PreflightOutcome::Limited,
                    problem.to_string(),
                    Some(fix),
                );
            }
        };
        for (action, purpose) in FEATURE_ACTIONS {
            if !groups::allows_action(&permissions, action) {
                let text = format!("{action} is missing; it is needed for {purpose}");
                let fix = format!(
                    "deploy the current template, or add the action to the identity's role on {}",
                    self.scope.path()
                );
                self.add_finding(
                    "optional permission",
                    PreflightOutcome::Limited,
                    text,
                    Some(&fix),
                );
            }
        }
        let missing = ACTIONS
            .iter()
            .filter(|action| !groups::allows_action(&permissions, action));
        let missing: Vec<&str> = missing.copied().collect();
        if missing.is_empty() {
            let detail = format!(
                "all {} permissions that a worker needs are granted",
                ACTIONS.len()
            );
            return self.add_finding("permissions", PreflightOutcome::Passed, detail, None);
        }
        let fix = format!(
            "add these actions to the identity's role on {}:\n{}",
            self.scope.path(),
            missing.join("\n")
        );
        let detail = format!("{} of {} are missing", missing.len(), ACTIONS.len());
        self.add_finding("permissions", PreflightOutcome::Failed, detail, Some(&fix));
    }

    /// Checks the role on the resources that may be outside the worker's group.
    async fn check_linked_access(&mut self, settings: &AzureSettings) {
        let mut needed = NeededAccess::default();
        let home = format!("{}/", self.scope.path()).to_lowercase();
        let is_outside = |id: &str| !id.to_lowercase().starts_with(&home);
        if let Some(subnet) = settings.subnet.as_deref().filter(|id| is_outside(id)) {
            needed.refer_to("`azure.subnet`", subnet);
        }
        if let Ok((scope, name)) = settings.gallery() {
            let gallery = scope.compute("galleries", &name);
            if is_outside(&gallery) {
                needed.publish(&self.scope.path(), &gallery, false);
            }
        }
        let access_findings = self.checks.access(&needed).await.into_iter();
        self.findings.extend(
            access_findings.map(|access_findings| {
                fleets::to_preflight_finding("permissions", access_findings)
            }),
        );
    }

    /// Checks that a VM of each of the worker's sizes can be created.
    async fn check_quota(&mut self, settings: &AzureSettings) {
        let region = &settings.region;
        let quotas = match self.checks.quotas(&self.scope.subscription, region).await {
            Ok(quotas) => quotas,
            Err(problem) => {
                let finding =
                    unchecked_warning(&format!("the quota in {region}"), &problem, quota::GRANT);
                return self
                    .findings
                    .push(fleets::to_preflight_finding("quota", finding));
            }
        };
        let sizes = &settings.sizes;
        let obstacles: Vec<String> = sizes
            .iter()
            .filter_map(|size| quotas.obstacle(size))
            .collect();
        if obstacles.is_empty() {
            let text = format!("{region} has enough quota for {}", sizes.join(", "));
            return self.add_finding("quota", PreflightOutcome::Passed, text, None);
        }
        let outcome = match obstacles.len() == sizes.len() {
            true => PreflightOutcome::Failed,
            false => PreflightOutcome::Limited,
        };
        let fix = "request a higher quota (portal: Subscriptions, Usage + quotas), or change `azure.sizes`";
        self.add_finding("quota", outcome, obstacles.join("; "), Some(fix));
    }
}

fn new_finding(
    name: &str,
    outcome: PreflightOutcome,
    call: String,
    fix: Option<&str>,
) -> PreflightFinding {
    PreflightFinding {
        name: name.to_owned(),
        outcome,
        call,
        errno: 0,
        fix: fix.map(str::to_owned),
    }
}
