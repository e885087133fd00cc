//! The health check of a fleet that has none of its own: the `HEALTHCHECK` of its containers.

use std::collections::BTreeMap;

use oast_guest_protocol::app::ImageHealthCheck;

use crate::instance::GuestInstance;

/// The checks of the services that should run, by container.
pub(crate) fn due_checks(instance: &GuestInstance) -> BTreeMap<String, &ImageHealthCheck> {
    let state = instance.lock();
    let services = state.services.iter();
    let checked = services.filter(|it| it.is_wanted && it.description.is_checked);
    let checks = checked.filter_map(|service| {
        let name = service.description.container.clone()?;
        let check = instance.app.containers.get(&name)?.health_check.as_ref()?;
        Some((name, check))
    });
    checks.collect()
}

/// Counts consecutive failures, because a healthy container stays so for `retries` of them.
#[derive(Debug, Default)]
pub(crate) struct FailureStreak(u32);

impl FailureStreak {
    /// Records a failure, and returns whether the instance is still healthy.
    pub(crate) fn tolerates(&mut self, was_healthy: bool, retries: u32) -> bool {
        self.0 = self.0.saturating_add(1);
        was_healthy && self.0 < retries
    }

    pub(crate) fn end(&mut self) {
        self.0 = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_healthy_container_gets_its_retries() {
        let mut streak = FailureStreak::default();
        assert!(!streak.tolerates(false, 3));
        streak.end();
        assert_eq!(
            [(); 3].map(|()| streak.tolerates(true, 3)),
            [true, true, false]
        );
    }
}
