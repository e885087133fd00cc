//! Deletes the resources of an end-to-end check, and confirms that they are gone.

use std::time::Duration;

use http::Method;
use oast_azure::compute::galleries::ImageDefinition;
use oast_azure::compute::{disks, images, interfaces, machines, sets, snapshots};
use oast_azure::{ArmCall, ArmName, AzureClient, AzureError, ErrorClass, GroupScope};
use oast_daemon::clock::SharedClock;
use oast_sandbox::preflight::{PreflightFinding, PreflightOutcome};

use super::new_finding;
use crate::definition;
use crate::settings::{AzureSettings, SettingsError};

/// The limit for one deletion.
const TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// A gallery version cannot be deleted while it is created. At the default interval of ten seconds,
/// this many passes outlast that.
const PASSES_MAX: u32 = 120;
/// Lists lag behind, so one empty pass proves little.
const EMPTY_PASSES: u32 = 3;

/// Finds a check's resources by the random number in their names.
#[derive(Debug)]
pub(super) struct CheckCleanup {
    azure: AzureClient,
    scope: GroupScope,
    definitions: Vec<ImageDefinition>,
    number: String,
    pause: Duration,
}

impl CheckCleanup {
    pub(super) fn new(
        azure: &AzureClient,
        settings: &AzureSettings,
        number: u64,
        images: [String; 2],
    ) -> Result<CheckCleanup, SettingsError> {
        let (scope, gallery) = settings.gallery()?;
        let definitions = images
            .iter()
            .map(|image| definition::of_image(&scope, &gallery, image, &settings.region));
        let definitions: Result<_, _> = definitions.collect();
        Ok(CheckCleanup {
            azure: azure.clone(),
            scope: settings.scope()?,
            definitions: definitions.map_err(|problem| SettingsError::Name {
                field: "region",
                problem,
            })?,
            number: number.to_string(),
            pause: settings.poll_interval.duration(),
        })
    }

    /// Deletes until nothing is left, or names what remains.
    pub(super) async fn run(&self, clock: &SharedClock) -> PreflightFinding {
        let (mut empty, mut failures) = (0, Vec::new());
        for _ in 0..PASSES_MAX {
            failures.clear();
            let leftovers = self.find().await.unwrap_or_else(|problem| {
                failures.push((self.scope.path(), problem));
                Vec::new()
            });
            empty = if leftovers.is_empty() && failures.is_empty() {
                empty + 1
            } else {
                0
            };
            if empty == EMPTY_PASSES {
                return new_finding(
                    "cleanup",
                    PreflightOutcome::Passed,
                    "all resources were deleted".to_owned(),
                    None,
                );
            }
            for target in leftovers {
                let (id, query) = target.split_once('?').unwrap_or((&target, ""));
                if let Err(problem) = self.delete(id, query).await {
                    failures.push((id.to_owned(), problem));
                }
            }
            if !failures.is_empty()
                && failures
                    .iter()
                    .all(|(_, problem)| problem.class == ErrorClass::Denied)
            {
                break;
            }
            clock.sleep(self.pause).await;
        }
        let mut fix = vec![format!(
            "delete the resources with {} in their names",
            self.number
        )];
        fix.extend(
            failures
                .iter()
                .map(|(id, problem)| format!("{id}: {problem}")),
        );
        new_finding(
            "cleanup",
            PreflightOutcome::Failed,
            "resources may remain and incur charges".to_owned(),
            Some(&fix.join("\n")),
        )
    }

    fn owns(&self, name: &str) -> bool {
        // A lease token adds the digit of its stage.
        let is_own = |part: &str| {
            part.strip_prefix(&self.number)
                .is_some_and(|rest| rest.len() < 2)
        };
        name.starts_with("oast-") && name.split(['-', '.', '_']).any(is_own)
    }

    /// The request targets of the resources that exist, dependents first.
    async fn find(&self) -> Result<Vec<String>, AzureError> {
        let scope = &self.scope;
        let mut leftovers = Vec::new();
        for list in [
            machines::list(scope)?,
            sets::list(scope)?,
            interfaces::list(scope),
            images::list(scope)?,
            snapshots::list(scope)?,
            disks::list(scope)?,
        ] {
            let (path, query) = list.target.split_once('?').unwrap_or_default();
            let all = match self.azure.list(&list, TIMEOUT).await {
                // Managed images are optional in the role, and none was made without them.
                Err(problem)
                    if problem.class == ErrorClass::Denied && path.ends_with("/images") =>
                {
                    continue;
                }
                listed => listed?,
            };
            let names = all.iter().filter_map(|resource| resource["name"].as_str());
            leftovers.extend(
                names
                    .filter(|name| self.owns(name))
                    .map(|name| format!("{path}/{name}?{query}")),
            );
        }
        for definition in &self.definitions {
            let versions = match self.azure.list(&definition.list_versions()?, TIMEOUT).await {
                Err(problem) if problem.class == ErrorClass::NotFound => continue,
                listed => listed?,
            };
            for name in versions
                .iter()
                .filter_map(|version| version["name"].as_str())
            {
                leftovers.push(definition.delete_version(&ArmName::new(name)?)?.target);
            }
            leftovers.push(definition.delete()?.target);
        }
        Ok(leftovers)
    }

    async fn delete(&self, id: &str, query: &str) -> Result<(), AzureError> {
        if id.contains("/disks/") || id.contains("/snapshots/") {
            // An active SAS blocks the deletion, which then reports the failure.
            let revoke = ArmCall::new(Method::POST, format!("{id}/endGetAccess?{query}"));
            let _ = self.azure.run(&revoke.idempotent(), TIMEOUT).await;
        }
        let delete = ArmCall::new(Method::DELETE, format!("{id}?{query}"));
        let deleted = self.azure.run(&delete, TIMEOUT).await;
        deleted.map(drop).map_err(|error| error.problem().clone())
    }
}
