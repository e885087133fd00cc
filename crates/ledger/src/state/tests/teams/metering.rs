//! Usage by team and month, and the quotas of instances and storage.

use oast_model::meter::{MonthUsage, TeamHoldings, TeamMeter, UsageMonth};
use oast_model::resource::ResourceKind;

use crate::state::tests::runs::revoked;
use crate::state::tests::workers::sites::{declare_team, failure, team};
use crate::state::tests::*;

const HOUR: Duration = Duration::from_secs(3600);
const HOUR_MS: u64 = 3_600_000;

fn farm(instances: u32) -> World {
    let mut world = World::new(instances);
    world.farm(Command::RaiseVersion { to: VERSION });
    world
}

fn deploy(world: &mut World, commit: &str) {
    world.push(commit);
    world.settle();
}

fn meter(world: &World) -> TeamMeter {
    world.ledger.meters_at(world.now)["payments"].clone()
}

fn this_month(world: &World) -> MonthUsage {
    meter(world).months[&UsageMonth::of(world.now)]
}

fn lease(world: &mut World, run: RunId) -> LeaseToken {
    let tasks = &world.ledger.runs().get(&run).expect("open").tasks;
    world.farm(Command::GrantLease {
        task: *tasks.last().expect("a task"),
        worker: name("w1"),
        incarnation: 1,
    });
    world.ledger.seq()
}

/// Finishes a run's newest task. The history stays undrained, so that `failure` can read it.
fn finish_task(world: &mut World, run: RunId) {
    let token = lease(world, run);
    let work = world.ledger.assignment(token).expect("work").work;
    let output = Box::new(world.carry_out(token, work));
    let report = Box::new(TaskReport::Finished(AttemptOutcome::Succeeded(output)));
    let request = CommandRequest {
        principal: Principal::worker("w1"),
        request_id: None,
        command: Command::Report { token, report },
    };
    let applied = world.ledger.apply(world.now, request);
    applied.result.expect("accepted");
}

fn resize(world: &mut World, count: u32) -> Result<CommandReply, CommandRejection> {
    let resource = Box::new(Resource::Fleet(fleet(count)));
    let expected = None;
    world.ask(
        Principal::farm(),
        None,
        Command::ApplyResource { resource, expected },
    )
}

#[test]
fn a_lease_counts_while_it_lasts_and_once_after_it_ends() {
    let mut world = farm(0);
    (world.engine, world.reaches) = (BakeEngine::AzureVm, vec!["azure"]);
    let run = world.push("c1");
    assert!(world.work());
    lease(&mut world, run);
    world.now += 2 * HOUR;
    let live = this_month(&world);
    assert_eq!(live.bake_vm_ms, 2 * HOUR_MS);
    // The source task took a millisecond and had no VM.
    assert_eq!(live.slot_ms, 2 * HOUR_MS + 1);
    let reason = String::new();
    world.farm(Command::CancelRun { run, reason });
    world.now += HOUR;
    assert_eq!(this_month(&world).bake_vm_ms, 2 * HOUR_MS + 1);
}

#[test]
fn usage_is_in_the_live_records_so_it_needs_no_history() {
    let mut world = farm(3);
    assert_eq!(meter(&world).holdings.instances, 0, "it runs nothing yet");
    deploy(&mut world, "c1");
    deploy(&mut world, "c2");
    world.farm(Command::RecordGallery);
    let holdings = TeamHoldings {
        instances: 3,
        stored_bytes: 2,
        gallery_versions: 2,
    };
    assert_eq!(meter(&world).holdings, holdings);
    let before = this_month(&world).instance_ms;
    world.now += 40 * 24 * HOUR;
    let months = meter(&world).months;
    let total: u64 = months.values().map(|month| month.instance_ms).sum();
    assert_eq!((months.len(), total - before), (2, 3 * 40 * 24 * HOUR_MS));

    // A member that loads a snapshot has no history.
    let mut loaded = Ledger::for_loading();
    for (key, value) in world.ledger.records() {
        loaded.load(&key, &value).expect("a record");
    }
    loaded.finish_loading();
    assert_eq!(loaded.meters_at(world.now)["payments"].months, months);
}

#[test]
fn an_upgraded_farm_counts_what_it_already_has() {
    let mut world = World::new(2);
    world.farm(Command::RaiseVersion { to: 3 });
    deploy(&mut world, "c1");
    assert_eq!(meter(&world), TeamMeter::default());
    world.farm(Command::RaiseVersion { to: VERSION });
    world.now += HOUR;
    let month = this_month(&world);
    assert_eq!((month.instance_ms, month.stored_bytes), (2 * HOUR_MS, 1));
}

#[test]
fn a_new_team_does_not_inherit_the_usage_of_a_deleted_one() {
    let mut world = farm(0);
    let create = || Command::ApplyResource {
        resource: Box::new(Resource::Team(resource::TeamSpec::new(name("ads")))),
        expected: None,
    };
    world.farm(create());
    let submit = SubmitRun {
        team: name("ads"),
        ..submission(b"tree")
    };
    let CommandReply::Run(run) = world.farm(Command::SubmitRun(submit)) else {
        panic!("no run");
    };
    lease(&mut world, run);
    let reason = String::new();
    world.farm(Command::CancelRun { run, reason });
    world.farm(Command::DeleteResource {
        kind: ResourceKind::Team,
        name: "ads".into(),
    });
    let deleted = format!("ads+{}", world.ledger.seq().as_u64());
    world.farm(create());
    let meters = world.ledger.meters_at(world.now);
    assert_eq!(meters[&deleted].months.len(), 1);
    assert_eq!(meters["ads"], TeamMeter::default());
}

#[test]
fn the_instance_quota_refuses_only_growth() {
    let mut world = farm(3);
    declare_team(&mut world, "quota: { instances: 4 }");
    let refused = resize(&mut world, 5).expect_err("too many").to_string();
    assert!(refused.contains("has 3 of its quota of 4 instances, and this needs 2 more"));
    resize(&mut world, 4).expect("it fits");
    declare_team(&mut world, "quota: { instances: 1 }");
    assert_eq!(resize(&mut world, 4), Ok(CommandReply::Unchanged));
    resize(&mut world, 3).expect("smaller, although above the quota");
}

#[test]
fn the_storage_quota_fails_a_run_before_it_bakes_or_publishes() {
    let mut world = farm(1);
    deploy(&mut world, "c1");
    // The first run passes the check before its bake, and the second does not.
    for tasks_before in [1, 0] {
        let run = world.push(&format!("more {tasks_before}"));
        for _ in 0..tasks_before {
            assert!(world.work());
        }
        declare_team(&mut world, "quota: { storage: 1B }");
        finish_task(&mut world, run);
        assert!(failure(&mut world).contains("raise `quota.storage`"));
    }
    declare_team(&mut world, "quota: { storage: 2B }");
    deploy(&mut world, "c2");
    assert!(world.runs_everywhere(&world.version(2)));
}

#[test]
fn runs_that_publish_together_stay_within_the_storage_quota() {
    let mut world = farm(1);
    declare_team(&mut world, "quota: { storage: 1B }");
    let first = world.push("c1");
    assert!(world.work() && world.work(), "it is about to publish");
    let second = world.push("c2");
    for _ in ["source", "bake"] {
        finish_task(&mut world, second);
    }
    assert!(failure(&mut world).contains("raise `quota.storage`"));
    finish_task(&mut world, first);
    assert_eq!(meter(&world).holdings.stored_bytes, 1);
}

#[test]
fn exceeded_quotas_block_no_rollback_and_no_repair() {
    let mut world = farm(2);
    deploy(&mut world, "c1");
    deploy(&mut world, "c2");
    declare_team(&mut world, "quota: { instances: 0, storage: 0 }");
    let back = Command::BeginRollout {
        fleet: name("web-prod"),
        version: None,
        by_hand: ByHand::default(),
    };
    let operator = revoked::admin(TeamRole::Admin, None);
    world.ask(operator, None, back).expect("started");
    world.settle();
    assert!(world.runs_everywhere(&world.version(1)));
    world.seen.instances.remove(0);
    world.settle();
    assert!(world.runs_everywhere(&world.version(1)));
}

#[test]
fn a_quota_must_limit_something() {
    for (keys, problem) in [
        ("quota: {}", "sets no limit"),
        ("quota: { borrow: 2, instances: 3 }", "sets no `slots`"),
    ] {
        assert!(team(keys).expect_err(keys).contains(problem), "{keys}");
    }
}
