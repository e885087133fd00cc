//! Members with different directories and keys on one ledger.

use std::fs;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use oast_attest::key::SigningKey;

use super::*;
use crate::api::tests::{BOOTSTRAP, Member};
use crate::provenance::SigningKeySource;

/// What another member would be with this directory and these keys, the preferred one first.
fn member_with(member: &Member, folder: &Path, keys: &[&str]) -> SecretStore {
    let keys: Vec<Secret<String>> = keys.iter().map(|key| Secret::new((*key).into())).collect();
    let keys = SealingKeys::of(&keys);
    SecretStore {
        folder: SecretFolder {
            path: folder.to_owned(),
            keys: keys.clone(),
        },
        keys,
        folder_key: Arc::default(),
        ..member.secrets.clone()
    }
}

fn names(name: &str) -> (TeamName, SecretName) {
    ("payments".parse().unwrap(), name.parse().unwrap())
}

fn value(secrets: &SecretStore, name: &str) -> Result<String, String> {
    let (team, name) = names(name);
    let found = secrets.get(&team, &name).map_err(|err| err.to_string())?;
    Ok(String::from_utf8(found.unwrap().expose().clone()).unwrap())
}

fn update(name: &str, value: &str) -> SecretUpdate {
    let (team, name) = names(name);
    SecretUpdate {
        team,
        name,
        value: Secret::new(value.into()),
        branches: None,
        pipelines: None,
        pull_requests: None,
        origin: None,
    }
}

async fn raise(member: &Member, to: u32) {
    member.lead(Command::RaiseVersion { to }).await;
    member.farm.read().await.unwrap();
}

async fn import(secrets: &SecretStore) -> Result<(), String> {
    let imported = secrets.import().await.map_err(|err| err.to_string());
    secrets.farm.read().await.unwrap();
    imported
}

fn key_id(secrets: &SecretStore) -> String {
    secrets.signing_key().unwrap().public().id()
}

/// A farm with an unencrypted file, an encrypted one and a signature, below cluster version 4.
async fn released_farm() -> Member {
    let member = Member::start().await;
    raise(&member, 2).await;
    member.secret("plain", b"of version 2").await;
    raise(&member, 3).await;
    member.secret("sealed", b"of version 3").await;
    member.seal_audit_log().await;
    member.farm.read().await.unwrap();
    member
}

#[tokio::test(flavor = "multi_thread")]
async fn after_the_import_no_directory_changes_a_secret_or_the_key() {
    let member = released_farm().await;
    let (secrets, key) = (&member.secrets, key_id(&member.secrets));
    raise(&member, 4).await;
    assert_eq!(value(secrets, "plain").unwrap(), "of version 2");
    import(secrets).await.unwrap();
    assert!(!secrets.folder.path.join("payments/plain").exists());
    member.secret("sealed", b"rotated").await;
    assert_eq!(value(secrets, "sealed").unwrap(), "rotated");

    let empty = member_with(&member, &member.folder.path().join("none"), &[BOOTSTRAP]);
    assert_eq!(value(&empty, "plain").unwrap(), "of version 2");
    assert_eq!(value(&empty, "sealed").unwrap(), "rotated");
    assert_eq!(key_id(&empty), key);
    for (_, record) in member.farm.view().records() {
        let text = String::from_utf8_lossy(&record);
        assert!(!text.contains("rotated") && !text.contains("PRIVATE KEY"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_or_foreign_directory_is_never_imported_and_gets_no_key() {
    let member = released_farm().await;
    let path = member.folder.path().join("other");
    let other = member_with(&member, &path, &[BOOTSTRAP]);
    assert!(other.signing_key().unwrap_err().contains("is missing"));
    raise(&member, 4).await;
    let refused = import(&other).await.unwrap_err();
    assert!(refused.contains("has no signing key"), "{refused}");
    assert!(!path.exists());

    fs::create_dir_all(path.join("payments")).unwrap();
    fs::write(other.folder.key_file(), SigningKey::generate().unwrap()).unwrap();
    for name in ["plain", "sealed"] {
        fs::write(path.join("payments").join(name), "foreign").unwrap();
    }
    let refused = import(&other).await.unwrap_err();
    assert!(refused.contains("a different key"), "{refused}");
    assert!(value(&other, "plain").is_err() && other.signing_key().is_err());
    assert!(member.farm.view().secret_values().is_empty());
    import(&member.secrets).await.unwrap();
    assert_eq!(value(&other, "plain").unwrap(), "of version 2");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_that_is_older_than_its_version_is_left_out() {
    let member = released_farm().await;
    let file = member.secrets.folder.path.join("payments/sealed.sealed");
    let long_ago = UNIX_EPOCH + Duration::from_secs(1);
    let file = fs::File::open(file).unwrap();
    file.set_modified(long_ago).unwrap();
    raise(&member, 4).await;
    let refused = import(&member.secrets).await.unwrap_err();
    assert!(refused.contains("older than version 1"), "{refused}");
    assert!(value(&member.secrets, "sealed").is_err());
    let view = member.farm.view();
    assert_eq!(view.secret_values().len(), 1);
    assert!(view.keyring().private_key.is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_value_that_is_set_while_the_version_rises_is_the_one_that_counts() {
    let member = released_farm().await;
    let secrets = &member.secrets;
    let (command, prepared) = secrets.prepare(update("sealed", "new")).await.unwrap();
    let reply = member.lead(command).await;
    raise(&member, 4).await;
    import(secrets).await.unwrap();
    secrets.finish(prepared, &reply).await.unwrap();
    member.farm.read().await.unwrap();
    assert_eq!(value(secrets, "sealed").unwrap(), "new");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_with_a_wrong_encryption_key_says_so_and_changes_nothing() {
    let member = released_farm().await;
    raise(&member, 4).await;
    let wrong = member_with(&member, &member.secrets.folder.path, &["mistaken"]);
    assert!(import(&wrong).await.unwrap_err().contains("encryption key"));
    assert_eq!(member.farm.view().keyring().encryption_key, None);
    import(&member.secrets).await.unwrap();

    let view = member.farm.view();
    assert!(member.secrets.findings(&view).problems().is_empty());
    let problem = wrong.findings(&view).encryption_key.unwrap();
    assert!(problem.contains("`secrets_key_file`"), "{problem}");
    assert!(value(&wrong, "plain").is_err() && wrong.signing_key().is_err());
    assert!(wrong.prepare(update("plain", "lost")).await.is_err());
    assert!(wrong.rotation(String::new(), false).is_err() && wrong.reencryption().is_err());
    assert_eq!(wrong.public_keys().await.unwrap().len(), 1);

    // If the key is lost for good, a forced rotation starts over.
    let forced = wrong.rotation(String::new(), true).unwrap();
    member.lead(forced).await;
    member.farm.read().await.unwrap();
    assert!(wrong.signing_key().is_ok());
    assert!(wrong.prepare(update("plain", "again")).await.is_ok());
    assert_eq!(value(&member.secrets, "plain").unwrap(), "of version 2");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_secrets_of_a_renamed_team_stay_readable_also_under_a_new_key() {
    let member = Member::start().await;
    raise(&member, 4).await;
    let path = member.folder.path().join("none");
    import(&member_with(&member, &path, &[BOOTSTRAP]))
        .await
        .unwrap();
    member.secret("db", b"value").await;
    let ((team, name), to) = (names("db"), "billing".parse::<TeamName>().unwrap());
    let change = oast_ledger::state::Reorganization::Rename {
        team,
        to: to.clone(),
    };
    member.lead(Command::Reorganize(change)).await;
    let both = member_with(&member, &path, &["new", BOOTSTRAP]);
    member.farm.read().await.unwrap();
    assert_eq!(both.get(&to, &name).unwrap().unwrap().expose(), b"value");

    member.lead(both.reencryption().unwrap()).await;
    member.farm.read().await.unwrap();
    both.reencrypt_values().await.unwrap();
    member.farm.read().await.unwrap();
    let new = member_with(&member, &path, &["new"]);
    assert_eq!(new.get(&to, &name).unwrap().unwrap().expose(), b"value");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_farm_needs_no_directory_and_can_change_its_encryption_key() {
    let member = Member::start().await;
    raise(&member, 4).await;
    let path = member.folder.path().join("none");
    let old = member_with(&member, &path, &[BOOTSTRAP]);
    import(&old).await.unwrap();
    member.secret("db", b"value").await;
    member.apply(crate::api::tests::FLEET).await.unwrap();
    let (team, name) = names("db");
    let scope = SecretScope::Fleet(team, "web-prod".parse().unwrap());
    let storing = old.prepare_for_fleet(scope, name, b"of the fleet", None);
    member.lead(storing.await.unwrap()).await;
    let key = key_id(&old);

    let both = member_with(&member, &path, &["new", BOOTSTRAP]);
    assert_eq!(both.findings(&member.farm.view()).warnings.len(), 1);
    member.lead(both.reencryption().unwrap()).await;
    member.farm.read().await.unwrap();
    both.reencrypt_values().await.unwrap();
    let new = member_with(&member, &path, &["new"]);
    let view = member.farm.read().await.unwrap();
    assert_eq!(new.findings(&view), monitor::SecretFindings::default());
    assert_eq!(value(&new, "db").unwrap(), "value");
    let (id, encrypted) = view.secret_values().iter().next_back().unwrap();
    assert_eq!(new.open(id, encrypted).unwrap().expose(), b"of the fleet");
    let mut other = id.clone();
    other.scope = SecretScope::Fleet(id.scope.team().clone(), "web-test".parse().unwrap());
    assert!(new.open(&other, encrypted).is_err());
    assert_eq!(key_id(&new), key);
    assert!(!path.exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_configured_key_is_imported_and_replaced_only_by_a_rotation() {
    let member = Member::start().await;
    raise(&member, 4).await;
    let configured = || SecretStore {
        configured_key: Some(PrivateKeyFile::generate().unwrap()),
        ..member.secrets.clone()
    };
    let id = |secrets: &SecretStore| secrets.configured_key.as_ref().unwrap().key.public().id();
    let (first, second) = (configured(), configured());
    import(&first).await.unwrap();
    assert_eq!(key_id(&second), id(&first));
    assert_eq!(second.findings(&member.farm.view()).warnings.len(), 1);
    let rotation = second.rotation(String::new(), false).unwrap();
    member.lead(rotation).await;
    member.farm.read().await.unwrap();
    assert_eq!(key_id(&first), id(&second));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_instance_authority_outlasts_key_changes_and_is_replaced_only_if_it_is_lost() {
    let member = Member::start().await;
    raise(&member, 4).await;
    let with = |keys: &[&str]| member_with(&member, &member.folder.path().join("none"), keys);
    let (old, both, new) = (
        with(&[BOOTSTRAP]),
        with(&["new", BOOTSTRAP]),
        with(&["new"]),
    );
    import(&old).await.unwrap();
    let first = old.instance_authority().await.unwrap().public();
    assert!(new.instance_authority().await.is_err());

    member
        .lead(old.rotation(String::new(), false).unwrap())
        .await;
    member.farm.read().await.unwrap();
    member.lead(both.reencryption().unwrap()).await;
    let view = member.farm.read().await.unwrap();
    let problem = new.findings(&view).encryption_key.unwrap();
    assert!(problem.contains("the instance authority"), "{problem}");
    both.reencrypt_values().await.unwrap();
    member.farm.read().await.unwrap();
    assert_eq!(new.instance_authority().await.unwrap().public(), first);

    let lost = with(&["unrelated"]);
    member
        .lead(lost.rotation(String::new(), true).unwrap())
        .await;
    member.farm.read().await.unwrap();
    assert!(lost.reencrypt_authority(false).await.is_err());
    lost.reencrypt_authority(true).await.unwrap();
    member.farm.read().await.unwrap();
    assert_ne!(lost.instance_authority().await.unwrap().public(), first);
}
