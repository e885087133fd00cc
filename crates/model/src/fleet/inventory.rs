//! What a provider runs for a farm, as a restored leader asks a worker for it.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::VersionRef;
use crate::ids::ExecutionId;
use crate::names::{FleetName, TeamName};
use crate::resource::ProviderKind;

/// The leader's question.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InventoryOrder {
    /// The provider to list.
    pub provider: ProviderKind,
    /// See [`super::FleetWatch::farm`].
    pub farm: Option<String>,
    /// The fleets that the ledger has.
    pub known: BTreeSet<FleetName>,
}

/// The worker's answer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProviderInventory {
    /// The other fleets that have instances.
    pub unknown: BTreeMap<FleetName, UnknownFleet>,
    /// The executions that have a scale set, by fleet.
    pub executions: BTreeMap<FleetName, BTreeSet<ExecutionId>>,
}

/// A fleet that runs at a provider, and that the ledger lacks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnknownFleet {
    /// Where it runs.
    pub provider: ProviderKind,
    /// The team that its scale sets name.
    pub team: TeamName,
    /// The number of its instances.
    pub instances: u32,
    /// What they run.
    pub versions: BTreeSet<VersionRef>,
    /// The names at which it is served.
    pub domains: Vec<String>,
}
