//! Writes the progress of a Debian bootstrap to the task log.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};

use oast_debian::{BootstrapEvent, BootstrapProgress};

use crate::runner::TaskAttempt;

/// A base's stages in the log.
pub(super) struct LogProgress {
    pub(super) attempt: TaskAttempt,
    /// The base's number.
    pub(super) step: u16,
    /// Notes repeat on every archive query, so each is logged only once.
    pub(super) noted: Mutex<BTreeSet<String>>,
}

impl BootstrapProgress for LogProgress {
    fn event(&self, event: BootstrapEvent) {
        if let BootstrapEvent::Ended { stage, took } = event {
            let stage = format!("{stage:?}").to_lowercase();
            self.attempt.log.engine(
                self.step,
                format!("base: {stage} took {:.2} s", took.as_secs_f64()),
            );
        }
    }

    fn note(&self, text: &str) {
        let mut seen_notes = self.noted.lock().unwrap_or_else(PoisonError::into_inner);
        if seen_notes.insert(text.to_owned()) {
            self.attempt.log.engine(self.step, text);
        }
    }
}
