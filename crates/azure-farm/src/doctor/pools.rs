//! Checks a fleet's backend pools by reading them. They carry production traffic, so no VM joins.

use oast_azure::compute::galleries::normalize_region;
use oast_azure::compute::pools;
use oast_azure::{AzureClient, ErrorClass};
use oast_model::resource::AzureInstances;
use oast_sandbox::preflight::{PreflightFinding, PreflightOutcome};

use super::{WITHIN, new_finding};

/// One finding for each pool of the instances.
pub(super) async fn check_pools(
    azure: &AzureClient,
    label: &str,
    instances: &AzureInstances,
    region: &str,
) -> Vec<PreflightFinding> {
    let options = &instances.options;
    let keys = [
        ("azure.pool", instances.pool.as_slice()),
        (
            "azure.loadBalancerBackendAddressPools",
            &options.load_balancer_backend_address_pools,
        ),
        (
            "azure.applicationGatewayBackendAddressPools",
            &options.application_gateway_backend_address_pools,
        ),
    ];
    let mut findings = Vec::new();
    for (key, ids) in keys {
        for id in ids {
            let (outcome, text) = check_pool(azure, id, instances, region).await;
            let fix = match outcome {
                PreflightOutcome::Passed => None,
                PreflightOutcome::Failed => Some(format!("correct `{key}`")),
                _ => Some(
                    "give the identity read access to the pool's load balancer or gateway".into(),
                ),
            };
            let (name, text) = (format!("pool of {label}"), format!("{id} {text}"));
            findings.push(new_finding(&name, outcome, text, fix.as_deref()));
        }
    }
    findings
}

async fn check_pool(
    azure: &AzureClient,
    id: &str,
    instances: &AzureInstances,
    region: &str,
) -> (PreflightOutcome, String) {
    let failed = |problem: &str| (PreflightOutcome::Failed, problem.to_owned());
    let owner = match azure.read(&pools::get_owner(id), WITHIN).await {
        Ok(owner) if pools::is_defined(&owner, id) => owner,
        Err(problem) if problem.class != ErrorClass::NotFound => {
            let text = format!("cannot be read: {problem}");
            return (PreflightOutcome::Limited, text);
        }
        _ => return failed("does not exist"),
    };
    let location = normalize_region(owner["location"].as_str().unwrap_or(region));
    // A gateway can reach other regions through peering.
    if location != region && !pools::is_gateway(id) {
        return failed(&format!("is in {location}, not in {region}"));
    }
    if instances.options.drain_by_admin_state == Some(true)
        && !pools::is_gateway(id)
        && !pools::honors_admin_state(&owner, id)
    {
        return failed(
            "cannot use `azure.drainByAdminState`, which requires a Standard load balancer, a \
             probe for each rule, and no inbound NAT rules",
        );
    }
    (PreflightOutcome::Passed, "exists".to_owned())
}
