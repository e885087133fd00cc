//! `oast fleet adopt` and `oast fleet disown`: show a plan, ask for confirmation, and apply
//! exactly that plan.

use std::fmt::Write as _;

use oast_azure_farm::{AdoptionPlan, SetAdopter};
use oast_client::command::fleets::fleet::adopt::{AdoptArgs, ScaleSetArgs};
use oast_client::fail::CliError;
use oast_client::output::{
    DECLINED, OutputArgs, confirm_action, format_count, print_note, strip_control_sequences,
};
use oast_daemon::clock::SystemClock;
use oast_daemon::exit::ProcessExit;
use oast_ledger::state::name_with_id;
use oast_worker::fleets::fleet::{set_spec, team_tags};

use crate::command::azure_input;

/// Adopts a scale set.
pub async fn adopt_scale_set(args: &AdoptArgs, output: OutputArgs) -> anyhow::Result<ProcessExit> {
    let mut fleets = azure_input::read_fleet_specs(&args.file)?;
    // This command does not contact the farm, so it cannot look up the fleet's key.
    let qualified = args
        .set
        .as_ref()
        .filter(|set| set.matches('/').count() == 2);
    if let Some(team) = qualified.and_then(|set| set.split('/').next()?.parse().ok()) {
        // After a rename or a move, the key begins with another name than that of the file's team.
        for fleet in &mut fleets {
            fleet.name = fleet.name.qualified(&team);
        }
    }
    let all = fleets.iter().flat_map(|fleet| {
        fleet
            .sets
            .iter()
            .map(move |set| (format!("{}/{}", fleet.name, set.name), fleet, set))
    });
    let chosen: Vec<_> = all
        .clone()
        .filter(|(name, ..)| args.set.as_ref().is_none_or(|wanted| wanted == name))
        .collect();
    let file = args.file.display();
    let [(name, fleet, set)] = &chosen[..] else {
        let names: Vec<String> = all.map(|(name, ..)| name).collect();
        return Err(CliError::usage(format!(
            "--set must specify exactly one scale set in {file}"
        ))
        .hint(format!("the file declares {}", names.join(", ")))
        .into());
    };
    let target = &args.target;
    let adopter = SetAdopter::new(
        &azure_input::read_azure_table(&target.azure)?,
        &SystemClock::shared(),
    )?;
    let mut spec = set_spec(fleet, set, None);
    if let Some(id) = args.team_id {
        spec.tags = team_tags(&name_with_id(&fleet.team, id));
    }
    if let Some(owner) = &args.owner {
        spec.tags = team_tags(owner);
    }
    let plan = adopter
        .plan_adoption(&target.scale_set, &spec, set.count)
        .await?;
    let success_message = format!("Adopted as {name}. Next: oast apply -f {file}");
    confirm_and_apply_plan(&adopter, &plan, target, output, &success_message).await
}

/// Releases a scale set.
pub async fn release_scale_set(
    args: &ScaleSetArgs,
    output: OutputArgs,
) -> anyhow::Result<ProcessExit> {
    let adopter = SetAdopter::new(
        &azure_input::read_azure_table(&args.azure)?,
        &SystemClock::shared(),
    )?;
    let plan = adopter.plan_release(&args.scale_set).await?;
    confirm_and_apply_plan(
        &adopter,
        &plan,
        args,
        output,
        "Released. The instances keep running.",
    )
    .await
}

async fn confirm_and_apply_plan(
    adopter: &SetAdopter,
    plan: &AdoptionPlan,
    args: &ScaleSetArgs,
    output: OutputArgs,
    success_message: &str,
) -> anyhow::Result<ProcessExit> {
    output.one(&args.scale_set, plan, || format_adoption_plan(plan))?;
    if !plan.blockers.is_empty() {
        return Ok(ProcessExit::Failed);
    }
    if args.dry_run || plan.changes.is_empty() {
        return Ok(ProcessExit::Ok);
    }
    if !confirm_action("Change these tags?", args.yes)? {
        return Ok(DECLINED);
    }
    adopter.apply(plan).await?;
    print_note(success_message);
    Ok(ProcessExit::Ok)
}

fn format_adoption_plan(plan: &AdoptionPlan) -> String {
    let mut text = format!("Scale set {}\n", plan.scale_set);
    if !plan.blockers.is_empty() {
        for blocker in &plan.blockers {
            let _ = writeln!(text, "Blocked: {blocker}");
        }
        return strip_control_sequences(&text);
    }
    if plan.changes.is_empty() {
        text.push_str("Nothing to change.\n");
    }
    for change in &plan.changes {
        let (verb, tags) = match change.set.len() {
            0 => ("remove", change.remove.len()),
            tags => ("add", tags),
        };
        let _ = writeln!(
            text,
            "  {}: {verb} {} (oast-*)",
            change.resource,
            format_count(tags, "tag")
        );
    }
    for warning in &plan.warnings {
        let _ = writeln!(text, "Warning: {warning}");
    }
    strip_control_sequences(&text)
}
