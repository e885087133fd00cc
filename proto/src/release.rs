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

    /// `web:1 -> web:2`. A first rollout names only its release: instances may run another one, if
    /// the fleet was released and declared again.
    pub fn describe_change(&self) -> String {
        let new = self.new_release();
        match (self.follows_restore, self.from.is_empty()) {
            (true, _) => format!("what ran -> {new}"),
            (false, true) => new,
            (false, false) => format!("{} -> {new}", self.old_release()),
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

impl v1::Fleet {
    /// Its rollout's status for people, like [`v1::Rollout::shown_stage`].
    pub fn shown_rollout_status(&self) -> Option<v1::StatusSummary> {
        let mut status = self.rollout_status.clone()?;
        if self.rollout_skips_canary && status.state == "canary" {
            "rolling".clone_into(&mut status.state);
        }
        Some(status)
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
    fn a_first_rollout_does_not_claim_that_nothing_runs() {
        for (from, change) in [("", "web:2"), ("web:1", "web:1 -> web:2")] {
            let rollout = v1::Rollout {
                from: from.into(),
                to: "web:2".into(),
                ..v1::Rollout::default()
            };
            assert_eq!(rollout.describe_change(), change);
        }
    }

    #[test]
    fn a_fleet_shows_a_canary_only_if_its_rollout_has_one() {
        for (state, rollout_skips_canary, shown) in [
            ("canary", false, "canary"),
            ("canary", true, "rolling"),
            ("paused", true, "paused"),
        ] {
            let fleet = v1::Fleet {
                rollout_skips_canary,
                rollout_status: Some(v1::StatusSummary {
                    state: state.into(),
                    ..Default::default()
                }),
                ..Default::default()
            };
            assert_eq!(fleet.shown_rollout_status().unwrap().state, shown);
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
