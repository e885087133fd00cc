//! When published versions are scanned again, and what a result changes.

use oast_model::bake::ScanResult;
use oast_model::task::TaskOwner;

use super::expiry;
use crate::state::tests::runs::revoked::{admin, image};
use crate::state::tests::*;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

fn result(failure: Option<&str>) -> WorkOutput {
    WorkOutput::Scanned(vec![ScanResult {
        scanner: "scanners:1".into(),
        report: Digest::of(failure.unwrap_or("clean").as_bytes()),
        at: Timestamp::from_millis(1),
        failure: failure.map(str::to_owned),
    }])
}

fn publish_scanner(world: &mut World) {
    expiry::upload(world, &expiry::text("scanners", "debian-12", None));
}

fn publish(world: &mut World, image_name: &str, keys: &str) {
    let scan = format!("{{ image: scanners, channel: candidate, command: scan{keys} }}");
    let text = expiry::text(image_name, "debian-12", None) + &format!("test: [scan: {scan}]\n");
    let (run, bake) = world.bake(&text);
    world.end_task(bake, WorkOutput::Baked(image(&[])));
    for output in [result(None), WorkOutput::Published] {
        let token = world.lease(run);
        world.end_task(token, output);
    }
}

fn farm_with(keys: &str) -> World {
    let mut world = World::of_version(4);
    publish_scanner(&mut world);
    publish(&mut world, "web", keys);
    world
}

fn start(version: &str) -> Command {
    Command::StartRescan {
        version: name(version),
    }
}

fn due(world: &World) -> Vec<String> {
    let due = world.ledger.due_rescans(world.now);
    due.iter().map(ToString::to_string).collect()
}

fn open_tasks(world: &World) -> Vec<TaskId> {
    let tasks = world.ledger.tasks().iter();
    let rescans = tasks.filter(|(_, task)| matches!(task.owner, TaskOwner::Rescan(_)));
    rescans.map(|(id, _)| *id).collect()
}

/// Starts a rescan as a user, and leases it.
fn lease(world: &mut World, version: &str) -> LeaseToken {
    let user = admin(TeamRole::Admin, None);
    let started = world.ask(user, None, start(version));
    assert_eq!(started, Ok(CommandReply::Done));
    let task = open_tasks(world)[0];
    match world.farm(Command::GrantLease {
        task,
        worker: name("w1"),
        incarnation: 1,
    }) {
        CommandReply::Lease(token) => token,
        other => panic!("no lease: {other:?}"),
    }
}

fn status(world: &World) -> String {
    let record = world.ledger.versions().get(&name::<VersionRef>("web:1"));
    let status = record.and_then(ImageVersion::scan_status).expect("scanned");
    format!("{} {}", status.as_str(), status.reason())
}

fn fail(world: &mut World, token: LeaseToken, reason: &str) {
    let outcome = AttemptOutcome::Failed {
        reason: reason.to_owned(),
        details: Vec::new(),
        no_file: false,
        commit: None,
    };
    let reported = world.worker(token, TaskReport::Finished(outcome));
    assert_eq!(reported, Ok(CommandReply::Done));
}

/// Adds a rescan to the recorded log.
pub(crate) fn record(world: &mut World) {
    publish_scanner(world);
    publish(world, "scanned", ", rescan: 1d");
    let token = lease(world, "scanned:1");
    world.end_task(token, result(Some("exit code 1")));
}

#[test]
fn only_versions_in_use_are_due_after_their_interval() {
    let mut world = farm_with(", rescan: 1d");
    world.farm(Command::BeginRollout {
        fleet: name("web-prod"),
        version: Some(name("web:1")),
        by_hand: ByHand::default(),
    });
    world.settle();
    publish(&mut world, "web", ", rescan: 1d");
    publish(&mut world, "web", ", rescan: 1d");
    publish(&mut world, "unscheduled", "");
    assert!(due(&world).is_empty());
    assert_eq!(world.farm(start("web:1")), CommandReply::Unchanged);
    world.now += DAY;
    assert_eq!(due(&world), ["web:1", "web:3"]);
    for reply in [CommandReply::Done, CommandReply::Unchanged] {
        assert_eq!(world.farm(start("web:1")), reply);
    }
    assert_eq!(due(&world), ["web:3"]);
    assert_eq!(open_tasks(&world).len(), 1);
}

#[test]
fn a_team_has_few_scheduled_rescans_at_once() {
    let mut world = farm_with(", rescan: 1d");
    for image in ["b", "a"] {
        publish(&mut world, image, ", rescan: 1d");
    }
    world.now += DAY;
    assert_eq!(due(&world), ["web:1", "b:1"]);
    world.farm(start("web:1"));
    world.farm(start("b:1"));
    assert!(due(&world).is_empty());
}

#[test]
fn a_rescan_uses_the_newest_scanner_and_its_rejection_stands_until_one_passes() {
    let mut world = farm_with(", rescan: 1d");
    publish_scanner(&mut world);
    assert_eq!(status(&world), "passed ");
    let token = lease(&mut world, "web:1");
    let work = world.ledger.assignment(token).expect("live").work;
    assert!(matches!(work, WorkOrder::Test { is_rescan, .. } if is_rescan));
    assert_eq!(work.named_images()[0].version.to_string(), "scanners:2");
    world.end_task(token, result(Some("exit code 1")));
    assert_eq!(status(&world), "failed exit code 1");
    assert!(open_tasks(&world).is_empty());
    let again = TaskReport::Finished(AttemptOutcome::Succeeded(Box::new(result(None))));
    let stale = world.worker(token, again);
    assert_eq!(stale, Err(CommandRejection::StaleToken { token }));

    let token = lease(&mut world, "web:1");
    fail(&mut world, token, "no scanner");
    assert_eq!(status(&world), "failed exit code 1");
    let token = lease(&mut world, "web:1");
    world.end_task(token, result(None));
    assert_eq!(status(&world), "passed ");
}

#[test]
fn a_rescan_without_results_is_tried_again_within_an_hour() {
    let mut world = farm_with(", rescan: 1d");
    let token = lease(&mut world, "web:1");
    world.end_task(token, WorkOutput::Scanned(Vec::new()));
    assert!(status(&world).starts_with("errored the worker did not report"));
    let token = lease(&mut world, "web:1");
    fail(&mut world, token, "no scanner");
    assert_eq!(status(&world), "errored no scanner");
    assert!(due(&world).is_empty());
    world.now += DAY / 24;
    assert_eq!(due(&world), ["web:1"]);
}

#[test]
fn deleting_a_version_ends_its_rescan() {
    let mut world = farm_with("");
    publish(&mut world, "web", "");
    let token = lease(&mut world, "web:1");
    world.farm(Command::DeleteVersion {
        version: name("web:1"),
        keep_copies: false,
    });
    assert!(open_tasks(&world).is_empty());
    assert!(world.ledger.leases().get(&token).is_none());
}

#[test]
fn a_rescan_needs_a_recorded_scan_and_the_right_to_start_runs() {
    let mut world = farm_with("");
    assert_eq!(start("web:1").since(), 4);
    let of = |role: TeamRole, team: &str| admin(role, Some(name(team)));
    let refused = world.ask(of(TeamRole::Viewer, "payments"), None, start("web:1"));
    assert!(matches!(refused, Err(CommandRejection::Denied(_))));
    let refused = world.ask(of(TeamRole::Admin, "other"), None, start("web:1"));
    assert!(matches!(refused, Err(CommandRejection::NotFound { .. })));
    let operator = || of(TeamRole::Operator, "payments");
    let refused = world.ask(operator(), None, start("scanners:1"));
    assert!(matches!(refused, Err(CommandRejection::WrongState(_))));
    let started = world.ask(operator(), None, start("web:1"));
    assert_eq!(started, Ok(CommandReply::Done));
}
