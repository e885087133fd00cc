//! Installs the required extensions of Flexible instances.
//!
//! Azure accepts an extension only once its VM runs. The worker that watches the batch installs
//! them in order and records the result on the interface; until then the instance is `Creating`.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use oast_azure::compute::{extensions, options};
use oast_worker::fleets::provider::ErrorKind;
use serde_json::Value;

use super::flexible::FlexibleSet;
use super::inventory::ObservedSet;
use super::machine::FleetMachine;
use super::options::{lock_ignoring_poison, options_digest};
use super::{CALL, ProviderResult};
use crate::refusal::provider_error;

/// On a VM that needs extensions: the digest of the options that it was created with.
pub(super) const REQUIRED_TAG: &str = "oast-extensions";
/// On its interface: [`INSTALLED`], or why an extension failed.
pub(super) const RESULT_TAG: &str = "oast-extensions-result";
pub(super) const INSTALLED: &str = "installed";
/// Starts a result for which the image is not to blame.
pub(super) const REJECTED: &str = "could not request";

/// When the extensions of each VM may be read again.
#[derive(Debug, Default)]
pub(super) struct ExtensionPolls(Mutex<BTreeMap<String, Duration>>);

impl ExtensionPolls {
    fn is_due(&self, machine: &FleetMachine, now: Duration, interval: Duration) -> bool {
        let mut polls = lock_ignoring_poison(&self.0);
        polls.retain(|_, next| *next > now);
        let due = !polls.contains_key(machine.name.as_str());
        if due {
            polls.insert(machine.name.to_string(), now + interval);
        }
        due
    }
}

impl FlexibleSet<'_> {
    /// Starts the next missing extension of a VM, or records the result.
    pub(super) async fn install_extensions(
        &self,
        set: &ObservedSet,
        machine: &FleetMachine,
    ) -> ProviderResult<()> {
        let inner = self.0;
        let Some(required) = machine
            .pending_extensions()
            .filter(|_| machine.is_running())
        else {
            return Ok(());
        };
        let Ok(set_options) = inner.options_of(set) else {
            return Ok(());
        };
        let is_current =
            [required, &set.record.options_digest].contains(&&*options_digest(&set_options.fleet));
        let interval = inner.settings.poll_interval.duration();
        if !is_current
            || !inner
                .extension_polls
                .is_due(machine, inner.clock.monotonic(), interval)
        {
            return Ok(());
        }
        let doing = format!("install the extensions of {}", machine.name);
        let installed_extensions = inner
            .azure
            .list(&extensions::list(&inner.scope, &machine.name), CALL)
            .await;
        let installed_extensions =
            installed_extensions.map_err(|problem| provider_error(&*doing, &problem))?;
        let mut result = INSTALLED.to_owned();
        for extension in &set_options.fleet.extensions {
            // A VM has one extension of each type, and a policy may have installed it.
            let same = |value: &Value, own: &str| {
                value
                    .as_str()
                    .is_some_and(|value| value.eq_ignore_ascii_case(own))
            };
            let installed_extension = installed_extensions
                .iter()
                .map(|one| &one["properties"])
                .find(|one| {
                    same(&one["publisher"], &extension.publisher)
                        && same(&one["type"], &extension.kind)
                });
            let call = extensions::put(&inner.scope, &machine.name, &set.region, extension);
            let call = call.map(|call| options::with_tags(call, &set_options.fleet.vm));
            let call = call.map_err(|problem| provider_error(&*doing, &problem))?;
            let subject = format!("`{}` in `azure.extensions`", extension.name);
            let failure =
                match installed_extension.and_then(|one| one["provisioningState"].as_str()) {
                    Some("Succeeded") => continue,
                    Some("Failed" | "Canceled") => match inner.failure_of(&call).await {
                        Some(problem) => format!("{subject} failed: {problem}"),
                        None => format!("{subject} failed: see the VM's instance view"),
                    },
                    Some(_) => return Ok(()),
                    None => match inner
                        .start_operation(set.name.as_str(), &doing, Ok(call))
                        .await
                    {
                        Err(error)
                            if matches!(
                                error.kind,
                                ErrorKind::Permanent | ErrorKind::Denied | ErrorKind::NotFound
                            ) =>
                        {
                            format!("{REJECTED} {subject}: {}", error.reason)
                        }
                        other => return other.map(drop),
                    },
                };
            result = failure.chars().take(super::record::TAG_MAX).collect();
            break;
        }
        self.update_interface(set, machine, |interface| {
            interface.set_tag(RESULT_TAG, &result)
        })
        .await
    }
}
