//! Gives logs any number of appends on a backend that limits them.
//!
//! ```text
//! logs/<log>                the first PART_BYTES
//! log-parts/<log>/<number>  each further PART_BYTES, created only once the previous part is full
//! ```
//!
//! An offset alone determines its part, so no member needs state or a lookup to append or read.

use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;

use super::{
    APPEND_BYTES_MAX, APPENDS_MAX, BackendError, ObjectInfo, ObjectVersion, PageVisitor,
    StoreBackend, WriteCondition, delete_all, list_all,
};
use crate::object::log_of;
use crate::parallel::{PARALLEL_REQUESTS, map_on_threads};

/// The size of a part. This is a stored format.
const PART_BYTES: u64 = 768 << 10;
/// The header of a log record. No append of a worker is shorter.
const SHORTEST_APPEND: u64 = 20;
const PARTS: &str = "log-parts/";

const _: () = assert!(PART_BYTES / SHORTEST_APPEND < APPENDS_MAX);
const _: () = assert!(PART_BYTES <= APPEND_BYTES_MAX as u64);

/// Stores each log in parts, and shows it as one object.
#[derive(Debug)]
pub struct SplitLogs(Arc<dyn StoreBackend>);

fn part_name(name: &str, number: u64) -> String {
    match (log_of(name), number) {
        (Some(log), 1..) => format!("{PARTS}{log}/{number:06}"),
        _ => name.to_owned(),
    }
}

impl SplitLogs {
    /// Wraps the backend of an account, which nothing else may then use directly.
    pub fn new(account: Arc<dyn StoreBackend>) -> Self {
        Self(account)
    }

    fn later_parts(&self, log: &str) -> Result<Vec<ObjectInfo>, BackendError> {
        list_all(&*self.0, &format!("{PARTS}{log}/"))
    }

    /// Turns the description of a log's first part into that of the log.
    fn whole(&self, mut first: ObjectInfo) -> Result<ObjectInfo, BackendError> {
        let Some(log) = log_of(&first.name).filter(|_| first.size == PART_BYTES) else {
            return Ok(first);
        };
        let parts = self.later_parts(log)?;
        if let Some(last) = parts.iter().max_by_key(|part| &part.name) {
            first.size += parts.iter().map(|part| part.size).sum::<u64>();
            first.modified = last.modified;
            first.version.0 = format!("{}+{}", first.version.0, first.size);
        }
        Ok(first)
    }

    fn length(&self, name: &str) -> Result<u64, BackendError> {
        Ok(self.stat(name)?.map_or(0, |info| info.size))
    }

    /// Deletes the later parts of a log, and returns whether its first part should follow.
    fn delete_later_parts(
        &self,
        name: &str,
        only: Option<&ObjectVersion>,
    ) -> Result<bool, BackendError> {
        let Some(log) = log_of(name) else {
            return Ok(true);
        };
        if only.is_some() && self.stat(name)?.map(|info| info.version).as_ref() != only {
            return Ok(false);
        }
        let parts = self.later_parts(log)?.into_iter();
        let parts: Vec<_> = parts.map(|part| (part.name, None)).collect();
        delete_all(&*self.0, &parts).map(|_| true)
    }
}

impl StoreBackend for SplitLogs {
    fn location(&self) -> String {
        self.0.location()
    }

    fn stat(&self, name: &str) -> Result<Option<ObjectInfo>, BackendError> {
        self.0.stat(name)?.map(|info| self.whole(info)).transpose()
    }

    fn get(&self, name: &str) -> Result<Option<(ObjectInfo, Bytes)>, BackendError> {
        let Some((first, bytes)) = self.0.get(name)? else {
            return Ok(None);
        };
        let info = self.whole(first)?;
        if info.size <= bytes.len() as u64 {
            return Ok(Some((info, bytes)));
        }
        let rest = self.get_range(name, bytes.len() as u64..info.size)?;
        Ok(rest.map(|rest| (info, [bytes, rest].concat().into())))
    }

    fn get_range(&self, name: &str, range: Range<u64>) -> Result<Option<Bytes>, BackendError> {
        if log_of(name).is_none() || range.end <= PART_BYTES {
            return self.0.get_range(name, range);
        }
        let (mut bytes, mut at) = (Vec::new(), range.start);
        while at < range.end {
            let (number, within) = (at / PART_BYTES, at % PART_BYTES);
            let length = (range.end - at).min(PART_BYTES - within);
            let part = part_name(name, number);
            let Some(piece) = self.0.get_range(&part, within..within + length)? else {
                if at == range.start && (number == 0 || self.0.stat(name)?.is_none()) {
                    return Ok(None);
                }
                break;
            };
            bytes.extend_from_slice(&piece);
            if (piece.len() as u64) < length {
                break;
            }
            at += length;
        }
        Ok(Some(bytes.into()))
    }

    fn put(&self, name: &str, bytes: Bytes, condition: WriteCondition) -> Result<(), BackendError> {
        self.0.put(name, bytes, condition)
    }

    fn append(&self, name: &str, mut at: u64, mut bytes: Bytes) -> Result<u64, BackendError> {
        if log_of(name).is_none() {
            return self.0.append(name, at, bytes);
        }
        // The backend would create this part also after a gap.
        if at > 0 && at.is_multiple_of(PART_BYTES) {
            let length = self.length(name)?;
            if length != at {
                return Ok(length);
            }
        }
        loop {
            let (number, within) = (at / PART_BYTES, at % PART_BYTES);
            let piece = bytes.split_to(bytes.len().min((PART_BYTES - within) as usize));
            let end = within + piece.len() as u64;
            let length = self.0.append(&part_name(name, number), within, piece)?;
            at = number * PART_BYTES + length;
            if length == end && !bytes.is_empty() {
                continue;
            }
            // A full or absent part does not tell where the log ends.
            return match length == PART_BYTES || (length == 0 && number > 0) {
                true => self.length(name),
                false => Ok(at),
            };
        }
    }

    fn touch(&self, name: &str) -> Result<(), BackendError> {
        self.0.touch(name)
    }

    fn trash(
        &self,
        name: &str,
        version: &ObjectVersion,
        at: SystemTime,
    ) -> Result<(), BackendError> {
        self.0.trash(name, version, at)
    }

    fn delete(
        &self,
        objects: &[(String, Option<ObjectVersion>)],
    ) -> Result<Vec<bool>, BackendError> {
        if objects.iter().all(|(name, _)| log_of(name).is_none()) {
            return self.0.delete(objects);
        }
        // First parts go last, so that an interrupted call leaves nothing invisible.
        let rest = map_on_threads(PARALLEL_REQUESTS, objects, |(name, version)| {
            let follows = self.delete_later_parts(name, version.as_ref())?;
            let version = version.clone().filter(|_| log_of(name).is_none());
            Ok::<_, BackendError>(follows.then(|| (name.clone(), version)))
        })?;
        let firsts: Vec<_> = rest.iter().flatten().cloned().collect();
        let mut deleted = delete_all(&*self.0, &firsts)?.into_iter();
        let results = rest.iter();
        Ok(results
            .map(|first| first.is_some() && deleted.next() == Some(true))
            .collect())
    }

    fn list(&self, prefix: &str, visit: &mut PageVisitor<'_>) -> Result<(), BackendError> {
        let mut result = Ok(());
        self.0.list(prefix, &mut |page| {
            let visible_objects = page
                .into_iter()
                .filter(|info| !info.name.starts_with(PARTS));
            match visible_objects.map(|info| self.whole(info)).collect() {
                Ok(page) => visit(page),
                Err(err) => {
                    result = Err(err);
                    ControlFlow::Break(())
                }
            }
        })?;
        result
    }

    fn folders(&self, prefix: &str) -> Result<Vec<String>, BackendError> {
        self.0.folders(prefix)
    }
}
