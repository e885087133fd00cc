//! Copies one section of the store at a time, and reads each copy back.
//!
//! Members write to both sides meanwhile, so this needs to find only what was there before, and
//! what workers wrote to the folder directly. It never changes the folder.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use oast_artifacts::{
    DELETE_BATCH, ObjectInfo, StoreBackend, StoreError, StoreObject, copy_object,
    for_each_parallel, same_object,
};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::{MigrationError, MigrationProgress, ObjectTally};

/// The sections whose objects can change without changing their size. They are small.
const REWRITTEN: [&str; 2] = ["azure/", "backups/"];
/// The other sections whose objects are not named by their content.
const NAMED: [&str; 3] = ["logs/", "revoked/", "uploads/"];
/// How often a copy is compared before it is replaced. A member may be writing the object.
const COMPARISONS: usize = 3;

/// The prefixes of everything that moves. Chunks precede the manifests that list them. The rest of
/// the folder, such as its secrets, must not reach the account.
pub(super) fn prefixes_to_copy() -> Vec<String> {
    let chunks = (0..16).map(|shard| format!("chunks/{shard:x}/"));
    let others = ["manifests/"].into_iter().chain(NAMED).chain(REWRITTEN);
    chunks.chain(others.map(str::to_owned)).collect()
}

/// Which objects of a section are copied and verified.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CopyPass {
    /// All. Those that the account has already are only verified.
    Full,
    /// Those that are new or have changed since the full pass.
    Rest,
}

/// Its methods block.
#[derive(Clone, Debug)]
pub(super) struct StoreCopier {
    pub(super) folder: Arc<dyn StoreBackend>,
    pub(super) account: Arc<dyn StoreBackend>,
    pub(super) progress: MigrationProgress,
    pub(super) stop: CancellationToken,
}

impl StoreCopier {
    /// What the folder has in a section.
    pub(super) fn count(&self, section: &str) -> Result<ObjectTally, MigrationError> {
        let objects = self.list(&*self.folder, section)?;
        Ok(tally_objects(objects.values()))
    }

    /// Makes a section of the account equal to the folder's. Returns what the folder has there.
    pub(super) fn copy(
        &self,
        section: &str,
        pass: CopyPass,
    ) -> Result<ObjectTally, MigrationError> {
        // Members write named objects to the folder first, so in this order none looks surplus.
        let copies = self.list(&*self.account, section)?;
        let originals = self.list(&*self.folder, section)?;
        let is_named = NAMED.contains(&section) || REWRITTEN.contains(&section);
        // Collection removes surplus chunks and manifests, but nothing would remove these.
        if is_named {
            self.remove_surplus(&copies, &originals)?;
        }
        let is_due = |original: &&ObjectInfo| match copies.get(&original.name) {
            Some(copy) if pass == CopyPass::Rest && !REWRITTEN.contains(&section) => {
                is_named && copy.size != original.size
            }
            _ => true,
        };
        let due: Vec<&ObjectInfo> = originals.values().filter(is_due).collect();
        for_each_parallel(&due, |original| {
            if self.stop.is_cancelled() {
                return Err(MigrationError::Stopped);
            }
            let is_sound = self.transfer(&original.name, copies.contains_key(&original.name))?;
            let mut figures = self.progress.lock();
            match pass {
                CopyPass::Full => figures.verified.add(1, original.size),
                // This pass meets every damaged object, also those that another leader met first.
                CopyPass::Rest => figures.damaged += u64::from(!is_sound),
            }
            Ok(())
        })?;
        Ok(tally_objects(originals.values()))
    }

    /// Removes what an earlier attempt copied and the farm has deleted since.
    fn remove_surplus(
        &self,
        copies: &BTreeMap<String, ObjectInfo>,
        originals: &BTreeMap<String, ObjectInfo>,
    ) -> Result<(), MigrationError> {
        let surplus = copies.values();
        let surplus = surplus.filter(|copy| !originals.contains_key(&copy.name));
        let surplus = surplus.map(|copy| (copy.name.clone(), Some(copy.version.clone())));
        let surplus: Vec<_> = surplus.collect();
        for batch in surplus.chunks(DELETE_BATCH) {
            if self.stop.is_cancelled() {
                return Err(MigrationError::Stopped);
            }
            self.account.delete(batch)?;
        }
        Ok(())
    }

    /// Copies and verifies one object. Returns false if it is damaged in the folder.
    fn transfer(&self, name: &str, has_copy: bool) -> Result<bool, MigrationError> {
        if has_copy && self.is_verified(name)? {
            return Ok(true);
        }
        for attempt in 0..=COMPARISONS {
            if self.stop.is_cancelled() {
                return Err(MigrationError::Stopped);
            }
            if attempt == COMPARISONS {
                // A copy only continues a log and may trust a name, so it does not repair these.
                self.account.delete(&[(name.to_owned(), None)])?;
            }
            match copy_object(&*self.folder, &*self.account, name) {
                Ok(None) => return Ok(true),
                Ok(Some(_)) if self.is_verified(name)? => return Ok(true),
                Ok(Some(_)) => {}
                Err(error @ StoreError::Corrupt { .. }) => {
                    warn!(%error, "Skipped a damaged object during the migration.");
                    return Ok(false);
                }
                Err(err) => return Err(err.into()),
            }
        }
        Err(MigrationError::Differs(name.to_owned()))
    }

    /// Reads an object back from the account.
    fn is_verified(&self, name: &str) -> Result<bool, MigrationError> {
        let Some(object) = StoreObject::from_name(name) else {
            return Ok(same_object(&*self.folder, &*self.account, name)?);
        };
        let copy = self.account.get(name)?;
        Ok(copy.is_some_and(|(_, bytes)| object.verify(&bytes).is_ok()))
    }

    fn list(
        &self,
        backend: &dyn StoreBackend,
        section: &str,
    ) -> Result<BTreeMap<String, ObjectInfo>, MigrationError> {
        let mut objects = BTreeMap::new();
        backend.list(section, &mut |page| {
            objects.extend(page.into_iter().map(|one| (one.name.clone(), one)));
            match self.stop.is_cancelled() {
                true => ControlFlow::Break(()),
                false => ControlFlow::Continue(()),
            }
        })?;
        match self.stop.is_cancelled() {
            true => Err(MigrationError::Stopped),
            false => Ok(objects),
        }
    }
}

fn tally_objects<'a>(objects: impl Iterator<Item = &'a ObjectInfo>) -> ObjectTally {
    let mut tally = ObjectTally::default();
    for object in objects {
        tally.add(1, object.size);
    }
    tally
}
