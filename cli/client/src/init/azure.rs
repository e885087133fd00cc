//! The files of a repository for a farm that `oast azure up` has created.

use std::path::Path;

use oast_model::names::PipelineName;
use oast_model::pipeline::{PIPELINE_PATH, Pipeline};
use oast_platform::paths::canonicalize;

use super::documents::{self, InitTarget};
use super::recipe::{AppRecipe, yaml_scalar};
use super::repository::RepositoryFiles;
use super::windows::IIS_PORT;
use super::{has_master_branch, name_of, project, run_arguments_in, write_files};
use crate::checkout::CheckoutPlace;
use crate::fail::CliError;

pub(crate) const FARM_PATH: &str = super::recipe::FARM_PATH;
/// The port of a pipeline whose application is not recognized.
const USUAL_PORT: u16 = 8080;

/// Where a new fleet runs. Most fields are resource IDs.
pub(crate) struct AzureSite<'a> {
    /// The team of a new pipeline.
    pub(crate) team: &'a str,
    pub(crate) region: &'a str,
    pub(crate) size: &'a str,
    pub(crate) subnet: &'a str,
    pub(crate) identity: &'a str,
    pub(crate) log_rule: &'a str,
    pub(crate) workspace: &'a str,
    /// The backend pool of a team's fleet.
    pub(crate) pool_of: &'a dyn Fn(&str, &str) -> String,
    pub(crate) has_database: bool,
}

/// The files that the repository lacks.
#[derive(Debug, Default)]
pub(crate) struct AzureDraft {
    pub(crate) pipeline: Option<String>,
    pub(crate) farm: Option<String>,
    /// What was found.
    pub(crate) advice: Vec<String>,
    prefix: String,
}

impl AzureDraft {
    /// `own` is the repository's pipeline, if it has one.
    pub(crate) fn new(
        folder: &Path,
        name: Option<&PipelineName>,
        site: &AzureSite<'_>,
        own: Option<&Pipeline>,
        has_farm_file: bool,
    ) -> anyhow::Result<AzureDraft> {
        if own.is_some() && has_farm_file {
            return Ok(AzureDraft::default());
        }
        let folder = canonicalize(folder)?;
        let place = CheckoutPlace::of(&folder)
            .ok_or_else(|| CliError::usage("Git ignores this directory"))?;
        let files = RepositoryFiles::new(&folder);
        let name = own
            .map(|own| &own.name)
            .or(name)
            .map_or_else(|| name_of(&folder), PipelineName::to_string);
        let target = InitTarget {
            name: &name,
            team: own.map_or(site.team, |own| own.team.as_str()),
            prefix: &place.prefix,
            has_master_branch: has_master_branch(&place.top),
            release: project::default_release(&files),
            listen: ([127, 0, 0, 1], 0).into(),
            domain: None,
            region: Some(site.region),
        };
        let (recipe, mut advice) = project::detect_recipe(&files, target.release, None)?;
        advice.extend(files.take_notes());
        advice.retain(|line| !(site.has_database && line.contains(project::MIGRATIONS_NOTE)));
        let services = own
            .and_then(|own| own.app.as_ref())
            .map(|app| &app.services);
        let has_site = services.is_some_and(|all| all.values().any(|one| one.site.is_some()));
        let recipe = match (recipe, own) {
            _ if has_site => {
                advice.clear();
                AppRecipe {
                    port: Some(IIS_PORT),
                    ..AppRecipe::default()
                }
            }
            (Some(recipe), _) => recipe,
            (None, Some(_)) => {
                advice = vec![format!(
                    "Note: if the service's port is not {USUAL_PORT}, correct {FARM_PATH} afterwards, apply it, and repeat this command."
                )];
                AppRecipe {
                    port: Some(USUAL_PORT),
                    ..AppRecipe::default()
                }
            }
            (None, None) => {
                let unknown = CliError::failed(format!(
                    "cannot tell how to build this repository. {}",
                    advice.join(" ")
                ));
                return Err(unknown
                    .hint(format!(
                        "add a Dockerfile, or write {PIPELINE_PATH} yourself"
                    ))
                    .into());
            }
        };
        if own.is_some_and(|own| own.rollout.is_empty()) {
            let message = format!("{PIPELINE_PATH} rolls out to no fleet");
            return Err(CliError::failed(message)
                .hint(format!("add `rollout: [{{ fleet: {} }}]`", target.fleet()))
                .into());
        }
        Ok(AzureDraft {
            pipeline: own
                .is_none()
                .then(|| documents::pipeline_yaml(&target, &recipe)),
            farm: (!has_farm_file).then(|| azure_farm_yaml(&target, &recipe, site, own)),
            advice,
            prefix: place.prefix.clone(),
        })
    }

    /// Writes them, with the editor's settings.
    pub(crate) fn write(&self, folder: &Path) -> anyhow::Result<()> {
        if self.pipeline.is_some() || self.farm.is_some() {
            write_files(
                folder,
                &run_arguments_in(&self.prefix),
                self.farm.clone(),
                self.pipeline.clone(),
            )?;
        }
        Ok(())
    }
}

fn azure_farm_yaml(
    target: &InitTarget<'_>,
    recipe: &AppRecipe,
    site: &AzureSite<'_>,
    own: Option<&Pipeline>,
) -> String {
    let first = own.and_then(|own| own.rollout.first());
    let fleet = first.map_or_else(|| target.fleet(), |step| step.fleet.bare().to_string());
    let (image, channel) = own.map_or((target.name, "candidate"), |own| {
        (own.publish.image.as_str(), own.publish.channel.as_str())
    });
    let AzureSite {
        region,
        size,
        subnet,
        identity,
        log_rule,
        workspace,
        ..
    } = site;
    let mut keys = vec![format!("azure:\n  size: {size}\n  subnet: {subnet}")];
    keys.extend(
        recipe
            .port
            .map(|_| format!("  pool: {}", (site.pool_of)(target.team, &fleet))),
    );
    keys.push(format!(
        "  identity: {identity}\n  logs:\n    rule: {log_rule}\n    workspace: {workspace}"
    ));
    keys.push(format!("sets: [{{ name: a, region: {region}, count: 2 }}]"));
    keys.extend(documents::serving_keys(recipe));
    keys.push(format!(
        "channel: {{ image: {}, channel: {} }}",
        yaml_scalar(image),
        yaml_scalar(channel)
    ));
    keys.push(
        "rollout:\n  strategy: { maxUnavailable: 0, maxSurge: 1, soak: 30s, healthyDeadline: 10m }"
            .to_owned(),
    );
    keys.extend(documents::settings_keys(recipe, site.has_database));
    let commands = own.map(|own| {
        own.app
            .as_ref()
            .is_some_and(|app| app.commands.contains_key("migrate"))
    });
    if commands.unwrap_or_else(|| recipe.migrate.is_some()) {
        let comment = if site.has_database { "" } else { "# " };
        keys.push(format!("{comment}hooks: {{ before: [migrate] }}"));
    }
    format!(
        "{}---\napiVersion: oast/v1\nkind: Fleet\nname: {}\nspec:\n  team: {}\n  provider: azure\n{}",
        documents::repository_yaml(target),
        yaml_scalar(&fleet),
        yaml_scalar(target.team),
        documents::indent_lines(&keys)
    )
}
