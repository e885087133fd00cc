//! Records the team for which a tree was uploaded, because knowing a tree's address must not be
//! enough to run it. Callers name a team by its cache owner, which differs for a recreated team.

use oast_types::digest::Digest;

use super::{ArtifactStore, Placement, StoreError, StoreObject, UPLOADS};
use crate::backend::{BackendError, delete_all, each_page};
use crate::parallel::map_on_threads;

fn upload_name(tree: Digest, team: Option<&str>) -> String {
    match team {
        Some(team) => format!("{UPLOADS}/{tree}.{team}"),
        None => format!("{UPLOADS}/{tree}"),
    }
}

impl ArtifactStore {
    /// Durably records that a tree was uploaded for a team, or for all teams.
    ///
    /// # Errors
    /// The store cannot be written.
    pub fn record_upload(&self, tree: Digest, team: Option<&str>) -> Result<(), StoreError> {
        let (placement, name) = (self.placement(), upload_name(tree, team));
        // A running collection may be about to remove an earlier record, so that needs a new
        // version. In a directory a touch saves the syncs.
        if placement.is_folder() && placement.backend.touch(&name).is_ok() {
            return Ok(());
        }
        self.write_named(&name, b"")
    }

    /// Whether a tree was uploaded for this team or for all teams.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn try_is_uploaded_for(&self, tree: Digest, team: &str) -> Result<bool, StoreError> {
        let names = [Some(team), None].map(|team| upload_name(tree, team));
        let presence =
            map_on_threads(self.placement().threads(), &names, |name| self.exists(name))?;
        Ok(presence.contains(&true))
    }
}

impl Placement {
    /// Removes the records of trees that garbage collection has deleted.
    pub(super) fn remove_stale_uploads(&self) -> Result<(), BackendError> {
        let prefix = format!("{UPLOADS}/");
        each_page(&*self.backend, &prefix, |page| {
            let stale = map_on_threads(self.threads(), &page, |info| {
                let tree = info.name[prefix.len()..].split('.').next();
                let Some(tree) = tree.and_then(|tree| tree.parse().ok()) else {
                    return Ok::<_, BackendError>(None);
                };
                // A tree in the trash can still return.
                let is_gone = self
                    .backend
                    .stat(&StoreObject::Manifest(tree).name())?
                    .is_none();
                Ok(is_gone.then(|| (info.name.clone(), Some(info.version.clone()))))
            })?;
            let stale: Vec<_> = stale.into_iter().flatten().collect();
            delete_all(&*self.backend, &stale).map(drop)
        })
    }
}
