//! Checks writes against the table of rejections.

use serde_json::{Value, json};

use super::boot_source::BootSource;
use super::capacity;
use crate::kind::Kind;
use crate::rejections::AzureRejection as Reject;
use crate::store::key;
use crate::wire::json;
use crate::wire::problem::Problem;
use crate::wire::schema::Need;
use crate::world::{Call, World};

const INTERFACES: &str = "/properties/networkProfile/networkInterfaceConfigurations";

/// The first version in which an inline interface has tags.
const INTERFACE_TAGS_VERSION: &str = "2025-04-01";
/// The first version that takes the security type `Standard` without a subscription feature.
const STANDARD_SECURITY_VERSION: &str = "2025-11-01";

/// Checks a body against its published type. The contract is that of 2024-07-01, so the one newer
/// member that is simulated, the tags of an inline interface, is checked as the tags of a resource.
pub(super) fn accept(world: &World, call: &Call<'_>, need: Need) -> Result<Value, Problem> {
    let (mut body, schema) = (call.body()?, call.kind.schema());
    let mut tagged = Vec::new();
    if call.version.as_str() >= INTERFACE_TAGS_VERSION
        && let Some(Value::Array(interfaces)) = body.pointer_mut(INTERFACES)
    {
        for (index, interface) in interfaces.iter_mut().enumerate() {
            let members = interface.as_object_mut();
            if let Some(tags) = members.and_then(|members| members.shift_remove("tags")) {
                let tags = json!({"tags": tags});
                tagged.push((index, world.schema().accept(schema, &tags, Need::Part)?));
            }
        }
    }
    let mut body = world.schema().accept(schema, &body, need)?;
    for (index, tags) in tagged {
        if let Some(interface) = body.pointer_mut(&format!("{INTERFACES}/{index}")) {
            json::merge(interface, &tags);
        }
    }
    Ok(body)
}

/// The rules for any type: tag policies and the kinds of pools.
pub(super) fn resource(world: &World, call: &Call<'_>, body: &Value) -> Result<(), Problem> {
    if !matches!(
        call.kind,
        Kind::Group
            | Kind::Association
            | Kind::Subnet
            | Kind::Instance
            | Kind::Pool
            | Kind::SecurityRule
    ) {
        let interfaces = body.pointer(INTERFACES).and_then(Value::as_array);
        for one in interfaces.into_iter().flatten().chain([body]) {
            let names = || {
                one["tags"]
                    .as_object()
                    .into_iter()
                    .flat_map(|tags| tags.keys())
            };
            let lacks = |tag: &String| !names().any(|name| name.eq_ignore_ascii_case(tag));
            let denied = world.subscription.required_tags.iter().any(lacks);
            Reject::TagPolicy.when(denied, world, &[call.target.name()])?;
        }
    }
    pools(world, body)
}

fn pools(world: &World, value: &Value) -> Result<(), Problem> {
    for (list, owner) in [
        ("loadBalancerBackendAddressPools", "loadbalancers"),
        (
            "applicationGatewayBackendAddressPools",
            "applicationgateways",
        ),
    ] {
        for id in json::list(value, list)
            .iter()
            .filter_map(|pool| pool["id"].as_str())
        {
            Reject::PoolKind.when(!id.to_lowercase().contains(owner), world, &[id, owner])?;
        }
    }
    match value {
        Value::Object(members) => members.values().try_for_each(|one| pools(world, one)),
        Value::Array(items) => items.iter().try_for_each(|one| pools(world, one)),
        _ => Ok(()),
    }
}

/// The rules for a new VM and for the model of a Uniform set.
pub(super) fn profile(world: &World, call: &Call<'_>, body: &Value) -> Result<(), Problem> {
    let profile =
        json::at(body, "properties.virtualMachineProfile").unwrap_or_else(|| &body["properties"]);
    let has = |path| json::at(profile, path).is_some();
    let text = |path| json::text(profile, path).unwrap_or_default();
    let size = json::text(body, "sku.name").unwrap_or_else(|| text("hardwareProfile.vmSize"));
    let source = BootSource::from_profile(world, profile);

    let nvme = capacity::is_nvme_only(size);
    Reject::SizeGeneration.when(nvme && source.generation == "V1", world, &[size, "1"])?;
    Reject::DiskController
        .when(nvme && !source.controllers.contains("NVMe"), world, &[size])
        .map_err(|problem| problem.with_target("vmSize"))?;
    let (offered, needed) = (capacity::architecture(size), &source.architecture);
    Reject::SizeArchitecture.when(needed != offered, world, &[size, offered, needed])?;
    let host_names = ["osProfile.computerName", "osProfile.computerNamePrefix"].map(text);
    let is_invalid = |name: &&str| name.contains('_') || name.len() > 64;
    Reject::LinuxHostName.when(
        source.os != "Windows" && host_names.iter().any(is_invalid),
        world,
        &[],
    )?;
    if source.os == "Windows" {
        for (path, most) in [
            ("osProfile.computerName", 15),
            ("osProfile.computerNamePrefix", 9),
        ] {
            Reject::ComputerName
                .when(text(path).len() > most, world, &[&most.to_string()])
                .map_err(|problem| problem.with_target("computerName"))?;
        }
        Reject::LinuxLogin
            .when(has("osProfile.linuxConfiguration"), world, &[])
            .map_err(|problem| problem.with_target("linuxConfiguration"))?;
    }

    Reject::StandardSecurityType.when(
        text("securityProfile.securityType") == "Standard"
            && call.version.as_str() < STANDARD_SECURITY_VERSION,
        world,
        &[&call.target.subscription],
    )?;
    let trusted = text("securityProfile.securityType") == "TrustedLaunch";
    Reject::TrustedLaunchRequired.when(
        !trusted && source.security == "TrustedLaunch",
        world,
        &[],
    )?;
    Reject::TrustedLaunchUnsupported.when(trusted && source.security == "Standard", world, &[])?;
    if let Some(plan) = &source.plan {
        Reject::PlanMissing.when(body["plan"] != *plan, world, &[])?;
        let accepted = world
            .subscription
            .accepted_publishers
            .iter()
            .any(|one| plan["publisher"] == *one);
        Reject::PlanNotAccepted.when(!accepted, world, &[&call.target.subscription])?;
    }

    let ephemeral = has("storageProfile.osDisk.diffDiskSettings");
    Reject::EphemeralSize.when(ephemeral && !capacity::has_local_disk(size), world, &[size])?;
    let attached = text("storageProfile.osDisk.createOption") == "Attach";
    Reject::AttachedDiskSize.when(
        attached && has("storageProfile.osDisk.diskSizeGB"),
        world,
        &[],
    )?;
    let mut disks = json::list(profile, "storageProfile.dataDisks").iter();
    let has_option = disks.any(|disk| disk.get("deleteOption").is_some());
    Reject::UniformDeleteOption.when(call.kind == Kind::Set && has_option, world, &[])
}

/// The properties of a scale set that are fixed when it is created.
pub(super) fn set_update(world: &World, old: &Value, new: &Value) -> Result<(), Problem> {
    let kept = |zone| json::list(new, "zones").contains(zone);
    Reject::SetZones.when(!json::list(old, "zones").iter().all(kept), world, &[])?;
    if super::set::flexible::is(new) {
        return Ok(());
    }
    Reject::SetCreationProperty.when(old["plan"] != new["plan"], world, &["plan"])?;
    let [old, new] = [old, new].map(|set| &set["properties"]["virtualMachineProfile"]);
    let differs = |path| json::at(old, path) != json::at(new, path);
    Reject::SetCreationProperty.when(
        differs("storageProfile.osDisk.diffDiskSettings"),
        world,
        &["osDisk.diffDiskSettings"],
    )?;
    let prefix = "osProfile.computerNamePrefix";
    Reject::SetCreationProperty.when(differs(prefix), world, &[prefix])?;
    let os_disk = differs("storageProfile.osDisk.managedDisk.storageAccountType");
    Reject::SetDiskType.when(os_disk, world, &["osDisk"])?;
    let kind = "managedDisk.storageAccountType";
    for before in json::list(old, "storageProfile.dataDisks") {
        let mut disks = json::list(new, "storageProfile.dataDisks").iter();
        let retyped = disks.any(|disk| {
            disk["lun"] == before["lun"] && json::at(disk, kind) != json::at(before, kind)
        });
        Reject::SetDiskType.when(retyped, world, &["dataDisk"])?;
    }
    let is_spot = |profile: &Value| profile["priority"] == "Spot";
    Reject::SetPriority.when(is_spot(old) != is_spot(new), world, &[])?;
    let network = |profile: &Value| {
        let interfaces = json::list(profile, "networkProfile.networkInterfaceConfigurations");
        let address = json::list(interfaces.first()?, "properties.ipConfigurations").first()?;
        let subnet = json::text(address, "properties.subnet.id")?.to_lowercase();
        Some(subnet.split_once("/subnets/")?.0.to_owned())
    };
    Reject::SetNetwork.when(network(old) != network(new), world, &[])
}

/// The rules for a gallery version of a managed image.
pub(super) fn version_of_image(
    world: &World,
    call: &Call<'_>,
    from: &crate::store::Resource,
) -> Result<(), Problem> {
    let id = from.id.as_str();
    let own = BootSource::from_id(world, id);
    let defined = BootSource::from_id(world, &call.target.parent().id());
    let generations = [id, own.generation.as_str(), defined.generation.as_str()];
    Reject::SourceGeneration.when(own.generation != defined.generation, world, &generations)?;
    let requires = defined.security == "TrustedLaunch";
    Reject::SourceSecurity.when(requires, world, &[defined.security.as_str(), id])
}

/// The rules for a gallery version of a disk or snapshot.
pub(super) fn version(
    world: &World,
    call: &Call<'_>,
    body: &Value,
    from: &crate::store::Resource,
) -> Result<(), Problem> {
    let (id, stated) = (from.id.as_str(), &from.body["properties"]);
    let own = BootSource::from_id(world, id);
    let defined = BootSource::from_id(world, &call.target.parent().id());
    for (rule, applies, own, defined) in [
        (
            Reject::SourceGeneration,
            stated["hyperVGeneration"].is_string(),
            &own.generation,
            &defined.generation,
        ),
        (
            Reject::SourceSystem,
            stated["osType"].is_string(),
            &own.os,
            &defined.os,
        ),
        (
            Reject::SourceArchitecture,
            true,
            &own.architecture,
            &defined.architecture,
        ),
    ] {
        rule.when(applies && own != defined, world, &[id, own, defined])?;
    }
    Reject::SourceSecurity.when(
        own.security != defined.security,
        world,
        &[&defined.security, id],
    )?;
    Reject::IncrementalSource.when(stated["incremental"] == true, world, &[id])?;
    let subscription = call.target.subscription.as_str();
    let foreign = id.split('/').nth(2) != Some(subscription);
    let encrypted = stated["encryption"]["diskEncryptionSetId"].is_string();
    Reject::EncryptedSource.when(foreign && encrypted, world, &[id, subscription])?;
    let regions = json::list(body, "properties.publishingProfile.targetRegions");
    let some = regions.iter().any(|one| one["encryption"].is_object());
    regions.iter().try_for_each(|one| {
        let name = one["name"].as_str().unwrap_or_default();
        Reject::ReplicaEncryption.when(some && one["encryption"].is_null(), world, &[name])
    })
}

impl Kind {
    /// Checks that a nested resource's parent exists.
    ///
    /// # Errors
    /// The parent does not exist.
    pub fn parent_must_exist(self, world: &World, call: &Call<'_>) -> Result<(), Problem> {
        let mut parent = call.target.parent();
        if self == Kind::Association {
            // Its path names its provider between the parent and itself.
            parent = parent.parent();
        }
        if parent.types.is_empty() || world.store.get(&key(&parent.id())).is_some() {
            return Ok(());
        }
        let of = parent.types.last().cloned().unwrap_or_default();
        let short = format!("{of}/{}", parent.name());
        Err(Problem::no_parent(self.type_name(), &short))
    }
}

impl Reject {
    /// Rejects the request if the condition holds, and records that.
    pub(crate) fn when(
        self,
        holds: bool,
        world: &World,
        arguments: &[&str],
    ) -> Result<(), Problem> {
        if !holds {
            return Ok(());
        }
        world.subscription.rejected.borrow_mut().push(self);
        let row = self.row();
        let fill = |text: String, argument: &&str| text.replacen("{}", argument, 1);
        let message = arguments.iter().fold(row.message.to_owned(), fill);
        Err(Problem::new(row.status, row.code, message))
    }
}
