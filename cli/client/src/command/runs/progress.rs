//! Prints the progress of a run or rollout to standard error, one line per change.
//!
//! It remembers earlier output, so [`ProgressPrinter::run`] and [`ProgressPrinter::rollout`] print only what is new.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use oast_proto::v1;

use crate::command::fleets::evidence;
use crate::output::{
    format_count, format_duration_ms, format_elapsed, format_phase, inline_text, output_lines,
    print_note, sanitize_keeping_colours, short_commit, state_or_phase, strip_control_sequences,
};

/// Tracks what has been printed so far.
#[derive(Debug, Default)]
pub struct ProgressPrinter {
    headline: String,
    phases: BTreeMap<String, String>,
    waits: BTreeMap<String, String>,
    attempts: BTreeMap<String, u64>,
    steps: BTreeMap<(String, usize), String>,
    readings: BTreeSet<(String, String)>,
    /// The instances and times of the evidence.
    evidence: BTreeSet<(String, u64)>,
    warnings: BTreeSet<String>,
    quiet_logs: bool,
}

impl ProgressPrinter {
    /// Creates a printer that has printed nothing yet.
    pub fn new() -> ProgressPrinter {
        ProgressPrinter::default()
    }

    /// Creates a printer that omits log lines.
    pub fn without_logs() -> ProgressPrinter {
        ProgressPrinter {
            quiet_logs: true,
            ..ProgressPrinter::default()
        }
    }

    /// Prints the run's changes since the last call.
    pub fn run(&mut self, run: &v1::Run) {
        let headline = run_headline(run);
        if self.headline != headline {
            print_note(&headline);
            self.headline = headline;
        }
        for warning in &run.warnings {
            if self.warnings.insert(warning.clone()) {
                print_note(format!("warning: {}", strip_control_sequences(warning)));
            }
        }
        if !run.ended && self.changed(&run.id, &run.phase) {
            print_note(format_phase(&run.phase));
        }
        for task in &run.tasks {
            self.task(task);
        }
    }

    fn task(&mut self, task: &v1::Task) {
        let name = task_label(task);
        let waiting = if task.phase == "waiting" {
            task.waiting.clone()
        } else {
            String::new()
        };
        if self
            .waits
            .insert(task.id.clone(), waiting.clone())
            .unwrap_or_default()
            != waiting
            && !waiting.is_empty()
        {
            print_note(format!("  {name} is waiting: {}", inline_text(&waiting)));
        }
        if let Some(attempt) = task.attempts.last()
            && self.attempts.insert(task.id.clone(), attempt.token) != Some(attempt.token)
        {
            let before = task
                .attempts
                .iter()
                .rev()
                .nth(1)
                .map(|before| before.ended.as_str());
            let again = before
                .map(|why| format!(", retrying after: {}", inline_text(why)))
                .unwrap_or_default();
            print_note(format!("  {name} on {}{again}", attempt.worker));
        }
        // The base is step 0.
        let last = task.steps.len().saturating_sub(1);
        for (place, step) in task.steps.iter().enumerate() {
            let previous_phase = self
                .steps
                .insert((task.id.clone(), place), step.phase.clone());
            if previous_phase.as_deref() == Some(step.phase.as_str()) {
                continue;
            }
            let of = format!("[{place}/{last}] {}", inline_text(&step.title));
            match step.phase.as_str() {
                "running" => print_note(format!("  > {of}")),
                "done" if step.is_setting => {
                    print_note(format!("  {}  {of}", format_phase("done")))
                }
                "done" if step.cached => {
                    print_note(format!("  {}  {of} (cached)", format_phase("done")))
                }
                "done" => print_note(format!(
                    "  {}  {of} ({})",
                    format_phase("done"),
                    format_duration_ms(step.took_ms)
                )),
                "failed" | "errored" => {
                    let took = format_duration_ms(step.took_ms);
                    print_note(format!("  {}  {of} ({took})", format_phase(&step.phase)));
                }
                _ => {}
            }
        }
        let failed = matches!(task.phase.as_str(), "failed" | "errored");
        if self.changed(&task.id, &task.phase) && failed {
            print_note(format!(
                "  {}: {name}: {}",
                format_phase(&task.phase),
                inline_text(&task.reason)
            ));
        }
    }

    /// Prints the rollout's changes since the last call.
    pub fn rollout(&mut self, rollout: &v1::Rollout) {
        let id = &rollout.id;
        if !self.phases.contains_key(id) {
            let change = rollout.describe_change();
            print_note(format!("rollout {id} of {}: {change}", rollout.fleet));
            for change in &rollout.settings {
                print_note(format!("  {}", strip_control_sequences(change)));
            }
        }
        for hook in rollout.hooks.iter().filter(|hook| hook.state != "pending") {
            if self.changed(&hook.execution, &hook.state) {
                print_note(format!("  {}", describe_hook(hook)));
            }
        }
        for (place, batch) in rollout.batches.iter().enumerate() {
            let key = format!("{id}/{place}");
            for reading in batch
                .readings
                .iter()
                .filter(|reading| reading.outcome == "shut")
            {
                let what = gate_failure(reading);
                if self.readings.insert((key.clone(), what.clone())) {
                    print_note(format!("  {} {what}", gate_label(rollout, reading)));
                }
            }
            if self.changed(&key, rollout.shown_phase(batch)) {
                let reason = if batch.reason.is_empty() {
                    String::new()
                } else {
                    format!(": {}", inline_text(&batch.reason))
                };
                print_note(format!(
                    "  {}  {}: {} to {}{reason}",
                    format_phase(rollout.shown_phase(batch)),
                    batch_label(rollout, place, batch),
                    format_count(batch.instances.len(), "instance"),
                    rollout.batch_release(batch)
                ));
            }
        }
        let waiting = rollout.waiting.clone().unwrap_or_default();
        let was_waiting = self.waits.get(id).is_some_and(|cause| !cause.is_empty());
        let waits = match waiting.kind.as_str() {
            // Otherwise the last line would still show the wait that has ended.
            "soak" if was_waiting => inline_text(&waiting.text),
            // The phases of batches and hooks have already been printed.
            "" | "soak" | "hook" => String::new(),
            _ => inline_text(&waiting.text),
        };
        let cause = wait_cause(&waiting.kind, &waits);
        let before = self.waits.insert(id.clone(), cause.clone());
        if !waits.is_empty() && before != Some(cause) {
            let way = way_forward(&waiting);
            print_note(format!("  {} {waits}{way}", rollout.fleet));
        }
        if self.changed(id, rollout.shown_stage(&rollout.phase)) {
            let reason = if rollout.reason.is_empty() {
                String::new()
            } else {
                format!(": {}", inline_text(&rollout.reason))
            };
            if rollout.ended {
                let took = format_elapsed(rollout.began_at_ms, rollout.ended_at_ms);
                print_note(format!(
                    "rollout {id} {} in {took}{reason}",
                    format_phase(state_or_phase(rollout.status.as_ref(), &rollout.phase))
                ));
            } else {
                print_note(format!(
                    "rollout {id} {}{reason}",
                    format_phase(rollout.shown_stage(&rollout.phase))
                ));
            }
            for debt in &rollout.debt {
                print_note(format!("  pending cleanup: {}", inline_text(debt)));
            }
        }
    }

    /// Whether a rollout can have evidence that it did not have at the last call.
    pub fn expects_evidence(&mut self, rollout: &v1::Rollout) -> bool {
        let phases = rollout.batches.iter().map(|batch| batch.phase.as_str());
        let ended_count = phases.filter(|phase| *phase != "running").count();
        let key = format!("{}/evidence", rollout.id);
        evidence::has_failure(rollout) && self.changed(&key, &ended_count.to_string())
    }

    /// Prints the evidence that is new.
    pub fn evidence(&mut self, mut all: Vec<v1::InstanceEvidence>) {
        all.retain(|one| self.evidence.insert((one.instance.clone(), one.at_ms)));
        if !all.is_empty() {
            print_note(format!("\n{}", evidence::evidence_excerpt(&all).trim_end()));
        }
    }

    /// Prints log lines, set apart from the progress output.
    pub fn lines(&self, lines: &[v1::LogLine]) {
        if self.quiet_logs {
            return;
        }
        for line in lines {
            // Log lines are interleaved with step progress, so each is prefixed with its step.
            let step = match line.step {
                ..0 => String::new(),
                step => step.to_string(),
            };
            print_note(format!(
                "\u{1b}[2m{step:>4}|\u{1b}[0m {}\u{1b}[0m",
                sanitized_log_text(line)
            ));
        }
    }

    /// Reports that a stream resumed on another member.
    pub fn resumed(&self) {
        print_note("  (connection lost; reconnecting to another member)");
    }

    fn changed(&mut self, of: &str, phase: &str) -> bool {
        self.phases
            .insert(of.to_owned(), phase.to_owned())
            .as_deref()
            != Some(phase)
    }
}

/// Prints a finished run's details, after its result if no summary in text follows.
pub fn print_end_of_run(run: &v1::Run, with_result: bool) {
    if with_result {
        let took = format_elapsed(run.started_at_ms, run.ended_at_ms);
        let mut line = format!("{} in {took}", format_phase(&run.phase));
        for part in [&run.version, &run.reason] {
            if !part.is_empty() {
                let _ = write!(line, ": {}", inline_text(part));
            }
        }
        print_note(line);
    }
    for detail in &run.details {
        print_note(format!("  {}", output_lines(detail).replace('\n', "\n  ")));
    }
}

/// One line about a rollout's hook.
pub fn describe_hook(hook: &v1::RolloutHook) -> String {
    let mut text = format!("hook {} ({}", hook.command, hook.time);
    if !hook.execution.is_empty() {
        let _ = write!(text, ", {}", hook.execution);
    }
    let end = match hook.reason.as_str() {
        "" => &hook.state,
        _ => &hook.reason,
    };
    inline_text(&format!("{text}) {end}"))
}

/// A batch by its number, with its kind unless it is an ordinary one: `batch 1 (canary)`.
pub fn batch_label(rollout: &v1::Rollout, index: usize, batch: &v1::Batch) -> String {
    match rollout.shown_stage(&batch.kind) {
        "rolling" => format!("batch {}", index + 1),
        kind => format!("batch {} ({})", index + 1, strip_control_sequences(kind)),
    }
}

/// A gate by its number and key: `gate 2 (webhook)`.
pub fn gate_label(rollout: &v1::Rollout, reading: &v1::GateReading) -> String {
    let gate = usize::try_from(reading.gate).ok();
    let gate = gate.and_then(|place| rollout.gates.get(place));
    let key = gate.map_or_else(String::new, |key| {
        format!(" ({})", strip_control_sequences(key))
    });
    format!("gate {}{key}", reading.gate + 1)
}

/// What a gate found, with the instance if the reading is about one.
fn gate_failure(reading: &v1::GateReading) -> String {
    let measured = inline_text(&reading.measured);
    match reading.instance.as_str() {
        "" => format!("failed: {measured}"),
        instance => format!("failed on {instance}: {measured}"),
    }
}

/// The part of a wait's text whose change deserves a new line. A gate's figures follow a semicolon,
/// and differ in every reading. A fleet's pause counts down.
fn wait_cause(kind: &str, text: &str) -> String {
    match (kind, text.split_once("; ")) {
        ("gate", Some((cause, _))) => cause.to_owned(),
        ("provider", _) => text.replace(char::is_numeric, ""),
        _ => text.to_owned(),
    }
}

/// The line's text, sanitized for a terminal.
pub fn sanitized_log_text(line: &v1::LogLine) -> String {
    sanitize_keeping_colours(&String::from_utf8_lossy(&line.text))
}

/// `bake`, or `publish westeurope`.
pub fn task_label(task: &v1::Task) -> String {
    if task.name.is_empty() {
        strip_control_sequences(&task.kind)
    } else {
        strip_control_sequences(&format!("{} {}", task.kind, task.name))
    }
}

/// The heading that identifies the run and what it builds.
fn run_headline(run: &v1::Run) -> String {
    let mut text = format!("run {}", run.id);
    if !run.pipeline.is_empty() {
        let _ = write!(text, " of {}", run.pipeline);
    }
    if !run.commit.is_empty() {
        let dirty = if run.dirty { " with changes" } else { "" };
        let _ = write!(text, " at {}{dirty}", short_commit(&run.commit));
    }
    if !run.subject.is_empty() {
        let _ = write!(
            text,
            " ({})",
            run.subject.lines().next().unwrap_or_default()
        );
    }
    strip_control_sequences(&text)
}

/// What follows a wait's text: the command that ends the wait, or why the user cannot run it.
fn way_forward(waiting: &v1::Waiting) -> String {
    match (waiting.refusal.as_str(), waiting.way.as_str()) {
        ("", "") => String::new(),
        ("", way) => format!(": {way}"),
        (refusal, _) => format!("; {}", strip_control_sequences(refusal)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_gate_names_an_instance_only_if_it_has_one() {
        for (instance, expected) in [("", "failed: 500"), ("a-0", "failed on a-0: 500")] {
            let reading = v1::GateReading {
                instance: instance.into(),
                measured: "500".into(),
                ..v1::GateReading::default()
            };
            assert_eq!(gate_failure(&reading), expected);
        }
    }

    #[test]
    fn the_wait_cause_of_a_gate_ignores_its_changing_measurements() {
        assert_eq!(wait_cause("gate", "measuring; 6 lines"), "measuring");
        assert_eq!(wait_cause("provider", "down; retry"), "down; retry");
        assert_eq!(
            wait_cause("provider", "for 10 s"),
            wait_cause("provider", "for 9 s")
        );
    }

    #[test]
    fn a_command_that_would_be_refused_is_not_suggested() {
        for (refusal, expected) in [
            ("", ": oast rollout approve web"),
            ("you are the author", "; you are the author"),
        ] {
            let waiting = v1::Waiting {
                way: "oast rollout approve web".into(),
                refusal: refusal.into(),
                ..v1::Waiting::default()
            };
            assert_eq!(way_forward(&waiting), expected);
        }
    }
}
