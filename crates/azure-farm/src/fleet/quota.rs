//! Computes how many more VMs the subscription's quota allows in a region. A rollout that needs
//! surge instances checks this before it starts.
//!
//! Quotas rarely change, so they are refreshed infrequently in the background. An observation uses
//! the cached value, which is initially unknown.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use oast_azure::compute::capacity::{QuotaUsage, VmSize, list_quota_usage, list_skus};
use oast_azure::compute::galleries::normalize_region;
use oast_azure::{ArmName, AzureClient, AzureError};
use oast_daemon::clock::SharedClock;
use oast_daemon::task::{TaskPolicy, TaskRegistry};
use oast_daemon::telemetry::error_chain;
use oast_worker::fleets::provider::QuotaHeadroom;
use tracing::warn;

/// How long cached quotas stay valid.
const KEPT: Duration = Duration::from_secs(5 * 60);
/// Timeout for one listing, including retries.
const LIST: Duration = Duration::from_secs(30);

/// Cached quotas by region.
#[derive(Clone, Debug)]
pub(super) struct QuotaCache {
    azure: AzureClient,
    subscription: ArmName,
    clock: SharedClock,
    tasks: TaskRegistry,
    regions: Arc<Mutex<BTreeMap<String, RegionQuota>>>,
}

#[derive(Clone, Debug, Default)]
struct RegionQuota {
    /// Fetched once, because the thousands of entries rarely change.
    sizes: Vec<VmSize>,
    limits: Vec<QuotaUsage>,
    asked: Option<Duration>,
}

impl QuotaCache {
    pub(super) fn new(
        azure: AzureClient,
        subscription: ArmName,
        clock: SharedClock,
        tasks: TaskRegistry,
    ) -> QuotaCache {
        QuotaCache {
            azure,
            subscription,
            clock,
            tasks,
            regions: Arc::default(),
        }
    }

    fn regions(&self) -> MutexGuard<'_, BTreeMap<String, RegionQuota>> {
        self.regions.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The remaining quota for VMs of a size. None until Azure has responded.
    pub(super) fn headroom(&self, region: &str, size: &str, spot: bool) -> Option<QuotaHeadroom> {
        let now = self.clock.monotonic();
        let mut regions = self.regions();
        let region_quota = regions.entry(normalize_region(region)).or_default();
        if region_quota.asked.is_none_or(|at| at + KEPT <= now) {
            // Set this even if the request fails, so that a role that cannot read quotas does not
            // cause constant requests.
            region_quota.asked = Some(now);
            let (rooms, region, region_quota) =
                (self.clone(), region.to_owned(), region_quota.clone());
            let _handle = self.tasks.spawn("azure-limits", TaskPolicy::BACKGROUND, async move {
                match rooms.fetch_quota(&region, region_quota).await {
                    Ok(region_quota) => drop(rooms.regions().insert(normalize_region(&region), region_quota)),
                    Err(problem) => {
                        warn!(region, error = %error_chain(&problem), "Cannot read Azure quotas; creating surge instances may fail.");
                    }
                }
            });
        }
        compute_headroom(region, size, spot, region_quota)
    }

    /// Whether the quota is too small for a `new` VM, and would suffice without an `old` one. Each
    /// is a size and whether it is a spot VM. Reads the current usage.
    pub(super) async fn needs_room_of(
        &self,
        region: &str,
        old: (&str, bool),
        new: (&str, bool),
    ) -> Result<bool, AzureError> {
        let region_quota = self.regions().get(&normalize_region(region)).cloned();
        let region_quota = self
            .fetch_quota(region, region_quota.unwrap_or_default())
            .await?;
        Ok(fits_only_in_place_of(&region_quota, old, new))
    }

    async fn fetch_quota(
        &self,
        region: &str,
        mut region_quota: RegionQuota,
    ) -> Result<RegionQuota, AzureError> {
        let name = ArmName::new(normalize_region(region))?;
        if region_quota.sizes.is_empty() {
            let address = list_skus(&self.subscription, &name)?;
            let listing = self.azure.list(&address, LIST).await?;
            region_quota.sizes = listing
                .iter()
                .filter_map(|one| VmSize::of(one, region))
                .collect();
        }
        let address = list_quota_usage(&self.subscription, &name)?;
        let listing = self.azure.list(&address, LIST).await?;
        region_quota.limits = listing.iter().filter_map(QuotaUsage::of).collect();
        Ok(region_quota)
    }
}

fn fits_only_in_place_of(region_quota: &RegionQuota, old: (&str, bool), new: (&str, bool)) -> bool {
    let cores = |(name, spot): (&str, bool), usage: &QuotaUsage| {
        let mut sizes = region_quota.sizes.iter();
        let size = sizes.find(|one| one.name.eq_ignore_ascii_case(name));
        size.filter(|size| size.counts_against(usage, spot))
            .map_or(0, |size| size.cores)
    };
    let limits = region_quota.limits.iter();
    let short: Vec<&QuotaUsage> = limits.filter(|one| cores(new, one) > one.free()).collect();
    let suffices = |one: &&QuotaUsage| one.used + cores(new, one) <= one.limit + cores(old, one);
    !short.is_empty() && short.iter().all(suffices)
}

fn compute_headroom(
    region: &str,
    size: &str,
    spot: bool,
    region_quota: &RegionQuota,
) -> Option<QuotaHeadroom> {
    let size = region_quota
        .sizes
        .iter()
        .find(|one| one.name.eq_ignore_ascii_case(size))?;
    let scarcest = region_quota
        .limits
        .iter()
        .filter(|usage| size.counts_against(usage, spot))
        .min_by_key(|one| one.free())?;
    Some(QuotaHeadroom {
        region: region.to_owned(),
        instances: u32::try_from(scarcest.free() / size.cores.max(1)).unwrap_or(u32::MAX),
        limit: format!(
            "{} of {} vCPUs are free in the quota `{}`, and each instance needs {}",
            scarcest.free(),
            scarcest.limit,
            scarcest.label,
            size.cores
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headroom_is_set_by_the_tightest_quota_that_applies_to_the_vm() {
        let usage = |name: &str, used, limit| QuotaUsage {
            name: name.to_owned(),
            label: name.to_owned(),
            used,
            limit,
        };
        let known = RegionQuota {
            sizes: vec![VmSize {
                name: "Standard_D4s_v5".to_owned(),
                family: "standardDSv5Family".to_owned(),
                cores: 4,
                zones: Default::default(),
                refused: None,
                spot: true,
            }],
            limits: vec![
                usage("cores", 10, 100),
                usage("standardDSv5Family", 90, 100),
                usage("standardESv5Family", 100, 100),
                usage("lowPriorityCores", 0, 3),
            ],
            asked: None,
        };
        let found = |size, spot| {
            compute_headroom("westeurope", size, spot, &known).map(|room| room.instances)
        };
        assert_eq!(found("standard_d4s_v5", false), Some(2));
        assert_eq!(found("standard_d4s_v5", true), Some(0));
        assert_eq!(found("Standard_Unknown", false), None);
    }
}
