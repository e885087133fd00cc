//! `oast operator export`: shows how far the leader has exported the farm's records.

use std::collections::BTreeMap;

use clap::builder::PossibleValuesParser;
use oast_daemon::exit::ProcessExit;
use oast_daemon::random;
use oast_model::export::ExportTarget;
use oast_model::units::TimeSpan;
use oast_proto::v1;
use serde::Serialize;

use crate::context::ConnectArgs;
use crate::output::{
    DECLINED, OutputArgs, confirm_action, format_table, format_time_ago, print_note,
};

/// Inspect the export of the farm's records
#[derive(Debug, clap::Subcommand)]
pub enum ExportCommand {
    /// List the destinations, with their pending and lost records
    List,
    /// Remove a destination's position and its pending records
    Forget {
        /// The destination
        #[arg(value_parser = PossibleValuesParser::new(ExportTarget::ALL.map(ExportTarget::as_str)))]
        destination: String,
        /// Skip the confirmation
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct ExportOutput {
    destination: String,
    started_at_ms: u64,
    backlog: u64,
    delay_ms: u64,
    losses: BTreeMap<String, u64>,
}

/// Lists or forgets exports.
pub async fn run(
    command: &ExportCommand,
    connect: &ConnectArgs,
    output: OutputArgs,
) -> anyhow::Result<ProcessExit> {
    match command {
        ExportCommand::List => list_exports(connect, output).await,
        ExportCommand::Forget { destination, yes } => {
            forget_export(connect, destination, *yes).await
        }
    }
}

async fn list_exports(connect: &ConnectArgs, output: OutputArgs) -> anyhow::Result<ProcessExit> {
    let client = connect.client()?;
    let response = client.call(|member| async move {
        let request = v1::ListExportsRequest {};
        member.operator().list_exports(request).await
    });
    let exports = response
        .await?
        .exports
        .into_iter()
        .map(|export| ExportOutput {
            destination: export.destination,
            started_at_ms: export.started_at_ms,
            backlog: export.backlog,
            delay_ms: export.delay_ms,
            losses: export.losses.into_iter().collect(),
        });
    let exports: Vec<ExportOutput> = exports.collect();
    output.list(
        &exports,
        |export| &export.destination,
        "The leader is not exporting records. Set `[export]` in every member's configuration.",
        |exports| {
            let header = ["DESTINATION", "STARTED", "BACKLOG", "DELAY", "LOST"];
            format_table(header, exports.iter().map(export_row))
        },
    )?;
    Ok(ProcessExit::Ok)
}

fn export_row(export: &ExportOutput) -> [String; 5] {
    let losses = export.losses.iter().filter(|(_, count)| **count > 0);
    let losses: Vec<String> = losses
        .map(|(why, count)| format!("{why}: {count}"))
        .collect();
    [
        export.destination.clone(),
        format_time_ago(export.started_at_ms),
        export.backlog.to_string(),
        TimeSpan::from_secs(export.delay_ms / 1000).to_string(),
        match losses.is_empty() {
            true => "nothing".to_owned(),
            false => losses.join(", "),
        },
    ]
}

async fn forget_export(
    connect: &ConnectArgs,
    destination: &str,
    yes: bool,
) -> anyhow::Result<ProcessExit> {
    let client = connect.client()?;
    let question =
        format!("Remove the export to {destination}? Its pending records will never be sent.");
    if !confirm_action(&question, yes)? {
        return Ok(DECLINED);
    }
    let request = v1::ForgetExportRequest {
        request_id: random::request_id(),
        destination: destination.to_owned(),
    };
    let forgotten = client.call(|member| {
        let request = request.clone();
        async move { member.operator().forget_export(request).await }
    });
    forgotten.await?;
    print_note(format!(
        "Removed the export to {destination}. If the leader is still configured for this \
         destination, it will start a new export."
    ));
    Ok(ProcessExit::Ok)
}
