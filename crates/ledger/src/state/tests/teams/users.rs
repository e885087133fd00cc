//! User names, and the provider accounts that hold them.

use oast_model::audit::AuditRecord;
use oast_model::codec;

use super::boundary::{forbids, of};
use crate::state::tests::runs::revoked::admin;
use crate::state::tests::*;

type Answer = Result<CommandReply, CommandRejection>;

const ANN: &str = "ann@example.com";

fn account(subject: &str) -> ProviderAccount {
    ProviderAccount {
        issuer: "https://id.example".into(),
        subject: subject.into(),
    }
}

/// A viewer of the whole farm.
fn viewer(user: &str, account: Option<ProviderAccount>) -> UserIdentity {
    UserIdentity {
        farm: Some(TeamRole::Viewer),
        account,
        ..UserIdentity::new(user)
    }
}

fn token(world: &World, person: UserIdentity, role: TeamRole) -> Command {
    let name = format!("session {}", world.ledger.seq());
    Command::CreateToken {
        hash: name.clone(),
        name,
        role,
        team: None,
        ttl_ms: Some(60_000),
        person: Some(person),
    }
}

fn admit(world: &mut World, person: UserIdentity) -> Answer {
    let command = token(world, person, TeamRole::Admin);
    world.ask(Principal::farm(), None, command)
}

pub(crate) fn sign_in(world: &mut World, user: &str, subject: &str) -> Answer {
    admit(world, viewer(user, Some(account(subject))))
}

fn release(world: &mut World, who: Principal, user: &str) -> Answer {
    world.ask(who, None, Command::ReleaseUser { name: user.into() })
}

pub(crate) fn audit_log(world: &World) -> Vec<String> {
    let mut replayed = Ledger::new();
    for (now, request) in &world.log {
        replayed.apply(*now, request.clone());
    }
    let history = replayed.drain().history.into_iter();
    let records = history.filter(|record| record.kind == AUDIT).map(|record| {
        let record: AuditRecord = codec::decode(&record.bytes).expect("an audit record");
        format!("{} {}", record.what, record.object)
    });
    records.collect()
}

#[test]
fn a_name_belongs_to_the_first_account_that_signs_in_with_it() {
    let mut world = World::of_version(4);
    sign_in(&mut world, ANN, "1").expect("a free name");
    sign_in(&mut world, "Ann@example.com", "1").expect("her own name");
    for spelling in [ANN, "ANN@Example.com"] {
        assert!(forbids(&sign_in(&mut world, spelling, "2")), "{spelling}");
    }
    let elsewhere = ProviderAccount {
        issuer: "https://other.example".into(),
        ..account("1")
    };
    assert!(forbids(&admit(&mut world, viewer(ANN, Some(elsewhere)))));
    let second_name = sign_in(&mut world, "bob@example.com", "1");
    assert!(forbids(&second_name), "one person would approve twice");
    assert_eq!(world.ledger.name_of(&account("1")), Some(ANN));
    assert_eq!(world.ledger.user_bindings().count(), 1);
}

#[test]
fn only_a_member_binds_a_name_and_only_from_cluster_version_4() {
    let mut world = World::of_version(4);
    let command = token(&world, viewer(ANN, Some(account("1"))), TeamRole::Admin);
    assert_eq!(command.since(), 4);
    let answer = world.ask(admin(TeamRole::Admin, None), None, command);
    assert!(matches!(answer, Err(CommandRejection::Denied(_))));
    assert_eq!(Command::ReleaseUser { name: ANN.into() }.since(), 4);
}

#[test]
fn a_farm_administrator_releases_a_name_which_ends_its_sessions_and_is_audited() {
    let mut world = World::of_version(4);
    sign_in(&mut world, ANN, "1").expect("a free name");
    let laptop = token(&world, UserIdentity::new(ANN), TeamRole::Admin);
    let farm_admin = || admin(TeamRole::Admin, None);
    world.ask(farm_admin(), None, laptop).expect("created");
    for who in [of("payments"), admin(TeamRole::Operator, None)] {
        let answer = release(&mut world, who, ANN);
        assert!(matches!(answer, Err(CommandRejection::Denied(_))));
    }
    release(&mut world, farm_admin(), "Ann@example.com").expect("released");
    let tokens = world.ledger.tokens().iter();
    let left: Vec<_> = tokens
        .filter_map(|(_, token)| token.person.clone())
        .collect();
    assert_eq!(left, [UserIdentity::new(ANN)]);
    let again = release(&mut world, farm_admin(), ANN);
    assert!(matches!(again, Err(CommandRejection::NotFound { .. })));
    sign_in(&mut world, ANN, "2").expect("the name is free");
    sign_in(&mut world, "new@example.com", "1").expect("so is the account");

    let log = audit_log(&world);
    let bound = "(viewer), binding ann@example.com to subject 1 of https://id.example";
    assert!(log[0].ends_with(bound), "{log:#?}");
    assert!(
        log[1].ends_with("(no role) for ann@example.com"),
        "{log:#?}"
    );
    let released = "released user Ann@example.com from subject 1 of https://id.example";
    assert_eq!(log[2], released);
}

#[test]
fn the_farm_wide_role_of_a_session_is_remembered_across_the_upgrade() {
    let mut world = World::of_version(3);
    let chief = |user: &str| UserIdentity {
        farm: Some(TeamRole::Admin),
        ..UserIdentity::new(user)
    };
    admit(&mut world, chief("ann")).expect("signed in");
    admit(&mut world, viewer("Ann", None)).expect("signed in");
    let job = token(&world, viewer("job", None), TeamRole::Viewer);
    world.farm(job);
    let roles =
        |world: &World| ["ANN", "job", "bob"].map(|user| world.ledger.role_before_upgrade(user));
    assert_eq!(roles(&world), [Some(TeamRole::Admin), None, None]);

    world.farm(Command::RaiseVersion { to: 4 });
    assert_eq!(world.ledger.user_bindings().count(), 0);
    // The next sign-in deletes the expired sessions.
    world.now += Duration::from_secs(3_600);
    admit(&mut world, chief("bob")).expect("signed in");
    sign_in(&mut world, "ann", "1").expect("the name binds now");
    assert_eq!(roles(&world), [Some(TeamRole::Admin), None, None]);
}

#[test]
fn the_tokens_of_a_user_share_their_names_whatever_the_spelling() {
    let mut world = World::of_version(4);
    let mut create = |hash: &str, user: &str| {
        let command = Command::CreateToken {
            hash: hash.into(),
            name: "laptop".into(),
            role: TeamRole::Admin,
            team: None,
            ttl_ms: None,
            person: Some(UserIdentity::new(user)),
        };
        world.ask(admin(TeamRole::Admin, None), None, command)
    };
    create("1", ANN).expect("the first");
    create("2", "bob").expect("another user's");
    for (hash, user) in [("3", "ANN@example.com"), ("4", "Bob")] {
        let answer = create(hash, user);
        assert!(matches!(answer, Err(CommandRejection::WrongState(_))));
    }
    let revoke = Command::RevokeToken {
        name: "BOB/laptop".into(),
        force: false,
    };
    world.farm(revoke);
    assert!(world.ledger.token("1").is_some() && world.ledger.token("2").is_none());
}
