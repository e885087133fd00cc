//! One stacked bar per run, oldest first. The table of runs has the same figures as text.

use maud::{Html, html};
use oast_proto::insights::STAGES;
use oast_proto::v1;

use crate::web::words;

/// The chart has room for at least this many bars, so that a few runs do not get very wide ones.
const COLUMNS_MIN: usize = 12;

/// The position and height of a part of a bar, in percent from the top.
#[derive(Clone, Copy, Debug, PartialEq)]
struct BarSegment {
    stage: &'static str,
    top: f64,
    height: f64,
}

/// `runs` has the newest first.
pub(super) fn stacked_bars(runs: &[v1::TimedRun]) -> Html {
    let longest = runs.iter().map(v1::TimedRun::total_ms).max();
    let longest = longest.unwrap_or(0).max(1);
    let column = 100.0 / runs.len().max(COLUMNS_MIN) as f64;
    let label = format!(
        "Duration by stage for the last {}. The longest took {}.",
        words::format_count(runs.len(), "run"),
        words::format_duration_ms(longest)
    );
    html! {
        figure.duration-chart {
            div.duration-axis aria-hidden="true" {
                span { (words::format_duration_ms(longest)) } span { (words::format_duration_ms(longest / 2)) } span { "0" }
            }
            svg role="img" aria-label=(label) width="100%" height="180" {
                @for y in ["0", "50%", "100%"] { line x1="0" x2="100%" y1=(y) y2=(y) {} }
                @for (place, run) in runs.iter().rev().enumerate() {
                    (run_bar(run, place as f64 * column, column, longest)) "\n"
                }
            }
            figcaption {
                ul { @for stage in STAGES { li class={ "stage-" (stage) } { (stage) } } }
                p { "Oldest run first; ✖ marks a failed build. Rollouts and time spent waiting for approval are excluded." }
            }
        }
    }
}

fn run_bar(timed: &v1::TimedRun, left: f64, column: f64, longest: u64) -> Html {
    let percent = |value: f64| format!("{value:.2}%");
    html! {
        g {
            title { @if let Some(run) = &timed.run { (run.id) " " (words::short_hash(&run.commit)) ": " } (describe_stages(timed)) }
            @for segment in bar_segments(timed, longest) {
                rect class={ "stage-" (segment.stage) } x=(percent(left + column * 0.15)) width=(percent(column * 0.7))
                    y=(percent(segment.top)) height=(percent(segment.height)) {}
            }
            @if !timed.built { text x=(percent(left + column / 2.0)) y="100%" dy="14" text-anchor="middle" { "✖" } }
        }
    }
}

/// The stages that took any time, from the bottom up.
fn bar_segments(run: &v1::TimedRun, longest: u64) -> Vec<BarSegment> {
    let mut top = 100.0;
    let stages = STAGES.into_iter().zip(run.stages_ms());
    let segments = stages.filter(|(_, ms)| *ms > 0).map(|(stage, ms)| {
        let height = ms as f64 * 100.0 / longest as f64;
        top -= height;
        BarSegment { stage, top, height }
    });
    segments.collect()
}

/// Such as `queue 40 ms, steps 9.1 s, disk 1.2 s`.
pub(super) fn describe_stages(run: &v1::TimedRun) -> String {
    let stages = STAGES.into_iter().zip(run.stages_ms());
    let stages = stages.filter(|(_, ms)| *ms > 0);
    let stages = stages.map(|(stage, ms)| format!("{stage} {}", words::format_duration_ms(ms)));
    stages.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stages_stack_from_the_bottom_on_the_scale_of_the_longest_run() {
        let run = v1::TimedRun {
            queue_ms: 1000,
            disk_ms: 2000,
            ..v1::TimedRun::default()
        };
        let segments = bar_segments(&run, 4000).into_iter();
        let segments: Vec<_> = segments.map(|it| (it.stage, it.top, it.height)).collect();
        assert_eq!(segments, [("queue", 75.0, 25.0), ("disk", 25.0, 50.0)]);
        assert_eq!(describe_stages(&run), "queue 1.0 s, disk 2.0 s");
    }
}
