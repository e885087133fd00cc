//! The Azure actions of a worker's role. A test compares them with the role in deploy/azure.

use std::collections::BTreeSet;

use super::create::DELETE_DEFINITION;
pub use crate::readiness::access::OF_POOLS;

/// Subscription-level actions, which a role on a resource group cannot grant. A worker tries them
/// and continues if they are denied.
pub const OF_SUBSCRIPTION: [&str; 4] = [
    "Microsoft.Compute/locations/publishers/artifacttypes/offers/skus/versions/read",
    "Microsoft.MarketplaceOrdering/offerTypes/publishers/offers/plans/agreements/read",
    "Microsoft.Compute/locations/usages/read",
    "Microsoft.Compute/skus/read",
];

/// The actions that every worker needs. The doctor fails without them.
pub const ACTIONS: &[&str] = &[
    "Microsoft.Resources/subscriptions/resourceGroups/read",
    "Microsoft.Authorization/permissions/read",
    "Microsoft.Compute/galleries/read",
    "Microsoft.Compute/galleries/images/read",
    "Microsoft.Compute/galleries/images/write",
    "Microsoft.Compute/galleries/images/versions/read",
    "Microsoft.Compute/galleries/images/versions/write",
    "Microsoft.Compute/galleries/images/versions/delete",
    "Microsoft.Compute/disks/read",
    "Microsoft.Compute/disks/write",
    "Microsoft.Compute/disks/delete",
    "Microsoft.Compute/disks/beginGetAccess/action",
    "Microsoft.Compute/disks/endGetAccess/action",
    "Microsoft.Compute/virtualMachineScaleSets/read",
    "Microsoft.Compute/virtualMachineScaleSets/write",
    "Microsoft.Compute/virtualMachineScaleSets/delete",
    "Microsoft.Compute/virtualMachineScaleSets/manualUpgrade/action",
    "Microsoft.Compute/virtualMachineScaleSets/networkInterfaces/read",
    "Microsoft.Compute/virtualMachineScaleSets/virtualMachines/read",
    "Microsoft.Compute/virtualMachineScaleSets/virtualMachines/write",
    "Microsoft.Compute/virtualMachineScaleSets/virtualMachines/delete",
    "Microsoft.Compute/virtualMachineScaleSets/virtualMachines/start/action",
    "Microsoft.Compute/virtualMachineScaleSets/virtualMachines/restart/action",
    "Microsoft.Compute/virtualMachineScaleSets/virtualMachines/reimage/action",
    "Microsoft.Compute/virtualMachines/read",
    "Microsoft.Compute/virtualMachines/write",
    "Microsoft.Compute/virtualMachines/delete",
    "Microsoft.Compute/virtualMachines/start/action",
    "Microsoft.Compute/virtualMachines/restart/action",
    "Microsoft.Compute/snapshots/read",
    "Microsoft.Compute/snapshots/write",
    "Microsoft.Compute/snapshots/delete",
    "Microsoft.Compute/snapshots/beginGetAccess/action",
    "Microsoft.Compute/snapshots/endGetAccess/action",
    "Microsoft.Compute/virtualMachines/powerOff/action",
    "Microsoft.Compute/virtualMachines/runCommands/read",
    "Microsoft.Compute/virtualMachines/runCommands/write",
    "Microsoft.Compute/virtualMachines/runCommands/delete",
    "Microsoft.Compute/locations/operations/read",
    "Microsoft.Compute/locations/diskOperations/read",
    "Microsoft.Compute/locations/capsOperations/read",
    "Microsoft.Network/networkInterfaces/read",
    "Microsoft.Network/networkInterfaces/write",
    "Microsoft.Network/networkInterfaces/delete",
    "Microsoft.Network/networkInterfaces/join/action",
    "Microsoft.Network/virtualNetworks/subnets/join/action",
    "Microsoft.Network/loadBalancers/backendAddressPools/join/action",
    "Microsoft.Compute/virtualMachines/instanceView/read",
    "Microsoft.Compute/virtualMachines/extensions/read",
    "Microsoft.Compute/virtualMachines/extensions/write",
    "Microsoft.Compute/diskEncryptionSets/read",
    "Microsoft.Network/applicationGateways/backendAddressPools/join/action",
    "Microsoft.PolicyInsights/checkPolicyRestrictions/read",
    "Microsoft.Network/locations/operations/read",
    "Microsoft.ManagedIdentity/userAssignedIdentities/assign/action",
];

/// Actions that only some pipelines and fleets need, each with its purpose. The doctor warns
/// without them, so a farm that does not use the feature can keep its role.
pub const FEATURE_ACTIONS: &[(&str, &str)] = &[
    (
        "Microsoft.Network/networkSecurityGroups/join/action",
        "instances with a security group (`azure.networkSecurityGroup`)",
    ),
    (
        "Microsoft.Network/networkSecurityGroups/read",
        "checking that a public load balancer can reach a fleet",
    ),
    (
        "Microsoft.Network/virtualNetworks/subnets/read",
        "checking that a public load balancer can reach a fleet",
    ),
    (
        "Microsoft.ManagedIdentity/userAssignedIdentities/read",
        "checking that `azure.identity` exists",
    ),
    (
        "Microsoft.Compute/virtualMachines/retrieveBootDiagnosticsData/action",
        "the serial log of a VM that does not come up",
    ),
    (
        "Microsoft.Compute/virtualMachineScaleSets/virtualMachines/retrieveBootDiagnosticsData/action",
        "the serial log of a VM that does not come up",
    ),
    (
        "Microsoft.Compute/virtualMachineScaleSets/virtualMachines/runCommands/read",
        "Windows services in a Uniform set",
    ),
    (
        "Microsoft.Compute/virtualMachineScaleSets/virtualMachines/runCommands/write",
        "Windows services in a Uniform set",
    ),
    (
        "Microsoft.Compute/virtualMachineScaleSets/virtualMachines/runCommands/delete",
        "Windows services in a Uniform set",
    ),
    (
        "Microsoft.Network/publicIPAddresses/join/action",
        "adopted instances with a public address",
    ),
    (
        "Microsoft.Network/publicIPPrefixes/join/action",
        "adopted instances with an address from a public IP prefix",
    ),
    (
        "Microsoft.Network/loadBalancers/inboundNatRules/join/action",
        "adopted instances with an inbound NAT rule",
    ),
    (
        "Microsoft.Network/loadBalancers/inboundNatPools/join/action",
        "adopted instances in an inbound NAT pool",
    ),
    (
        "Microsoft.Network/applicationSecurityGroups/joinIpConfiguration/action",
        "adopted instances in an application security group",
    ),
    (
        "Microsoft.Compute/images/read",
        "a managed image as a base (`from.azure.id`), fast copies and Trusted Launch",
    ),
    (
        "Microsoft.Compute/images/write",
        "fast copies, and local bakes with Trusted Launch",
    ),
    (
        "Microsoft.Compute/images/delete",
        "fast copies, and local bakes with Trusted Launch",
    ),
    (
        "Microsoft.Insights/dataCollectionRules/read",
        "`azure.logs`",
    ),
    (
        "Microsoft.Insights/dataCollectionRuleAssociations/write",
        "`azure.logs`",
    ),
    (
        "Microsoft.Insights/dataCollectionRuleAssociations/delete",
        "`azure.logs`",
    ),
    (
        "Microsoft.OperationalInsights/workspaces/query/read",
        "`logAnalytics` and `logErrors` gates",
    ),
    (
        "Microsoft.OperationalInsights/workspaces/query/*/read",
        "`logAnalytics` and `logErrors` gates",
    ),
];

/// Every action of the role that deploy/azure creates for workers.
#[must_use]
pub fn role_actions() -> BTreeSet<&'static str> {
    let features = FEATURE_ACTIONS.iter().map(|(action, _)| *action);
    let all = ACTIONS.iter().copied().chain(features).chain(OF_POOLS);
    all.chain([DELETE_DEFINITION]).collect()
}
