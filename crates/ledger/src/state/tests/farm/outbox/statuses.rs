//! What a commit's status shows.

use oast_model::task::PullRequestHead;

use super::*;
use crate::state::tests::farm::restore::{back_up, decide, restore};
use crate::state::tests::sources::pull_requests::report;

fn farm() -> (World, Courier) {
    let mut world = World::of_version(4);
    report_to(&mut world, GitHostKind::Gitea);
    (world, Courier::default())
}

fn push_to(world: &mut World, branch: &str, commit: &str) -> RunId {
    let reply = world.farm(Command::ObserveRefs {
        repository: name("web"),
        refs: BTreeMap::from([(branch.to_owned(), commit.to_owned())]),
        looked: RefLookup::default(),
        trace: None,
    });
    let CommandReply::Run(run) = reply else {
        panic!("no run: {reply:?}");
    };
    run
}

fn skipped() -> AttemptOutcome {
    AttemptOutcome::Skipped {
        reason: "no trigger matches".to_owned(),
        starts: None,
    }
}

#[test]
fn each_stage_is_posted_once() {
    let (mut world, mut courier) = farm();
    world.push("c1");
    courier.settle(&mut world);
    let expected = [
        "Reading the pipeline",
        "Baking",
        "Publishing",
        "Rolling out to web-prod",
        "Rolled out web:1",
    ];
    assert_eq!(courier.statuses("c1"), expected);
    assert_eq!(courier.received.len(), expected.len());
    courier.wait(&mut world, 25 * 60 * MINUTE);
    assert!(world.ledger.outbox().is_empty());
}

#[test]
fn a_skipped_pipeline_of_a_monorepo_costs_one_status() {
    let (mut world, mut courier) = farm();
    let mut other = world
        .ledger
        .repositories()
        .get("web")
        .expect("declared")
        .spec
        .clone();
    (other.name, other.path) = (name("api"), "api.yaml".to_owned());
    world.farm(Command::ApplyResource {
        resource: Box::new(Resource::Repository(other)),
        expected: None,
    });
    let unwanted = push_to(&mut world, "a", "c1");
    courier.wait(&mut world, MINUTE);
    end_with(&mut world, unwanted, skipped());
    courier.deliver(&mut world);
    assert_eq!(courier.statuses("c1"), ["Skipped: no trigger matches"]);

    push_to(&mut world, "b", "c2");
    courier.wait(&mut world, 6 * MINUTE);
    assert_eq!(courier.statuses("c2"), ["Reading the pipeline"]);
}

#[test]
fn log_lines_are_stored_and_shown_only_on_request() {
    for (log_lines, shown) in [
        (false, "Failed in bake: base"),
        (true, "Failed in bake: error: private words"),
    ] {
        let (mut world, mut courier) = farm();
        declare(&mut world, |spec| {
            spec.statuses.as_mut().expect("on").log_lines = log_lines;
        });
        let run = world.push("c1");
        world.work();
        let token = world.lease(run);
        let steps = world.ledger.tasks().iter().flat_map(|(_, it)| &it.steps);
        let title = steps.map(|it| it.title.clone()).next().expect("a base");
        world
            .worker(token, TaskReport::StepStarted { step: 0 })
            .expect("accepted");
        let outcome = failure("it printed private words", &["error: private words"]);
        world
            .worker(token, TaskReport::Finished(outcome))
            .expect("accepted");
        courier.deliver(&mut world);
        assert_eq!(courier.status("c1"), shown.replace("base", &title));
        let stored = format!("{:?}", world.ledger.outbox());
        assert_eq!(stored.contains("private"), log_lines);
    }
}

#[test]
fn a_rejected_pipeline_is_explained_without_log_lines() {
    let (mut world, mut courier) = farm();
    let run = world.push("c1");
    let problem = "oast.yaml:3:1: error[E001]: unknown key";
    end_with(
        &mut world,
        run,
        failure("oast.yaml has 1 problem", &[problem]),
    );
    world.rollouts[0].fleet = name("absent");
    world.push("c2");
    courier.settle(&mut world);
    assert_eq!(courier.status("c1"), format!("Failed in source: {problem}"));
    let status = courier.status("c2");
    assert!(
        status.starts_with("Failed in source: there is no fleet"),
        "{status}"
    );
}

#[test]
fn the_newest_run_of_a_commit_wins_unless_it_was_skipped() {
    let (mut world, mut courier) = farm();
    let older = push_to(&mut world, "a", "c1");
    let newer = push_to(&mut world, "b", "c1");
    end_with(&mut world, newer, failure("newer", &[]));
    courier.deliver(&mut world);
    end_with(&mut world, older, failure("older", &[]));
    courier.deliver(&mut world);
    assert_eq!(courier.statuses("c1"), ["Failed in source: newer"]);
    let unwanted = push_to(&mut world, "c", "c1");
    courier.deliver(&mut world);
    assert_eq!(courier.status("c1"), "Reading the pipeline");
    end_with(&mut world, unwanted, skipped());
    let alone = push_to(&mut world, "c", "c2");
    end_with(&mut world, alone, skipped());
    courier.deliver(&mut world);
    assert_eq!(courier.status("c1"), "Failed in source: newer");
    assert_eq!(courier.status("c2"), "Skipped: no trigger matches");
}

#[test]
fn a_new_branch_at_an_old_failure_does_not_turn_it_into_a_success() {
    let (mut world, mut courier) = farm();
    let run = world.push("c1");
    end_with(&mut world, run, failure("no", &[]));
    courier.wait(&mut world, 14 * 24 * 60 * MINUTE);
    let unwanted = push_to(&mut world, "copy", "c1");
    courier.deliver(&mut world);
    end_with(&mut world, unwanted, skipped());
    courier.deliver(&mut world);
    assert_eq!(courier.status("c1"), "Failed in source: no");
    courier.wait(&mut world, 100 * 24 * 60 * MINUTE);
    assert!(world.ledger.outbox().is_empty());
}

#[test]
fn a_superseded_version_is_cancelled_and_breaks_no_branch() {
    let (mut world, mut courier) = (running_farm(), Courier::default());
    report_to(&mut world, GitHostKind::Gitea);
    notify(&mut world, ONE_RULE);
    require_approval(&mut world);
    for commit in ["c2", "c3", "c4"] {
        world.push(commit);
        courier.settle(&mut world);
    }
    courier.wait(&mut world, MINUTE);
    assert_eq!(
        courier.status("c3"),
        "Cancelled in rollout to web-prod: superseded by a newer version before its rollout began"
    );
    let approval = "Approval needed: web:2 on fleet web-prod";
    assert_eq!(courier.titles(), [approval]);
}

#[test]
fn a_version_that_a_newer_one_has_overtaken_is_cancelled() {
    let (mut world, mut courier) = farm();
    let slow = world.push("c1");
    world.work();
    let token = world.lease(slow);
    world.push("c2");
    courier.settle(&mut world);
    world.farm(Command::ExpireLease {
        token,
        reason: Default::default(),
    });
    courier.wait(&mut world, MINUTE);
    courier.settle(&mut world);
    let status = courier.status("c1");
    assert!(status.starts_with("Cancelled in rollout"), "{status}");
}

#[test]
fn a_fork_has_its_own_status_and_names_no_branch() {
    let (mut world, mut courier) = farm();
    declare(&mut world, |spec| spec.pull_requests = true);
    world.push("c1");
    world.settle();
    let head = PullRequestHead {
        number: 4,
        source_branch: "main".to_owned(),
        target_branch: "main".to_owned(),
        is_fork: true,
        ..PullRequestHead::default()
    };
    let since = world.ledger.seq();
    let scan = OtherRefsScan::PullRequests(vec![(head, "c1".to_owned())]);
    let run = report(&mut world, &scan, since).0[0];
    courier.deliver(&mut world);
    assert_eq!(
        courier.status("c1"),
        "Waiting for a team member's permission"
    );
    world.farm(Command::PermitRun { run });
    courier.settle(&mut world);
    let shown = world.ledger.outbox().iter().map(|(key, entry)| {
        let (OutboxSubject::Commit { context, .. }, OutboxMessage::Run(run)) =
            (&key.subject, &entry.message)
        else {
            panic!("not a status");
        };
        format!("{context} {:?} {}", run.branch, delivery::describe_run(run))
    });
    let expected = [
        "oast/web Some(\"main\") Rolled out web:1",
        "oast/web/pr None Passed",
    ];
    assert_eq!(shown.collect::<Vec<_>>(), expected);
}

#[test]
fn a_github_app_also_gets_checks_and_a_deployment_per_rollout() {
    let mut world = running_farm();
    let mut courier = Courier::default();
    use_app(&mut world);
    require_approval(&mut world);
    world.push("c2");
    courier.settle(&mut world);
    assert_eq!(
        courier.status("c2"),
        "The rollout to web-prod is waiting for approval"
    );
    steer(&mut world, RolloutControl::Approve);
    courier.settle(&mut world);
    let deployments = courier
        .received
        .iter()
        .filter_map(|it| match &it.entry.message {
            OutboxMessage::Rollout(rollout) => Some((rollout.commit.as_str(), rollout.standing)),
            _ => None,
        });
    let deployments: Vec<_> = deployments.collect();
    assert!(deployments.contains(&("c2", RolloutStanding::AwaitingApproval)));
    assert_eq!(
        deployments.last(),
        Some(&("c2", RolloutStanding::Succeeded))
    );
    let mut received = courier.received.iter();
    let check = received.rfind(|it| it.key.destination.kind() == "checks");
    assert!(!check.expect("a check").entry.message.is_in_progress());
    declare(&mut world, |spec| spec.statuses = None);
    assert!(world.ledger.outbox().is_empty() && world.ledger.destinations().is_empty());
}

#[test]
fn a_repository_moves_only_after_its_deployments_have_ended() {
    let mut world = running_farm();
    use_app(&mut world);
    world.push("c2");
    world.settle();
    world.farm(Command::ApplyResource {
        resource: Box::new(Resource::Team(resource::TeamSpec::new(name("ads")))),
        expected: None,
    });
    world.farm(Command::BeginRollout {
        fleet: name("web-prod"),
        version: None,
        by_hand: ByHand::default(),
    });
    while world.ledger.rollouts().is_empty() {
        assert!(world.reconcile());
    }
    let change = Command::Reorganize(Reorganization::Move {
        kind: ScopedKind::Repository,
        key: "web".to_owned(),
        to: name("ads"),
    });
    let refused = world.ask(Principal::farm(), None, change.clone());
    let refused = refused.expect_err("a rollout is open").to_string();
    assert!(refused.contains("open rollout"), "{refused}");
    world.settle();
    world.farm(change);
}

#[test]
fn an_outage_is_shown_on_the_resource_and_only_the_newest_state_follows_it() {
    let (mut world, mut courier) = farm();
    courier.failure = Some(DeliveryFailure::Misconfigured);
    world.push("c1");
    courier.settle(&mut world);
    courier.wait(&mut world, 10 * MINUTE);
    assert!((10..20).contains(&courier.attempts), "{}", courier.attempts);
    let text = delivery::delivery_problems(&world.ledger).remove(0).text;
    assert!(
        text.starts_with("statuses have been failing since")
            && text.ends_with("1 waiting: it broke")
    );
    courier.failure = None;
    courier.wait(&mut world, MINUTE);
    assert_eq!(courier.statuses("c1"), ["Rolled out web:1"]);
    assert_eq!(delivery::delivery_problems(&world.ledger), []);
}

#[test]
fn a_rejected_status_is_given_up_and_delays_no_other() {
    let (mut world, mut courier) = farm();
    courier.failure = Some(DeliveryFailure::Rejected);
    world.push("c1");
    courier.wait(&mut world, MINUTE);
    assert_eq!(courier.attempts, 1);
    assert_eq!(delivery::delivery_problems(&world.ledger).len(), 1);
    courier.failure = None;
    world.push("c2");
    courier.deliver(&mut world);
    assert_eq!(courier.status("c2"), "Reading the pipeline");
}

#[test]
fn a_status_that_keeps_failing_delays_no_other() {
    let (mut world, mut courier) = farm();
    courier.failure = Some(DeliveryFailure::Unavailable);
    world.push("c1");
    courier.wait(&mut world, 5 * MINUTE);
    courier.failure = None;
    world.push("c2");
    courier.send(&world);
    assert_eq!(courier.status("c2"), "Reading the pipeline");
}

#[test]
fn a_result_is_posted_again_if_an_unanswered_request_could_overwrite_it() {
    let (mut world, mut courier) = farm();
    courier.failure = Some(DeliveryFailure::Unavailable);
    let run = world.push("c1");
    courier.deliver(&mut world);
    let given_up = world.now;
    courier.failure = None;
    end_with(&mut world, run, failure("no", &[]));
    courier.wait(&mut world, 2 * MINUTE);
    assert_eq!(courier.statuses("c1"), ["Failed in source: no"; 2]);
    assert!(courier.received[1].at >= given_up + REPEAT_AFTER);
}

#[test]
fn a_state_that_changes_during_its_delivery_is_delivered_after_it() {
    let (mut world, mut courier) = farm();
    let run = world.push("c1");
    let in_flight = courier.send(&world);
    end_with(&mut world, run, failure("no", &[]));
    assert_eq!(courier.send(&world), []);
    courier.record(&mut world, in_flight);
    courier.deliver(&mut world);
    assert_eq!(
        courier.statuses("c1"),
        ["Reading the pipeline", "Failed in source: no"]
    );
}

#[test]
fn a_cancelled_run_does_not_replace_the_result_of_its_commit() {
    let (mut world, mut courier) = farm();
    world.farm(Command::RaiseVersion { to: VERSION });
    world.push("c1");
    courier.settle(&mut world);
    let run = push_to(&mut world, "other", "c1");
    courier.deliver(&mut world);
    let reason = String::new();
    world.farm(Command::CancelRun { run, reason });
    courier.deliver(&mut world);
    assert_eq!(courier.status("c1"), "Rolled out web:1");
}

/// The commits with which the source task of a push compares it, and that task's lease.
fn comparisons(world: &mut World, commit: &str) -> (Option<Vec<String>>, LeaseToken) {
    let run = world.push(commit);
    let token = world.lease(run);
    match world.ledger.assignment(token).expect("work").work {
        WorkOrder::Source {
            origin: RunOrigin::Git { before, .. },
            compare_with,
            ..
        } => (
            before.map(|before| [vec![before], compare_with].concat()),
            token,
        ),
        other => panic!("{other:?}"),
    }
}

#[test]
fn path_filters_see_every_change_since_the_last_successful_run() {
    let (mut world, _) = farm();
    world.farm(Command::RaiseVersion { to: VERSION });
    let mut push = |commit: &str, outcome: Option<AttemptOutcome>| {
        let (commits, token) = comparisons(&mut world, commit);
        let outcome = outcome.unwrap_or_else(|| {
            let work = world.ledger.assignment(token).expect("work").work;
            AttemptOutcome::Succeeded(Box::new(world.carry_out(token, work)))
        });
        world
            .worker(token, TaskReport::Finished(outcome))
            .expect("accepted");
        world.settle();
        commits.map_or_else(|| "everything".to_owned(), |commits| commits.join(" "))
    };
    assert_eq!(push("c1", Some(failure("no", &[]))), "everything");
    assert_eq!(push("c2", None), "everything");
    assert_eq!(push("c3", Some(skipped())), "c2");
    assert_eq!(push("c4", Some(skipped())), "c3 c2");
    assert_eq!(push("c5", Some(failure("no", &[]))), "c4 c2");
    assert_eq!(push("c6", None), "c5 c4 c2");
    assert_eq!(push("c7", None), "c6");
}

#[test]
fn a_merge_queue_gets_the_status_of_pull_requests_and_publishes_nothing() {
    const QUEUE: &str = "gh-readonly-queue/main/pr-7-c0ffee";
    let (mut world, mut courier) = farm();
    let is_watched = |world: &World, branch: &str| {
        let spec = &world
            .ledger
            .repositories()
            .get("web")
            .expect("declared")
            .spec;
        world.ledger.watches_branch(spec, branch)
    };
    declare(&mut world, |spec| spec.pull_requests = true);
    assert!(
        !is_watched(&world, QUEUE),
        "cluster version 4 would publish it"
    );
    world.farm(Command::RaiseVersion { to: VERSION });
    declare(&mut world, |spec| spec.branches = vec!["main".to_owned()]);
    assert!(is_watched(&world, QUEUE));
    assert!(!is_watched(&world, "gh-readonly-queue/next/pr-7-c0ffee"));
    push_to(&mut world, QUEUE, "c1");
    courier.settle(&mut world);
    assert!(world.ledger.runs().is_empty() && world.ledger.versions().is_empty());
    let subjects: Vec<&OutboxSubject> = world
        .ledger
        .outbox()
        .keys()
        .map(|key| &key.subject)
        .collect();
    let (commit, context) = ("c1".to_owned(), "oast/web/pr".to_owned());
    assert_eq!(
        subjects,
        [&OutboxSubject::Commit {
            commit,
            context,
            pull_request: None
        }]
    );
    declare(&mut world, |spec| {
        (spec.branches, spec.pull_requests) = (Vec::new(), false)
    });
    assert!(!is_watched(&world, QUEUE));
}

#[test]
fn on_azure_devops_each_pull_request_of_a_commit_gets_its_result() {
    let (mut world, mut courier) = farm();
    world.farm(Command::RaiseVersion { to: VERSION });
    report_to(&mut world, GitHostKind::AzureDevops);
    declare(&mut world, |spec| {
        spec.url = "https://dev.azure.com/acme/shop/_git/web".to_owned();
        spec.pull_requests = true;
    });
    let head = |number: u64| PullRequestHead {
        number,
        target_branch: "main".to_owned(),
        ..PullRequestHead::default()
    };
    let scan =
        OtherRefsScan::PullRequests([1, 2].map(|number| (head(number), "c1".to_owned())).into());
    let since = world.ledger.seq();
    report(&mut world, &scan, since);
    courier.settle(&mut world);
    let results = world
        .ledger
        .outbox()
        .iter()
        .map(|(_, entry)| match &entry.message {
            OutboxMessage::Run(run) => (run.pull_request, delivery::describe_run(run)),
            other => panic!("{other:?}"),
        });
    let passed = |number: u64| (Some(number), "Passed".to_owned());
    assert_eq!(results.collect::<Vec<_>>(), [passed(1), passed(2)]);
}

#[test]
fn a_run_that_only_publishes_is_not_called_rolled_out() {
    let (mut world, mut courier) = farm();
    world.farm(Command::RaiseVersion { to: VERSION });
    let backup = back_up(&mut world);
    restore(&mut world, &backup);
    world.push("c1");
    courier.settle(&mut world);
    decide(&mut world, None, false);
    courier.settle(&mut world);
    let number = world.ledger.next_number(0);
    assert_eq!(courier.status("c1"), format!("Published web:{number}"));
}
