//! `oast rollout`: inspects and controls rollouts.

pub(crate) mod control;
mod grid;
mod mistakes;
pub(crate) mod retry_check;
pub(crate) mod review;
pub(crate) mod rollback;
mod terraform;

use std::fmt::Write as _;
use std::io::IsTerminal;
use std::time::Duration;

use oast_daemon::exit::ProcessExit;
use oast_daemon::random;
use oast_model::ids::RolloutId;
use oast_model::units::TimeSpan;
use oast_proto::{release, v1};

use crate::browser::{id_in_url, path_with_query, show_page};
use crate::client::FarmClient;
use crate::command::block_on;
use crate::command::fleets::evidence::{self, WithEvidence};
use crate::command::fleets::fleet::fetch_fleet as get_fleet;
use crate::command::images::image::diff::{self, DiffArgs};
use crate::command::runs::progress::{ProgressPrinter, batch_label, describe_hook, gate_label};
use crate::command::runs::run::parse_time_ms;
use crate::command::runs::watch::follow_rollout;
use crate::context::ConnectArgs;
use crate::fail::CliError;
use crate::json;
use crate::output::{
    ColumnRules, DECLINED, OutputArgs, confirm_action, format_elapsed, format_facts, format_phase,
    format_time_ago, format_took, inline_text, print_note, state_or_phase, strip_control_sequences,
    table_with,
};

/// Rollouts per page.
const PAGE: u32 = 50;

/// Plan, start, inspect and control rollouts
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    command: RolloutCommand,
    #[command(flatten)]
    connect: ConnectArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Debug, clap::Subcommand)]
enum RolloutCommand {
    /// List rollouts, newest first
    #[command(alias = "history")]
    List {
        /// Only rollouts of this fleet
        fleet: Option<String>,
        /// Only rollouts in this phase, such as rolled_back; may be repeated
        #[arg(long = "phase", alias = "status", value_name = "PHASE")]
        phases: Vec<String>,
        /// Only rollouts started since this time, such as 2h (ago) or 2026-11-23T06:00:00Z
        #[arg(long, value_name = "TIME", value_parser = parse_time_ms)]
        since: Option<u64>,
        /// Maximum number of rollouts
        #[arg(long, value_name = "N", default_value_t = PAGE)]
        limit: u32,
        /// Open the page in a browser
        #[arg(long, conflicts_with_all = ["phases", "since", "limit"])]
        web: bool,
    },
    /// Show a rollout's commits, batches and gate results
    #[command(alias = "show")]
    Status {
        /// A fleet (its newest rollout) or a rollout such as ro-42
        #[arg(value_name = "FLEET|ROLLOUT")]
        of: String,
        /// Wait for the rollout to end; exit with 1 unless it succeeded
        #[arg(long)]
        wait: bool,
        /// Wait for at most this long, such as 10m
        #[arg(long, value_name = "TIME", requires = "wait")]
        timeout: Option<TimeSpan>,
        /// Open the page in a browser
        #[arg(long, conflicts_with_all = ["wait"])]
        web: bool,
    },
    /// Show what a rollout changes in the image: packages, files, sizes
    Diff {
        /// A fleet (its newest rollout) or a rollout such as ro-42
        #[arg(value_name = "FLEET|ROLLOUT")]
        of: String,
        /// Compare only the recorded package lists, without downloading disks
        #[arg(long)]
        packages: bool,
        /// Open the page in a browser
        #[arg(long, conflicts_with = "packages")]
        web: bool,
    },
    /// Follow a rollout until it ends
    #[command(hide = true)]
    Watch {
        /// A fleet (its newest rollout) or a rollout such as ro-42
        #[arg(value_name = "FLEET|ROLLOUT")]
        of: String,
        /// Follow for at most this long, such as 10m
        #[arg(long, value_name = "TIME")]
        timeout: Option<TimeSpan>,
    },
    /// Abort a rollout and roll back what it changed
    Abort {
        /// A fleet (its active rollout) or a rollout such as ro-42
        #[arg(value_name = "FLEET|ROLLOUT")]
        of: String,
        /// Reason to record
        #[arg(long, default_value = "")]
        reason: String,
        /// Also stop a running hook, instead of waiting for it
        #[arg(long)]
        force: bool,
        /// Skip the confirmation
        #[arg(long)]
        yes: bool,
    },
    /// Roll a fleet back to its previous version, or to its stable one during a rollout
    #[command(hide = true)]
    Rollback(rollback::RollbackArgs),
    /// Approve a rollout
    #[command(hide = true)]
    Approve(control::ControlArgs),
    /// Preview a rollout, batch by batch, without changing anything
    Plan(control::PlanArgs),
    /// Roll out a version
    Start(control::StartArgs),
    /// Pause a rollout after the current batch
    Pause(control::ControlArgs),
    /// Resume a paused rollout; a failed batch or hook is retried
    Resume(control::ControlArgs),
    /// Continue without the hook that failed or whose outcome is unknown
    SkipHook(control::ControlArgs),
    /// Skip the remaining soak time of the current batch
    #[command(alias = "promote")]
    SkipSoak(control::PromoteRolloutArgs),
    /// Resume a paused rollout, or roll out a rolled-back version again
    Retry(control::RetryArgs),
    /// Freeze one or all fleets: no new batch starts, except in rollbacks
    Freeze(control::FreezeArgs),
    /// Unfreeze one or all fleets
    Unfreeze(control::UnfreezeArgs),
    /// Roll out to scale sets managed by your own Terraform: create, show and apply a plan
    Terraform(terraform::TerraformArgs),
}

/// Runs an `oast rollout` subcommand.
pub fn run(args: &Args) -> anyhow::Result<ProcessExit> {
    let (connect, output) = (&args.connect, args.output);
    block_on(async {
        match &args.command {
            RolloutCommand::List {
                fleet, web: true, ..
            } => {
                let fleet = fleet.clone().unwrap_or_default();
                show_page(
                    connect,
                    output,
                    &path_with_query("/rollouts", &[("fleet", &fleet)]),
                )
            }
            RolloutCommand::Status { of, web: true, .. } => {
                let client = connect.client()?;
                let rollout =
                    fetch_rollout(&client, &resolve_rollout_id(&client, of, false).await?).await?;
                show_page(connect, output, &format!("/rollouts/{}", rollout.id))
            }
            RolloutCommand::List {
                fleet,
                phases,
                since,
                limit,
                web: false,
            } => {
                // A fleet's name already selects its team.
                let team = connect.explicit_team().filter(|_| fleet.is_none());
                let request = v1::ListRolloutsRequest {
                    team: team.unwrap_or_default(),
                    fleet: fleet.clone().unwrap_or_default(),
                    phases: phases.clone(),
                    since_ms: since.unwrap_or(0),
                    ..v1::ListRolloutsRequest::default()
                };
                list_rollouts(connect, output, request, *limit).await
            }
            RolloutCommand::Plan(args) => control::show_rollout_plan(connect, output, args).await,
            RolloutCommand::Start(args) => control::start_rollout(connect, output, args).await,
            RolloutCommand::Pause(word) => {
                control::send_control(connect, output, "pause", word).await
            }
            RolloutCommand::Resume(word) => {
                control::send_control(connect, output, "resume", word).await
            }
            RolloutCommand::SkipHook(word) => {
                control::send_control(connect, output, "skip_hook", word).await
            }
            RolloutCommand::SkipSoak(args) => control::promote_rollout(connect, output, args).await,
            RolloutCommand::Approve(word) => control::approve_rollout(connect, output, word).await,
            RolloutCommand::Retry(args) => control::retry_rollout(connect, output, args).await,
            RolloutCommand::Freeze(args) => control::freeze_rollouts(connect, output, args).await,
            RolloutCommand::Unfreeze(args) => {
                control::unfreeze_rollouts(connect, output, args).await
            }
            RolloutCommand::Terraform(args) => terraform::run(connect, output, args).await,
            RolloutCommand::Status {
                of, wait: false, ..
            } => show_rollout(connect, output, of).await,
            RolloutCommand::Status { of, timeout, .. } => {
                let client = connect.client()?;
                let id = resolve_rollout_id(&client, of, false).await?;
                follow_rollout(&client, &id, output, timeout.map(TimeSpan::duration)).await
            }
            RolloutCommand::Watch { of, timeout } => {
                let limit = timeout.map(TimeSpan::duration);
                watch_rollout(&connect.client()?, of, output, limit).await
            }
            RolloutCommand::Diff { of, packages, web } => {
                let client = connect.client()?;
                let id = resolve_rollout_id(&client, of, false).await?;
                let rollout = fetch_rollout(&client, &id).await?;
                if rollout.from.is_empty() {
                    let why = match rollout.follows_restore {
                        true => "replaces what a restored farm does not know",
                        false => "deploys the fleet's first version",
                    };
                    let message = format!("rollout {id} {why}, so there is nothing to compare");
                    let hint = format!("run `oast image show {}` to see its contents", rollout.to);
                    return Err(CliError::failed(message).hint(hint).into());
                }
                if *web {
                    return show_page(connect, output, &comparison_path(&rollout));
                }
                let values = review::fetch_overview(&client, &rollout).await?.settings;
                let changes = if values.is_empty() {
                    &rollout.settings
                } else {
                    &values
                };
                for change in changes {
                    print_note(format!("settings: {}", strip_control_sequences(change)));
                }
                let between =
                    DiffArgs::between(&rollout.from, &rollout.to, *packages, connect, output);
                diff::run(&between).await
            }
            RolloutCommand::Abort {
                of,
                reason,
                force,
                yes,
            } => {
                let client = connect.client()?;
                let id = resolve_rollout_id(&client, of, true).await?;
                abort_rollout(connect, output, &id, reason, *yes, *force).await
            }
            RolloutCommand::Rollback(args) => {
                rollback::roll_back(connect, output, &args.fleet, &args.options).await
            }
        }
    })
}

/// Follows a rollout, or a fleet's newest one. A terminal shows each instance.
pub async fn watch_rollout(
    client: &FarmClient,
    of: &str,
    output: OutputArgs,
    limit: Option<Duration>,
) -> anyhow::Result<ProcessExit> {
    let id = resolve_rollout_id(client, of, false).await?;
    if output.is_text() && std::io::stdout().is_terminal() {
        let fleet = fetch_rollout(client, &id).await?.fleet;
        let final_rollout = grid::follow_rollout(client, &id, &fleet, limit).await?;
        if final_rollout.as_ref().is_some_and(evidence::has_failure) {
            let evidence_items = evidence::of_rollouts(client, &[id]).await;
            ProgressPrinter::new().evidence(evidence_items);
        }
        return Ok(grid::rollout_exit_code(final_rollout.as_ref()));
    }
    if output.is_text() {
        grid::print_track(client, &id).await;
    }
    follow_rollout(client, &id, output, limit).await
}

/// The page that compares a rollout's old and new release.
fn comparison_path(rollout: &v1::Rollout) -> String {
    let query = [
        ("from", &rollout.old_release()),
        ("to", &rollout.new_release()),
        ("fleet", &rollout.fleet),
    ];
    path_with_query("/compare", &query)
}

/// Resolves an argument to a rollout id: the given id, or a fleet's active or last rollout.
pub(crate) async fn resolve_rollout_id(
    client: &FarmClient,
    of: &str,
    active: bool,
) -> anyhow::Result<String> {
    let of = id_in_url(of, "rollouts");
    if of.parse::<RolloutId>().is_ok() {
        return Ok(of.to_owned());
    }
    let fleet = match get_fleet(client, of).await {
        Ok(fleet) => fleet,
        Err(status) => return Err(mistakes::explain_missing_fleet(client, of, status).await),
    };
    let rollout_id = if fleet.active_rollout.is_empty() && !active {
        fleet.last_rollout
    } else {
        fleet.active_rollout
    };
    if rollout_id.is_empty() {
        let what = if active {
            "has no active rollout"
        } else {
            "has no rollouts yet"
        };
        return Err(
            CliError::new(ProcessExit::NotFound, format!("fleet `{of}` {what}"))
                .hint(format!(
                    "run `oast fleet show {of}` to see the fleet's state"
                ))
                .into(),
        );
    }
    Ok(rollout_id)
}

/// Lists a fleet's rollouts.
pub async fn list_rollouts(
    connect: &ConnectArgs,
    output: OutputArgs,
    mut request: v1::ListRolloutsRequest,
    limit: u32,
) -> anyhow::Result<ProcessExit> {
    let client = connect.client()?;
    let fleet = request.fleet.clone();
    let mut rollouts: Vec<json::Rollout> = Vec::new();
    let mut states: Vec<String> = Vec::new();
    loop {
        let left = limit.saturating_sub(u32::try_from(rollouts.len()).unwrap_or(u32::MAX));
        request.page_size = left;
        let page = client
            .call(|member| {
                let request = request.clone();
                async move { member.fleets().list_rollouts(request).await }
            })
            .await?;
        states.extend(page.rollouts.iter().map(shown_state));
        rollouts.extend(page.rollouts.into_iter().map(json::Rollout::from));
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() || rollouts.len() >= limit as usize {
            break;
        }
    }
    let is_filtered = !request.phases.is_empty() || request.since_ms > 0 || request.until_ms > 0;
    let empty = match fleet.as_str() {
        _ if is_filtered => "No rollouts match.".to_owned(),
        "" => "There are no rollouts yet.".to_owned(),
        fleet => format!("Fleet {fleet} has no rollouts yet."),
    };
    output.list(
        &rollouts,
        |rollout| &rollout.id,
        &empty,
        |rollouts| {
            let rows = rollouts.iter().zip(&states).map(|(rollout, state)| {
                [
                    rollout.id.clone(),
                    rollout.fleet.clone(),
                    state.clone(),
                    release::release_name(&rollout.from, rollout.from_revision),
                    release::release_name(&rollout.to, rollout.to_revision),
                    rollout.run.clone(),
                    format_time_ago(rollout.began_at_ms),
                    format_elapsed(rollout.began_at_ms, rollout.ended_at_ms),
                    match &rollout.waiting {
                        Some(waiting) => waiting.text.clone(),
                        None => rollout.reason.clone(),
                    },
                ]
            });
            table_with(
                ColumnRules {
                    optional: &["TOOK", "RUN", "FROM"],
                    truncated: &["REASON"],
                },
                [
                    "ROLLOUT", "FLEET", "STATUS", "FROM", "TO", "RUN", "STARTED", "TOOK", "REASON",
                ],
                rows,
            )
        },
    )?;
    Ok(ProcessExit::Ok)
}

/// Shows a rollout.
pub async fn show_rollout(
    connect: &ConnectArgs,
    output: OutputArgs,
    of: &str,
) -> anyhow::Result<ProcessExit> {
    let client = connect.client()?;
    let id = resolve_rollout_id(&client, of, false).await?;
    let rollout = fetch_rollout(&client, &id).await?;
    let evidence_items = match evidence::has_failure(&rollout) {
        true => evidence::of_rollouts(&client, std::slice::from_ref(&id)).await,
        false => Vec::new(),
    };
    let overview = review::fetch_overview(&client, &rollout).await?;
    let text = evidence::evidence_excerpt(&evidence_items)
        + &format_rollout_details(&rollout)
        + &review::format_review(&rollout, &overview);
    let reviewed = review::ReviewedRollout::new(rollout, overview);
    let json_output = WithEvidence::new(reviewed, evidence_items);
    output.one(&id, &json_output, || text)?;
    Ok(ProcessExit::Ok)
}

/// Fetches a rollout.
pub async fn fetch_rollout(client: &FarmClient, id: &str) -> Result<v1::Rollout, tonic::Status> {
    client
        .call(|member| {
            let rollout = id.to_owned();
            async move {
                member
                    .fleets()
                    .get_rollout(v1::GetRolloutRequest { rollout })
                    .await
            }
        })
        .await
}

/// Aborts a rollout.
pub async fn abort_rollout(
    connect: &ConnectArgs,
    output: OutputArgs,
    id: &str,
    reason: &str,
    yes: bool,
    force: bool,
) -> anyhow::Result<ProcessExit> {
    let client = connect.client()?;
    let before = fetch_rollout(&client, id).await?;
    if before.ended {
        let message = format!(
            "rollout {id} has already ended: {}",
            before.phase.replace('_', " ")
        );
        return Err(CliError::failed(message)
            .hint(format!(
                "run `oast rollout rollback {}` to return the fleet to an earlier version",
                before.fleet
            ))
            .into());
    }
    rollback::warn_of_irreversible_hook(&get_fleet(&client, &before.fleet).await?, &before.from);
    let (fleet, new, old) = (&before.fleet, before.new_release(), before.old_release());
    let question = match old.is_empty() {
        true => format!("Abort rollout {id} and leave the instances of fleet {fleet} as they are?"),
        false => format!("Abort rollout {id} and roll fleet {fleet} back from {new} to {old}?"),
    };
    if !confirm_action(&question, yes)? {
        return Ok(DECLINED);
    }
    let request = v1::AbortRolloutRequest {
        request_id: random::request_id(),
        rollout: id.to_owned(),
        reason: reason.to_owned(),
    };
    let mut rollout = client
        .call(|member| {
            let request = request.clone();
            async move { member.fleets().abort_rollout(request).await }
        })
        .await?;
    let running = rollout.hooks.iter().find(|hook| hook.state == "running");
    // While its hook runs, a rollout that can go back is already shown as rolling back.
    let waits_to_fail = rollout
        .waiting
        .as_ref()
        .is_some_and(|wait| wait.kind == "hook")
        && rollout
            .status
            .as_ref()
            .is_some_and(|status| status.state == "waiting");
    match running.cloned() {
        Some(hook) if force => {
            crate::command::fleets::fleet::commands::stop_execution(
                &client,
                &rollout.fleet,
                &hook.execution,
                reason,
            )
            .await?;
            rollout = fetch_rollout(&client, id).await?;
        }
        Some(hook) => print_note(format!(
            "The abort is waiting for hook {}. To stop it: oast rollout abort {id} --force",
            strip_control_sequences(&hook.command)
        )),
        None => {}
    }
    let has_no_way_back = rollout.phase == "failed" || (!rollout.ended && waits_to_fail);
    if has_no_way_back && !rollout.batches.is_empty() {
        print_note(strip_control_sequences(&format!(
            "warning: fleet {} has no stable version that may run, so the updated instances keep {}. Roll out another version.",
            rollout.fleet, rollout.to
        )));
    }
    let text = match has_no_way_back && !rollout.ended {
        true => format!("rollout {id} will end as failed\n"),
        false => format!("rollout {id} is {}\n", rollout.phase.replace('_', " ")),
    };
    output.one(id, &json::Rollout::from(rollout), || text)?;
    if output.is_text() {
        print_note(format!("To follow it: oast watch {id}"));
    }
    Ok(ProcessExit::Ok)
}

/// Exit code 0 if the rollout succeeded.
pub fn exit_of(rollout: &v1::Rollout) -> ProcessExit {
    if rollout.phase == "succeeded" {
        ProcessExit::Ok
    } else {
        ProcessExit::Failed
    }
}

/// Formats who took an action, why and when.
pub fn format_signed(signed: &v1::Signed) -> String {
    let why = match signed.reason.as_str() {
        "" => String::new(),
        reason => format!(": {}", inline_text(reason)),
    };
    format!(
        "by {}, {}{why}",
        strip_control_sequences(&signed.by),
        format_time_ago(signed.at_ms)
    )
}

/// Formats what an active rollout is waiting for, with the command that unblocks it.
pub fn format_waiting(waiting: Option<&v1::Waiting>) -> String {
    match waiting {
        None => String::new(),
        Some(waiting) if waiting.kind == "soak" && !waiting.refusal.is_empty() => {
            strip_control_sequences(&waiting.text)
        }
        Some(waiting) if !waiting.refusal.is_empty() => {
            strip_control_sequences(&format!("{}; {}", waiting.text, waiting.refusal))
        }
        Some(waiting)
            if waiting.way.is_empty()
                || waiting.text.ends_with(&format!("(`{}`)", waiting.way)) =>
        {
            strip_control_sequences(&waiting.text)
        }
        Some(waiting) => format!(
            "{} (`{}`)",
            strip_control_sequences(&waiting.text),
            waiting.way
        ),
    }
}

fn format_approvals(rollout: &v1::Rollout) -> String {
    match rollout.approvals_needed {
        0 => String::new(),
        needed => format!("{} of {needed}", rollout.approvals),
    }
}

/// Numbers the gates as in their readings: `http (gate 1), webhook (gate 2)`.
fn format_gate_list(keys: &[String]) -> String {
    let numbered = keys.iter().zip(1..);
    let numbered = numbered.map(|(key, number)| format!("{key} (gate {number})"));
    numbered.collect::<Vec<_>>().join(", ")
}

/// The user-facing name of a gate's result.
pub fn gate_result_label(word: &str) -> &str {
    match word {
        "open" => "passed",
        "shut" => "failed",
        other => other,
    }
}

/// A user's action on a rollout, as a label and its value.
fn describe_action(action: &v1::Said) -> (&'static str, String) {
    let stamp = action
        .signed
        .as_ref()
        .map(format_signed)
        .unwrap_or_default();
    match action.what.as_str() {
        "pause" => ("Paused", stamp),
        "resume" => ("Resumed", stamp),
        "approve" => ("Approved", stamp),
        "promote" => ("Skipped", format!("a soak, {stamp}")),
        "promote_all" => ("Skipped", format!("all soaks, {stamp}")),
        "skip_hook" => ("Skipped", format!("a hook, {stamp}")),
        other => ("Action", format!("{other}, {stamp}")),
    }
}

/// A rollout's state for people.
fn shown_state(rollout: &v1::Rollout) -> String {
    let state = state_or_phase(rollout.status.as_ref(), &rollout.phase);
    rollout.shown_stage(state).replace('_', " ")
}

/// Renders all details of a rollout as text.
pub fn format_rollout_details(rollout: &v1::Rollout) -> String {
    let mut facts = vec![
        ("Rollout", rollout.id.clone()),
        ("Fleet", rollout.fleet.clone()),
        ("Status", shown_state(rollout)),
        ("Waiting", format_waiting(rollout.waiting.as_ref())),
        ("Reason", rollout.reason.clone()),
        ("From", rollout.old_release()),
        ("To", rollout.new_release()),
        ("Settings", rollout.settings.join(", ")),
        ("Restarts", rollout.restarts.join(", ")),
        ("Run", rollout.run.clone()),
        ("Started by", rollout.requested_by.clone()),
        ("Started", format_time_ago(rollout.began_at_ms)),
        (
            "Took",
            format_took(rollout.began_at_ms, rollout.ended_at_ms),
        ),
        (
            "Override",
            rollout
                .overridden
                .as_ref()
                .map(format_signed)
                .unwrap_or_default(),
        ),
        ("Approvals", format_approvals(rollout)),
        ("Gates", format_gate_list(&rollout.gates)),
        ("Skipped", rollout.skipped.join(", ")),
        ("Cleanup", rollout.debt.join("; ")),
    ];
    facts.extend(rollout.said.iter().map(describe_action));
    let mut text = format_facts(&facts);
    for hook in &rollout.hooks {
        let _ = writeln!(text, "{}", describe_hook(hook));
        if !matches!(hook.state.as_str(), "pending" | "succeeded") {
            let (fleet, execution) = (&rollout.fleet, &hook.execution);
            let _ = writeln!(text, "  log: oast fleet commands {fleet} {execution}");
        }
    }
    if !rollout.batches.is_empty() {
        text.push('\n');
    }
    for (index, batch) in rollout.batches.iter().enumerate() {
        let _ = writeln!(
            text,
            "{}  {}: {} to {}",
            format_phase(rollout.shown_phase(batch)),
            batch_label(rollout, index, batch),
            strip_control_sequences(&batch.instances.join(", ")),
            rollout.batch_release(batch)
        );
        if !batch.route.is_empty() {
            let route = strip_control_sequences(&batch.route).replace('_', " ");
            let _ = writeln!(text, "  fast copy: {route}");
        }
        if !batch.reason.is_empty() {
            let _ = writeln!(text, "  reason: {}", inline_text(&batch.reason));
        }
        for reading in &batch.readings {
            let at = match reading.instance.as_str() {
                "" => String::new(),
                instance => format!(" on {}", strip_control_sequences(instance)),
            };
            let _ = writeln!(
                text,
                "  {} {}{at}: {}",
                gate_label(rollout, reading),
                gate_result_label(&reading.outcome),
                inline_text(&reading.measured)
            );
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_that_ends_a_wait_is_printed_once() {
        let expected = "paused (`oast rollout resume web`)";
        for text in ["paused", expected] {
            let waiting = v1::Waiting {
                text: text.into(),
                way: "oast rollout resume web".into(),
                ..Default::default()
            };
            assert_eq!(format_waiting(Some(&waiting)), expected);
        }
    }

    #[test]
    fn a_rollout_says_what_it_waits_for_and_numbers_its_gates_as_the_messages_do() {
        let reading = |instance: &str| v1::GateReading {
            gate: 1,
            instance: instance.into(),
            outcome: "unknown".into(),
            measured: "status 202".into(),
        };
        let rollout = v1::Rollout {
            approvals_needed: 1,
            gates: vec!["http".into(), "webhook".into()],
            batches: vec![v1::Batch {
                readings: vec![reading(""), reading("web-0")],
                ..v1::Batch::default()
            }],
            waiting: Some(v1::Waiting {
                kind: "approval".into(),
                text: "awaiting approval (0 of 1)".into(),
                way: "oast rollout approve web".into(),
                ..v1::Waiting::default()
            }),
            ..v1::Rollout::default()
        };
        let text = format_rollout_details(&rollout);
        for line in [
            "Waiting    awaiting approval (0 of 1) (`oast rollout approve web`)\n",
            "Approvals  0 of 1\n",
            "Gates      http (gate 1), webhook (gate 2)\n",
            "  gate 2 (webhook) unknown: status 202\n",
            "  gate 2 (webhook) unknown on web-0: status 202\n",
        ] {
            assert!(text.contains(line), "{line} in\n{text}");
        }
    }

    #[test]
    fn a_rollout_that_went_back_is_a_failure() {
        let exit = |phase: &str| {
            exit_of(&v1::Rollout {
                phase: phase.into(),
                ..Default::default()
            })
        };
        assert_eq!(exit("succeeded"), ProcessExit::Ok);
        assert_eq!(exit("rolled_back"), ProcessExit::Failed);
        assert_eq!(exit("failed"), ProcessExit::Failed);
    }
}
