//! Galleries, image definitions, versions and their replication status.
//!
//! A `Succeeded` version is not necessarily usable. Each region reports its own replication status,
//! and rejects VMs (`GalleryImageNotFound`) until that is `Completed`.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::models;
use crate::call::{ArmCall, ArmName, GroupScope};
use crate::problem::AzureError;
use crate::sdk::capture_call;

/// Creates or updates a gallery.
pub fn put(
    scope: &GroupScope,
    name: &ArmName,
    gallery: models::Gallery,
) -> Result<ArmCall, AzureError> {
    capture_call(|client| {
        let galleries = client.galleries_client();
        galleries
            .create_or_update(&scope.subscription, &scope.group, name, gallery)
            .send()
    })
}

/// Reads a gallery.
pub fn get(scope: &GroupScope, name: &ArmName) -> Result<ArmCall, AzureError> {
    capture_call(|client| {
        let galleries = client.galleries_client();
        galleries
            .get(&scope.subscription, &scope.group, name)
            .send()
    })
}

/// Deletes a gallery, which has to be empty.
pub fn delete(scope: &GroupScope, name: &ArmName) -> Result<ArmCall, AzureError> {
    capture_call(|client| {
        let galleries = client.galleries_client();
        galleries
            .delete(&scope.subscription, &scope.group, name)
            .send()
    })
}

/// An image definition: a gallery and a name in it.
#[derive(Clone, Debug)]
pub struct ImageDefinition {
    /// The group of the gallery.
    pub scope: GroupScope,
    /// The gallery.
    pub gallery: ArmName,
    /// The definition.
    pub image: ArmName,
}

impl ImageDefinition {
    /// Creates or updates the definition.
    pub fn put(&self, image: models::GalleryImage) -> Result<ArmCall, AzureError> {
        let GroupScope {
            subscription,
            group,
        } = &self.scope;
        capture_call(|client| {
            let images = client.gallery_images_client();
            images
                .create_or_update(subscription, group, &self.gallery, &self.image, image)
                .send()
        })
    }

    /// Reads the definition.
    pub fn get(&self) -> Result<ArmCall, AzureError> {
        let GroupScope {
            subscription,
            group,
        } = &self.scope;
        capture_call(|client| {
            let images = client.gallery_images_client();
            images
                .get(subscription, group, &self.gallery, &self.image)
                .send()
        })
    }

    /// Deletes the definition, which must have no versions.
    pub fn delete(&self) -> Result<ArmCall, AzureError> {
        let GroupScope {
            subscription,
            group,
        } = &self.scope;
        capture_call(|client| {
            let images = client.gallery_images_client();
            images
                .delete(subscription, group, &self.gallery, &self.image)
                .send()
        })
    }

    /// Creates a version, or updates its regions.
    pub fn put_version(
        &self,
        name: &ArmName,
        version: models::GalleryImageVersion,
    ) -> Result<ArmCall, AzureError> {
        let GroupScope {
            subscription,
            group,
        } = &self.scope;
        capture_call(|client| {
            let versions = client.gallery_image_versions_client();
            versions
                .create_or_update(
                    subscription,
                    group,
                    &self.gallery,
                    &self.image,
                    name,
                    version,
                )
                .send()
        })
    }

    /// Reads a version with its replication status.
    pub fn get_version(&self, name: &ArmName) -> Result<ArmCall, AzureError> {
        let GroupScope {
            subscription,
            group,
        } = &self.scope;
        capture_call(|client| {
            let versions = client.gallery_image_versions_client();
            versions
                .get(subscription, group, &self.gallery, &self.image, name)
                .expand("ReplicationStatus")
                .send()
        })
    }

    /// Deletes a version.
    pub fn delete_version(&self, name: &ArmName) -> Result<ArmCall, AzureError> {
        let GroupScope {
            subscription,
            group,
        } = &self.scope;
        capture_call(|client| {
            let versions = client.gallery_image_versions_client();
            versions
                .delete(subscription, group, &self.gallery, &self.image, name)
                .send()
        })
    }

    /// Lists the versions.
    pub fn list_versions(&self) -> Result<ArmCall, AzureError> {
        let GroupScope {
            subscription,
            group,
        } = &self.scope;
        capture_call(|client| {
            let versions = client.gallery_image_versions_client();
            let mut pages = versions
                .list_by_gallery_image(subscription, group, &self.gallery, &self.image)
                .into_stream();
            async move { futures_util::StreamExt::next(&mut pages).await }
        })
    }
}

/// A version of a disk, snapshot or managed image, copied to regions. The first is the home region.
///
/// It is excluded from `latest`, because the farm decides which version runs where.
pub fn version_of(
    source_id: &str,
    regions: &[String],
    replicas: u32,
    tags: &Value,
) -> Result<models::GalleryImageVersion, AzureError> {
    let home = regions.first().map(String::as_str).unwrap_or_default();
    let target = |region: &String| json!({"name": region, "regionalReplicaCount": replicas, "excludeFromLatest": true});
    let storage = match source_id.to_ascii_lowercase().split('/').nth(7) {
        Some("images") => json!({"source": {"id": source_id}}),
        _ => json!({"osDiskImage": {"source": {"id": source_id}}}),
    };
    super::parse_model(json!({
        "location": home,
        "tags": tags,
        "properties": {
            "publishingProfile": {
                "targetRegions": regions.iter().map(target).collect::<Vec<_>>(),
                "excludeFromLatest": true,
            },
            "storageProfile": storage,
            "safetyProfile": {"allowDeletionOfReplicatedLocations": true},
        },
    }))
}

/// A region's copy of a version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RegionReplica {
    /// The replica is usable.
    Completed,
    /// Replication is in progress, with its percentage.
    Replicating(u8),
    /// Replication failed, with Azure's message.
    Failed(String),
    /// Azure reports no state, or an unrecognized one.
    Unknown(String),
}

/// The replication status by normalized region name, such as `westeurope`.
#[must_use]
pub fn replicas_by_region(version: &Value) -> BTreeMap<String, RegionReplica> {
    let summary = version.pointer("/properties/replicationStatus/summary");
    let summary = summary.and_then(Value::as_array);
    let mut copies = BTreeMap::new();
    for one in summary.into_iter().flatten() {
        let state = super::str_at(one, "/state").unwrap_or_default();
        let copy = match state {
            "Completed" => RegionReplica::Completed,
            "Replicating" => {
                let progress = one.get("progress").and_then(Value::as_u64);
                RegionReplica::Replicating(u8::try_from(progress.unwrap_or(0)).unwrap_or(100))
            }
            "Failed" => {
                let details = super::str_at(one, "/details").unwrap_or("no details");
                RegionReplica::Failed(details.to_owned())
            }
            other => RegionReplica::Unknown(other.to_owned()),
        };
        let region = super::str_at(one, "/region").unwrap_or_default();
        copies.insert(normalize_region(region), copy);
    }
    copies
}

/// Normalizes a region name: `West Europe` becomes `westeurope`.
#[must_use]
pub fn normalize_region(region: &str) -> String {
    let characters = region.chars().filter(|c| !c.is_whitespace());
    characters.collect::<String>().to_ascii_lowercase()
}
