//! The history of a fleet's figures: charts with one line per release, and what each release changed.

use std::fmt::Write as _;

use maud::{Html, html};
use oast_proto::fleet_overview::{FigureChart, REVIEW_COLUMNS, format_quantity};
use oast_proto::v1;

use super::diagnosis::release_link;
use crate::web::words;

/// The periods to choose from, in hours.
const PERIODS: [(u32, &str); 3] = [(1, "1 hour"), (24, "24 hours"), (168, "7 days")];
/// A chart's own coordinates, which the browser stretches.
const WIDTH: f64 = 1000.0;
const HEIGHT: f64 = 100.0;
/// The deployments that are named below the charts.
const NAMED_STARTS: usize = 8;

pub(super) fn charts_section(fleet: &v1::Fleet, overview: &v1::FleetOverview, hours: u32) -> Html {
    let marks = chart_marks(fleet, overview);
    let named = &overview.starts[overview.starts.len().saturating_sub(NAMED_STARTS)..];
    html! {
        div.title {
            h2 { "Figures" }
            div.branch-tabs.periods { @for (period, name) in PERIODS {
                a href={ "/fleets/" (fleet.name) "?hours=" (period) } aria-current=[(period == hours).then_some("true")] { (name) }
            } }
        }
        @if overview.points.is_empty() { p.empty { "No figures in this period." } } @else {
            div.trends { @for chart in overview.charts() { (line_chart(overview, chart, &marks)) "\n" } }
            p.facts.legend {
                span { "Dashed lines mark deployments, and red areas failures." }
                @for start in named { span { (release_link(&start.release)) " " (words::past_time(start.at_ms)) } }
            }
        }
        @for notice in &overview.notices { p.quiet { (words::render_message(&sentence(notice))) } }
    }
}

fn sentence(notice: &str) -> String {
    // A release's name keeps its case.
    let is_word = notice
        .split(' ')
        .next()
        .is_some_and(|word| !word.contains(':'));
    match notice.split_at_checked(1).filter(|_| is_word) {
        Some((first, rest)) => format!("{}{rest}.", first.to_uppercase()),
        None => format!("{notice}."),
    }
}

fn x_of(overview: &v1::FleetOverview, at_ms: u64) -> f64 {
    let span = overview.until_ms.saturating_sub(overview.from_ms).max(1);
    at_ms.saturating_sub(overview.from_ms).min(span) as f64 * WIDTH / span as f64
}

/// The failures and deployments, which are the same in every chart.
fn chart_marks(fleet: &v1::Fleet, overview: &v1::FleetOverview) -> Html {
    let events = || fleet.events.iter().filter(|it| it.state != "job_failed");
    let ends = [overview.until_ms]
        .into_iter()
        .chain(events().map(|it| it.at_ms));
    let is_shown = |(event, end_ms): &(&v1::FleetEvent, u64)| {
        !matches!(event.state.as_str(), "recovered" | "unknown") && *end_ms > overview.from_ms
    };
    html! {
        @for (event, end_ms) in events().zip(ends).filter(is_shown) {
            @let x = x_of(overview, event.at_ms);
            @let width = (x_of(overview, end_ms) - x).max(3.0);
            rect.outage x=(format!("{x:.0}")) width=(format!("{width:.0}")) height=(HEIGHT) {}
        }
        @for start in &overview.starts {
            @let x = format!("{:.0}", x_of(overview, start.at_ms));
            line x1=(x) x2=(x) y1="0" y2=(HEIGHT) { title { (start.release) } }
        }
    }
}

fn line_chart(overview: &v1::FleetOverview, (name, unit, read): FigureChart, marks: &Html) -> Html {
    let points = overview.points.iter();
    let values: Vec<(&v1::ReleasePeriod, f64)> =
        points.filter_map(|it| Some((it, read(it)?))).collect();
    let highest = values.iter().map(|(_, value)| *value).fold(0.0, f64::max);
    // Each release's path, and the end of its last point. A line does not cross a gap.
    let mut lines: Vec<(&str, String, u64)> = Vec::new();
    for (point, value) in &values {
        let place = lines.iter().position(|line| line.0 == point.release);
        let place = place.unwrap_or_else(|| {
            lines.push((&point.release, String::new(), u64::MAX));
            lines.len() - 1
        });
        let (_, path, end_ms) = &mut lines[place];
        let x = x_of(overview, point.from_ms.midpoint(point.until_ms));
        let y = HEIGHT - HEIGHT * value / highest.max(f64::MIN_POSITIVE);
        // Writing to a String cannot fail.
        let _ = match std::mem::replace(end_ms, point.until_ms) == point.from_ms {
            true => write!(path, "L{x:.0} {y:.0}"),
            false => write!(path, "M{:.0} {y:.0}H{x:.0}", x_of(overview, point.from_ms)),
        };
    }
    let summary = match values.is_empty() {
        true => "not measured".to_owned(),
        false => format!("highest {}", format_quantity(highest, unit)),
    };
    html! {
        figure.trend {
            figcaption { b { (name) } " " span.quiet { (summary) } }
            svg viewBox={ "0 0 " (WIDTH) " " (HEIGHT) } preserveAspectRatio="none" aria-hidden="true" {
                (marks)
                @for (release, path, _) in &lines {
                    path.(words::version_colour_class(release)) d=(path) { title { (release) } }
                }
            }
            p.quiet { (words::past_time(overview.from_ms)) span { "now" } }
        }
    }
}

/// Each release against the one that it replaced; nothing without figures.
pub(super) fn releases_section(overview: &v1::FleetOverview) -> Html {
    html! { @if !overview.releases.is_empty() {
        div.title { h2 { "Releases" } span.count { "of the last seven days, each against the one that it replaced" } }
        table.rows.reviews {
            thead { tr {
                th { "Release" }
                @for name in REVIEW_COLUMNS { th.number { (name) } }
                th { "New error lines" }
            } }
            tbody { @for review in &overview.releases { (review_row(review)) "\n" } }
        }
    } }
}

fn review_row(review: &v1::ReleaseReview) -> Html {
    html! { tr {
        th scope="row" {
            @if let Some(own) = &review.figures { (release_link(&own.release)) }
            @if let Some(previous) = &review.previous { p.reason { "after " (previous.release) } }
        }
        @for (name, [own, before]) in REVIEW_COLUMNS.into_iter().zip(review.cells()) {
            td.number data-label=(name) {
                (own.as_deref().unwrap_or("–"))
                @if let Some(before) = before { p.reason { "was " (before) } }
            }
        }
        td.wide {
            @for line in &review.new_error_lines { p { code { (line) } } }
            @if !review.omission.is_empty() { p.reason { (review.omission) } }
        }
    } }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_has_a_gap_where_figures_are_missing_and_zeros_lie_on_the_axis() {
        let point = |(minute, restarts): (u64, u64)| v1::ReleasePeriod {
            release: "web:1".into(),
            from_ms: minute * 60_000,
            until_ms: (minute + 1) * 60_000,
            restarts,
            cpu_millicores: Some(0),
            ..v1::ReleasePeriod::default()
        };
        let overview = v1::FleetOverview {
            until_ms: 600_000,
            points: [(0, 0), (1, 4), (5, 2)].map(point).into(),
            notices: vec!["no <b>figures".into()],
            ..v1::FleetOverview::default()
        };
        let page = charts_section(&v1::Fleet::default(), &overview, 1).into_string();
        for part in [
            r#"d="M0 100H50L150 0M500 50H550""#,
            r#"d="M0 100H50L150 100M500 100H550""#,
            "not measured",
            "No &lt;b&gt;figures.",
        ] {
            assert!(page.contains(part), "{part} in {page}");
        }
    }
}
