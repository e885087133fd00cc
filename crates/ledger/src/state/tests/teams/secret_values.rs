//! Encrypted values, version numbers, restrictions and the signing key.

use crate::state::tests::*;

fn world() -> World {
    let mut world = World::new(1);
    world.farm(Command::RaiseVersion { to: 4 });
    world
}

fn encrypted(key: &str, data: &str) -> Ciphertext {
    Ciphertext {
        key: key.to_owned(),
        data: data.to_owned(),
        sealed_for: None,
    }
}

pub(crate) fn store(key: &str, data: &str, branches: Option<&str>) -> Command {
    Command::StoreSecret(Box::new(StoreSecret {
        scope: SecretScope::Team(name("payments")),
        name: name("db"),
        value: encrypted(key, data),
        branches: branches.map(|branch| vec![branch.to_owned()]),
        pipelines: None,
        pull_requests: None,
        origin: None,
    }))
}

pub(crate) fn withdraw() -> Command {
    Command::MaintainSecrets(Box::new(SecretUpkeep::Withdraw {
        team: name("payments"),
        name: name("db"),
    }))
}

pub(crate) fn signing_key(id: &str, key: &str, cause: KeyChangeCause) -> Command {
    Command::SetSigningKey(Box::new(SigningKeyChange {
        id: id.to_owned(),
        pem: format!("public {id}"),
        private_key: encrypted(key, id),
        cause,
    }))
}

fn delete() -> Command {
    Command::DeleteSecret {
        team: name("payments"),
        name: name("db"),
    }
}

fn rotation(force: bool) -> KeyChangeCause {
    let reason = "due".to_owned();
    KeyChangeCause::Rotation { reason, force }
}

fn user(role: TeamRole, team: Option<&str>) -> Principal {
    Principal::user("ann", role, team.map(name))
}

fn value(world: &World) -> Option<&str> {
    let value = world.ledger.secret_value(&name("payments"), &name("db"));
    value.map(|value| value.data.as_str())
}

fn branches(world: &World) -> Vec<String> {
    let key: (TeamName, SecretName) = (name("payments"), name("db"));
    let record = world.ledger.secrets().get(&key).expect("a secret");
    record.branches.clone()
}

#[test]
fn versions_rise_across_deletions_and_only_the_current_value_is_kept() {
    let mut world = world();
    assert_eq!(world.farm(store("k", "a", None)), CommandReply::Revision(1));
    assert_eq!(world.farm(store("k", "b", None)), CommandReply::Revision(2));
    assert_eq!(value(&world), Some("b"));
    assert_eq!(world.ledger.secret_values().len(), 1);
    world.farm(delete());
    assert!(world.ledger.secret_values().is_empty());
    assert_eq!(world.farm(store("k", "c", None)), CommandReply::Revision(3));
}

#[test]
fn restrictions_outlast_a_vaults_withdrawal_but_not_a_users_fresh_start() {
    let mut world = world();
    let admin = || user(TeamRole::Admin, Some("payments"));
    let restricted = store("k", "a", Some("main"));
    world.ask(admin(), None, restricted).expect("allowed");
    world.farm(withdraw());
    assert_eq!(value(&world), None);
    world
        .ask(admin(), None, store("k", "b", None))
        .expect("allowed");
    assert_eq!(branches(&world), ["main"]);

    world.ask(admin(), None, delete()).expect("allowed");
    world.farm(store("k", "mirrored again", None));
    assert_eq!(branches(&world), ["main"]);

    world.ask(admin(), None, delete()).expect("allowed");
    world
        .ask(admin(), None, store("k", "c", None))
        .expect("allowed");
    assert!(branches(&world).is_empty());
}

#[test]
fn an_import_fills_only_the_current_version_and_replaces_nothing() {
    let mut world = world();
    world.farm(store("k", "first", None));
    world.farm(Command::SetSecret {
        team: name("payments"),
        name: name("db"),
        branches: None,
        pipelines: None,
    });
    assert_eq!(value(&world), None, "version 1 is not served as version 2");
    let attach = |version: u64, data: &str| {
        Command::MaintainSecrets(Box::new(SecretUpkeep::Attach {
            id: SecretVersionId::of_team(&name("payments"), &name("db"), version),
            value: encrypted("k", data),
            replace: false,
        }))
    };
    assert_eq!(world.farm(attach(1, "old")), CommandReply::Unchanged);
    assert_eq!(world.farm(attach(2, "second")), CommandReply::Done);
    assert_eq!(world.farm(attach(2, "late")), CommandReply::Unchanged);
    assert_eq!(value(&world), Some("second"));
}

#[test]
fn another_encryption_key_stores_nothing_until_an_administrator_changes_it() {
    let mut world = world();
    world.farm(signing_key("one", "k", KeyChangeCause::First));
    world.farm(store("k", "a", None));
    for command in [
        store("other", "b", None),
        signing_key("two", "other", rotation(false)),
        signing_key("two", "other", KeyChangeCause::Reencryption),
    ] {
        let refused = world.ask(Principal::farm(), None, command);
        assert!(matches!(refused, Err(CommandRejection::WrongState(_))));
    }
    assert_eq!(value(&world), Some("a"));
    world.farm(signing_key("one", "other", KeyChangeCause::Reencryption));
    world.farm(store("other", "b", None));
    assert_eq!(world.ledger.keyring().public_keys.len(), 1);
}

#[test]
fn only_a_rotation_replaces_the_signing_key_and_every_public_key_stays() {
    let mut world = world();
    let admin = || user(TeamRole::Admin, None);
    let early = world.ask(admin(), None, signing_key("x", "k", rotation(false)));
    assert!(matches!(early, Err(CommandRejection::WrongState(_))));
    world.farm(signing_key("one", "k", KeyChangeCause::First));
    let stray = world.farm(signing_key("stray", "k", KeyChangeCause::First));
    assert_eq!(stray, CommandReply::Unchanged);
    // The second request is a retry, for which the member generated another key.
    for id in ["two", "retry"] {
        let rotate = signing_key(id, "k", rotation(false));
        assert_eq!(
            world.ask(admin(), Some("r"), rotate),
            Ok(CommandReply::Done)
        );
    }
    let back = world.ask(admin(), None, signing_key("one", "k", rotation(true)));
    assert!(matches!(back, Err(CommandRejection::WrongState(_))));
    let keys = world.ledger.keyring().public_keys.iter();
    let ids: Vec<&str> = keys.map(|key| key.id.as_str()).collect();
    assert_eq!(ids, ["one", "two"]);
}

#[test]
fn each_change_needs_its_role() {
    let mut world = world();
    let first = signing_key("one", "k", KeyChangeCause::First);
    let rotate = || signing_key("one", "k", rotation(true));
    for (who, command) in [
        (user(TeamRole::Operator, None), store("k", "a", None)),
        (user(TeamRole::Admin, Some("ads")), store("k", "a", None)),
        (Principal::worker("w"), store("k", "a", None)),
        (user(TeamRole::Admin, None), withdraw()),
        (user(TeamRole::Admin, None), first),
        (user(TeamRole::Admin, Some("payments")), rotate()),
        (user(TeamRole::Operator, None), rotate()),
    ] {
        let refused = world.ask(who, None, command);
        assert!(matches!(refused, Err(CommandRejection::Denied(_))));
    }
    assert_eq!(*world.ledger.keyring(), Keyring::default());
}

#[test]
fn a_team_cannot_fill_the_members_memory_and_commands_print_no_ciphertext() {
    let huge = "x".repeat(crate::state::teams::secret_values::TEAM_BYTES_MAX + 1);
    let command = store("k", &huge, None);
    assert!(!format!("{command:?}").contains("xxx"));
    let refused = world().ask(Principal::farm(), None, command);
    assert!(matches!(refused, Err(CommandRejection::Exhausted(_))));
}
