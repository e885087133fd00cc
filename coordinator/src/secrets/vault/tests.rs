//! A team's secrets follow a vault that the test changes.

use std::sync::Mutex;

use super::*;
use crate::api::tests::Member;

/// Entries with their values; none: the vault does not answer.
#[derive(Debug, Default)]
struct FakeVault(Mutex<Option<Vec<(VaultEntry, String)>>>);

#[tonic::async_trait]
impl SecretSource for FakeVault {
    async fn list(&self) -> Result<Vec<VaultEntry>, String> {
        let all = self.0.lock().unwrap();
        let all = all.as_ref().ok_or("it does not answer")?;
        Ok(all.iter().map(|(entry, _)| entry.clone()).collect())
    }

    async fn value(&self, name: &str) -> Result<(Secret<String>, String), String> {
        let all = self.0.lock().unwrap();
        let found = all.iter().flatten().find(|(entry, _)| entry.name == name);
        let (entry, value) = found.ok_or("there is none")?;
        let url = format!(
            "https://shop.vault.example/secrets/{name}/{}",
            entry.updated
        );
        Ok((Secret::new(value.clone()), url))
    }
}

fn entry(name: &str, updated: u64, value: &str) -> (VaultEntry, String) {
    let entry = VaultEntry {
        name: name.to_owned(),
        updated,
        not_before: None,
        expires_at: None,
        tags: BTreeMap::new(),
    };
    (entry, value.to_owned())
}

struct Mirror {
    member: Member,
    source: Arc<FakeVault>,
    sync: VaultSync,
}

impl Mirror {
    async fn at(version: u32) -> Mirror {
        let member = Member::start().await;
        member.lead(Command::RaiseVersion { to: version }).await;
        let source = Arc::new(FakeVault::default());
        let config = KeyVault {
            url: "https://shop.vault.example/".to_owned(),
            team: "payments".parse().unwrap(),
            team_id: None,
            every: "5m".parse().unwrap(),
            azure: serde_json::Value::Null,
        };
        let vault = TeamVault::new(&config, source.clone());
        let sync = VaultSync::new(member.secrets.clone(), vault);
        Mirror {
            member,
            source,
            sync,
        }
    }

    fn now(&self) -> Timestamp {
        self.member.farm.clock().wall()
    }

    async fn sync(&mut self, entries: Option<Vec<(VaultEntry, String)>>, now: Timestamp) {
        *self.source.0.lock().unwrap() = entries;
        self.member.farm.read().await.unwrap();
        self.sync.sync(now).await;
        self.member.farm.read().await.unwrap();
    }

    async fn offer(&mut self, entries: &[(VaultEntry, String)]) {
        self.sync(Some(entries.to_vec()), self.now()).await;
    }

    fn value(&self, name: &str) -> Option<String> {
        let team = &self.sync.vault.team;
        let found = self.member.secrets.get(team, &name.parse().unwrap());
        let found = found.unwrap();
        found.map(|value| String::from_utf8(value.expose().clone()).unwrap())
    }

    fn record(&self, name: &str) -> SecretRecord {
        let key: (TeamName, SecretName) = (self.sync.vault.team.clone(), name.parse().unwrap());
        self.member.farm.view().secrets().get(&key).unwrap().clone()
    }

    fn status(&self) -> VaultStatus {
        let view = self.member.farm.view();
        view.vaults().iter().next().unwrap().1.clone()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn team_secrets_mirror_the_vault_and_survive_its_outage() {
    for version in [3, 4] {
        let mut mirror = Mirror::at(version).await;
        mirror.member.secret("own", b"by hand").await;
        let both = [entry("Deploy", 1, "one"), entry("db", 1, "x")];
        mirror.offer(&both).await;
        assert_eq!(mirror.value("deploy").as_deref(), Some("one"));

        // Another leader reads everything once, and changes nothing.
        mirror.sync.copied.clear();
        mirror.offer(&both).await;
        assert_eq!(mirror.record("deploy").version, 1);

        mirror.sync(None, mirror.now()).await;
        assert_eq!(mirror.value("deploy").as_deref(), Some("one"));

        mirror.member.secret("deploy", b"by hand").await;
        mirror.offer(&both[..1]).await;
        assert_eq!(mirror.value("deploy").as_deref(), Some("one"));
        assert_eq!(mirror.value("db"), None);
        assert_eq!(mirror.value("own").as_deref(), Some("by hand"));

        mirror.offer(&[entry("Deploy", 2, "two")]).await;
        assert_eq!(mirror.value("deploy").as_deref(), Some("two"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn withdrawals_reach_a_repositorys_secret_and_keep_restrictions() {
    for version in [3, 4] {
        let mut mirror = Mirror::at(version).await;
        // The farm's repository uses `hook`.
        let all = ["hook", "live", "zone"].map(|name| entry(name, 1, "value"));
        mirror.offer(&all).await;
        let restrict = Command::SetSecret {
            team: "payments".parse().unwrap(),
            name: "live".parse().unwrap(),
            branches: Some(vec!["main".to_owned()]),
            pipelines: None,
        };
        mirror.member.lead(restrict).await;
        if version == 3 {
            mirror.offer(&all).await;
        }
        mirror.offer(&[]).await;
        for (entry, _) in &all {
            assert_eq!(mirror.value(&entry.name), None, "{entry:?} at {version}");
        }
        mirror.offer(&all).await;
        assert_eq!(mirror.value("live").as_deref(), Some("value"));
        assert_eq!(mirror.record("live").branches, ["main"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_secret_is_used_only_while_it_is_valid() {
    let mut mirror = Mirror::at(4).await;
    let (now, hour) = (mirror.now(), Duration::from_secs(3600));
    let mut timed = entry("timed", 1, "value");
    timed.0.not_before = Some(now + hour);
    timed.0.expires_at = Some(now + 2 * hour);
    for (at, is_valid) in [(now, false), (now + hour, true), (now + 2 * hour, false)] {
        mirror.sync(Some(vec![timed.clone()]), at).await;
        assert_eq!(mirror.value("timed").is_some(), is_valid);
        assert_eq!(mirror.status().skipped.is_empty(), is_valid);
    }

    // It expires after the last sync, as during an outage of the vault.
    timed.0.not_before = None;
    timed.0.expires_at = Some(now - hour);
    mirror.sync(Some(vec![timed]), now - 2 * hour).await;
    assert_eq!(mirror.record("timed").expires_at, Some(now - hour));
    assert_eq!(mirror.value("timed"), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn skipped_names_and_failures_are_recorded_and_stop_nothing() {
    let mut mirror = Mirror::at(4).await;
    let all = [
        entry("9lives", 1, "x"),
        entry("empty", 1, ""),
        entry("good", 1, "x"),
    ];
    mirror.offer(&all).await;
    assert!(mirror.value("good").is_some());
    let status = mirror.status();
    let names: Vec<&str> = status.skipped.iter().map(|(name, _)| &**name).collect();
    assert_eq!(names, ["9lives", "empty"]);
    mirror.sync(None, mirror.now()).await;
    let failed = mirror.status();
    assert_eq!(failed.error.as_deref(), Some("it does not answer"));
    assert_eq!(failed.synced_at, status.synced_at);
    mirror.offer(&all[2..]).await;
    let status = mirror.status();
    assert_eq!((status.error, status.skipped_count), (None, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_value_that_cannot_be_copied_shortens_the_old_ones_life_but_never_extends_it() {
    let mut mirror = Mirror::at(4).await;
    mirror.offer(&[entry("db", 1, "value")]).await;
    let hour = Duration::from_secs(3600);
    let end = mirror.now() + hour;
    for expires_at in [Some(end), Some(end + hour), None] {
        let mut empty = entry("db", 2, "");
        empty.0.expires_at = expires_at;
        mirror.offer(&[empty]).await;
        assert_eq!(mirror.record("db").expires_at, Some(end));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recreated_team_gets_a_vault_only_with_its_id() {
    let mut mirror = Mirror::at(4).await;
    let ads: TeamName = "ads".parse().unwrap();
    mirror.sync.vault.team = ads.clone();
    let team = "apiVersion: oast/v1\nkind: Team\nname: ads\nspec: {}\n";
    mirror.member.apply(team).await.unwrap();
    mirror.offer(&[entry("1st-plan", 1, "skipped")]).await;
    assert_eq!(mirror.status().skipped_count, 1);
    let delete = Command::DeleteResource {
        kind: oast_model::resource::ResourceKind::Team,
        name: "ads".into(),
    };
    mirror.member.lead(delete).await;
    mirror.member.apply(team).await.unwrap();

    let offered = [entry("db", 1, "old")];
    mirror.offer(&offered).await;
    assert_eq!(mirror.value("db"), None);
    let id = mirror.member.farm.view().team_start(&ads).unwrap().seq;
    let status = mirror.status();
    let fix = format!("`team_id = {}`", id.as_u64());
    assert!(status.skipped.is_empty() && status.error.unwrap().contains(&fix));
    mirror.sync.vault.team_id = Some(id.as_u64());
    mirror.offer(&offered).await;
    assert_eq!(mirror.value("db").as_deref(), Some("old"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tagged_secret_belongs_to_its_fleet_and_never_to_the_team() {
    let mut mirror = Mirror::at(4).await;
    mirror.member.apply(crate::api::tests::FLEET).await.unwrap();
    let tagged = |name: &str, fleet: &str, updated: u64| {
        let (mut entry, value) = entry(name, updated, "value");
        entry.tags.insert("oast-fleet".to_owned(), fleet.to_owned());
        entry.tags.insert("oast-name".to_owned(), "db".to_owned());
        (entry, value)
    };
    let newest = |mirror: &Mirror| {
        let view = mirror.member.farm.view();
        let fleet = view.fleets().get("web-prod").unwrap();
        let secret = fleet.secret(&"db".parse().unwrap())?;
        Some((secret.record.version, secret.reference.clone()?))
    };
    let both = [
        tagged("prod-db", "web-prod", 7),
        tagged("lost", "nowhere", 1),
    ];
    mirror.offer(&both).await;
    let first = Some((1, "https://shop.vault.example/secrets/prod-db/7".to_owned()));
    assert_eq!(newest(&mirror), first);
    assert!(mirror.member.farm.view().secrets().is_empty());
    assert!(mirror.status().skipped[0].1.contains("no fleet `nowhere`"));

    // Another leader reads everything once, and adds no version.
    mirror.sync.copied_to_fleets.clear();
    mirror.offer(&both).await;
    assert_eq!(newest(&mirror), first);
    mirror.offer(&[tagged("prod-db", "web-prod", 8)]).await;
    assert_eq!(newest(&mirror).unwrap().0, 2);
    assert!(mirror.member.farm.view().rollouts().is_empty());
    mirror.offer(&[]).await;
    assert_eq!(newest(&mirror), None);
}
