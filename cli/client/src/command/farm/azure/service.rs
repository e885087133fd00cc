//! The repository's side: its files, and its resources in the farm.

use std::path::Path;

use anyhow::Context as _;
use oast_daemon::random;
use oast_model::digest::Digest;
use oast_model::document::CheckedDocument;
use oast_model::pipeline::{OsFamily, PIPELINE_PATH, PipelineTrigger, parse_pipeline};
use oast_model::resource::{AzureInstances, FleetSpec, Resource, file, parse_resources};
use oast_proto::v1;
use serde_json::json;

use super::UpArgs;
use super::balancer::ServiceBalancer;
use super::deployment::PlannedDeployment;
use super::keys::unusable_ssh_key;
use super::layout::FarmLayout;
use crate::client::FarmClient;
use crate::fail::CliError;
use crate::init::azure::{AzureDraft, AzureSite, FARM_PATH};
use crate::output::print_note;
use crate::validate::{print_problems, read_limited_text};

/// New subscriptions cannot have the first B series.
pub(super) const DEFAULT_SIZE: &str = "Standard_B2ats_v2";
/// The team of new pipelines.
pub(super) const TEAM: &str = "demo";

/// The service as the repository's files describe it, whether or not they are written yet.
pub(super) struct ServicePlan {
    pub(super) draft: AzureDraft,
    pub(super) fleet: FleetSpec,
    pub(super) size: String,
    /// The name of its hosted repository.
    pub(super) repository: String,
    /// Its port, if it has a load balancer.
    pub(super) port: Option<u16>,
    /// The name of its load balancer, which begins that of its database.
    pub(super) azure_name: String,
    pub(super) has_app: bool,
    resources: Vec<Resource>,
}

/// The name of a fleet's resources in Azure, where teams do not keep names apart.
fn azure_name(team: &str, fleet: &str) -> String {
    let start: String = fleet.chars().take(30).collect();
    let digest = Digest::of(format!("{team}/{fleet}").as_bytes()).to_string();
    format!(
        "{}-{}",
        start.trim_end_matches('-'),
        &digest[digest.len() - 6..]
    )
}

fn pool_id(layout: &FarmLayout, name: &str) -> String {
    let group = layout.fleet_group();
    format!(
        "{group}/providers/Microsoft.Network/loadBalancers/{name}/backendAddressPools/instances"
    )
}

/// The name in a pool's ID, if `up` can have chosen it. It outlasts new names of the fleet and its team.
fn name_in_pool(layout: &FarmLayout, pool: &str) -> Option<String> {
    let name = pool.rsplit('/').nth(2)?.to_ascii_lowercase();
    let digest = name.rsplit('-').next()?;
    let is_generated = digest.len() == 6 && digest.chars().all(|c| c.is_ascii_hexdigit());
    (is_generated && pool.eq_ignore_ascii_case(&pool_id(layout, &name))).then_some(name)
}

fn parse_file<T>(
    name: &str,
    text: &str,
    parse: fn(&str, &str) -> CheckedDocument<T>,
) -> anyhow::Result<T> {
    let checked = parse(name, text);
    print_problems(name, text, checked.problems)?;
    Ok(checked
        .value
        .ok_or_else(|| CliError::failed(format!("{name} is invalid")))?)
}

fn read_if_present(folder: &Path, name: &str) -> anyhow::Result<Option<String>> {
    let path = folder.join(name);
    let text = path
        .symlink_metadata()
        .is_ok()
        .then(|| read_limited_text(&path));
    text.transpose()
        .with_context(|| format!("cannot read {name}"))
}

impl ServicePlan {
    /// Only reads.
    pub(super) fn make(
        folder: &Path,
        layout: &FarmLayout,
        wanted: &UpArgs,
    ) -> anyhow::Result<ServicePlan> {
        let (own_pipeline, own_farm) = (
            read_if_present(folder, PIPELINE_PATH)?,
            read_if_present(folder, FARM_PATH)?,
        );
        let own_pipeline = own_pipeline
            .map(|text| parse_file(PIPELINE_PATH, &text, parse_pipeline))
            .transpose()?;
        let subnet = format!(
            "{}/subnets/fleets",
            layout.resource("Microsoft.Network/virtualNetworks", "net")
        );
        let site = AzureSite {
            team: TEAM,
            region: &layout.region,
            size: wanted.site.size.as_deref().unwrap_or(DEFAULT_SIZE),
            subnet: &subnet,
            identity: &layout.resource("Microsoft.ManagedIdentity/userAssignedIdentities", "fleet"),
            log_rule: &layout.resource("Microsoft.Insights/dataCollectionRules", "instances"),
            workspace: &layout.resource("Microsoft.OperationalInsights/workspaces", "logs"),
            pool_of: &|team, fleet| pool_id(layout, &azure_name(team, fleet)),
            has_database: wanted.postgres,
        };
        let draft = AzureDraft::new(
            folder,
            wanted.name.as_ref(),
            &site,
            own_pipeline.as_ref(),
            own_farm.is_some(),
        )?;
        let pipeline = match own_pipeline {
            Some(pipeline) => pipeline,
            None => parse_file(
                PIPELINE_PATH,
                draft.pipeline.as_deref().unwrap_or_default(),
                parse_pipeline,
            )?,
        };
        let text = own_farm
            .as_deref()
            .or(draft.farm.as_deref())
            .unwrap_or_default();
        let resources = parse_file(FARM_PATH, text, parse_resources)?;
        let rewrite = format!("delete {FARM_PATH}, and this command writes a new one");
        let in_farm = |resource: &Resource| -> Option<(FleetSpec, Box<AzureInstances>)> {
            let Resource::Fleet(fleet) = resource else {
                return None;
            };
            let is_deployed = pipeline
                .rollout
                .iter()
                .any(|step| step.fleet.bare() == fleet.name.bare());
            let azure = fleet
                .azure
                .clone()
                .filter(|azure| azure.subnet.eq_ignore_ascii_case(&subnet))?;
            is_deployed.then(|| (fleet.clone(), azure))
        };
        let Some((fleet, azure)) = resources.iter().find_map(in_farm) else {
            let message = format!(
                "{FARM_PATH} has no fleet of {PIPELINE_PATH} in the network of the farm {}",
                layout.name
            );
            return Err(CliError::failed(message).hint(rewrite).into());
        };
        if !pipeline
            .publish
            .regions
            .iter()
            .any(|region| region.as_str() == layout.region)
        {
            let message = format!(
                "{PIPELINE_PATH} does not publish its image to {}",
                layout.region
            );
            let hint = format!("add `regions: [{}]` to its `publish`", layout.region);
            return Err(CliError::failed(message).hint(hint).into());
        }
        let is_push = |trigger: &PipelineTrigger| matches!(trigger, PipelineTrigger::Git(_));
        if !pipeline.triggers.iter().any(is_push) {
            let message = format!("a push would not start {PIPELINE_PATH}");
            let hint = "add `triggers: [{ git: {} }]` to it";
            return Err(CliError::failed(message).hint(hint).into());
        }
        let hosted = resources.iter().find_map(|resource| match resource {
            Resource::Repository(repository) => repository.url.strip_prefix("farm:"),
            _ => None,
        });
        let Some(repository) = hosted.map(str::to_owned) else {
            let message = format!("{FARM_PATH} has no Repository that the farm hosts");
            return Err(CliError::failed(message).hint(rewrite).into());
        };
        let is_other_name = wanted
            .name
            .as_ref()
            .is_some_and(|name| *name != pipeline.name);
        if is_other_name
            || wanted
                .site
                .size
                .as_ref()
                .is_some_and(|size| *size != azure.size)
        {
            let message = format!(
                "--name and --size do not change an existing {PIPELINE_PATH} or {FARM_PATH}"
            );
            return Err(CliError::usage(message)
                .hint("edit the file, or leave the flag out")
                .into());
        }
        let kept_name = azure
            .pool
            .as_ref()
            .and_then(|pool| name_in_pool(layout, pool));
        let has_own_pool = kept_name.is_some();
        let name = kept_name
            .unwrap_or_else(|| azure_name(fleet.team.as_str(), fleet.name.bare().as_str()));
        if azure.pool.is_some() && !has_own_pool {
            print_note(format!(
                "warning: the fleet gets no HTTPS address, because its `azure.pool` is not {}",
                pool_id(layout, &name)
            ));
        }
        let has_app = pipeline.app.as_ref().is_some_and(|app| app.has_daemon());
        let is_windows = pipeline.bake.declared_os() == Some(OsFamily::Windows)
            || pipeline
                .app
                .as_ref()
                .is_some_and(|app| app.is_for_windows());
        if has_own_pool && !has_app && fleet.health.http.is_some() {
            let lacks = match is_windows {
                true => "runs Windows",
                false => "has no `app`",
            };
            print_note(format!(
                "warning: {PIPELINE_PATH} {lacks}, so an instance gets requests once its port is open, even if its health check fails"
            ));
        }
        if is_windows {
            print_note(
                "warning: Windows licenses and its larger disks are not in the prices below",
            );
        }
        Ok(ServicePlan {
            port: fleet
                .serve
                .as_ref()
                .filter(|_| has_own_pool)
                .map(|serve| serve.port),
            size: azure.size,
            azure_name: name,
            has_app,
            draft,
            fleet,
            repository,
            resources,
        })
    }

    /// The fleet's name in requests.
    pub(super) fn full_name(&self) -> String {
        format!("{}/{}", self.fleet.team, self.fleet.name.bare().as_str())
    }

    pub(super) fn balancer(&self, layout: &FarmLayout) -> Option<ServiceBalancer> {
        Some(ServiceBalancer::new(
            layout,
            self.azure_name.clone(),
            self.port?,
            self.has_app,
        ))
    }

    /// A deployment to validate, which stands for the instances that workers create later.
    pub(super) fn sample_instance(&self, layout: &FarmLayout) -> PlannedDeployment {
        PlannedDeployment {
            group: layout.fleet_group(),
            name: "oast-instance".to_owned(),
            template: include_str!("instance.json"),
            parameters: json!({"size": self.size, "sshKey": unusable_ssh_key(), "tags": layout.tags}),
            subject: "the fleet's instances",
        }
    }

    /// Whether the guest daemon is known to run on every instance that the fleet has.
    pub(super) async fn has_daemons(&self, client: &FarmClient) -> anyhow::Result<bool> {
        let read = client.call(|member| {
            let fleet = self.full_name();
            async move {
                member
                    .fleets()
                    .get_fleet(v1::GetFleetRequest { fleet })
                    .await
            }
        });
        let fleet = match read.await {
            Err(status) if status.code() == tonic::Code::NotFound => return Ok(true),
            read => read?,
        };
        let existing = fleet.instances.iter().filter(|one| !one.version.is_empty());
        let count = existing.count();
        if fleet.target.is_empty() && count == 0 {
            return Ok(true);
        }
        let request = v1::GetFleetUsageRequest {
            fleet: self.full_name(),
        };
        // It fails without any daemon, and without an observation.
        let usage = client.member().diagnosis().get_fleet_usage(request).await;
        Ok(fleet.active_rollout.is_empty()
            && usage.is_ok_and(|usage| usage.get_ref().instances.len() == count))
    }

    /// Fails if the files are new and what they name is not.
    pub(super) fn refuse_as_taken(&self, what: &str) -> anyhow::Result<()> {
        if self.draft.farm.is_none() && self.draft.pipeline.is_none() {
            return Ok(());
        }
        let hint = match self.draft.pipeline {
            Some(_) => "choose another name with --name".to_owned(),
            None => format!("give the pipeline and its fleet other names in {PIPELINE_PATH}"),
        };
        Err(CliError::failed(format!("the farm already has {what}"))
            .hint(format!("{hint}, or pull the commit that has its files"))
            .into())
    }

    /// Returns the farm's resources, unless they contradict the files.
    pub(super) async fn read_stored(
        &self,
        client: &FarmClient,
    ) -> anyhow::Result<Vec<v1::Resource>> {
        let listed = client.call(|member| async move {
            member
                .resources()
                .list_resources(v1::ListResourcesRequest::default())
                .await
        });
        let stored = listed.await?.resources;
        for own in self
            .resources
            .iter()
            .filter(|own| !matches!(own, Resource::Team(_)))
        {
            let Some(same) = stored.iter().find(|one| is_stored_form(one, own)) else {
                continue;
            };
            let what = format!("the {} {}", same.kind, same.name);
            self.refuse_as_taken(&what)?;
            if same.deleting {
                let early = CliError::failed(format!("{what} is being deleted"));
                return Err(early.hint("try again when it is gone").into());
            }
        }
        let own = Resource::Fleet(self.fleet.clone());
        let pool_of =
            |fleet: &FleetSpec| Some(fleet.azure.as_ref()?.pool.as_ref()?.to_ascii_lowercase());
        let is_stored = stored.iter().any(|one| is_stored_form(one, &own));
        for one in stored.iter().filter(|one| one.kind == own.kind().as_str()) {
            let Some((fleet, port)) = parse_fleet(&one.document).zip(self.port) else {
                continue;
            };
            if is_stored_form(one, &own) && fleet.served_port() != Some(port) {
                print_note(format!(
                    "warning: the fleet does not serve port {port} until you run `oast apply -f {FARM_PATH}`"
                ));
            } else if !is_stored && pool_of(&fleet) == pool_of(&self.fleet) {
                let message = format!(
                    "the fleet {} has the load balancer of {FARM_PATH}",
                    one.name
                );
                let hint = "keep that name, or delete that fleet first: the new one then gets its address and database";
                return Err(CliError::failed(message).hint(hint).into());
            }
        }
        Ok(stored)
    }

    /// Creates the team and the resources that the farm lacks. Changes are left to `oast apply`.
    pub(super) async fn create_resources(
        &self,
        client: &FarmClient,
        stored: &[v1::Resource],
    ) -> anyhow::Result<()> {
        let team = format!(
            "apiVersion: oast/v1\nkind: Team\nname: {}\nspec: {{}}\n",
            self.fleet.team
        );
        let mut all = self.resources.clone();
        let is_own_team =
            |one: &Resource| matches!(one, Resource::Team(team) if team.name == self.fleet.team);
        if !all.iter().any(is_own_team) {
            all.extend(parse_file(FARM_PATH, &team, parse_resources)?);
        }
        all.sort_by_key(|resource| !matches!(resource, Resource::Team(_)));
        all.retain(|own| !stored.iter().any(|one| is_stored_form(one, own)));
        for resource in all {
            let request = v1::ApplyResourceRequest {
                request_id: random::request_id(),
                document: file::to_yaml(&resource),
                ..v1::ApplyResourceRequest::default()
            };
            let applied = client.call(|member| {
                let request = request.clone();
                async move { member.resources().apply_resource(request).await }
            });
            applied.await?;
        }
        Ok(())
    }
}

/// Whether both name the same resource. A team keeps its former names.
fn is_stored_form(stored: &v1::Resource, own: &Resource) -> bool {
    let bare = |name: &str| name.rsplit('/').next().unwrap_or_default().to_owned();
    let (team, name) = match own {
        Resource::Team(team) => (team.name.as_str(), None),
        Resource::Fleet(fleet) => (fleet.team.as_str(), Some(fleet.name.as_str())),
        Resource::Repository(one) => (one.team.as_str(), Some(one.name.as_str())),
    };
    let current = if name.is_some() {
        &stored.team
    } else {
        &stored.name
    };
    stored.kind == own.kind().as_str()
        && (current == team || stored.former_team_names.iter().any(|former| former == team))
        && name.is_none_or(|name| bare(name) == bare(&stored.name))
}

fn parse_fleet(document: &str) -> Option<FleetSpec> {
    match parse_resources(FARM_PATH, document).value?.pop()? {
        Resource::Fleet(fleet) => Some(fleet),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const OWN: &str = "apiVersion: oast/v1\nname: till\nteam: shop\nbake: { from: debian-12 }\n\
        publish: { image: till-image, channel: stable, regions: [eastus] }\nrollout: [{ fleet: live }]\n\
        triggers: [{ git: {} }]\n";

    fn plan(files: &[(&str, &str)], farm: &str, wanted: &UpArgs) -> anyhow::Result<ServicePlan> {
        let folder = tempfile::tempdir()?;
        fs::create_dir(folder.path().join(".git"))?;
        for (name, text) in files {
            fs::write(folder.path().join(name), text)?;
        }
        let layout = FarmLayout::new("/subscriptions/s".to_owned(), farm);
        ServicePlan::make(folder.path(), &layout, wanted)
    }

    #[test]
    fn written_files_describe_the_same_service_when_they_are_read_again() {
        let wanted = UpArgs {
            name: Some("till".parse().unwrap()),
            postgres: true,
            ..UpArgs::default()
        };
        let source = [
            ("requirements.txt", ""),
            ("Procfile", "web: ./serve\nrelease: ./migrate\n"),
        ];
        let first = plan(&source, "oast", &wanted).unwrap();
        let (pipeline, farm) = (
            first.draft.pipeline.as_deref().unwrap(),
            first.draft.farm.as_deref().unwrap(),
        );
        assert!(
            first.fleet.settings.env.contains_key("DATABASE_URL") && farm.contains("\n  hooks:"),
            "{farm}"
        );
        let saved = farm.replace('\n', "\r\n");
        let again = plan(
            &[(PIPELINE_PATH, pipeline), (FARM_PATH, &saved)],
            "oast",
            &wanted,
        )
        .unwrap();
        assert!(again.draft.farm.is_none() && again.port.is_some());
        assert_eq!((&again.fleet, again.port), (&first.fleet, first.port));
        let elsewhere = plan(
            &[(PIPELINE_PATH, pipeline), (FARM_PATH, farm)],
            "other",
            &wanted,
        );
        assert!(
            elsewhere
                .err()
                .unwrap()
                .to_string()
                .contains("network of the farm other")
        );
    }

    #[test]
    fn an_own_pipeline_gets_a_fleet_of_its_names_or_the_missing_key() {
        let made = plan(&[(PIPELINE_PATH, OWN)], "oast", &UpArgs::default()).unwrap();
        assert_eq!(
            (made.full_name().as_str(), made.repository.as_str()),
            ("shop/live", "till")
        );
        assert!(
            made.draft
                .farm
                .unwrap()
                .contains("{ image: till-image, channel: stable }")
        );
        for (removed, expected) in [
            (
                ", regions: [eastus]",
                "does not publish its image to eastus",
            ),
            ("rollout: [{ fleet: live }]", "no fleet"),
            ("triggers: [{ git: {} }]", "a push would not start"),
        ] {
            let refused = plan(
                &[(PIPELINE_PATH, &OWN.replace(removed, ""))],
                "oast",
                &UpArgs::default(),
            );
            assert!(
                refused.err().unwrap().to_string().contains(expected),
                "{removed}"
            );
        }
        let empty = plan(&[], "oast", &UpArgs::default());
        assert!(
            empty
                .err()
                .unwrap()
                .to_string()
                .contains("cannot tell how to build")
        );
    }
}
