//! `oast status FLEET`: what the fleet's page shows, as text.

use std::fmt::Write as _;

use oast_proto::fleet_overview::{FigureChart, TimelineEntry, format_quantity};
use oast_proto::release::release_name;
use oast_proto::v1;
use serde::Serialize;
use tonic::Code;

use crate::client::FarmClient;
use crate::json;
use crate::output::{
    OutputArgs, format_facts, format_phase, format_table, format_time_ago, inline_text,
    short_commit,
};

const EVENTS_MAX: usize = 8;
const RELEASES_MAX: usize = 4;
/// The columns of a chart, which together are one hour.
const COLUMNS: usize = 30;
const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct FleetReport {
    fleet: json::Fleet,
    overview: json::FleetOverview,
    rollouts: Vec<json::Rollout>,
}

pub(super) async fn show_fleet_status(
    client: &FarmClient,
    output: OutputArgs,
    fleet: v1::Fleet,
) -> anyhow::Result<()> {
    let overview = client.call(|member| {
        let request = v1::GetFleetOverviewRequest {
            fleet: fleet.name.clone(),
            hours: 1,
        };
        async move { member.diagnosis().get_fleet_overview(request).await }
    });
    let overview = match overview.await {
        Err(status) if status.code() == Code::Unimplemented => v1::FleetOverview {
            notices: vec!["this farm keeps no figures: upgrade it".to_owned()],
            ..v1::FleetOverview::default()
        },
        overview => overview?,
    };
    let rollouts = client.call(|member| {
        let request = v1::ListRolloutsRequest {
            fleet: fleet.name.clone(),
            page_size: EVENTS_MAX as u32,
            ..v1::ListRolloutsRequest::default()
        };
        async move { member.fleets().list_rollouts(request).await }
    });
    let rollouts = rollouts.await?.rollouts;
    let text = render_fleet(&fleet, &overview, &rollouts);
    let report = FleetReport {
        fleet: fleet.into(),
        overview: overview.into(),
        rollouts: rollouts.into_iter().map(json::Rollout::from).collect(),
    };
    output.one(&report.fleet.name, &report, || text)?;
    Ok(())
}

fn render_fleet(
    fleet: &v1::Fleet,
    overview: &v1::FleetOverview,
    rollouts: &[v1::Rollout],
) -> String {
    let notices = overview.notices.iter();
    let notices = notices.map(|notice| format!("({})\n", inline_text(notice)));
    let mut sections = vec![
        render_facts(fleet, overview),
        render_charts(overview) + &notices.collect::<String>(),
        render_releases(overview),
        render_timeline(&fleet.timeline(rollouts)),
    ];
    sections.retain(|section| !section.is_empty());
    sections.join("\n")
}

fn render_facts(fleet: &v1::Fleet, overview: &v1::FleetOverview) -> String {
    let status = fleet.status.clone().unwrap_or_default();
    let since = fleet.status_since_ms(overview);
    let since = since.map(|at_ms| format!(" (began {})", format_time_ago(at_ms)));
    let mut live = vec![overview.release.clone()];
    if let Some(commit) = &overview.commit {
        live.extend([short_commit(&commit.id).to_owned(), commit.subject.clone()]);
    }
    if overview.deployed_at_ms > 0 {
        live.push(format!(
            "(deployed {})",
            format_time_ago(overview.deployed_at_ms)
        ));
    }
    live.retain(|part| !part.is_empty());
    let previous = release_name(&fleet.previous_good, fleet.previous_revision);
    let roll_back = format!("oast rollback {} (to {previous})", fleet.name);
    let instances = match fleet.observed {
        true => format!("{} of {} in service", fleet.serving, fleet.total),
        false => String::new(),
    };
    format_facts(&[
        ("Fleet", fleet.name.clone()),
        (
            "Status",
            format_phase(&status.state) + &since.unwrap_or_default(),
        ),
        ("Reason", status.reason),
        ("Instances", instances),
        ("Live", live.join(" ")),
        (
            "Roll back",
            if previous.is_empty() {
                previous
            } else {
                roll_back
            },
        ),
        ("Logs", format!("oast logs {}", fleet.name)),
    ])
}

/// Each column shows the highest value of a release within it.
fn render_charts(overview: &v1::FleetOverview) -> String {
    let span_ms = overview.until_ms.saturating_sub(overview.from_ms).max(1);
    let column_of = |at_ms: u64| {
        let column = at_ms
            .saturating_sub(overview.from_ms)
            .saturating_mul(COLUMNS as u64)
            / span_ms;
        (column as usize).min(COLUMNS - 1)
    };
    let row = |(name, unit, read): FigureChart| {
        let mut columns: [Option<f64>; COLUMNS] = [None; COLUMNS];
        for point in &overview.points {
            let column = &mut columns[column_of(point.from_ms)];
            *column = column.iter().copied().chain(read(point)).reduce(f64::max);
        }
        let highest = columns.into_iter().flatten().reduce(f64::max)?;
        let bar =
            |value: f64| BARS[(value / highest.max(f64::MIN_POSITIVE) * 7.0).ceil() as usize % 8];
        let bars = columns.iter().map(|value| value.map_or('·', bar));
        Some([
            name.to_owned(),
            bars.collect(),
            format_quantity(highest, unit),
        ])
    };
    let mut rows: Vec<[String; 3]> = overview.charts().into_iter().filter_map(row).collect();
    if !overview.starts.is_empty() {
        let mut marks = ['·'; COLUMNS];
        for start in &overview.starts {
            marks[column_of(start.at_ms)] = '^';
        }
        rows.push([
            "Deployments".to_owned(),
            String::from_iter(marks),
            String::new(),
        ]);
    }
    match rows.is_empty() {
        true => String::new(),
        false => format_table(["FIGURE", "LAST HOUR", "HIGHEST OF A RELEASE"], rows),
    }
}

fn render_releases(overview: &v1::FleetOverview) -> String {
    let (mut rows, mut errors) = (Vec::new(), String::new());
    for review in overview.releases.iter().take(RELEASES_MAX) {
        let name = review.figures.as_ref().map_or("", |it| it.release.as_str());
        let row = |label: String, side: usize| {
            let text = |cell: [Option<String>; 2]| cell[side].clone().unwrap_or_else(|| "-".into());
            let [requests, failed, latency, cpu, memory, restarts] = review.cells().map(text);
            [label, requests, failed, latency, cpu, memory, restarts]
        };
        rows.push(row(name.to_owned(), 0));
        let previous = review.previous.as_ref();
        rows.extend(previous.map(|it| row(format!("(it replaced {})", it.release), 1)));
        let omission = Some(&review.omission).filter(|text| !text.is_empty());
        let mut lines = review.new_error_lines.iter().chain(omission).peekable();
        if lines.peek().is_none() || previous.is_none() && overview.releases.len() > 1 {
            continue;
        }
        // Writing to a String cannot fail.
        let _ = writeln!(errors, "\nNew error lines in {}:", inline_text(name));
        lines.for_each(|line| _ = writeln!(errors, "  {}", inline_text(line)));
    }
    let headings = [
        "RELEASE", "REQUESTS", "FAILED", "LATENCY", "CPU", "MEMORY", "RESTARTS",
    ];
    match rows.is_empty() {
        true => String::new(),
        false => format_table(headings, rows) + &errors,
    }
}

fn render_timeline(entries: &[TimelineEntry]) -> String {
    let row = |entry: &TimelineEntry| {
        let parts = [&entry.rollout, &entry.text, &entry.error_line].into_iter();
        let parts = parts.filter(|part| !part.is_empty()).map(String::as_str);
        let what = Vec::from_iter(parts).join(": ");
        [
            format_time_ago(entry.at_ms),
            format_phase(&entry.state),
            what,
        ]
    };
    match entries.is_empty() {
        true => String::new(),
        false => format_table(
            ["WHEN", "EVENT", "WHAT"],
            entries.iter().take(EVENTS_MAX).map(row),
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_faulty_release_is_shown_against_its_predecessor_with_its_error_as_text() {
        let period = |release: &str, minute: u64, failed_requests: u64| v1::ReleasePeriod {
            release: release.into(),
            from_ms: minute * 60_000,
            covered_ms: 60_000,
            requests: Some(600),
            failed_requests,
            ..v1::ReleasePeriod::default()
        };
        let (old, new) = (period("web:1", 56, 0), period("web:2", 59, 60));
        let overview = v1::FleetOverview {
            until_ms: 3_600_000,
            points: vec![old.clone(), new.clone()],
            releases: vec![v1::ReleaseReview {
                figures: Some(new),
                previous: Some(old),
                new_error_lines: vec!["KeyError: \u{1b}[2J'price'".into()],
                omission: String::new(),
            }],
            ..v1::FleetOverview::default()
        };
        let text = render_fleet(&v1::Fleet::default(), &overview, &[]);
        let words = Vec::from_iter(text.split_whitespace()).join(" ");
        for part in [
            "·▁█ 10 %",
            "web:2 10/s 10 % - - - 0 (it replaced web:1) 10/s 0 %",
            "New error lines in web:2: KeyError:",
        ] {
            assert!(words.contains(part), "{part} in {text}");
        }
        assert!(
            !text.contains('\u{1b}') && !text.contains("Roll back"),
            "{text:?}"
        );
    }
}
