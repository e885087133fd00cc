//! The names of releases and batches, from the fields of the API's messages.

use crate::v1;

/// `web:3+2`, or `web:3` for a release without settings. Empty without a version.
pub fn release_name(version: &str, revision: u64) -> String {
    match revision == 0 || version.is_empty() {
        true => version.to_owned(),
        false => format!("{version}+{revision}"),
    }
}

impl v1::Rollout {
    /// The release that the fleet had; empty before its first, or if it is unknown.
    pub fn old_release(&self) -> String {
        release_name(&self.from, self.from_revision)
    }

    /// The same for a sentence, which cannot leave it out.
    pub fn describe_start(&self) -> String {
        match (self.follows_restore, self.from.is_empty()) {
            (true, _) => "what ran".to_owned(),
            (false, true) => "nothing".to_owned(),
            (false, false) => self.old_release(),
        }
    }

    /// The release that the rollout brings.
    pub fn new_release(&self) -> String {
        release_name(&self.to, self.to_revision)
    }

    /// The settings revision that one of its batches brings.
    pub fn batch_revision(&self, batch: &v1::Batch) -> u64 {
        match batch.kind.as_str() {
            "rollback" => self.from_revision,
            _ => self.to_revision,
        }
    }

    /// The release that one of its batches brings.
    pub fn batch_release(&self, batch: &v1::Batch) -> String {
        release_name(&batch.version, self.batch_revision(batch))
    }

    /// Whether it has neither canary nor soak, whatever the API calls its batches.
    fn skips_waits(&self) -> bool {
        self.back || !self.restarts.is_empty()
    }

    /// Its phase or a batch's kind for people.
    pub fn shown_stage<'a>(&self, word: &'a str) -> &'a str {
        if self.skips_waits() && word == "canary" {
            "rolling"
        } else {
            word
        }
    }

    /// A batch's phase for people. One that was called off has not failed, and a rollback does not soak.
    pub fn shown_phase<'a>(&self, batch: &'a v1::Batch) -> &'a str {
        match (batch.phase.as_str(), batch.reason_code.as_str()) {
            ("failed", "aborted" | "rollback_requested") => "cancelled",
            ("soaking", _) if self.skips_waits() || batch.kind == "rollback" => "running",
            (phase, _) => phase,
        }
    }
}

impl v1::Instance {
    /// The release that the instance has; empty if that is unknown.
    pub fn release_name(&self) -> String {
        release_name(&self.version, self.settings_revision)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rollback_batch_brings_the_old_settings() {
        let rollout = v1::Rollout {
            from_revision: 2,
            to_revision: 3,
            ..v1::Rollout::default()
        };
        for (kind, release) in [("canary", "web:1+3"), ("rollback", "web:1+2")] {
            let batch = v1::Batch {
                kind: kind.into(),
                version: "web:1".into(),
                ..v1::Batch::default()
            };
            assert_eq!(rollout.batch_release(&batch), release);
        }
    }

    #[test]
    fn an_abort_fails_no_batch_and_a_return_or_restart_has_neither_canary_nor_soak() {
        for (kind, phase, code, shown) in [
            ("forward", "failed", "aborted", ["canary", "cancelled"]),
            ("forward", "failed", "gate_failed", ["canary", "failed"]),
            ("forward", "soaking", "", ["canary", "soaking"]),
            ("return", "soaking", "", ["rolling", "running"]),
            ("restart", "soaking", "", ["rolling", "running"]),
        ] {
            let rollout = v1::Rollout {
                back: kind == "return",
                restarts: Vec::from_iter((kind == "restart").then(|| "a-0".to_owned())),
                ..Default::default()
            };
            let batch = v1::Batch {
                phase: phase.into(),
                reason_code: code.into(),
                ..Default::default()
            };
            assert_eq!(
                [rollout.shown_stage("canary"), rollout.shown_phase(&batch)],
                shown
            );
        }
    }
}
