//! A rollout's commit and track as text, with the stops that its page shows.

use std::fmt::Write as _;

use oast_proto::v1;

use crate::output::{short_commit, strip_control_sequences};

/// The width within which the track wraps.
const COLUMNS: usize = 80;

/// The commit, the track, and what the current stop does at the time `now_ms`.
pub(super) fn format_track(overview: &v1::RolloutOverview, now_ms: u64) -> String {
    let mut text = String::new();
    if let Some(commit) = overview.commit.as_ref().filter(|one| !one.id.is_empty()) {
        let _ = write!(
            text,
            "{} {}",
            short_commit(&commit.id),
            strip_control_sequences(&commit.subject)
        );
        let range = overview.changes.as_ref().filter(|range| !range.is_empty());
        let author =
            Some(strip_control_sequences(commit.author_name())).filter(|name| !name.is_empty());
        let notes = author.into_iter().chain(range.map(|range| range.summary()));
        let notes: Vec<String> = notes.collect();
        if !notes.is_empty() {
            let _ = write!(text, " ({})", notes.join(", "));
        }
        text.push('\n');
    }
    text.push_str(&draw_stops(&overview.track));
    for stop in &overview.track {
        if !matches!(stop.state.as_str(), "running" | "waiting") {
            continue;
        }
        let _ = write!(
            text,
            "{}: {}",
            strip_control_sequences(&stop.title),
            strip_control_sequences(&stop.detail)
        );
        if stop.until_ms > 0 {
            let seconds = stop.until_ms.saturating_sub(now_ms).div_ceil(1000);
            let _ = write!(text, ", soaking for {seconds}s more");
        }
        text.push('\n');
    }
    text
}

/// Each stop has a symbol, so that colour is never the only cue. A dashed line leads to those ahead.
fn draw_stops(stops: &[v1::TrackStop]) -> String {
    let (mut text, mut column) = (String::new(), 0);
    for stop in stops {
        let (line, mark, colour) = match stop.state.as_str() {
            "done" => ('─', '✔', 32),
            "running" => ('─', '●', 36),
            "waiting" => ('─', '◷', 33),
            "failed" => ('─', '✖', 31),
            "skipped" => ('┄', '–', 2),
            _ => ('┄', '○', 2),
        };
        let title = strip_control_sequences(&stop.title);
        let width = title.chars().count() + " ─ ✔ ".chars().count();
        if column > 0 && column + width > COLUMNS {
            text.push('\n');
            column = 0;
        }
        if !text.is_empty() {
            let _ = write!(text, " {line} ");
        }
        let _ = write!(text, "\u{1b}[{colour}m{mark} {title}\u{1b}[0m");
        column += width;
    }
    text + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stop(title: &str, state: &str, until_ms: u64) -> v1::TrackStop {
        v1::TrackStop {
            title: title.into(),
            detail: "1 instance".into(),
            state: state.into(),
            until_ms,
            ..v1::TrackStop::default()
        }
    }

    #[test]
    fn the_commit_comes_first_and_the_current_stop_counts_down() {
        let overview = v1::RolloutOverview {
            commit: Some(v1::Commit {
                id: "abc".into(),
                subject: "Add a cart".into(),
                author: "Ann <ann@example.com>".into(),
                ..v1::Commit::default()
            }),
            track: vec![
                stop("Build", "done", 0),
                stop("Canary", "running", 9500),
                stop("Batch 2", "pending", 0),
            ],
            ..v1::RolloutOverview::default()
        };
        let text = format_track(&overview, 1000);
        assert_eq!(
            text.lines()
                .map(strip_control_sequences)
                .collect::<Vec<_>>(),
            [
                "abc Add a cart (Ann)",
                "✔ Build ─ ● Canary ┄ ○ Batch 2",
                "Canary: 1 instance, soaking for 9s more"
            ]
        );
    }

    #[test]
    fn a_long_track_wraps_between_stops() {
        let text = draw_stops(&vec![stop("Batches 10 to 20", "pending", 0); 9]);
        let widths = text
            .lines()
            .map(|line| strip_control_sequences(line).chars().count());
        assert!(widths.max() <= Some(COLUMNS), "{text}");
        assert_eq!(text.lines().count(), 3);
    }
}
