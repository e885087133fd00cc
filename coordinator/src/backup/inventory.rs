//! Finds the files of the store that belong to one state of the ledger.
//!
//! A backup holds what collection would keep, so that it follows every new kind of reference without
//! a change here. That rule cannot tell a lost blob from a digest that names no blob, so the typed
//! walk of `oast operator store check` decides what is lacking.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::{Mutex, PoisonError};

use oast_artifacts::{
    ArtifactStore, BackendError, ObjectInfo, StoreBackend, StoreError, StoreObject,
    for_each_parallel,
};
use oast_ledger::state::Ledger;

use super::index::{BackupArea, BackupEntry, BackupGap, LOGS, is_relative_name};
use crate::retention::artifacts::referenced_addresses;
use crate::store::check::{
    CheckDepth, CheckProgress, ObjectFault, ObjectFaults, StoreCheckError, StoreUser,
    needed_artifacts, survey_store,
};

/// Who may run an uploaded tree. The objects are empty.
const UPLOADS: &str = "uploads/";
/// The cleanup records of a farm with a folder.
pub(super) const CLEANUP_RECORDS: &str = "azure/debts/";

/// The store's part of an index, and what the store lacks. Blocks.
pub(super) fn of_store(
    store: &ArtifactStore,
    ledger: &Ledger,
) -> Result<(Vec<BackupEntry>, Vec<BackupGap>), StoreCheckError> {
    let (needs, progress) = (needed_artifacts(ledger), CheckProgress::default());
    let (faults, whole) = survey_store(store, &needs, CheckDepth::Presence, &progress)?;
    let mut objects = store.reachable(referenced_addresses(ledger))?;
    objects.extend(&whole);
    let (mut entries, absent) =
        partition_existing(&*store.backend(), objects).map_err(StoreError::from)?;
    // The survey has examined what is needed. Damage to anything else only excludes it.
    entries.retain(|entry| {
        entry.object().is_none_or(|object| {
            object.may_have_size(entry.size, None) || store.verify_object(object).is_ok()
        })
    });
    // These were collected after the survey, so a newer snapshot does not need them.
    let collected = whole.into_iter().filter(|object| absent.contains(object));
    let mut gaps = gaps_for_faults(faults);
    gaps.extend(collected.map(|object| gap_for_fault(object, ObjectFault::Missing)));
    entries.extend(logs_and_records(&*store.backend(), ledger).map_err(StoreError::from)?);
    entries.sort_by(|a, b| a.name.cmp(&b.name));
    Ok((entries, gaps))
}

fn logs_and_records(
    backend: &dyn StoreBackend,
    ledger: &Ledger,
) -> Result<Vec<BackupEntry>, BackendError> {
    let mut entries = Vec::new();
    let mut add = |entry: BackupEntry| {
        if is_relative_name(&entry.name) {
            entries.push(entry);
        }
    };
    each_object(backend, LOGS, |log| {
        add(BackupEntry::new(BackupArea::Store, log.name, log.size));
    })?;
    each_object(backend, UPLOADS, |upload| {
        add(BackupEntry::inline(
            BackupArea::Store,
            upload.name,
            Vec::new(),
        ));
    })?;
    let mut records = Vec::new();
    // With an account they are in the ledger.
    if ledger.store_account().is_none() {
        each_object(backend, CLEANUP_RECORDS, |record| records.push(record.name))?;
    }
    for name in records {
        if let Some((_, bytes)) = backend.get(&name)? {
            add(BackupEntry::inline(BackupArea::Store, name, bytes.into()));
        }
    }
    Ok(entries)
}

fn gap_for_fault(object: StoreObject, fault: ObjectFault) -> BackupGap {
    BackupEntry::new(BackupArea::Store, object.name(), 0).gap(match fault {
        ObjectFault::Missing => "is missing from the farm",
        ObjectFault::Damaged => "is damaged in the farm",
    })
}

/// The faulty objects with their users. A cached layer is none, because a bake makes it again.
fn gaps_for_faults(faults: BTreeMap<StoreUser, ObjectFaults>) -> Vec<BackupGap> {
    let mut gaps: BTreeMap<StoreObject, BackupGap> = BTreeMap::new();
    for (user, own) in faults {
        if matches!(user, StoreUser::Layer(_)) {
            continue;
        }
        for (object, fault) in own {
            let gap = gaps
                .entry(object)
                .or_insert_with(|| gap_for_fault(object, fault));
            gap.users.push(user.to_string());
        }
    }
    gaps.into_values().collect()
}

/// The entries of those objects that exist, and the other objects.
fn partition_existing(
    backend: &dyn StoreBackend,
    mut objects: BTreeSet<StoreObject>,
) -> Result<(Vec<BackupEntry>, BTreeSet<StoreObject>), BackendError> {
    let entry = |info: ObjectInfo| BackupEntry::new(BackupArea::Store, info.name, info.size);
    let mut entries = Vec::with_capacity(objects.len());
    for prefix in ["manifests/", "chunks/"] {
        each_object(backend, prefix, |info| {
            if StoreObject::from_name(&info.name).is_some_and(|object| objects.remove(&object)) {
                entries.push(entry(info));
            }
        })?;
    }
    // A listing may omit an object that is touched meanwhile.
    let unseen: Vec<StoreObject> = objects.iter().copied().collect();
    let result = Mutex::new((entries, objects));
    for_each_parallel(&unseen, |object| -> Result<(), BackendError> {
        if let Some(info) = backend.stat(&object.name())? {
            let (entries, absent) = &mut *result.lock().unwrap_or_else(PoisonError::into_inner);
            entries.push(entry(info));
            absent.remove(object);
        }
        Ok(())
    })?;
    Ok(result.into_inner().unwrap_or_else(PoisonError::into_inner))
}

/// Calls `visit` for every object below a prefix.
pub(super) fn each_object(
    backend: &dyn StoreBackend,
    prefix: &str,
    mut visit: impl FnMut(ObjectInfo),
) -> Result<(), BackendError> {
    backend.list(prefix, &mut |page| {
        page.into_iter().for_each(&mut visit);
        ControlFlow::Continue(())
    })
}

/// Whether a backup can list an object of the store with this name and without its content.
pub(super) fn is_fetchable(name: &str) -> bool {
    name.starts_with(LOGS) || StoreObject::from_name(name).is_some()
}
