//! Repairs of a store in memory.

use std::ops::ControlFlow;
use std::sync::Arc;

use camino::Utf8Path;
use oast_artifacts::{ArtifactStore, LocalSpace, MemoryBackend, StoreBackend, WriteCondition};
use oast_model::artifact::ArtifactRef;

use super::*;
use crate::backup::repair::put_back;
use crate::store::check::{CheckDepth, CheckProgress, StoreNeeds, StoreUser, find_faults};

/// A store with one blob of one chunk, and a backup of it.
struct DamagedStore {
    root: tempfile::TempDir,
    backend: Arc<MemoryBackend>,
    store: ArtifactStore,
    blob: Digest,
    farm: FakeFarm,
}

impl DamagedStore {
    fn new() -> DamagedStore {
        let (root, backend) = (
            tempfile::tempdir().unwrap(),
            Arc::new(MemoryBackend::default()),
        );
        let local = LocalSpace::new(Utf8Path::from_path(root.path()).unwrap().join("local"));
        let store =
            ArtifactStore::on_backend(Arc::<MemoryBackend>::clone(&backend), &local).unwrap();
        let (blob, farm) = (store.put_bytes(b"disk").unwrap().blob, FakeFarm::new());
        let listed = backend.list("", &mut |page| {
            for found in page
                .iter()
                .filter(|one| StoreObject::from_name(&one.name).is_some())
            {
                let (_, file) = backend.get(&found.name).unwrap().unwrap();
                farm.state()
                    .files
                    .insert(format!("store/{}", found.name), file.into());
            }
            ControlFlow::Continue(())
        });
        listed.unwrap();
        farm.back_up(&root.path().join("backup"));
        DamagedStore {
            root,
            backend,
            store,
            blob,
            farm,
        }
    }

    fn dir(&self) -> PathBuf {
        self.root.path().join("backup")
    }

    fn lose_all(&self) {
        let names = [chunk(), StoreObject::Manifest(self.blob).name()];
        self.backend
            .delete(&names.map(|name| (name, None)))
            .unwrap();
    }

    fn repair(&self) -> RepairOutcome {
        let directory = BackupDirectory::open(&self.dir()).unwrap();
        repair(&directory, self, &BackupProgress::default()).unwrap()
    }
}

impl RepairTarget for DamagedStore {
    fn faulty_objects(&self) -> Result<Vec<StoreObject>, FarmBackupError> {
        let user = StoreUser::Repository("site".to_owned());
        let needs = StoreNeeds::from([(user, vec![ArtifactRef::Blob(self.blob)])]);
        let faults = find_faults(
            &self.store,
            &needs,
            CheckDepth::Bytes,
            &CheckProgress::default(),
        );
        Ok(faults
            .unwrap()
            .into_values()
            .flat_map(BTreeMap::into_keys)
            .collect())
    }

    fn put(&self, object: StoreObject, file: &[u8]) -> Result<Vec<StoreObject>, FarmBackupError> {
        Ok(put_back(&*self.backend, object, file.to_vec().into()).unwrap())
    }
}

fn chunk() -> String {
    StoreObject::Chunk(Digest::of(b"disk")).name()
}

#[test]
fn a_lost_manifest_returns_with_its_chunks_from_an_older_backup() {
    let damaged = DamagedStore::new();
    assert_eq!(damaged.repair(), RepairOutcome::default());
    damaged.farm.state().files.clear();
    let newest = damaged.farm.back_up(&damaged.dir()).summary.id;
    fs::write(
        damaged
            .dir()
            .join("backups")
            .join(newest)
            .join("index.json"),
        "",
    )
    .unwrap();
    damaged.lose_all();
    let outcome = damaged.repair();
    assert_eq!(
        (outcome.objects, outcome.gaps.len(), outcome.unread.len()),
        (2, 0, 1)
    );
    assert!(damaged.faulty_objects().unwrap().is_empty());
}

#[test]
fn a_damaged_chunk_that_a_lost_manifest_hides_is_replaced() {
    let damaged = DamagedStore::new();
    damaged.lose_all();
    let rotten = damaged
        .backend
        .put(&chunk(), "rotten".into(), WriteCondition::Always);
    rotten.unwrap();
    assert_eq!(damaged.repair().objects, 2);
    assert!(damaged.faulty_objects().unwrap().is_empty());
}

#[test]
fn a_manifest_stays_out_while_the_backups_copy_of_its_chunk_is_damaged() {
    let damaged = DamagedStore::new();
    fs::write(file_of(&damaged.dir(), &format!("store/{}", chunk())), "").unwrap();
    damaged.lose_all();
    let outcome = damaged.repair();
    assert_eq!((outcome.objects, outcome.gaps.len()), (0, 2));
    assert!(outcome.gaps[0].problem.contains("truncated"), "{outcome:?}");
    let manifest = StoreObject::Manifest(damaged.blob);
    assert_eq!(damaged.faulty_objects().unwrap(), [manifest]);
}

#[test]
fn a_manifest_that_fits_no_request_is_named_and_not_sent() {
    let mut damaged = DamagedStore::new();
    let huge = BlobManifest::new(128 << 30, vec![None; 128 << 10]).unwrap();
    damaged.blob = huge.digest();
    let path = format!("store/{}", StoreObject::Manifest(damaged.blob).name());
    damaged.farm.state().files.insert(path, huge.encode());
    damaged.farm.back_up(&damaged.dir());
    let outcome = damaged.repair();
    assert_eq!((outcome.objects, outcome.gaps.len()), (0, 1));
    assert!(outcome.gaps[0].problem.contains("too large"), "{outcome:?}");
}
