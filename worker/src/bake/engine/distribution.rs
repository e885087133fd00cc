//! Builds a distribution base as two layers: the unpacked packages, which are most of the data, and
//! the changes made by their scripts.
//!
//! ```text
//! unpack --+-- configure, script by script ------------+--> the upper layer
//!          '-- store the lower layer, build its disk --'
//! ```
//!
//! Package scripts run sequentially, which leaves a CPU free for the other work.

use std::collections::BTreeMap;
use std::time::SystemTime;

use camino::Utf8Path;
use oast_artifacts::Digest;

use super::keep::{LayerFacts, ParentLayer, StoredLayer, UpperFolder};
use super::{BaseContext, SandboxBackend};
use crate::bake::backend::BuiltLayer;
use crate::bake::key;
use crate::runner::AttemptError;

impl SandboxBackend<'_> {
    pub(super) async fn make_distribution(
        &self,
        key: Digest,
        began: SystemTime,
        context: &BaseContext,
    ) -> Result<UpperFolder, AttemptError> {
        let (root, changes) = (self.path("base"), self.path("base-configured"));
        let unpacked = oast_debian::unpack(&self.base_request()?, context, &root).await;
        let unpacked = unpacked.map_err(|err| self.base_error(&err))?;
        // The key covers the indices that the packages were expected to come from. The next attempt
        // uses the new indices.
        if self
            .indices
            .as_ref()
            .is_some_and(|known| *known != unpacked.resolved.index_digest)
        {
            return Err(AttemptError::errored(
                "packages in the archive have been replaced since this bake began",
            ));
        }
        let configuring = async {
            let configured = oast_debian::configure(&unpacked, context, &changes).await;
            configured.map_err(|err| self.base_error(&err))
        };
        let storing = self.store_unpacked(key, began, &root, context);
        let (folder, lower) = tokio::try_join!(configuring, storing)?;
        let BuiltLayer { record, manifest } = self.adopt(lower, root).await?;
        Ok(UpperFolder {
            folder,
            below: Some(ParentLayer {
                key: record.key,
                manifest,
            }),
            disk: None,
        })
    }

    async fn store_unpacked(
        &self,
        key: Digest,
        began: SystemTime,
        root: &Utf8Path,
        context: &BaseContext,
    ) -> Result<StoredLayer, AttemptError> {
        let facts = LayerFacts {
            key: key::for_unpacked_base(key),
            below: None,
            inputs: BTreeMap::new(),
            parts: BTreeMap::new(),
            disk: None,
            since: Some(began),
        };
        let stored = self.store(root, facts).await?;
        if !self.is_stage() {
            self.begin_disk(&stored, root, context).await?;
        }
        Ok(stored)
    }
}
