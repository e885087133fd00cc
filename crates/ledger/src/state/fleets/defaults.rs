//! The defaults that a fleet got when it was created. An upgrade does not change them.

use oast_model::feature::Feature;
use oast_model::names::FleetName;
use oast_model::resource::ReplacePolicy;
use oast_model::units::TimeSpan;
use serde::{Deserialize, Serialize};

use crate::state::{FleetRecord, Ledger};

/// The values of the keys that a fleet's file leaves out. Since cluster version 5.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FleetDefaults {
    /// `health.replaceAfter`.
    pub replace_after: ReplacePolicy,
}

impl FleetDefaults {
    /// Those of a fleet from before cluster version 4, which never erased a disk by itself.
    const BEFORE_VERSION_4: FleetDefaults = FleetDefaults {
        replace_after: ReplacePolicy::Never,
    };
    /// Those of a fleet from cluster version 4, which stored none.
    const VERSION_4: FleetDefaults = FleetDefaults {
        replace_after: ReplacePolicy::After(TimeSpan::from_secs(5 * 60)),
    };
    /// Those of a new fleet.
    pub(crate) const CURRENT: FleetDefaults = FleetDefaults::VERSION_4;
}

impl FleetRecord {
    /// The time after which an unhealthy instance is replaced; `None` if it never is.
    pub fn replace_after(&self) -> Option<TimeSpan> {
        let defaults = self.defaults.unwrap_or(FleetDefaults::VERSION_4);
        self.spec.replace_after(defaults.replace_after)
    }
}

/// Stores the defaults of the existing fleets, when a farm at cluster version `from` gets them.
pub(crate) fn store_for_existing(ledger: &mut Ledger, from: u32) {
    let has_passed_4 = from >= Feature::InstanceReplacement.cluster_version();
    let names: Vec<FleetName> = ledger.fleets.keys().cloned().collect();
    for name in names {
        // Fleets did not record their age, but images and teams did. A doubt must not erase a disk.
        let spec = &ledger.fleets.get(&name).expect("listed above").spec;
        let is_recent = match ledger.images.get(&spec.channel.image) {
            Some(image) => image.is_strict,
            None => ledger
                .teams
                .get(&spec.team)
                .is_some_and(|team| team.start.is_some()),
        };
        let fleet = ledger.fleets.get_mut(&name).expect("listed above");
        fleet.defaults = Some(match has_passed_4 && is_recent {
            true => FleetDefaults::VERSION_4,
            false => FleetDefaults::BEFORE_VERSION_4,
        });
    }
}
