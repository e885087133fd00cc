//! Writes to two backends and reads one, while a store moves from one to the other.

use std::ops::Range;
use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;

use super::{
    BackendError, BackendErrorKind, ObjectInfo, ObjectVersion, PageVisitor, StoreBackend,
    WriteCondition, continue_log, delete_all,
};
use crate::object::StoreObject;

/// A pair of backends. A write succeeds only if both have it. Reads, versions and conditions are
/// those of the primary.
#[derive(Debug)]
pub struct MirrorBackend {
    primary: Arc<dyn StoreBackend>,
    secondary: Arc<dyn StoreBackend>,
}

impl MirrorBackend {
    pub fn new(primary: Arc<dyn StoreBackend>, secondary: Arc<dyn StoreBackend>) -> Self {
        Self { primary, secondary }
    }

    /// Gives the secondary an object that it lacks.
    fn supply(&self, name: &str) -> Result<(), BackendError> {
        let Some((_, bytes)) = self.primary.get(name)? else {
            return Ok(());
        };
        match self.secondary.put(name, bytes, WriteCondition::Absent) {
            Err(err) if err.kind == BackendErrorKind::ConditionFailed => Ok(()),
            written => written,
        }
    }
}

impl StoreBackend for MirrorBackend {
    fn location(&self) -> String {
        self.primary.location()
    }

    fn is_mirror(&self) -> bool {
        true
    }

    fn stat(&self, name: &str) -> Result<Option<ObjectInfo>, BackendError> {
        self.primary.stat(name)
    }

    fn get(&self, name: &str) -> Result<Option<(ObjectInfo, Bytes)>, BackendError> {
        self.primary.get(name)
    }

    fn get_range(&self, name: &str, range: Range<u64>) -> Result<Option<Bytes>, BackendError> {
        self.primary.get_range(name, range)
    }

    fn put(&self, name: &str, bytes: Bytes, condition: WriteCondition) -> Result<(), BackendError> {
        // Writers skip what the primary has, so it must not get a chunk that the secondary refuses.
        if StoreObject::from_name(name).is_some() {
            self.secondary
                .put(name, bytes.clone(), WriteCondition::Always)?;
            return self.primary.put(name, bytes, condition);
        }
        // Other objects change. With the primary first, a concurrent copy notices each change.
        match self.primary.put(name, bytes.clone(), condition) {
            Ok(()) => self.secondary.put(name, bytes, WriteCondition::Always),
            // This may be the retry of a call that reached only the primary.
            Err(err) if err.kind == BackendErrorKind::ConditionFailed => {
                self.supply(name).and(Err(err))
            }
            Err(err) => Err(err),
        }
    }

    fn append(&self, name: &str, at: u64, bytes: Bytes) -> Result<u64, BackendError> {
        let length = self.primary.append(name, at, bytes.clone())?;
        if length < at {
            return Ok(length);
        }
        let mirrored = self.secondary.append(name, at, bytes)?;
        continue_log(&*self.primary, &*self.secondary, name, mirrored..length)?;
        Ok(length)
    }

    fn touch(&self, name: &str) -> Result<(), BackendError> {
        self.primary.touch(name)?;
        match self.secondary.touch(name) {
            Err(err) if err.kind == BackendErrorKind::Missing => self.supply(name),
            touched => touched,
        }
    }

    /// Leaves the secondary alone: an object outside the trash is never wrong.
    fn trash(
        &self,
        name: &str,
        version: &ObjectVersion,
        at: SystemTime,
    ) -> Result<(), BackendError> {
        self.primary.trash(name, version, at)
    }

    fn delete(
        &self,
        objects: &[(String, Option<ObjectVersion>)],
    ) -> Result<Vec<bool>, BackendError> {
        let deleted = self.primary.delete(objects)?;
        let deleted_objects: Vec<_> = (objects.iter().zip(&deleted))
            .filter(|((_, version), deleted)| **deleted || version.is_none())
            .map(|((name, _), _)| (name.clone(), None))
            .collect();
        delete_all(&*self.secondary, &deleted_objects)?;
        Ok(deleted)
    }

    fn list(&self, prefix: &str, visit: &mut PageVisitor<'_>) -> Result<(), BackendError> {
        self.primary.list(prefix, visit)
    }

    fn folders(&self, prefix: &str) -> Result<Vec<String>, BackendError> {
        self.primary.folders(prefix)
    }
}
