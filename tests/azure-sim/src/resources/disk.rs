//! Disks and snapshots, and SAS URLs for their contents.
//!
//! ```text
//! createOption Upload:  ReadyToUpload -beginGetAccess-> ActiveUpload -endGetAccess-> Unattached
//! any other:            Unattached -beginGetAccess-> ActiveSAS -endGetAccess, expiry-> Unattached
//!                       Unattached <-> Attached | Reserved, depending on its VM
//! ```

use serde_json::{Value, json};

use super::{Rules, gallery, start_action, tick_at};
use crate::kind::Kind;
use crate::operations::Operation;
use crate::rejections::AzureRejection;
use crate::state::{Access, Act, AgentState, Media, State, Tick};
use crate::store::Resource;
use crate::time::{Moment, Pace};
use crate::wire::http::{Method, Reply};
use crate::wire::json;
use crate::wire::problem::Problem;
use crate::world::{Call, World};

const GIB: u64 = 1 << 30;
/// The footer of a fixed VHD.
const FOOTER: u64 = 512;
/// The allowed upload sizes, including the footer.
const UPLOAD: std::ops::RangeInclusive<u64> = 20_972_032..=35_183_298_347_520;
/// The disk size of a marketplace image.
const DEFAULT_GIB: u64 = 30;

impl Media {
    fn state(&self, now: Moment) -> &'static str {
        match self.access {
            Access::ReadyToUpload => "ReadyToUpload",
            Access::Uploading => "ActiveUpload",
            Access::Reading(until) if until > now => "ActiveSAS",
            _ if self.attached_to.is_none() => "Unattached",
            _ if self.reserved => "Reserved",
            _ => "Attached",
        }
    }
}

/// The state of a disk or snapshot.
#[must_use]
pub(super) fn media(resource: &Resource) -> Option<&Media> {
    match &resource.state {
        State::Disk(media) => Some(media),
        _ => None,
    }
}

fn media_mut(resource: &mut Resource) -> Option<&mut Media> {
    match &mut resource.state {
        State::Disk(media) => Some(media),
        _ => None,
    }
}

/// Checks that a disk can be used as a source: its upload is complete and is a valid VHD.
///
/// # Errors
/// The reason why it cannot be used.
pub(super) fn check_usable(world: &World, resource: &Resource) -> Result<u64, Problem> {
    let Some(media) = media(resource) else {
        return Err(Problem::parameter(
            "sourceResourceId",
            format!("{} is no disk or snapshot.", resource.id),
        ));
    };
    if matches!(media.access, Access::ReadyToUpload | Access::Uploading) {
        return Err(Problem::not_allowed(format!(
            "Disk '{}' is in state '{}': its upload has to be completed by a call of endGetAccess before it can be used.",
            resource.name,
            media.state(world.now)
        )));
    }
    if let (Some(upload), Some(blob)) = (media.upload_bytes, &media.blob)
        && let Some(wrong) = world.blobs.vhd_fault(blob, upload, &resource.name)
    {
        return Err(Problem::parameter("vhd", wrong));
    }
    Ok(media.bytes)
}

/// The state of a disk that is created with a VM.
pub(super) fn attached(world: &mut World, gib: u64, vm: &str) -> State {
    State::Disk(Box::new(Media {
        bytes: gib * GIB,
        blob: None,
        attached_to: Some(vm.to_owned()),
        reserved: false,
        agent: AgentState::default(),
        access: Access::None,
        unique_id: world.dice.guid(),
        upload_bytes: None,
    }))
}

/// Clears the agent's state on a disk, as deprovisioning does.
pub(super) fn clear_agent_state(world: &mut World, disk: &str) {
    let found = world.store.get_mut(&crate::store::key(disk));
    if let Some(media) = found.and_then(media_mut) {
        media.agent.deprovision();
    }
}

pub(super) struct Disks;

impl Rules for Disks {
    fn check(
        &self,
        world: &mut World,
        call: &Call<'_>,
        old: Option<&Resource>,
        body: &mut Value,
    ) -> Result<State, Problem> {
        json::default(body, "sku.name", "Standard_LRS");
        check(world, call, old, body)
    }

    fn write_takes(&self, _fresh: bool, method: Method) -> Option<&'static str> {
        Some(match method {
            Method::Patch => "PATCH /disks/{}",
            _ => "PUT /disks/{}",
        })
    }

    fn delete_takes(&self) -> Option<&'static str> {
        Some("DELETE /disks/{}")
    }

    fn removable(&self, world: &World, resource: &Resource) -> Result<(), Problem> {
        gallery::check_not_shallow_source(world, resource)?;
        removable(world, resource)
    }

    fn removed(&self, world: &mut World, resource: &Resource) {
        removed(world, resource);
    }

    fn show(&self, world: &World, resource: &Resource, _expand: &str, body: &mut Value) {
        show(world, resource, body);
        let Some(media) = media(resource) else {
            return;
        };
        json::default(body, "properties.diskIOPSReadWrite", 500);
        json::default(body, "properties.diskMBpsReadWrite", 60);
        if let Some(vm) = &media.attached_to {
            body["managedBy"] = json!(vm);
        }
    }

    fn actions(&self) -> &'static [&'static str] {
        &["begingetaccess", "endgetaccess"]
    }

    fn act(&self, world: &mut World, call: &Call<'_>) -> Result<Reply, Problem> {
        act(world, call, "disks")
    }

    fn acted(
        &self,
        world: &mut World,
        operation: &Operation,
        act: &Act,
    ) -> Result<Option<Value>, Problem> {
        Ok(acted(world, &operation.key, act))
    }

    fn tick(&self, world: &mut World, key: &str, tick: Tick) {
        access_ends(world, key, &tick);
    }
}

pub(super) struct Snapshots;

impl Rules for Snapshots {
    fn check(
        &self,
        world: &mut World,
        call: &Call<'_>,
        old: Option<&Resource>,
        body: &mut Value,
    ) -> Result<State, Problem> {
        json::default(body, "sku.name", "Standard_LRS");
        json::default(body, "properties.incremental", false);
        check(world, call, old, body)
    }

    fn write_takes(&self, _fresh: bool, method: Method) -> Option<&'static str> {
        Some(match method {
            Method::Patch => "PATCH /snapshots/{}",
            _ => "PUT /snapshots/{}",
        })
    }

    fn delete_takes(&self) -> Option<&'static str> {
        Some("DELETE /snapshots/{}")
    }

    fn removable(&self, world: &World, resource: &Resource) -> Result<(), Problem> {
        removable(world, resource)
    }

    fn removed(&self, world: &mut World, resource: &Resource) {
        removed(world, resource);
    }

    fn show(&self, world: &World, resource: &Resource, _expand: &str, body: &mut Value) {
        show(world, resource, body);
    }

    fn actions(&self) -> &'static [&'static str] {
        &["begingetaccess", "endgetaccess"]
    }

    fn act(&self, world: &mut World, call: &Call<'_>) -> Result<Reply, Problem> {
        act(world, call, "snapshots")
    }

    fn acted(
        &self,
        world: &mut World,
        operation: &Operation,
        act: &Act,
    ) -> Result<Option<Value>, Problem> {
        Ok(acted(world, &operation.key, act))
    }

    fn tick(&self, world: &mut World, key: &str, tick: Tick) {
        access_ends(world, key, &tick);
    }
}

/// Validates a new or changed disk or snapshot.
fn check(
    world: &mut World,
    call: &Call<'_>,
    old: Option<&Resource>,
    body: &mut Value,
) -> Result<State, Problem> {
    if let Some(old) = old {
        return check_update(old, body);
    }
    let option = json::text(body, "properties.creationData.createOption").unwrap_or_default();
    let wanted = json::number(body, "properties.diskSizeGB").map(|gib| gib * GIB);
    let mut media = Media {
        bytes: wanted.unwrap_or_default(),
        blob: None,
        attached_to: None,
        reserved: false,
        agent: AgentState::default(),
        access: Access::None,
        unique_id: String::new(),
        upload_bytes: None,
    };
    match option {
        "Empty" if call.kind == Kind::Disk => {
            if wanted.is_none() {
                return Err(Problem::required("disk.diskSizeGB"));
            }
        }
        "Upload" => {
            let security = json::text(body, "properties.securityProfile.securityType");
            AzureRejection::UploadSecurity.when(
                security == Some("TrustedLaunch"),
                world,
                &[option],
            )?;
            let size = json::number(body, "properties.creationData.uploadSizeBytes")
                .ok_or_else(|| Problem::required("creationData.uploadSizeBytes"))?;
            if !UPLOAD.contains(&size) || size % 512 != 0 {
                return Err(Problem::parameter(
                    "creationData.uploadSizeBytes",
                    format!(
                        "The value '{size}' of parameter creationData.uploadSizeBytes is invalid: it must be a multiple of 512 from {} to {}.",
                        UPLOAD.start(),
                        UPLOAD.end()
                    ),
                ));
            }
            media.bytes = size - FOOTER;
            media.upload_bytes = Some(size);
            media.access = Access::ReadyToUpload;
            media.blob = Some(world.blobs.create(size, &mut world.dice));
        }
        "Copy" | "CopyStart" => {
            let source = json::text(body, "properties.creationData.sourceResourceId")
                .ok_or_else(|| Problem::required("creationData.sourceResourceId"))?
                .to_owned();
            copy(world, &source, wanted, &mut media)?;
            inherit(world, &source, body);
        }
        "FromImage" => {
            let named = |key: &str| json::at(body, &format!("properties.creationData.{key}"));
            if let Some(version) = named("galleryImageReference") {
                let id = json::text(version, "id");
                let id = id.ok_or_else(|| Problem::required("galleryImageReference.id"))?;
                let place = super::region(json::text(body, "location").unwrap_or_default());
                gallery::image_usable(world, id, &place)?;
                let found = world.store.by_id(id);
                if let Some(State::Version(version)) = found.map(|found| &found.state) {
                    media.blob.clone_from(&version.blob);
                    media.bytes = media.bytes.max(version.bytes);
                }
            } else if let Some(image) = named("imageReference") {
                let id = json::text(image, "id").unwrap_or_default().to_lowercase();
                let is_managed = id.contains("/microsoft.compute/images/");
                AzureRejection::ManagedImageDisk.when(is_managed, world, &[])?;
                media.bytes = media.bytes.max(DEFAULT_GIB * GIB);
            } else {
                return Err(Problem::required("creationData.imageReference"));
            }
        }
        "Import" => {
            for key in ["sourceUri", "storageAccountId"] {
                if json::text(body, &format!("properties.creationData.{key}")).is_none() {
                    return Err(Problem::required(&format!("creationData.{key}")));
                }
            }
            media.bytes = media.bytes.max(GIB);
        }
        other => {
            return Err(Problem::parameter(
                "creationData.createOption",
                format!(
                    "The value '{other}' of parameter creationData.createOption is not supported here."
                ),
            ));
        }
    }
    media.unique_id = world.dice.guid();
    json::set(body, "properties.diskSizeGB", media.bytes.div_ceil(GIB));
    Ok(State::Disk(Box::new(media)))
}

fn copy(
    world: &World,
    source: &str,
    wanted: Option<u64>,
    media: &mut Media,
) -> Result<(), Problem> {
    let Some(from) = world.store.by_id(source) else {
        return Err(Problem::new(
            404,
            "ResourceNotFound",
            format!("The source resource '{source}' was not found."),
        ));
    };
    let bytes = check_usable(world, from)?;
    if wanted.is_some_and(|wanted| wanted < bytes) {
        return Err(shrink_error());
    }
    media.bytes = wanted.unwrap_or(bytes);
    if let State::Disk(source) = &from.state {
        media.blob.clone_from(&source.blob);
        media.upload_bytes = source.upload_bytes;
        media.agent.clone_from(&source.agent);
    }
    Ok(())
}

/// A copy inherits its source's operating system properties.
fn inherit(world: &World, source: &str, body: &mut Value) {
    for about in [
        "osType",
        "hyperVGeneration",
        "supportedCapabilities",
        "securityProfile",
        "purchasePlan",
    ] {
        let path = format!("properties.{about}");
        let said = world
            .store
            .by_id(source)
            .and_then(|from| json::at(&from.body, &path));
        if let Some(said) = said {
            json::default(body, &path, said.clone());
        }
    }
}

/// Validates an update: a disk's creation data is immutable, and its size can only grow.
fn check_update(old: &Resource, body: &mut Value) -> Result<State, Problem> {
    let before = json::at(&old.body, "properties.creationData");
    let option = |data: Option<&Value>| data.and_then(|d| d.get("createOption")).cloned();
    if option(json::at(body, "properties.creationData")) != option(before) {
        return Err(Problem::immutable_property("creationData.createOption"));
    }
    let mut state = old.state.clone();
    if let State::Disk(media) = &mut state {
        let wanted = json::number(body, "properties.diskSizeGB").map(|gib| gib * GIB);
        if wanted.is_some_and(|wanted| wanted < media.bytes) {
            return Err(shrink_error());
        }
        media.bytes = wanted.unwrap_or(media.bytes);
        json::set(body, "properties.diskSizeGB", media.bytes.div_ceil(GIB));
    }
    Ok(state)
}

fn shrink_error() -> Problem {
    Problem::parameter(
        "disk.diskSizeGB",
        "The new disk size is smaller than the size of the source: a disk cannot be shrunk.",
    )
}

fn removable(world: &World, resource: &Resource) -> Result<(), Problem> {
    let Some(media) = media(resource) else {
        return Ok(());
    };
    if let Some(vm) = &media.attached_to {
        return Err(Problem::not_allowed(format!(
            "Disk {} is attached to VM {vm}.",
            resource.name
        )));
    }
    match media.state(world.now) {
        state @ ("ActiveSAS" | "ActiveUpload") => Err(Problem::not_allowed(format!(
            "Disk {} has an active shared access signature (state {state}): end it by a call of endGetAccess first.",
            resource.name
        ))),
        _ => Ok(()),
    }
}

/// The blob with a resource's content.
pub(super) fn content(resource: &Resource) -> Option<&String> {
    match &resource.state {
        State::Disk(media) => media.blob.as_ref(),
        State::Version(version) => version.blob.as_ref(),
        _ => None,
    }
}

/// Deletes the blob along with the last disk, snapshot, image or version that uses it.
pub(super) fn removed(world: &mut World, resource: &Resource) {
    let Some(blob) = content(resource).cloned() else {
        return;
    };
    let shared = world
        .store
        .all()
        .filter_map(content)
        .any(|other| *other == blob);
    if !shared {
        world.blobs.remove(&blob);
    }
}

fn show(world: &World, resource: &Resource, body: &mut Value) {
    let Some(media) = media(resource) else {
        return;
    };
    let sku = json::text(body, "sku.name").unwrap_or_default();
    let tier = sku.split('_').next().unwrap_or_default().to_owned();
    json::set(body, "sku.tier", tier);
    let set = [
        ("timeCreated", json!(resource.created.rfc3339())),
        ("uniqueId", json!(media.unique_id)),
        ("diskSizeBytes", json!(media.bytes)),
        ("diskState", json!(media.state(world.now))),
    ];
    for (name, value) in set {
        json::set(body, &format!("properties.{name}"), value);
    }
    let default = [
        ("encryption.type", "EncryptionAtRestWithPlatformKey"),
        ("networkAccessPolicy", "AllowAll"),
        ("publicNetworkAccess", "Enabled"),
    ];
    for (name, value) in default {
        json::default(body, &format!("properties.{name}"), value);
    }
}

/// The initial response to a write is a stub without id or type.
#[must_use]
pub(super) fn stub(body: &Value) -> Value {
    let mut stub = body.clone();
    for key in ["id", "type", "managedBy"] {
        json::remove(&mut stub, key);
    }
    for key in ["timeCreated", "uniqueId", "diskSizeBytes", "diskState"] {
        json::remove(&mut stub, &format!("properties.{key}"));
    }
    json::set(&mut stub, "properties.provisioningState", "Updating");
    json::set(&mut stub, "properties.isArmResource", true);
    stub
}

fn act(world: &mut World, call: &Call<'_>, types: &str) -> Result<Reply, Problem> {
    if call.request.method != Method::Post {
        return Err(Problem::no_method(call.request.method.name()));
    }
    let resource = world.store.get(&call.key).expect("it was found visible");
    let media = media(resource).expect("disks and snapshots have media");
    let state = media.state(world.now);
    if call.action() == "endgetaccess" {
        let row = format!("POST /{types}/{{}}/endGetAccess");
        return start_action(world, call, Act::RevokeAccess, &row);
    }
    let body = call.body()?;
    let seconds = json::number(&body, "durationInSeconds")
        .ok_or_else(|| Problem::required("durationInSeconds"))?;
    let write = match json::text(&body, "access") {
        Some("Read") => false,
        Some("Write") => true,
        _ => return Err(Problem::required("access")),
    };
    let refusal = match state {
        "ReadyToUpload" if write => None,
        "ReadyToUpload" | "ActiveUpload" => {
            Some("only write access is given to a disk that waits for its upload")
        }
        _ if write => Some("write access is given only to a disk made with createOption Upload"),
        "Attached" => Some("it is attached to a running VM"),
        _ => None,
    };
    if let Some(why) = refusal {
        return Err(Problem::not_allowed(format!(
            "Access to '{}' in state '{state}' cannot be granted: {why}.",
            resource.name
        )));
    }
    // Bytes move at their real speed, so a faster clock must not shorten a link's life.
    let seconds = match world.clock.pace() {
        Pace::Scaled(factor) => seconds.saturating_mul(factor),
        Pace::Stepped => seconds,
    };
    let act = Act::GrantAccess {
        write,
        seconds,
        base: call.request.base.clone(),
    };
    start_action(
        world,
        call,
        act,
        &format!("POST /{types}/{{}}/beginGetAccess"),
    )
}

fn acted(world: &mut World, key: &str, act: &Act) -> Option<Value> {
    let now = world.now;
    let (blob, bytes) = {
        let media = media(world.store.get(key)?)?;
        (media.blob.clone(), media.bytes)
    };
    match act {
        Act::GrantAccess {
            write,
            seconds,
            base,
        } => {
            // A disk that was never uploaded reads as zeros, so create a blob for it.
            let blob = match blob {
                Some(blob) => blob,
                None => world.blobs.create(bytes + FOOTER, &mut world.dice),
            };
            let until = now.after(seconds * 1000);
            let sas = world
                .blobs
                .grant(&blob, *write, until, base, &mut world.dice);
            let media = media_mut(world.store.get_mut(key)?)?;
            media.blob = Some(blob);
            media.access = match write {
                true => Access::Uploading,
                false => Access::Reading(until),
            };
            if !write {
                tick_at(world, until, key, Tick::AccessEnds);
            }
            Some(json!({"accessSAS": sas}))
        }
        Act::RevokeAccess => {
            let media = media_mut(world.store.get_mut(key)?)?;
            // A disk that has received no upload keeps waiting for one.
            if media.access != Access::ReadyToUpload {
                media.access = Access::None;
            }
            if let Some(blob) = blob {
                world.blobs.revoke(&blob);
            }
            None
        }
        _ => None,
    }
}

fn access_ends(world: &mut World, key: &str, tick: &Tick) {
    if !matches!(tick, Tick::AccessEnds) {
        return;
    }
    let now = world.now;
    if let Some(media) = world.store.get_mut(key).and_then(media_mut)
        && matches!(media.access, Access::Reading(until) if until <= now)
    {
        media.access = Access::None;
    }
}
