//! `oast image rescan`: scans a published version again.

use std::time::Duration;

use oast_daemon::clock::{Clock, SystemClock};
use oast_daemon::exit::ProcessExit;
use oast_daemon::random;
use oast_proto::v1;

use crate::context::ConnectArgs;
use crate::fail::CliError;
use crate::json;
use crate::output::{OutputArgs, format_time_ago, print_note, strip_control_sequences};

/// The time between two requests for the result.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Arguments of `oast image rescan`.
#[derive(Debug, clap::Args)]
pub struct RescanArgs {
    /// web (the newest), web:3 or web@channel
    #[arg(value_name = "NAME[:V|@CHANNEL]")]
    version: String,
    /// Queue the rescan without waiting for its result
    #[arg(long)]
    detach: bool,
    #[command(flatten)]
    connect: ConnectArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// Runs `oast image rescan`.
pub async fn run(args: &RescanArgs) -> anyhow::Result<ProcessExit> {
    let client = args.connect.client()?;
    let request = v1::RescanVersionRequest {
        request_id: random::request_id(),
        version: args.version.clone(),
    };
    let started = client
        .call(|member| {
            let request = request.clone();
            async move { member.images().rescan_version(request).await }
        })
        .await?;
    let name = started.version;
    let request = v1::GetImageVersionRequest {
        version: name.clone(),
        without_packages: true,
    };
    if !args.detach {
        print_note(format!("Waiting for a worker to scan {name}."));
    }
    let version = loop {
        let version = client
            .call(|member| {
                let request = request.clone();
                async move { member.images().get_image_version(request).await }
            })
            .await?;
        if args.detach || version.scan.as_ref().is_none_or(|scan| !scan.open) {
            break json::ImageVersion::from(version);
        }
        SystemClock.sleep(POLL_INTERVAL).await;
    };
    let text = format!(
        "{name}: {}\n",
        strip_control_sequences(&scan_summary(&version))
    );
    args.output.one(&name, &version, || text)?;
    match version.scan.filter(|_| !args.detach) {
        Some(scan) if !scan.error.is_empty() => {
            let message = format!("the rescan of {name} could not run: {}", scan.error);
            Err(CliError::failed(message).into())
        }
        Some(scan) if scan.result == "failed" => {
            let error = CliError::failed(format!("{name} failed its rescan"));
            let hint = format!("run `oast image scan {name}` to see the report");
            Err(error.hint(hint).into())
        }
        _ => Ok(ProcessExit::Ok),
    }
}

/// One line about a version's latest scan; empty if it has none.
pub fn scan_summary(version: &json::ImageVersion) -> String {
    let Some(scan) = &version.scan else {
        return String::new();
    };
    let when = format_time_ago(scan.at_ms);
    let mut parts = vec![match scan.result.as_str() {
        "failed" => format!("failed {when}: {}", scan.reason),
        _ => format!("passed {when}, by {}", scan.scanner),
    }];
    if scan.open {
        parts.push("a rescan is in progress".to_owned());
    } else if !scan.error.is_empty() {
        parts.push(format!("the latest rescan could not run: {}", scan.error));
    }
    parts.join("; ")
}
