//! A ledger that is older than its instances.

mod unknown;

use oast_model::ids::EPOCH_ORIGIN;
use oast_model::task::EndStatus;

use crate::state::tests::rollouts::releases::rotate;
use crate::state::tests::rollouts::script::*;
use crate::state::tests::*;
use crate::status::of_fleet;

const DAY: Duration = Duration::from_secs(86_400);

fn decision(fleet: Option<&str>, enforces: bool) -> RestoreDecision {
    RestoreDecision {
        fleet: fleet.map(name),
        enforces,
        matching: BTreeMap::new(),
        lost: Default::default(),
        unlisted: Vec::new(),
    }
}

pub(crate) fn record(world: &mut World) {
    let reply = world.farm(Command::DecideRestore(decision(None, false)));
    assert_eq!(reply, CommandReply::Unchanged);
}

/// The state and the time of a backup.
pub(crate) fn back_up(world: &mut World) -> (Ledger, Timestamp) {
    world.now = world.now.max(EPOCH_ORIGIN + DAY);
    (world.ledger.clone(), world.now)
}

pub(crate) fn restore(world: &mut World, (ledger, at): &(Ledger, Timestamp)) {
    world.now += DAY;
    world.ledger = ledger.clone();
    world
        .ledger
        .begin_epoch(ledger.seq().next_epoch(world.now), *at);
    world.ledger.drain();
    world.farm(Command::BeginIncarnation {
        worker: name("w1"),
        incarnation: 1,
    });
}

/// Decides as the leader's API does.
pub(crate) fn decide(world: &mut World, fleet: Option<&str>, enforces: bool) {
    let mut decision = decision(fleet, enforces);
    let sizes = prod(world).compare_instances(Some(&world.seen)).ok();
    decision
        .matching
        .extend(sizes.map(|sizes| (name("web-prod"), sizes)));
    let reply = act(world, "ann", Command::DecideRestore(decision));
    assert_eq!(reply, Ok(CommandReply::Done));
    world.settle();
}

/// The ledger knows version 1, and the instances run version 2.
fn behind() -> World {
    let mut world = running(1);
    let backup = back_up(&mut world);
    deploy(&mut world, "c2");
    restore(&mut world, &backup);
    world
}

fn kept() -> World {
    let mut world = behind();
    decide(&mut world, None, false);
    world
}

fn state(world: &World) -> &'static str {
    of_fleet(
        &world.ledger,
        prod(world),
        Some(&world.seen),
        None,
        world.now,
    )
    .summary
    .state
}

fn newest(world: &World) -> u32 {
    world.ledger.images().get("web").expect("published").newest
}

fn start(world: &World, number: Option<u32>) -> Command {
    Command::BeginRollout {
        fleet: name("web-prod"),
        version: number.map(|number| world.version(number)),
        by_hand: ByHand::default(),
    }
}

#[test]
fn a_worker_that_outlived_the_lost_farm_does_not_get_its_leases_back() {
    let mut world = running(1);
    let run = world.push("c2");
    let token = world.lease(run);
    let backup = back_up(&mut world);
    restore(&mut world, &backup);
    assert_eq!(world.ledger.assignment(token), None);
}

#[test]
fn a_kept_fleet_offers_no_version_of_the_backup() {
    let mut world = running(1);
    deploy(&mut world, "c2");
    let offers = |world: &World| {
        let (ledger, fleet) = (&world.ledger, prod(world));
        (
            ledger.promotable(fleet).is_some(),
            ledger.rollback_choices(fleet).len(),
        )
    };
    assert_eq!(offers(&world), (true, 1));
    let backup = back_up(&mut world);
    deploy(&mut world, "c3");
    restore(&mut world, &backup);
    assert_eq!(offers(&world), (false, 0));
    decide(&mut world, None, false);
    assert_eq!(offers(&world), (false, 0));
}

#[test]
fn a_kept_fleet_is_not_revoked_with_a_version_that_it_has_left() {
    let mut world = kept();
    let (version, reason) = (world.version(1), Some("CVE".to_owned()));
    act(
        &mut world,
        "ann",
        Command::RevokeVersion { version, reason },
    )
    .expect("revoked");
    assert_eq!(state(&world), "kept");
    // Without an observation, it may still run that version.
    let unobserved = of_fleet(&world.ledger, prod(&world), None, None, world.now);
    assert_eq!(unobserved.summary.state, "revoked");
}

#[test]
fn the_versions_of_a_kept_fleet_stay_as_those_of_the_backup() {
    let world = kept();
    let team = &prod(&world).spec.team;
    let reasons = world.ledger.kept_versions(team, &Default::default(), None);
    assert_eq!(
        reasons[&world.version(1)].to_string(),
        "fleet web-prod needs it to return to the restored state"
    );
}

#[test]
fn nothing_changes_before_the_decision() {
    let mut world = behind();
    world.seen.instances[0].state = InstanceState::Stopped;
    let before = world.seen.clone();
    deploy(&mut world, "c3");
    edit(&mut world, |spec| spec.sets[0].count = 1);
    world.settle();
    assert_eq!(world.seen, before);
    assert_eq!(state(&world), "restored");
    let restart = Command::RestartFleet {
        fleet: name("web-prod"),
        instances: BTreeSet::new(),
        reason: String::new(),
    };
    for command in [start(&world, Some(1)), restart] {
        let refusal = act(&mut world, "ann", command).expect_err("undecided");
        assert!(
            refusal.to_string().contains("oast operator reconcile"),
            "{refusal}"
        );
    }
    assert!(world.ledger.collection_obstacle().is_some());
}

#[test]
fn an_open_rollout_cannot_be_aborted_before_the_decision() {
    let mut world = running(1);
    move_to(&mut world, 1, false);
    let backup = back_up(&mut world);
    restore(&mut world, &backup);
    let abort = Command::AbortRollout {
        rollout: open(&world).id,
        reason: String::new().into(),
        errored: false,
    };
    let refusal = act(&mut world, "ann", abort).expect_err("nothing would roll back");
    assert!(
        refusal.to_string().contains("oast operator reconcile"),
        "{refusal}"
    );
}

#[test]
fn cancelling_a_run_before_the_decision_advises_no_abort() {
    let mut world = running(1);
    freeze(&mut world, true);
    let run = world.push("c2");
    world.settle();
    let backup = back_up(&mut world);
    restore(&mut world, &backup);
    let reason = String::new();
    let refusal = act(&mut world, "ann", Command::CancelRun { run, reason }).expect_err("held");
    assert!(
        refusal.to_string().contains("oast operator reconcile"),
        "{refusal}"
    );
}

#[test]
fn the_daemons_of_a_lost_version_are_watched() {
    let world = kept();
    let watched = world
        .ledger
        .daemon_versions(prod(&world), Some(&world.seen));
    assert_eq!(watched, [world.version(1), world.version(2)]);
}

#[test]
fn the_restored_release_is_no_default_target_once_a_kept_fleet_has_moved_on() {
    let mut world = kept();
    deploy(&mut world, "c3");
    assert_eq!(world.ledger.rollback_target(prod(&world)), None);
    move_to(&mut world, 1, true);
    world.settle();
    assert_eq!(serving(&world), [1, 1, 1]);
}

#[test]
fn a_rollback_of_a_kept_fleet_brings_the_stable_settings_with_the_newest_secrets() {
    let mut world = running(1);
    rotate(&mut world, "monday");
    declare(&mut world, "settings: { env: { PW: { secret: db } } }");
    world.settle();
    let backup = back_up(&mut world);
    deploy(&mut world, "c2");
    restore(&mut world, &backup);
    decide(&mut world, None, false);
    rotate(&mut world, "tuesday");
    move_to(&mut world, 1, true);
    world.settle();
    let (fleet, pw) = (prod(&world), name("db"));
    let newest = fleet.secret(&pw).map(|secret| secret.record.version);
    assert_eq!(world.ledger.running_secret(fleet, &pw), newest);
}

#[test]
fn each_difference_is_listed() {
    let mut world = behind();
    let differences = |world: &World| {
        prod(world)
            .compare_instances(Some(&world.seen))
            .unwrap_err()
    };
    let drift = "a-0, a-1, a-2: on web:2, but the restored state has web:1";
    assert_eq!(differences(&world), [drift]);
    world.seen.instances[2].name = name("a-7");
    let expected = [
        "a-2: missing",
        "a-7: not declared in the restored state",
        "a-0, a-1: on web:2, but the restored state has web:1",
    ];
    assert_eq!(differences(&world), expected);
    assert!(prod(&world).compare_instances(None).is_err());
}

#[test]
fn enforcing_returns_the_fleet_to_the_restored_state() {
    let mut world = behind();
    decide(&mut world, Some("web-prod"), true);
    assert_eq!(serving(&world), [1, 1, 1]);
    assert!(world.ledger.awaits_decision(), "only the fleet was decided");
}

#[test]
fn a_fleet_that_matches_is_repaired_again_after_the_decision() {
    let mut world = running(1);
    let backup = back_up(&mut world);
    restore(&mut world, &backup);
    world.seen.instances[0].state = InstanceState::Stopped;
    world.settle();
    assert_eq!(serving(&world), [1, 1]);
    decide(&mut world, None, false);
    assert_eq!((serving(&world), state(&world)), (vec![1, 1, 1], "healthy"));
    assert_eq!(world.ledger.collection_obstacle(), None);
}

#[test]
fn a_commit_that_the_lost_farm_rolled_back_does_not_return_with_the_decision() {
    for (enforces, is_baked) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut world = running(1);
        let backup = back_up(&mut world);
        deploy(&mut world, "c2");
        move_to(&mut world, 1, true);
        world.settle();
        restore(&mut world, &backup);
        world.push("c2");
        if is_baked {
            world.settle();
        }
        decide(&mut world, None, enforces);
        assert_eq!((serving(&world), state(&world)), (vec![1; 3], "healthy"));
        assert!(world.ledger.runs().is_empty());
        deploy(&mut world, "c3");
        assert_eq!(serving(&world), [newest(&world); 3]);
    }
}

#[test]
fn a_tag_replaces_what_was_kept_only_at_a_head_from_after_the_restore() {
    let mut world = behind();
    deploy(&mut world, "c3");
    decide(&mut world, None, false);
    for (commit, expected) in [("c1", "kept"), ("c3", "healthy")] {
        let origin = RunOrigin::Git {
            url: "http://127.0.0.1/git/web.git".to_owned(),
            branch: format!("tag:v-{commit}"),
            commit: commit.to_owned(),
            before: None,
            credentials: None,
            reference: oast_model::task::RunRef::Tag {
                name: format!("v-{commit}"),
                is_watched: true,
            },
        };
        world.farm(Command::SubmitRun(SubmitRun {
            repository: Some(name("web")),
            origin,
            ..submission(b"tree")
        }));
        world.settle();
        assert_eq!(state(&world), expected, "{commit}");
    }
}

#[test]
fn a_kept_fleet_stays_as_it_is_until_a_new_run_deploys() {
    let mut world = behind();
    deploy(&mut world, "c2");
    decide(&mut world, None, false);
    declare(&mut world, "settings: { env: { COLOR: blue } }");
    world.settle();
    assert_eq!((serving(&world), state(&world)), (vec![2, 2, 2], "kept"));
    assert!(world.ledger.runs().is_empty());
    assert!(world.ledger.collection_obstacle().is_some());
    let rollback = start(&world, None);
    let refusal = act(&mut world, "ann", rollback).expect_err("its predecessor is unknown");
    assert!(
        refusal.to_string().contains("name the version"),
        "{refusal}"
    );
    deploy(&mut world, "c3");
    assert_eq!(serving(&world), [newest(&world); 3]);
    assert_eq!(
        (prod(&world).restore, world.ledger.collection_obstacle()),
        (None, None)
    );
}

#[test]
fn a_kept_fleet_never_returns_to_the_restored_version_by_itself() {
    let mut world = kept();
    let number = u32::try_from(world.ledger.next_number(1)).expect("small");
    world.bad = Some(world.version(number));
    deploy(&mut world, "c3");
    assert_eq!(
        (open(&world).phase, serving(&world)),
        (RolloutPhase::Paused, vec![2, 2])
    );
    let abort = Command::AbortRollout {
        rollout: open(&world).id,
        reason: String::new().into(),
        errored: false,
    };
    act(&mut world, "ann", abort).expect("accepted");
    world.settle();
    assert_eq!((prod(&world).active, serving(&world)), (None, vec![2, 2]));
    move_to(&mut world, 1, true);
    world.settle();
    assert_eq!(
        (prod(&world).restore, serving(&world)),
        (None, vec![1, 1, 1])
    );
}

#[test]
fn work_that_was_open_at_any_moment_ends_or_resumes_with_the_decision() {
    let (mut steps, mut has_ended) = (0, false);
    while !has_ended {
        steps += 1;
        for enforces in [false, true] {
            let mut world = running(1);
            declare(&mut world, "hooks: { before: [migrate] }");
            let run = world.push("c2");
            for _ in 0..steps {
                let _ = world.work() || world.reconcile();
            }
            has_ended = !world.ledger.runs().contains(&run);
            let backup = back_up(&mut world);
            world.settle();
            deploy(&mut world, "c3");
            restore(&mut world, &backup);
            assert!(!world.work() && !world.reconcile(), "after {steps} steps");
            decide(&mut world, None, enforces);
            // A resumed rollout is rolled back if its soaking batch has been replaced since.
            let stable = prod(&world).good.as_ref().expect("deployed").number;
            let expected = if enforces { stable } else { 3 };
            assert!(!enforces || stable == newest(&world) || !prod(&world).barred.is_empty());
            assert_eq!(serving(&world), [expected; 3], "after {steps} steps");
            let is_idle = world.ledger.runs().is_empty() && world.ledger.tasks().is_empty();
            assert!(
                is_idle && prod(&world).active.is_none(),
                "after {steps} steps"
            );
        }
    }
    assert!(steps > 10, "{steps}");
}

#[test]
fn no_number_is_issued_again_whichever_backups_are_restored() {
    let mut world = running(1);
    let older = back_up(&mut world);
    world.now += DAY * 7;
    let newer = back_up(&mut world);
    let mut issued = [0; 4];
    for (round, backup) in [&older, &older, &newer, &older].into_iter().enumerate() {
        deploy(&mut world, &format!("d{round}"));
        declare(
            &mut world,
            &format!("settings: {{ env: {{ ROUND: r{round} }} }}"),
        );
        world.settle();
        let secret = world.farm(Command::SetSecret {
            team: name("payments"),
            name: name("token"),
            branches: None,
            pipelines: None,
        });
        let CommandReply::Revision(secret) = secret else {
            panic!("{secret:?}")
        };
        let (version, fleet) = (u64::from(newest(&world)), prod(&world));
        let numbers = [version, fleet.releases.good.0, fleet.revision, secret];
        assert!(
            numbers.iter().zip(issued).all(|(new, old)| *new > old),
            "{numbers:?}"
        );
        issued = numbers;
        restore(&mut world, backup);
        decide(&mut world, None, false);
    }
}

#[test]
fn a_fleet_takes_an_operator_of_its_team_and_the_farm_an_administrator() {
    let mut world = behind();
    let mut may = |role: TeamRole, team: Option<&str>, fleet: Option<&str>| {
        let who = Principal::user("bo", role, team.map(name));
        world
            .ask(who, None, Command::DecideRestore(decision(fleet, false)))
            .is_ok()
    };
    assert!(!may(TeamRole::Viewer, Some("payments"), Some("web-prod")));
    assert!(!may(TeamRole::Admin, Some("search"), Some("web-prod")));
    assert!(!may(TeamRole::Admin, Some("payments"), None));
    assert!(!may(TeamRole::Operator, None, None));
    assert!(may(TeamRole::Operator, Some("payments"), Some("web-prod")));
    assert!(may(TeamRole::Admin, None, None));
}

#[test]
fn enforcing_for_the_farm_leaves_a_kept_fleet_alone() {
    let mut world = behind();
    decide(&mut world, Some("web-prod"), false);
    decide(&mut world, None, true);
    assert_eq!(serving(&world), [2, 2, 2]);
    decide(&mut world, Some("web-prod"), true);
    assert_eq!(serving(&world), [1, 1, 1]);
}

#[test]
fn a_restore_drops_the_cleanup_record_of_an_image_that_may_be_published() {
    let mut world = running(1);
    let copy = oast_model::cleanup::copy_name(world.push("c2"));
    let kept = [format!("{copy}-westeurope-fast"), "oast-layer-1".to_owned()];
    for name in kept.iter().cloned().chain([format!("{copy}-westeurope")]) {
        world.ledger.cleanup_records.insert(name, "{}".to_owned());
    }
    let backup = back_up(&mut world);
    restore(&mut world, &backup);
    let names: Vec<&str> = world
        .ledger
        .cleanup_records()
        .map(|(name, _)| name)
        .collect();
    assert_eq!(names, kept);
}

#[test]
fn an_open_rollout_can_be_paused_but_not_resumed_before_the_decision() {
    let mut world = running(2);
    move_to(&mut world, 1, false);
    let backup = back_up(&mut world);
    restore(&mut world, &backup);
    steer(&mut world, "ann", RolloutControl::Pause).expect("it outlasts the decision");
    let refusal = steer(&mut world, "ann", RolloutControl::Resume).expect_err("nothing would move");
    assert!(refusal.to_string().contains("oast operator reconcile"));
    decide(&mut world, None, true);
    assert_eq!(serving(&world), [2; 3]);
}

/// The fleet had its first rollout after the backup.
fn without_a_release(enforces: bool) -> World {
    let mut world = running(0);
    let backup = back_up(&mut world);
    deploy(&mut world, "c1");
    restore(&mut world, &backup);
    decide(&mut world, None, enforces);
    world
}

#[test]
fn a_fleet_without_a_release_is_kept_whatever_the_decision() {
    for enforces in [false, true] {
        let world = without_a_release(enforces);
        assert_eq!((serving(&world), state(&world)), (vec![1; 3], "kept"));
        assert!(world.ledger.collection_obstacle().is_some());
    }
}

#[test]
fn a_kept_fleet_without_a_release_serves_through_a_failing_rollout() {
    for strategy in ["maxSurge: 1, maxUnavailable: 0", "blueGreen: true"] {
        let mut world = without_a_release(false);
        declare(
            &mut world,
            &format!("rollout: {{ strategy: {{ {strategy} }} }}"),
        );
        let number = u32::try_from(world.ledger.next_number(0)).expect("small");
        world.bad = Some(world.version(number));
        deploy(&mut world, "c2");
        assert_eq!(serving(&world), [1; 3], "{strategy}");
        assert_eq!(open(&world).phase, RolloutPhase::Paused);
    }
}

#[test]
fn a_kept_fleet_without_a_release_is_deleted_like_one_that_serves() {
    let mut world = without_a_release(false);
    let delete = || Command::DeleteResource {
        kind: resource::ResourceKind::Fleet,
        name: "web-prod".to_owned(),
    };
    let refusal = act(&mut world, "ann", delete()).expect_err("it serves");
    assert!(refusal.to_string().contains("still has instances"));
    edit(&mut world, |spec| spec.sets[0].count = 0);
    act(&mut world, "ann", delete()).expect("it declares no instances");
    assert!(prod(&world).deleting, "its sets are deleted first");
}

fn polled() -> World {
    let mut world = running(1);
    let poll = Some(TimeSpan::from_secs(60));
    sources::pull_requests::declare(&mut world, |spec| spec.poll = poll);
    world
}

fn end_scan(world: &mut World) {
    world.farm(Command::ObserveRefs {
        repository: name("web"),
        refs: BTreeMap::new(),
        looked: RefLookup {
            ends_restore_scan: true,
            ..RefLookup::default()
        },
        trace: None,
    });
}

#[test]
fn a_head_that_is_first_seen_after_the_decision_is_no_new_push() {
    for is_baked in [false, true] {
        let mut world = polled();
        let backup = back_up(&mut world);
        deploy(&mut world, "c2");
        move_to(&mut world, 1, true);
        world.settle();
        restore(&mut world, &backup);
        decide(&mut world, None, false);
        world.push("c2");
        if is_baked {
            world.settle();
        }
        end_scan(&mut world);
        world.settle();
        assert_eq!(serving(&world), [1; 3]);
        deploy(&mut world, "c3");
        assert_eq!(serving(&world), [newest(&world); 3]);
    }
}

#[test]
fn no_trigger_repeats_a_run_of_the_lost_farm() {
    for is_found_in_the_hold in [false, true] {
        let mut world = polled();
        let (backup_at, key) = (back_up(&mut world).1, (name("payments"), name("api")));
        let base = BaseState {
            image: name("web"),
            channel: name("candidate"),
            baked: Some(1),
        };
        let state = CronState {
            crons: vec![("0 * * * *".to_owned(), "UTC".to_owned())],
            submit: submission(b"api"),
            fired: backup_at,
            base: Some(base),
            copies: Vec::new(),
            of_default: false,
        };
        world.ledger.crons.insert(key, state);
        let backup = back_up(&mut world);
        restore(&mut world, &backup);
        if is_found_in_the_hold {
            end_scan(&mut world);
            deploy(&mut world, "c2");
            decide(&mut world, None, false);
        } else {
            decide(&mut world, None, false);
            deploy(&mut world, "c2");
            end_scan(&mut world);
        }
        let fire = || Command::FireCron {
            pipeline: name("api"),
            team: name("payments"),
            due: backup_at + DAY / 2,
        };
        assert_eq!(world.farm(fire()), CommandReply::Unchanged);
        deploy(&mut world, "c3");
        assert!(matches!(world.farm(fire()), CommandReply::Run(_)));
    }
}

/// The run of a push, once it has ended.
fn run_of_push(world: &mut World, commit: &str) -> Run {
    world.is_batching = true;
    let id = world.push(commit);
    world.settle();
    world.is_batching = false;
    runs::stages::run_in_history(&mut world.ledger, id)
}

#[test]
fn a_head_that_names_a_later_fleet_is_published_and_does_not_fail() {
    for is_found_in_the_hold in [false, true] {
        let mut world = polled();
        let backup = back_up(&mut world);
        restore(&mut world, &backup);
        let mut later = world.rollouts[0].clone();
        later.fleet = name("later");
        world.rollouts.insert(0, later);
        if !is_found_in_the_hold {
            decide(&mut world, None, false);
        }
        let run = run_of_push(&mut world, "c2");
        let reason = run.reason.expect("it has ended").to_string();
        assert_eq!(run.ending, Some(EndStatus::Succeeded), "{reason}");
        let expected =
            "published, but not deployed to `later`: fleet `later` is not in the restored state";
        assert!(reason.starts_with(expected), "{reason}");
        assert_eq!(serving(&world), [1; 3]);

        if is_found_in_the_hold {
            decide(&mut world, None, false);
        }
        end_scan(&mut world);
        let run = run_of_push(&mut world, "c3");
        assert_eq!(run.ending, Some(EndStatus::Failed));
    }
}

#[test]
fn the_plan_for_a_kept_fleet_does_not_start_from_the_restored_release() {
    let world = kept();
    let to = SettingsRevision::NONE.of(&world.version(1));
    let plan = crate::rollout::forecast(prod(&world), &world.seen, &to, false).expect("possible");
    let text = plan.to_string();
    assert!(text.starts_with("web-prod: what runs -> web:1,"), "{text}");
}
