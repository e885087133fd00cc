//! Which events reach which rules.

use super::*;
use crate::state::tests::teams::secret_values;

fn farm(rules: &str) -> (World, Courier) {
    let mut world = running_farm();
    notify(&mut world, rules);
    (world, Courier::default())
}

fn break_branch(world: &mut World, commit: &str) {
    let run = world.push(commit);
    end_with(
        world,
        run,
        failure("it failed", &["a line", "error: the cause"]),
    );
}

fn poll(world: &mut World, problem: &str) {
    world.farm(Command::ObserveRefs {
        repository: name("web"),
        refs: BTreeMap::new(),
        looked: RefLookup {
            poll_error: Some(problem.into()),
            ..RefLookup::default()
        },
        trace: None,
    });
}

#[test]
fn an_approval_names_its_commit_and_links_to_its_rollout() {
    let (mut world, mut courier) = farm(ONE_RULE);
    require_approval(&mut world);
    world.author = Some("Ann <ann@example.com>".to_owned());
    world.push("0123456789abcdef");
    courier.settle(&mut world);
    let rollout = world.ledger.rollouts().keys().next().expect("open");
    let expected = NoticeText {
        title: "Approval needed: web:2 on fleet web-prod".to_owned(),
        lines: vec!["Commit: 0123456789ab by Ann".to_owned()],
        path: format!("/rollouts/{rollout}"),
    };
    steer(&mut world, RolloutControl::Approve);
    courier.settle(&mut world);
    courier.wait(&mut world, MINUTE);
    assert_eq!(courier.notices(), [expected]);
}

#[test]
fn an_approval_that_an_outage_has_outlasted_says_so() {
    let (mut world, mut courier) = farm(ONE_RULE);
    require_approval(&mut world);
    world.push("c2");
    world.settle();
    steer(&mut world, RolloutControl::Approve);
    courier.settle(&mut world);
    let lines = courier.notices().remove(0).lines;
    assert!(
        lines[1].contains("the state has changed since"),
        "{lines:?}"
    );
}

#[test]
fn a_pause_and_the_rollback_after_it_arrive_in_order() {
    let (mut world, mut courier) =
        farm("[{ name: ops, teams: { secret: db }, events: [paused, rollback] }]");
    world.rollouts[0].on_failure = OnFailure::Pause;
    world.bad = Some(world.version(2));
    world.push("c2");
    world.settle();
    let rollout = *world.ledger.rollouts().keys().next().expect("paused");
    world.farm(Command::AbortRollout {
        rollout,
        reason: Default::default(),
        errored: false,
    });
    world.settle();
    courier.wait(&mut world, MINUTE);
    let expected = [
        "Rollout paused: web:2 on fleet web-prod",
        "Rolled back: fleet web-prod from web:2 to web:1",
    ];
    assert_eq!(courier.titles(), expected);
    assert!(
        courier
            .notices()
            .iter()
            .all(|it| it.lines[0] == "Commit: c2")
    );
}

#[test]
fn a_default_branch_is_announced_when_it_breaks_and_when_it_is_fixed() {
    let (mut world, mut courier) = farm(ONE_RULE);
    for commit in ["c2", "c3", "c4"] {
        break_branch(&mut world, commit);
        courier.wait(&mut world, MINUTE);
    }
    // This run fails only after a newer one has fixed the branch.
    let overtaken = world.push("c5");
    let token = world.lease(overtaken);
    world.push("c6");
    courier.settle(&mut world);
    let late = TaskReport::Finished(failure("late", &[]));
    world.worker(token, late).expect("accepted");
    courier.wait(&mut world, MINUTE);
    let expected = ["Broken: branch main of web", "Fixed: branch main of web"];
    assert_eq!(courier.titles(), expected);
    let lines = ["Commit: c2", "Reason: it failed", "Error: error: the cause"];
    assert_eq!(courier.notices()[0].lines, lines);
}

#[test]
fn repeated_rollbacks_become_one_message_that_counts_them() {
    let (mut world, mut courier) =
        farm("[{ name: ops, email: { secret: db }, events: [rollback] }]");
    for number in 2..=11 {
        world.bad = Some(world.version(number));
        world.push(&format!("c{number}"));
        courier.settle(&mut world);
        courier.wait(&mut world, MINUTE);
    }
    assert_eq!(courier.notices().len(), NOTICE_BURST);
    courier.wait(&mut world, 30 * MINUTE);
    let last = courier.notices().remove(NOTICE_BURST);
    assert_eq!(
        last.title,
        "Rolled back: fleet web-prod from web:11 to web:1"
    );
    assert!(
        last.lines
            .last()
            .expect("a line")
            .contains("5 earlier events")
    );
    assert_eq!(courier.notices().len(), NOTICE_BURST + 1);
}

#[test]
fn a_revocation_reaches_the_rules_of_the_fleet_or_its_repository() {
    let (mut world, mut courier) = farm(
        "[{ name: fleet, slack: { secret: db }, fleets: [web-prod] }, { name: source, slack: { secret: db }, repositories: [web] }, { name: other, slack: { secret: db }, fleets: [api] }, { name: approvals, slack: { secret: db }, events: [approval] }]",
    );
    world.farm(Command::RevokeVersion {
        version: world.version(1),
        reason: Some("a leaked key".to_owned()),
    });
    courier.settle(&mut world);
    world.resize(3);
    courier.wait(&mut world, MINUTE);
    let rules = courier.received.iter().map(|it| match &it.key.destination {
        OutboxDestination::Rule { name, .. } => name.as_str(),
        other => other.kind(),
    });
    assert_eq!(rules.collect::<Vec<_>>(), ["fleet", "source"]);
    let notice = courier.notices().remove(0);
    assert_eq!(
        notice.title,
        "Revoked: web:1, which is running on fleet web-prod"
    );
    assert_eq!(notice.path, "/fleets/web-prod");
    assert!(notice.lines.contains(&"Reason: a leaked key".to_owned()));
}

#[test]
fn only_a_repository_that_stays_unreachable_is_announced() {
    let (mut world, mut courier) = farm(ONE_RULE);
    poll(&mut world, "the connection was refused");
    courier.wait(&mut world, MINUTE / 2);
    poll(&mut world, "");
    let overlong = overlong_branch(&"b".repeat(BRANCH_BYTES_MAX + 1));
    poll(&mut world, &overlong.expect("too long"));
    courier.wait(&mut world, 5 * MINUTE);
    assert_eq!(courier.attempts, 0);
    for problem in ["the connection was refused", "no route"] {
        poll(&mut world, problem);
        courier.wait(&mut world, 5 * MINUTE);
    }
    assert_eq!(courier.titles(), ["Unreachable: repository web"]);
    notify(&mut world, "[]");
    let ledger = &world.ledger;
    assert!(ledger.outbox.is_empty() && ledger.topics.is_empty());
}

#[test]
fn a_teams_administrators_change_its_rules_and_nothing_else() {
    let mut world = World::of_version(4);
    let member = |role: TeamRole, team: &str| Principal::user("ann", role, Some(name(team)));
    let command = rules_command(&world, ONE_RULE);
    assert_eq!(command.since(), 4);
    let mut heavier = command.clone();
    if let Command::ApplyResource { resource, .. } = &mut heavier
        && let Resource::Team(spec) = &mut **resource
    {
        spec.weight = 9;
    }
    for (who, command) in [
        (member(TeamRole::Operator, "payments"), &command),
        (member(TeamRole::Admin, "ads"), &command),
        (member(TeamRole::Admin, "payments"), &heavier),
    ] {
        let refused = world.ask(who, None, command.clone());
        assert!(matches!(refused, Err(CommandRejection::Denied(_))));
    }
    for command in [command, rules_command(&world, "[]")] {
        let applied = world.ask(member(TeamRole::Admin, "payments"), None, command);
        assert!(matches!(applied, Ok(CommandReply::Revision(_))));
    }
}

#[test]
fn a_rules_secret_reaches_no_step_and_cannot_be_deleted() {
    let mut world = World::of_version(4);
    world.farm(secret_values::store("k", "x", None));
    let run = world.push("c1");
    world.work();
    let token = world.lease(run);
    let bake = world.ledger.assignment(token).expect("leased");
    assert!(world.ledger.may_receive_secret(&bake, &name("db")));
    notify(&mut world, ONE_RULE);
    assert!(!world.ledger.may_receive_secret(&bake, &name("db")));
    let delete = Command::DeleteSecret {
        team: name("payments"),
        name: name("db"),
    };
    let refused = world.ask(Principal::farm(), None, delete);
    assert!(matches!(refused, Err(CommandRejection::WrongState(why)) if why.contains("`ops`")));
}

#[test]
fn mistakes_in_rules_are_explained() {
    for (rules, expected) in [
        ("[{ name: a }]", "slack"),
        (
            "[{ name: a, slack: { secret: s }, email: { secret: e } }]",
            "only one kind",
        ),
        (
            "[{ name: a, slack: 'https://example.com/x' }]",
            "not its value",
        ),
        ("[{ name: a, webhook: { secret: s } }]", "requires a key"),
        (
            "[{ name: a, slack: { secret: s }, signingKey: { secret: k } }]",
            "are signed",
        ),
        (
            "[{ name: a, slack: { secret: s }, events: [merged] }]",
            "merged",
        ),
        (
            "[{ name: a, slack: { secret: s } }, { name: a, teams: { secret: t } }]",
            "two rules",
        ),
    ] {
        let parsed = resource::parse_resources("team.yaml", &team_file(rules)).into_result();
        let problems = format!("{:?}", parsed.expect_err(rules));
        assert!(problems.contains(expected), "{problems}");
    }
}
