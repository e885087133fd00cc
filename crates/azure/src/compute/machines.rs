//! Virtual machines, as used to bake images and to test them.
//!
//! A VM's network interface and disk are created and deleted with it ([`VmSpec`]), so a VM is one
//! record in the ledger and needs only a subnet.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use oast_daemon::secret::Secret;
use serde_json::{Value, json};

use super::models;
use crate::call::{ArmCall, ArmName, GroupScope};
use crate::problem::AzureError;
use crate::sdk::capture_call;

/// The image that a VM boots from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VmImage {
    /// A gallery version or a managed image.
    Id(String),
    /// A marketplace image.
    Platform {
        /// `Debian`.
        publisher: String,
        /// `debian-12`.
        offer: String,
        /// `12-gen2`.
        sku: String,
        /// A specific version, or `latest`, which changes over time.
        version: String,
    },
    /// An existing OS disk, which is attached to the VM. It already contains the machine identity
    /// and logins.
    Disk {
        /// Its id.
        id: String,
        /// `Linux` or `Windows`.
        os: &'static str,
    },
}

/// The login method. Azure requires one, although the farm never logs in.
#[derive(Clone, Debug)]
pub enum AdminLogin {
    /// An SSH public key. Linux only; disables password login.
    Key(String),
    /// A password, the only option on Windows.
    Password(Secret<String>),
}

/// Writes the login settings into an OS profile.
pub(super) fn write_admin_login(person: &mut Value, user: &str, how: &AdminLogin) {
    match how {
        AdminLogin::Key(key) => {
            let path = format!("/home/{user}/.ssh/authorized_keys");
            person["linuxConfiguration"] = json!({
                "disablePasswordAuthentication": true,
                "provisionVMAgent": true,
                "ssh": {"publicKeys": [{"path": path, "keyData": key}]},
            });
        }
        AdminLogin::Password(password) => person["adminPassword"] = json!(password.expose()),
    }
}

/// A VM with an interface and a disk that share its lifetime.
#[derive(Clone, Debug)]
pub struct VmSpec {
    /// The region.
    pub location: String,
    /// The availability zone, if any.
    pub zone: Option<String>,
    /// `Standard_D2s_v5`.
    pub size: String,
    /// A spot VM, which can be evicted at any time and is then deleted.
    pub spot: bool,
    /// The image to boot from.
    pub image: VmImage,
    /// The name of its disk. By default Azure generates one.
    pub disk: Option<String>,
    /// The size of its disk, if it should be larger than the image.
    pub disk_gb: Option<u32>,
    /// Ids of data disks, which outlive it.
    pub data: Vec<String>,
    /// The subnet of its interface. It has no public address.
    pub subnet_id: String,
    /// The name of its interface.
    pub interface: String,
    /// The scale set that it joins, which must use Flexible orchestration
    /// ([`super::sets::put_flexible`]).
    pub set_id: Option<String>,
    /// At most 15 characters, for Windows.
    pub computer_name: String,
    /// The admin user name.
    pub user: String,
    /// The admin's login method.
    pub login: AdminLogin,
    /// Id of its managed identity.
    pub identity: Option<String>,
    /// User data that software in the VM reads from the metadata service.
    pub user_data: Option<Secret<String>>,
    /// Tags that mark the VM and its associated resources as the farm's.
    pub tags: BTreeMap<String, String>,
}

impl VmSpec {
    /// Converts to the generated client's type, which has no field for the identity.
    ///
    /// # Errors
    /// Not known to fail: the type accepts everything written here.
    pub fn model(&self) -> Result<models::VirtualMachine, AzureError> {
        let image = match &self.image {
            VmImage::Disk { .. } => Value::Null,
            VmImage::Id(id) => json!({"id": id}),
            VmImage::Platform {
                publisher,
                offer,
                sku,
                version,
            } => {
                json!({"publisher": publisher, "offer": offer, "sku": sku, "version": version})
            }
        };
        let mut person = json!({
            "computerName": self.computer_name,
            "adminUsername": self.user,
            "allowExtensionOperations": true,
        });
        write_admin_login(&mut person, &self.user, &self.login);
        let mut properties = json!({
            "hardwareProfile": {"vmSize": self.size},
            "storageProfile": {
                "imageReference": image,
                "osDisk": {
                    "createOption": "FromImage",
                    "deleteOption": "Delete",
                    "managedDisk": {"storageAccountType": "Premium_LRS"},
                },
            },
            "osProfile": person,
            "networkProfile": {
                // The API version that allows interfaces inside a VM's body.
                "networkApiVersion": "2020-11-01",
                "networkInterfaceConfigurations": [{"name": self.interface, "properties": {
                    "primary": true,
                    "deleteOption": "Delete",
                    "ipConfigurations": [{"name": "ip", "properties": {
                        "primary": true, "subnet": {"id": self.subnet_id},
                    }}],
                }}],
            },
        });
        if let Some(id) = &self.set_id {
            properties["virtualMachineScaleSet"] = json!({"id": id});
        }
        if let VmImage::Disk { id, os } = &self.image {
            properties["storageProfile"] = json!({"osDisk": {
                "createOption": "Attach",
                "deleteOption": "Delete",
                "osType": os,
                "managedDisk": {"id": id},
            }});
            if let Some(properties) = properties.as_object_mut() {
                properties.remove("osProfile");
            }
        } else if let Some(name) = &self.disk {
            properties["storageProfile"]["osDisk"]["name"] = json!(name);
        }
        let data = |(lun, id): (usize, &String)| json!({"lun": lun, "createOption": "Attach", "deleteOption": "Detach", "managedDisk": {"id": id}});
        if !self.data.is_empty() {
            let data: Vec<Value> = self.data.iter().enumerate().map(data).collect();
            properties["storageProfile"]["dataDisks"] = json!(data);
        }
        // An attached disk keeps its own size.
        if let Some(gb) = self.disk_gb
            && !matches!(self.image, VmImage::Disk { .. })
        {
            properties["storageProfile"]["osDisk"]["diskSizeGB"] = json!(gb);
        }
        if self.spot {
            properties["priority"] = json!("Spot");
            properties["evictionPolicy"] = json!("Delete");
            // Pay up to the regular price, so that the VM is never evicted because of price.
            properties["billingProfile"] = json!({"maxPrice": -1.0});
        }
        if let Some(data) = &self.user_data {
            properties["userData"] = json!(STANDARD.encode(data.expose()));
        }
        let zones: Vec<&String> = self.zone.iter().collect();
        super::parse_model(json!({
            "location": self.location,
            "tags": self.tags,
            "zones": zones,
            "properties": properties,
        }))
    }

    /// Creates the VM.
    ///
    /// # Errors
    /// Not known to fail, like [`VmSpec::model`].
    pub fn put(&self, scope: &GroupScope, name: &ArmName) -> Result<ArmCall, AzureError> {
        let call = put(scope, name, self.model()?)?;
        let Some(id) = &self.identity else {
            return Ok(call);
        };
        // The generated type has an identity field but cannot list the identities.
        let mut body: Value = serde_json::from_slice(&call.body).unwrap_or_default();
        body["identity"] = json!({"type": "UserAssigned", "userAssignedIdentities": {id: {}}});
        Ok(call.with_json(&body))
    }
}

/// Creates or updates a VM.
pub fn put(
    scope: &GroupScope,
    name: &ArmName,
    machine: models::VirtualMachine,
) -> Result<ArmCall, AzureError> {
    capture_call(|client| {
        let machines = client.virtual_machines_client();
        machines
            .create_or_update(&scope.group, name, machine, &scope.subscription)
            .send()
    })
}

/// Reads a machine.
pub fn get(scope: &GroupScope, name: &ArmName) -> Result<ArmCall, AzureError> {
    capture_call(|client| {
        let machines = client.virtual_machines_client();
        machines.get(&scope.group, name, &scope.subscription).send()
    })
}

/// Reads a VM's runtime state: power, agent and extensions.
pub fn get_instance_view(scope: &GroupScope, name: &ArmName) -> Result<ArmCall, AzureError> {
    capture_call(|client| {
        let machines = client.virtual_machines_client();
        machines
            .instance_view(&scope.group, name, &scope.subscription)
            .send()
    })
}

/// Lists the machines of a group.
pub fn list(scope: &GroupScope) -> Result<ArmCall, AzureError> {
    capture_call(|client| {
        let machines = client.virtual_machines_client();
        let mut pages = machines
            .list(&scope.group, &scope.subscription)
            .into_stream();
        async move { futures_util::StreamExt::next(&mut pages).await }
    })
}

/// Lists a scale set's VMs with their instance views, in one call.
pub fn in_set(scope: &GroupScope, set: &ArmName) -> Result<ArmCall, AzureError> {
    let id = scope.compute("virtualMachineScaleSets", set);
    capture_call(|client| {
        let machines = client.virtual_machines_client();
        let mut pages = machines
            .list(&scope.group, &scope.subscription)
            .filter(format!("'virtualMachineScaleSet/id' eq '{id}'"))
            .expand("instanceView")
            .into_stream();
        async move { futures_util::StreamExt::next(&mut pages).await }
    })
}

/// Restarts a VM. Not idempotent.
pub fn restart(scope: &GroupScope, name: &ArmName) -> Result<ArmCall, AzureError> {
    capture_call(|client| {
        let machines = client.virtual_machines_client();
        machines
            .restart(&scope.group, name, &scope.subscription)
            .send()
    })
}

/// Deletes a machine with its disk and interface.
pub fn delete(scope: &GroupScope, name: &ArmName) -> Result<ArmCall, AzureError> {
    capture_call(|client| {
        let machines = client.virtual_machines_client();
        machines
            .delete(&scope.group, name, &scope.subscription)
            .send()
    })
}

/// Stops a VM and releases its cores.
pub fn deallocate(scope: &GroupScope, name: &ArmName) -> Result<ArmCall, AzureError> {
    let call = capture_call(|client| {
        let machines = client.virtual_machines_client();
        machines
            .deallocate(&scope.group, name, &scope.subscription)
            .send()
    })?;
    Ok(call.idempotent())
}

/// Stops a VM but keeps its cores, so that it can be started again even if capacity runs out.
pub fn power_off(scope: &GroupScope, name: &ArmName) -> Result<ArmCall, AzureError> {
    let call = capture_call(|client| {
        let machines = client.virtual_machines_client();
        machines
            .power_off(&scope.group, name, &scope.subscription)
            .send()
    })?;
    Ok(call.idempotent())
}

/// Starts a VM.
pub fn start(scope: &GroupScope, name: &ArmName) -> Result<ArmCall, AzureError> {
    let call = capture_call(|client| {
        let machines = client.virtual_machines_client();
        machines
            .start(&scope.group, name, &scope.subscription)
            .send()
    })?;
    Ok(call.idempotent())
}

/// Marks a VM as generalized: it can be captured but never started again.
pub fn generalize(scope: &GroupScope, name: &ArmName) -> Result<ArmCall, AzureError> {
    let call = capture_call(|client| {
        let machines = client.virtual_machines_client();
        machines
            .generalize(&scope.group, name, &scope.subscription)
            .send()
    })?;
    Ok(call.idempotent())
}

/// Replaces a VM's data disks. Avoids the models, which omit an empty list.
#[must_use]
pub fn set_data_disks(scope: &GroupScope, name: &ArmName, disks: &[Value]) -> ArmCall {
    let target = format!("{}?{VERSION}", scope.compute("virtualMachines", name));
    let body = json!({"properties": {"storageProfile": {"dataDisks": disks}}});
    ArmCall::new(http::Method::PATCH, target).with_json(&body)
}

pub(super) const VERSION: &str = "api-version=2024-07-01";

/// Whether the VM's agent is responding. The VM accepts no commands before that.
#[must_use]
pub fn agent_is_ready(view: &Value) -> bool {
    let agent = view.get("vmAgent");
    agent.and_then(|agent| super::status_code_suffix(agent, "ProvisioningState"))
        == Some("succeeded")
}
