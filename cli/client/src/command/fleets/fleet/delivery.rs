//! `oast fleet delivery`: how often, how fast and how safely changes reach fleets.

use oast_daemon::exit::ProcessExit;
use oast_proto::v1;

use super::fetch_fleet;
use crate::browser::{path_with_query, show_page};
use crate::context::ConnectArgs;
use crate::json;
use crate::output::{OutputArgs, format_duration_ms, format_table, print_note};

/// The arguments of `oast fleet delivery`.
#[derive(Debug, clap::Args)]
pub struct DeliveryArgs {
    /// Fleet name [default: all fleets]
    fleet: Option<String>,
    /// Length of the period to report, ending now
    #[arg(long, value_name = "N", default_value_t = 30, value_parser = clap::value_parser!(u32).range(1..=365))]
    days: u32,
    /// Open the page in a browser
    #[arg(long)]
    web: bool,
}

/// Runs `oast fleet delivery`.
pub async fn run(
    connect: &ConnectArgs,
    output: OutputArgs,
    args: &DeliveryArgs,
) -> anyhow::Result<ProcessExit> {
    let request = v1::GetDeliveryMetricsRequest {
        team: connect.explicit_team().unwrap_or_default(),
        fleet: args.fleet.clone().unwrap_or_default(),
        days: args.days,
    };
    if args.web {
        let name = match &args.fleet {
            Some(name) => fetch_fleet(&connect.client()?, name).await?.name,
            None => String::new(),
        };
        let query = [("days", &args.days.to_string()), ("filter", &name)];
        return show_page(connect, output, &path_with_query("/delivery", &query));
    }
    let metrics = connect
        .client()?
        .call(|member| {
            let request = request.clone();
            async move { member.insights().get_delivery_metrics(request).await }
        })
        .await?;
    if metrics.truncated {
        print_note("warning: this period has too many rollouts, so only the newest are counted");
    }
    let fleets = metrics.fleets.iter().cloned();
    let fleets: Vec<json::FleetDelivery> = fleets.map(Into::into).collect();
    let empty = "There are no fleets to measure.";
    output.list(
        &fleets,
        |one| &one.fleet,
        empty,
        |_| metrics_table(&metrics),
    )?;
    Ok(ProcessExit::Ok)
}

fn metrics_table(metrics: &v1::DeliveryMetrics) -> String {
    let dash = || "-".to_owned();
    let rows = metrics.fleets.iter().map(|fleet| {
        [
            fleet.fleet.clone(),
            fleet.deployments.to_string(),
            fleet.frequency(metrics.days),
            fleet.lead_time_ms.map_or_else(dash, format_duration_ms),
            fleet.failure_rate().unwrap_or_else(dash),
            fleet
                .time_to_restore_ms
                .map_or_else(dash, format_duration_ms),
        ]
    });
    let heads = [
        "FLEET",
        "DEPLOYED",
        "FREQUENCY",
        "LEAD TIME",
        "FAILURE RATE",
        "TIME TO RESTORE",
    ];
    format_table(heads, rows)
}
