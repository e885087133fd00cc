//! The cluster version of a farm.

use anyhow::Result;
use oast_proto::v1::{FarmVersion, GetVersionRequest, HoldVersionRequest};

use super::{Farm, START};
use crate::api::call;
use crate::wait::{seen, until};

impl Farm {
    /// What the leader says of it.
    ///
    /// # Errors
    /// Nobody leads, or the leader does not answer.
    pub async fn version(&self) -> Result<FarmVersion> {
        let leader = self.leader().await?;
        let mut operator = self.api(leader)?.operator();
        let version = operator.get_version(call(GetVersionRequest {})).await?;
        Ok(version.into_inner())
    }

    /// Lets a held version rise.
    pub(super) async fn release_version(&self) -> Result<()> {
        let request = HoldVersionRequest {
            request_id: oast_daemon::random::request_id(),
            held: false,
        };
        let mut operator = self.api(self.leader().await?)?.operator();
        operator.hold_version(call(request)).await?;
        Ok(())
    }

    /// Waits until the farm uses all that its members support, and returns that version.
    ///
    /// # Errors
    /// It does not rise, perhaps because it is held.
    pub async fn newest_version(&self) -> Result<u32> {
        until("the cluster version is the newest", START, async || {
            let found = self.version().await?;
            let heard = found.members.iter().all(|member| member.supported > 0);
            let there = heard && found.version > 0 && found.version == found.next;
            Ok(seen(there.then_some(found.version), format!("{found:?}")))
        })
        .await
    }
}
