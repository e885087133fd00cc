//! A team's quotas of instances and storage. Its quota of slots is in [`crate::state::workers::lease`].
//!
//! They refuse only growth: a larger fleet or a new version. A rollback or a repair needs neither.

use oast_model::names::TeamName;
use oast_model::resource::TeamQuota;
use oast_model::units::ByteSize;

use crate::state::runs::run::{Run, RunStage, StageKind};
use crate::state::{CommandRejection, Ledger};

/// How much of one quota a team uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuotaStanding {
    /// The quota's key: `instances` or `storage`.
    pub resource: &'static str,
    /// Instances or bytes. It exceeds a limit that was lowered.
    pub used: u64,
    /// The limit in the same unit.
    pub limit: u64,
}

impl Ledger {
    /// A team's quotas of instances and storage, as far as it has them.
    pub fn quota_standings(&self, team: &TeamName) -> Vec<QuotaStanding> {
        let quota = self.quota_of(team).unwrap_or_default();
        let instances = quota.instances.map(|limit| QuotaStanding {
            resource: "instances",
            used: self.declared_instances(team).into(),
            limit: limit.into(),
        });
        let storage = quota.storage.map(|limit| QuotaStanding {
            resource: "storage",
            used: self.stored_bytes(team),
            limit: limit.bytes(),
        });
        instances.into_iter().chain(storage).collect()
    }

    fn stored_bytes(&self, team: &TeamName) -> u64 {
        let meter = self.usage.get(team.as_str());
        meter.map_or(0, |meter| meter.holdings.stored_bytes)
    }

    /// The disk sizes of the images that a team's runs are copying. They become versions without
    /// another check, because a refusal would then leave their copies behind.
    pub(crate) fn publishing_bytes(&self, team: &TeamName) -> u64 {
        if self
            .quota_of(team)
            .is_none_or(|quota| quota.storage.is_none())
        {
            return 0;
        }
        let is_publishing =
            |stage: &RunStage| stage.kind == StageKind::Publish && stage.is_running();
        let runs = self.runs.iter().map(|(_, run)| run);
        let own = runs.filter(|run| run.team == *team && run.stages.iter().any(is_publishing));
        let images = own.filter_map(Run::image);
        images.fold(0, |sum, image| sum.saturating_add(image.disk_size))
    }

    fn quota_of(&self, team: &TeamName) -> Option<TeamQuota> {
        self.teams.get(team)?.spec.quota
    }

    /// The sum of the sizes of a team's fleets, whether or not they run a version yet.
    fn declared_instances(&self, team: &TeamName) -> u32 {
        let fleets = self.fleets.iter().map(|(_, fleet)| fleet);
        let own = fleets.filter(|fleet| fleet.spec.team == *team);
        own.fold(0, |sum, fleet| sum.saturating_add(fleet.total()))
    }

    /// How many more instances a team's quota allows; `None` without such a quota.
    pub fn instance_room(&self, team: &TeamName) -> Option<u32> {
        let limit = self.quota_of(team)?.instances?;
        Some(limit.saturating_sub(self.declared_instances(team)))
    }

    /// Checks that a team's fleets may grow by `added` instances.
    pub(crate) fn check_instance_quota(
        &self,
        team: &TeamName,
        added: u32,
    ) -> Result<(), CommandRejection> {
        let limit = self.quota_of(team).and_then(|quota| quota.instances);
        let Some(limit) = limit.filter(|_| added > 0) else {
            return Ok(());
        };
        let used = self.declared_instances(team);
        if used.saturating_add(added) <= limit {
            return Ok(());
        }
        Err(CommandRejection::Forbidden(format!(
            "team `{team}` has {used} of its quota of {limit} instances, and this needs {added} more: shrink a fleet, or ask a farm administrator to raise `quota.instances`"
        )))
    }

    /// Checks that a team may store `added` more bytes.
    pub(crate) fn check_storage_quota(
        &self,
        team: &TeamName,
        added: u64,
    ) -> Result<(), CommandRejection> {
        let limit = self.quota_of(team).and_then(|quota| quota.storage);
        let Some(limit) = limit.filter(|_| added > 0) else {
            return Ok(());
        };
        let used = self.stored_bytes(team);
        if used.saturating_add(added) <= limit.bytes() {
            return Ok(());
        }
        // Stored text: replicas of all versions must produce the same bytes.
        let (used, limit) = (
            mebibytes_rounded_up(ByteSize::from_bytes(used)),
            mebibytes_rounded_up(limit),
        );
        let added = mebibytes_rounded_up(ByteSize::from_bytes(added));
        Err(CommandRejection::Forbidden(format!(
            "team `{team}` stores {used} MiB of its quota of {limit} MiB, and needs at least {added} MiB more: delete versions with `oast image delete`, or ask a farm administrator to raise `quota.storage`"
        )))
    }
}

fn mebibytes_rounded_up(size: ByteSize) -> u64 {
    size.bytes().div_ceil(1 << 20)
}
