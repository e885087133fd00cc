//! Ways back: versions that are revoked and restored, and where a rollback goes.

use oast_model::pipeline::RolloutWave;

use crate::state::tests::runs::revoked::{STEPS, admin, layer};
use crate::state::tests::*;

fn ann() -> Principal {
    admin(TeamRole::Admin, None)
}

fn revoke(
    world: &mut World,
    version: &str,
    reason: Option<&str>,
) -> Result<CommandReply, CommandRejection> {
    let command = Command::RevokeVersion {
        version: name(version),
        reason: reason.map(str::to_owned),
    };
    world.ask(ann(), None, command)
}

/// Versions that may not be used, by whose fault.
fn revoked(world: &World) -> Vec<String> {
    let versions = world.ledger.versions().iter();
    let marked = versions.filter_map(|(version, record)| {
        let why = record.revoked.as_ref()?;
        Some(format!("{version} {}", why.reason))
    });
    marked.collect()
}

/// `web:1`, `app:1` that is made from it, and `top:1` that is made from that.
fn family(version: u32) -> World {
    let mut world = World::of_version(version);
    let (web, app) = (layer("web", None, "1"), layer("app", None, "1"));
    let top = layer("top", None, "1");
    let of = |image: &str| STEPS.replace("image: web", &format!("image: {image}"));
    world.publish(&of("web"), &[&web], &[]);
    world.publish(&of("app"), &[&web, &app], &[]);
    world.publish(&of("top"), &[&web, &app, &top], &[]);
    world
}

#[test]
fn a_version_revoked_through_its_base_is_restored_only_with_that_base() {
    let mut world = family(3);
    revoke(&mut world, "web:1", Some("CVE")).expect("it is there");
    let refused = revoke(&mut world, "app:1", None);
    assert!(
        matches!(&refused, Err(CommandRejection::Forbidden(why)) if why.contains("builds on web:1")),
        "{refused:?}"
    );
    assert_eq!(revoked(&world), ["app:1 CVE", "top:1 CVE", "web:1 CVE"]);
    assert_eq!(revoke(&mut world, "web:1", None), Ok(CommandReply::Done));
    assert_eq!(revoked(&world), [""; 0]);
    // Members of version 2 lift all of it.
    let mut world = family(2);
    revoke(&mut world, "web:1", Some("CVE")).expect("it is there");
    assert_eq!(revoke(&mut world, "app:1", None), Ok(CommandReply::Done));
    assert_eq!(revoked(&world), [""; 0]);
}

/// In whatever order they came and go.
#[test]
fn lifting_one_of_two_revocations_keeps_the_other() {
    for first in ["web:1", "app:1"] {
        for lifted in ["web:1", "app:1"] {
            let mut world = family(3);
            let second = if first == "web:1" { "app:1" } else { "web:1" };
            for version in [first, second] {
                let answer = revoke(&mut world, version, Some(version));
                assert!(
                    matches!(answer, Ok(CommandReply::Revoked { .. })),
                    "{answer:?}"
                );
                let again = revoke(&mut world, version, Some("again"));
                assert_eq!(again, Ok(CommandReply::Unchanged));
            }
            assert_eq!(revoke(&mut world, lifted, None), Ok(CommandReply::Done));
            let left: &[&str] = match lifted {
                "web:1" => &["app:1 app:1", "top:1 app:1"],
                _ => &["app:1 web:1", "top:1 web:1", "web:1 web:1"],
            };
            assert_eq!(revoked(&world), left, "{first} first, {lifted} lifted");
        }
    }
}

/// A fleet that ran `web:1` to `web:4`.
pub(super) fn served(version: u32) -> World {
    let mut world = World::new(2);
    for to in 1..=version {
        world.farm(Command::RaiseVersion { to });
    }
    for commit in ["c1", "c2", "c3", "c4"] {
        world.push(commit);
        world.settle();
    }
    world
}

/// Where a rollback would go, which it then does.
fn roll_back(world: &mut World, to: Option<u32>) -> Option<u32> {
    roll(world, to, ByHand::default())
}

fn roll(world: &mut World, to: Option<u32>, by_hand: ByHand) -> Option<u32> {
    let fleet = world.ledger.fleets().get("web-prod").expect("there");
    let shown = world.ledger.rollback_target(fleet);
    let command = Command::BeginRollout {
        fleet: name("web-prod"),
        version: to.map(|number| world.version(number)),
        by_hand,
    };
    let begun = world.ask(ann(), None, command);
    if to.is_none() && shown.is_none() {
        assert!(
            matches!(begun, Err(CommandRejection::WrongState(_))),
            "{begun:?}"
        );
        return None;
    }
    assert!(
        matches!(begun, Ok(CommandReply::Rollout(Some(_)))),
        "{begun:?}"
    );
    world.settle();
    let fleet = world.ledger.fleets().get("web-prod").expect("there");
    let good = fleet.good.clone().expect("it runs something");
    assert!(to.is_some() || shown.as_ref() == Some(&good), "{shown:?}");
    assert!(world.runs_everywhere(&good));
    Some(good.number)
}

/// A second press goes further back, never forward to the version that somebody left.
#[test]
fn a_rollback_never_returns_to_the_version_that_was_rolled_back() {
    let mut world = served(3);
    let steps = [Some(3), Some(2), Some(1), None];
    assert_eq!(steps.map(|_| roll_back(&mut world, None)), steps);
    // By its name it can be had, and is the one to go back from.
    assert_eq!(roll_back(&mut world, Some(4)), Some(4));
    assert_eq!(roll_back(&mut world, None), Some(1));
    let mut world = served(2);
    let steps = [Some(3), Some(4), Some(3)];
    assert_eq!(
        steps.map(|_| roll_back(&mut world, None)),
        steps,
        "members of version 2"
    );
}

#[test]
fn a_rollback_to_a_named_version_rejects_the_version_that_it_leaves() {
    let to = |world: &mut World, number| {
        let by_hand = ByHand {
            rollback: true,
            ..ByHand::default()
        };
        assert_eq!(roll(world, Some(number), by_hand), Some(number));
    };
    let mut world = served(3);
    to(&mut world, 2);
    to(&mut world, 3);
    assert_eq!(roll_back(&mut world, None), Some(1));

    // Version 5 is published but never runs on the fleet before the rollback.
    let mut world = served(3);
    let rollouts = std::mem::take(&mut world.rollouts);
    world.push("c5");
    world.settle();
    world.rollouts = rollouts;
    for commit in ["c6", "c7"] {
        world.push(commit);
        world.settle();
    }
    to(&mut world, 5);
    assert_eq!(roll_back(&mut world, None), Some(4));
}

#[test]
fn a_rollback_passes_over_versions_that_cannot_be_used() {
    let mut world = served(3);
    // The images of this world are one layer, so that to revoke one is to revoke all.
    let mut revoke_alone = |number: u32| {
        let version = world.version(number);
        let layer = Digest::of(version.to_string().as_bytes());
        let revocation = Revocation {
            cause: layer,
            reason: "CVE".into(),
            by: "ann".into(),
            at: world.now,
            version: Some(version.clone()),
        };
        let record = world.ledger.versions.get_mut(&version).expect("there");
        record.revoked = Some(revocation);
        world.ledger.drain();
    };
    revoke_alone(3);
    assert_eq!(roll_back(&mut world, None), Some(2));
    // No later rollback returns to a version that was skipped.
    let mut world = served(3);
    assert_eq!(roll_back(&mut world, Some(2)), Some(2));
    assert_eq!(roll_back(&mut world, None), Some(1));
    assert_eq!(roll_back(&mut world, None), None);
}

/// A typing mistake would turn the order of the waves round.
#[test]
fn a_wave_of_a_set_that_the_fleet_does_not_have_is_refused() {
    for (version, refused) in [(2, false), (3, true)] {
        let mut world = served(version);
        let wave = |set: &str| RolloutWave {
            sets: vec![name(set)],
            ..RolloutWave::default()
        };
        world.rollouts[0].strategy.waves = vec![wave("aa"), wave("a")];
        world.push("c5");
        world.settle();
        let fleet = world.ledger.fleets().get("web-prod").expect("there");
        let good = fleet.good.clone().expect("it runs something");
        assert_eq!(
            good.number,
            if refused { 4 } else { 5 },
            "version {version}"
        );
        assert!(
            world.ledger.versions().contains(&world.version(5)),
            "it is published"
        );
    }
}

#[test]
fn a_run_that_asks_a_local_fleet_for_logs_fails_before_any_batch() {
    let mut world = served(4);
    let gate = serde_json::json!({"log_errors": {"period": "5m", "lag": "3m"}});
    world.rollouts[0].gates = vec![serde_json::from_value(gate).expect("a gate")];
    world.push("c5");
    world.settle();
    let fleet = world.ledger.fleets().get("web-prod").expect("there");
    assert_eq!(fleet.good, Some(world.version(4)));
    assert!(fleet.active.is_none() && world.ledger.runs().is_empty());
    assert!(world.ledger.versions().contains(&world.version(5)));
}

/// A push that is rolled out as far as its first batch.
fn first_batch(world: &mut World, commit: &str) {
    world.push(commit);
    while world.ledger.rollouts().is_empty() {
        assert!(world.work());
    }
    assert!(world.reconcile(), "the canary begins");
}

pub(super) fn open_batch(world: &World) -> Option<&RolloutBatch> {
    let open = world.ledger.rollouts().iter().next();
    open.and_then(|(_, open)| open.open_batch())
}

/// As after a stop of the whole farm: what was well before is not judged by its start.
#[test]
fn an_instance_that_starts_again_while_its_batch_soaks_is_waited_for() {
    let mut world = served(3);
    first_batch(&mut world, "c5");
    assert!(world.work(), "it is replaced");
    let batch = open_batch(&world).expect("it soaks");
    assert!(matches!(batch.phase, BatchPhase::Soaking { .. }));
    let name = batch.instances[0].clone();
    let well = world.seen.instances.clone();
    for seen in world
        .seen
        .instances
        .iter_mut()
        .filter(|seen| seen.name == name)
    {
        seen.state = InstanceState::Creating;
        (seen.healthy, seen.in_rotation) = (false, false);
    }
    assert!(!world.reconcile());
    assert!(
        world
            .waits
            .as_ref()
            .is_some_and(|why| why.contains("is starting"))
    );
    world.seen.instances = well;
    world.settle();
    assert!(world.runs_everywhere(&world.version(5)));
}

#[test]
fn a_version_is_not_barred_because_its_provider_does_not_answer() {
    for (version, barred) in [(2, true), (3, false)] {
        let mut world = served(version);
        first_batch(&mut world, "c5");
        let task = open_batch(&world).expect("it is with a worker").task;
        while open_batch(&world).is_some_and(|batch| batch.task == task) {
            world.now += Duration::from_secs(600);
            let grant = Command::GrantLease {
                task,
                worker: name("w1"),
                incarnation: 1,
            };
            let CommandReply::Lease(token) = world.farm(grant) else {
                panic!("no lease")
            };
            let reason = "the provider of fleet web-prod does not answer".to_owned();
            let errored = TaskReport::Finished(AttemptOutcome::errored(reason));
            world.worker(token, errored).expect("a live lease");
        }
        world.settle();
        assert!(world.runs_everywhere(&world.version(4)));
        let fleet = world.ledger.fleets().get("web-prod").expect("there");
        assert_eq!(
            fleet.barred.contains(&world.version(5)),
            barred,
            "version {version}"
        );
    }
}

#[test]
fn a_changed_health_check_says_that_it_waits_for_a_rollout() {
    let world = served(VERSION);
    let record = world.ledger.fleets().get("web-prod").expect("there");
    let mut wanted = record.spec.clone();
    wanted.sets[0].count = 5;
    assert_eq!(
        world.ledger.deferred_changes(record, &wanted),
        None,
        "the farm sees to that at once"
    );
    wanted.health.http.as_mut().expect("a check").path = "/healthz".into();
    let said = world
        .ledger
        .deferred_changes(record, &wanted)
        .expect("no instance is asked for it yet");
    assert!(
        said.contains("health check") && said.contains("fleet restart web-prod"),
        "{said}"
    );
}

/// The farm was off for a night while a batch was replaced.
#[test]
fn time_without_a_leader_does_not_count_against_the_progress_deadline() {
    let mut world = served(3);
    first_batch(&mut world, "c5");
    world.now += Duration::from_secs(8 * 60 * 60);
    world.since = world.now;
    assert!(!world.reconcile(), "the batch goes on");
    world.settle();
    assert!(world.runs_everywhere(&world.version(5)));
    first_batch(&mut world, "c6");
    world.now += Duration::from_secs(8 * 60 * 60);
    assert!(world.reconcile(), "it is given up");
    world.settle();
    assert!(world.runs_everywhere(&world.version(5)));
}

#[test]
fn a_stalled_batch_does_not_bar_its_version() {
    for (version, barred) in [(2, true), (3, false)] {
        let mut world = served(version);
        first_batch(&mut world, "c5");
        world.now += Duration::from_secs(2 * 60 * 60);
        assert!(world.reconcile(), "the deadline has passed");
        world.settle();
        assert!(world.runs_everywhere(&world.version(4)));
        let fleet = world.ledger.fleets().get("web-prod").expect("there");
        assert_eq!(fleet.barred.contains(&world.version(5)), barred);
    }
}

#[test]
fn a_version_rolls_out_without_a_retry_once_its_quota_is_raised() {
    let mut world = served(3);
    let mut spec = fleet(2);
    spec.sets[0].region = Some(name("westeurope"));
    world.farm(Command::ApplyResource {
        resource: Box::new(Resource::Fleet(spec)),
        expected: None,
    });
    world.rollouts[0].strategy.blue_green = true;
    world.seen.room = vec![oast_model::fleet::RegionHeadroom {
        region: name("westeurope"),
        instances: 0,
        limit: "4 of 4 vCPUs".into(),
    }];
    world.push("c5");
    world.settle();
    assert!(world.runs_everywhere(&world.version(4)));
    world.seen.room.clear();
    assert_eq!(roll(&mut world, Some(5), ByHand::default()), Some(5));
}

#[test]
fn a_blocking_finding_stops_a_rollout_but_not_a_rollback() {
    let mut world = served(3);
    let closed = oast_model::fleet::FleetFinding::blocker("port 80 is closed", "open it");
    world.seen.findings = vec![closed];
    world.push("c5");
    world.settle();
    let version = world.version(5);
    assert!(world.deployed.keys().all(|(_, given)| *given != version));
    let fleet = world.ledger.fleets().get("web-prod").expect("there");
    let status = crate::status::of_fleet(&world.ledger, fleet, Some(&world.seen), None, world.now);
    assert!(format!("{:?}", status.summary).contains("port 80 is closed: open it"));
    assert_eq!(roll_back(&mut world, None), Some(3));
    world.seen.findings[0].blocks = false;
    assert_eq!(roll(&mut world, Some(5), ByHand::default()), Some(5));
}

#[test]
fn rollbacks_and_repairs_are_exempt_from_the_quota() {
    let mut world = served(4);
    let mut team = resource::TeamSpec::new(name("payments"));
    // No file can declare this quota. It stands for one whose slots are all in use.
    team.quota = Some(resource::TeamQuota::of_slots(0, 0));
    world.farm(Command::ApplyResource {
        resource: Box::new(Resource::Team(team)),
        expected: None,
    });
    assert_eq!(roll_back(&mut world, None), Some(3));
    world.seen.instances[1].state = InstanceState::Stopped;
    world.seen.instances[1].healthy = false;
    world.settle();
    assert!(world.seen.instances.iter().all(InstanceView::available));
    world.push("c5");
    assert!(!world.work(), "a run waits");
}
