//! A backend in memory, for tests. It has the limits of a storage account, and counts requests.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, Range};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, SystemTime};

use bytes::Bytes;

use super::{
    APPEND_BYTES_MAX, APPENDS_MAX, BackendError, BackendErrorKind, DELETE_BATCH, ObjectInfo,
    ObjectVersion, PageVisitor, StoreBackend, WriteCondition, wall_clock,
};
use crate::parallel::lock_ignoring_poison;

/// Objects per page of a listing.
const PAGE_OBJECTS: usize = 5000;
const LOCATION: &str = "memory";

/// Objects in memory.
#[derive(Debug, Default)]
pub struct MemoryBackend(Mutex<MemoryState>);

#[derive(Debug, Default)]
struct MemoryState {
    objects: BTreeMap<String, MemoryObject>,
    /// Also the version of the object that the last request changed.
    requests: u64,
    fault: Option<BackendErrorKind>,
}

#[derive(Debug, Default)]
struct MemoryObject {
    bytes: Vec<u8>,
    version: u64,
    modified: Duration,
    trashed: Option<SystemTime>,
    appends: u64,
}

impl MemoryObject {
    fn renew(&mut self, version: u64, trashed: Option<SystemTime>) {
        let now = wall_clock().duration_since(SystemTime::UNIX_EPOCH);
        self.modified = Duration::from_secs(now.unwrap_or_default().as_secs());
        (self.version, self.trashed) = (version, trashed);
    }

    fn is(&self, version: &ObjectVersion) -> bool {
        self.version.to_string() == version.0
    }

    fn describe(&self, name: &str) -> ObjectInfo {
        ObjectInfo {
            name: name.to_owned(),
            size: self.bytes.len() as u64,
            modified: SystemTime::UNIX_EPOCH + self.modified,
            version: ObjectVersion(self.version.to_string()),
            trashed: self.trashed,
        }
    }
}

impl MemoryBackend {
    /// The requests so far. Each page of a listing is one.
    pub fn requests(&self) -> u64 {
        lock_ignoring_poison(&self.0).requests
    }

    /// Makes every later request fail in this way, or succeed again.
    pub fn fail_with(&self, fault: Option<BackendErrorKind>) {
        lock_ignoring_poison(&self.0).fault = fault;
    }

    fn request(
        &self,
        action: &'static str,
        name: &str,
    ) -> Result<MutexGuard<'_, MemoryState>, BackendError> {
        let mut state = lock_ignoring_poison(&self.0);
        state.requests += 1;
        match state.fault {
            Some(kind) => Err(BackendError::new(kind, action, name, "a test's fault")),
            None => Ok(state),
        }
    }
}

fn over_limit(action: &'static str, name: &str) -> BackendError {
    BackendError::new(
        BackendErrorKind::Other,
        action,
        name,
        "over an account's limit",
    )
}

impl StoreBackend for MemoryBackend {
    fn location(&self) -> String {
        LOCATION.to_owned()
    }

    fn stat(&self, name: &str) -> Result<Option<ObjectInfo>, BackendError> {
        let state = self.request("describe", name)?;
        Ok(state.objects.get(name).map(|found| found.describe(name)))
    }

    fn get(&self, name: &str) -> Result<Option<(ObjectInfo, Bytes)>, BackendError> {
        let state = self.request("read", name)?;
        let object = state.objects.get(name);
        Ok(object.map(|object| (object.describe(name), object.bytes.clone().into())))
    }

    fn get_range(&self, name: &str, range: Range<u64>) -> Result<Option<Bytes>, BackendError> {
        let state = self.request("read", name)?;
        Ok(state.objects.get(name).map(|found| {
            let end = found.bytes.len().min(range.end as usize);
            Bytes::copy_from_slice(&found.bytes[end.min(range.start as usize)..end])
        }))
    }

    fn put(&self, name: &str, bytes: Bytes, condition: WriteCondition) -> Result<(), BackendError> {
        let mut state = self.request("write", name)?;
        let stored_object = state.objects.get(name);
        let holds = match condition {
            WriteCondition::Always => true,
            WriteCondition::Absent => stored_object.is_none(),
            WriteCondition::Unchanged(version) => {
                stored_object.is_some_and(|stored_object| stored_object.is(&version))
            }
        };
        if !holds {
            return Err(BackendError::changed("write", name));
        }
        let mut object = MemoryObject {
            bytes: bytes.into(),
            // An account cannot append to what was put.
            appends: APPENDS_MAX,
            ..MemoryObject::default()
        };
        object.renew(state.requests, None);
        state.objects.insert(name.to_owned(), object);
        Ok(())
    }

    fn append(&self, name: &str, at: u64, bytes: Bytes) -> Result<u64, BackendError> {
        let mut state = self.request("append to", name)?;
        let length = state.objects.get(name).map_or(0, |found| found.bytes.len());
        if length as u64 != at {
            return Ok(length as u64);
        }
        let version = state.requests;
        let object = state.objects.entry(name.to_owned()).or_default();
        if bytes.len() > APPEND_BYTES_MAX || object.appends >= APPENDS_MAX {
            return Err(over_limit("append to", name));
        }
        object.bytes.extend_from_slice(&bytes);
        object.appends += 1;
        object.renew(version, None);
        Ok(object.bytes.len() as u64)
    }

    fn touch(&self, name: &str) -> Result<(), BackendError> {
        let state = &mut *self.request("touch", name)?;
        let object = state.objects.get_mut(name);
        let object = object.ok_or_else(|| BackendError::missing("touch", name))?;
        object.renew(state.requests, None);
        Ok(())
    }

    fn trash(
        &self,
        name: &str,
        version: &ObjectVersion,
        at: SystemTime,
    ) -> Result<(), BackendError> {
        let state = &mut *self.request("quarantine", name)?;
        let object = state
            .objects
            .get_mut(name)
            .filter(|object| object.is(version));
        let object = object.ok_or_else(|| BackendError::changed("quarantine", name))?;
        object.renew(state.requests, Some(at));
        Ok(())
    }

    fn delete(
        &self,
        objects: &[(String, Option<ObjectVersion>)],
    ) -> Result<Vec<bool>, BackendError> {
        let mut state = self.request("remove from", LOCATION)?;
        if objects.len() > DELETE_BATCH {
            return Err(over_limit("remove from", LOCATION));
        }
        let deleted = objects.iter().map(|(name, version)| {
            let is_meant = |object: &MemoryObject| version.iter().all(|version| object.is(version));
            state.objects.get(name).is_some_and(is_meant) && state.objects.remove(name).is_some()
        });
        Ok(deleted.collect())
    }

    fn list(&self, prefix: &str, visit: &mut PageVisitor<'_>) -> Result<(), BackendError> {
        let mut from = Bound::Included(prefix.to_owned());
        loop {
            let state = self.request("list", prefix)?;
            let page: Vec<ObjectInfo> = (state.objects.range((from, Bound::Unbounded)))
                .take_while(|(name, _)| name.starts_with(prefix))
                .take(PAGE_OBJECTS)
                .map(|(name, found)| found.describe(name))
                .collect();
            drop(state);
            let next = page.get(PAGE_OBJECTS - 1).map(|last| last.name.clone());
            match (visit(page).is_continue(), next) {
                (true, Some(last)) => from = Bound::Excluded(last),
                _ => return Ok(()),
            }
        }
    }

    fn folders(&self, prefix: &str) -> Result<Vec<String>, BackendError> {
        let state = self.request("list", prefix)?;
        let folders: BTreeSet<&str> = (state.objects.keys())
            .filter_map(|name| Some(name.strip_prefix(prefix)?.split_once('/')?.0))
            .collect();
        Ok(folders.into_iter().map(str::to_owned).collect())
    }
}
