//! `oast operator store migrate`: moves the store to an account, and shows how far that is.

use std::time::Duration;

use oast_daemon::clock::{Clock as _, SystemClock};
use oast_daemon::exit::ProcessExit;
use oast_daemon::random;
use oast_proto::v1::{self, StoreMigrationStatus};
use serde_json::json;

use crate::client::FarmClient;
use crate::fail::CliError;
use crate::output::{
    DECLINED, OutputArgs, OutputFormat, confirm_action, format_bytes, format_facts,
    format_time_ago, print_note, strip_control_sequences,
};

/// How often the leader is asked.
const LOOK: Duration = Duration::from_millis(250);
/// The shortest interval between two lines about the same phase.
const REPORT: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, clap::Args)]
pub struct MigrateArgs {
    /// The container, as https://ACCOUNT.blob.core.windows.net/CONTAINER; omit to show the latest
    /// migration
    #[arg(value_name = "URL")]
    url: Option<String>,
    /// Cancel the migration, and keep the store in its directory
    #[arg(long, conflicts_with = "url")]
    cancel: bool,
    /// Return as soon as the migration has started
    #[arg(long, requires = "url")]
    detach: bool,
    /// Skip the confirmation
    #[arg(long)]
    yes: bool,
}

pub async fn run(
    client: &FarmClient,
    output: OutputArgs,
    args: &MigrateArgs,
) -> anyhow::Result<ProcessExit> {
    let request_id = random::request_id();
    let Some(url) = &args.url else {
        let status = match args.cancel {
            true => cancel_migration(client, &request_id).await?,
            false => fetch_migration_status(client).await?,
        };
        print_migration_status(output, &status)?;
        return Ok(ProcessExit::Ok);
    };
    // A query may hold a signature. The leader refuses such a URL.
    let container = url.split('?').next().unwrap_or_default();
    let question =
        format!("Move the store to {container}? This cannot be undone after the switch.");
    if !confirm_action(&question, args.yes)? {
        return Ok(DECLINED);
    }
    let call = client.call(|member| {
        let (request_id, url) = (request_id.clone(), url.clone());
        async move {
            let request = v1::MigrateStoreRequest { request_id, url };
            member.operator().migrate_store(request).await
        }
    });
    let mut status = call.await?;
    if !args.detach {
        status = follow_migration(client, output, status).await?;
    }
    print_migration_status(output, &status)?;
    match status.phase.as_str() {
        "failed" => {
            let message = format!("the store was not migrated: {}", status.problem);
            let hint =
                "the farm still uses its directory; fix the problem, and run the command again";
            Err(CliError::failed(message).hint(hint).into())
        }
        "cancelled" => Err(CliError::failed("the migration was cancelled").into()),
        _ => Ok(ProcessExit::Ok),
    }
}

async fn fetch_migration_status(
    client: &FarmClient,
) -> Result<StoreMigrationStatus, tonic::Status> {
    let call = client.call(|member| async move {
        let request = v1::GetStoreMigrationRequest {};
        member.operator().get_store_migration(request).await
    });
    call.await
}

async fn cancel_migration(
    client: &FarmClient,
    id: &str,
) -> Result<StoreMigrationStatus, tonic::Status> {
    let call = client.call(|member| {
        let request_id = id.to_owned();
        async move {
            let request = v1::CancelStoreMigrationRequest { request_id };
            member.operator().cancel_store_migration(request).await
        }
    });
    call.await
}

/// Shows progress until the migration has ended and no member uses the folder.
async fn follow_migration(
    client: &FarmClient,
    output: OutputArgs,
    mut status: StoreMigrationStatus,
) -> anyhow::Result<StoreMigrationStatus> {
    let (mut last_status, mut shown_at) = (StoreMigrationStatus::default(), Duration::ZERO);
    while !has_ended(&status) {
        let now = SystemClock.monotonic();
        let is_new_phase = status.phase != last_status.phase;
        if is_new_phase || (status != last_status && now >= shown_at + REPORT) {
            if last_status.phase.is_empty() {
                print_note(
                    "The migration runs on the farm, and continues if you interrupt this command.",
                );
            }
            match output.format {
                OutputFormat::Jsonl => print_migration_status(output, &status)?,
                _ => print_note(strip_control_sequences(&progress_line(&status))),
            }
            // Members confirm a new phase within moments, so only a longer wait is worth a line.
            let waiting = status.waiting.iter().filter(|_| !is_new_phase);
            for obstacle in waiting.filter(|one| !last_status.waiting.contains(one)) {
                print_note(format!(
                    "Waiting for {}.",
                    strip_control_sequences(obstacle)
                ));
            }
            if !status.problem.is_empty() && status.problem != last_status.problem {
                print_note(format!(
                    "Retrying after an error: {}",
                    strip_control_sequences(&status.problem)
                ));
            }
            (last_status, shown_at) = (status.clone(), now);
            if is_new_phase {
                last_status.waiting.clear();
            }
        }
        SystemClock.sleep(LOOK).await;
        status = fetch_migration_status(client).await?;
    }
    Ok(status)
}

fn has_ended(status: &StoreMigrationStatus) -> bool {
    match status.phase.as_str() {
        "checking" | "copying" | "switching" => false,
        _ => status.waiting.is_empty(),
    }
}

fn progress_line(status: &StoreMigrationStatus) -> String {
    match status.phase.as_str() {
        "checking" => "Checking that every member can use the container.".to_owned(),
        "copying" if status.objects == 0 => "Counting the objects in the directory.".to_owned(),
        "copying" => format!("Copied and verified {}.", format_progress(status)),
        "switching" => "Switching to the storage account.".to_owned(),
        _ => "Switch complete. Members are releasing the directory.".to_owned(),
    }
}

fn format_progress(status: &StoreMigrationStatus) -> String {
    if status.objects == 0 {
        return String::new();
    }
    format!(
        "{} of {} objects, {} of {}",
        status.verified_objects,
        status.objects,
        format_bytes(status.verified_bytes),
        format_bytes(status.bytes)
    )
}

fn print_migration_status(
    output: OutputArgs,
    status: &StoreMigrationStatus,
) -> std::io::Result<()> {
    let value = json!({
        "phase": status.phase,
        "url": status.url,
        "beganMs": status.began_ms,
        "objects": status.objects,
        "bytes": status.bytes,
        "verifiedObjects": status.verified_objects,
        "verifiedBytes": status.verified_bytes,
        "damagedObjects": status.damaged_objects,
        "waiting": status.waiting,
        "problem": status.problem,
    });
    output.one(&status.phase, &value, || {
        if status.phase.is_empty() {
            return "The store is in its directory, and no migration has started.\n".to_owned();
        }
        let mut lines = vec![
            ("Container", status.url.clone()),
            ("Phase", status.phase.clone()),
            ("Started", format_time_ago(status.began_ms)),
            ("Verified", format_progress(status)),
            ("Problem", status.problem.clone()),
        ];
        lines.extend(
            status
                .waiting
                .iter()
                .map(|one| ("Waiting for", one.clone())),
        );
        format_facts(&lines)
    })?;
    if output.is_text() && status.damaged_objects > 0 {
        print_note(format!(
            "Damaged objects that were skipped: {}. Run `oast operator store check` to see what \
             they affect.",
            status.damaged_objects
        ));
    }
    if output.is_text() && status.phase == "done" && status.waiting.is_empty() {
        print_note(format!(
            "Members no longer use the directory. Before you unmount it, set `store = \"{}\"` on \
             each local cloud, and remove `store_dir` from each worker.",
            strip_control_sequences(&status.url)
        ));
    }
    Ok(())
}
