//! Names the settings whose defaults differ for fleets that existed before cluster version 4.

use std::time::Duration;

use oast_model::feature::Feature;
use oast_model::names::ImageName;
use oast_model::time::Timestamp;

use crate::state::{FleetDefaults, FleetRecord, Ledger};

/// How long the order of rollouts is mentioned after it first applied to an image. A pipeline that
/// wants the default has no key to confirm it with.
const ORDER_NOTICE: Duration = Duration::from_secs(30 * 24 * 60 * 60);

impl Ledger {
    /// One sentence, with its setting, for each default that the upgrade changed for this fleet.
    pub fn changed_defaults(&self, fleet: &FleetRecord, now: Timestamp) -> Vec<String> {
        let (spec, image) = (&fleet.spec, &fleet.spec.channel.image);
        // Fleets do not record their age, but images do.
        let is_older = self.images.get(image).is_some_and(|image| !image.is_strict);
        let mut notices = Vec::new();
        let is_spared =
            spec.replace_after(FleetDefaults::CURRENT.replace_after) != fleet.replace_after();
        if is_spared && !fleet.deleting {
            notices.push(
                "unhealthy instances are not replaced, because the fleet may be older than version \
                 0.2: set `health.replaceAfter` to a duration such as `5m`, or to `never`"
                    .to_owned(),
            );
        }
        if !is_older || fleet.deleting {
            return notices;
        }
        if self.has(Feature::InstanceReplacement)
            && spec.health.replace_after.is_none()
            && let Some(after) = fleet.replace_after()
        {
            notices.push(format!(
                "an instance that is unhealthy for {after} is replaced, which erases its own \
                 disk: set `health.replaceAfter` to `never` to prevent this, or to a duration to \
                 keep this behavior"
            ));
        }
        let mut versions = self.versions.iter().map(|(_, version)| version);
        let is_baked_again =
            versions.any(|one| one.version.image == *image && one.published.is_some());
        if self.has(Feature::OwnAgents) && spec.azure.is_some() && !is_baked_again {
            notices.push(format!(
                "the next version of image {} will get cloud-init and waagent if its base is a \
                 distribution: set `publish.azure.agent` if it has its own provisioning \
                 agent",
                image.bare()
            ));
        }
        let mut followers = self
            .fleets
            .iter()
            .filter(|(_, other)| other.spec.channel.image == *image);
        let is_first = followers.next().is_some_and(|(name, _)| *name == spec.name);
        if self.has(Feature::TemplateLogins) && is_first && !is_baked_again {
            notices.push(format!(
                "the next version of image {} will be provisioned as on a real machine: set \
                 `bake.packer.user: root` if its template needs root without `sudo`, start only \
                 services that can run during a bake, and check the kernel arguments in \
                 /etc/default/grub, which now take effect",
                image.bare()
            ));
        }
        if self.has(Feature::OrderedRollouts)
            && is_first
            && followers.next().is_some()
            && self.is_order_recent(image, now)
        {
            notices.push(format!(
                "the fleets of image {} roll out in their pipeline's order, and a failure skips the rest: set `parallel: true` on those that must roll out together",
                image.bare()
            ));
        }
        notices
    }

    fn is_order_recent(&self, image: &ImageName, now: Timestamp) -> bool {
        let mut versions = self.versions.iter().map(|(_, version)| version);
        let first = versions.find(|one| one.version.image == *image && one.published.is_some());
        first.is_none_or(|first| now.since(first.published_at) < ORDER_NOTICE)
    }
}
