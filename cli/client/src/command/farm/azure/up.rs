//! `oast azure up`: reads, shows its plan, asks, lets Azure validate, and only then creates what is billed.

use std::path::Path;

use oast_daemon::exit::ProcessExit;
use oast_model::pipeline::PIPELINE_PATH;
use serde_json::json;

use super::checks::{self, MachineDemand, RegionSizes};
use super::cost::{CostEstimate, describe_resizing};
use super::database::ServiceDatabase;
use super::deployment::PlannedDeployment;
use super::farm::FarmPlan;
use super::layout::{FarmLayout, delete_group, last_part};
use super::requests::ResourceManager;
use super::service::ServicePlan;
use super::{Args, UpArgs, git, keys};
use crate::context;
use crate::fail::CliError;
use crate::init::azure::FARM_PATH;
use crate::output::{DECLINED, confirm_action, format_facts, print_note};
use crate::sanitize::inline_text;

/// During a rollout, a fleet has one more instance, and one for a hook.
const EXTRA_INSTANCES: u64 = 2;
/// Stands in for the farm's outbound address in a validation.
const ANY_ADDRESS: &str = "192.0.2.1";

/// What the command is about to do.
#[derive(Default)]
struct UpSteps {
    cost: CostEstimate,
    /// The changes that cost nothing.
    changes: Vec<String>,
    demands: Vec<MachineDemand>,
    has_new_database: bool,
    unvalidated: Vec<PlannedDeployment>,
}

pub(super) async fn run(
    args: &Args,
    wanted: &UpArgs,
    server: Option<&Path>,
) -> anyhow::Result<ProcessExit> {
    git::check_working_copy(&args.farm)?;
    context::check_writable()?;
    let remembered: Vec<String> = keys::folders_of(&args.farm)?
        .into_iter()
        .map(|(id, _)| id)
        .collect();
    let azure = ResourceManager::sign_in(args.subscription.as_deref(), &remembered)?;
    let azure = &azure.recording_in(args.answers.clone());
    let layout = choose_layout(azure, &args.farm, wanted).await?;
    let service = ServicePlan::make(Path::new("."), &layout, wanted)?;
    let sizes = RegionSizes::read(azure, &layout.region).await?;
    let mut farm = FarmPlan::make(azure, layout.clone(), &sizes, wanted, server).await?;
    match farm.needs_deployment() {
        true => {
            let actions = [&checks::FARM_ACTIONS[..], &checks::SERVICE_ACTIONS].concat();
            checks::require_rights(azure, &azure.scope(), &actions).await?;
        }
        false => {
            checks::require_rights(azure, &layout.fleet_group(), &checks::SERVICE_ACTIONS).await?
        }
    }
    let mut steps = plan_steps(azure, &farm, &service, wanted).await?;
    let providers = checks::missing_providers(azure, wanted.postgres).await?;
    // Azure answers these only for registered providers.
    let require_capacity = async |steps: &UpSteps| {
        sizes.require_quota(azure, &steps.demands).await?;
        match steps.has_new_database {
            true => checks::require_postgres(azure, &layout.region).await,
            false => Ok(()),
        }
    };
    sizes.cores_for(&steps.demands)?;
    if providers.is_empty() {
        require_capacity(&steps).await?;
    } else {
        steps
            .changes
            .push(format!("Register {}", providers.join(", ")));
    }
    let uncommitted = git::uncommitted(&[PIPELINE_PATH, FARM_PATH]);
    if !uncommitted.is_empty() {
        steps
            .changes
            .push(format!("Commit {}", uncommitted.join(" and ")));
    }
    if !(steps.cost.is_empty() && steps.changes.is_empty()) {
        print_plan(azure, &farm, &service, &steps);
        if !confirm_action("Continue?", args.yes)? {
            return Ok(DECLINED);
        }
    }

    checks::register_providers(azure, &providers).await?;
    if !providers.is_empty() {
        require_capacity(&steps).await?;
    }
    validate_in_groups(azure, &layout, &steps.unvalidated).await?;
    let ready = farm.carry_out(azure).await?;
    ready.require_no_hold().await?;
    // Once they exist, the files count as those of the stored fleet.
    let stored = service.read_stored(&ready.client).await?;
    service.draft.write(Path::new("."))?;
    git::commit_files(&uncommitted);
    let url: Option<String> = match service.balancer(&layout) {
        Some(balancer) => {
            let has_daemons = service.has_app && service.has_daemons(&ready.client).await?;
            Some(balancer.ensure(azure, has_daemons).await?)
        }
        None => None,
    };
    service.create_resources(&ready.client, &stored).await?;
    let database = ServiceDatabase::of(&layout, &service);
    // The plan of a new farm has said so.
    let locks_out =
        wanted.postgres && !farm.is_new && database.loses_password(azure, &ready).await?;
    if locks_out {
        print_note(
            "The fleet lacks the secret of its database. A new password locks out all that use the old one, until a rollout replaces them.",
        );
        if !confirm_action("Set a new password?", args.yes)? {
            return Ok(DECLINED);
        }
    }
    match wanted.postgres {
        true => database.connect(azure, &ready).await?,
        false => database.warn_if_unconnected(azure, &ready).await?,
    }
    let path = format!("/git/{}/{}.git", service.fleet.team, service.repository);
    let push = git::connect_remote(
        &args.farm,
        (&ready.url, &path),
        &farm.keys().ca_file(),
        &ready.context,
    )?;

    let fleet = &service.fleet.name.bare().to_string();
    let result = json!({"url": url, "fleet": fleet, "farm": ready.url, "context": ready.context, "remote": args.farm});
    args.output
        .one(url.as_deref().unwrap_or(fleet), &result, || {
            let mut facts = Vec::from_iter(url.clone().map(|url| ("Address", url)));
            facts.extend([("Fleet", fleet.to_owned()), ("Farm", ready.url.clone())]);
            format_facts(&facts)
        })?;
    print_note(format!(
        "Copy {} to a safe place: a restore or an upgrade needs it.\n`{push}` deploys a commit, and `oast watch` follows it.",
        farm.keys().folder.display()
    ));
    if locks_out {
        print_note(
            "warning: running instances cannot connect to the database until you push a new commit",
        );
    }
    Ok(ProcessExit::Ok)
}

/// The farm's layout, with the flags that apply to a new one.
async fn choose_layout(
    azure: &ResourceManager,
    name: &str,
    wanted: &UpArgs,
) -> anyhow::Result<FarmLayout> {
    let mut layout = FarmLayout::find(azure, name).await?;
    let groups = layout.groups();
    if layout.is_being_removed() {
        let message = format!("the farm {name} is being removed");
        return Err(CliError::failed(message)
            .hint("run `oast azure down` to its end, and try again")
            .into());
    }
    let fixed = |what: String| {
        let hint = "leave the flag out, choose another name with --farm, or remove that farm first";
        CliError::usage(format!("the resource groups of the farm {name} {what}")).hint(hint)
    };
    if let Some(region) = wanted
        .site
        .region
        .as_ref()
        .filter(|region| **region != layout.region)
    {
        if groups.iter().any(|id| layout.has_group(id)) {
            return Err(fixed(format!("are in {}", layout.region)).into());
        }
        layout.region.clone_from(region);
    }
    for (tag, value) in &wanted.site.tag {
        let earlier = layout.tags.insert(tag.clone(), json!(value));
        if layout.has_group(&layout.group()) && earlier != Some(json!(value)) {
            return Err(fixed(format!("lack the tag {tag}={value}")).into());
        }
    }
    Ok(layout)
}

async fn plan_steps(
    azure: &ResourceManager,
    farm: &FarmPlan,
    service: &ServicePlan,
    wanted: &UpArgs,
) -> anyhow::Result<UpSteps> {
    let (layout, members) = (&farm.layout, farm.members as u64);
    let mut steps = UpSteps {
        unvalidated: farm.to_validate(),
        ..UpSteps::default()
    };
    // A new size of existing machines is checked too, but Azure frees their cores first.
    let machines = if members == 1 { 1 } else { members + 1 };
    if farm.is_new || wanted.site.farm_size.is_some() {
        steps.demands.push(MachineDemand {
            size: farm.size.clone(),
            count: if farm.is_new { machines } else { 0 },
            choice: "--farm-size",
        });
    }
    if farm.is_new {
        steps.cost.add_farm(members, &farm.size);
    } else if !farm.has_administrator {
        steps.changes.push("Finish setting up the farm".to_owned());
    } else if farm.needs_deployment() {
        let with = farm
            .package
            .as_ref()
            .map_or("its package", |_| "the new package");
        steps.changes.push(format!(
            "Deploy the farm again with {with}, which restarts it"
        ));
    }
    for lost in farm.lost_machines() {
        let with = match &lost.attached_disk {
            Some(id) => format!(" with its disk {}", inline_text(last_part(id))),
            None if farm.restores() => {
                " from the newest backup, which lacks all later changes".to_owned()
            }
            None => String::new(),
        };
        let name = &lost.name;
        steps
            .changes
            .push(format!("Create the VM {name} again{with}"));
    }
    for (name, size) in farm.other_sizes().filter(|_| farm.needs_deployment()) {
        let (size, common) = (inline_text(size), &farm.size);
        steps.changes.push(format!(
            "Change {name} from {size} to {common}, because members have one size"
        ));
    }
    if let Some(earlier) = &farm.earlier_size {
        steps.changes.push(format!(
            "Stop all its VMs at once to change them from {earlier} to {}, for {}",
            farm.size,
            describe_resizing(machines, earlier, &farm.size)
        ));
    }
    if let (from, Some(earlier)) = &farm.from {
        steps
            .changes
            .push(format!("Open the farm to {from} instead of {earlier}"));
    }
    // Without a load balancer, only the farm knows whether the fleet exists.
    let mut is_known = !farm.is_new && git::uncommitted(&[FARM_PATH]).is_empty();
    if let Some(balancer) = service.balancer(layout) {
        let (port, changes) = (balancer.port, balancer.describe_changes(azure).await?);
        is_known = changes.is_some();
        if is_known {
            let fleet = service.fleet.name.bare();
            service.refuse_as_taken(&format!("a service for the fleet {fleet}"))?;
        } else {
            steps.cost.add_balancer(port);
        }
        steps.changes.extend(changes.unwrap_or_default());
        if farm.is_new || !balancer.has_front_door(azure).await? {
            checks::require_front_door(azure).await?;
            steps.cost.add_front_door();
        }
        steps
            .unvalidated
            .extend((!is_known).then_some(balancer.planned));
    }
    if !is_known {
        let count: u64 = service
            .fleet
            .sets
            .iter()
            .map(|set| u64::from(set.count))
            .sum();
        steps.cost.add_instances(count, &service.size);
        steps.unvalidated.push(service.sample_instance(layout));
        steps.demands.push(MachineDemand {
            size: service.size.clone(),
            count: count + EXTRA_INSTANCES,
            choice: service
                .draft
                .farm
                .as_ref()
                .map_or("`azure.size` in farm.yaml", |_| "--size"),
        });
    }
    if wanted.postgres {
        let database = ServiceDatabase::of(layout, service);
        if database.find(azure).await?.is_none() {
            steps.cost.add_database();
            steps.has_new_database = true;
            steps.unvalidated.push(database.planned(ANY_ADDRESS));
        } else if farm.is_new {
            steps
                .changes
                .push("Connect the kept database, which gets a new password".to_owned());
        }
    }
    Ok(steps)
}

fn print_plan(azure: &ResourceManager, farm: &FarmPlan, service: &ServicePlan, steps: &UpSteps) {
    for line in &service.draft.advice {
        print_note(line);
    }
    let (subscription, name) = (&azure.subscription, &farm.layout.name);
    print_note(format_facts(&[
        (
            "Subscription",
            format!("{} ({})", inline_text(&subscription.name), subscription.id),
        ),
        ("Region", farm.layout.region.clone()),
        ("Groups", format!("{name}, {name}-fleets, {name}-data")),
        ("Farm open to", farm.from.0.clone()),
        ("Fleet", service.fleet.name.bare().to_string()),
    ]));
    if !steps.cost.is_empty() {
        print_note(steps.cost.table());
    }
    for change in &steps.changes {
        print_note(format!("- {change}."));
    }
}

/// Azure validates only within a group. New groups go again after a refusal, so that the next attempt
/// can have another region or other tags.
async fn validate_in_groups(
    azure: &ResourceManager,
    layout: &FarmLayout,
    all: &[PlannedDeployment],
) -> anyhow::Result<()> {
    let created = layout.create_groups(azure).await?;
    for planned in all {
        // A deployment of an interrupted command would make the validation fail.
        planned.settle(azure).await?;
        if let Err(refusal) = planned.validate(azure).await {
            for group in created.iter().rev() {
                delete_group(azure, group).await?;
            }
            return Err(refusal);
        }
    }
    Ok(())
}
