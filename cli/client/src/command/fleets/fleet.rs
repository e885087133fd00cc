//! `oast fleet`: shows fleets and their instances, restarts them, and promotes versions.

pub mod adopt;
pub(crate) mod commands;
mod delivery;
mod events;
mod exec;
mod last_rollback;
pub(crate) mod logs;
pub(super) mod promote;
mod restart;
mod scaling;
mod top;

use std::io::IsTerminal;

use oast_daemon::exit::ProcessExit;
use oast_proto::{release, v1};

use crate::command::rollouts::rollout::control::request_plan;
use crate::command::rollouts::rollout::fetch_rollout;
use crate::command::rollouts::rollout::retry_check::check_retry;
use crate::fail::needs_linux;

pub(crate) use self::last_rollback::fetch_last_rollback;
use super::evidence;
use crate::browser::show_page;
use crate::client::FarmClient;
use crate::command::block_on;
use crate::command::runs::follow::{FollowEnd, FollowEvent, StreamFollower};
use crate::context::ConnectArgs;
use crate::json;
use crate::output::{
    ColumnRules, OutputArgs, format_facts, format_time_ago, print_note, table_with,
};

/// Inspect fleets and their instances
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    pub command: FleetCommand,
    #[command(flatten)]
    pub connect: ConnectArgs,
    #[command(flatten)]
    pub output: OutputArgs,
}

#[derive(Debug, clap::Subcommand)]
pub enum FleetCommand {
    /// List fleets
    List {
        /// Open the page in a browser
        #[arg(long)]
        web: bool,
    },
    /// Show a fleet and its instances
    Show {
        /// Fleet name
        fleet: String,
        /// Refresh the output on every change
        #[arg(short, long)]
        watch: bool,
        /// Open the page in a browser
        #[arg(long, conflicts_with_all = ["watch"])]
        web: bool,
    },
    /// Print or follow the logs of the instances
    #[command(hide = true)]
    Logs(logs::FleetLogsArgs),
    /// Run a command or a shell in an instance, and return its exit code
    Exec(exec::ExecArgs),
    /// Show CPU, memory, restarts and errors per release and instance
    Top(top::TopArgs),
    /// Show deployment frequency, lead time, failure rate and time to restore
    Delivery(delivery::DeliveryArgs),
    /// Show the unit states and last log lines saved from failed instances
    Evidence(evidence::EvidenceArgs),
    /// Replace instances with new ones of the same version, in batches
    Restart(restart::RestartArgs),
    /// Run a command once, in a temporary instance; exit with 1 unless it succeeds
    Run(commands::RunCommandArgs),
    /// List the recent hooks, jobs and manual commands, or print the log of one
    Commands(commands::ListCommandsArgs),
    /// Stop a hook, job or manual command by deleting its instance
    Cancel(commands::CancelCommandArgs),
    /// Deploy one fleet's stable version to another, after showing a plan
    #[command(hide = true)]
    Promote(promote::PromoteFleetArgs),
    /// Let a fleet manage an existing Azure scale set, after showing a plan
    Adopt(adopt::AdoptArgs),
    /// Remove the farm's tags from an adopted scale set and leave it running
    #[command(alias = "release")]
    Disown(adopt::ScaleSetArgs),
}

/// Runs an `oast fleet` subcommand.
pub fn run(args: &Args) -> anyhow::Result<ProcessExit> {
    let (connect, output) = (&args.connect, args.output);
    block_on(async {
        match &args.command {
            FleetCommand::Adopt(_) | FleetCommand::Disown(_) => Err(needs_linux()),
            FleetCommand::Restart(args) => restart::restart_fleet(connect, output, args).await,
            FleetCommand::Run(args) => commands::run_fleet_command(connect, output, args).await,
            FleetCommand::Commands(args) => commands::list_commands(connect, output, args).await,
            FleetCommand::Cancel(args) => commands::confirm_and_cancel(connect, output, args).await,
            FleetCommand::Promote(args) => {
                promote::promote_fleet(connect, output, (&args.from, &args.to), &args.options).await
            }
            FleetCommand::Logs(args) => logs::print_fleet_logs(connect, output, args).await,
            FleetCommand::Exec(args) => exec::exec_on_instance(connect, args).await,
            FleetCommand::Top(args) => top::show_fleet_usage(connect, output, args).await,
            FleetCommand::Delivery(args) => delivery::run(connect, output, args).await,
            FleetCommand::Evidence(args) => evidence::list_evidence(connect, output, args).await,
            FleetCommand::List { web: false } => list_fleets(connect, output).await,
            FleetCommand::List { web: true } => show_page(connect, output, "/fleets"),
            FleetCommand::Show {
                fleet, web: true, ..
            } => {
                let fleet = fetch_fleet(&connect.client()?, fleet).await?;
                show_page(connect, output, &format!("/fleets/{}", fleet.name))
            }
            FleetCommand::Show {
                fleet,
                watch: false,
                ..
            } => show_fleet(connect, output, fleet).await,
            FleetCommand::Show {
                fleet, watch: true, ..
            } => watch_fleet(connect, output, fleet).await,
        }
    })
}

/// Stands in for an empty list if [`may_lack_fleets`].
pub(crate) const NO_RESTORED_FLEETS: &str = "The restored state has no fleets.";

/// Whether fleets from after a restored backup may be running.
pub(crate) fn may_lack_fleets(listed: &v1::ListFleetsResponse) -> bool {
    listed.awaits_decision || !listed.undeclared.is_empty()
}

/// Lists fleets.
pub async fn list_fleets(connect: &ConnectArgs, output: OutputArgs) -> anyhow::Result<ProcessExit> {
    let client = connect.client()?;
    let request = v1::ListFleetsRequest {
        team: connect.explicit_team().unwrap_or_default(),
    };
    let mut response = client
        .call(|member| {
            let request = request.clone();
            async move { member.fleets().list_fleets(request).await }
        })
        .await?;
    if output.is_text() {
        for fleet in &mut response.fleets {
            fleet.rollout_status = fleet.shown_rollout_status();
        }
    }
    let empty = match may_lack_fleets(&response) {
        true => &format!("{NO_RESTORED_FLEETS} `oast status` says what to do."),
        false => "There are no fleets yet. Create one with `oast apply -f FILE`.",
    };
    let fleets: Vec<_> = response.fleets.into_iter().map(json::Fleet::from).collect();
    output.list(
        &fleets,
        |fleet| &fleet.name,
        empty,
        |fleets| {
            let rows = fleets.iter().map(|fleet| {
                [
                    fleet.name.clone(),
                    fleet.team.clone(),
                    fleet.provider.clone(),
                    json::state(fleet.status.as_ref(), "-"),
                    health_summary(fleet),
                    match is_from_backup(fleet, &fleet.target) {
                        true => format!("{} (in the backup)", fleet.target),
                        false => dash_if_empty(&fleet.target),
                    },
                    rollout_state(fleet),
                    addresses(fleet).next().unwrap_or_else(|| "-".to_owned()),
                    match &fleet.status {
                        Some(status) if status.level != "active" && !status.reason.is_empty() => {
                            status.reason.clone()
                        }
                        _ => fleet.note.clone(),
                    },
                ]
            });
            table_with(
                ColumnRules {
                    optional: &["PROVIDER", "TEAM", "ADDRESS", "ROLLOUT"],
                    truncated: &[],
                },
                [
                    "FLEET", "TEAM", "PROVIDER", "STATUS", "HEALTHY", "TARGET", "ROLLOUT",
                    "ADDRESS", "NOTE",
                ],
                rows,
            )
        },
    )?;
    Ok(ProcessExit::Ok)
}

/// Shows a fleet.
pub async fn show_fleet(
    connect: &ConnectArgs,
    output: OutputArgs,
    name: &str,
) -> anyhow::Result<ProcessExit> {
    let client = connect.client()?;
    let mut fleet = fetch_fleet(&client, name).await?;
    if output.is_text() {
        fleet.rollout_status = fleet.shown_rollout_status();
    }
    let (rollback, retry) = match output.is_text() {
        true => (
            fetch_last_rollback(&client, &fleet).await?,
            retry_advice(&client, &fleet).await,
        ),
        false => (String::new(), None),
    };
    let fleet = json::Fleet::from(fleet);
    output.one(name, &fleet, || {
        format_fleet_details(&fleet, &rollback, retry)
    })?;
    Ok(ProcessExit::Ok)
}

/// Fetches a fleet.
pub async fn fetch_fleet(client: &FarmClient, name: &str) -> Result<v1::Fleet, tonic::Status> {
    client
        .call(|member| {
            let fleet = name.to_owned();
            async move {
                member
                    .fleets()
                    .get_fleet(v1::GetFleetRequest { fleet })
                    .await
            }
        })
        .await
}

async fn watch_fleet(
    connect: &ConnectArgs,
    output: OutputArgs,
    name: &str,
) -> anyhow::Result<ProcessExit> {
    let client = connect.client()?;
    let mut follower = StreamFollower::new(&client);
    follower.fleet(name);
    let mut last = String::new();
    let redraw = output.is_text() && std::io::stdout().is_terminal();
    // Several values do not form one JSON document, so print one per line.
    let each = output.streaming();
    let follow_end = follower
        .until_end(None, |event, _| {
            match event {
                FollowEvent::Fleet(mut fleet) => {
                    if output.is_text() {
                        fleet.rollout_status = fleet.shown_rollout_status();
                    }
                    let fleet = json::Fleet::from(fleet);
                    let mut text = format_fleet_details(&fleet, "", None);
                    if text == last && output.is_text() {
                        return Ok(());
                    }
                    last.clone_from(&text);
                    text.insert_str(0, if redraw { "\u{1b}[H\u{1b}[2J" } else { "" });
                    text.push('\n');
                    each.one(name, &fleet, || text)?;
                }
                FollowEvent::Resumed => print_note("(reconnecting to another member)"),
                FollowEvent::Run(_)
                | FollowEvent::Rollout(_)
                | FollowEvent::Lines(_)
                | FollowEvent::FleetLines(_)
                | FollowEvent::Evidence(_)
                | FollowEvent::Silence => {}
            }
            Ok(())
        })
        .await?;
    Ok(if follow_end == FollowEnd::Interrupted {
        ProcessExit::Interrupted
    } else {
        ProcessExit::Ok
    })
}

fn addresses(fleet: &json::Fleet) -> impl Iterator<Item = String> {
    let urls = fleet.domains.iter().map(|name| format!("https://{name}"));
    urls.chain(Some(fleet.listen.clone()).filter(|address| !address.is_empty()))
}

fn health_summary(fleet: &json::Fleet) -> String {
    if !fleet.observed {
        return format!("?/{}", fleet.total);
    }
    let serving = match fleet.status {
        Some(_) => fleet.serving as usize,
        // Members of earlier versions send no count.
        None => fleet
            .instances
            .iter()
            .filter(|one| one.healthy && one.in_rotation)
            .count(),
    };
    format!("{serving}/{}", fleet.total)
}

/// The active rollout with its own state, or else the outcome of the last one.
fn rollout_state(fleet: &json::Fleet) -> String {
    let status = fleet.rollout_status.as_ref();
    match fleet.active_rollout.as_str() {
        "" => json::state(status, &fleet.last_phase) + last_rollout_origin(fleet),
        active => format!("{active} {}", json::state(status, "active")),
    }
}

/// `5 ready, 1 failed`; empty for a fleet without `azure.logs`.
fn log_agents(fleet: &json::Fleet) -> String {
    let counts = ["ready", "installing", "failed"]
        .into_iter()
        .filter_map(|state| {
            let instances = fleet.instances.iter();
            let count = instances.filter(|one| one.log_agent == state).count();
            (count > 0).then(|| format!("{count} {state}"))
        });
    counts.collect::<Vec<_>>().join(", ")
}

/// The declared settings that no rollout has brought; empty if there are none.
fn unreleased_settings(fleet: &json::Fleet) -> String {
    let changes = fleet.unreleased_settings.join(", ");
    match (changes.is_empty(), fleet.settings_queued) {
        (true, _) => changes,
        (false, true) => format!("next rollout: {changes}"),
        (false, false) => format!("not rolled out: {changes}"),
    }
}

fn blocked_settings(fleet: &json::Fleet) -> String {
    let revisions = fleet.blocked_revisions.iter();
    let revisions: Vec<String> = revisions.map(|revision| format!("+{revision}")).collect();
    match revisions.is_empty() {
        true => String::new(),
        false => format!(
            "settings {} (change them, or run `oast rollout start {} {} --again`)",
            revisions.join(", "),
            fleet.name,
            fleet.good
        ),
    }
}

/// How to repeat the last rollout, if it has failed, a version is blocked, and it could start again.
async fn retry_advice(client: &FarmClient, fleet: &v1::Fleet) -> Option<String> {
    let has_failed = matches!(fleet.last_phase.as_str(), "rolled_back" | "failed");
    if !has_failed || !fleet.active_rollout.is_empty() || fleet.barred.is_empty() {
        return None;
    }
    let last = fetch_rollout(client, &fleet.last_rollout).await.ok()?;
    check_retry(&last, fleet)
        .ok()
        .filter(|()| fleet.restore.is_empty())?;
    let request = v1::PlanRolloutRequest {
        fleet: fleet.name.clone(),
        version: last.to,
        again: true,
        ..v1::PlanRolloutRequest::default()
    };
    let plan = request_plan(client, request).await.ok()?;
    plan.problem
        .is_empty()
        .then(|| format!("oast rollout retry {}", fleet.last_rollout))
}

fn outdated_secrets(fleet: &json::Fleet) -> String {
    match fleet.outdated_secrets.as_slice() {
        [] => String::new(),
        names => format!(
            "outdated: {} (to update, run `oast fleet restart {}`)",
            names.join(", "),
            fleet.name
        ),
    }
}

fn first_rollout_advice(fleet: &json::Fleet) -> String {
    match &fleet.status {
        Some(status) if status.state == "undeployed" => {
            format!("oast rollout start {} IMAGE@CHANNEL", fleet.name)
        }
        _ => String::new(),
    }
}

fn dash_if_empty(text: &str) -> String {
    if text.is_empty() {
        "-".to_owned()
    } else {
        text.to_owned()
    }
}

/// Whether a version is the fleet's stable one only according to a restored backup.
fn is_from_backup(fleet: &json::Fleet, version: &str) -> bool {
    !fleet.restore.is_empty() && !version.is_empty() && version == fleet.good
}

/// Marks a result that only a restored backup knows. Since the restore, a rollout can only have failed.
fn last_rollout_origin(fleet: &json::Fleet) -> &'static str {
    match fleet.last_phase.as_str() {
        "" | "failed" => "",
        _ if fleet.restore.is_empty() => "",
        _ => " in the backup",
    }
}

/// `rollback` is the result of [`fetch_last_rollback`].
fn format_fleet_details(fleet: &json::Fleet, rollback: &str, retry: Option<String>) -> String {
    let label = |version: &String, revision: u64| {
        let release = release::release_name(version, revision);
        match fleet.revoked.contains(version) {
            true => format!("{release} (revoked)"),
            false if is_from_backup(fleet, version) => format!("{release} (in the backup)"),
            false => dash_if_empty(&release),
        }
    };
    let reason = fleet.status.as_ref().map(|status| status.reason.clone());
    let reason = reason.unwrap_or_default();
    let wait = fleet.waiting.as_ref().map_or("", |it| it.text.as_str());
    // The reason, the rollout and the note can all describe the same wait.
    let is_wait_shown = reason.contains(wait);
    let note = match fleet.note.strip_prefix(&format!("{wait}; ")) {
        Some(advice) => advice,
        None if fleet.note == wait => "",
        None => fleet.note.as_str(),
    };
    let rollout = match (fleet.active_rollout.as_str(), fleet.last_rollout.as_str()) {
        ("", "") => String::new(),
        ("", last) => {
            let phase = fleet.last_phase.replace('_', " ");
            format!("{last} ({phase}{})", last_rollout_origin(fleet))
        }
        _ if is_wait_shown => rollout_state(fleet),
        (active, _) => format!("{active} {wait}"),
    };
    let mut text = format_facts(&[
        ("Fleet", fleet.name.clone()),
        ("Status", json::state(fleet.status.as_ref(), "")),
        ("Reason", reason),
        ("Team", fleet.team.clone()),
        ("Provider", fleet.provider.clone()),
        ("Address", Vec::from_iter(addresses(fleet)).join(", ")),
        ("Healthy", health_summary(fleet)),
        ("Size", scaling::size_summary(fleet)),
        ("Target", label(&fleet.target, fleet.target_revision)),
        (
            "Stable",
            if fleet.good.is_empty() {
                String::new()
            } else {
                label(&fleet.good, fleet.good_revision)
            },
        ),
        (
            "Rollback to",
            release::release_name(&fleet.previous_good, fleet.previous_revision),
        ),
        ("Blocked", fleet.barred.join(", ")),
        ("Blocked settings", blocked_settings(fleet)),
        ("Settings", unreleased_settings(fleet)),
        ("Secrets", outdated_secrets(fleet)),
        ("Rollout", rollout),
        ("Rolled back to", rollback.to_owned()),
        ("Retry", retry.unwrap_or_default()),
        ("To deploy", first_rollout_advice(fleet)),
        ("Next", fleet.requested.clone()),
        ("Dropped", fleet.dropped.clone()),
        ("Policy", fleet.policy.join("; ")),
        ("Log agents", log_agents(fleet)),
        (
            "Frozen",
            fleet.frozen.as_ref().map_or_else(String::new, |frozen| {
                format!(
                    "by {}, {}: {}",
                    frozen.by,
                    format_time_ago(frozen.at_ms),
                    frozen.reason
                )
            }),
        ),
        ("Note", note.to_owned()),
        ("Warning", fleet.warnings.join("; ")),
    ]);
    text.push('\n');
    text.push_str(&events::event_table(fleet));
    text.push_str(&scaling::size_change_table(fleet));
    if !fleet.observed {
        text.push_str("The state of the fleet's instances is unknown.");
        text.push_str(match fleet.note.is_empty() {
            true => " Check that a worker for its provider is connected.\n",
            false => "\n",
        });
        return text;
    }
    let rows = fleet.instances.iter().map(|instance| {
        let health = match (instance.healthy, instance.in_rotation) {
            _ if ["creating", "missing"].contains(&instance.state.as_str()) => "-",
            (true, true) => "healthy",
            // Its services may be stopped.
            (true, false) => "drained",
            (false, true) => "unhealthy",
            (false, false) => "unhealthy, drained",
        };
        [
            instance.name.clone(),
            label(&instance.version, instance.settings_revision),
            match instance.modified {
                true => format!("{}, modified", instance.state),
                false => instance.state.clone(),
            },
            health.to_owned(),
            dash_if_empty(&instance.direct),
            instance.replaced.to_string(),
            instance_notes(instance),
        ]
    });
    text.push_str(&table_with(
        ColumnRules {
            optional: &["REPLACED", "ADDRESS"],
            truncated: &[],
        },
        [
            "INSTANCE", "VERSION", "STATE", "HEALTH", "ADDRESS", "REPLACED", "NOTE",
        ],
        rows,
    ));
    text
}

fn instance_notes(instance: &json::Instance) -> String {
    let (problem, checked_at_ms) = (&instance.log_problem, instance.services_checked_at_ms);
    let notes = [
        (!instance.note.is_empty()).then(|| instance.note.clone()),
        (!problem.is_empty()).then(|| format!("no logs: {problem}")),
        (checked_at_ms > 0).then(|| format!("services checked {}", format_time_ago(checked_at_ms))),
    ];
    Vec::from_iter(notes.into_iter().flatten()).join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fleet_is_shown_with_a_line_for_each_instance() {
        let instance = |name: &str, healthy| v1::Instance {
            name: name.into(),
            version: "web:2".into(),
            state: "running".into(),
            healthy,
            in_rotation: healthy,
            direct: "127.0.0.1:9000".into(),
            ..Default::default()
        };
        let fleet = v1::Fleet {
            name: "web-prod".into(),
            target: "web:2".into(),
            total: 2,
            observed: true,
            instances: vec![instance("web-prod-0", true), instance("web-prod-1", false)],
            ..Default::default()
        };
        assert_eq!(
            format_fleet_details(&fleet.into(), "", None),
            "\
Fleet    web-prod
Healthy  1/2
Target   web:2

INSTANCE    VERSION  STATE    HEALTH              ADDRESS         REPLACED  NOTE
web-prod-0  web:2    running  healthy             127.0.0.1:9000  0
web-prod-1  web:2    running  unhealthy, drained  127.0.0.1:9000  0
"
        );
    }

    #[test]
    fn a_fleet_shows_its_own_status_and_not_that_of_an_earlier_rollout() {
        let status = |state: &str| {
            Some(v1::StatusSummary {
                state: state.into(),
                ..Default::default()
            })
        };
        let mut fleet = json::Fleet::from(v1::Fleet {
            total: 1,
            observed: true,
            good: "web:1".into(),
            revoked: vec!["web:1".into()],
            active_rollout: "ro-9".into(),
            last_phase: "succeeded".into(),
            status: status("revoked"),
            rollout_status: status("awaiting_approval"),
            instances: vec![v1::Instance {
                healthy: true,
                ..Default::default()
            }],
            ..Default::default()
        });
        assert_eq!(rollout_state(&fleet), "ro-9 awaiting approval");
        let text = format_fleet_details(&fleet, "", None);
        for line in ["Status   revoked\n", "Healthy  0/1\n", "web:1 (revoked)\n"] {
            assert!(text.contains(line), "{line} in {text}");
        }
        // A member of an earlier version sends no status.
        (fleet.status, fleet.rollout_status) = (None, None);
        assert_eq!(
            [rollout_state(&fleet), health_summary(&fleet)],
            ["ro-9 active", "0/1"]
        );
    }

    #[test]
    fn blocked_versions_and_settings_come_with_the_way_to_try_them_again() {
        let fleet = json::Fleet::from(v1::Fleet {
            name: "stg".into(),
            good: "shop:1".into(),
            barred: vec!["shop:2".into()],
            blocked_revisions: vec![3],
            last_rollout: "ro-9".into(),
            last_phase: "rolled_back".into(),
            ..v1::Fleet::default()
        });
        let text = format_fleet_details(
            &fleet,
            "shop:1 by ann: slow",
            Some("oast rollout retry ro-9".into()),
        );
        for part in [
            "Rolled back to    shop:1 by ann: slow",
            "settings +3 (change them, or run `oast rollout start stg shop:1 --again`)",
            "oast rollout retry ro-9",
        ] {
            assert!(text.contains(part), "{part} in {text}");
        }
    }
}
