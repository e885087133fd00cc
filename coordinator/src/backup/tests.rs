//! Backups of a farm in memory, which can change and fail between any two calls.

mod repairs;
mod restores;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use oast_artifacts::{BlobManifest, Digest, StoreObject};
use oast_daemon::clock::SystemClock;
use oast_replication::consensus::machine::{StateMachine as _, StateView as _};
use oast_replication::store::backup::{BackupHeader, BackupWriter};
use oast_replication::store::state::HistoryTail;
use tonic::Status;

use super::pool::sorted_child_paths;
use super::*;
use crate::operations::inspect::{self, BackupContents};
use crate::state_machine::LedgerMachine;

const LOG: &str = "logs/r-1/t-1/1.log";
const STORE_ID: &str = "5f";

#[derive(Default)]
struct FakeFarm(Mutex<FakeState>);

#[derive(Default)]
struct FakeState {
    /// The files that the next plan lists, by area and name.
    files: BTreeMap<String, Vec<u8>>,
    /// Its further fields and entries.
    index: BackupIndex,
    /// These are removed right after the next plans, one each.
    collected: Vec<String>,
    /// Reading this fails.
    broken: Option<String>,
    plans: u64,
    reads: Vec<String>,
}

/// Any farm's state will do.
fn recorded() -> (BackupContents, LedgerMachine) {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/ledger/farm-1.oast");
    inspect::read_backup(&file).unwrap()
}

/// A valid object of the store: the manifest of a blob of zeros.
fn manifest(length: u64) -> (String, Vec<u8>) {
    let bytes = BlobManifest::new(length, vec![None]).unwrap().encode();
    let name = StoreObject::Manifest(Digest::of(&bytes)).name();
    (format!("store/{name}"), bytes)
}

impl FakeFarm {
    fn new() -> FakeFarm {
        let farm = FakeFarm::default();
        let log = (format!("store/{LOG}"), b"a line".to_vec());
        farm.state().files.extend([manifest(1), manifest(2), log]);
        farm.state().index.store_id = STORE_ID.to_owned();
        farm
    }

    fn state(&self) -> std::sync::MutexGuard<'_, FakeState> {
        self.0.lock().unwrap()
    }

    fn back_up_with(
        &self,
        dir: &Path,
        options: BackupOptions,
    ) -> Result<CreatedBackup, FarmBackupError> {
        self.state().reads.clear();
        let backups = WritableBackups::lock(dir, &SystemClock)?;
        create(&backups, self, options, &BackupProgress::default())
    }

    fn back_up(&self, dir: &Path) -> CreatedBackup {
        self.back_up_with(dir, BackupOptions::default()).unwrap()
    }
}

impl BackupSource for FakeFarm {
    fn plan(&self, state: &Path) -> Result<BackupIndex, FarmBackupError> {
        let mut farm = self.state();
        farm.plans += 1;
        let (contents, machine) = recorded();
        let ledger = machine.view();
        let header = BackupHeader {
            history: HistoryTail::default(),
            made_at_ms: farm.plans,
            ..contents.header
        };
        let writer = BackupWriter::begin(File::create(state).unwrap(), &header, ledger.records());
        writer.unwrap().finish().unwrap();
        let mut index = farm.index.clone();
        for (path, bytes) in &farm.files {
            let (area, name) = path.split_once('/').unwrap();
            let area = if area == "git" {
                BackupArea::Git
            } else {
                BackupArea::Store
            };
            index
                .entries
                .push(BackupEntry::new(area, name.to_owned(), bytes.len() as u64));
        }
        if let Some(path) = farm.collected.pop() {
            farm.files.remove(&path);
        }
        Ok(index)
    }

    fn read(
        &self,
        entry: &BackupEntry,
        take: &mut dyn FnMut(&[u8]) -> Result<(), FarmBackupError>,
    ) -> Result<(), FarmBackupError> {
        let mut farm = self.state();
        farm.reads.push(entry.path());
        let bytes = farm.files.get(&entry.path()).cloned().unwrap_or_default();
        let (first, second) = bytes.split_at(bytes.len() / 2);
        take(first)?;
        match farm.broken == Some(entry.path()) {
            true => Err(FarmBackupError::Farm(Status::unavailable(
                "no member answers",
            ))),
            false => take(second),
        }
    }
}

fn open(dir: &Path) -> Result<OpenedBackup, FarmBackupError> {
    OpenedBackup::open(&BackupDirectory::open(dir)?, None)
}

fn problems(dir: &Path) -> Vec<String> {
    let gaps = open(dir)
        .unwrap()
        .verify(&BackupProgress::default())
        .unwrap();
    gaps.iter().map(BackupGap::to_string).collect()
}

fn pooled(dir: &Path) -> Vec<PathBuf> {
    let shards = sorted_child_paths(&dir.join("objects")).unwrap();
    shards
        .iter()
        .flat_map(|shard| sorted_child_paths(shard).unwrap())
        .collect()
}

fn file_of(dir: &Path, path: &str) -> PathBuf {
    let backup = open(dir).unwrap();
    let entry = backup
        .index
        .entries
        .iter()
        .find(|entry| entry.path() == path);
    backup.directory.pool().path(entry.unwrap())
}

#[test]
fn a_second_backup_fetches_only_new_files_and_logs_that_grew() {
    let (farm, dir) = (FakeFarm::new(), tempfile::tempdir().unwrap());
    farm.back_up(dir.path());
    assert_eq!(farm.back_up(dir.path()).fetched_bytes, 0);
    let log = (format!("store/{LOG}"), b"a line, and another".to_vec());
    farm.state().files.extend([manifest(3), log.clone()]);
    farm.back_up(dir.path());
    farm.state().reads.sort();
    assert_eq!(farm.state().reads, [log.0, manifest(3).0]);
    assert!(problems(dir.path()).is_empty());
}

#[test]
fn an_interrupted_backup_is_invisible_and_the_next_reuses_its_files() {
    let (farm, dir) = (FakeFarm::new(), tempfile::tempdir().unwrap());
    farm.state().broken = Some(manifest(2).0);
    farm.back_up_with(dir.path(), BackupOptions::default())
        .unwrap_err();
    let error = open(dir.path()).unwrap_err().to_string();
    assert!(error.contains("no finished backup"), "{error}");
    assert!(BackupDirectory::open(dir.path()).unwrap().has_partial());
    let kept = pooled(dir.path()).len();
    farm.state().broken = None;
    farm.back_up(dir.path());
    assert_eq!(farm.state().reads.len(), 3 - kept);
    assert!(farm.state().reads.contains(&manifest(2).0));
    assert!(problems(dir.path()).is_empty());
    assert!(!BackupDirectory::open(dir.path()).unwrap().has_partial());
}

#[test]
fn a_file_that_is_collected_meanwhile_leads_to_a_newer_snapshot() {
    let (farm, dir) = (FakeFarm::new(), tempfile::tempdir().unwrap());
    farm.state().collected.push(manifest(2).0);
    let made = farm.back_up(dir.path());
    assert_eq!((made.gaps.len(), made.summary.made_at_ms), (0, 2));
    assert_eq!(farm.state().reads.len(), 3);
    assert!(problems(dir.path()).is_empty());
}

#[test]
fn a_log_that_expires_meanwhile_is_left_out() {
    let (farm, dir) = (FakeFarm::new(), tempfile::tempdir().unwrap());
    farm.state().collected.push(format!("store/{LOG}"));
    let made = farm.back_up(dir.path()).summary;
    assert_eq!((made.gaps, made.logs.files, made.made_at_ms), (0, 0, 1));
}

#[test]
fn an_incomplete_backup_does_not_cause_the_last_complete_one_to_be_pruned() {
    let (farm, dir) = (FakeFarm::new(), tempfile::tempdir().unwrap());
    let (old, complete) = (farm.back_up(dir.path()), farm.back_up(dir.path()));
    farm.state().files.insert(manifest(3).0, manifest(4).1);
    let made = farm.back_up(dir.path());
    let lost = format!("{} is damaged in the farm", manifest(3).0);
    assert_eq!(problems(dir.path()), [lost]);
    let backups = WritableBackups::lock(dir.path(), &SystemClock).unwrap();
    assert_eq!(
        backups.prune(1, &made.summary.id).unwrap(),
        [old.summary.id]
    );
    assert_eq!(
        backups.directory.ids().unwrap(),
        [complete.summary.id, made.summary.id]
    );
}

#[test]
fn pruning_removes_the_files_that_only_removed_backups_use() {
    let (farm, dir) = (FakeFarm::new(), tempfile::tempdir().unwrap());
    farm.back_up(dir.path());
    farm.state().files.remove(&manifest(1).0);
    let id = farm.back_up(dir.path()).summary.id;
    let backups = WritableBackups::lock(dir.path(), &SystemClock).unwrap();
    backups.prune(2, &id).unwrap();
    assert_eq!(pooled(dir.path()).len(), 3);
    backups.prune(1, &id).unwrap();
    assert_eq!(pooled(dir.path()).len(), 2);
    assert!(problems(dir.path()).is_empty());
}

#[test]
fn verification_names_each_bad_file_and_a_recheck_replaces_them() {
    let (farm, dir) = (FakeFarm::new(), tempfile::tempdir().unwrap());
    let dir = dir.path();
    farm.back_up(dir);
    // The other file is intact and has the same length.
    fs::rename(file_of(dir, &manifest(1).0), file_of(dir, &manifest(2).0)).unwrap();
    fs::write(file_of(dir, &format!("store/{LOG}")), "a").unwrap();
    let found = problems(dir).join("\n");
    for wanted in [
        format!("{} is missing", manifest(1).0),
        format!("{} is damaged", manifest(2).0),
        format!("{LOG} is truncated"),
    ] {
        assert!(found.contains(&wanted), "{found}");
    }
    let options = BackupOptions {
        recheck: true,
        ..BackupOptions::default()
    };
    farm.back_up_with(dir, options).unwrap();
    assert!(problems(dir).is_empty());
}

#[test]
fn a_damaged_file_that_the_farm_cannot_replace_makes_the_backup_incomplete() {
    let (farm, dir) = (FakeFarm::new(), tempfile::tempdir().unwrap());
    farm.back_up(dir.path());
    let file = file_of(dir.path(), &manifest(1).0);
    fs::write(&file, vec![0; fs::read(&file).unwrap().len()]).unwrap();
    farm.state().files.insert(manifest(1).0, manifest(4).1);
    let options = BackupOptions {
        recheck: true,
        ..BackupOptions::default()
    };
    let made = farm.back_up_with(dir.path(), options).unwrap();
    assert_eq!(made.summary.gaps, 1);
}

#[test]
fn a_damaged_description_stops_pruning_and_names_the_folder_to_delete() {
    let (farm, dir) = (FakeFarm::new(), tempfile::tempdir().unwrap());
    let [old, new] = [(); 2].map(|()| farm.back_up(dir.path()).summary.id);
    let folder = dir.path().join("backups").join(old);
    fs::write(folder.join("summary.json"), "").unwrap();
    let backups = WritableBackups::lock(dir.path(), &SystemClock).unwrap();
    let error = backups.prune(1, &new).unwrap_err().to_string();
    assert!(
        error.contains(&format!("delete {}:", folder.display())),
        "{error}"
    );
    assert_eq!(backups.directory.ids().unwrap().len(), 2);
}

#[test]
fn any_damage_to_a_file_or_the_snapshot_is_noticed() {
    let (farm, dir) = (FakeFarm::new(), tempfile::tempdir().unwrap());
    let (dir, id) = (dir.path(), farm.back_up(dir.path()).summary.id);
    let state = dir.join("backups").join(id).join("state.oast");
    for path in pooled(dir).into_iter().chain([state]) {
        let good = fs::read(&path).unwrap();
        let flipped = (0..good.len())
            .step_by(good.len().div_ceil(16))
            .map(|place| {
                let mut bad = good.clone();
                bad[place] ^= 1;
                bad
            });
        let resized = [
            good[..good.len() - 1].to_vec(),
            [&good[..], &[0]].concat(),
            Vec::new(),
        ];
        for bad in flipped.chain(resized) {
            fs::write(&path, bad).unwrap();
            assert!(
                open(dir).is_err() || problems(dir).len() == 1,
                "{}",
                path.display()
            );
        }
        fs::write(&path, good).unwrap();
    }
}

#[test]
fn any_changed_byte_of_a_description_is_noticed() {
    let (farm, dir) = (FakeFarm::new(), tempfile::tempdir().unwrap());
    let id = farm.back_up(dir.path()).summary.id;
    for name in ["index.json", "summary.json"] {
        let path = dir.path().join("backups").join(&id).join(name);
        let good = fs::read(&path).unwrap();
        // An absent optional field reads as null, so only its name can change unnoticed.
        let optional = good.windows(8).position(|word| word == b"reliesOn");
        for place in
            (0..good.len()).filter(|at| optional.is_none_or(|name| !(name..name + 8).contains(at)))
        {
            let mut bad = good.clone();
            bad[place] ^= 1;
            fs::write(&path, bad).unwrap();
            assert!(open(dir.path()).is_err(), "{} at {place}", path.display());
        }
        fs::write(&path, good).unwrap();
    }
}

#[test]
fn a_directory_serves_one_writer_and_one_store_and_must_begin_empty() {
    let (farm, dir) = (FakeFarm::new(), tempfile::tempdir().unwrap());
    let refusal = |dir: &Path| {
        let refused = farm.back_up_with(dir, BackupOptions::default());
        refused.unwrap_err().to_string()
    };
    let own = dir.path().join("own");
    farm.back_up(&own);
    let held = WritableBackups::lock(&own, &SystemClock).unwrap();
    assert!(refusal(&own).contains("is writing a backup"));
    drop(held);
    farm.state().index.store_id = "other".to_owned();
    assert!(refusal(&own).contains("choose another directory"));
    assert!(refusal(dir.path()).contains("is not part of a backup"));
    assert!(refusal(&dir.path().join("unmounted/backup")).contains("create the backup directory"));
}

#[test]
fn an_index_cannot_name_a_place_outside_its_folders() {
    for name in ["../x", "/etc/x", "a/../../x", "a//b", ""] {
        let index = BackupIndex {
            entries: vec![BackupEntry::new(BackupArea::Git, name.to_owned(), 1)],
            ..BackupIndex::default()
        };
        assert!(BackupIndex::parse(&index.to_json()).is_err(), "{name}");
    }
}

#[test]
fn a_repository_is_listed_without_locks_drafts_and_links() {
    let dir = tempfile::tempdir().unwrap();
    let listed = [
        "site.git/refs/heads/a/b",
        "site.git/packed-refs",
        "site.git/HEAD",
        "site.git/objects/ab/cdef",
        "site.git/objects/pack/pack-1.pack",
        "site.git/lfs/objects/ab/cd/abcd",
    ];
    let left_out = [
        ".draft-1/HEAD",
        "members/1",
        "site.git/refs/heads/c.lock",
        "site.git/objects/ab/tmp_obj_1",
        "site.git/objects/tmp_objdir-incoming-1/ab/cdef",
        "site.git/objects/pack/tmp_pack_1",
    ];
    for name in listed.iter().chain(&left_out) {
        let path = dir.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, "x").unwrap();
    }
    std::os::unix::fs::symlink("../members/1", dir.path().join("site.git/config")).unwrap();
    let entries = repositories::list_repositories(dir.path()).unwrap();
    let names: Vec<&str> = entries.iter().map(|entry| entry.name.as_str()).collect();
    assert_eq!(names, listed);
    for entry in &entries {
        assert_eq!(
            repositories::is_fetchable(&entry.name),
            entry.content.is_none()
        );
    }
}

#[test]
fn a_lost_log_is_reported_once_and_leaves_the_backup_complete() {
    let (farm, dir) = (FakeFarm::new(), tempfile::tempdir().unwrap());
    for lost in ["logs/r-2/t-2/2.log", "logs/r-3/t-3/3.log"] {
        farm.state().index.lost_logs.push(lost.to_owned());
        let made = farm.back_up(dir.path());
        let named = Vec::from_iter(made.newly_lost_logs.iter().map(BackupGap::to_string));
        assert_eq!(named, [format!("store/{lost} is missing from the farm")]);
        assert_eq!(made.summary.gaps, 0);
    }
    assert!(farm.back_up(dir.path()).newly_lost_logs.is_empty());
}
