//! Tells the farm's resources from those of another farm in the same gallery or resource group.
//!
//! Run numbers, cache keys and fleet names repeat across farms, and so do the names made from them.
//! Resources with such names carry the farm's id in a tag. One without the tag is from before
//! cluster version 4, and may belong to any farm.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use oast_model::azure::rules::RESOURCE_TAGS_MAX;
use oast_model::pipeline::OsFamily;
use oast_worker::fleets::fleet::{EXECUTION_TAG, OWNER_TAG};
use serde_json::Value;

/// The tag that names a resource's farm.
pub(crate) const FARM: &str = "oast-farm";

/// The id of the worker's farm, once the leader has sent it. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct FarmOwner(Arc<Mutex<Option<String>>>);

impl FarmOwner {
    pub(crate) fn set(&self, farm: &str) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(farm.to_owned());
    }

    pub(crate) fn id(&self) -> Option<String> {
        let id = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        id.clone()
    }

    /// Adds the farm's tag to a JSON object of tags.
    pub(crate) fn tagged(&self, mut tags: Value) -> Value {
        if let Some(id) = self.id() {
            tags[FARM] = id.into();
        }
        tags
    }

    /// Whether a resource has another farm's tag.
    pub(crate) fn is_foreign(&self, resource: &Value) -> bool {
        self.is_other(resource["tags"][FARM].as_str())
    }

    /// Whether these are the tags of another farm's resource.
    pub(crate) fn has_foreign_tag(&self, tags: &BTreeMap<String, String>) -> bool {
        self.is_other(tags.get(FARM).map(String::as_str))
    }

    fn is_other(&self, tag: Option<&str>) -> bool {
        tag.is_some() && tag != self.id().as_deref()
    }
}

/// The tag with the default size of a scale set's OS disks in GiB. Sets of earlier versions lack it.
pub(crate) const OS_DISK: &str = "oast-os-disk";

/// Whether Windows Update is off in the VMs of a set with these tags. Sets of earlier versions and
/// adopted ones keep Azure's default, because their owners may rely on it.
pub(crate) fn takes_no_updates(os: OsFamily, tags: &BTreeMap<String, String>) -> bool {
    os == OsFamily::Windows && tags.contains_key(OS_DISK)
}

/// Drops the optional tags from a scale set that needs all of its tags for something else.
pub(crate) fn make_room(tags: &mut BTreeMap<String, String>) {
    for optional in [EXECUTION_TAG, OS_DISK, OWNER_TAG, FARM] {
        if tags.len() > RESOURCE_TAGS_MAX {
            tags.remove(optional);
        }
    }
}
