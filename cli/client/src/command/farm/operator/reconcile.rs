//! `oast operator reconcile`: lists how the world differs from a restored state, and decides.

use std::fmt::Write as _;

use oast_daemon::exit::ProcessExit;
use oast_daemon::random;
use oast_model::time::Timestamp;
use oast_proto::v1;
use serde::Serialize;

use crate::client::{FarmClient, failure_cause};
use crate::context::ConnectArgs;
use crate::output::{
    DECLINED, OutputArgs, confirm_action, format_count, print_note, strip_control_sequences,
};

/// Arguments of `oast operator reconcile`.
#[derive(Debug, Default, clap::Args)]
pub struct Args {
    /// Decide only for this fleet [default: the whole farm]
    fleet: Option<String>,
    /// Change the instances to match the restored state, and resume its open work
    #[arg(long)]
    enforce: bool,
    /// Only list the differences
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
    /// End the hold even if a provider cannot be listed; until it can, it gets no new fleet, and its fleets from after the backup may lose their images
    #[arg(long, conflicts_with = "fleet")]
    allow_missing: bool,
    /// Skip the confirmation
    #[arg(long)]
    yes: bool,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct ReconcileOutput {
    state_at_ms: Option<u64>,
    fleets: Vec<RestoredFleetOutput>,
    open_runs: Vec<String>,
    changed: bool,
    unknown_fleets: Vec<UnknownFleetOutput>,
    listing_problems: Vec<String>,
}

#[derive(Debug, Serialize)]
struct UnknownFleetOutput {
    name: String,
    team: String,
    provider: String,
    instances: u32,
    versions: Vec<String>,
    kept: bool,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct RestoredFleetOutput {
    name: String,
    team: String,
    kept: bool,
    observed: bool,
    lacks_release: bool,
    differences: Vec<String>,
    open_work: Vec<String>,
}

impl From<v1::ReconcileResponse> for ReconcileOutput {
    fn from(found: v1::ReconcileResponse) -> ReconcileOutput {
        let fleets = found.fleets.into_iter().map(|fleet| RestoredFleetOutput {
            name: fleet.name,
            team: fleet.team,
            kept: fleet.kept,
            observed: fleet.observed,
            lacks_release: fleet.lacks_release,
            differences: fleet.differences,
            open_work: fleet.open_work,
        });
        let unknown = found
            .unknown_fleets
            .into_iter()
            .map(|fleet| UnknownFleetOutput {
                name: fleet.name,
                team: fleet.team,
                provider: fleet.provider,
                instances: fleet.instances,
                versions: fleet.versions,
                kept: fleet.kept,
            });
        ReconcileOutput {
            unknown_fleets: unknown.collect(),
            listing_problems: found.listing_problems,
            state_at_ms: Some(found.state_at_ms).filter(|at| *at != 0),
            fleets: fleets.collect(),
            open_runs: found.open_runs,
            changed: found.changed,
        }
    }
}

/// Shows the differences, asks, and decides.
pub async fn run(
    args: &Args,
    connect: &ConnectArgs,
    output: OutputArgs,
) -> anyhow::Result<ProcessExit> {
    let client = connect.client()?;
    let mut found = reconcile(&client, args, true).await?;
    let is_open = !found.fleets.is_empty()
        || !found.unknown_fleets.is_empty()
        || (args.fleet.is_none() && found.state_at_ms.is_some());
    let decides = is_open && !args.dry_run;
    if output.is_text() {
        output.one("", &found, || match is_open {
            true => describe_differences(&found),
            false => "No restore is waiting for this decision.\n".to_owned(),
        })?;
    }
    warn_of_problems(&found.listing_problems);
    if decides {
        if !confirm_action(&question(args, &found), args.yes)? {
            return Ok(DECLINED);
        }
        let earlier = found.listing_problems;
        found = reconcile(&client, args, false).await?;
        if found.listing_problems != earlier {
            warn_of_problems(&found.listing_problems);
        }
    }
    if !output.is_text() {
        output.one(
            args.fleet.as_deref().unwrap_or_default(),
            &found,
            String::new,
        )?;
    } else if decides {
        print_note(describe_result(args, &found).trim_end());
    }
    if args.enforce && args.fleet.is_none() && output.is_text() {
        print_note(
            "note: a fleet that was kept earlier changes only with `oast operator reconcile FLEET --enforce`.",
        );
    }
    Ok(ProcessExit::Ok)
}

async fn reconcile(
    client: &FarmClient,
    args: &Args,
    dry_run: bool,
) -> Result<ReconcileOutput, tonic::Status> {
    let request = v1::ReconcileRequest {
        request_id: random::request_id(),
        fleet: args.fleet.clone().unwrap_or_default(),
        enforce: args.enforce,
        dry_run,
        allow_missing: args.allow_missing,
    };
    let call = client.call(|member| {
        let request = request.clone();
        async move { member.fleets().reconcile(request).await }
    });
    Ok(call.await?.into())
}

/// Warns of the running fleets whose images a collection would not keep.
pub(super) async fn warn_of_missed_fleets(client: &FarmClient) {
    let found = match reconcile(client, &Args::default(), true).await {
        Ok(found) => found,
        // An earlier farm lacks the call.
        Err(status) if status.code() == tonic::Code::Unimplemented => return,
        Err(status) => {
            print_note(strip_control_sequences(&format!(
                "warning: cannot check for fleets that a restore has lost: {}",
                failure_cause(&status)
            )));
            return;
        }
    };
    // A held farm refuses the collection.
    if found.state_at_ms.is_some() {
        return;
    }
    for fleet in found.unknown_fleets.iter().filter(|fleet| !fleet.kept) {
        print_note(strip_control_sequences(&format!(
            "warning: fleet {} runs, but is not in the restored state, so this may delete its images. To keep them, run `oast operator reconcile` first.",
            fleet.name
        )));
    }
    for problem in &found.listing_problems {
        print_note(strip_control_sequences(&format!(
            "warning: this may delete the images of fleets from after the restored state, because {problem}."
        )));
    }
}

fn warn_of_problems(problems: &[String]) {
    for problem in problems {
        print_note(strip_control_sequences(&format!(
            "warning: fleets from after the restored state may be missing, because {problem}. Once that is fixed, run this command again."
        )));
    }
}

fn question(args: &Args, found: &ReconcileOutput) -> String {
    if found.fleets.is_empty() && found.state_at_ms.is_none() {
        return "Keep these fleets as they run?".to_owned();
    }
    let subject = match &args.fleet {
        Some(fleet) => format!("fleet {fleet}"),
        None => "all these fleets".to_owned(),
    };
    match args.enforce {
        true => format!(
            "Replace, create and delete instances until they match the restored state, and resume the open work, on {subject}?"
        ),
        false => format!("Keep what runs, and end the open work, on {subject}?"),
    }
}

fn describe_differences(found: &ReconcileOutput) -> String {
    let mut text = String::new();
    if let Some(at) = found.state_at_ms {
        let _ = writeln!(
            text,
            "The restored state is from {}.",
            Timestamp::from_millis(at)
        );
    }
    for fleet in &found.fleets {
        let standing = match (fleet.differences.is_empty(), fleet.kept) {
            _ if !fleet.observed => "cannot be compared",
            (true, _) => "matches",
            (false, true) => "differs, and was kept",
            (false, false) => "differs",
        };
        let _ = writeln!(
            text,
            "Fleet {} (team {}) {standing}",
            fleet.name, fleet.team
        );
        for line in &fleet.differences {
            let _ = writeln!(text, "  {line}");
        }
        if fleet.lacks_release && !fleet.differences.is_empty() {
            let _ = writeln!(
                text,
                "  it has no release to return to, so --enforce keeps it too"
            );
        }
        if !fleet.open_work.is_empty() {
            let _ = writeln!(text, "  open work: {}", fleet.open_work.join(", "));
        }
    }
    for fleet in &found.unknown_fleets {
        let UnknownFleetOutput {
            name,
            team,
            provider,
            ..
        } = fleet;
        let kept = match (found.state_at_ms, fleet.kept) {
            (Some(_), _) => ", and either decision keeps it",
            (None, true) => ", and was kept",
            (None, false) => "",
        };
        let instances = format_count(fleet.instances as usize, "instance");
        let versions = fleet.versions.join(", ");
        let _ = writeln!(
            text,
            "Fleet {name} (team {team}) is not in the restored state{kept}"
        );
        let _ = writeln!(
            text,
            "  {instances} at the provider {provider}, on {versions}"
        );
    }
    if !found.open_runs.is_empty() {
        let _ = writeln!(text, "Open runs: {}", found.open_runs.join(", "));
    }
    strip_control_sequences(&text)
}

fn describe_result(args: &Args, found: &ReconcileOutput) -> String {
    let mut text = String::new();
    for fleet in &found.fleets {
        let name = &fleet.name;
        let _ = match (
            args.enforce && !fleet.lacks_release,
            fleet.differences.is_empty(),
        ) {
            (_, true) => writeln!(text, "Fleet {name} is managed again."),
            (true, false) => writeln!(text, "Fleet {name} is returning to the restored state."),
            (false, false) if !fleet.observed => writeln!(
                text,
                "Fleet {name} is kept as it runs. Once a worker observes it, run this command again."
            ),
            (false, false) => writeln!(
                text,
                "Fleet {name} is kept as it runs, without repairs, scaling or jobs. To end that, push a commit or run `oast rollout start`."
            ),
        };
    }
    for UnknownFleetOutput { name, .. } in &found.unknown_fleets {
        let _ = writeln!(
            text,
            "Fleet {name} is kept as it runs. To manage it again, apply its file unless you have, connect its repository if that is new too, and deploy a commit."
        );
    }
    if found.state_at_ms.is_some() && !found.listing_problems.is_empty() {
        text.push_str(
            "A provider that was left out gets no new fleet until a worker lists it. The farm then keeps the fleets that it finds there.\n",
        );
    }
    text.push_str(match (&args.fleet, found.state_at_ms) {
        (_, None) => "",
        (None, Some(_)) => "The farm's hold has ended.",
        (Some(_), Some(_)) => "The rest of the farm still waits for `oast operator reconcile`.",
    });
    strip_control_sequences(&text)
}
