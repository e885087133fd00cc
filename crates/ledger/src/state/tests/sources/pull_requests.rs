//! Pull requests are baked and tested apart from everything that branches produce.

use oast_model::reason::{EndReason, ReasonCode};
use oast_model::task::{EndStatus, PullRequestHead};

use crate::state::tests::runs::cache::chain;
use crate::state::tests::runs::revoked::{STEPS, image, layer};
use crate::state::tests::runs::stages::ended_run;
use crate::state::tests::teams::secret_values;
use crate::state::tests::*;

/// Applies the Repository `web` with a change.
pub(crate) fn declare(world: &mut World, change: impl FnOnce(&mut resource::RepositorySpec)) {
    let record = world.ledger.repositories().get("web").expect("declared");
    let mut spec = record.spec.clone();
    change(&mut spec);
    world.farm(Command::ApplyResource {
        resource: Box::new(Resource::Repository(spec)),
        expected: None,
    });
}

/// Reports a scan that began after `since`. Returns the runs that started, and the last step.
pub(crate) fn report(
    world: &mut World,
    scan: &OtherRefsScan,
    since: Seq,
) -> (Vec<RunId>, ScanStep) {
    let mut runs = Vec::new();
    loop {
        match world.ledger.next_scan_step(&name("web"), scan, since) {
            ScanStep::Report(report) => match world.farm(Command::ObserveOtherRefs(report)) {
                CommandReply::Run(run) => runs.push(run),
                reply => assert_eq!(reply, CommandReply::Done),
            },
            last => return (runs, last),
        }
    }
}

fn farm() -> World {
    let mut world = World::of_version(4);
    declare(&mut world, |spec| spec.pull_requests = true);
    world
}

pub(crate) fn pull(number: u64, commit: &str, is_fork: bool) -> (PullRequestHead, String) {
    let head = PullRequestHead {
        number,
        target_branch: "main".to_owned(),
        is_fork,
        ..PullRequestHead::default()
    };
    (head, commit.to_owned())
}

pub(crate) fn scan(world: &mut World, open: &[(PullRequestHead, String)]) -> Vec<RunId> {
    let since = world.ledger.seq();
    let (runs, last) = report(world, &OtherRefsScan::PullRequests(open.to_vec()), since);
    assert_eq!(last, ScanStep::Done);
    runs
}

fn waits(world: &World, run: RunId) -> bool {
    let run = world.ledger.runs().get(&run).expect("open");
    assert_eq!(run.awaits_permission(), run.tasks.is_empty());
    run.awaits_permission()
}

fn ending(world: &World, run: RunId) -> (EndStatus, EndReason) {
    let run = ended_run(world, run);
    (run.ending.expect("ended"), run.reason.expect("a reason"))
}

/// Uses the commands of this module, for the recorded log.
pub(crate) fn record(world: &mut World) {
    declare(world, |spec| spec.pull_requests = true);
    let run = scan(world, &[pull(1, "p1", true)])[0];
    world.farm(Command::PermitRun { run });
    scan(world, &[]);
}

#[test]
fn a_pull_request_is_baked_but_neither_published_nor_rolled_out() {
    let mut world = farm();
    let run = scan(&mut world, &[pull(7, "p1", false)])[0];
    world.settle();
    let passed = ReasonCode::PullRequestPassed.into();
    assert_eq!(ending(&world, run), (EndStatus::Succeeded, passed));
    let stages = ended_run(&world, run).stages.into_iter();
    let kinds: Vec<StageKind> = stages.map(|stage| stage.kind).collect();
    assert_eq!(kinds, [StageKind::Source, StageKind::Bake]);
    assert!(world.ledger.images().is_empty() && world.deployed.is_empty());
    assert_eq!(scan(&mut world, &[pull(7, "p1", false)]), []);
}

#[test]
fn only_pull_requests_into_watched_branches_of_a_repository_that_asks_for_them_run() {
    let mut world = World::of_version(4);
    assert_eq!(scan(&mut world, &[pull(7, "p1", false)]), []);
    declare(&mut world, |spec| {
        spec.pull_requests = true;
        spec.branches = vec!["release/*".to_owned()];
    });
    assert_eq!(scan(&mut world, &[pull(7, "p1", false)]), []);
}

#[test]
fn a_new_commit_or_target_cancels_the_older_run_and_so_does_closing() {
    let mut world = farm();
    let runs = scan(&mut world, &[pull(7, "p1", false), pull(8, "q1", false)]);
    let second = scan(&mut world, &[pull(7, "p2", false), pull(8, "q1", false)])[0];
    let commit = "p2".to_owned();
    let changed = ReasonCode::PullRequestChanged { commit }.into();
    assert_eq!(ending(&world, runs[0]), (EndStatus::Cancelled, changed));
    assert!(world.ledger.runs().contains(&runs[1]));

    let mut retargeted = pull(7, "p2", false);
    retargeted.0.target_branch = "develop".to_owned();
    let third = scan(&mut world, &[retargeted])[0];
    assert_eq!(ending(&world, second).0, EndStatus::Cancelled);
    let closed = (EndStatus::Cancelled, ReasonCode::PullRequestClosed.into());
    assert_eq!(ending(&world, runs[1]), closed);

    declare(&mut world, |spec| spec.pull_requests = false);
    assert_eq!(ending(&world, third), closed);
    assert!(world.ledger.other_refs.is_empty());
}

#[test]
fn a_late_scan_neither_restores_an_old_head_nor_reopens_nor_closes() {
    let mut world = farm();
    scan(&mut world, &[pull(7, "p1", false), pull(8, "q1", false)]);
    let since = world.ledger.seq();
    let late = OtherRefsScan::PullRequests(vec![pull(7, "p1", false), pull(8, "q1", false)]);
    let current = scan(&mut world, &[pull(7, "p2", false), pull(9, "r1", false)]);
    assert_eq!(
        report(&mut world, &late, since),
        (Vec::new(), ScanStep::Repeat)
    );
    let open: Vec<RunId> = world.ledger.runs().keys().copied().collect();
    assert_eq!(open, current);
}

#[test]
fn each_commit_of_a_fork_waits_for_a_member_of_its_team() {
    let mut world = farm();
    let run = scan(&mut world, &[pull(7, "p1", true)])[0];
    assert!(waits(&world, run) && !world.work());
    let user = |role: TeamRole, team: &str| Principal::user("ann", role, Some(name(team)));
    let mut permit = |who: Principal| world.ask(who, None, Command::PermitRun { run });
    let viewer = permit(user(TeamRole::Viewer, "payments"));
    assert!(matches!(viewer, Err(CommandRejection::Denied(_))));
    let stranger = permit(user(TeamRole::Admin, "ads"));
    assert!(matches!(stranger, Err(CommandRejection::NotFound { .. })));
    assert!(permit(Principal::worker("w1")).is_err());
    let member = || user(TeamRole::Operator, "payments");
    assert_eq!(permit(member()), Ok(CommandReply::Done));
    assert_eq!(permit(member()), Ok(CommandReply::Unchanged));
    assert!(!waits(&world, run));

    let next = scan(&mut world, &[pull(7, "p2", true)])[0];
    assert!(waits(&world, next));
    // The permission for a commit that was replaced does not pass to its successor.
    assert!(
        world
            .ask(member(), None, Command::PermitRun { run })
            .is_err()
    );

    let reason = String::new();
    world.farm(Command::CancelRun { run: next, reason });
    let record = RunRecord {
        run: ended_run(&world, next),
        tasks: Vec::new(),
    };
    let retry = RetryRun::of(&record, None).expect("it has ended");
    let CommandReply::Run(retry) = world.farm(Command::RetryRun(Box::new(retry))) else {
        panic!("no run")
    };
    assert!(waits(&world, retry));
}

#[test]
fn a_pull_request_gets_only_marked_secrets_and_a_fork_none() {
    let text = STEPS.replace(
        "run: first",
        "{ run: first, secrets: [{ name: db, env: DB }] }",
    );
    for (marks, is_fork, expected) in [
        (&[None][..], false, 0),
        (&[Some(true)], false, 1),
        (&[Some(true), None], false, 1),
        (&[Some(true), Some(false)], false, 0),
        (&[Some(true)], true, 0),
    ] {
        let mut world = farm();
        for mark in marks {
            let Command::StoreSecret(mut secret) = secret_values::store("k", "v", None) else {
                panic!("another command")
            };
            secret.pull_requests = *mark;
            world.farm(Command::StoreSecret(secret));
        }
        let run = scan(&mut world, &[pull(7, "p1", is_fork)])[0];
        world.farm(Command::PermitRun { run });
        let token = world.read_pipeline(run, &text);
        let assignment = world.ledger.assignment(token).expect("live");
        assert!(assignment.is_pull_request);
        let received = world.ledger.secrets_for(&assignment);
        assert_eq!(received.len(), expected, "{marks:?} {is_fork}");
    }
}

/// Which of the layers a lease finds.
fn found(world: &World, token: LeaseToken, layers: &[CachedLayer; 3]) -> [bool; 3] {
    let view = world.ledger.cache_view(world.ledger.leases().get(&token));
    std::array::from_fn(|step| view.get(step, &layers[step].key).is_some())
}

#[test]
fn the_layers_of_a_pull_request_serve_only_its_later_commits() {
    let (mut world, layers) = (farm(), chain());
    let first = scan(&mut world, &[pull(7, "p1", false)])[0];
    let token = world.read_pipeline(first, STEPS);
    world.steps(token, &layers.each_ref());
    let runs = scan(&mut world, &[pull(7, "p2", false), pull(8, "q1", false)]);
    let push = world.push("c1");
    for (run, expected) in [(runs[0], true), (runs[1], false), (push, false)] {
        let token = world.read_pipeline(run, STEPS);
        assert_eq!(found(&world, token, &layers), [expected; 3]);
    }
}

#[test]
fn a_pull_request_reads_the_layers_of_branches_below_the_first_secret() {
    let mut world = farm();
    let text = STEPS.replace(
        "run: second",
        "{ run: second, secrets: [{ name: db, env: DB }] }",
    );
    let (push, layers) = (world.push("c1"), chain());
    let token = world.read_pipeline(push, &text);
    world.steps(token, &layers.each_ref());
    let run = scan(&mut world, &[pull(7, "p1", false)])[0];
    let token = world.read_pipeline(run, &text);
    assert_eq!(found(&world, token, &layers), [true, true, false]);
}

#[test]
fn a_pull_request_cancels_delays_and_schedules_nothing_of_a_branch() {
    let mut world = farm();
    let group = format!("{STEPS}concurrency: {{ group: deploy, cancelInProgress: true }}\n");
    let push = world.push("c1");
    world.read_pipeline(push, &group);
    let run = scan(&mut world, &[pull(7, "p1", false)])[0];
    let scheduled = group.replace("{ git: {} }", "{ cron: { cron: '@daily' } }");
    let token = world.read_pipeline(run, &scheduled.replace("image: web", "image: base"));
    assert!(world.ledger.runs().contains(&push) && world.ledger.crons().is_empty());

    // Its bake is leased at once, although the pull request names its base image.
    let consumer = world.submit();
    let on_base = STEPS.replace("debian-12", "{ image: base, channel: candidate }");
    world.read_pipeline(consumer, &on_base);
    let base = layer("base", None, "1");
    world.end_task(token, WorkOutput::Baked(image(&[&base])));
    assert_eq!(ending(&world, run).0, EndStatus::Succeeded);
    assert!(world.ledger.runs().contains(&consumer));
}
