//! `oast fleet top`: what a fleet's services use, per release and per instance.

use std::io::IsTerminal as _;
use std::time::Duration;

use oast_daemon::clock::{Clock as _, SystemClock};
use oast_daemon::exit::ProcessExit;
use oast_proto::v1;

use crate::context::ConnectArgs;
use crate::json;
use crate::output::{OutputArgs, format_bytes, format_table};

/// Interval between refreshes.
const REFRESH: Duration = Duration::from_secs(2);

/// Arguments of `oast fleet top`.
#[derive(Debug, clap::Args)]
pub struct TopArgs {
    /// Fleet name
    fleet: String,
    /// Refresh the output until Ctrl-C
    #[arg(short, long)]
    watch: bool,
    /// Sort the instances by this metric, highest first [default: by name]
    #[arg(long, value_name = "FIGURE")]
    sort: Option<SortFigure>,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum SortFigure {
    Cpu,
    Memory,
    Restarts,
    Errors,
}

impl SortFigure {
    fn of(self, figures: v1::UsageFigures) -> u64 {
        match self {
            SortFigure::Cpu => figures.cpu_millicores.unwrap_or(0),
            SortFigure::Memory => figures.memory_bytes,
            SortFigure::Restarts => figures.restarts,
            SortFigure::Errors => figures.error_lines,
        }
    }
}

/// Prints the figures.
pub async fn show_fleet_usage(
    connect: &ConnectArgs,
    output: OutputArgs,
    args: &TopArgs,
) -> anyhow::Result<ProcessExit> {
    let client = connect.client()?;
    let output = if args.watch {
        output.streaming()
    } else {
        output
    };
    let clear = match args.watch && std::io::stdout().is_terminal() {
        true => "\u{1b}[H\u{1b}[2J",
        false => "",
    };
    loop {
        let mut usage = client
            .call(|member| {
                let request = v1::GetFleetUsageRequest {
                    fleet: args.fleet.clone(),
                };
                async move { member.diagnosis().get_fleet_usage(request).await }
            })
            .await?;
        if let Some(figure) = args.sort {
            let value = |one: &v1::InstanceUsage| one.figures.map(|all| figure.of(all));
            usage
                .instances
                .sort_by_key(|one| std::cmp::Reverse(value(one)));
        }
        let text = format!("{clear}{}", format_fleet_usage(&usage));
        output.one(&args.fleet, &json::FleetUsage::from(usage), || text)?;
        if !args.watch {
            return Ok(ProcessExit::Ok);
        }
        tokio::select! {
            _ = tokio::signal::ctrl_c() => return Ok(ProcessExit::Interrupted),
            () = SystemClock.sleep(REFRESH) => {}
        }
    }
}

fn format_fleet_usage(usage: &v1::FleetUsage) -> String {
    if usage.instances.is_empty() {
        return "No instance is running the guest daemon yet.\n".to_owned();
    }
    let releases = usage.releases.iter().map(|one| {
        let [cpu, memory, restarts, kills, errors] = usage_cells(one.figures);
        let serving = format!("{}/{}", one.serving, one.instances);
        [
            one.release.clone(),
            serving,
            cpu,
            memory,
            restarts,
            kills,
            errors,
        ]
    });
    let instances = usage.instances.iter().map(|one| {
        let [cpu, memory, restarts, kills, errors] = usage_cells(one.figures);
        let (name, release, state) = (one.name.clone(), one.release.clone(), one.condition.clone());
        [
            name,
            release,
            state,
            cpu,
            memory,
            restarts,
            kills,
            errors,
            instance_remarks(one),
        ]
    });
    let releases = format_table(
        [
            "RELEASE",
            "SERVING",
            "CPU",
            "MEMORY",
            "RESTARTS",
            "OOM KILLS",
            "ERROR LINES",
        ],
        releases,
    );
    let instances = format_table(
        [
            "INSTANCE",
            "RELEASE",
            "STATE",
            "CPU",
            "MEMORY",
            "RESTARTS",
            "OOM KILLS",
            "ERROR LINES",
            "NOTE",
        ],
        instances,
    );
    format!("{releases}\n{instances}")
}

/// CPU is a percentage of one core, as in `docker stats`.
fn usage_cells(figures: Option<v1::UsageFigures>) -> [String; 5] {
    let Some(figures) = figures else {
        return ["-"; 5].map(str::to_owned);
    };
    let cpu = figures.cpu_millicores;
    let (used, limit) = (
        format_bytes(figures.memory_bytes),
        format_bytes(figures.memory_limit_bytes),
    );
    [
        cpu.map_or_else(
            || "-".to_owned(),
            |cpu| format!("{}.{}%", cpu / 10, cpu % 10),
        ),
        format!("{used} / {limit}"),
        figures.restarts.to_string(),
        figures.oom_kills.to_string(),
        figures.error_lines.to_string(),
    ]
}

fn instance_remarks(instance: &v1::InstanceUsage) -> String {
    let inactive = instance.units.iter().filter(|unit| unit.state != "active");
    let mut remarks: Vec<String> = inactive
        .map(|unit| format!("{} is {}", unit.name, unit.state))
        .collect();
    if !instance.unreachable.is_empty() {
        remarks = vec![format!("unreachable: {}", instance.unreachable)];
    }
    if instance.modified {
        remarks.push("modified".to_owned());
    }
    remarks.join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_come_first_and_an_instance_says_what_is_wrong() {
        let figures = Some(v1::UsageFigures {
            cpu_millicores: Some(1255),
            memory_bytes: 30 << 20,
            memory_limit_bytes: 1 << 30,
            restarts: 3,
            oom_kills: 1,
            error_lines: 12,
            ..Default::default()
        });
        let usage = v1::FleetUsage {
            releases: vec![v1::ReleaseUsage {
                release: "web:2".into(),
                instances: 1,
                serving: 0,
                figures,
            }],
            instances: vec![v1::InstanceUsage {
                name: "a-0".into(),
                release: "web:2".into(),
                condition: "unhealthy".into(),
                units: vec![v1::UnitStatus {
                    name: "web".into(),
                    state: "restarting".into(),
                    ..Default::default()
                }],
                modified: true,
                ..Default::default()
            }],
            ..Default::default()
        };
        assert_eq!(
            format_fleet_usage(&usage),
            "\
RELEASE  SERVING  CPU     MEMORY              RESTARTS  OOM KILLS  ERROR LINES
web:2    0/1      125.5%  30.0 MiB / 1.0 GiB  3         1          12

INSTANCE  RELEASE  STATE      CPU  MEMORY  RESTARTS  OOM KILLS  ERROR LINES  NOTE
a-0       web:2    unhealthy  -    -       -         -          -            web is restarting; modified
"
        );
    }
}
