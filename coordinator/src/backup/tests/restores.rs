//! Restores into folders and into an account in memory.

use std::sync::Arc;

use camino::Utf8Path;
use oast_artifacts::{DirectoryBackend, MemoryBackend, StoreBackend, WriteCondition};

use super::*;
use crate::config::CoordinatorConfig;
use crate::shared_folder::StoreLabel;

const BRANCH: &str = "site.git/refs/heads/main";

/// Three new hosts, and a backup.
struct NewHosts {
    root: tempfile::TempDir,
    store: Arc<dyn StoreBackend>,
}

impl NewHosts {
    fn with_folder() -> NewHosts {
        let root = tempfile::tempdir().unwrap();
        let folder = Utf8Path::from_path(root.path()).unwrap().join("store");
        let store = Arc::new(DirectoryBackend::new(&folder));
        NewHosts { root, store }
    }

    fn with_account() -> NewHosts {
        NewHosts {
            root: tempfile::tempdir().unwrap(),
            store: Arc::new(MemoryBackend::default()),
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    fn config(&self, member: u64) -> CoordinatorConfig {
        let peers = (1..=3).map(|id| (id.to_string(), format!("n{id}:7444")));
        CoordinatorConfig {
            farm: recorded().0.header.farm,
            member,
            peers: peers.collect(),
            data_dir: self.path(&format!("member-{member}")),
            store_dir: self.path("store"),
            ..CoordinatorConfig::default()
        }
    }

    fn prepare(
        &self,
        config: &CoordinatorConfig,
        choices: RestoreChoices,
    ) -> Result<BackupRestore, FarmBackupError> {
        let choices = RestoreChoices {
            without_key: true,
            ..choices
        };
        BackupRestore::prepare(
            open(&self.path("backup"))?,
            config,
            Arc::clone(&self.store),
            choices,
        )
    }

    /// Returns the cluster id.
    fn restore_with(
        &self,
        member: u64,
        choices: RestoreChoices,
    ) -> Result<String, FarmBackupError> {
        let restore = self.prepare(&self.config(member), choices)?;
        restore.fill(&BackupProgress::default())?;
        Ok(restore.finish(&SystemClock)?.0.cluster.to_string())
    }

    fn restore(&self, member: u64) -> Result<String, FarmBackupError> {
        self.restore_with(member, RestoreChoices::default())
    }

    fn takes_over(&self, member: u64) -> bool {
        let restore = self.prepare(&self.config(member), RestoreChoices::default());
        restore.unwrap().takes_over_store().unwrap()
    }

    fn put(&self, (path, bytes): (String, Vec<u8>)) {
        let name = path.strip_prefix("store/").unwrap();
        let written = self.store.put(name, bytes.into(), WriteCondition::Always);
        written.unwrap();
    }

    fn object(&self, name: &str) -> Option<Vec<u8>> {
        self.store.get(name).unwrap().map(|(_, bytes)| bytes.into())
    }
}

fn farm_with_repository() -> FakeFarm {
    let farm = FakeFarm::new();
    let entry = |name: &str| BackupEntry::inline(BackupArea::Git, name.to_owned(), b"old".to_vec());
    farm.state().index.entries = vec![entry("site.git/HEAD"), entry(BRANCH)];
    farm.state()
        .files
        .insert("git/site.git/objects/ab/cd".to_owned(), b"blob".to_vec());
    farm
}

#[test]
fn members_share_one_cluster_id_and_a_second_restore_gets_another() {
    let hosts = NewHosts::with_folder();
    farm_with_repository().back_up(&hosts.path("backup"));
    let cluster = hosts.restore(2).unwrap();
    // The other members need no files.
    fs::remove_dir_all(hosts.path("backup/objects")).unwrap();
    assert!(!hosts.takes_over(1));
    assert_eq!(
        [hosts.restore(1).unwrap(), hosts.restore(3).unwrap()],
        [cluster.as_str(); 2]
    );
    assert_eq!(hosts.object(LOG).unwrap(), b"a line");
    assert_eq!(
        fs::read(hosts.path("store/git/site.git/objects/ab/cd")).unwrap(),
        b"blob"
    );

    let branch = hosts.path("store/git").join(BRANCH);
    fs::write(&branch, "new").unwrap();
    fs::remove_dir_all(hosts.path("member-3")).unwrap();
    assert!(hosts.takes_over(3));
    assert_ne!(hosts.restore(3).unwrap(), cluster);
    assert_eq!(fs::read(branch).unwrap(), b"new");
}

#[test]
fn a_container_changes_its_owner_only_when_a_restore_has_filled_it() {
    let (hosts, farm) = (NewHosts::with_account(), FakeFarm::new());
    farm.back_up(&hosts.path("backup"));
    let original = StoreLabel::owned(STORE_ID, "original");
    let take_back = || original.write(&*hosts.store, WriteCondition::Always);
    let label = || StoreLabel::read(&*hosts.store).unwrap().unwrap();
    take_back().unwrap();
    fs::remove_file(file_of(&hosts.path("backup"), &manifest(1).0)).unwrap();
    hosts.restore(1).unwrap_err();
    assert_eq!(label(), original);

    farm.back_up(&hosts.path("backup"));
    assert!(hosts.takes_over(1));
    let cluster = hosts.restore(1).unwrap();
    assert_eq!(label(), StoreLabel::owned(STORE_ID, &cluster));
    assert!(!hosts.takes_over(2));
    take_back().unwrap();
    assert!(hosts.takes_over(2));
}

#[test]
fn a_member_with_other_peers_or_another_backup_is_refused() {
    let (hosts, farm) = (NewHosts::with_account(), FakeFarm::new());
    let id = farm.back_up(&hosts.path("backup")).summary.id;
    hosts.restore(1).unwrap();
    let choices = RestoreChoices {
        members: [(2, "n2:7444".to_owned())].into(),
        ..RestoreChoices::default()
    };
    let other_peers = hosts.restore_with(2, choices).unwrap_err();
    farm.back_up(&hosts.path("backup"));
    for (error, fix) in [
        (other_peers, "pass --members 1=n1:7444,2=".to_owned()),
        (hosts.restore(2).unwrap_err(), format!("pass --id {id}")),
    ] {
        assert!(error.to_string().contains(&fix), "{error}");
    }
}

#[test]
fn a_configuration_with_join_finds_its_id_by_its_address() {
    let hosts = NewHosts::with_folder();
    FakeFarm::new().back_up(&hosts.path("backup"));
    let config = CoordinatorConfig {
        join: vec!["m1:7444".to_owned()],
        advertise: Some("n2:7444".to_owned()),
        peers: BTreeMap::new(),
        ..hosts.config(0)
    };
    let error = hosts
        .prepare(&config, RestoreChoices::default())
        .unwrap_err();
    assert!(error.to_string().contains("--members 1=n2:7444"), "{error}");
    let api_ports = RestoreChoices {
        members: [(2, "n2:7443".to_owned())].into(),
        ..RestoreChoices::default()
    };
    let error = hosts.prepare(&config, api_ports).unwrap_err().to_string();
    assert!(
        error.contains("n2:7444: list the members' internal"),
        "{error}"
    );
    let choices = RestoreChoices {
        members: hosts.config(1).peers_by_id(),
        ..RestoreChoices::default()
    };
    assert_eq!(hosts.prepare(&config, choices).unwrap().member(), 2);
}

#[test]
fn a_member_that_is_listed_with_the_port_of_its_api_is_refused() {
    let hosts = NewHosts::with_folder();
    FakeFarm::new().back_up(&hosts.path("backup"));
    let tls = serde_json::json!({ "dir": "/tls", "listen": "127.0.0.1:7444" });
    let config = CoordinatorConfig {
        listen: "127.0.0.1:7443".parse().unwrap(),
        tls: Some(serde_json::from_value(tls).unwrap()),
        ..hosts.config(1)
    };
    hosts.prepare(&config, RestoreChoices::default()).unwrap();
    let choices = RestoreChoices {
        members: [(1, "n1:7443".to_owned())].into(),
        ..RestoreChoices::default()
    };
    let error = hosts.prepare(&config, choices).unwrap_err().to_string();
    assert!(error.contains("this member's is 7444"), "{error}");
}

#[test]
fn a_damaged_backup_gives_the_store_no_id_unless_that_is_allowed() {
    let hosts = NewHosts::with_account();
    FakeFarm::new().back_up(&hosts.path("backup"));
    fs::remove_file(file_of(&hosts.path("backup"), &manifest(1).0)).unwrap();
    // An earlier attempt was interrupted.
    hosts.store.append(LOG, 0, "a l".into()).unwrap();
    let error = hosts.restore(1).unwrap_err();
    assert!(matches!(error, FarmBackupError::Incomplete(gaps) if gaps.len() == 1));
    assert!(hosts.object("store-id").is_none() && !hosts.path("member-1").exists());
    let choices = RestoreChoices {
        allow_missing: true,
        ..RestoreChoices::default()
    };
    hosts.restore_with(1, choices).unwrap();
    assert_eq!(hosts.object(LOG).unwrap(), b"a line");
}

#[test]
fn another_farms_store_and_an_account_for_a_folders_repositories_are_refused() {
    let hosts = NewHosts::with_folder();
    FakeFarm::new().back_up(&hosts.path("backup"));
    hosts
        .store
        .put("store-id", "77\n".into(), WriteCondition::Always)
        .unwrap();
    let error = hosts.restore(1).unwrap_err().to_string();
    assert!(error.contains("another farm, with the ID 77"), "{error}");

    let hosts = NewHosts::with_account();
    farm_with_repository().back_up(&hosts.path("backup"));
    let error = hosts.restore(1).unwrap_err().to_string();
    assert!(error.contains("oast operator store migrate"), "{error}");
}

#[test]
fn a_backup_of_only_the_state_needs_its_account_with_every_artifact() {
    let (hosts, farm) = (NewHosts::with_account(), FakeFarm::new());
    let options = BackupOptions {
        state_only: true,
        ..BackupOptions::default()
    };
    let error = farm
        .back_up_with(&hosts.path("backup"), options)
        .unwrap_err();
    assert!(error.to_string().contains("store is a folder"), "{error}");
    farm.state().index.account = Some("https://old/oast".to_owned());
    let made = farm.back_up_with(&hosts.path("backup"), options).unwrap();
    assert_eq!((made.fetched_bytes, made.summary.artifacts.files), (0, 2));
    let error = hosts.restore(1).unwrap_err().to_string();
    assert!(error.contains("relies on https://old/oast"), "{error}");

    hosts.put(("store/store-id".to_owned(), STORE_ID.into()));
    hosts.put(manifest(1));
    let error = hosts.restore(1).unwrap_err();
    assert!(matches!(error, FarmBackupError::Incomplete(gaps) if gaps[0].path == manifest(2).0));
    hosts.put((manifest(2).0, b"torn".to_vec()));
    let error = hosts.restore(1).unwrap_err();
    assert!(
        matches!(error, FarmBackupError::Incomplete(gaps) if gaps[0].problem.contains("damaged"))
    );
    hosts.put(manifest(2));
    hosts.restore(1).unwrap();
}

#[test]
fn a_folder_without_an_id_needs_a_confirmation_if_it_has_other_artifacts() {
    let hosts = NewHosts::with_folder();
    FakeFarm::new().back_up(&hosts.path("backup"));
    // An interrupted restore leaves only the backup's own.
    hosts.put(manifest(1));
    assert!(!hosts.takes_over(1));
    hosts.put(manifest(3));
    assert!(hosts.takes_over(1));
}

#[test]
fn the_old_folder_gets_its_torn_objects_back_and_no_longer_points_to_an_account() {
    let hosts = NewHosts::with_folder();
    FakeFarm::new().back_up(&hosts.path("backup"));
    hosts.put(("store/store-id".to_owned(), STORE_ID.into()));
    hosts.put(("store/moved-to".to_owned(), b"https://old/oast".to_vec()));
    hosts.put((manifest(1).0, Vec::new()));
    hosts.restore(1).unwrap();
    assert_eq!(fs::read(hosts.path(&manifest(1).0)).unwrap(), manifest(1).1);
    assert_eq!(hosts.object("moved-to"), None);
}

#[test]
fn a_data_directory_in_use_is_refused_before_anything_is_written() {
    let hosts = NewHosts::with_folder();
    farm_with_repository().back_up(&hosts.path("backup"));
    fs::create_dir_all(hosts.path("member-1/raft")).unwrap();
    let error = hosts.restore(1).unwrap_err().to_string();
    assert!(error.contains("not empty"), "{error}");
    assert!(!hosts.path("store").exists());
}
