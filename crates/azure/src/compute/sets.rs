//! Scale sets. A Uniform set ([`UniformModel`]) has a model, an image and a capacity. A Flexible
//! set ([`put_flexible`]) has no model; its VMs are created individually and refer to the set.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use super::machines::{AdminLogin, VERSION, write_admin_login};
use super::models;
use crate::call::{ArmCall, ArmName, GroupScope};
use crate::problem::AzureError;
use crate::sdk::capture_call;

/// Creates or updates a set. Use [`ArmCall::if_match`] to require that it is unchanged, or
/// [`ArmCall::if_absent`] to require that it does not exist.
pub fn put(
    scope: &GroupScope,
    name: &ArmName,
    set: models::VirtualMachineScaleSet,
) -> Result<ArmCall, AzureError> {
    capture_call(|client| {
        let sets = client.virtual_machine_scale_sets_client();
        sets.create_or_update(&scope.group, name, set, &scope.subscription)
            .send()
    })
}

/// Creates a Flexible set, or updates its tags. The set has no profile, so Azure never creates VMs
/// in it on its own.
#[must_use]
pub fn put_flexible(
    scope: &GroupScope,
    name: &ArmName,
    location: &str,
    zones: &[u8],
    tags: &Value,
) -> ArmCall {
    let mut body = json!({
        "location": location,
        "tags": tags,
        "properties": {
            "orchestrationMode": "Flexible",
            // Spread the VMs over as many fault domains as possible.
            "platformFaultDomainCount": 1,
            "singlePlacementGroup": false,
        },
    });
    if !zones.is_empty() {
        body["zones"] = zones.iter().map(u8::to_string).collect();
    }
    let target = format!(
        "{}?{VERSION}",
        scope.compute("virtualMachineScaleSets", name)
    );
    ArmCall::new(http::Method::PUT, target).with_json(&body)
}

/// The model from which Azure creates the VMs of a Uniform set.
///
/// It has no load balancer pool, so a new VM gets no traffic until it is admitted
/// ([`super::instances::InstanceNetwork`]).
#[derive(Clone, Debug)]
pub struct UniformModel {
    /// The region.
    pub location: String,
    /// The zones that the VMs are spread over.
    pub zones: Vec<u8>,
    /// `Standard_D2s_v5`.
    pub size: String,
    /// Spot VMs, which can be evicted at any time and are then deleted.
    pub spot: bool,
    /// Id of the image.
    pub image: String,
    /// The subnet of the VMs' interfaces. They have no public addresses.
    pub subnet_id: String,
    /// The host name prefix; at most 9 characters, for Windows.
    pub prefix: String,
    /// The admin user name.
    pub user: String,
    /// The admin's login method.
    pub login: AdminLogin,
    /// Id of the VMs' managed identity.
    pub identity: Option<String>,
}

impl UniformModel {
    /// Creates or updates a set with `capacity` VMs. They get a changed model only when explicitly
    /// upgraded.
    #[must_use]
    pub fn put(&self, scope: &GroupScope, name: &ArmName, capacity: u32, tags: &Value) -> ArmCall {
        let mut person = json!({"computerNamePrefix": self.prefix, "adminUsername": self.user});
        write_admin_login(&mut person, &self.user, &self.login);
        let mut profile = json!({
            "osProfile": person,
            "storageProfile": {
                "imageReference": {"id": self.image},
                "osDisk": {
                    "createOption": "FromImage",
                    "managedDisk": {"storageAccountType": "Premium_LRS"},
                },
            },
            "networkProfile": {"networkInterfaceConfigurations": [{"name": "nic", "properties": {
                "primary": true,
                "ipConfigurations": [{"name": "ip", "properties": {
                    "primary": true, "subnet": {"id": self.subnet_id},
                }}],
            }}]},
        });
        if self.spot {
            profile["priority"] = json!("Spot");
            profile["evictionPolicy"] = json!("Delete");
            // Pay up to the regular price, so that a VM is never evicted because of price.
            profile["billingProfile"] = json!({"maxPrice": -1.0});
        }
        let mut body = json!({
            "location": self.location,
            "tags": tags,
            "sku": {"name": self.size, "tier": "Standard", "capacity": capacity},
            "properties": {
                "orchestrationMode": "Uniform",
                // Overprovisioned VMs, which Azure deletes again, would be mistaken for instances.
                "overprovision": false,
                // Otherwise a set is limited to a hundred VMs.
                "singlePlacementGroup": false,
                "upgradePolicy": {
                    "mode": "Manual",
                    "automaticOSUpgradePolicy": {"enableAutomaticOSUpgrade": false},
                },
                "virtualMachineProfile": profile,
            },
        });
        if !self.zones.is_empty() {
            body["zones"] = self.zones.iter().map(u8::to_string).collect();
        }
        if let Some(id) = &self.identity {
            body["identity"] = json!({"type": "UserAssigned", "userAssignedIdentities": {id: {}}});
        }
        let target = format!(
            "{}?{VERSION}",
            scope.compute("virtualMachineScaleSets", name)
        );
        ArmCall::new(http::Method::PUT, target).with_json(&body)
    }
}

/// A partial update of a Uniform set. Other properties stay unchanged.
#[derive(Clone, Debug, Default)]
pub struct UniformPatch {
    /// All of its tags, when they change.
    pub tags: Option<Value>,
    /// The VM size and the number of VMs.
    pub capacity: Option<(String, u32)>,
    /// The id of its model's image.
    pub image: Option<String>,
    /// Its model's user data. An empty text removes it.
    pub user_data: Option<Vec<u8>>,
}

impl UniformPatch {
    /// Builds the PATCH request.
    #[must_use]
    pub fn patch(&self, scope: &GroupScope, name: &ArmName) -> ArmCall {
        let mut body = json!({});
        if let Some(tags) = &self.tags {
            body["tags"] = tags.clone();
        }
        if let Some((size, capacity)) = &self.capacity {
            body["sku"] = json!({"name": size, "capacity": capacity});
        }
        if let Some(image) = &self.image {
            let image = json!({"storageProfile": {"imageReference": {"id": image}}});
            body["properties"] = json!({"virtualMachineProfile": image});
        }
        if let Some(data) = &self.user_data {
            body["properties"]["virtualMachineProfile"]["userData"] = json!(STANDARD.encode(data));
        }
        // The models would send extra fields, and a read-modify-write through them loses unknown
        // properties.
        let target = format!(
            "{}?{VERSION}",
            scope.compute("virtualMachineScaleSets", name)
        );
        ArmCall::new(http::Method::PATCH, target).with_json(&body)
    }
}

/// Reads a set; its `etag` is what [`ArmCall::if_match`] takes.
pub fn get(scope: &GroupScope, name: &ArmName) -> Result<ArmCall, AzureError> {
    capture_call(|client| {
        let sets = client.virtual_machine_scale_sets_client();
        sets.get(&scope.group, name, &scope.subscription).send()
    })
}

/// Like [`get`], with the model's user data, which other reads leave out.
pub fn get_with_user_data(scope: &GroupScope, name: &ArmName) -> Result<ArmCall, AzureError> {
    let mut call = get(scope, name)?;
    call.target.push_str("&$expand=userData");
    Ok(call)
}

/// Reads how many instances are in which state.
pub fn get_instance_view(scope: &GroupScope, name: &ArmName) -> Result<ArmCall, AzureError> {
    capture_call(|client| {
        let sets = client.virtual_machine_scale_sets_client();
        sets.get_instance_view(&scope.group, name, &scope.subscription)
            .send()
    })
}

/// Lists the sets of a group.
pub fn list(scope: &GroupScope) -> Result<ArmCall, AzureError> {
    capture_call(|client| {
        let sets = client.virtual_machine_scale_sets_client();
        let mut pages = sets.list(&scope.group, &scope.subscription).into_stream();
        async move { futures_util::StreamExt::next(&mut pages).await }
    })
}

/// Deletes a set with its instances.
pub fn delete(scope: &GroupScope, name: &ArmName) -> Result<ArmCall, AzureError> {
    capture_call(|client| {
        let sets = client.virtual_machine_scale_sets_client();
        sets.delete(&scope.group, name, &scope.subscription).send()
    })
}

/// The image of the model, if it has one by id.
#[must_use]
pub fn image_of(set: &Value) -> Option<&str> {
    super::str_at(
        set,
        "/properties/virtualMachineProfile/storageProfile/imageReference/id",
    )
}
