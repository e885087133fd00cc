//! The refs of hosted repositories. Refusals use Git's own words, which users and tools know.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{is_hex, rows_of};
use crate::state::{CommandRejection, Ledger};

/// Refs of one repository.
pub(crate) const HOSTED_REFS_MAX: usize = 20_000;
/// Refs that one push changes.
pub(crate) const PUSH_REFS_MAX: usize = 10_000;
/// Bytes of a ref's full name.
const NAME_BYTES_MAX: usize = 1_024;
/// Digits of an object id. Hosted repositories use SHA-1.
const ID_DIGITS: usize = 40;

/// What a ref points to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostedRef {
    /// The object's id.
    pub object: String,
    /// The object that it tags, if it is an annotated tag.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peeled: Option<String>,
    /// The user who moved the ref there, if that is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pusher: Option<String>,
}

/// A compare-and-swap of one ref.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostedRefUpdate {
    /// The object that it must point to; None if it must not exist.
    pub old: Option<String>,
    /// Its new value; None deletes it.
    pub new: Option<HostedRef>,
}

impl Ledger {
    /// A repository's refs whose full names start with `prefix`, in order.
    pub fn hosted_refs<'a>(
        &'a self,
        repository: &'a str,
        prefix: &'a str,
    ) -> impl Iterator<Item = (&'a str, &'a HostedRef)> {
        rows_of(&self.hosted_refs, repository, prefix)
    }

    fn hosted_ref(&self, repository: &str, name: &str) -> Option<&HostedRef> {
        let key = (repository.to_owned(), name.to_owned());
        self.hosted_refs.get(&key)
    }
}

/// Git has checked the name. This check only ensures that it is one word in a file of refs.
pub(super) fn check_name(name: &str) -> Result<(), CommandRejection> {
    let is_word = name.bytes().all(|byte| byte > b' ' && byte != 0x7f);
    if name.starts_with("refs/") && is_word && name.len() <= NAME_BYTES_MAX {
        return Ok(());
    }
    let short_name: String = name.chars().take(80).collect();
    Err(CommandRejection::Forbidden(format!(
        "the ref {short_name:?} is not valid: a name must start with refs/ and have at most {NAME_BYTES_MAX} bytes"
    )))
}

/// Checks that a repository may have this many refs.
pub(super) fn check_count(count: usize) -> Result<(), CommandRejection> {
    if count > HOSTED_REFS_MAX {
        return Err(CommandRejection::Exhausted(format!(
            "a repository can have at most {HOSTED_REFS_MAX} refs, not {count}: delete some branches or tags"
        )));
    }
    Ok(())
}

/// Checks that all updates can be applied, and returns the new number of refs.
pub(super) fn check_updates(
    ledger: &Ledger,
    repository: &str,
    count: usize,
    updates: &BTreeMap<String, HostedRefUpdate>,
) -> Result<usize, CommandRejection> {
    if updates.len() > PUSH_REFS_MAX {
        return Err(CommandRejection::Exhausted(format!(
            "a push can change at most {PUSH_REFS_MAX} refs: split them across several pushes"
        )));
    }
    for (name, update) in updates {
        check_name(name)?;
        let mut ids = (update.new.iter()).flat_map(|new| new.peeled.iter().chain([&new.object]));
        if !ids.all(|id| is_hex(id, ID_DIGITS)) {
            let why = format!("cannot update ref '{name}': its object id is not a SHA-1 hash");
            return Err(CommandRejection::Forbidden(why));
        }
        if let Some(why) = update_conflict(ledger, repository, name, update, updates) {
            let why = format!("cannot lock ref '{name}': {why}");
            return Err(CommandRejection::WrongState(why));
        }
    }
    let removed = updates.values().filter(|it| it.old.is_some()).count();
    let count = count + updates.values().filter(|it| it.new.is_some()).count() - removed;
    check_count(count).map(|()| count)
}

/// Applies all updates or none, and returns the new number of refs.
pub(super) fn apply_updates(
    ledger: &mut Ledger,
    repository: &str,
    count: usize,
    updates: BTreeMap<String, HostedRefUpdate>,
) -> Result<usize, CommandRejection> {
    let count = check_updates(ledger, repository, count, &updates)?;
    for (name, update) in updates {
        let key = (repository.to_owned(), name);
        match update.new {
            Some(new) => ledger.hosted_refs.insert(key, new),
            None => drop(ledger.hosted_refs.remove(&key)),
        }
    }
    Ok(count)
}

/// Why one update cannot be applied together with `all`.
fn update_conflict(
    ledger: &Ledger,
    repository: &str,
    name: &str,
    update: &HostedRefUpdate,
    all: &BTreeMap<String, HostedRefUpdate>,
) -> Option<String> {
    let current = ledger.hosted_ref(repository, name);
    match (current.map(|it| &it.object), &update.old) {
        (Some(now), Some(old)) if now == old => return None,
        (Some(now), Some(old)) => return Some(format!("is at {now} but expected {old}")),
        (Some(_), None) => return Some("reference already exists".to_owned()),
        (None, Some(_)) => return Some(format!("unable to resolve reference '{name}'")),
        (None, None) => update.new.as_ref()?,
    };
    // Clients keep refs as files, so no name may be the directory of another.
    let remains = |other: &&str| match all.get(*other) {
        Some(update) => update.new.is_some(),
        None => ledger.hosted_ref(repository, other).is_some(),
    };
    let folder = format!("{name}/");
    let above = name.match_indices('/').map(|(end, _)| &name[..end]);
    let below = ledger.hosted_refs(repository, &folder).map(|(it, _)| it);
    let other = above.chain(below).find(remains)?;
    Some(format!("'{other}' exists; cannot create '{name}'"))
}
