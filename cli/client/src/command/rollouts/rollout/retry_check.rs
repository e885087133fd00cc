//! Refuses a retry that would succeed without doing what its rollout was for.
//!
//! A retry rolls out the version again. That replaces no healthy instance that has it, and returns to
//! no earlier settings.

use std::collections::BTreeSet;

use oast_proto::v1;

use crate::fail::CliError;
use crate::output::format_count;

/// Fails if the retry of this ended rollout would do something else.
pub(crate) fn check_retry(rollout: &v1::Rollout, fleet: &v1::Fleet) -> Result<(), CliError> {
    if rollout.rollback && rollout.to == fleet.good && rollout.to_revision != fleet.good_revision {
        let message = format!(
            "rollout {} is a rollback of settings, and a retry would keep the present ones",
            rollout.id
        );
        let hint = format!("run `oast rollback {}`", rollout.fleet);
        return Err(CliError::failed(message).hint(hint));
    }
    check_restart_is_finished(rollout, fleet)
}

/// Fails if the retry of a restart would skip instances that it has not restarted.
fn check_restart_is_finished(rollout: &v1::Rollout, fleet: &v1::Fleet) -> Result<(), CliError> {
    let mut skipped: BTreeSet<&String> = rollout.restarts.iter().collect();
    for batch in rollout.batches.iter().filter(|it| it.phase == "passed") {
        for name in &batch.instances {
            skipped.remove(name);
        }
    }
    let count = match fleet.observed {
        true => {
            let healthy = fleet.instances.iter().filter(|it| it.healthy);
            healthy.filter(|it| skipped.contains(&it.name)).count()
        }
        false => skipped.len(),
    };
    if count == 0 {
        return Ok(());
    }
    let message = format!(
        "rollout {} is a restart, and a retry would skip {} that it did not restart",
        rollout.id,
        format_count(count, "instance")
    );
    let hint = format!(
        "run `oast fleet restart {}`, followed by instance names to restart only those",
        rollout.fleet
    );
    Err(CliError::failed(message).hint(hint))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restart_is_retried_only_if_the_retry_replaces_all_that_it_left() {
        let batch = |name: &str, phase: &str| v1::Batch {
            instances: vec![name.into()],
            phase: phase.into(),
            ..v1::Batch::default()
        };
        let fleet = |observed: bool| v1::Fleet {
            observed,
            instances: Vec::from(["a-0", "a-1", "a-2"].map(|name| v1::Instance {
                name: name.into(),
                healthy: name != "a-1",
                ..v1::Instance::default()
            })),
            ..v1::Fleet::default()
        };
        for (restarts, observed, is_retried) in [
            (&["a-0", "a-1", "a-2"][..], true, false),
            (&["a-0", "a-1"], true, true),
            (&["a-0", "a-1"], false, false),
            (&["a-0", "removed-0"], true, true),
            (&[], false, true),
        ] {
            let rollout = v1::Rollout {
                restarts: restarts.iter().map(ToString::to_string).collect(),
                batches: vec![batch("a-0", "passed"), batch("a-1", "failed")],
                ..v1::Rollout::default()
            };
            let result = check_retry(&rollout, &fleet(observed));
            assert_eq!(result.is_ok(), is_retried, "{restarts:?}, {observed}");
        }
    }

    #[test]
    fn a_rollback_of_settings_is_not_retried_as_a_repair_of_the_present_ones() {
        let fleet = v1::Fleet {
            good: "web:2".into(),
            good_revision: 5,
            ..v1::Fleet::default()
        };
        for (to, to_revision, rollback, is_retried) in [
            ("web:2", 4, true, false),
            ("web:2", 5, true, true),
            ("web:1", 4, true, true),
            ("web:2", 6, false, true),
        ] {
            let rollout = v1::Rollout {
                to: to.into(),
                to_revision,
                rollback,
                ..v1::Rollout::default()
            };
            let result = check_retry(&rollout, &fleet);
            assert_eq!(result.is_ok(), is_retried, "{to}+{to_revision}");
        }
    }
}
