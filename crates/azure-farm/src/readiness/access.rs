//! Checks the worker's role on each resource that its requests write or refer to.

use std::collections::{BTreeMap, BTreeSet};

use oast_azure::compute::groups;
use oast_azure::{AzureError, ErrorClass};
use oast_model::fleet::FleetFinding;

use super::{MAX_AGE, ReadinessChecks, array_or_empty, unchecked_warning};

/// The actions that Azure requires on a resource that a VM or its interface refers to.
const LINKED: [&str; 11] = [
    "Microsoft.Compute/diskEncryptionSets/read",
    "Microsoft.ManagedIdentity/userAssignedIdentities/assign/action",
    "Microsoft.Network/applicationGateways/backendAddressPools/join/action",
    "Microsoft.Network/applicationSecurityGroups/joinIpConfiguration/action",
    "Microsoft.Network/loadBalancers/backendAddressPools/join/action",
    "Microsoft.Network/loadBalancers/inboundNatPools/join/action",
    "Microsoft.Network/loadBalancers/inboundNatRules/join/action",
    "Microsoft.Network/networkSecurityGroups/join/action",
    "Microsoft.Network/publicIPAddresses/join/action",
    "Microsoft.Network/publicIPPrefixes/join/action",
    "Microsoft.Network/virtualNetworks/subnets/join/action",
];

/// What a worker needs on the resource group of a load balancer to drain by admin state. Without
/// them, instances leave their pools at once.
pub const OF_POOLS: [&str; 3] = [
    "Microsoft.Network/loadBalancers/read",
    "Microsoft.Network/loadBalancers/backendAddressPools/read",
    "Microsoft.Network/loadBalancers/backendAddressPools/write",
];

/// The actions that some work needs, by the ID of a resource or group, with the key that names it.
#[derive(Debug, Default)]
pub(crate) struct NeededAccess(BTreeMap<String, (&'static str, BTreeSet<&'static str>)>);

impl NeededAccess {
    pub(crate) fn add(&mut self, key: &'static str, scope: &str, actions: &[&'static str]) {
        let same = self
            .0
            .keys()
            .find(|known| known.eq_ignore_ascii_case(scope));
        let scope = same.map_or_else(|| scope.to_owned(), String::clone);
        let (_, known) = self
            .0
            .entry(scope)
            .or_insert_with(|| (key, BTreeSet::new()));
        known.extend(actions);
    }

    /// Adds what a request needs to refer to a resource, if anything.
    pub(crate) fn refer_to(&mut self, key: &'static str, id: &str) {
        if let Some(action) = linked_action(id) {
            self.add(key, id, &[action]);
        }
    }

    /// Adds what publishing needs in the worker's resource group and on its gallery.
    pub(crate) fn publish(&mut self, group: &str, gallery: &str, uploads: bool) {
        let versions = [
            "Microsoft.Compute/galleries/images/read",
            "Microsoft.Compute/galleries/images/versions/read",
            "Microsoft.Compute/galleries/images/versions/write",
        ];
        self.add("the workers' `azure.gallery`", gallery, &versions);
        if uploads {
            let disks = [
                "Microsoft.Compute/disks/write",
                "Microsoft.Compute/disks/beginGetAccess/action",
                "Microsoft.Compute/disks/endGetAccess/action",
            ];
            self.add("the workers' `azure.group`", group, &disks);
        }
    }
}

fn linked_action(id: &str) -> Option<&'static str> {
    // After `/subscriptions/S/resourceGroups/G/providers`: the namespace, then types and names.
    let mut parts = id.split('/').skip(6);
    let kind: Vec<&str> = parts.next().into_iter().chain(parts.step_by(2)).collect();
    let kind = kind.join("/");
    LINKED.into_iter().find(|action| {
        let own = action.trim_end_matches("/action").rsplit_once('/');
        own.is_some_and(|(own, _)| own.eq_ignore_ascii_case(&kind))
    })
}

impl ReadinessChecks {
    /// One finding for each resource on which an action is missing.
    pub(crate) async fn access(&self, needed: &NeededAccess) -> Vec<FleetFinding> {
        let mut findings = Vec::new();
        for (scope, (key, actions)) in &needed.0 {
            let fix = format!(
                "assign the worker role from the current template at that scope, or change {key}"
            );
            match self.missing_actions(scope, actions).await {
                Ok(missing) if missing.is_empty() => {}
                Ok(missing) => {
                    let problem = format!(
                        "workers do not have permission for {} on {scope}",
                        missing.join(", ")
                    );
                    findings.push(FleetFinding::blocker(problem, fix));
                }
                // The check of the resource itself reports that.
                Err(problem) if problem.class == ErrorClass::NotFound => {}
                Err(problem) => findings.push(unchecked_warning(
                    &format!("the role on {scope}"),
                    &problem,
                    &fix,
                )),
            }
        }
        findings
    }

    async fn missing_actions(
        &self,
        scope: &str,
        actions: &BTreeSet<&'static str>,
    ) -> Result<Vec<&'static str>, AzureError> {
        // Most roles are assigned on a resource group, whose answer serves all of its resources.
        let group = scope.split('/').take(5).collect::<Vec<_>>().join("/");
        match self.denied_on(&group, actions).await {
            Ok(missing) if missing.is_empty() => Ok(missing),
            _ => self.denied_on(scope, actions).await,
        }
    }

    async fn denied_on(
        &self,
        scope: &str,
        actions: &BTreeSet<&'static str>,
    ) -> Result<Vec<&'static str>, AzureError> {
        let permissions = self
            .list(&groups::permissions_on(scope), MAX_AGE, Some)
            .await?;
        let is_denied =
            |action: &&str| !groups::allows_action(array_or_empty(&permissions), action);
        Ok(actions.iter().copied().filter(is_denied).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reference_needs_the_action_of_its_own_type() {
        let action = |path: &str| {
            linked_action(&format!(
                "/subscriptions/s/resourcegroups/g/providers/microsoft.network/{path}"
            ))
        };
        assert_eq!(
            action("loadBalancers/a/inboundNatRules/ssh"),
            Some("Microsoft.Network/loadBalancers/inboundNatRules/join/action")
        );
        assert_eq!(
            action("applicationSecurityGroups/web"),
            Some("Microsoft.Network/applicationSecurityGroups/joinIpConfiguration/action")
        );
        assert_eq!(action("loadBalancers/a"), None);
        assert_eq!(action("networkInterfaces/a/ipConfigurations/b"), None);
    }
}
