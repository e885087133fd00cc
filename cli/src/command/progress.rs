//! Prints the progress of a run or rollout to standard error, one line per change.
//!
//! It remembers earlier output, so [`ProgressPrinter::run`] and [`ProgressPrinter::rollout`] print only what is new.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use oast_proto::v1;

use super::evidence;
use crate::output::{coloured, count, note, output_lines, phase, plain, short, span, took};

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
        let headline = headline(run);
        if self.headline != headline {
            note(&headline);
            self.headline = headline;
        }
        if !run.ended && self.changed(&run.id, &run.phase) {
            note(phase(&run.phase));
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
            note(format!("  {name} is waiting: {}", plain(&waiting)));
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
                .map(|why| format!(", retrying after: {}", plain(why)))
                .unwrap_or_default();
            note(format!("  {name} on {}{again}", attempt.worker));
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
            let of = format!("[{place}/{last}] {}", plain(&step.title));
            match step.phase.as_str() {
                "running" => note(format!("  > {of}")),
                "done" if step.is_setting => note(format!("  {}  {of}", phase("done"))),
                "done" if step.cached => note(format!("  {}  {of} (cached)", phase("done"))),
                "done" => note(format!(
                    "  {}  {of} ({})",
                    phase("done"),
                    span(step.took_ms)
                )),
                "failed" | "errored" => {
                    let took = span(step.took_ms);
                    note(format!("  {}  {of} ({took})", phase(&step.phase)));
                }
                _ => {}
            }
        }
        let failed = matches!(task.phase.as_str(), "failed" | "errored");
        if self.changed(&task.id, &task.phase) && failed {
            note(format!(
                "  {}: {name}: {}",
                phase(&task.phase),
                plain(&task.reason)
            ));
        }
    }

    /// Prints the rollout's changes since the last call.
    pub fn rollout(&mut self, rollout: &v1::Rollout) {
        let id = &rollout.id;
        if !self.phases.contains_key(id) {
            let from = if rollout.from.is_empty() {
                "nothing".to_owned()
            } else {
                rollout.old_release()
            };
            note(format!(
                "rollout {id} of {}: {from} -> {}",
                rollout.fleet,
                rollout.new_release()
            ));
            for change in &rollout.settings {
                note(format!("  {}", plain(change)));
            }
        }
        for hook in rollout.hooks.iter().filter(|hook| hook.state != "pending") {
            if self.changed(&hook.execution, &hook.state) {
                note(format!("  {}", describe_hook(hook)));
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
                    note(format!("  {} {what}", gate(rollout, reading)));
                }
            }
            if self.changed(&key, &batch.phase) {
                let reason = if batch.reason.is_empty() {
                    String::new()
                } else {
                    format!(": {}", plain(&batch.reason))
                };
                note(format!(
                    "  {}  {} of {}: {}{reason}",
                    phase(&batch.phase),
                    plain(&batch.kind),
                    count(batch.instances.len(), "instance"),
                    rollout.batch_release(batch)
                ));
            }
        }
        let waiting = rollout.waiting.clone().unwrap_or_default();
        // The phases of batches and hooks have already been printed.
        let waits = match waiting.kind.as_str() {
            "" | "soak" | "hook" => String::new(),
            _ => plain(&waiting.text),
        };
        let cause = wait_cause(&waiting.kind, &waits);
        let before = self.waits.insert(id.clone(), cause.to_owned());
        if !waits.is_empty() && before.as_deref() != Some(cause) {
            let way = match waiting.way.as_str() {
                "" => String::new(),
                way => format!(": {way}"),
            };
            note(format!("  {} {waits}{way}", rollout.fleet));
        }
        if self.changed(id, &rollout.phase) {
            let reason = if rollout.reason.is_empty() {
                String::new()
            } else {
                format!(": {}", plain(&rollout.reason))
            };
            if rollout.ended {
                let took = took(rollout.began_at_ms, rollout.ended_at_ms);
                note(format!(
                    "rollout {id} {} in {took}{reason}",
                    phase(&rollout.phase)
                ));
            } else {
                note(format!("rollout {id} {}{reason}", phase(&rollout.phase)));
            }
            for debt in &rollout.debt {
                note(format!("  pending cleanup: {}", plain(debt)));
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
            note(format!("\n{}", evidence::excerpt(&all).trim_end()));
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
            note(format!(
                "\u{1b}[2m{step:>4}|\u{1b}[0m {}\u{1b}[0m",
                text(line)
            ));
        }
    }

    /// Reports that a stream resumed on another member.
    pub fn resumed(&self) {
        note("  (connection lost; reconnecting to another member)");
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
        let took = took(run.started_at_ms, run.ended_at_ms);
        let mut line = format!("{} in {took}", phase(&run.phase));
        for part in [&run.version, &run.reason] {
            if !part.is_empty() {
                let _ = write!(line, ": {}", plain(part));
            }
        }
        note(line);
    }
    for detail in &run.details {
        note(format!("  {}", output_lines(detail).replace('\n', "\n  ")));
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
    plain(&format!("{text}) {end}"))
}

/// A gate by its number and key: `gate 2 (webhook)`.
pub fn gate(rollout: &v1::Rollout, reading: &v1::GateReading) -> String {
    let gate = usize::try_from(reading.gate).ok();
    let gate = gate.and_then(|place| rollout.gates.get(place));
    let key = gate.map_or_else(String::new, |key| format!(" ({})", plain(key)));
    format!("gate {}{key}", reading.gate + 1)
}

/// What a gate found, with the instance if the reading is about one.
fn gate_failure(reading: &v1::GateReading) -> String {
    let measured = plain(&reading.measured);
    match reading.instance.as_str() {
        "" => format!("failed: {measured}"),
        instance => format!("failed on {instance}: {measured}"),
    }
}

/// The part of a wait's text whose change deserves a new line. A gate's figures follow a semicolon,
/// and differ in every reading.
fn wait_cause<'a>(kind: &str, text: &'a str) -> &'a str {
    match text.split_once("; ") {
        Some((cause, _)) if kind == "gate" => cause,
        _ => text,
    }
}

/// The line's text, sanitized for a terminal.
pub fn text(line: &v1::LogLine) -> String {
    coloured(&String::from_utf8_lossy(&line.text))
}

/// `bake`, or `publish westeurope`.
pub fn task_label(task: &v1::Task) -> String {
    if task.name.is_empty() {
        plain(&task.kind)
    } else {
        plain(&format!("{} {}", task.kind, task.name))
    }
}

/// The heading that identifies the run and what it builds.
fn headline(run: &v1::Run) -> String {
    let mut text = format!("run {}", run.id);
    if !run.pipeline.is_empty() {
        let _ = write!(text, " of {}", run.pipeline);
    }
    if !run.commit.is_empty() {
        let dirty = if run.dirty { " with changes" } else { "" };
        let _ = write!(text, " at {}{dirty}", short(&run.commit));
    }
    if !run.subject.is_empty() {
        let _ = write!(
            text,
            " ({})",
            run.subject.lines().next().unwrap_or_default()
        );
    }
    plain(&text)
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
    fn new_figures_of_a_gate_are_no_new_cause() {
        assert_eq!(wait_cause("gate", "measuring; 6 lines"), "measuring");
        assert_eq!(wait_cause("provider", "down; retry"), "down; retry");
    }
}
