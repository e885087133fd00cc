//! Formats states, times and sizes for the web UI.
//!
//! The page script renders relative times (`3 min ago`) from machine-readable timestamps, so an
//! unchanged page always renders to the same text.

use maud::{Html, html};
use oast_model::ids::{RolloutId, RunId};
use oast_model::time::Timestamp;
use oast_proto::v1;

/// The symbol and CSS class of a phase or state, so that colour is never the only cue.
pub(super) fn phase_symbol_and_class(phase: &str) -> (&'static str, &'static str) {
    match phase {
        "succeeded" | "done" | "passed" | "open" | "leader" => ("✔", "good"),
        "failed" | "errored" | "shut" => ("✖", "bad"),
        "rolled_back" | "rolling_back" => ("↩", "bad"),
        "cancelled" | "skipped" => ("–", "quiet"),
        "unknown" => ("?", "wait"),
        "waiting" | "paused" => ("◷", "wait"),
        "pending" | "planned" => ("○", "quiet"),
        _ => ("●", "busy"),
    }
}

/// A phase with its symbol.
pub(super) fn phase_label(phase: &str) -> Html {
    let (mark, class) = phase_symbol_and_class(phase);
    html! { span.state.(class) { i aria-hidden="true" { (mark) } " " (phase_text(phase)) } }
}

/// A phase name with spaces instead of underscores.
pub(super) fn phase_text(phase: &str) -> String {
    match phase {
        // Gate outcomes.
        "open" => "passed".to_owned(),
        "shut" => "failed".to_owned(),
        phase => phase.replace('_', " "),
    }
}

/// What a user did to a rollout, in the past tense.
pub(super) fn action_text(action: &str) -> &str {
    match action {
        "pause" => "paused",
        "resume" => "resumed",
        "approve" => "approved",
        "promote" => "skipped a soak of",
        "promote_all" => "skipped all soaks of",
        "skip_hook" => "skipped a hook of",
        other => other,
    }
}

/// The symbol and CSS class of a status.
pub(super) fn status_symbol_and_class(status: &v1::StatusSummary) -> (&'static str, &'static str) {
    match (status.level.as_str(), status.state.as_str()) {
        ("notice", "rolled_back") => ("↩", "wait"),
        (_, "rolled_back" | "rolling_back") => ("↩", "bad"),
        ("ok", _) => ("✔", "good"),
        ("inactive", _) => ("–", "quiet"),
        ("active", _) => ("●", "busy"),
        ("critical", _) => ("✖", "bad"),
        (
            _,
            "degraded" | "failing" | "drifted" | "misconfigured" | "unknown" | "stalled"
            | "restored" | "kept",
        ) => ("!", "wait"),
        _ => ("◷", "wait"),
    }
}

/// A status with its symbol.
pub(super) fn status_label(status: &v1::StatusSummary) -> Html {
    let (mark, class) = status_symbol_and_class(status);
    html! { span.state.(class) { i aria-hidden="true" { (mark) } " " (phase_text(&status.state)) } }
}

/// The symbol and CSS class of a run or rollout. A leader of an earlier version sends only the phase.
pub(super) fn progress_mark(
    status: Option<&v1::StatusSummary>,
    phase: &str,
) -> (&'static str, &'static str) {
    status.map_or_else(|| phase_symbol_and_class(phase), status_symbol_and_class)
}

/// The reason for a fleet's status. If the status already says that an approval is awaited, the
/// reason only counts the approvals.
pub(super) fn fleet_status_reason(
    status: &v1::StatusSummary,
    waiting: Option<&v1::Waiting>,
) -> Html {
    let waiting = waiting.filter(|on| on.kind == "approval" && status.state == "awaiting_approval");
    let shortened = waiting.and_then(|on| {
        let (_, count) = on.text.strip_suffix(')')?.rsplit_once('(')?;
        Some(
            status
                .reason
                .replace(&on.text, &format!("{count} approvals")),
        )
    });
    render_message(shortened.as_deref().unwrap_or(&status.reason))
}

/// A rollout's status.
pub(super) fn rollout_status_label(rollout: &v1::Rollout) -> Html {
    match &rollout.status {
        Some(status) => status_label(&v1::StatusSummary {
            state: rollout.shown_stage(&status.state).to_owned(),
            ..status.clone()
        }),
        None => phase_label(rollout.shown_stage(&rollout.phase)),
    }
}

/// Renders a message with its commands and names as code, and with links to the runs and rollouts
/// that it mentions.
pub(super) fn render_message(text: &str) -> Html {
    // A user's words always follow "by NAME: ". A false match only leaves a time in UTC.
    let may_quote = text
        .split_once("by ")
        .is_some_and(|(_, rest)| rest.contains(": "));
    with_code(text, if may_quote { link_ids } else { with_times })
}

/// Like [`render_message`], for text that a user may have typed: its times stay as they are.
pub(super) fn render_remark(text: &str) -> Html {
    with_code(text, link_ids)
}

/// A user's text as it was typed, with its line breaks.
pub(super) fn render_typed(text: &str) -> Html {
    html! { @for line in text.split_inclusive('\n') { (line) @if line.ends_with('\n') { br; } } }
}

fn with_code(text: &str, render_words: fn(&str) -> Html) -> Html {
    let parts: Vec<&str> = text.split('`').collect();
    // A delimiter that is unmatched on its line, or opens inside a word, is an ordinary character.
    let mut before_code = parts.iter().rev().skip(2).step_by(2);
    let spans_lines = parts
        .iter()
        .skip(1)
        .step_by(2)
        .any(|code| code.contains('\n'));
    let closed = parts.len() % 2 == 1
        && !spans_lines
        && !before_code.any(|part| part.ends_with(char::is_alphanumeric));
    html! {
        @if closed {
            @for (place, part) in parts.iter().enumerate() {
                @if place % 2 == 1 { code { (part) } } @else { (render_words(part)) }
            }
        } @else { (render_words(text)) }
    }
}

/// Shows a timestamp in a message to the second, which the script turns into local time.
fn with_times(text: &str) -> Html {
    const SHAPE: &[u8] = b"0000-00-00T00:00:00.000Z";
    let fits = |window: &[u8]| {
        let mut pairs = window.iter().zip(SHAPE);
        pairs.all(|(byte, shape)| byte == shape || (*shape == b'0' && byte.is_ascii_digit()))
    };
    let Some(start) = text.as_bytes().windows(SHAPE.len()).position(fits) else {
        return link_ids(text);
    };
    let (before, rest) = text.split_at(start);
    let (at, after) = rest.split_at(SHAPE.len());
    html! {
        (link_ids(before)) time.local datetime=(at) title=(at) { (at[..10]) " " (at[11..19]) " UTC" } (link_ids(after))
    }
}

/// Links the IDs of runs and rollouts. An ID has a period inside it after a restore, but never ends
/// with one.
fn link_ids(text: &str) -> Html {
    let ends_word = |letter: char| !letter.is_ascii_alphanumeric() && !matches!(letter, '-' | '.');
    html! {
        @for word in text.split_inclusive(ends_word) {
            @let name = word.trim_end_matches(|letter: char| !letter.is_ascii_alphanumeric());
            @let is_id = name.parse::<RunId>().is_ok() || name.parse::<RolloutId>().is_ok();
            @if is_id {
                @let folder = if name.starts_with("ro-") { "/rollouts/" } else { "/runs/" };
                a href={ (folder) (name) } { (name) } (word[name.len()..])
            } @else { (word) }
            @if word.ends_with('\n') { br; }
        }
    }
}

/// `0.3 s`, `1 min 04 s`, `2 h 05 min`. The script has the same rule.
pub(super) fn format_duration_ms(ms: u64) -> String {
    let seconds = ms / 1000;
    match seconds {
        0 if ms < 100 => format!("{ms} ms"),
        0..10 => format!("{}.{} s", seconds, ms % 1000 / 100),
        10..60 => format!("{seconds} s"),
        60..3600 => format!("{} min {:02} s", seconds / 60, seconds % 60),
        _ => format!("{} h {:02} min", seconds / 3600, seconds / 60 % 60),
    }
}

/// A duration, or a dash if there is none.
pub(super) fn span_or_dash(ms: Option<u64>) -> String {
    ms.map_or_else(|| "–".to_owned(), format_duration_ms)
}

/// A path with the parameters that have a value.
pub(super) fn url_with_query(path: &str, parameters: &[(&str, &str)]) -> String {
    let parameters = parameters.iter().filter(|(_, value)| !value.is_empty());
    let mut query = form_urlencoded::Serializer::new(String::new());
    format!("{path}?{}", query.extend_pairs(parameters).finish())
}

/// A past time. It shows the date and time, which the script replaces with a relative time.
pub(super) fn past_time(ms: u64) -> Html {
    let at = Timestamp::from_millis(ms).to_string();
    let text = at.get(..16).unwrap_or(&at).replace('T', " ");
    html! { time.ago datetime=(at) title=(at) { (text) " UTC" } }
}

/// A future time. The script shows the time remaining.
pub(super) fn future_time(ms: u64) -> Html {
    let at = Timestamp::from_millis(ms).to_string();
    html! { time.until datetime=(at) title=(at) { "until " (format_time_of_day(ms)) " UTC" } }
}

/// How long something took, or has been running.
pub(super) fn elapsed_time(from_ms: u64, to_ms: u64) -> Html {
    if to_ms > 0 {
        return html! { span.number { (format_duration_ms(to_ms.saturating_sub(from_ms))) } };
    }
    let at = Timestamp::from_millis(from_ms).to_string();
    html! { time.since datetime=(at) title={ "since " (at) } { "since " (format_time_of_day(from_ms)) } }
}

/// [`elapsed_time`] with a label, for use outside a table. Without the script, the time since the
/// start is a time of day.
pub(super) fn labelled_elapsed_time(from_ms: u64, to_ms: u64) -> Html {
    html! { span.elapsed { @if to_ms > 0 { "took " } @else { "running " } (elapsed_time(from_ms, to_ms)) } }
}

/// The time of day in UTC.
pub(super) fn format_time_of_day(ms: u64) -> String {
    let seconds = ms / 1000;
    let (hour, minute) = (seconds / 3600 % 24, seconds / 60 % 60);
    format!("{hour:02}:{minute:02}:{:02}", seconds % 60)
}

/// `443 MiB`, `1.2 GiB`.
pub(super) fn format_bytes(bytes: u64) -> String {
    const UNITS: [&str; 5] = ["B", "KiB", "MiB", "GiB", "TiB"];
    let (mut tenths, mut unit) = (u128::from(bytes) * 10, 0);
    while tenths >= 10_240 && unit + 1 < UNITS.len() {
        tenths = (tenths + 512) / 1024;
        unit += 1;
    }
    match tenths {
        10..100 if unit > 0 => format!("{}.{} {}", tenths / 10, tenths % 10, UNITS[unit]),
        _ => format!("{} {}", tenths / 10, UNITS[unit]),
    }
}

/// `1 run`, `3 runs`, `2 batches`, `0 entries`.
pub(super) fn format_count(number: usize, one: &str) -> String {
    if number == 1 {
        return format!("1 {one}");
    }
    match one.strip_suffix('y') {
        Some(stem) => format!("{number} {stem}ies"),
        None if one.ends_with("ch") => format!("{number} {one}es"),
        None => format!("{number} {one}s"),
    }
}

/// The first characters of a commit id or digest, as `git` shows them.
pub(super) fn short_hash(commit: &str) -> &str {
    commit.get(..8).unwrap_or(commit)
}

/// One of eight colour classes. A version has the same colour everywhere, and consecutive versions
/// differ.
pub(super) fn version_colour_class(version: &str) -> &'static str {
    const CLASSES: [&str; 8] = ["v0", "v1", "v2", "v3", "v4", "v5", "v6", "v7"];
    let number = version.rsplit(':').next();
    // The settings revision of a release shifts the colour of its version.
    let parts = number.into_iter().flat_map(|number| number.split('+'));
    let parts = parts.filter_map(|part| part.parse::<usize>().ok());
    CLASSES[parts.fold(0, usize::wrapping_add) % CLASSES.len()]
}

/// An image version as a link; empty if there is no version.
pub(super) fn version_link(version: &str) -> Html {
    release_link(version, 0)
}

/// A release as a link to its version; empty if there is no version.
pub(super) fn release_link(name: &str, revision: u64) -> Html {
    let release = oast_proto::release::release_name(name, revision);
    html! {
        @if let Some((image, number)) = name.split_once(':') {
            a.version.(version_colour_class(&release)) href={ "/images/" (image) "/" (number) } { (release) }
        }
    }
}

/// The address of the page that compares two versions.
pub(super) fn compare_path(from: &str, to: &str) -> String {
    format!("/compare?from={from}&to={to}")
}

/// Renders a commit, its branch, and whether there were uncommitted changes.
pub(super) fn source_label(commit: &str, branch: &str, dirty: bool) -> Html {
    html! {
        @if !branch.is_empty() { span.branch { (branch) } " " }
        @if !commit.is_empty() { code title=(commit) { (short_hash(commit)) } }
        @if dirty { " " span.tag title="with uncommitted changes" { "dirty" } }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_sizes_and_counts_are_formatted_for_humans() {
        assert_eq!(format_duration_ms(40), "40 ms");
        assert_eq!(format_duration_ms(1_234), "1.2 s");
        assert_eq!(format_duration_ms(61_000), "1 min 01 s");
        assert_eq!(format_duration_ms(3_720_000), "1 h 02 min");
        assert_eq!(format_bytes(512), "512 B");
        assert_eq!(format_bytes(1536), "1.5 KiB");
        assert_eq!(format_bytes(465_000_000), "443 MiB");
        assert_eq!(format_count(1, "batch"), "1 batch");
        assert_eq!(
            [format_count(2, "batch"), format_count(0, "entry")],
            ["2 batches", "0 entries"]
        );
        assert_eq!(format_bytes(u64::MAX), "16777216 TiB");
        assert_eq!(format_bytes(2_230_000_000), "2.1 GiB");
    }

    #[test]
    fn messages_render_code_and_links_and_escape_html() {
        let text = "run r-7 holds `web` <b>: see ro-12, r-x.";
        assert_eq!(
            render_message(text).into_string(),
            "run <a href=\"/runs/r-7\">r-7</a> holds <code>web</code> &lt;b&gt;: see \
             <a href=\"/rollouts/ro-12\">ro-12</a>, r-x."
        );
        let text = render_message("soaking until 2026-12-26T02:04:00.168Z: ro-1").into_string();
        assert!(
            text.contains(">2026-12-26 02:04:00 UTC</time>: <a"),
            "{text}"
        );
        for typed in [
            "it`s",
            "don`t ship, it`s broken",
            "aborted by ann: soaking until 2026-12-26T02:04:00.168Z",
        ] {
            assert_eq!(render_message(typed).into_string(), typed);
        }
        assert_eq!(render_typed("<a>\n`b`").into_string(), "&lt;a&gt;\n<br>`b`");
        assert_eq!(render_message("one\ntwo").into_string(), "one\n<br>two");
        assert_eq!(render_message("`one\ntwo`").into_string(), "`one\n<br>two`");
    }

    #[test]
    fn ids_of_a_restored_farm_are_linked_without_a_final_period() {
        assert_eq!(
            render_message("ro-31274220.169: see r-31274220.5. Or r-7.").into_string(),
            "<a href=\"/rollouts/ro-31274220.169\">ro-31274220.169</a>: see \
             <a href=\"/runs/r-31274220.5\">r-31274220.5</a>. Or <a href=\"/runs/r-7\">r-7</a>."
        );
        assert_eq!(render_message("r-1.2.3").into_string(), "r-1.2.3");
    }

    #[test]
    fn the_reason_of_an_awaited_approval_only_counts_the_approvals() {
        let waiting = v1::Waiting {
            kind: "approval".into(),
            text: "needs approval (1 of 2)".into(),
            ..v1::Waiting::default()
        };
        let reason = |state: &str| {
            let status = v1::StatusSummary {
                state: state.into(),
                reason: format!("web: {}", waiting.text),
                ..v1::StatusSummary::default()
            };
            fleet_status_reason(&status, Some(&waiting)).into_string()
        };
        assert_eq!(reason("awaiting_approval"), "web: 1 of 2 approvals");
        assert_eq!(reason("degraded"), "web: needs approval (1 of 2)");
    }

    #[test]
    fn times_have_a_datetime_attribute_and_are_readable_without_javascript() {
        let text = elapsed_time(3_723_000, 0).into_string();
        assert!(text.contains("since 01:02:03"), "{text}");
        assert!(text.contains("datetime=\"1970-01-01T01:02:03"), "{text}");
        let text = past_time(3_723_000).into_string();
        assert!(text.contains(">1970-01-01 01:02 UTC<"), "{text}");
    }

    #[test]
    fn a_restart_is_not_labelled_as_a_canary() {
        let restart = v1::Rollout {
            restarts: vec!["a-0".into()],
            status: Some(v1::StatusSummary {
                state: "canary".into(),
                ..Default::default()
            }),
            ..Default::default()
        };
        let label = rollout_status_label(&restart).into_string();
        assert!(label.contains("rolling"), "{label}");
    }
}
