use std::fs;
use std::ops::ControlFlow;

use camino::Utf8Path;
use oast_artifacts::{
    BackendErrorKind, Digest, DirectoryBackend, MemoryBackend, StoreObject, WriteCondition,
};
use tokio_util::sync::CancellationToken;

use super::container::claim_container;
use super::copy::{CopyPass, StoreCopier, prefixes_to_copy};
use super::*;

const LOG: &str = "logs/r-1/t-1-0/00000000000000000002.log";
const NOTE: &str = "azure/debts/vm.json";

fn put(backend: &dyn StoreBackend, name: &str, content: &'static str) {
    let written = backend.put(name, content.into(), WriteCondition::Always);
    written.unwrap();
}

fn names(backend: &dyn StoreBackend) -> Vec<String> {
    let mut names = Vec::new();
    let listed = backend.list("", &mut |page| {
        names.extend(page.into_iter().map(|object| object.name));
        ControlFlow::Continue(())
    });
    listed.unwrap();
    names.sort();
    names
}

fn chunk_of(content: &str) -> String {
    StoreObject::Chunk(Digest::of(content.as_bytes())).name()
}

/// A folder with one object of each kind, and an empty account.
struct CopiedStore {
    store: ArtifactStore,
    copier: StoreCopier,
    account: Arc<MemoryBackend>,
    _folder: tempfile::TempDir,
}

impl CopiedStore {
    fn new() -> CopiedStore {
        let folder = tempfile::tempdir().unwrap();
        let root = Utf8Path::from_path(folder.path()).unwrap();
        let (store, account) = (ArtifactStore::open(root).unwrap(), Arc::default());
        let copier = StoreCopier {
            folder: Arc::new(DirectoryBackend::new(root)),
            account: Arc::<MemoryBackend>::clone(&account),
            progress: MigrationProgress::default(),
            stop: CancellationToken::new(),
        };
        let blob = store.put_bytes(b"disk").unwrap().blob;
        store.revoke(blob, "leaked").unwrap();
        store.record_upload(blob, Some("shop")).unwrap();
        copier.folder.append(LOG, 0, "first".into()).unwrap();
        put(&*copier.folder, NOTE, "one");
        CopiedStore {
            store,
            copier,
            account,
            _folder: folder,
        }
    }

    fn pass(&self, pass: CopyPass) -> Result<(), MigrationError> {
        let copy = |section: &String| self.copier.copy(section, pass).map(drop);
        prefixes_to_copy().iter().try_for_each(copy)
    }

    fn assert_equal(&self) {
        let (folder, account) = (&*self.copier.folder, &*self.copier.account);
        assert_eq!(names(folder), names(account));
        for name in names(folder) {
            let read = |backend: &dyn StoreBackend| {
                let (info, bytes) = backend.get(&name).unwrap().unwrap();
                (info.trashed.is_some(), bytes)
            };
            assert_eq!(read(folder), read(account), "{name}");
        }
    }
}

#[test]
fn only_an_empty_container_or_the_farms_own_is_claimed() {
    let own = MemoryBackend::default();
    for member in [1, 2] {
        claim_container(&own, "1f", "demo", member).unwrap();
    }
    assert_eq!(names(&own), ["store-id"]);
    let refused = claim_container(&own, "2e", "demo", 1)
        .unwrap_err()
        .to_string();
    assert!(refused.contains("another farm's store, 1f"), "{refused}");
    let restored = claim_container(&own, "1f", "demo.7.0000002a", 1).unwrap_err();
    let restored = restored.to_string();
    assert!(restored.contains("to cluster demo,"), "{restored}");

    let used = MemoryBackend::default();
    put(&used, "photos/cat.jpg", "a cat");
    let refused = claim_container(&used, "1f", "demo", 1)
        .unwrap_err()
        .to_string();
    assert!(refused.contains("photos/cat.jpg"), "{refused}");
    assert_eq!(names(&used), ["photos/cat.jpg"]);

    own.fail_with(Some(BackendErrorKind::Denied));
    assert!(claim_container(&own, "1f", "demo", 1).is_err());
}

#[test]
fn every_kind_of_object_is_copied_but_no_secret() {
    let copied = CopiedStore::new();
    let (folder, name) = (&copied.copier.folder, chunk_of("unused"));
    copied.store.put_bytes(b"unused").unwrap();
    let found = folder.stat(&name).unwrap().unwrap();
    folder.trash(&name, &found.version, found.modified).unwrap();
    let secrets = copied.store.root().join("secrets");
    fs::create_dir(&secrets).unwrap();
    fs::write(secrets.join("farm-signing.pem"), "key").unwrap();
    copied.pass(CopyPass::Full).unwrap();
    fs::remove_dir_all(secrets).unwrap();
    copied.assert_equal();
    let verified = copied.copier.progress.lock().verified;
    assert_eq!(verified.objects, names(&**folder).len() as u64);
}

#[test]
fn the_last_pass_brings_what_was_written_to_the_folder_alone() {
    let copied = CopiedStore::new();
    copied.pass(CopyPass::Full).unwrap();
    let folder = &*copied.copier.folder;
    copied.store.put_bytes(b"a later layer").unwrap();
    folder.append(LOG, 5, " and second".into()).unwrap();
    put(folder, NOTE, "two");
    copied.pass(CopyPass::Rest).unwrap();
    copied.assert_equal();
    folder.delete(&[(NOTE.to_owned(), None)]).unwrap();
    copied.pass(CopyPass::Rest).unwrap();
    copied.assert_equal();
}

#[test]
fn a_repeated_copy_replaces_whatever_an_earlier_one_left_wrong() {
    let copied = CopiedStore::new();
    let account = &*copied.account;
    put(account, &chunk_of("disk"), "torn");
    put(account, "azure/debts/paid.json", "long ago");
    account.append(LOG, 0, "other".into()).unwrap();
    account.fail_with(Some(BackendErrorKind::Unreachable));
    assert!(copied.pass(CopyPass::Full).is_err());
    account.fail_with(None);
    copied.pass(CopyPass::Full).unwrap();
    copied.assert_equal();
}

#[test]
fn a_damaged_object_is_counted_and_left_where_it_is() {
    let copied = CopiedStore::new();
    let (folder, name) = (&*copied.copier.folder, chunk_of("disk"));
    put(folder, &name, "rotten");
    let before = names(folder);
    for pass in [CopyPass::Full, CopyPass::Rest] {
        copied.pass(pass).unwrap();
    }
    assert_eq!(copied.copier.progress.lock().damaged, 1);
    assert_eq!(copied.account.stat(&name).unwrap(), None);
    assert_eq!(names(folder), before);
}

#[test]
fn a_stopped_copy_writes_nothing_more() {
    let copied = CopiedStore::new();
    copied.copier.stop.cancel();
    let stopped = copied.pass(CopyPass::Full);
    assert!(matches!(stopped, Err(MigrationError::Stopped)));
    assert!(names(&*copied.account).is_empty());
}
