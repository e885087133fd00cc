//! The order of a run's fleets, and fleets' own rollout policies.

mod after;
mod obstacles;

use oast_model::admission::UnmetRule;
use oast_model::audit::AuditRecord;
use oast_model::codec;
use oast_model::pipeline::{ApprovalGate, ApprovalTime, RolloutGate, RolloutSpec};
use oast_model::reason::FleetOutcome::{
    self, Failed, Pending, RollingOut, Skipped, Succeeded, Waiting,
};
use oast_model::task::EndStatus;

use crate::state::tests::*;

type Reply = Result<CommandReply, CommandRejection>;

const TRIAL: &str = "trial";
const LIVE: &str = "web-prod";
const MINUTE: Duration = Duration::from_secs(60);

fn user(role: TeamRole) -> Principal {
    Principal::user(role.as_str(), role, Some(name("payments")))
}

/// A fleet that follows `stable`, except the trial fleet, with the policy that YAML describes.
fn declaration(fleet: &str, count: u32, policy: &str) -> Command {
    let port = 9000 + fleet.bytes().map(u16::from).sum::<u16>();
    let channel = if fleet == TRIAL {
        "candidate"
    } else {
        "stable"
    };
    let policy = match policy {
        "" => String::new(),
        keys => format!(", rollout: {{ {keys} }}"),
    };
    let text = format!(
        "{{ apiVersion: oast/v1, kind: Fleet, name: {fleet}, spec: {{ team: payments, provider: local, sets: [{{ name: a, count: {count} }}], listen: \"127.0.0.1:{port}\", serve: {{ port: 80 }}, health: {{ http: {{ port: 80 }} }}, channel: {{ image: web, channel: {channel} }}{policy} }} }}"
    );
    let parsed = resource::parse_resources("farm.yaml", &text).into_result();
    Command::ApplyResource {
        resource: Box::new(parsed.expect("a valid fleet").remove(0)),
        expected: None,
    }
}

/// A farm whose pipeline rolls out to these fleets. A `*` marks a parallel one.
fn farm(fleets: &[&str], live_policy: &str) -> World {
    let mut world = World::new(2);
    world.farm(Command::RaiseVersion { to: VERSION });
    for other in [TRIAL, "east", "west"] {
        world.farm(declaration(other, 2, ""));
    }
    world.farm(declaration(LIVE, 2, live_policy));
    let template = world.rollouts[0].clone();
    let spec = |fleet: &&str| RolloutSpec {
        fleet: name(fleet.trim_end_matches('*')),
        parallel: fleet.ends_with('*'),
        ..template.clone()
    };
    world.rollouts = fleets.iter().map(spec).collect();
    world
}

impl World {
    fn record_of(&self, fleet: &str) -> &FleetRecord {
        self.ledger.fleets().get(fleet).expect("declared")
    }

    fn active_on(&self, fleet: &str) -> Option<&Rollout> {
        self.ledger.rollouts().get(&self.record_of(fleet).active?)
    }

    fn publish_commit(&mut self, commit: &str) -> RunId {
        let run = self.push(commit);
        while self.work() {}
        run
    }

    /// Runs a branch of a Repository whose default branch is `main`, declaring it if necessary.
    fn publish_branch(&mut self, repository: &str, branch: &str) {
        let web = self.ledger.repositories().get("web").expect("declared");
        let spec = resource::RepositorySpec {
            name: name(repository),
            url: format!("http://127.0.0.1/git/{repository}.git"),
            default_branch: Some("main".to_owned()),
            ..web.spec.clone()
        };
        let submit = SubmitRun {
            repository: Some(spec.name.clone()),
            origin: RunOrigin::Git {
                url: spec.url.clone(),
                branch: branch.to_owned(),
                commit: format!("c{}", self.ledger.seq()),
                before: None,
                credentials: None,
                reference: Default::default(),
            },
            ..submission(b"")
        };
        self.farm(Command::ApplyResource {
            resource: Box::new(Resource::Repository(spec)),
            expected: None,
        });
        self.farm(Command::SubmitRun(submit));
        while self.work() {}
    }

    /// Makes later runs publish `image` and start from the newest version of `base`.
    fn build(&mut self, image: &str, base: Option<&str>) {
        self.image = name(image);
        self.from = base.map_or_else(
            || pipeline().bake.from,
            |base| BaseImage::Image {
                image: name(base),
                channel: name("candidate"),
            },
        );
    }

    /// The rule by which the live fleet excludes a version of `web`.
    fn objection_to(&self, number: u32) -> Option<UnmetRule> {
        let live = self.record_of(LIVE);
        let request = live.manual_request(self.version(number), "ann");
        match self.ledger.policy_verdict(live, &request, self.now) {
            PolicyVerdict::Admit => None,
            PolicyVerdict::Wait(PolicyWait { objection, .. })
            | PolicyVerdict::Refuse(objection) => Some(objection.rule),
        }
    }

    fn publish_upload(&mut self) -> RunId {
        let CommandReply::Run(run) = self.farm(Command::SubmitRun(submission(b"local"))) else {
            panic!("no run")
        };
        while self.work() {}
        run
    }

    /// Ends a fleet's rollout, as the leader does when no instance is left to change.
    fn conclude_on(&mut self, fleet: &str) {
        let rollout = self.active_on(fleet).expect("a rollout").id;
        self.farm(Command::ConcludeRollout {
            rollout,
            debt: Vec::new(),
            skipped: Vec::new(),
            generation: None,
        });
    }

    fn reject_on(&mut self, fleet: &str) {
        let rollout = self.active_on(fleet).expect("a rollout").id;
        self.farm(Command::AbortRollout {
            rollout,
            reason: "its gate failed".into(),
            errored: false,
        });
        if self.record_of(fleet).active == Some(rollout) {
            self.conclude_on(fleet);
        }
    }

    fn start_as(&mut self, role: TeamRole, fleet: &str, number: u32, by_hand: ByHand) -> Reply {
        let command = Command::BeginRollout {
            fleet: name(fleet),
            version: Some(self.version(number)),
            by_hand,
        };
        self.ask(user(role), None, command)
    }

    fn start_on(&mut self, fleet: &str, number: u32) -> Reply {
        self.start_as(TeamRole::Operator, fleet, number, ByHand::default())
    }

    fn start_queued_on(&mut self, fleet: &str) -> Reply {
        let command = Command::BeginRollout {
            fleet: name(fleet),
            version: None,
            by_hand: ByHand {
                requested: true,
                ..ByHand::default()
            },
        };
        self.ask(Principal::farm(), None, command)
    }

    fn promote_to_stable(&mut self, number: u32) -> String {
        let command = Command::MoveChannel {
            image: name("web"),
            channel: name("stable"),
            number: Some(number),
            pinned: false,
        };
        match self.ask(user(TeamRole::Operator), None, command) {
            Ok(CommandReply::Moved { fleets, .. }) => fleets.join("\n"),
            other => panic!("not moved: {other:?}"),
        }
    }

    fn steer_live(&mut self, who: Principal, what: RolloutControl) -> Reply {
        let command = Command::SteerRollout {
            rollout: self.active_on(LIVE).expect("a rollout").id,
            what,
            reason: String::new(),
        };
        self.ask(who, None, command)
    }

    fn stable_number(&self) -> Option<u32> {
        let image = self.ledger.images().get("web").expect("published");
        image.channels.get("stable").copied()
    }

    pub(super) fn replayed_history(&self) -> Vec<HistoryRecord> {
        let mut ledger = Ledger::new();
        for (now, request) in &self.log {
            ledger.apply(*now, request.clone());
        }
        ledger.drain().history
    }

    /// The run as a member reads it back.
    fn stored_run(&self, id: RunId) -> Run {
        if let Some(open) = self.ledger.runs().get(&id) {
            return codec::decode(&codec::encode(open)).expect("readable");
        }
        let history = self.replayed_history();
        let record = history.iter().find(|one| one.kind == RUN && one.id == id.0);
        let record = codec::decode::<RunRecord>(&record.expect("ended").bytes);
        record.expect("readable").run
    }

    fn outcomes_of(&self, id: RunId) -> Vec<FleetOutcome> {
        let run = self.stored_run(id);
        run.fleets().iter().map(|one| one.outcome).collect()
    }

    fn reason_of(&self, id: RunId) -> String {
        self.stored_run(id).reason.expect("ended").to_string()
    }

    pub(crate) fn newest_audit_record(&self) -> AuditRecord {
        let history = self.replayed_history();
        let record = history.iter().rfind(|one| one.kind == AUDIT);
        codec::decode(&record.expect("audited").bytes).expect("readable")
    }
}

fn unmet(reply: Reply) -> UnmetRule {
    match reply {
        Err(CommandRejection::Policy(objection)) => objection.rule,
        other => panic!("not excluded: {other:?}"),
    }
}

fn as_rollback() -> ByHand {
    ByHand {
        again: true,
        rollback: true,
        ..ByHand::default()
    }
}

#[test]
fn fleets_roll_out_in_order_and_parallel_ones_together() {
    let mut world = farm(&[TRIAL, "east*", "west*", LIVE], "");
    let run = world.publish_commit("c1");
    assert_eq!(
        world.outcomes_of(run),
        [RollingOut, Pending, Pending, Pending]
    );
    world.conclude_on(TRIAL);
    world.start_queued_on("west").expect("queued with east");
    world.conclude_on("east");
    assert_eq!(
        world.outcomes_of(run),
        [Succeeded, Succeeded, RollingOut, Pending]
    );
    world.conclude_on("west");
    world.conclude_on(LIVE);
    let run = world.stored_run(run);
    assert_eq!(run.ending, Some(EndStatus::Succeeded));
    let turns: Vec<u32> = run.fleets().iter().map(|one| one.turn).collect();
    assert_eq!(turns, [1, 2, 2, 3]);
}

#[test]
fn a_failure_skips_the_later_fleets_and_the_run_names_every_result() {
    let mut world = farm(&["east*", "west*", TRIAL, LIVE], "");
    let run = world.publish_commit("c1");
    world.start_queued_on("west").expect("queued with east");
    world.reject_on("east");
    assert_eq!(
        world.outcomes_of(run),
        [Failed, RollingOut, Skipped, Skipped]
    );
    world.conclude_on("west");
    let reason = world.reason_of(run);
    let results = "(east failed, west succeeded, trial skipped, web-prod skipped)";
    assert!(
        reason.contains("its gate failed") && reason.ends_with(results),
        "{reason}"
    );
    assert_eq!(world.record_of(LIVE).target, None);
}

#[test]
fn a_new_rollout_replaces_an_older_queued_request_instead_of_overtaking_it() {
    let mut world = farm(&["east*", "west*"], "");
    let older = world.publish_commit("c1");
    assert_eq!(world.outcomes_of(older), [RollingOut, Waiting]);
    world.rollouts.remove(0);
    world.publish_commit("c2");
    world.conclude_on("west");
    assert_eq!(world.outcomes_of(older), [RollingOut, Failed]);
    assert_eq!(world.record_of("west").good, Some(world.version(2)));
    assert!(world.active_on("west").is_none());
}

#[test]
fn a_pipeline_adds_gates_to_the_policy_and_changes_nothing_else() {
    let policy = "strategy: { soak: 9m }, onFailure: pause, gates: [{ approval: { people: 2 } }]";
    let mut world = farm(&[LIVE], policy);
    let lenient = RolloutGate::Approval(ApprovalGate {
        people: 1,
        by_others: false,
        when: ApprovalTime::After,
    });
    world.rollouts[0].gates = vec![lenient.clone()];
    let run = world.publish_upload();
    let rollout = world.active_on(LIVE).expect("started");
    assert_eq!(rollout.strategy.soak.duration(), 9 * MINUTE);
    assert_eq!(rollout.on_failure, OnFailure::Pause);
    assert_eq!((rollout.gates.len(), rollout.required_approvals()), (2, 2));
    assert!(world.stored_run(run).fleets()[0].reason.is_some());
    for what in [RolloutControl::Promote, RolloutControl::PromoteAll] {
        let skipped = world.steer_live(user(TeamRole::Operator), what);
        assert!(matches!(skipped, Err(CommandRejection::Denied(_))));
    }
    let skipped = world.steer_live(user(TeamRole::Admin), RolloutControl::PromoteAll);
    assert_eq!(skipped, Ok(CommandReply::Done));

    for approver in ["ann", "bo"] {
        let who = Principal::user(approver, TeamRole::Operator, Some(name("payments")));
        let approved = world.steer_live(who, RolloutControl::Approve);
        assert_eq!(approved, Ok(CommandReply::Done));
    }

    // A gate that the administrator removes is not remembered as the pipeline's.
    world.conclude_on(LIVE);
    world.farm(declaration(LIVE, 2, "onFailure: pause"));
    world.rollouts.clear();
    world.publish_commit("c2");
    world.start_on(LIVE, 2).expect("admitted");
    assert_eq!(world.active_on(LIVE).expect("started").gates, [lenient]);
}

#[test]
fn an_early_approval_comes_before_any_batch_and_does_not_count_twice() {
    let mut world = farm(
        &[LIVE],
        "gates: [{ approval: { when: before } }, { approval: {} }]",
    );
    world.publish_commit("c1");
    for batches in [0, 1] {
        world.settle();
        let rollout = world.active_on(LIVE).expect("it waits");
        assert!(rollout.awaits_approval());
        assert_eq!(rollout.batches.len(), batches);
        let approved = world.steer_live(user(TeamRole::Operator), RolloutControl::Approve);
        assert_eq!(approved, Ok(CommandReply::Done));
    }
    world.settle();
    assert_eq!(world.record_of(LIVE).good, Some(world.version(1)));
}

#[test]
fn resuming_a_failed_batch_skips_neither_its_soak_nor_the_approval() {
    let mut world = farm(&[LIVE], "");
    let policy = "onFailure: pause, gates: [{ approval: {} }]";
    world.farm(declaration(LIVE, 1, policy));
    world.publish_commit("c1");
    assert!(world.reconcile() && world.work());
    let rollout = world.active_on(LIVE).expect("it soaks").id;
    world.farm(Command::JudgeBatch {
        rollout,
        batch: 0,
        open: false,
        reason: "too many errors".into(),
        readings: Vec::new(),
        undecided: false,
    });
    let resumed = world.steer_live(user(TeamRole::Operator), RolloutControl::Resume);
    assert_eq!(resumed, Ok(CommandReply::Done));
    world.settle();
    let rollout = world.active_on(LIVE).expect("it has not succeeded");
    assert!(rollout.awaits_approval());
}

#[test]
fn a_fleet_without_instances_is_approved_before_the_version_becomes_its_own() {
    let mut world = farm(&[LIVE], "");
    world.farm(declaration(LIVE, 0, "gates: [{ approval: {} }]"));
    world.publish_commit("c1");
    world.settle();
    assert!(world.active_on(LIVE).is_some_and(Rollout::awaits_approval));
}

#[test]
fn a_fleet_whose_instances_are_all_protected_is_approved_too() {
    let mut world = farm(&[LIVE], "");
    world.publish_commit("c1");
    world.settle();
    world.farm(declaration(LIVE, 2, "gates: [{ approval: {} }]"));
    for instance in &mut world.seen.instances {
        instance.protected = Some("it is being debugged".to_owned());
    }
    world.publish_commit("c2");
    world.settle();
    assert!(world.active_on(LIVE).is_some_and(Rollout::awaits_approval));
    assert_eq!(world.record_of(LIVE).good, Some(world.version(1)));
    let approved = world.steer_live(user(TeamRole::Operator), RolloutControl::Approve);
    assert_eq!(approved, Ok(CommandReply::Done));
    world.settle();
    assert_eq!(world.record_of(LIVE).good, Some(world.version(2)));
}

#[test]
fn sources_accept_the_listed_repositories_or_the_first_one_that_published_the_image() {
    let mut world = farm(&[], "sources: { branches: [main] }");
    for repository in ["web", "playground", "web"] {
        world.publish_branch(repository, "main");
    }
    let accepted = |world: &World| [1, 2, 3].map(|number| world.objection_to(number).is_none());
    assert_eq!(accepted(&world), [true, false, true]);
    let rule = UnmetRule::Repository {
        repository: Some(name("playground")),
        accepted: vec![name("web")],
    };
    assert_eq!(unmet(world.start_on(LIVE, 2)), rule);
    for (sources, expected) in [
        ("{}", [true, false, true]),
        ("{ repositories: [playground] }", [false, true, false]),
        ("{ repositories: [web, payments/playground] }", [true; 3]),
        ("{ repositories: [web], branches: [next] }", [false; 3]),
    ] {
        world.farm(declaration(LIVE, 2, &format!("sources: {sources}")));
        assert_eq!(accepted(&world), expected, "{sources}");
    }

    // A pipeline that moves to another Repository takes over once its old one is deleted.
    world.build("tools", None);
    for repository in ["old", "new"] {
        world.publish_branch(repository, "main");
    }
    let home = |world: &World| {
        let image = world.ledger.images().get("tools").expect("published");
        image.home.as_ref().map(ToString::to_string)
    };
    assert_eq!(home(&world).as_deref(), Some("old"));
    world.farm(Command::DeleteResource {
        kind: resource::ResourceKind::Repository,
        name: "old".into(),
    });
    world.publish_branch("new", "main");
    assert_eq!(home(&world).as_deref(), Some("new"));
}

#[test]
fn an_ancestor_must_come_from_an_accepted_source_or_its_own_default_branch() {
    let parent: VersionRef = name("base:2");
    let other_branch = UnmetRule::ParentBranch {
        parent: parent.clone(),
        branch: "try".to_owned(),
    };
    let other_repository = UnmetRule::ParentRepository {
        parent,
        repository: Some(name("playground")),
    };
    for (repository, branch, expected) in [
        ("base", "main", None),
        ("base", "release/1", None),
        ("web", "main", None),
        ("base", "try", Some(other_branch)),
        ("playground", "main", Some(other_repository)),
    ] {
        let mut world = farm(&[], "sources: { branches: [\"release/*\"] }");
        world.build("base", None);
        world.publish_branch("base", "main");
        world.publish_branch(repository, branch);
        world.build("runtime", Some("base"));
        world.publish_branch("runtime", "main");
        world.build("web", Some("runtime"));
        world.publish_branch("web", "release/2");
        assert_eq!(world.objection_to(1), expected, "{repository} {branch}");
        // The verdict does not depend on the ancestors' records.
        for ancestor in ["base:2", "runtime:1"] {
            world.ledger.versions.remove(&name::<VersionRef>(ancestor));
        }
        assert_eq!(world.objection_to(1), expected, "{repository} {branch}");
    }
}

#[test]
fn refusals_of_runs_channel_moves_and_queued_requests_are_audited() {
    let mut world = farm(&[TRIAL, LIVE], "after: { fleet: trial, for: 10m }");
    world.publish_commit("c1");
    world.conclude_on(TRIAL);
    world.farm(declaration(LIVE, 2, "sources: { branches: [next] }"));
    world.start_queued_on(LIVE).expect("dropped");
    world.publish_commit("c2");
    world.conclude_on(TRIAL);
    world.promote_to_stable(2);
    let history = world.replayed_history();
    let records = history.iter().filter(|one| one.kind == AUDIT);
    let records = records.map(|one| codec::decode::<AuditRecord>(&one.bytes).expect("readable"));
    let refusals = records.filter(|record| record.refused.contains("branch `main`"));
    let refusals = refusals.map(|record| format!("{}: {}", record.who, record.object));
    assert_eq!(
        refusals.collect::<Vec<_>>(),
        [
            "farm: fleet web-prod to web:1",
            "farm: fleet web-prod to web:2",
            "operator: fleet web-prod to web:2",
        ]
    );
}

#[test]
fn a_commit_that_builds_on_an_upload_counts_as_one() {
    let mut world = farm(&[], "sources: { branches: [main] }");
    world.publish_upload();
    world.from = BaseImage::Image {
        image: name("web"),
        channel: name("candidate"),
    };
    world.publish_commit("c1");
    let parent = world.version(1);
    let rule = unmet(world.start_on(LIVE, 2));
    assert_eq!(rule, UnmetRule::UploadedParent { parent });
}

#[test]
fn sources_are_checked_against_the_run_that_built_the_version() {
    for (policy, from_main, uploaded) in [
        ("sources: {}", true, false),
        (
            "sources: { branches: [\"ma*\"], uploads: true }",
            true,
            true,
        ),
        ("sources: { branches: [release] }", false, false),
        ("after: { fleet: trial }", true, false),
        ("onFailure: pause", true, true),
    ] {
        let mut world = farm(&[TRIAL], policy);
        world.publish_commit("c1");
        world.conclude_on(TRIAL);
        world.publish_upload();
        world.conclude_on(TRIAL);
        for (number, expected) in [(1, from_main), (2, uploaded)] {
            let admitted = world.start_on(LIVE, number).is_ok();
            assert_eq!(admitted, expected, "{policy}: web:{number}");
            if admitted {
                world.conclude_on(LIVE);
            }
        }
    }
}

#[test]
fn a_stricter_policy_evicts_nothing_and_spares_repairs_and_rollbacks() {
    let mut world = farm(&[LIVE], "");
    for _ in 0..2 {
        world.publish_upload();
        world.settle();
    }
    let strict = "after: { fleet: trial }, gates: [{ approval: { when: before } }]";
    world.farm(declaration(LIVE, 3, strict));
    world.seen.instances.remove(0);
    world.settle();
    assert!(world.runs_everywhere(&world.version(2)));
    world.now += 2 * WAY_BACK;
    let back = world.start_as(TeamRole::Operator, LIVE, 1, as_rollback());
    back.expect("exempt");
    world.settle();
    assert!(world.runs_everywhere(&world.version(1)));
    assert_eq!(unmet(world.start_on(LIVE, 2)), UnmetRule::Upload);
}

#[test]
fn only_an_administrator_overrides_the_policy_once_and_with_an_audited_reason() {
    let mut world = farm(&[], "after: { fleet: trial }, gates: [{ approval: {} }]");
    world.publish_commit("c1");
    world.publish_commit("c2");
    let because = |reason: &str| ByHand {
        override_reason: Some(reason.to_owned()),
        ..ByHand::default()
    };
    let denied = world.start_as(TeamRole::Operator, LIVE, 1, because("outage"));
    assert!(matches!(denied, Err(CommandRejection::Denied(_))));
    assert!(
        world
            .start_as(TeamRole::Admin, LIVE, 1, because(" "))
            .is_err()
    );
    let started = world.start_as(TeamRole::Admin, LIVE, 1, because("outage"));
    started.expect("overridden");
    assert!(world.active_on(LIVE).expect("started").gates.is_empty());
    let record = world.newest_audit_record();
    assert!(record.what.starts_with("overrode") && record.reason == "outage");
    world.conclude_on(LIVE);
    unmet(world.start_as(TeamRole::Admin, LIVE, 2, ByHand::default()));
}

#[test]
fn only_an_administrator_changes_the_policy_and_the_audit_log_says_how() {
    let mut world = farm(
        &[],
        "after: { fleet: trial, for: 1h }, gates: [{ approval: {} }]",
    );
    let change = declaration(LIVE, 0, "strategy: { soak: 5s }");
    let delete = Command::DeleteResource {
        kind: resource::ResourceKind::Fleet,
        name: LIVE.into(),
    };
    for (command, expected) in [
        (
            change,
            "rollout policy changed: removed gate approval (by 1, after the first batch); after: trial for 1h -> none; strategy.soak: 30s -> 5s; sets[0].count: 2 -> 0",
        ),
        (delete, "rollout policy removed: strategy.soak: 5s -> 30s"),
    ] {
        let denied = world.ask(user(TeamRole::Operator), None, command.clone());
        assert!(matches!(denied, Err(CommandRejection::Denied(_))));
        world
            .ask(user(TeamRole::Admin), None, command)
            .expect("allowed");
        assert_eq!(world.newest_audit_record().reason, expected);
    }
}

#[test]
fn success_moves_the_followed_channel_and_promotion_keeps_the_failure_action() {
    let mut world = farm(&[LIVE], "");
    world.rollouts[0].on_failure = OnFailure::Pause;
    world.publish_commit("c1");
    assert_eq!(world.stable_number(), None);
    world.conclude_on(LIVE);
    assert_eq!(world.stable_number(), Some(1));
    assert_eq!(world.record_of("east").target, None);
    world.publish_commit("c2");
    world.reject_on(LIVE);
    assert_eq!(world.stable_number(), Some(1));

    world.rollouts.clear();
    world.publish_commit("c3");
    world.promote_to_stable(3);
    world.start_queued_on(LIVE).expect("queued with east");
    let rollout = world.active_on(LIVE).expect("started");
    assert_eq!(rollout.on_failure, OnFailure::Pause);
    world.conclude_on(LIVE);
    let back = world.start_as(TeamRole::Operator, LIVE, 1, as_rollback());
    back.expect("a rollback");
    world.conclude_on(LIVE);
    assert_eq!(world.stable_number(), Some(1));
}

#[test]
fn a_version_from_before_the_upgrade_has_no_accepted_source() {
    let mut world = World::new(2);
    world.farm(Command::RaiseVersion { to: 3 });
    world.rollouts.clear();
    world.publish_commit("c1");
    let declare = declaration(LIVE, 2, "sources: { branches: [main] }");
    assert_eq!(declare.since(), 4);
    world.farm(Command::RaiseVersion { to: 4 });
    world.farm(declare);
    assert_eq!(unmet(world.start_on(LIVE, 1)), UnmetRule::UnknownSource);
}
