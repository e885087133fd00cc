//! Team administrators change their members, and revoke the tokens of those who leave.

use oast_model::resource::{ResourceKind, SettingValue, TeamSpec};

use super::boundary::{apply, forbids, of};
use crate::state::tests::runs::revoked::admin;
use crate::state::tests::*;

type Answer = Result<CommandReply, CommandRejection>;

fn user(name: &str) -> MemberName {
    MemberName::User(name.into())
}

fn command(member: &str, action: MemberAction) -> Command {
    Command::ChangeMember(TeamMemberChange {
        team: name("payments"),
        member: user(member),
        action,
    })
}

fn change(world: &mut World, member: &str, action: MemberAction) -> Answer {
    world.ask(of("payments"), None, command(member, action))
}

fn is_denied(answer: &Answer) -> bool {
    matches!(answer, Err(CommandRejection::Denied(_)))
}

fn team(world: &World) -> TeamSpec {
    world.ledger.teams.get("payments").unwrap().spec.clone()
}

/// Creates an admin token whose hash is its name, and returns its principal.
fn token(
    world: &mut World,
    by: &Principal,
    called: &str,
    team: Option<&str>,
    holder: Option<&str>,
) -> Principal {
    let command = Command::CreateToken {
        hash: called.into(),
        name: called.into(),
        role: TeamRole::Admin,
        team: team.map(name),
        ttl_ms: None,
        person: holder.map(UserIdentity::new),
    };
    world.ask(by.clone(), None, command).expect("allowed");
    let token = world.ledger.token(called).expect("created");
    world.ledger.holder(token).expect("a role")
}

fn tokens_of(world: &World, member: &str) -> Vec<String> {
    let tokens = world
        .ledger
        .tokens_of_member(&name("payments"), &user(member));
    tokens.into_iter().map(|(hash, _)| hash.clone()).collect()
}

/// Two administrators, and the tokens that `lead` has created directly or not.
fn with_tokens() -> World {
    let mut world = World::of_version(4);
    let (root, own) = (
        Principal::user("root", TeamRole::Admin, None),
        Some("payments"),
    );
    apply(
        &mut world,
        root.clone(),
        Resource::Team(TeamSpec::new(name("ads"))),
    )
    .expect("a team");
    for member in ["lead", "dev"] {
        change(&mut world, member, MemberAction::Grant(TeamRole::Admin)).expect("allowed");
    }
    let lead = token(&mut world, &root, "laptop", None, Some("Lead"));
    token(&mut world, &root, "phone", own, Some("lead"));
    token(&mut world, &root, "ci", own, None);
    let bot = token(&mut world, &lead, "bot", own, None);
    let tablet = token(&mut world, &bot, "tablet", own, Some("dev"));
    token(&mut world, &tablet, "last", own, None);
    world
}

pub(crate) fn record(world: &mut World) {
    let grant = command("lead", MemberAction::Grant(TeamRole::Operator));
    world
        .ask(of("payments"), Some("m1"), grant)
        .expect("allowed");
    token(
        world,
        &of("payments"),
        "leads",
        Some("payments"),
        Some("lead"),
    );
    let hashes = BTreeSet::from(["leads".to_owned()]);
    world.farm(Command::RecordTokenUse { hashes });
    change(world, "lead", MemberAction::RemoveAndRevoke).expect("allowed");
    let spec = TeamSpec::new(name("brief"));
    apply(world, Principal::farm(), Resource::Team(spec)).expect("a team");
    let target = prune(ResourceKind::Team, "brief", "brief", 1);
    world
        .ask(admin(TeamRole::Admin, None), None, target)
        .expect("allowed");
}

fn prune(kind: ResourceKind, key: &str, team: &str, revision: u64) -> Command {
    Command::PruneResource(PruneTarget {
        kind,
        key: key.into(),
        team: name(team),
        revision,
    })
}

#[test]
fn only_the_teams_administrators_change_its_members() {
    let mut world = World::of_version(4);
    let grant = command("bob", MemberAction::Grant(TeamRole::Viewer));
    assert_eq!(grant.since(), 4);
    let own = || Some(name("payments"));
    for who in [
        admin(TeamRole::Viewer, own()),
        admin(TeamRole::Operator, own()),
        admin(TeamRole::Operator, None),
        of("ads"),
        Principal::worker("w1"),
    ] {
        assert!(is_denied(&world.ask(who, None, grant.clone())));
    }
    for expected in [CommandReply::Done, CommandReply::Unchanged] {
        assert_eq!(world.ask(of("payments"), None, grant.clone()), Ok(expected));
    }
    change(&mut world, "BOB", MemberAction::Grant(TeamRole::Operator)).expect("the same user");
    assert_eq!(
        team(&world).members,
        [user("bob").with_role(TeamRole::Operator)]
    );
    assert_eq!(world.ledger.teams.get("payments").unwrap().revision, 3);
    change(&mut world, "Bob", MemberAction::Remove).expect("a member");
    let again = change(&mut world, "bob", MemberAction::Remove);
    assert!(matches!(again, Err(CommandRejection::NotFound { .. })));
}

#[test]
fn team_administrators_can_apply_only_member_changes_and_only_from_version_4() {
    for version in [3, 4] {
        let mut world = World::of_version(version);
        let mut spec = team(&world);
        spec.members.push(user("bob").with_role(TeamRole::Admin));
        let answer = apply(&mut world, of("payments"), Resource::Team(spec.clone()));
        assert_eq!(answer.is_ok(), version == 4, "{answer:?}");
        let outsider = apply(&mut world, of("ads"), Resource::Team(spec.clone()));
        spec.weight = 9;
        let heavier = Resource::Team(spec);
        assert!(is_denied(&apply(
            &mut world,
            of("payments"),
            heavier.clone()
        )));
        assert!(is_denied(&outsider));
        assert_eq!(apply(&mut world, of("ads"), heavier), outsider);
    }
}

#[test]
fn only_a_farm_administrator_removes_the_last_administrator() {
    let mut world = World::of_version(4);
    let empty = Resource::Team(team(&world));
    change(&mut world, "lead", MemberAction::Grant(TeamRole::Admin)).expect("allowed");
    for action in [MemberAction::Remove, MemberAction::Grant(TeamRole::Viewer)] {
        assert!(forbids(&change(&mut world, "lead", action)));
    }
    assert!(forbids(&apply(&mut world, of("payments"), empty.clone())));
    apply(&mut world, admin(TeamRole::Admin, None), empty).expect("allowed");
}

#[test]
fn revoking_later_finds_the_tokens_that_the_removal_listed() {
    let mut world = with_tokens();
    assert_eq!(
        tokens_of(&world, "lead"),
        ["bot", "last", "phone", "tablet"]
    );
    change(&mut world, "lead", MemberAction::Remove).expect("allowed");
    assert_eq!(
        tokens_of(&world, "lead"),
        ["bot", "last", "phone", "tablet"]
    );
    let revoke = Command::RevokeToken {
        name: "bot".into(),
        force: false,
    };
    world.ask(of("payments"), None, revoke).expect("allowed");
    assert_eq!(world.newest_audit_record().reason, "created by Lead");
    assert_eq!(tokens_of(&world, "lead"), ["last", "phone", "tablet"]);
    for expected in [CommandReply::Done, CommandReply::Unchanged] {
        assert_eq!(
            change(&mut world, "lead", MemberAction::Revoke),
            Ok(expected)
        );
    }
    let left: Vec<&String> = world.ledger.tokens.keys().collect();
    assert_eq!(left, ["ci", "h", "laptop", "w"]);
}

#[test]
fn listing_a_user_reaches_none_of_their_tokens_outside_the_team() {
    let mut world = with_tokens();
    let chief = Principal::user("chief", TeamRole::Admin, None);
    token(&mut world, &chief, "of-ads", Some("ads"), None);
    token(&mut world, &chief, "of-the-farm", None, None);
    change(&mut world, "chief", MemberAction::Grant(TeamRole::Viewer)).expect("allowed");
    token(&mut world, &chief, "personal", None, Some("chief"));
    assert!(tokens_of(&world, "chief").is_empty());
    let before = world.ledger.tokens.len();
    change(&mut world, "chief", MemberAction::RemoveAndRevoke).expect("allowed");
    assert_eq!(world.ledger.tokens.len(), before);
    assert_eq!(
        world.newest_audit_record().reason,
        "user chief: viewer -> none"
    );
}

#[test]
fn one_audit_record_names_the_roles_and_tokens_that_changed() {
    let mut world = with_tokens();
    let before = world.newest_audit_record().number;
    change(&mut world, "dev", MemberAction::RemoveAndRevoke).expect("allowed");
    let record = world.newest_audit_record();
    assert_eq!(record.number, before + 1);
    assert_eq!(
        record.reason,
        "user dev: admin -> none; revoked token last (created by dev); revoked token tablet (held by dev, created by bot)"
    );
    let mut spec = team(&world);
    let viewers = (0..150).map(|number| user(&format!("a{number}")).with_role(TeamRole::Viewer));
    spec.members.extend(viewers);
    let group = MemberName::Group("web".into());
    spec.members.push(group.with_role(TeamRole::Admin));
    spec.weight = 3;
    apply(
        &mut world,
        admin(TeamRole::Admin, None),
        Resource::Team(spec),
    )
    .expect("allowed");
    let reason = world.newest_audit_record().reason;
    assert!(
        reason.starts_with("group web: none -> admin; user a0: none -> viewer"),
        "{reason}"
    );
    assert!(
        reason.ends_with("; 51 more members; weight: none -> 3"),
        "{reason}"
    );
}

#[test]
fn the_audit_log_has_a_fleets_changed_fields_without_the_values_of_settings() {
    let mut world = World::of_version(4);
    let mut spec = fleet(2);
    let value = SettingValue::Text("hunter2".into());
    spec.settings.env.insert("PASSWORD".into(), value);
    apply(&mut world, of("payments"), Resource::Fleet(spec)).expect("allowed");
    assert_eq!(
        world.newest_audit_record().reason,
        "sets[0].count: 1 -> 2; settings.env.PASSWORD.text added"
    );
}

#[test]
fn only_members_record_the_use_of_a_token() {
    let mut world = with_tokens();
    let used = Command::RecordTokenUse {
        hashes: BTreeSet::from(["ci".to_owned(), "revoked".to_owned()]),
    };
    assert!(is_denied(&world.ask(
        admin(TeamRole::Admin, None),
        None,
        used.clone()
    )));
    assert!(world.ledger.token("ci").unwrap().is_use_due(world.now));
    world.farm(used);
    let token = world.ledger.token("ci").unwrap();
    assert_eq!(token.last_used, Some(world.now));
    assert!(!token.is_use_due(world.now + Duration::from_secs(599)));
    assert!(token.is_use_due(world.now + Duration::from_secs(600)));
}

#[test]
fn pruning_spares_a_resource_that_changed_or_belongs_to_another_team() {
    let mut world = with_tokens();
    let web = |team, revision| prune(ResourceKind::Repository, "web", team, revision);
    let root = admin(TeamRole::Admin, None);
    for who in [root.clone(), of("ads")] {
        let moved = world.ask(who, None, web("ads", 1));
        assert!(matches!(moved, Err(CommandRejection::NotFound { .. })));
    }
    assert!(is_denied(&world.ask(of("ads"), None, web("payments", 1))));
    let changed = world.ask(root, None, web("payments", 7));
    assert!(matches!(changed, Err(CommandRejection::Moved { .. })));
    let own_team = prune(ResourceKind::Team, "ads", "ads", 1);
    assert!(is_denied(&world.ask(of("ads"), None, own_team)));
    world
        .ask(of("payments"), None, web("payments", 1))
        .expect("as listed");
    assert!(world.ledger.repositories.is_empty());
    assert_eq!(world.newest_audit_record().what, "pruned");
}
