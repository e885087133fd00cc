//! Galleries, image definitions, and versions that are replicated to their regions.
//!
//! A version's operation takes eleven to thirteen minutes, during which its regions become ready
//! one by one. A fault rule can make a region fail permanently or be late. If it is late, the
//! operation succeeds while the region is still replicating, and a VM there gets
//! `GalleryImageNotFound`.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::{Rules, disk};
use crate::faults::Effect;
use crate::kind::{Kind, region};
use crate::operations::Operation;
use crate::rejections::AzureRejection;
use crate::state::{Replica, Replicas, State};
use crate::store::Resource;
use crate::time::Moment;
use crate::wire::http::Method;
use crate::wire::json;
use crate::wire::problem::Problem;
use crate::world::{Call, World};

const GIB: u64 = 1 << 30;
const WRITE: &str = "PUT /galleries/{}/images/{}/versions/{}";
const WRITE_SHALLOW: &str = "PUT /galleries/{}/images/{}/versions/{} (shallow)";

fn is_shallow(version: &Value) -> bool {
    json::text(version, "properties.publishingProfile.replicationMode") == Some("Shallow")
}

/// The versions that were made from a disk, snapshot or managed image.
fn versions_of<'w>(world: &'w World, source: &'w Resource) -> impl Iterator<Item = &'w Resource> {
    let versions = world.store.of_kind("/subscriptions", Kind::Version);
    versions.filter(move |version| {
        let storage = &version.body["properties"]["storageProfile"];
        let id = json::text(storage, "source.id");
        let id = id.or_else(|| json::text(storage, "osDiskImage.source.id"));
        id.is_some_and(|id| id.eq_ignore_ascii_case(&source.id))
    })
}

/// Checks that no shallow version reads from a resource that is to be deleted.
pub(super) fn check_not_shallow_source(world: &World, source: &Resource) -> Result<(), Problem> {
    let is_read = versions_of(world, source).any(|version| is_shallow(&version.body));
    AzureRejection::ShallowSourceInUse.when(is_read, world, &[&source.id])
}

fn check_immutable(old: Option<&Resource>, body: &Value, fixed: &[&str]) -> Result<State, Problem> {
    let changed = |path: &&&str| {
        let path = format!("properties.{path}");
        old.is_some_and(|old| json::at(&old.body, &path) != json::at(body, &path))
    };
    match fixed.iter().find(changed) {
        Some(path) => Err(Problem::immutable_property(path)),
        None => Ok(State::Plain),
    }
}

fn check_no_children(world: &World, resource: &Resource, kind: Kind) -> Result<(), Problem> {
    match world.store.of_kind(&resource.key(), kind).next() {
        None => Ok(()),
        Some(_) => Err(Problem::new(
            409,
            "CannotDeleteResource",
            "Can not delete resource before nested resources are deleted.",
        )),
    }
}

pub(super) struct Galleries;

impl Rules for Galleries {
    fn check(
        &self,
        _world: &mut World,
        _call: &Call<'_>,
        old: Option<&Resource>,
        body: &mut Value,
    ) -> Result<State, Problem> {
        check_immutable(old, body, &[])
    }

    fn write_takes(&self, _fresh: bool, method: Method) -> Option<&'static str> {
        Some(match method {
            Method::Patch => "PATCH /galleries/{}",
            _ => "PUT /galleries/{}",
        })
    }

    fn delete_takes(&self) -> Option<&'static str> {
        Some("DELETE /galleries/{}")
    }

    fn removable(&self, world: &World, resource: &Resource) -> Result<(), Problem> {
        check_no_children(world, resource, Kind::Definition)
    }

    fn show(&self, _world: &World, resource: &Resource, _expand: &str, body: &mut Value) {
        let subscription = resource.id.split('/').nth(2).unwrap_or_default();
        let unique = format!("{subscription}-{}", resource.name.to_uppercase());
        json::set(body, "properties.identifier.uniqueName", unique);
    }
}

pub(super) struct Definitions;

impl Rules for Definitions {
    fn check(
        &self,
        world: &mut World,
        call: &Call<'_>,
        old: Option<&Resource>,
        body: &mut Value,
    ) -> Result<State, Problem> {
        if json::at(body, "properties.identifier").is_none() {
            return Err(Problem::required("galleryImage.properties.identifier"));
        }
        json::default(body, "properties.hyperVGeneration", "V1");
        json::default(body, "properties.architecture", "x64");
        let identifier = json::at(body, "properties.identifier");
        let gallery = crate::store::key(&call.target.parent().id());
        let taken = world
            .store
            .of_kind(&gallery, Kind::Definition)
            .any(|other| {
                other.key() != call.key
                    && json::at(&other.body, "properties.identifier") == identifier
            });
        if taken {
            return Err(Problem::new(
                409,
                "Conflict",
                "A gallery image with the same publisher, offer and sku already exists in the gallery.",
            ));
        }
        let fixed = ["osType", "osState", "hyperVGeneration", "identifier"];
        check_immutable(old, body, &fixed)
    }

    fn write_takes(&self, _fresh: bool, method: Method) -> Option<&'static str> {
        Some(match method {
            Method::Patch => "PATCH /galleries/{}/images/{}",
            _ => "PUT /galleries/{}/images/{}",
        })
    }

    fn delete_takes(&self) -> Option<&'static str> {
        Some("DELETE /galleries/{}/images/{}")
    }

    fn removable(&self, world: &World, resource: &Resource) -> Result<(), Problem> {
        check_no_children(world, resource, Kind::Version)
    }

    fn show(&self, _world: &World, _resource: &Resource, _expand: &str, _body: &mut Value) {}
}

pub(super) struct Versions;

impl Rules for Versions {
    fn check(
        &self,
        world: &mut World,
        call: &Call<'_>,
        old: Option<&Resource>,
        body: &mut Value,
    ) -> Result<State, Problem> {
        let parts: Vec<&str> = call.target.name().split('.').collect();
        let whole = |part: &&str| part.parse::<u32>().is_ok_and(|n| n <= i32::MAX as u32);
        if parts.len() != 3 || !parts.iter().all(whole) {
            return Err(Problem::parameter(
                "galleryImageVersionName",
                format!(
                    "The provided gallery image version name '{}' is invalid: it must follow the pattern Major.Minor.Patch with 32-bit numbers.",
                    call.target.name()
                ),
            ));
        }
        let (bytes, blob) = source(world, call, old, body)?;
        let home = match old {
            Some(old) => old.location.clone(),
            None => region(json::text(body, "location").unwrap_or("westeurope")),
        };
        if json::list(body, "properties.publishingProfile.targetRegions").is_empty() {
            let all = json!([{"name": home, "regionalReplicaCount": 1}]);
            json::set(body, "properties.publishingProfile.targetRegions", all);
        }
        let before = match old.map(|old| &old.state) {
            Some(State::Version(replicas)) => (**replicas).clone(),
            _ => Replicas::default(),
        };
        let targets = json::list(body, "properties.publishingProfile.targetRegions");
        let names: Vec<String> = targets
            .iter()
            .map(|target| region(json::text(target, "name").unwrap_or_default()))
            .collect();
        let dropped = before.regions.keys().any(|known| !names.contains(known));
        if dropped && is_deletion_blocked(old) {
            return Err(deletion_blocked_error());
        }
        let disk = json::text(body, "properties.storageProfile.osDiskImage.source.id");
        let mut after = Replicas {
            plan: disk.and_then(|id| super::boot_source::BootSource::from_id(world, id).plan),
            regions: BTreeMap::new(),
            bytes,
            blob,
        };
        let is_plain = |target: &Value| {
            target["encryption"].is_null()
                && json::number(target, "regionalReplicaCount") <= Some(1)
        };
        let is_single = names == [home] && targets.iter().all(is_plain);
        AzureRejection::ShallowReplicas.when(is_shallow(body) && !is_single, world, &[])?;
        let row = if is_shallow(body) {
            WRITE_SHALLOW
        } else {
            WRITE
        };
        let fastest = world.durations.recorded(row).min * world.durations.per_mille / 1000;
        let wanted = |effect: &Effect| matches!(effect, Effect::Region { .. });
        let effects = world.faults.fire(call.request, &mut world.dice, wanted);
        for name in names {
            let fresh = Replica {
                began: world.now,
                ready: world.now.after(world.dice.between(fastest / 2, fastest)),
                failed: false,
            };
            let kept = before
                .regions
                .get(&name)
                .filter(|kept| !kept.failed)
                .cloned();
            let mut replica = kept.unwrap_or(fresh);
            for effect in &effects {
                if let Effect::Region {
                    name: about,
                    failed,
                    later_ms,
                } = effect
                    && *about == name
                {
                    replica.failed = *failed;
                    // Delay it beyond the longest recorded operation.
                    let longest = world.durations.recorded(WRITE).max;
                    let longest = longest * world.durations.per_mille / 1000;
                    replica.ready = replica.ready.max(world.now.after(longest + later_ms));
                }
            }
            after.regions.insert(name, replica);
        }
        let profile = "properties.publishingProfile";
        json::default(body, &format!("{profile}.replicaCount"), 1);
        json::default(body, &format!("{profile}.excludeFromLatest"), false);
        json::default(
            body,
            &format!("{profile}.storageAccountType"),
            "Standard_LRS",
        );
        json::default(body, &format!("{profile}.replicationMode"), "Full");
        json::default(
            body,
            "properties.safetyProfile.allowDeletionOfReplicatedLocations",
            true,
        );
        Ok(State::Version(Box::new(after)))
    }

    fn write_takes(&self, _fresh: bool, method: Method) -> Option<&'static str> {
        Some(match method {
            Method::Patch => "PATCH /galleries/{}/images/{}/versions/{}",
            _ => WRITE,
        })
    }

    fn write_ms(&self, world: &mut World, call: &Call<'_>) -> Option<u64> {
        let stored = world.store.get(&call.key)?;
        let is_quick = is_shallow(&stored.body) && call.request.method == Method::Put;
        is_quick.then(|| world.durations.sample(WRITE_SHALLOW, &mut world.dice))
    }

    fn delete_takes(&self) -> Option<&'static str> {
        Some("DELETE /galleries/{}/images/{}/versions/{}")
    }

    fn removable(&self, _world: &World, resource: &Resource) -> Result<(), Problem> {
        match is_deletion_blocked(Some(resource)) {
            true => Err(deletion_blocked_error()),
            false => Ok(()),
        }
    }

    fn removed(&self, world: &mut World, resource: &Resource) {
        disk::removed(world, resource);
    }

    fn written(&self, world: &mut World, operation: &Operation) -> Result<(), Problem> {
        let Some(resource) = world.store.get(&operation.key) else {
            return Ok(());
        };
        let State::Version(replicas) = &resource.state else {
            return Ok(());
        };
        // The version fails if its home region fails; other regions fail independently.
        match replicas.regions.get(&resource.location) {
            Some(home) if home.failed => Err(Problem::new(
                409,
                "ReplicationJobFailed",
                format!("Replication to region '{}' failed.", resource.location),
            )),
            _ => Ok(()),
        }
    }

    fn show(&self, world: &World, resource: &Resource, expand: &str, body: &mut Value) {
        let State::Version(replicas) = &resource.state else {
            return;
        };
        json::set(
            body,
            "properties.publishingProfile.publishedDate",
            resource.created.rfc3339(),
        );
        json::set(
            body,
            "properties.storageProfile.osDiskImage.sizeInGB",
            replicas.bytes.div_ceil(GIB),
        );
        json::default(
            body,
            "properties.storageProfile.osDiskImage.hostCaching",
            "ReadOnly",
        );
        json::set(
            body,
            "properties.safetyProfile.reportedForPolicyViolation",
            false,
        );
        if !expand.eq_ignore_ascii_case("ReplicationStatus") {
            return;
        }
        let now = world.now;
        let one = |(name, replica): (&String, &Replica)| {
            let (state, progress) = replica.state(now);
            let details = match state {
                "Failed" => "Replication to this region failed.",
                _ => "",
            };
            json!({"region": name, "state": state, "details": details, "progress": progress})
        };
        let summary: Vec<Value> = replicas.regions.iter().map(one).collect();
        let states: Vec<&str> = replicas.regions.values().map(|r| r.state(now).0).collect();
        let all = |wanted: &str| states.iter().all(|state| *state == wanted);
        let aggregated = match () {
            () if states.contains(&"Failed") => "Failed",
            () if all("Completed") => "Completed",
            () => "InProgress",
        };
        let status = json!({"aggregatedState": aggregated, "summary": summary});
        json::set(body, "properties.replicationStatus", status);
    }
}

impl Replica {
    fn state(&self, now: Moment) -> (&'static str, u64) {
        if self.failed && self.ready <= now {
            ("Failed", 0)
        } else if self.ready <= now {
            ("Completed", 100)
        } else {
            let whole = self.ready.since(self.began).max(1);
            ("Replicating", (now.since(self.began) * 100 / whole).min(99))
        }
    }
}

fn is_deletion_blocked(resource: Option<&Resource>) -> bool {
    let path = "properties.safetyProfile.allowDeletionOfReplicatedLocations";
    resource.is_some_and(|resource| json::at(&resource.body, path) == Some(&json!(false)))
}

fn deletion_blocked_error() -> Problem {
    Problem::not_allowed(
        "Deletion of replicated locations is not allowed for this gallery image version: set safetyProfile.allowDeletionOfReplicatedLocations to true first.",
    )
}

/// Validates a version's source and returns its size and the blob with its contents.
fn source(
    world: &World,
    call: &Call<'_>,
    old: Option<&Resource>,
    body: &Value,
) -> Result<(u64, Option<String>), Problem> {
    let profile = "properties.storageProfile";
    let given = |path: &str| json::text(body, &format!("{profile}.{path}"));
    let id = given("source.id")
        .or_else(|| given("source.virtualMachineId"))
        .or_else(|| given("osDiskImage.source.id"))
        .ok_or_else(|| Problem::required("galleryArtifactSource"))?;
    if let Some(old) = old {
        let before = json::at(&old.body, &format!("{profile}.source"));
        if before != json::at(body, &format!("{profile}.source")) {
            return Err(Problem::immutable_property(
                "galleryImageVersion.properties.storageProfile.source",
            ));
        }
        return Ok(match &old.state {
            State::Version(replicas) => (replicas.bytes, replicas.blob.clone()),
            _ => (0, None),
        });
    }
    let Some(from) = world.store.by_id(id) else {
        return Err(Problem::new(
            404,
            "NotFound",
            format!("The source '{id}' of the gallery image version was not found."),
        ));
    };
    let definition = world.store.by_id(&call.target.parent().id());
    let state = definition.and_then(|d| json::text(&d.body, "properties.osState"));
    if from.kind == Kind::Image {
        super::admission::version_of_image(world, call, from)?;
        let is_busy = versions_of(world, from).any(|other| other.provisioning == "Creating");
        AzureRejection::SourceImageBusy.when(is_busy, world, &[id])?;
    }
    match from.kind {
        Kind::Disk | Kind::Snapshot => {
            super::admission::version(world, call, body, from)?;
            let blob = disk::media(from).and_then(|media| media.blob.clone());
            disk::check_usable(world, from).map(|bytes| (bytes, blob))
        }
        Kind::Machine if state == Some("Generalized") && !super::machine::is_generalized(from) => {
            Err(Problem::not_allowed(format!(
                "The VM '{}' is not generalized: a version of a generalized image definition needs a generalized source.",
                from.name
            )))
        }
        Kind::Image | Kind::Machine | Kind::Version => {
            let bytes = match &from.state {
                State::Version(content) => content.bytes,
                _ => 30 * GIB,
            };
            Ok((bytes, super::provisioning::blob_of(world, id).cloned()))
        }
        _ => Err(Problem::parameter(
            "galleryArtifactSource",
            format!(
                "The source '{id}' is neither an image, a version, a VM, a disk nor a snapshot."
            ),
        )),
    }
}

/// Checks that an image can be used in a region. It may be a version, a definition (meaning its
/// latest version) or a managed image.
///
/// # Errors
/// The image does not exist or is not yet available there.
pub(super) fn image_usable(world: &World, id: &str, place: &str) -> Result<(), Problem> {
    let missing = || {
        Problem::new(
            404,
            "GalleryImageNotFound",
            format!(
                "The gallery image {id} is not available in {place} region. Please contact image owner to replicate to this region, or change your requested region."
            ),
        )
        .with_target("imageReference")
    };
    let there = |version: &Resource| match &version.state {
        State::Version(replicas) => replicas
            .regions
            .get(place)
            .is_some_and(|replica| replica.state(world.now).0 == "Completed"),
        _ => false,
    };
    let gallery = id.to_ascii_lowercase().contains("/galleries/");
    let Some(resource) = world.store.by_id(id) else {
        return Err(match gallery {
            true => missing(),
            false => Problem::new(
                404,
                "NotFound",
                format!("The Image '{id}' cannot be found in '{place}' region."),
            )
            .with_target("imageReference"),
        });
    };
    let usable = match resource.kind {
        Kind::Version => there(resource),
        Kind::Definition => world
            .store
            .of_kind(&resource.key(), Kind::Version)
            .any(|version| {
                let path = "properties.publishingProfile.excludeFromLatest";
                there(version) && json::at(&version.body, path) != Some(&json!(true))
            }),
        Kind::Image => resource.provisioning == "Succeeded" && resource.location == place,
        _ => false,
    };
    match usable {
        true => Ok(()),
        false => Err(missing()),
    }
}
