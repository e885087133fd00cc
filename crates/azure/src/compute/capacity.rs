//! Available capacity: remaining quota, and where VM sizes are offered.

use std::collections::BTreeSet;

use serde_json::Value;

use super::galleries::normalize_region;
use super::str_at;
use crate::call::{ArmCall, ArmName};
use crate::problem::AzureError;
use crate::sdk::capture_call;

/// Lists a region's quotas and their usage.
pub fn list_quota_usage(subscription: &ArmName, region: &ArmName) -> Result<ArmCall, AzureError> {
    capture_call(|client| {
        let mut pages = client
            .usage_client()
            .list(region, subscription)
            .into_stream();
        async move { futures_util::StreamExt::next(&mut pages).await }
    })
}

/// Lists a region's VM sizes and other SKUs (see [`VmSize::of`]). Cache the result: it has
/// thousands of entries.
pub fn list_skus(subscription: &ArmName, region: &ArmName) -> Result<ArmCall, AzureError> {
    capture_call(|client| {
        let skus = client.resource_skus_client().list(subscription);
        let mut pages = skus.filter(format!("location eq '{region}'")).into_stream();
        async move { futures_util::StreamExt::next(&mut pages).await }
    })
}

/// A subscription's quota in a region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuotaUsage {
    /// `cores`, `lowPriorityCores`, or a family: `standardDSv5Family`.
    pub name: String,
    /// The display name used in the portal and in error messages.
    pub label: String,
    /// The amount in use.
    pub used: u64,
    /// The maximum amount.
    pub limit: u64,
}

impl QuotaUsage {
    /// Reads an element of the list.
    #[must_use]
    pub fn of(element: &Value) -> Option<QuotaUsage> {
        let name = str_at(element, "/name/value")?;
        Some(QuotaUsage {
            name: name.to_owned(),
            label: str_at(element, "/name/localizedValue")
                .unwrap_or(name)
                .to_owned(),
            used: element.get("currentValue")?.as_u64()?,
            limit: element.get("limit")?.as_u64()?,
        })
    }

    /// The remaining amount.
    #[must_use]
    pub fn free(&self) -> u64 {
        self.limit.saturating_sub(self.used)
    }
}

/// A VM size in a region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VmSize {
    /// `Standard_D2s_v5`.
    pub name: String,
    /// The quota that it counts against in addition to `cores`.
    pub family: String,
    /// Cores.
    pub cores: u64,
    /// Zones in which it is available to this subscription.
    pub zones: BTreeSet<String>,
    /// Why it is unavailable in the whole region, if it is.
    pub refused: Option<String>,
    /// Whether it is available as a spot VM.
    pub spot: bool,
}

impl VmSize {
    /// Whether a VM of this size uses a quota: its family's and the region's, or only that of spot VMs.
    #[must_use]
    pub fn counts_against(&self, usage: &QuotaUsage, spot: bool) -> bool {
        match spot {
            true => usage.name == "lowPriorityCores",
            false => usage.name == "cores" || usage.name.eq_ignore_ascii_case(&self.family),
        }
    }

    /// Parses an element of the list. None if it is not a VM size or belongs to another region.
    #[must_use]
    pub fn of(element: &Value, region: &str) -> Option<VmSize> {
        if str_at(element, "/resourceType")? != "virtualMachines" {
            return None;
        }
        let list = |path: &str| {
            let field = element.pointer(path).and_then(Value::as_array);
            field.into_iter().flatten()
        };
        let here = |at: &str| normalize_region(at) == normalize_region(region);
        let capability = |capability_name: &str| {
            let mut capabilities = list("/capabilities");
            let field = capabilities.find(|one| str_at(one, "/name") == Some(capability_name))?;
            str_at(field, "/value")
        };
        let place = list("/locationInfo").find(|one| str_at(one, "/location").is_some_and(here))?;
        let zones = place.get("zones").and_then(Value::as_array);
        let mut size = VmSize {
            name: str_at(element, "/name")?.to_owned(),
            family: str_at(element, "/family").unwrap_or_default().to_owned(),
            cores: capability("vCPUs")?.parse().ok()?,
            zones: string_set(zones),
            refused: None,
            spot: capability("LowPriorityCapable") == Some("True"),
        };
        for restriction in list("/restrictions") {
            let why = str_at(restriction, "/reasonCode").unwrap_or("restricted");
            let closed = restriction.pointer("/restrictionInfo/zones");
            match str_at(restriction, "/type") {
                Some("Location") => size.refused = Some(why.to_owned()),
                Some("Zone") => {
                    for zone in string_set(closed.and_then(Value::as_array)) {
                        size.zones.remove(&zone);
                    }
                }
                _ => {}
            }
        }
        Some(size)
    }
}

fn string_set(list: Option<&Vec<Value>>) -> BTreeSet<String> {
    let strings = list.into_iter().flatten().filter_map(Value::as_str);
    strings.map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_vm_size_is_available_unless_a_restriction_excludes_it() {
        let entry = |restrictions: Value| {
            json!({"resourceType": "virtualMachines", "name": "Standard_D2s_v5", "family": "standardDSv5Family",
                "locationInfo": [{"location": "WestEurope", "zones": ["1", "2", "3"]}],
                "capabilities": [{"name": "vCPUs", "value": "2"}, {"name": "LowPriorityCapable", "value": "True"}],
                "restrictions": restrictions})
        };
        let open = VmSize::of(&entry(json!([])), "westeurope").expect("a size");
        assert_eq!((open.cores, open.zones.len(), open.spot), (2, 3, true));
        assert_eq!(open.refused, None);
        let zones = json!([{"type": "Zone", "reasonCode": "NotAvailableForSubscription",
            "restrictionInfo": {"locations": ["westeurope"], "zones": ["1", "3"]}}]);
        let some = VmSize::of(&entry(zones), "westeurope").expect("a size");
        assert_eq!(some.zones, BTreeSet::from(["2".to_owned()]));
        let all = json!([{"type": "Location", "reasonCode": "NotAvailableForSubscription"}]);
        let none = VmSize::of(&entry(all), "westeurope").expect("a size");
        assert_eq!(none.refused.as_deref(), Some("NotAvailableForSubscription"));
        assert_eq!(VmSize::of(&entry(json!([])), "eastus2"), None);
    }
}
