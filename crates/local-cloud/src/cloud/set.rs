//! One scale set in memory: its record, its share of a balancer, its instances, its watchers.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::sync::watch;

use super::balance::{BalancerSlot, LoadBalancers};
use super::{CloudContext, CloudError, CloudInstance};
use crate::balancer::BalancerCounts;
use crate::record::SetRecord;
use crate::spec::{InstanceImage, LocalSetSpec, id_order};
use crate::view::SetView;

#[derive(Debug)]
pub(super) struct CloudSet {
    pub(super) record: SetRecord,
    pub(super) instances: BTreeMap<String, CloudInstance>,
    /// The balancer, or why there is none. The reason is empty if the set needs none.
    pub(super) slot: Result<BalancerSlot, String>,
    views: watch::Sender<Arc<SetView>>,
}

impl CloudSet {
    pub(super) fn new(record: SetRecord, slot: Result<BalancerSlot, String>) -> CloudSet {
        let empty = SetView {
            spec: record.spec.clone(),
            etag: record.etag,
            address: None,
            listen_error: String::new(),
            counts: BalancerCounts::default(),
            recent_images: Vec::new(),
            instances: Vec::new(),
        };
        CloudSet {
            record,
            instances: BTreeMap::new(),
            slot,
            views: watch::Sender::new(Arc::new(empty)),
        }
    }

    /// Loads a set from its durable record.
    pub(super) async fn load(mut record: SetRecord, balancers: &mut LoadBalancers) -> CloudSet {
        let slot = acquire_balancer(&record, balancers).await;
        if let Ok(slot) = &slot {
            record.address = Some(slot.address);
        }
        CloudSet::new(record, slot)
    }

    /// Retries binding the listen address. Returns true if the state changed.
    pub(super) async fn retry_listen(&mut self, balancers: &mut LoadBalancers) -> bool {
        if self.slot.is_ok() || self.record.deleting {
            return false;
        }
        let slot = acquire_balancer(&self.record, balancers).await;
        let changed = match (&slot, &self.slot) {
            (Ok(slot), _) => {
                for instance in self.instances.values() {
                    slot.pool.add(Arc::clone(&instance.backend));
                }
                true
            }
            (Err(new), Err(old)) => new != old,
            (Err(_), Ok(_)) => false,
        };
        self.slot = slot;
        changed
    }

    /// Whether the new settings need another address.
    pub(super) fn must_move(&self, spec: &LocalSetSpec) -> bool {
        let is_kept = match (self.record.address, spec.listen) {
            (Some(bound), Some(wanted)) if wanted.port() == 0 => bound.ip() == wanted.ip(),
            (bound, wanted) => bound == wanted,
        };
        // Caddy's balancer is shared by the fleet, and must not hold a port that was given up.
        let is_new_to_caddy = spec.is_behind_caddy() && !self.record.spec.is_behind_caddy();
        !is_kept || is_new_to_caddy || spec.fleet != self.record.spec.fleet
    }

    /// Lets the instances keep what they started with, before the set changes.
    pub(super) async fn keep_instance_specs(
        &mut self,
        shared: &CloudContext,
    ) -> Result<(), CloudError> {
        for instance in self.instances.values_mut() {
            if instance.record.spec.is_none() {
                let mut record = instance.record.clone();
                record.spec = Some(Box::new(self.record.spec.clone()));
                let saved = record.clone();
                shared
                    .save(move |store| store.save_instance(&saved))
                    .await?;
                instance.record = record;
            }
        }
        Ok(())
    }

    /// Notes durably that an instance gets this image.
    pub(super) async fn note_image(
        record: &mut SetRecord,
        shared: &CloudContext,
        image: &InstanceImage,
    ) -> Result<(), CloudError> {
        let mut changed = record.clone();
        if changed.note_image(image) {
            let saved = changed.clone();
            shared.save(move |store| store.save_set(&saved)).await?;
            *record = changed;
        }
        Ok(())
    }

    /// Adopts a changed record and, if given, a new balancer share.
    pub(super) fn adopt(
        &mut self,
        record: SetRecord,
        slot: Option<BalancerSlot>,
        balancers: &mut LoadBalancers,
    ) {
        if let Some(slot) = slot {
            for instance in self.instances.values() {
                slot.pool.add(Arc::clone(&instance.backend));
            }
            self.leave(balancers);
            self.slot = Ok(slot);
        } else if record.spec.listen.is_none() {
            self.leave(balancers);
        }
        self.record = record;
    }

    /// Fails if the set is being deleted.
    pub(super) fn ensure_not_deleting(&self) -> Result<(), CloudError> {
        if self.record.deleting {
            return Err(CloudError::Deleting(format!(
                "set {}",
                self.record.spec.name
            )));
        }
        Ok(())
    }

    pub(super) fn close(mut self, balancers: &mut LoadBalancers) {
        self.leave(balancers);
    }

    fn leave(&mut self, balancers: &mut LoadBalancers) {
        let slot = std::mem::replace(&mut self.slot, Err(String::new()));
        if let Ok(slot) = slot {
            for instance in self.instances.values() {
                slot.pool.remove(&instance.backend);
            }
            balancers.release(slot);
        }
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<Arc<SetView>> {
        // A new subscriber must see the current state, whatever was published last.
        self.publish();
        let mut views = self.views.subscribe();
        views.mark_changed();
        views
    }

    /// Publishes the current state to watchers.
    pub(super) fn publish(&self) {
        self.views.send_replace(Arc::new(self.view()));
    }

    pub(super) fn view(&self) -> SetView {
        let mut instances: Vec<_> = self.instances.values().map(CloudInstance::view).collect();
        instances.sort_by(|a, b| id_order(&a.record.id, &b.record.id));
        let (address, counts, listen_error) = match &self.slot {
            Ok(slot) => (Some(slot.address), slot.pool.counts(), String::new()),
            Err(reason) => (None, BalancerCounts::default(), reason.clone()),
        };
        SetView {
            spec: self.record.spec.clone(),
            etag: self.record.etag,
            address,
            listen_error,
            counts,
            recent_images: self.record.recent_images.clone(),
            instances,
        }
    }
}

async fn acquire_balancer(
    record: &SetRecord,
    balancers: &mut LoadBalancers,
) -> Result<BalancerSlot, String> {
    let Some(address) = record.address.or(record.spec.listen) else {
        return Err(String::new());
    };
    let mut slot = balancers.acquire_at(&record.spec, address).await;
    if slot.is_err() && record.spec.is_behind_caddy() {
        // Another program has the port since the reboot.
        let any_port = SocketAddr::new(address.ip(), 0);
        slot = balancers.acquire_at(&record.spec, any_port).await;
    }
    slot.map_err(|err| {
        tracing::warn!(set = %record.spec.name, %address, %err, "Scale set cannot listen on its \
            address; retrying.");
        err.to_string()
    })
}
