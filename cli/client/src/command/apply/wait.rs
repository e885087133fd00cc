//! `oast apply --wait`: succeeds only when each fleet runs its declared settings, whether this apply
//! or an earlier one has stored them.

use std::collections::BTreeSet;
use std::time::Duration;

use oast_daemon::clock::{Clock, SystemClock};
use oast_daemon::exit::ProcessExit;
use oast_model::resource::ResourceKind;
use oast_proto::v1;

use crate::client::FarmClient;
use crate::command::rollouts::rollout::format_rollout_details;
use crate::command::runs::watch::await_rollout;
use crate::output::{print_note, strip_control_sequences};

/// How often a fleet is read while the leader has yet to start a queued rollout.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How long instances may take to start outside a rollout, which has deadlines of its own.
const START_MAX: Duration = Duration::from_secs(10 * 60);

/// Where a fleet's declared settings are.
#[derive(Debug, PartialEq, Eq)]
enum SettingsProgress<'a> {
    /// The fleet runs them, or has had no rollout yet.
    Done,
    /// No instance serves them, or a failed rollout has left another release on some.
    Down,
    /// They are released, and declared instances have yet to serve them.
    Growing,
    /// This rollout brings them, or they are queued behind it.
    Behind(&'a str),
    /// Their rollout is about to start.
    Starting,
    /// Nothing will bring them: they are blocked, held or do not fit.
    Stuck,
    /// A restore leaves its instances as they are.
    Restored,
}

/// `starting` collects the instances that were seen on their way into service.
fn settings_progress<'f>(
    fleet: &'f v1::Fleet,
    starting: &mut BTreeSet<String>,
) -> SettingsProgress<'f> {
    let is_target = fleet.unreleased_settings.is_empty();
    let has_failed = fleet.good.is_empty() && !fleet.last_rollout.is_empty() && fleet.total > 0;
    let is_down = fleet
        .status
        .as_ref()
        .is_some_and(|status| status.state == "down");
    // The declared instances come first. Until one of them serves, a removed set may stand in.
    let declared = || fleet.instances.iter().take(fleet.total as usize);
    let is_starting =
        |one: &&v1::Instance| ["missing", "creating", "drained"].contains(&one.condition.as_str());
    starting.extend(declared().filter(is_starting).map(|one| one.name.clone()));
    let is_growing = !fleet.good.is_empty()
        && fleet.total > 0
        && (declared().any(|one| starting.contains(&one.name) && one.condition != "serving")
            || !(is_down || declared().any(|one| one.healthy)));
    let is_other = |one: &v1::Instance| {
        one.in_rotation
            && (&one.version, one.settings_revision) != (&fleet.good, fleet.good_revision)
    };
    let is_mixed =
        fleet.last_phase == "failed" && fleet.target.is_empty() && declared().any(is_other);
    let is_first = fleet.good.is_empty() && fleet.total > 0;
    let is_moving = is_target && (is_first || fleet.target_revision != fleet.good_revision);
    match fleet.active_rollout.as_str() {
        _ if fleet.restore == "undecided" => SettingsProgress::Restored,
        "" if !fleet.restore.is_empty() => SettingsProgress::Restored,
        id if !fleet.restore.is_empty() => SettingsProgress::Behind(id),
        "" if fleet.settings_queued => SettingsProgress::Starting,
        id if !id.is_empty() && (fleet.settings_queued || is_moving) => {
            SettingsProgress::Behind(id)
        }
        "" if is_target && is_mixed => SettingsProgress::Down,
        "" if is_target && is_growing => SettingsProgress::Growing,
        "" if is_target && (has_failed || is_down) => SettingsProgress::Down,
        _ if is_target => SettingsProgress::Done,
        _ => SettingsProgress::Stuck,
    }
}

/// Follows the rollouts that bring the settings of the applied fleets.
pub(super) async fn for_settings(
    client: &FarmClient,
    applied: &[v1::ApplyResourceResponse],
) -> anyhow::Result<ProcessExit> {
    let mut worst = ProcessExit::Ok;
    let kind = ResourceKind::Fleet.as_str();
    for answer in applied.iter().filter(|answer| answer.kind == kind) {
        let mut next = Some(answer.rollout.clone()).filter(|id| !id.is_empty());
        let mut followed = String::new();
        let (mut starting, mut growing_since) = (BTreeSet::new(), None);
        loop {
            let mut failure = None;
            if let Some(id) = next.take() {
                match await_rollout(client, &id, None, None).await? {
                    (exit, None) => return Ok(exit),
                    (ProcessExit::Ok, _) => {}
                    (exit, Some(rollout)) => {
                        print_note(format_rollout_details(&rollout).trim_end());
                        failure = Some(exit);
                    }
                }
                followed = id;
            }
            let fleet = crate::command::fleets::fleet::fetch_fleet(client, &answer.name).await?;
            // Settings that are queued behind another rollout still start if that one has failed.
            let exit = match settings_progress(&fleet, &mut starting) {
                _ if followed == answer.rollout && !followed.is_empty() => failure,
                SettingsProgress::Behind(id) if id != followed => {
                    next = Some(id.to_owned());
                    continue;
                }
                SettingsProgress::Behind(_) | SettingsProgress::Starting => {
                    SystemClock.sleep(POLL_INTERVAL).await;
                    continue;
                }
                SettingsProgress::Growing => {
                    let now = SystemClock.monotonic();
                    let since = *growing_since.get_or_insert_with(|| {
                        print_note(strip_control_sequences(&format!(
                            "Waiting for the instances of fleet {}.",
                            fleet.name
                        )));
                        now
                    });
                    if now < since + START_MAX {
                        SystemClock.sleep(POLL_INTERVAL).await;
                        continue;
                    }
                    print_note(strip_control_sequences(&format!(
                        "error: not all instances of fleet {0} serve: run `oast fleet show {0}`",
                        fleet.name
                    )));
                    Some(ProcessExit::Failed)
                }
                SettingsProgress::Done => failure,
                SettingsProgress::Down => {
                    print_note(strip_control_sequences(&format!(
                        "error: fleet {0} does not serve these settings: run `oast fleet show {0}`",
                        fleet.name
                    )));
                    Some(ProcessExit::Failed)
                }
                SettingsProgress::Restored => {
                    print_note(strip_control_sequences(&format!(
                        "error: the farm was restored, so fleet {0} stays as it runs: see `oast operator reconcile {0}`",
                        fleet.name
                    )));
                    Some(ProcessExit::Failed)
                }
                SettingsProgress::Stuck => {
                    print_note(strip_control_sequences(&format!(
                        "error: fleet {} has not rolled out its settings: {}",
                        fleet.name,
                        fleet.unreleased_settings.join(", ")
                    )));
                    Some(ProcessExit::Failed)
                }
            };
            worst = exit.unwrap_or(worst);
            break;
        }
    }
    Ok(worst)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreleased_settings_without_a_pending_rollout_count_as_stuck() {
        // The active rollout, the target revision, whether settings are unreleased, and queued.
        for (active, target, is_unreleased, is_queued, expected) in [
            ("", 1, false, false, SettingsProgress::Done),
            ("ro-7", 1, false, false, SettingsProgress::Done),
            ("ro-7", 2, false, false, SettingsProgress::Behind("ro-7")),
            ("ro-7", 1, true, true, SettingsProgress::Behind("ro-7")),
            ("", 1, true, true, SettingsProgress::Starting),
            ("", 1, true, false, SettingsProgress::Stuck),
            ("ro-7", 1, true, false, SettingsProgress::Stuck),
        ] {
            let change = is_unreleased.then(|| "changes env.LOG".to_owned());
            let fleet = v1::Fleet {
                active_rollout: active.into(),
                good_revision: 1,
                target_revision: target,
                unreleased_settings: change.into_iter().collect(),
                settings_queued: is_queued,
                ..v1::Fleet::default()
            };
            assert_eq!(
                settings_progress(&fleet, &mut BTreeSet::new()),
                expected,
                "{fleet:?}"
            );
        }
    }

    #[test]
    fn nobody_knows_that_a_restored_fleet_runs_its_settings() {
        for (restore, active, expected) in [
            ("undecided", "", SettingsProgress::Restored),
            ("undecided", "ro-7", SettingsProgress::Restored),
            ("kept", "", SettingsProgress::Restored),
            ("kept", "ro-7", SettingsProgress::Behind("ro-7")),
        ] {
            let fleet = v1::Fleet {
                restore: restore.into(),
                active_rollout: active.into(),
                ..v1::Fleet::default()
            };
            assert_eq!(settings_progress(&fleet, &mut BTreeSet::new()), expected);
        }
    }

    #[test]
    fn a_fleet_whose_first_rollout_failed_does_not_serve_its_settings() {
        let mut fleet = v1::Fleet {
            total: 1,
            ..v1::Fleet::default()
        };
        assert_eq!(
            settings_progress(&fleet, &mut BTreeSet::new()),
            SettingsProgress::Done
        );
        fleet.last_rollout = "ro-1".to_owned();
        assert_eq!(
            settings_progress(&fleet, &mut BTreeSet::new()),
            SettingsProgress::Down
        );
    }

    #[test]
    fn a_release_that_could_not_be_rolled_back_is_not_what_was_applied() {
        for (left, expected) in [(1, SettingsProgress::Done), (2, SettingsProgress::Down)] {
            let instance = |settings_revision: u64| v1::Instance {
                version: "web:1".into(),
                settings_revision,
                healthy: true,
                in_rotation: true,
                ..Default::default()
            };
            let fleet = v1::Fleet {
                good: "web:1".into(),
                good_revision: 1,
                last_phase: "failed".into(),
                total: 2,
                instances: [left, 1].map(instance).into(),
                ..Default::default()
            };
            assert_eq!(settings_progress(&fleet, &mut BTreeSet::new()), expected);
        }
    }

    #[test]
    fn a_larger_set_is_applied_when_its_new_instances_serve() {
        let mut starting = BTreeSet::new();
        let instance = |condition: &str| v1::Instance {
            condition: condition.into(),
            healthy: ["serving", "drained"].contains(&condition),
            ..Default::default()
        };
        for new in ["missing", "creating", "unhealthy", "drained", "serving"] {
            let fleet = v1::Fleet {
                good: "web:1".into(),
                total: 2,
                instances: [new, "serving"].map(instance).into(),
                ..Default::default()
            };
            let expected = if new == "serving" {
                SettingsProgress::Done
            } else {
                SettingsProgress::Growing
            };
            assert_eq!(settings_progress(&fleet, &mut starting), expected, "{new}");
        }
    }
}
