//! The demo's display. A terminal shows the current activity, and `--verbose` prints every change.

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use oast_client::output::{print_note, strip_control_sequences};
use oast_proto::v1::{Rollout, Run, Step};

/// Width of a bar in characters.
const BAR_WIDTH: u16 = 24;
/// Time between two frames of a spinner.
const FRAME: Duration = Duration::from_millis(120);

/// The demo's display.
#[derive(Clone, Debug)]
pub struct DemoUi {
    bars: Option<MultiProgress>,
    is_verbose: bool,
    /// The current push's title and its spinner.
    push: Arc<Mutex<Option<(String, SpinnerLine)>>>,
}

impl DemoUi {
    /// Uses progress bars if standard error is a terminal.
    pub fn new(is_verbose: bool) -> DemoUi {
        DemoUi {
            bars: std::io::stderr().is_terminal().then(MultiProgress::new),
            is_verbose,
            push: Arc::default(),
        }
    }

    /// Whether the output goes to a terminal.
    pub fn is_terminal(&self) -> bool {
        self.bars.is_some()
    }

    /// Prints a permanent line.
    pub fn print_line(&self, text: impl AsRef<str>) {
        match &self.bars {
            Some(bars) => bars.suspend(|| print_note(text)),
            None => print_note(text),
        }
    }

    /// Shows that a push is in progress, until [`DemoUi::end_push`].
    pub fn begin_push(&self, title: &str) {
        if self.is_verbose {
            self.print_line(format!("\n\u{1b}[1m{title}\u{1b}[0m"));
        }
        *self.current_push() = Some((title.to_owned(), self.wait(title)));
    }

    /// Reports an event of the current push.
    pub fn detail(&self, text: &str) {
        let text = strip_control_sequences(text);
        if self.is_verbose {
            self.print_line(format!("  {text}"));
        } else if let Some((title, spinner)) = &*self.current_push() {
            spinner.set_message(&format!("{title}: {text}"));
        }
    }

    /// Removes the current push's spinner, if there is one.
    pub fn end_push(&self) {
        *self.current_push() = None;
    }

    fn current_push(&self) -> MutexGuard<'_, Option<(String, SpinnerLine)>> {
        self.push.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Shows a spinner for a slow operation.
    pub fn wait(&self, text: &str) -> SpinnerLine {
        let bar = self.bars.as_ref().map(|bars| {
            let bar = bars.add(ProgressBar::new_spinner());
            bar.set_style(
                ProgressStyle::with_template("{spinner} {wide_msg} {elapsed:.dim}")
                    .expect("the template is well-formed"),
            );
            bar.set_message(text.to_owned());
            bar.enable_steady_tick(FRAME);
            bar
        });
        SpinnerLine { bar }
    }

    /// A bar of `total` parts.
    pub fn bar(&self, text: &str, total: u64) -> SpinnerLine {
        let bar = self.bars.as_ref().map(|bars| {
            let bar = bars.add(ProgressBar::new(total));
            let template = format!(
                "  {{spinner}} {{msg:32}} {{bar:{BAR_WIDTH}}} {{pos}}/{{len}} {{elapsed:.dim}}"
            );
            bar.set_style(
                ProgressStyle::with_template(&template).expect("the template is well-formed"),
            );
            bar.set_message(text.to_owned());
            bar.enable_steady_tick(FRAME);
            bar
        });
        SpinnerLine { bar }
    }
}

/// An animated line that is shown until it is dropped.
#[derive(Debug)]
pub struct SpinnerLine {
    bar: Option<ProgressBar>,
}

impl SpinnerLine {
    /// Changes the message.
    pub fn set_message(&self, text: &str) {
        if let Some(bar) = &self.bar {
            bar.set_message(text.to_owned());
        }
    }

    /// Sets the progress.
    pub fn set_position(&self, position: u64) {
        if let Some(bar) = &self.bar {
            bar.set_position(position);
        }
    }
}

impl Drop for SpinnerLine {
    fn drop(&mut self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

/// Prints each of a run's changes once.
#[derive(Debug)]
pub struct RunTeller {
    ui: DemoUi,
    bar: Option<SpinnerLine>,
    told: BTreeMap<String, String>,
}

impl RunTeller {
    /// Creates a printer for one run.
    pub fn new(ui: &DemoUi) -> RunTeller {
        RunTeller {
            ui: ui.clone(),
            bar: None,
            told: BTreeMap::new(),
        }
    }

    /// Prints the run's changes since the last call.
    pub fn run(&mut self, run: &Run) {
        for task in &run.tasks {
            for attempt in &task.attempts {
                let text = format!("{} on {}", task.kind, attempt.worker);
                self.print_once(&format!("attempt {}", attempt.token), &text);
                if attempt.ended_at_ms > 0 && attempt.ended != "succeeded" {
                    let text = format!("{text} ended: {}", attempt.ended);
                    self.print_once(&format!("ended {}", attempt.token), &text);
                }
            }
            for (place, step) in task.steps.iter().enumerate() {
                if step.phase == "done" {
                    self.print_once(&format!("{} {place}", task.id), &step_line(step));
                }
            }
            if task.kind == "bake" && task.phase == "running" {
                self.bake_bar(&task.steps);
            } else if task.kind == "bake" {
                self.bar = None;
            }
            if task.kind == "test" && task.phase == "succeeded" {
                self.print_once(&task.id, "✔ tested");
            }
        }
        if !run.version.is_empty() {
            self.print_once("version", &format!("✔ {} is published", run.version));
        }
    }

    /// Prints the rollout's changes since the last call.
    pub fn rollout(&mut self, rollout: &Rollout) {
        for (place, batch) in rollout.batches.iter().enumerate() {
            let what = format!(
                "{} batch: {} to {}",
                batch.kind,
                batch.instances.join(", "),
                rollout.batch_release(batch)
            );
            match batch.phase.as_str() {
                "passed" => self.print_once(&format!("batch {place}"), &format!("✔ {what}")),
                "failed" => {
                    self.print_once(
                        &format!("batch {place}"),
                        &format!("✖ {what}: {}", batch.reason),
                    );
                }
                _ => {}
            }
        }
    }

    fn bake_bar(&mut self, steps: &[Step]) {
        let total = steps.len() as u64;
        let bar = self.bar.get_or_insert_with(|| self.ui.bar("bake", total));
        bar.set_position(steps.iter().filter(|step| step.phase == "done").count() as u64);
        if let Some(step) = steps.iter().find(|step| step.phase == "running") {
            bar.set_message(&step.title);
        }
    }

    fn print_once(&mut self, key: &str, text: &str) {
        if self.told.get(key).is_none_or(|told| told != text) {
            self.told.insert(key.to_owned(), text.to_owned());
            self.ui.detail(text);
        }
    }
}

fn step_line(step: &Step) -> String {
    if step.is_setting {
        format!("✔ {}", step.title)
    } else if step.cached {
        format!("✔ {} (cached)", step.title)
    } else {
        format!(
            "✔ {} {:.2} s",
            step.title,
            Duration::from_millis(step.took_ms).as_secs_f64()
        )
    }
}
