//! Drains instances through the admin state of their load balancer pools.
//!
//! Azure does not document what happens to the connections of a VM that leaves a pool. It does
//! document that they persist in admin state `Down` (azure-docs, admin-state-overview.md). So an
//! instance is recorded as draining, set to `Down`, and removed from the pools after the drain
//! timeout. In this order, a crash never leaves a serving instance `Down`. The next batch that
//! finds an instance draining sets the state, in case the first step was the last.
//!
//! Unless `drainByAdminState` decides, each batch checks whether this can work and records the
//! answer in the set's tags. Otherwise an instance leaves its pools at once.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use oast_azure::compute::{groups, pools};
use oast_daemon::telemetry::error_chain;
use oast_worker::fleets::provider::{ErrorKind, ProviderError};
use tracing::warn;

use super::inventory::ObservedSet;
use super::options::lock_ignoring_poison;
use super::record::SetTags;
use super::uniform::write_batcher::{Asked, WriteBatcher};
use super::uniform::{GATHER, retry_later};
use super::{CALL, DesiredSet, ProviderInner, ProviderResult};
use crate::readiness::access::OF_POOLS;
use crate::refusal::provider_error;

/// Delays the removal so that it does not conflict with the replacement that usually follows a
/// drain.
const REMOVAL_DELAY: Duration = Duration::from_secs(30);

/// A member of a pool, and whether it should be `Down`.
type MemberState = (String, bool);
type PoolWriter = WriteBatcher<MemberState, ProviderResult<MemberWrite>>;

/// What setting a member's admin state found.
#[derive(Clone, Copy, Debug)]
pub(super) struct MemberWrite {
    /// Every pool lists the member.
    is_listed: bool,
    /// It had another state in some pool.
    is_changed: bool,
}

/// The result of setting a draining member to `Down`.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum DownOutcome {
    Changed,
    /// It was `Down` already, is in no pool, or does not drain this way.
    Unchanged,
    /// Azure refuses with this message, and the fleet does not require the admin state. The member
    /// has to leave its pools at once.
    Refused(String),
}

impl DownOutcome {
    pub(super) fn into_rejection(self) -> Option<String> {
        match self {
            DownOutcome::Refused(message) => Some(message),
            DownOutcome::Changed | DownOutcome::Unchanged => None,
        }
    }
}

/// Combines concurrent changes of a pool into one write.
#[derive(Debug, Default)]
pub(super) struct PoolWriters(Mutex<BTreeMap<String, Arc<PoolWriter>>>);

impl SetTags {
    /// Which of its current pools an instance keeps after draining for this long.
    pub(super) fn pools_while_draining(
        &self,
        mut current: Vec<String>,
        elapsed: Duration,
    ) -> Vec<String> {
        let stays = self.drains_by_admin_state() && elapsed < self.drain + REMOVAL_DELAY;
        current.retain(|pool| stays && !pools::is_gateway(pool));
        current
    }

    /// Adds to `desired_pools` the current pools that the fleet does not manage. A fleet that lists no
    /// Application Gateway pool leaves those of its instances alone.
    pub(super) fn with_unmanaged(
        &self,
        desired_pools: &[String],
        mut current: Vec<String>,
    ) -> Vec<String> {
        let manages_gateways = self.pools().iter().any(|pool| pools::is_gateway(pool));
        current.retain(|pool| !manages_gateways && pools::is_gateway(pool));
        [desired_pools, &current].concat()
    }

    pub(super) fn drains_by_admin_state(&self) -> bool {
        self.machines.options.drain_by_admin_state == Some(true)
    }
}

impl ProviderInner {
    /// Whether the instances of a set are to drain by admin state.
    pub(super) async fn uses_admin_state(
        &self,
        desired_set: &DesiredSet,
        observed_set: Option<&ObservedSet>,
    ) -> bool {
        if let Some(chosen) = desired_set.options.drain_by_admin_state {
            return chosen;
        }
        let mut balancers = desired_set.record.pools();
        balancers.retain(|pool| !pools::is_gateway(pool));
        let answers = join_all(balancers.iter().map(|pool| self.can_set_admin_state(pool))).await;
        if answers.is_empty() || answers.contains(&Some(false)) {
            return false;
        }
        // A failed read must not change how a rollout in progress drains.
        !answers.contains(&None)
            || observed_set.is_some_and(|set| set.record.drains_by_admin_state())
    }

    /// `None` if Azure does not answer.
    async fn can_set_admin_state(&self, pool: &str) -> Option<bool> {
        let call = groups::list_permissions(&pools::resource_group_scope(pool)?);
        let permissions = self.preflight.read_optional(call).await;
        let permissions = permissions["value"].as_array()?;
        let allowed = |action: &&str| groups::allows_action(permissions, action);
        if !OF_POOLS.iter().all(allowed) {
            return Some(false);
        }
        let balancer = self.preflight.read_optional(pools::get_owner(pool)).await;
        (!balancer.is_null()).then(|| pools::honors_admin_state(&balancer, pool))
    }

    /// Sets a draining member to `Down`.
    pub(super) async fn set_down(
        &self,
        set: &ObservedSet,
        member: Option<String>,
    ) -> ProviderResult<DownOutcome> {
        let error = match self.set_admin_state(set, member, true).await {
            Ok(write) if write.is_changed => return Ok(DownOutcome::Changed),
            Ok(_) => return Ok(DownOutcome::Unchanged),
            Err(error) => error,
        };
        let is_final = matches!(error.kind, ErrorKind::Denied | ErrorKind::Permanent);
        if !is_final || self.options_of(set)?.fleet.drain_by_admin_state.is_some() {
            return Err(error);
        }
        warn!(set = %set.name, error = %error_chain(&error), "Draining by removing instances from the pools, which may close connections.");
        let message = format!("{error}; draining by removal from the pools");
        Ok(DownOutcome::Refused(message))
    }

    /// Sets or clears `Down` for an interface or a Uniform instance, if its set drains that way.
    pub(super) async fn set_admin_state(
        &self,
        set: &ObservedSet,
        member: Option<String>,
        down: bool,
    ) -> ProviderResult<MemberWrite> {
        let mut all = MemberWrite {
            is_listed: true,
            is_changed: false,
        };
        let Some(member) = member else {
            return Ok(all);
        };
        for pool in set
            .record
            .pools_while_draining(set.record.pools(), Duration::ZERO)
        {
            let doing = format!("set the admin state in {pool} (`azure.drainByAdminState`)");
            let writer = lock_ignoring_poison(&self.pool_writers.0)
                .entry(pool.clone())
                .or_default()
                .clone();
            let write = |changes| self.write_pool(&pool, &doing, changes);
            let write_result = writer
                .write((member.clone(), down), self.clock.sleep(GATHER), write)
                .await;
            let one = write_result.ok_or_else(|| ProviderError {
                kind: ErrorKind::Transient,
                doing,
                reason: "the write was interrupted".to_owned(),
            })??;
            all.is_listed &= one.is_listed;
            all.is_changed |= one.is_changed;
        }
        Ok(all)
    }

    /// Clears `Down` once a member is back in its pools, in case Azure has remembered the state.
    pub(super) async fn confirm_admission(
        &self,
        set: &ObservedSet,
        member: Option<String>,
    ) -> ProviderResult<()> {
        if self.set_admin_state(set, member, false).await?.is_listed {
            return Ok(());
        }
        Err(ProviderError {
            kind: ErrorKind::Throttled {
                retry_after: self.settings.poll_interval.duration(),
            },
            doing: format!("admit an instance of set {}", set.name),
            reason: "its load balancer does not list it yet".to_owned(),
        })
    }

    async fn write_pool(
        &self,
        pool: &str,
        doing: &str,
        changes: Vec<Asked<MemberState, ProviderResult<MemberWrite>>>,
    ) {
        let (states, callers): (Vec<_>, Vec<_>) = changes.into_iter().unzip();
        let write = async {
            let body = self.azure.read(&pools::get(pool), CALL).await?;
            if let Some(call) = pools::set_admin_states(pool, body.clone(), &states) {
                let result = self.azure.run(&call, CALL).await;
                result.map_err(|error| error.problem().clone())?;
            }
            Ok(body)
        };
        let write_result = write
            .await
            .map_err(|problem| retry_later(provider_error(doing, &problem)));
        for (caller, (member, down)) in callers.into_iter().zip(&states) {
            let write = write_result.as_ref().map(|before| {
                let was_down = pools::is_down(before, member);
                MemberWrite {
                    is_listed: was_down.is_some(),
                    is_changed: was_down.is_some_and(|was_down| was_down != *down),
                }
            });
            // The caller may have been cancelled and then needs no response.
            let _ = caller.send(write.map_err(Clone::clone));
        }
    }
}
