//! Tests, on the check's own scale sets, what Oast assumes and Azure does not document
//! (docs/reference/azure-assumptions.md).

use std::time::Duration;

use http::Method;
use oast_azure::compute::{interfaces, machines, sets, tags};
use oast_azure::problem::ours;
use oast_azure::{ArmCall, ArmName, AzureClient, AzureError, ErrorClass, GroupScope};
use oast_daemon::clock::Clock;
use oast_model::resource::OrchestrationMode;
use oast_sandbox::preflight::{PreflightFinding, PreflightOutcome};
use serde_json::{Value, json};

use super::new_finding;

/// The limit for one request and its operation.
const TIMEOUT: Duration = Duration::from_secs(15 * 60);
const PROBE_TAG: &str = "oast-doctor-probe";
/// A setting of the IP configuration that the VM's model also describes. It stands in for the pools,
/// which carry production traffic.
const ALLOCATION: &str = "privateIPAllocationMethod";

/// A scale set of the check, with one running instance.
pub(super) struct AssumptionCheck<'a> {
    pub(super) azure: &'a AzureClient,
    pub(super) scope: &'a GroupScope,
    pub(super) clock: &'a dyn Clock,
    pub(super) pause: Duration,
    pub(super) set: &'a str,
}

impl AssumptionCheck<'_> {
    /// Tests the assumption that sets with this orchestration depend on.
    pub(super) async fn run(&self, mode: OrchestrationMode) -> PreflightFinding {
        let (name, holds, passed, failed, fix) = match mode {
            OrchestrationMode::Flexible => (
                "interface edits",
                self.update_keeps_interface().await,
                "a VM update preserves changes to its network interface",
                "a VM update reverted changes to its network interface, so an update can undo a \
                 drain",
                "use `azure.orchestration: uniform`, and report this result",
            ),
            OrchestrationMode::Uniform => (
                "scale set ETags",
                self.tag_write_changes_etag().await,
                "a tag-only update changes the ETag, and the old one is rejected",
                "Azure accepted an ETag from before a tag update, so workers can overwrite each \
                 other's changes",
                "use `azure.orchestration: flexible`, and report this result",
            ),
        };
        match holds {
            Ok(true) => new_finding(name, PreflightOutcome::Passed, passed.to_owned(), None),
            Ok(false) => new_finding(name, PreflightOutcome::Failed, failed.to_owned(), Some(fix)),
            Err(problem) => new_finding(
                name,
                PreflightOutcome::Failed,
                format!("could not be tested: {problem}"),
                Some("fix the reported cause, and run the check again"),
            ),
        }
    }

    async fn tag_write_changes_etag(&self) -> Result<bool, AzureError> {
        let read = sets::get(self.scope, &ArmName::new(self.set)?)?;
        let before = self.read_idle(&read).await?;
        let Some(etag) = before["etag"].as_str() else {
            return Ok(false);
        };
        let write = |value: &str| {
            let mut all = tags::from_resource(&before);
            all.insert(PROBE_TAG.to_owned(), value.to_owned());
            tags::replace(&read, &all).if_match(etag)
        };
        self.write(&write("first")).await?;
        match self.write(&write("second")).await {
            Ok(()) => Ok(false),
            Err(problem) if problem.is_precondition_failure() => Ok(true),
            Err(problem) => Err(problem),
        }
    }

    async fn update_keeps_interface(&self) -> Result<bool, AzureError> {
        let list = machines::in_set(self.scope, &ArmName::new(self.set)?)?;
        let machine = self.azure.list(&list, TIMEOUT).await?.pop();
        let machine = machine.ok_or_else(|| not_listed_error("the instance's VM"))?;
        let name = ArmName::new(machine["name"].as_str().unwrap_or_default())?;
        let machine = self.read_idle(&machines::get(self.scope, &name)?).await?;
        let is_attached = |one: &Value| {
            let owner = one["properties"]["virtualMachine"]["id"].as_str();
            let ids = owner.zip(machine["id"].as_str());
            ids.is_some_and(|(owner, id)| owner.eq_ignore_ascii_case(id))
        };
        let list = interfaces::list(self.scope);
        let all = self.azure.list(&list, TIMEOUT).await?;
        let interface = all.into_iter().find(is_attached);
        let interface = interface.ok_or_else(|| not_listed_error("the VM's network interface"))?;
        let own = ArmName::new(interface["name"].as_str().unwrap_or_default())?;
        let read = interfaces::get(self.scope, &own);

        let mut edited = self.read_idle(&read).await?;
        edited["tags"][PROBE_TAG] = json!("edited");
        let address = edited.pointer_mut("/properties/ipConfigurations/0/properties");
        address.ok_or_else(|| not_listed_error("the interface's address"))?[ALLOCATION] =
            json!("Static");
        let write = ArmCall::new(Method::PUT, &*read.target).with_json(&edited);
        self.write(&write).await?;
        let before = self.read_idle(&read).await?;

        // This is the update that fleets make, when they move persistent data disks.
        let disks = machine["properties"]["storageProfile"]["dataDisks"].as_array();
        let disks = disks.map_or(&[][..], Vec::as_slice);
        // The tag keeps Azure from skipping a request that changes nothing.
        let mut all = tags::from_resource(&machine);
        all.insert(PROBE_TAG.to_owned(), "updated".to_owned());
        let update = machines::set_data_disks(self.scope, &name, disks);
        let update = update.edit_json(|body| body["tags"] = json!(all));
        self.write(&update).await?;
        Ok(keeps_edits(&before, &self.read_idle(&read).await?))
    }

    /// Reads a resource once no operation is in progress on it.
    async fn read_idle(&self, call: &ArmCall) -> Result<Value, AzureError> {
        let end = self.clock.monotonic() + TIMEOUT;
        while self.clock.monotonic() < end {
            let body = self.azure.read(call, TIMEOUT).await?;
            let state = body["properties"]["provisioningState"].as_str();
            if !matches!(state, Some("Creating" | "Updating")) {
                return Ok(body);
            }
            self.clock.sleep(self.pause).await;
        }
        let why = "the resource is still busy";
        Err(AzureError::ours(
            ErrorClass::Transient,
            ours::OUT_OF_TIME,
            why,
        ))
    }

    async fn write(&self, call: &ArmCall) -> Result<(), AzureError> {
        let write_result = self.azure.run(call, TIMEOUT).await;
        write_result
            .map(drop)
            .map_err(|error| error.problem().clone())
    }
}

fn not_listed_error(what: &str) -> AzureError {
    let why = format!("{what} is not listed");
    AzureError::ours(ErrorClass::Transient, ours::UNREADABLE, why)
}

fn keeps_edits(before: &Value, after: &Value) -> bool {
    let edits = |interface: &Value| {
        let address = &interface["properties"]["ipConfigurations"][0]["properties"];
        [&interface["tags"][PROBE_TAG], &address[ALLOCATION]].map(Value::clone)
    };
    edits(before) == edits(after)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn losing_the_tag_or_the_address_setting_breaks_the_assumption() {
        let interface = |tags: Value, allocation: &str| {
            let address = json!({"properties": {ALLOCATION: allocation}});
            json!({"tags": tags, "properties": {"ipConfigurations": [address]}})
        };
        let tagged = || json!({PROBE_TAG: "edited"});
        let before = interface(tagged(), "Static");
        assert!(keeps_edits(&before, &interface(tagged(), "Static")));
        assert!(!keeps_edits(&before, &interface(json!({}), "Static")));
        assert!(!keeps_edits(&before, &interface(tagged(), "Dynamic")));
    }
}
