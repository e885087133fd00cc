//! The cloud's listen addresses. A fleet's scale sets share one load balancer if they use the same
//! address, which gives the fleet one front end.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use oast_daemon::clock::SharedClock;
use oast_daemon::task::{TaskPolicy, TaskRegistry};
use oast_http::permit::AddressPermits;
use tokio_util::sync::CancellationToken;

use super::CloudError;
use crate::balancer::{self, BackendPool};
use crate::examine::{self, SetObstacle};
use crate::spec::{InvalidSpec, LocalSetSpec};

/// The interval between attempts to bind an address that was in use when the cloud started.
pub(super) const RETRY: Duration = Duration::from_secs(1);

/// A set's share of a balancer. It must be released.
#[derive(Debug)]
pub(super) struct BalancerSlot {
    pub(super) address: SocketAddr,
    pub(super) pool: Arc<BackendPool>,
}

#[derive(Debug)]
struct LoadBalancer {
    fleet: String,
    is_behind_caddy: bool,
    pool: Arc<BackendPool>,
    users: usize,
    stop: CancellationToken,
}

/// The balancers by address.
#[derive(Debug)]
pub(super) struct LoadBalancers {
    clock: SharedClock,
    tasks: TaskRegistry,
    stop: CancellationToken,
    permits: Arc<AddressPermits>,
    by_address: BTreeMap<SocketAddr, LoadBalancer>,
}

impl LoadBalancers {
    pub(super) fn new(
        clock: SharedClock,
        tasks: TaskRegistry,
        stop: CancellationToken,
        permits: Arc<AddressPermits>,
    ) -> LoadBalancers {
        LoadBalancers {
            clock,
            tasks,
            stop,
            permits,
            by_address: BTreeMap::new(),
        }
    }

    /// Joins the balancer on the set's address or starts one there. `None` if the set has no
    /// address.
    pub(super) async fn acquire(
        &mut self,
        spec: &LocalSetSpec,
    ) -> Result<Option<BalancerSlot>, CloudError> {
        match spec.listen {
            Some(address) => self.acquire_at(spec, address).await.map(Some),
            None => Ok(None),
        }
    }

    /// Joins or starts the balancer at an address that was picked for the set earlier.
    pub(super) async fn acquire_at(
        &mut self,
        spec: &LocalSetSpec,
        address: SocketAddr,
    ) -> Result<BalancerSlot, CloudError> {
        if let Some(obstacle) = examine::of_listener(&self.permits, address) {
            return Err(InvalidSpec::new("listen", obstacle.to_string()).into());
        }
        let is_shared =
            |balancer: &LoadBalancer| balancer.is_behind_caddy && balancer.fleet == spec.fleet;
        let shared = self.by_address.iter().find(|(_, one)| is_shared(one));
        let shared = shared.filter(|_| spec.is_behind_caddy());
        let address = shared.map_or(address, |(address, _)| *address);
        if let Some(balancer) = self.by_address.get_mut(&address) {
            if balancer.fleet != spec.fleet {
                return Err(CloudError::Conflict(format!(
                    "{address} is already used by another fleet; give set {} another `listen` \
                     address",
                    spec.name
                )));
            }
            balancer.users += 1;
            return Ok(BalancerSlot {
                address,
                pool: Arc::clone(&balancer.pool),
            });
        }
        let listener = balancer::bind(address).await?;
        let address = listener.local_addr().unwrap_or(address);
        let pool = Arc::new(BackendPool::new(self.clock.clone()));
        let stop = self.stop.child_token();
        let serve = balancer::accept_connections(
            listener,
            Arc::clone(&pool),
            self.tasks.clone(),
            stop.clone(),
        );
        self.tasks.spawn("balancer", TaskPolicy::BACKGROUND, serve);
        let fleet = spec.fleet.clone();
        let entry = LoadBalancer {
            fleet,
            is_behind_caddy: spec.is_behind_caddy(),
            pool: Arc::clone(&pool),
            users: 1,
            stop,
        };
        self.by_address.insert(address, entry);
        Ok(BalancerSlot { address, pool })
    }

    /// Why the set could not listen on its permitted address now.
    pub(super) async fn address_obstacle(&self, spec: &LocalSetSpec) -> Option<SetObstacle> {
        let address = spec
            .listen
            .filter(|address| self.permits.allows_listener(*address))?;
        let mut balancers = self.by_address.iter();
        if balancers
            .any(|(at, balancer)| at.port() == address.port() && balancer.fleet == spec.fleet)
        {
            return None;
        }
        let error = balancer::bind(address).await.err()?;
        Some(SetObstacle {
            problem: format!("cannot listen on {address}"),
            fix: error.hint().to_owned(),
        })
    }

    /// Releases one set's share. Releasing the last one stops the balancer.
    pub(super) fn release(&mut self, slot: BalancerSlot) {
        let Some(balancer) = self.by_address.get_mut(&slot.address) else {
            return;
        };
        balancer.users -= 1;
        if balancer.users == 0 {
            balancer.stop.cancel();
            self.by_address.remove(&slot.address);
        }
    }
}
