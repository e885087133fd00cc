//! Lists what a provider runs, for a leader whose ledger is older than that.

use oast_model::codec;
use oast_model::fleet::{InventoryOrder, ProviderInventory, UnknownFleet};
use oast_model::names::{FleetName, TeamName};
use oast_proto::worker::v1::shell_from_worker::Message as Up;

use crate::fleets::fleet::version_of;
use crate::fleets::ownership::team_of;
use crate::fleets::provider::sets::{EXECUTION_TAG, OWNER_TAG, TEAM_TAG};
use crate::fleets::provider::{
    FleetProvider, ListedSet, ProviderError, ProviderSet, missing_provider_message,
};

/// The answer to an encoded [`InventoryOrder`].
pub(super) async fn answer_order(providers: &ProviderSet, order: &[u8]) -> Up {
    let Ok(order) = codec::decode::<InventoryOrder>(order) else {
        return Up::Failed("it cannot read the request; upgrade it".to_owned());
    };
    let Some(provider) = providers.by_kind(order.provider) else {
        return Up::Failed(missing_provider_message(order.provider));
    };
    match take_inventory(&**provider, &order).await {
        Ok(inventory) => Up::Inventory(codec::encode(&inventory).into()),
        Err(error) => Up::Failed(error.to_string()),
    }
}

async fn take_inventory(
    provider: &dyn FleetProvider,
    order: &InventoryOrder,
) -> Result<ProviderInventory, ProviderError> {
    if let Some(farm) = &order.farm {
        provider.identify(farm);
    }
    let mut inventory = ProviderInventory::default();
    for set in provider.list_sets().await? {
        // No farm has made a set without these.
        let Some((name, team)) = owners_of(&set) else {
            continue;
        };
        if let Some(id) = set.tags.get(EXECUTION_TAG).and_then(|id| id.parse().ok()) {
            inventory
                .executions
                .entry(name.clone())
                .or_default()
                .insert(id);
        }
        if !order.known.contains(&name) {
            let fleet = inventory
                .unknown
                .entry(name)
                .or_insert_with(|| UnknownFleet {
                    provider: order.provider,
                    team,
                    instances: 0,
                    versions: [].into(),
                    domains: [].into(),
                });
            fleet.domains.extend(set.domains);
        }
    }
    for (name, fleet) in &mut inventory.unknown {
        let sets = provider.observe(name.as_str()).await?.sets;
        for instance in sets.iter().flat_map(|set| &set.instances) {
            fleet.instances += 1;
            fleet.versions.extend(version_of(&instance.image));
        }
    }
    inventory.unknown.retain(|_, fleet| fleet.instances > 0);
    Ok(inventory)
}

fn owners_of(set: &ListedSet) -> Option<(FleetName, TeamName)> {
    let team = team_of(set.tags.get(OWNER_TAG).or_else(|| set.tags.get(TEAM_TAG))?);
    Some((FleetName::new(set.fleet.as_str()).ok()?, team.parse().ok()?))
}
