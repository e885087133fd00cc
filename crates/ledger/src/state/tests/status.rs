//! Statuses and dry runs over a real ledger.

use oast_model::pipeline::{ApprovalGate, RolloutGate};
use oast_model::task::{CommitSummary, EndStatus};

use super::*;
use crate::rollout::{RolloutWait, WaitContext};
use crate::status::{
    self, FinishedRun, FleetStatus, InstanceCondition, LatestResults, RolloutOutcome, StatusLevel,
    StatusSummary,
};

fn operator(who: &str) -> Principal {
    Principal::user(who, TeamRole::Operator, Some(name("payments")))
}

/// A farm of the newest version whose two instances run web:1.
fn deployed() -> World {
    let mut world = World::new(2);
    world.farm(Command::RaiseVersion { to: VERSION });
    world.push("c1");
    world.settle();
    world
}

/// A rollout of web:2, which Ann wrote, waits for approval after its canary.
fn awaiting_approval() -> (World, RolloutId) {
    let mut world = deployed();
    let text = "apiVersion: oast/v1\nname: web\nteam: payments\nbake: { from: debian-12 }\n\
        publish: { image: web, channel: candidate }\n\
        rollout: [{ fleet: web-prod, gates: [{ approval: { people: 1 } }] }]\n";
    let parsed = oast_model::pipeline::parse_pipeline("oast.yaml", text).value;
    world.rollouts[0].gates = parsed.expect("a pipeline").rollout.remove(0).gates;
    assert!(matches!(
        world.rollouts[0].gates[..],
        [RolloutGate::Approval(ApprovalGate {
            by_others: true,
            ..
        })]
    ));
    world
        .ask(
            operator("ann"),
            None,
            Command::SubmitRun(submission(b"two")),
        )
        .expect("she may");
    world.settle();
    let id = *world.ledger.rollouts().keys().next().expect("it waits");
    (world, id)
}

fn open_rollout(world: &World) -> Option<(&Rollout, StatusSummary)> {
    let (_, rollout) = world.ledger.rollouts().iter().next()?;
    let around = WaitContext {
        frozen: world.ledger.frozen(&rollout.fleet),
        windows: &[],
        seen: Some(&world.seen),
        now: world.now,
    };
    let wait = RolloutWait::of(rollout, &around);
    Some((rollout, status::of_rollout(rollout, wait.as_ref())))
}

fn fleet_status(world: &World) -> FleetStatus {
    let fleet = world.ledger.fleets().get("web-prod").expect("declared");
    status::of_fleet(
        &world.ledger,
        fleet,
        Some(&world.seen),
        open_rollout(world),
        world.now,
    )
}

/// The states of the fleet, its rollout and the run.
fn states(world: &World) -> [&'static str; 3] {
    let (_, run) = world.ledger.runs().iter().next().expect("an open run");
    let rollouts: Vec<_> = open_rollout(world).into_iter().collect();
    let fleet = fleet_status(world);
    [
        fleet.summary.state,
        fleet.rollout.expect("it has one").state,
        status::of_run(run, &rollouts).state,
    ]
}

fn steer(rollout: RolloutId, what: RolloutControl) -> Command {
    Command::SteerRollout {
        rollout,
        what,
        reason: String::new(),
    }
}

#[test]
fn a_fleet_is_healthy_only_while_every_instance_serves_its_version() {
    assert_eq!(fleet_status(&World::new(2)).summary.state, "undeployed");
    let mut world = deployed();
    let seen = |world: &World| {
        let status = fleet_status(world);
        (status.summary.state, status.serving())
    };
    assert_eq!(seen(&world), ("healthy", 2));
    world.seen.instances[0].version = Some(world.version(9));
    assert_eq!(seen(&world), ("drifted", 2));
    world.seen.instances[0].in_rotation = false;
    assert_eq!(seen(&world), ("degraded", 1));
    world.seen.instances.pop();
    assert_eq!(seen(&world), ("down", 0));
    let counts = [
        (InstanceCondition::Drained, 1),
        (InstanceCondition::Missing, 1),
    ];
    assert_eq!(fleet_status(&world).instances, Some(counts.into()));
    world.seen.error = Some("connection refused".into());
    assert_eq!(seen(&world), ("unknown", 0));
}

#[test]
fn a_revoked_version_outranks_every_other_condition_even_without_an_observation() {
    let mut world = deployed();
    let version = world.version(1);
    world.farm(Command::RevokeVersion {
        version: version.clone(),
        reason: Some("leaked key".into()),
    });
    for error in [None, Some("connection refused".to_owned())] {
        world.seen.error = error;
        let status = fleet_status(&world);
        assert_eq!(status.summary.state, "revoked");
        assert_eq!(status.summary.level, StatusLevel::Critical);
        assert_eq!(status.revoked, [version.clone()].into());
    }
}

#[test]
fn a_waiting_rollout_has_the_same_state_as_its_fleet_and_its_run() {
    let (mut world, id) = awaiting_approval();
    assert_eq!(states(&world), ["awaiting_approval"; 3]);
    world.farm(steer(id, RolloutControl::Pause));
    assert_eq!(states(&world), ["paused"; 3]);
    world.farm(steer(id, RolloutControl::Resume));
    world
        .ask(operator("bob"), None, steer(id, RolloutControl::Approve))
        .expect("he may");
    assert_eq!(states(&world), ["rolling_out", "rolling", "rolling_out"]);
    world.seen.error = Some("connection refused".into());
    assert_eq!(states(&world), ["stalled"; 3]);
    let (_, stalled) = open_rollout(&world).expect("open");
    assert!(stalled.reason.contains("connection refused"), "{stalled:?}");
    world.seen.error = None;
    world.farm(Command::Freeze {
        fleet: None,
        reason: Some("holidays".into()),
    });
    assert_eq!(states(&world), ["frozen"; 3]);
}

#[test]
fn a_dry_run_gives_the_real_answer_and_changes_nothing() {
    let (world, id) = awaiting_approval();
    let run = *world.ledger.runs().keys().next().expect("open");
    let viewer = Principal::user("vera", TeamRole::Viewer, Some(name("payments")));
    let commands = [
        steer(id, RolloutControl::Approve),
        steer(id, RolloutControl::Promote),
        steer(id, RolloutControl::Resume),
        Command::CancelRun {
            run,
            reason: String::new(),
        },
        Command::AbortRollout {
            rollout: id,
            reason: Default::default(),
            errored: false,
        },
        Command::SubmitRun(submission(b"three")),
    ];
    for who in [operator("ann"), operator("bob"), viewer] {
        for command in &commands {
            let request = CommandRequest {
                principal: who.clone(),
                request_id: None,
                command: command.clone(),
            };
            let real = world.ledger.clone().apply(world.now, request).result;
            let tried = world.ledger.dry_run(world.now, &who, command.clone());
            assert_eq!(tried, real, "{who:?}: {command:?}");
        }
    }
    let approve = |who: &str| {
        world
            .ledger
            .dry_run(world.now, &operator(who), commands[0].clone())
    };
    assert!(matches!(
        approve("ann"),
        Err(CommandRejection::Forbidden(_))
    ));
    assert_eq!(approve("bob"), Ok(CommandReply::Done));
    assert_eq!(states(&world), ["awaiting_approval"; 3]);
}

#[test]
fn a_version_counts_as_deployed_from_its_success_until_after_its_rollback() {
    let (world, _) = awaiting_approval();
    let has_deployed = |world: &World| {
        let fleet = world.ledger.fleets().get("web-prod").expect("the fleet");
        fleet.has_deployed(&world.version(2))
    };
    assert!(!has_deployed(&world));

    let mut world = deployed();
    world.push("c2");
    world.settle();
    world.farm(Command::BeginRollout {
        fleet: name("web-prod"),
        version: None,
        by_hand: ByHand::default(),
    });
    world.settle();
    let fleet = world.ledger.fleets().get("web-prod").expect("the fleet");
    assert_eq!(fleet.good, Some(world.version(1)));
    assert!(has_deployed(&world));
}

#[test]
fn a_manual_rollback_is_not_a_deployment() {
    let mut world = deployed();
    world.push("c2");
    world.settle();
    for (version, outcome) in [
        (None, RolloutOutcome::Reverted),
        (Some(world.version(2)), RolloutOutcome::Deployed),
        (Some(world.version(1)), RolloutOutcome::Reverted),
    ] {
        world.farm(Command::BeginRollout {
            fleet: name("web-prod"),
            version,
            by_hand: ByHand::default(),
        });
        let mut rollout = open_rollout(&world).expect("open").0.clone();
        assert_eq!(RolloutOutcome::of(&rollout), None);
        rollout.phase = RolloutPhase::Succeeded;
        assert_eq!(RolloutOutcome::of(&rollout), Some(outcome));
        world.settle();
    }
}

/// Ledger and results in which `main` is at `head` and `topic` exists.
struct Branches(World, LatestResults, u64);

impl Branches {
    fn new() -> Branches {
        let mut world = World::new(1);
        world.farm(Command::RaiseVersion { to: VERSION });
        world.push("head");
        world.farm(Command::ObserveRefs {
            repository: name("web"),
            refs: [("topic".to_owned(), "other".to_owned())].into(),
            looked: RefLookup::default(),
            trace: None,
        });
        world.settle();
        Branches(world, LatestResults::default(), 1000)
    }

    fn end(&mut self, pipeline: &str, branch: &str, commit: &str, ending: EndStatus) {
        self.2 += 1;
        self.1.add(FinishedRun {
            id: RunId(Seq::from_u64(self.2)),
            team: name("payments"),
            pipeline: pipeline.to_owned(),
            repository: if branch.is_empty() { "" } else { "web" }.to_owned(),
            branch: branch.to_owned(),
            commit: commit.to_owned(),
            ending,
        });
    }

    fn shown(&self) -> Vec<String> {
        let all = status::of_pipelines(
            &self.0.ledger,
            &self.1,
            |_| true,
            |run| status::of_run(run, &[]),
        );
        let line = |pipeline: status::PipelineStatus| {
            let branches = pipeline.branches.iter();
            let branches = branches.map(|one| format!("{}={}", one.branch, one.summary.state));
            let branches = branches.collect::<Vec<_>>().join(" ");
            format!("{} {}: {branches}", pipeline.name, pipeline.summary.state)
        };
        all.into_iter().map(line).collect()
    }
}

#[test]
fn a_failed_default_branch_stays_failed_until_it_succeeds() {
    let mut farm = Branches::new();
    // The file of this commit is invalid, so the run has no pipeline name.
    farm.end("", "main", "head", EndStatus::Failed);
    farm.end("site", "topic", "other", EndStatus::Succeeded);
    farm.end("site", "main", "head", EndStatus::Cancelled);
    farm.end("site", "main", "head", EndStatus::Skipped);
    farm.end("site", "main", "older", EndStatus::Succeeded);
    farm.end("site", "", "", EndStatus::Succeeded);
    assert_eq!(
        farm.shown(),
        ["site failed: main=failed =succeeded topic=succeeded"]
    );
    farm.end("site", "main", "head", EndStatus::Succeeded);
    farm.end("renamed", "topic", "other", EndStatus::Errored);
    farm.end("site", "deleted", "gone", EndStatus::Failed);
    assert_eq!(
        farm.shown(),
        ["site succeeded: main=succeeded topic=errored"]
    );
}

#[test]
fn a_recreated_repository_has_none_of_its_predecessors_results() {
    let mut farm = Branches::new();
    farm.2 = 0;
    farm.end("site", "main", "head", EndStatus::Failed);
    assert_eq!(farm.shown(), ["site failed: main=failed"]);
    let record = farm.0.ledger.repositories().get("web").expect("declared");
    let resource = Box::new(Resource::Repository(record.spec.clone()));
    farm.0.farm(Command::DeleteResource {
        kind: resource::ResourceKind::Repository,
        name: "web".into(),
    });
    let expected = None;
    farm.0.farm(Command::ApplyResource { resource, expected });
    assert!(farm.shown().is_empty(), "{:?}", farm.shown());
    farm.2 = 1000;
    farm.end("shop", "main", "new", EndStatus::Succeeded);
    assert_eq!(farm.shown(), ["shop succeeded: main=succeeded"]);
}

#[test]
fn retries_of_older_commits_do_not_change_the_status_of_the_head() {
    for (ending, shown) in [
        (EndStatus::Succeeded, "site succeeded: main=succeeded"),
        (EndStatus::Failed, "site failed: main=failed"),
    ] {
        let mut farm = Branches::new();
        farm.end("site", "main", "head", ending);
        for retry in [EndStatus::Failed, EndStatus::Succeeded] {
            farm.end("site", "main", "older", retry);
            assert_eq!(farm.shown(), [shown]);
        }
    }
}

#[test]
fn a_new_push_does_not_hide_a_failure_and_an_unreadable_upload_is_soon_forgotten() {
    let mut farm = Branches::new();
    farm.0.push("next");
    assert_eq!(farm.shown(), ["web source: main=source"]);
    farm.end("site", "main", "head", EndStatus::Failed);
    farm.end("", "", "", EndStatus::Failed);
    assert_eq!(
        farm.shown(),
        ["site failed: main=failed", "uploads failed: =failed"]
    );
    farm.end("tool", "", "", EndStatus::Succeeded);
    assert_eq!(
        farm.shown(),
        ["site failed: main=failed", "tool succeeded: =succeeded"]
    );
}

#[test]
fn a_run_with_an_invalid_file_keeps_its_commit_subject_from_version_4() {
    for (to, subject) in [(3, None), (VERSION, Some("Add a step"))] {
        let mut world = World::new(1);
        world.farm(Command::RaiseVersion { to });
        let run = world.push("c1");
        let task = world.ledger.runs().get(&run).expect("open").tasks[0];
        let grant = Command::GrantLease {
            task,
            worker: name("w1"),
            incarnation: 1,
        };
        let CommandReply::Lease(token) = world.farm(grant) else {
            panic!("a lease begins");
        };
        let report = Box::new(TaskReport::Finished(AttemptOutcome::Failed {
            reason: "oast.yaml has 1 problem".into(),
            details: Vec::new(),
            no_file: false,
            commit: Some(CommitSummary {
                subject: "Add a step".into(),
                author: "Ann".into(),
            }),
        }));
        let request = CommandRequest {
            principal: Principal::worker("w1"),
            request_id: None,
            command: Command::Report { token, report },
        };
        world
            .ledger
            .apply(world.now, request)
            .result
            .expect("taken");
        let history = world.ledger.drain().history;
        let ended = history
            .iter()
            .find(|record| record.kind == RUN)
            .expect("it ended");
        let record: RunRecord = oast_model::codec::decode(&ended.bytes).expect("a run");
        assert_eq!(record.run.subject.as_deref(), subject);
    }
}
