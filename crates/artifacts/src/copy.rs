//! Copies and compares raw objects between two backends, for migration and backup.

use bytes::Bytes;

use crate::backend::{
    BackendError, BackendErrorKind, LOG_PIECE_BYTES, StoreBackend, WriteCondition, continue_log,
};
use crate::object::{StoreObject, log_of};
use crate::store::StoreError;

/// How often an object is copied while its source keeps changing.
const ATTEMPTS: usize = 8;

/// Makes an object in `to` equal to the one in `from`, which may be in use. Returns the bytes
/// written, or None if the source is gone. A log continues from the end of its copy.
///
/// # Errors
/// A chunk or manifest is corrupt, or a backend fails. The source is never changed.
pub fn copy_object(
    from: &dyn StoreBackend,
    to: &dyn StoreBackend,
    name: &str,
) -> Result<Option<u64>, StoreError> {
    if let Some(object) = StoreObject::from_name(name) {
        return copy_content(from, to, object);
    }
    if log_of(name).is_some() {
        let Some(info) = from.stat(name)? else {
            return Ok(None);
        };
        let copied = to.append(name, 0, Bytes::new())?;
        continue_log(from, to, name, copied..info.size)?;
        return Ok(Some(info.size.saturating_sub(copied)));
    }
    // This copy may overwrite a newer version that a mirror has just written, so it reads again.
    let read = || from.get(name).map(|found| found.map(|(_, bytes)| bytes));
    let mut source = read()?;
    for _ in 0..ATTEMPTS {
        match &source {
            Some(bytes) => to.put(name, bytes.clone(), WriteCondition::Always)?,
            None => drop(to.delete(&[(name.to_owned(), None)])?),
        }
        let copied = std::mem::replace(&mut source, read()?);
        if copied == source {
            return Ok(copied.map(|bytes| bytes.len() as u64));
        }
    }
    let cause = "the object changed during each attempt; try again";
    Err(BackendError::new(BackendErrorKind::ConditionFailed, "copy", name, cause).into())
}

fn copy_content(
    from: &dyn StoreBackend,
    to: &dyn StoreBackend,
    object: StoreObject,
) -> Result<Option<u64>, StoreError> {
    let name = object.name();
    let Some((info, bytes)) = from.get(&name)? else {
        return Ok(None);
    };
    object
        .verify(&bytes)
        .map_err(|reason| StoreError::Corrupt {
            what: object.kind(),
            digest: object.digest(),
            path: format!("{}/{name}", from.location()).into(),
            reason,
            remedy: "it was not copied; remove it and run the bake again to recreate it",
        })?;
    to.put(&name, bytes, WriteCondition::Always)?;
    if let Some(at) = info.trashed
        && let Some(copy) = to.stat(&name)?
        // A restore before this look shows in the source. A later one changes the copy's version.
        && from.stat(&name)?.is_some_and(|now| now.trashed.is_some())
    {
        match to.trash(&name, &copy.version, at) {
            Err(err) if !err.is_outdated() => return Err(err.into()),
            _ => {}
        }
    }
    Ok(Some(info.size))
}

/// Whether `copy` has the bytes of an object of `source`, or both lack it. The copy of a log may be
/// longer, because the log may grow during the call.
///
/// # Errors
/// A backend fails.
pub fn same_object(
    source: &dyn StoreBackend,
    copy: &dyn StoreBackend,
    name: &str,
) -> Result<bool, StoreError> {
    if log_of(name).is_none() {
        let read = |backend: &dyn StoreBackend| {
            backend.get(name).map(|found| found.map(|(_, bytes)| bytes))
        };
        return Ok(read(source)? == read(copy)?);
    }
    let size = match source.stat(name)? {
        Some(info) if info.size > 0 => info.size,
        other => return Ok(other.is_some() == copy.stat(name)?.is_some()),
    };
    for start in (0..size).step_by(LOG_PIECE_BYTES as usize) {
        let range = start..size.min(start + LOG_PIECE_BYTES);
        if source.get_range(name, range.clone())? != copy.get_range(name, range)? {
            return Ok(false);
        }
    }
    Ok(true)
}
