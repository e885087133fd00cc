//! Examines a fleet's definition against Azure, for plans, new rollouts and the doctor.

use std::collections::BTreeMap;
use std::time::Duration;

use oast_azure::compute::{network, pools};
use oast_guest_protocol::HEALTH_PORT;
use oast_model::azure::is_unset;
use oast_model::fleet::FleetFinding;
use oast_model::resource::{AzureInstances, FleetSpec, HealthProbe, OrchestrationMode};
use oast_worker::fleets::fleet::cloud_set;
use oast_worker::fleets::provider::FleetExamination;

use super::inventory::{ObservedSet, SetSelector};
use super::router::FleetRouter;
use super::{ProviderInner, ProviderResult};
use crate::readiness::access::{NeededAccess, OF_POOLS};
use crate::readiness::inbound::{DaemonUse, FormerEndpoint, GROUP_KEY, SetNetwork, pools_by_key};
use crate::readiness::quota::InstanceDemand;

/// A fleet is examined again after this many polling intervals, and at most this often.
const POLLS: u32 = 12;
const INTERVAL_MIN: Duration = Duration::from_secs(5);
/// The longest interval while a finding blocks. A new rollout waits for about two of them.
const BLOCKED_INTERVAL: Duration = Duration::from_secs(10);

const SET_WRITE: &str = "Microsoft.Compute/virtualMachineScaleSets/write";
/// The actions for the VMs of a Flexible set.
const OF_MACHINES: [&str; 3] = [
    "Microsoft.Compute/virtualMachines/write",
    "Microsoft.Compute/virtualMachines/delete",
    "Microsoft.Network/networkInterfaces/write",
];

/// A set that exists, with the resource group that holds it.
struct FoundSet<'a> {
    inner: &'a ProviderInner,
    set: ObservedSet,
    instances: usize,
}

impl ObservedSet {
    /// The security group that new instances get. An adopted Flexible set without one in its fleet
    /// passes on that of its VMs, so that a replacement does not close the instance to traffic.
    pub(super) fn security_group<'a>(&'a self, declared: Option<&'a str>) -> Option<&'a str> {
        let inherited = || {
            let mut interfaces = self.machines.iter().filter_map(|vm| vm.interface.as_ref());
            interfaces.find_map(|interface| network::security_group(interface.body()))
        };
        let of_model = network::security_group(&self.model.interface);
        match (self.record.is_uniform(), self.adopted_as().is_some()) {
            (true, true) => of_model,
            (true, false) => declared.or(of_model),
            (false, true) => declared.or_else(inherited),
            (false, false) => declared,
        }
    }
}

impl FleetRouter {
    pub(super) async fn examine_fleet(
        &self,
        fleet: &FleetSpec,
        azure: &AzureInstances,
    ) -> FleetExamination {
        let mut findings = Vec::new();
        for finding in self.findings(fleet, azure).await {
            // The sets of a fleet share most of their settings.
            if !findings.contains(&finding) {
                findings.push(finding);
            }
        }
        let usual = self.home().inner.settings.poll_interval.duration() * POLLS;
        let mut valid_for = usual.max(INTERVAL_MIN);
        if findings.iter().any(|finding| finding.blocks) {
            valid_for = valid_for.min(BLOCKED_INTERVAL);
        }
        FleetExamination {
            findings,
            valid_for,
        }
    }

    async fn findings(&self, fleet: &FleetSpec, azure: &AzureInstances) -> Vec<FleetFinding> {
        let home = &self.home().inner;
        let checks = &home.preflight.readiness;
        let (mut findings, mut needed) = (Vec::new(), NeededAccess::default());
        let mut demands: BTreeMap<&str, InstanceDemand> = BTreeMap::new();
        for set in &fleet.sets {
            let Some(region) = set.region.as_ref().map(|region| region.as_str()) else {
                continue;
            };
            let found_set = match self.find_set(&cloud_set(fleet, set), azure.adopt).await {
                Ok(None) if azure.adopt => {
                    let problem = format!(
                        "set {} was not checked, because it is not adopted",
                        set.name
                    );
                    findings.push(FleetFinding::warning(problem, "run `oast fleet adopt`"));
                    continue;
                }
                Ok(found_set) => found_set,
                Err(error) => {
                    let problem = format!("set {} was not checked ({error})", set.name);
                    findings.push(FleetFinding::warning(problem, "run `oast doctor --azure`"));
                    continue;
                }
            };
            let declared = azure.options.network_security_group.as_deref();
            let group = found_set
                .as_ref()
                .map_or(declared, |found_set| found_set.set.security_group(declared));
            // An adopted Uniform set keeps its model.
            let keeps = azure.adopt && azure.orchestration == OrchestrationMode::Uniform;
            if let (None, Some(group), false) = (declared, group, keeps) {
                let problem = format!(
                    "instances have the security group {group}, which the fleet does not specify"
                );
                findings.push(FleetFinding::warning(
                    problem,
                    format!("set {GROUP_KEY} to keep that group"),
                ));
            }
            let running = found_set
                .as_ref()
                .filter(|found| found.instances > 0)
                .map(|found| &found.set.record);
            let path = fleet.health.http.as_ref().map(|http| http.path.as_str());
            let network = SetNetwork {
                former: FormerEndpoint {
                    port: running
                        .map(|record| record.port)
                        .filter(|old| fleet.served_port().is_some_and(|new| new != *old)),
                    path: running
                        .map(|record| record.health.path.as_str())
                        .filter(|old| path.is_some_and(|new| new != *old)),
                },
                azure,
                region,
                group,
                port: fleet.served_port(),
                health_path: path,
                health_port: match fleet.probe() {
                    HealthProbe::Http(_) => fleet.instance_port().unwrap_or(HEALTH_PORT),
                    HealthProbe::Tcp(port) => port,
                    HealthProbe::Daemon => HEALTH_PORT,
                },
                daemon: daemon_use(fleet),
            };
            findings.extend(checks.inbound(&network).await);
            add_required_actions(home, &network, found_set.as_ref(), &mut needed);
            let demand = demands.entry(region).or_default();
            // Hooks and jobs run in the region of the first set.
            demand.runs_commands |= runs_commands(fleet) && set.name == fleet.sets[0].name;
            demand.wanted += u64::from(set.count);
            demand.existing += found_set
                .as_ref()
                .map_or(0, |found_set| found_set.instances as u64);
        }
        // An adopted Uniform set keeps its own identity.
        if !(azure.adopt && azure.orchestration == OrchestrationMode::Uniform) {
            findings.extend(checks.references(azure).await);
        }
        if runs_commands(fleet) {
            let actions = [
                SET_WRITE,
                "Microsoft.Compute/virtualMachineScaleSets/delete",
            ];
            let key = "`hooks` and `jobs`";
            needed.add(key, &home.scope.path(), &actions);
            needed.add(key, &home.scope.path(), &OF_MACHINES);
            needed.refer_to("`azure.subnet`", &azure.subnet);
        }
        findings.extend(checks.access(&needed).await);
        for (region, demand) in demands {
            findings.extend(
                checks
                    .fleet_quota(&home.scope.subscription, region, azure, demand)
                    .await,
            );
        }
        findings
    }

    async fn find_set(&self, name: &str, adopted: bool) -> ProviderResult<Option<FoundSet<'_>>> {
        let (group, name) = match adopted {
            false => (self.home(), name.to_owned()),
            true => match self.adopted(name).await? {
                Some((group, set)) => (group, set.name.to_string()),
                None => return Ok(None),
            },
        };
        let inner = &*group.inner;
        // The fleet's observer keeps the inventory current, so this rarely needs a call.
        let inventory = inner
            .inventory_since(SetSelector::Set(&name), Duration::ZERO)
            .await?;
        let Some(set) = inventory.set(&name).cloned() else {
            return Ok(None);
        };
        let instances = inner
            .observe_set(&set, Duration::ZERO)
            .await?
            .instances
            .len();
        Ok(Some(FoundSet {
            inner,
            set,
            instances,
        }))
    }
}

fn runs_commands(fleet: &FleetSpec) -> bool {
    !is_unset(&fleet.hooks) || !fleet.jobs.is_empty()
}

fn daemon_use(fleet: &FleetSpec) -> DaemonUse {
    let checks_daemon = matches!(fleet.probe(), HealthProbe::Daemon);
    if checks_daemon || runs_commands(fleet) || !fleet.services.is_empty() {
        DaemonUse::Required
    } else if fleet.settings.is_empty() {
        DaemonUse::Unknown
    } else {
        DaemonUse::Likely
    }
}

/// Adds the actions without which a rollout to a set fails.
fn add_required_actions(
    home: &ProviderInner,
    network: &SetNetwork<'_>,
    found_set: Option<&FoundSet<'_>>,
    needed: &mut NeededAccess,
) {
    let (azure, scope) = (
        network.azure,
        &found_set.map_or(home, |found_set| found_set.inner).scope,
    );
    let set = found_set.map_or_else(
        || scope.path(),
        |found_set| scope.compute("virtualMachineScaleSets", &found_set.set.name),
    );
    let group_key = "the workers' `azure.group` or `azure.adopt_groups`";
    needed.add(group_key, &set, &[SET_WRITE]);
    let is_flexible = azure.orchestration == OrchestrationMode::Flexible;
    if is_flexible {
        needed.add(group_key, &scope.path(), &OF_MACHINES);
    } else {
        needed.add(
            group_key,
            &set,
            &["Microsoft.Compute/virtualMachineScaleSets/manualUpgrade/action"],
        );
    }
    if !is_flexible && network.daemon != DaemonUse::Unknown {
        // A change of settings reimages an instance, after updating its user data if necessary.
        let actions = [
            "Microsoft.Compute/virtualMachineScaleSets/virtualMachines/reimage/action",
            "Microsoft.Compute/virtualMachineScaleSets/virtualMachines/write",
        ];
        needed.add(group_key, &set, &actions);
    }
    if let Some(logs) = &azure.options.logs {
        let read = ["Microsoft.Insights/dataCollectionRules/read"];
        needed.add("`azure.logs.rule`", &logs.rule, &read);
        let associate = ["Microsoft.Insights/dataCollectionRuleAssociations/write"];
        let target = if is_flexible {
            scope.path()
        } else {
            set.clone()
        };
        needed.add("`azure.logs`", &target, &associate);
    }
    let pools = pools_by_key(azure);
    for &(key, pool) in &pools {
        needed.refer_to(key, pool);
        if azure.options.drain_by_admin_state == Some(true) && !pools::is_gateway(pool) {
            needed.add(key, pool, &OF_POOLS[1..]);
        }
    }
    // An adopted Uniform set keeps its own model, and its instances are written only for pools.
    if is_flexible || !azure.adopt {
        for (key, id) in [
            ("`azure.identity`", azure.identity.as_deref()),
            (
                "`azure.diskEncryptionSet`",
                azure.options.vm.disk_encryption_set.as_deref(),
            ),
        ] {
            id.into_iter().for_each(|id| needed.refer_to(key, id));
        }
    } else if pools.is_empty() {
        return;
    }
    needed.refer_to("`azure.subnet`", &azure.subnet);
    network
        .group
        .into_iter()
        .for_each(|id| needed.refer_to(GROUP_KEY, id));
    // Draining writes an interface back, with everything that it refers to.
    if let Some(FoundSet { set, .. }) = found_set {
        let interfaces = set
            .machines
            .iter()
            .filter_map(|vm| Some(vm.interface.as_ref()?.body()));
        let model = (!is_flexible).then_some(&set.model.interface);
        for id in interfaces.chain(model).flat_map(network::referenced_ids) {
            needed.refer_to("the network interfaces of the instances", id);
        }
    }
}
