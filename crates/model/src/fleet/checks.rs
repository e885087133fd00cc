//! Which port and health check each instance of an Azure fleet has.
//!
//! A scale set's tags have room for one check. While instances differ, the ledger therefore lists
//! them, and gives the list to every worker that probes them.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::names::InstanceName;
use crate::resource::InstanceProfile;

/// Instances by their profile. One that is not listed has the check of its set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AssignedChecks {
    /// The number of a command at which the list was current, or 0 if the fleet never had one.
    pub as_of: u64,
    /// No instance is in two groups.
    pub groups: Vec<(InstanceProfile, BTreeSet<InstanceName>)>,
}

impl AssignedChecks {
    /// Moves instances to a profile, or forgets them.
    pub fn assign(&mut self, names: BTreeSet<InstanceName>, profile: Option<InstanceProfile>) {
        for (_, members) in &mut self.groups {
            members.retain(|name| !names.contains(name));
        }
        match self
            .groups
            .iter_mut()
            .find(|(own, _)| Some(own) == profile.as_ref())
        {
            Some((_, members)) => members.extend(names),
            None => self.groups.extend(profile.map(|profile| (profile, names))),
        }
        self.groups.retain(|(_, members)| !members.is_empty());
    }
}
