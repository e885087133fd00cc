//! A waterfall chart of a run's tasks and steps.

use maud::{Html, html};
use oast_model::{excerpt, terminal};
use oast_proto::v1;

use crate::web::words;

/// A time span in a row.
#[derive(Clone, Debug, PartialEq, Eq)]
struct WaterfallBar {
    from: u64,
    to: u64,
    class: &'static str,
}

/// One line of the waterfall.
#[derive(Debug)]
struct WaterfallRow<'r> {
    /// A link to the start of its log, or to its page.
    href: String,
    id: String,
    title: String,
    note: String,
    /// The log line that describes the error.
    error: String,
    phase: &'r str,
    /// A label to show instead of the phase.
    state: Option<String>,
    cached: bool,
    step: bool,
    took: Option<u64>,
    bars: Vec<WaterfallBar>,
}

pub(super) fn waterfall_chart(run: &v1::Run, rollouts: &[v1::Rollout], now: u64) -> Html {
    let end = if run.ended { run.ended_at_ms } else { now };
    let axis = (run.started_at_ms, end.max(run.started_at_ms + 1));
    let mut rows = Vec::new();
    let error = excerpt::error_line(&run.details).unwrap_or_default();
    let error = terminal::plain_text(error).trim().to_owned();
    for task in &run.tasks {
        task_rows(task, &error, end, &mut rows);
    }
    for rollout in rollouts {
        let mut row = rollout_row(rollout, end);
        // The page's header has the run's reason.
        if run.reason.contains(row.note.as_str()) {
            row.note.clear();
        }
        rows.push(row);
    }
    html! {
        h2 { "Steps" }
        table.waterfall {
            thead { tr {
                th.state { span.unseen { "State" } }
                th { span.unseen { "Step" } }
                th.axis { div {
                    span { "0 s" } span { (words::format_duration_ms((axis.1 - axis.0) / 2)) } span { (words::format_duration_ms(axis.1 - axis.0)) }
                } }
                th.number { "Duration" }
            } }
            tbody { @for row in &rows { (render_row(row, axis)) } }
        }
    }
}

fn render_row(row: &WaterfallRow<'_>, axis: (u64, u64)) -> Html {
    let (mark, class) = words::phase_symbol_and_class(row.phase);
    html! {
        tr.step[row.step] id=[(!row.step).then_some(&row.id)] {
            @let phase = match &row.state { Some(state) => state.clone(), None => words::phase_text(row.phase) };
            td.state.(class) title=(phase) {
                span aria-hidden="true" { (mark) }
                span.unseen { (phase) }
            }
            th scope="row" {
                a href=(row.href) data-place=(row.id) { (row.title) }
                @if row.cached { " " span.tag title="the layer was cached" { "cached" } }
                @if !row.note.is_empty() { p.reason { (words::render_message(&row.note)) } }
                @if !row.error.is_empty() { p.reason.bad { code { (row.error) } } }
            }
            td.time { svg width="100%" height="10" aria-hidden="true" {
                @for bar in &row.bars {
                    @let (x, width) = bar_start_and_width(bar, axis);
                    rect.(bar.class) x={ (x) "%" } width={ (width) "%" } height="10" rx="2" {}
                }
            } }
            td.number { @if let Some(took) = row.took { (words::format_duration_ms(took)) } }
        }
    }
}

/// A bar's start and width, in percent with one decimal. A minimum width keeps it visible.
fn bar_start_and_width(bar: &WaterfallBar, (start, end): (u64, u64)) -> (String, String) {
    let whole = end - start;
    let tenths = |at: u64| (at.clamp(start, end) - start) * 1000 / whole;
    let (from, to) = (tenths(bar.from).min(995), tenths(bar.to));
    let width = to.saturating_sub(from).max(5);
    let text = |tenths: u64| format!("{}.{}", tenths / 10, tenths % 10);
    (text(from), text(width))
}

fn task_rows<'r>(task: &'r v1::Task, error: &str, end: u64, rows: &mut Vec<WaterfallRow<'r>>) {
    let over = |at: u64| if at > 0 { at } else { end };
    let first = task.attempts.first().map(|attempt| attempt.granted_at_ms);
    let mut bars = vec![WaterfallBar {
        from: task.created_at_ms,
        to: first.unwrap_or_else(|| over(task.ended_at_ms)),
        class: "wait",
    }];
    let last = task.attempts.len().saturating_sub(1);
    for (place, attempt) in task.attempts.iter().enumerate() {
        let class = match (place == last, attempt.ended_at_ms) {
            (_, 0) => "busy",
            // An attempt that another attempt had to take over.
            (false, _) => "bad",
            (true, _) => words::phase_symbol_and_class(&task.phase).1,
        };
        bars.push(WaterfallBar {
            from: attempt.granted_at_ms,
            to: over(attempt.ended_at_ms),
            class,
        });
    }
    // Lost attempts first, then why the task ended or is waiting.
    let lost = task.attempts[..last].iter();
    let lost = lost.map(|attempt| format!("{}: {}", attempt.worker, attempt.ended));
    // A step's failure reason is shown below the step.
    let stopped = task.steps.iter().any(|step| !step.reason.is_empty());
    let reason = if stopped { "" } else { &task.reason };
    let mut now = [reason, task.waiting.as_str()].into_iter();
    let now = now.find(|text| !text.is_empty()).map(str::to_owned);
    let note = lost.chain(now).collect::<Vec<_>>().join(" · ");
    let worker = task.attempts.last();
    let title = match (task.name.as_str(), worker) {
        ("", None) => task.kind.clone(),
        ("", Some(last)) => format!("{} on {}", task.kind, last.worker),
        (name, None) => format!("{} {name}", task.kind),
        (name, Some(last)) => format!("{} {name} on {}", task.kind, last.worker),
    };
    rows.push(WaterfallRow {
        href: format!("#{}", task.id),
        id: task.id.clone(),
        title,
        note,
        error: String::new(),
        phase: &task.phase,
        state: None,
        cached: false,
        step: false,
        took: first.map(|first| over(task.ended_at_ms).saturating_sub(first)),
        bars,
    });
    for (place, step) in task.steps.iter().enumerate() {
        let (bar, took) = step_bar(task, place, end);
        let id = format!("{}:{place}", task.id);
        rows.push(WaterfallRow {
            href: format!("#{id}"),
            id,
            title: match place {
                0 if step.stage.is_empty() => step.title.clone(),
                number => format!("{number}. {}", step.title),
            },
            note: step.reason.clone(),
            error: match step.phase.as_str() {
                "failed" => error.to_owned(),
                _ => String::new(),
            },
            phase: &step.phase,
            state: (step.phase == "pending" && task.ended_at_ms > 0).then(|| "not run".to_owned()),
            cached: step.cached && !step.is_setting,
            step: true,
            took,
            bars: bar.into_iter().collect(),
        });
    }
    rows.extend(disk_row(task, end));
}

/// What a bake does after its last step, which is often most of its time.
fn disk_row(task: &v1::Task, end: u64) -> Option<WaterfallRow<'_>> {
    if task.kind != "bake" || task.steps.iter().any(|step| step.phase != "done") {
        return None;
    }
    let attempt = task.attempts.last()?;
    let steps = (0..task.steps.len()).filter_map(|place| step_bar(task, place, end).0);
    let from = steps.map(|bar| bar.to).max()?.max(attempt.granted_at_ms);
    let to = match attempt.ended_at_ms {
        0 => end,
        ended => ended,
    };
    let class = words::phase_symbol_and_class(&task.phase).1;
    Some(WaterfallRow {
        href: format!("#{}", task.id),
        id: task.id.clone(),
        title: "write the disk and SBOMs".to_owned(),
        note: String::new(),
        error: String::new(),
        phase: &task.phase,
        state: None,
        cached: false,
        step: true,
        took: Some(to.saturating_sub(from)),
        bars: vec![WaterfallBar { from, to, class }],
    })
}

/// Finished steps record their start time only if the bake has stages. Otherwise they are
/// consecutive within one lease.
fn step_bar(task: &v1::Task, place: usize, end: u64) -> (Option<WaterfallBar>, Option<u64>) {
    let step = &task.steps[place];
    if step.phase == "running" {
        let took = end.saturating_sub(step.since_ms);
        let bar = WaterfallBar {
            from: step.since_ms,
            to: end,
            class: "busy",
        };
        return (Some(bar), Some(took));
    }
    if step.phase == "pending" {
        return (None, None);
    }
    let attempt = task.attempts.iter().find(|one| one.token == step.token);
    let Some(attempt) = attempt else {
        return (None, (!step.cached).then_some(step.took_ms));
    };
    let before = task.steps[..place]
        .iter()
        .filter(|before| before.token == step.token && !before.cached);
    let from = match step.since_ms {
        0 => attempt.granted_at_ms + before.map(|before| before.took_ms).sum::<u64>(),
        since => since,
    };
    let took = if step.cached { 0 } else { step.took_ms };
    let bar = WaterfallBar {
        from,
        to: from + took,
        class: match step.cached {
            true => "cached",
            false => words::phase_symbol_and_class(&step.phase).1,
        },
    };
    (Some(bar), (!step.cached).then_some(took))
}

fn rollout_row(rollout: &v1::Rollout, end: u64) -> WaterfallRow<'_> {
    let over = if rollout.ended {
        rollout.ended_at_ms
    } else {
        end
    };
    // Soaks, approvals and pauses are the time in which no worker has a batch.
    let mut bars = vec![WaterfallBar {
        from: rollout.began_at_ms,
        to: over,
        class: "wait",
    }];
    for batch in &rollout.batches {
        let ended_at_ms = batch.attempts.last().map(|attempt| attempt.ended_at_ms);
        bars.push(WaterfallBar {
            from: batch.began_at_ms,
            to: ended_at_ms.filter(|at| *at > 0).unwrap_or(over),
            class: words::phase_symbol_and_class(rollout.shown_phase(batch)).1,
        });
    }
    WaterfallRow {
        href: format!("/rollouts/{}", rollout.id),
        id: rollout.id.clone(),
        title: format!("rollout to {}", rollout.fleet),
        note: match &rollout.waiting {
            Some(waiting) if waiting.kind != "soak" => waiting.text.clone(),
            _ => rollout.reason.clone(),
        },
        error: String::new(),
        phase: match &rollout.status {
            Some(status) if words::status_symbol_and_class(status).1 == "wait" => "waiting",
            _ => &rollout.phase,
        },
        state: None,
        cached: false,
        step: false,
        took: Some(over.saturating_sub(rollout.began_at_ms)),
        bars,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn step(token: u64, took_ms: u64, cached: bool) -> v1::Step {
        v1::Step {
            title: "s".into(),
            phase: "done".into(),
            token,
            took_ms,
            cached,
            ..v1::Step::default()
        }
    }

    #[test]
    fn steps_follow_each_other_under_their_own_lease() {
        let attempt = |token, granted_at_ms| v1::Attempt {
            token,
            granted_at_ms,
            ended_at_ms: granted_at_ms + 400,
            ..v1::Attempt::default()
        };
        let task = v1::Task {
            attempts: vec![attempt(1, 100), attempt(2, 1000)],
            steps: vec![
                step(1, 50, false),
                step(1, 30, false),
                step(2, 99, true),
                step(2, 20, false),
            ],
            ..v1::Task::default()
        };
        let from = |place| step_bar(&task, place, 5000).0.unwrap().from;
        assert_eq!([from(0), from(1), from(2), from(3)], [100, 150, 1000, 1000]);
    }

    #[test]
    fn the_step_that_failed_is_red_with_its_time_and_its_error_and_the_rest_did_not_run() {
        let failed = v1::Step {
            phase: "failed".into(),
            reason: "step 1 ended with exit code 3".into(),
            ..step(1, 700, false)
        };
        let pending = v1::Step {
            title: "site".into(),
            phase: "pending".into(),
            ..v1::Step::default()
        };
        let task = v1::Task {
            phase: "failed".into(),
            reason: "step 1 ended with exit code 3".into(),
            ended_at_ms: 900,
            attempts: vec![v1::Attempt {
                token: 1,
                granted_at_ms: 100,
                ended_at_ms: 900,
                ..v1::Attempt::default()
            }],
            steps: vec![step(1, 50, false), failed, pending],
            ..v1::Task::default()
        };
        let (bar, took) = step_bar(&task, 1, 5000);
        let bar = bar.expect("it was begun");
        assert_eq!(
            (bar.from, bar.to, bar.class, took),
            (150, 850, "bad", Some(700))
        );
        let run = v1::Run {
            ended: true,
            ended_at_ms: 900,
            details: vec!["\u{1b}[1mfatal:\u{1b}[0m no remote".into()],
            tasks: vec![task],
            ..v1::Run::default()
        };
        let text = waterfall_chart(&run, &[], 5000).into_string();
        assert_eq!(text.matches("ended with exit code 3").count(), 1, "{text}");
        assert!(
            text.contains("fatal: no remote") && text.contains("not run"),
            "{text}"
        );
    }

    #[test]
    fn the_disk_has_a_row_and_a_wait_for_approval_is_not_drawn_as_work() {
        let attempts = vec![v1::Attempt {
            token: 1,
            granted_at_ms: 100,
            ended_at_ms: 900,
            ..v1::Attempt::default()
        }];
        let task = v1::Task {
            kind: "bake".into(),
            attempts: attempts.clone(),
            steps: vec![step(1, 50, false)],
            ..v1::Task::default()
        };
        assert_eq!(disk_row(&task, 5000).unwrap().took, Some(750));
        let waiting = v1::Rollout {
            batches: vec![v1::Batch {
                phase: "passed".into(),
                attempts,
                ..v1::Batch::default()
            }],
            ..v1::Rollout::default()
        };
        let bars = rollout_row(&waiting, 5000).bars;
        let bars: Vec<_> = bars.iter().map(|bar| (bar.to, bar.class)).collect();
        assert_eq!(bars, [(5000, "wait"), (900, "good")]);
    }

    #[test]
    fn bars_stay_within_the_axis_and_have_a_minimum_width() {
        let bar = |from, to| WaterfallBar {
            from,
            to,
            class: "good",
        };
        let axis = (1000, 2000);
        assert_eq!(
            bar_start_and_width(&bar(1250, 1500), axis),
            ("25.0".into(), "25.0".into())
        );
        assert_eq!(
            bar_start_and_width(&bar(0, 1), axis),
            ("0.0".into(), "0.5".into())
        );
        assert_eq!(
            bar_start_and_width(&bar(9000, 9001), axis),
            ("99.5".into(), "0.5".into())
        );
    }
}
