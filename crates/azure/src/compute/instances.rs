//! Scale set instances: their images, their state, and per-instance operations.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use super::machines::VERSION;
use super::{PowerState, models, pools, str_at};
use crate::call::{ArmCall, ArmName, GroupScope};
use crate::problem::AzureError;
use crate::sdk::capture_call;

/// Lists a set's instances with their views: one expensive call instead of one for each.
pub fn list(scope: &GroupScope, set: &ArmName) -> Result<ArmCall, AzureError> {
    capture_call(|client| {
        let instances = client.virtual_machine_scale_set_v_ms_client();
        let mut pages = instances
            .list(&scope.group, set, &scope.subscription)
            .expand("instanceView")
            .into_stream();
        async move { futures_util::StreamExt::next(&mut pages).await }
    })
}

/// Reads an instance. The response includes its image but not its runtime state.
pub fn get(scope: &GroupScope, set: &ArmName, id: &ArmName) -> Result<ArmCall, AzureError> {
    capture_call(|client| {
        let instances = client.virtual_machine_scale_set_v_ms_client();
        instances
            .get(&scope.group, set, id, &scope.subscription)
            .send()
    })
}

/// Like [`get`], with the instance's user data, which other reads leave out.
pub fn get_with_user_data(
    scope: &GroupScope,
    set: &ArmName,
    id: &ArmName,
) -> Result<ArmCall, AzureError> {
    let mut call = get(scope, set, id)?;
    call.target.push_str("&$expand=userData");
    Ok(call)
}

/// Reads an instance's runtime state: power, agent and health.
pub fn get_instance_view(
    scope: &GroupScope,
    set: &ArmName,
    id: &ArmName,
) -> Result<ArmCall, AzureError> {
    capture_call(|client| {
        let instances = client.virtual_machine_scale_set_v_ms_client();
        instances
            .get_instance_view(&scope.group, set, id, &scope.subscription)
            .send()
    })
}

/// Upgrades instances to their set's model. Instances that are up to date are unchanged.
pub fn upgrade(scope: &GroupScope, set: &ArmName, ids: &[ArmName]) -> Result<ArmCall, AzureError> {
    let call = capture_call(|client| {
        let sets = client.virtual_machine_scale_sets_client();
        sets.update_instances(
            &scope.group,
            set,
            required_instance_ids(ids),
            &scope.subscription,
        )
        .send()
    })?;
    Ok(call.idempotent())
}

/// Reimages an instance from its own image. Not idempotent: each call restarts it.
pub fn reimage(scope: &GroupScope, set: &ArmName, id: &ArmName) -> Result<ArmCall, AzureError> {
    capture_call(|client| {
        let instances = client.virtual_machine_scale_set_v_ms_client();
        instances
            .reimage(&scope.group, set, id, &scope.subscription)
            .send()
    })
}

/// Restarts an instance. Not idempotent.
pub fn restart(scope: &GroupScope, set: &ArmName, id: &ArmName) -> Result<ArmCall, AzureError> {
    capture_call(|client| {
        let instances = client.virtual_machine_scale_set_v_ms_client();
        instances
            .restart(&scope.group, set, id, &scope.subscription)
            .send()
    })
}

/// Starts an instance that is off.
pub fn start(scope: &GroupScope, set: &ArmName, id: &ArmName) -> Result<ArmCall, AzureError> {
    let call = capture_call(|client| {
        let instances = client.virtual_machine_scale_set_v_ms_client();
        instances
            .start(&scope.group, set, id, &scope.subscription)
            .send()
    })?;
    Ok(call.idempotent())
}

/// Deletes instances and shrinks the set accordingly. Azure rejects ids that are already deleted,
/// so this is not retried blindly.
pub fn delete_several(
    scope: &GroupScope,
    set: &ArmName,
    ids: &[ArmName],
) -> Result<ArmCall, AzureError> {
    capture_call(|client| {
        let sets = client.virtual_machine_scale_sets_client();
        sets.delete_instances(
            &scope.group,
            set,
            required_instance_ids(ids),
            &scope.subscription,
        )
        .send()
    })
}

/// Deletes one instance. Instance numbers are never reused.
pub fn delete(scope: &GroupScope, set: &ArmName, id: &ArmName) -> Result<ArmCall, AzureError> {
    capture_call(|client| {
        let instances = client.virtual_machine_scale_set_v_ms_client();
        instances
            .delete(&scope.group, set, id, &scope.subscription)
            .send()
    })
}

fn required_instance_ids(ids: &[ArmName]) -> models::VirtualMachineScaleSetVmInstanceRequiredIDs {
    let ids = ids.iter().map(String::from).collect();
    models::VirtualMachineScaleSetVmInstanceRequiredIDs::new(ids)
}

/// An instance's protection policy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InstanceProtection {
    /// Protects it from deletion when the set scales in.
    pub from_scale_in: bool,
    /// Protects it from all operations on the set, including model changes.
    pub from_set_actions: bool,
}

/// Sets an instance's protection policy, without writing any other property.
#[must_use]
pub fn set_protection(
    scope: &GroupScope,
    set: &ArmName,
    id: &ArmName,
    location: &str,
    how: InstanceProtection,
) -> ArmCall {
    let set = scope.compute("virtualMachineScaleSets", set);
    let body = json!({"location": location, "properties": {"protectionPolicy": {
        "protectFromScaleIn": how.from_scale_in,
        "protectFromScaleSetActions": how.from_set_actions,
    }}});
    let target = format!("{set}/virtualMachines/{id}?{VERSION}");
    ArmCall::new(http::Method::PUT, target).with_json(&body)
}

/// An instance's current network interfaces, which it initially gets from its set's model.
///
/// Upgrading a VM to the model resets its interfaces to the model's.
#[derive(Clone, Debug, PartialEq)]
pub struct InstanceNetwork {
    body: Value,
    etag: Option<String>,
}

impl InstanceNetwork {
    /// Reads an element of [`list`]; none when it has no interfaces.
    #[must_use]
    pub fn of(element: &Value) -> Option<InstanceNetwork> {
        let properties = element.get("properties")?;
        element.pointer(&format!("{FIRST_ADDRESS}/subnet"))?;
        let mut body = json!({
            "location": element.get("location")?,
            "properties": {"networkProfileConfiguration": properties.get("networkProfileConfiguration")?},
        });
        // Sent back unchanged: the Kubernetes cloud provider found that Azure requires it.
        if let Some(hardware) = properties.get("hardwareProfile") {
            body["properties"]["hardwareProfile"] = hardware.clone();
        }
        let etag = str_at(element, "/etag").map(str::to_owned);
        Some(InstanceNetwork { body, etag })
    }

    /// The IDs of its backend pools.
    #[must_use]
    pub fn pools(&self) -> Vec<String> {
        pools::read_pool_ids(self.body.pointer(FIRST_ADDRESS))
    }

    /// Replaces an instance's user data, without changing any other property.
    #[must_use]
    pub fn with_user_data(
        &self,
        scope: &GroupScope,
        set: &ArmName,
        id: &ArmName,
        data: &[u8],
    ) -> ArmCall {
        let call = self.join(scope, set, id, &self.pools());
        call.edit_json(|body| body["properties"]["userData"] = json!(STANDARD.encode(data)))
    }

    /// Replaces an instance's pools, without changing any other property.
    #[must_use]
    pub fn join(
        &self,
        scope: &GroupScope,
        set: &ArmName,
        id: &ArmName,
        pool_ids: &[String],
    ) -> ArmCall {
        let mut body = self.body.clone();
        if let Some(address) = body.pointer_mut(FIRST_ADDRESS) {
            pools::write_pool_ids(address, pool_ids);
        }
        let set = scope.compute("virtualMachineScaleSets", set);
        let target = format!("{set}/virtualMachines/{id}?{VERSION}");
        let call = ArmCall::new(http::Method::PUT, target).with_json(&body);
        match &self.etag {
            Some(etag) => call.if_match(etag),
            None => call,
        }
    }
}

const FIRST_ADDRESS: &str = "/properties/networkProfileConfiguration/networkInterfaceConfigurations/0/properties/ipConfigurations/0/properties";

/// The state that an instance's health source reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReportedHealth {
    /// The instance is serving.
    Healthy,
    /// The instance is not serving.
    Unhealthy,
    /// The instance is starting.
    Initializing,
    /// The source cannot determine the health. Upgrades treat this as unhealthy.
    Unknown,
    /// No report: the model has no health source, or the instance is not running.
    Silent,
}

/// An instance as [`list`] shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedInstance {
    /// Its number in the set.
    pub id: String,
    /// The ID that its attested documents have.
    pub vm_id: Option<String>,
    /// The id of the image that it runs, which determines whether it is up to date.
    pub image: Option<String>,
    /// Whether Azure considers it up to date with the set's model. Any change to the model clears
    /// this flag, not only a new image.
    pub latest_model: bool,
    /// `Succeeded`, `Failed`, `Updating`, …
    pub provisioning: String,
    /// Its power state.
    pub power: PowerState,
    /// Its health.
    pub health: ReportedHealth,
    /// Its zone.
    pub zone: Option<String>,
    /// Its protection policy.
    pub protection: InstanceProtection,
}

impl ListedInstance {
    /// Reads an element of the list; none when it has no number.
    #[must_use]
    pub fn of(element: &Value) -> Option<ListedInstance> {
        let flag = |path: &str| element.pointer(path) == Some(&Value::Bool(true));
        let view = element.pointer("/properties/instanceView");
        let image = str_at(element, "/properties/storageProfile/imageReference/id");
        let state = str_at(element, "/properties/provisioningState");
        Some(ListedInstance {
            id: str_at(element, "/instanceId")?.to_owned(),
            vm_id: str_at(element, "/properties/vmId").map(str::to_owned),
            image: image.map(str::to_owned),
            latest_model: flag("/properties/latestModelApplied"),
            provisioning: state.unwrap_or_default().to_owned(),
            power: view.map_or(PowerState::Unknown, PowerState::of_view),
            health: view.map_or(ReportedHealth::Silent, ReportedHealth::of_view),
            zone: str_at(element, "/zones/0").map(str::to_owned),
            protection: InstanceProtection {
                from_scale_in: flag("/properties/protectionPolicy/protectFromScaleIn"),
                from_set_actions: flag("/properties/protectionPolicy/protectFromScaleSetActions"),
            },
        })
    }

    /// Whether it runs this image. Ids are compared case-insensitively, as in Azure.
    #[must_use]
    pub fn runs(&self, image_id: &str) -> bool {
        let same = |own: &String| own.eq_ignore_ascii_case(image_id);
        self.image.as_ref().is_some_and(same)
    }
}

impl ReportedHealth {
    /// Reads an instance view.
    #[must_use]
    pub fn of_view(view: &Value) -> ReportedHealth {
        let Some(code) = str_at(view, "/vmHealth/status/code") else {
            return ReportedHealth::Silent;
        };
        let state = code.rsplit('/').next().unwrap_or_default();
        match state.to_ascii_lowercase().as_str() {
            "healthy" => ReportedHealth::Healthy,
            "unhealthy" => ReportedHealth::Unhealthy,
            "initializing" => ReportedHealth::Initializing,
            _ => ReportedHealth::Unknown,
        }
    }
}
