//! Which set serves which domain.

use super::{CloudError, LocalCloud};
use crate::caddy::DomainRoutes;

impl LocalCloud {
    /// Leaves the domains of a changed set to its balancer alone. The farm has given them to its
    /// fleet, so a set that still has one has merely not been changed since.
    pub(super) async fn release_domains(&mut self, name: &str) -> Result<(), CloudError> {
        let new = self.sets.get(name).map(|set| set.record.clone());
        let Some(new) = new.filter(|new| new.spec.listen.is_some()) else {
            return Ok(());
        };
        let others = self.sets.values_mut();
        for set in others.filter(|set| set.record.spec.name != new.spec.name) {
            let mut record = set.record.clone();
            let is_same_fleet = record.spec.fleet == new.spec.fleet;
            let is_same_balancer = is_same_fleet && record.address == new.address;
            record
                .spec
                .domains
                .retain(|domain| match new.spec.domains.contains(domain) {
                    true => is_same_balancer,
                    false => !is_same_fleet,
                });
            if record.spec.domains != set.record.spec.domains {
                record.etag = record.etag.next();
                let saved = record.clone();
                self.shared.save(move |s| s.save_set(&saved)).await?;
                set.record = record;
                set.publish();
            }
        }
        Ok(())
    }

    /// Tells Caddy's task, if the routes have changed.
    pub(super) fn publish_routes(&self) {
        let mut routes = DomainRoutes::new();
        for set in self.sets.values() {
            if let Ok(slot) = &set.slot {
                let domains = set.record.spec.domains.iter();
                routes.extend(domains.map(|domain| (domain.clone(), slot.address)));
            }
        }
        if *self.routes.borrow() != routes {
            self.routes.send_replace(routes);
        }
    }
}
