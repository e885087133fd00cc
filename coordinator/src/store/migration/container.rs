//! Tests that a member can use a container, and marks the container as the farm's.

use std::ops::ControlFlow;

use oast_artifacts::{StoreBackend, WriteCondition};

use super::MigrationError;
use crate::shared_folder::StoreLabel;

/// Succeeds if the container is empty or this cluster's, and this member may list, read, write and
/// delete there. Writes nothing to any other container. Blocks.
pub(super) fn claim_container(
    account: &dyn StoreBackend,
    id: &str,
    cluster: &str,
    member: u64,
) -> Result<(), MigrationError> {
    // Listed before the id is read, because another member writes the id before anything else.
    let mut first = None;
    account.list("", &mut |page| {
        first = page.into_iter().next();
        match first {
            Some(_) => ControlFlow::Break(()),
            None => ControlFlow::Continue(()),
        }
    })?;
    match first {
        None => drop(StoreLabel::owned(id, cluster).write_first(account)?),
        Some(object) if StoreLabel::read(account)?.is_none() => {
            let cause = format!("contains other data, such as {:?}", object.name);
            return Err(occupied_error(account, cause));
        }
        Some(_) => {}
    }
    require_own(account, id, cluster)?;
    let probe = format!("members/migration-{member}");
    account.put(&probe, id.to_owned().into(), WriteCondition::Always)?;
    account.delete(&[(probe, None)])?;
    Ok(())
}

/// Succeeds if the container has the farm's id, and this cluster owns it. Blocks.
pub(super) fn require_own(
    account: &dyn StoreBackend,
    id: &str,
    cluster: &str,
) -> Result<(), MigrationError> {
    let cause = match StoreLabel::read(account)? {
        None => "has no ID".to_owned(),
        Some(found) if found.id != id => format!("is another farm's store, {}", found.id),
        Some(found) => match found.owner {
            Some(owner) if owner == cluster => return Ok(()),
            Some(owner) => format!("belongs to cluster {owner}, but this is {cluster}"),
            None => "is the target of an unfinished restore".to_owned(),
        },
    };
    Err(occupied_error(account, cause))
}

fn occupied_error(account: &dyn StoreBackend, cause: String) -> MigrationError {
    let url = account.location();
    MigrationError::Occupied { url, cause }
}
