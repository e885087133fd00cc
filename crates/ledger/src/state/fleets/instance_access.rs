//! The way into instances: the key that signs tickets, what a lease entitles its worker to, and which
//! fleets need a version with the guest daemon. See docs/design/instances.md#tickets.

use std::collections::BTreeSet;

use oast_model::fleet::{DaemonVersion, ObservedFleet, VersionRef};
use oast_model::ids::LeaseToken;
use oast_model::names::FleetName;
use oast_model::pipeline::{AppSpec, OsFamily};
use oast_model::reason::ReasonCode;
use oast_model::resource::{FleetSpec, HealthProbe};
use oast_model::task::{CommandStage, TaskKind};
use serde::{Deserialize, Serialize};

use crate::state::{Ciphertext, CommandRejection, FleetRecord, Ledger};

/// The key that instances trust. It signs tickets and nothing else.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InstanceAuthority {
    /// The public key in base64.
    pub public_key: String,
    /// The private key.
    pub private_key: Ciphertext,
}

/// Why a worker needs a fleet's daemons, which determines the rights of its ticket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TicketPurpose {
    /// It watches the fleet, and relays logs and `oast fleet exec`.
    Watch,
    /// It holds a batch.
    Batch,
    /// It holds a hook or a job.
    Command,
}

impl Ledger {
    /// The name by which a fleet's instances know their fleet. It differs for a recreated team,
    /// and stays the same through renames and moves.
    pub fn fleet_key(&self, fleet: &FleetSpec) -> String {
        format!("{}:{}", self.fleet_owner(fleet), fleet.name)
    }

    /// The fleet whose instances the holder of a live lease may reach, and what for.
    pub fn leased_fleet(&self, token: LeaseToken) -> Option<(&FleetName, TicketPurpose)> {
        let task = self.tasks.get(&self.leases.get(&token)?.task)?;
        match &task.kind {
            TaskKind::Batch(order) => Some((&order.fleet, TicketPurpose::Batch)),
            TaskKind::Command(command) if command.stage != CommandStage::Remove => {
                let (fleet, _) = self.execution_of(task)?;
                Some((&fleet.spec.name, TicketPurpose::Command))
            }
            _ => None,
        }
    }

    /// Whether a version's image has the guest daemon.
    pub fn has_daemon(&self, version: &VersionRef) -> bool {
        self.app_of(version).is_some_and(AppSpec::has_daemon)
    }

    /// Whether a version on this fleet has the guest daemon. One that a restore has lost is taken to be
    /// like the stable version.
    pub fn may_have_daemon(&self, fleet: &FleetRecord, version: &VersionRef) -> bool {
        let is_lost = fleet.restore.is_some() && !self.versions.contains(version);
        self.has_daemon(fleet.good.as_ref().filter(|_| is_lost).unwrap_or(version))
    }

    /// Whether a version lacks the guest daemon, and the fleet's stable one, if any, has it.
    pub fn drops_daemon(&self, fleet: &FleetRecord, version: &VersionRef) -> bool {
        !self.has_daemon(version) && fleet.good.as_ref().is_none_or(|good| self.has_daemon(good))
    }

    /// Whether a version's image runs Windows.
    pub fn is_windows(&self, version: &VersionRef) -> bool {
        let record = self.versions.get(version);
        let disk = record.and_then(|record| record.image.azure.as_ref());
        disk.is_some_and(|disk| disk.os == OsFamily::Windows)
    }

    /// Whether a version has services or commands on Windows.
    pub fn has_windows_app(&self, version: &VersionRef) -> bool {
        self.app_of(version).is_some_and(AppSpec::is_for_windows)
    }

    /// The versions with a guest daemon that a fleet runs or moves between.
    pub fn daemon_versions(
        &self,
        fleet: &FleetRecord,
        observation: Option<&ObservedFleet>,
    ) -> Vec<VersionRef> {
        let mut versions = self.present_versions(fleet, observation);
        versions.retain(|one| self.may_have_daemon(fleet, one));
        versions
    }

    /// The versions with Windows that a fleet runs or moves between.
    pub fn windows_versions(
        &self,
        fleet: &FleetRecord,
        observation: Option<&ObservedFleet>,
    ) -> Vec<VersionRef> {
        let mut versions = self.present_versions(fleet, observation);
        versions.retain(|one| self.is_windows(one));
        versions
    }

    /// Those of them whose instances are asked for their services.
    pub fn polled_versions(
        &self,
        fleet: &FleetRecord,
        observation: Option<&ObservedFleet>,
    ) -> Vec<VersionRef> {
        let mut versions = self.present_versions(fleet, observation);
        versions.retain(|one| self.app_of(one).is_some_and(AppSpec::is_polled));
        versions
    }

    fn present_versions(
        &self,
        fleet: &FleetRecord,
        observation: Option<&ObservedFleet>,
    ) -> Vec<VersionRef> {
        let rollout = fleet.active.and_then(|id| self.rollouts.get(&id));
        let mut versions: BTreeSet<&VersionRef> = fleet.good.iter().collect();
        versions.extend(rollout.map(|rollout| &rollout.to));
        versions.extend(rollout.and_then(|rollout| rollout.from.as_ref()));
        let instances = observation
            .into_iter()
            .flat_map(|observation| &observation.instances);
        versions.extend(instances.filter_map(|view| view.version.as_ref()));
        versions.into_iter().cloned().collect()
    }

    /// The same versions for a batch, which must know how long their services may take to stop.
    pub(crate) fn daemons_of_batch(&self, fleet: &FleetRecord) -> Vec<DaemonVersion> {
        let describe = |version: VersionRef| {
            Some(DaemonVersion {
                stop_timeout: self.app_of(&version)?.stop_timeout(),
                version,
            })
        };
        let versions = self.daemon_versions(fleet, None).into_iter();
        versions.filter_map(describe).collect()
    }

    /// The first key of a fleet that needs the guest daemon or Linux, if the version has Windows services.
    pub(crate) fn windows_mismatch(
        &self,
        fleet: &FleetSpec,
        version: &VersionRef,
    ) -> Option<String> {
        let scales_by_cpu = fleet.scale.as_ref().is_some_and(|one| one.cpu.is_some());
        let fix = if !self.has_windows_app(version) {
            return None;
        } else if fleet.health.command.is_some() {
            "replace `health.command` by `health.http` or `health.tcp`"
        } else if fleet.probe() == HealthProbe::Daemon {
            "add `health.http` or `health.tcp`"
        } else if scales_by_cpu {
            "replace `scale.cpu` by `scale.prometheus` or `scale.schedule`"
        } else if fleet.metrics.is_some() {
            "remove `metrics`, and let Prometheus read that endpoint"
        } else if fleet.workers.is_some() {
            "remove `workers`, which requires Linux"
        } else {
            return None;
        };
        Some(format!(
            "{version} runs Windows, which has no guest daemon: in fleet `{}`, {fix}",
            fleet.name
        ))
    }

    /// Why a fleet could never reach an instance of this version, or find it healthy.
    pub(crate) fn health_mismatch(
        &self,
        fleet: &FleetSpec,
        version: &VersionRef,
    ) -> Option<ReasonCode> {
        if let Some(problem) = self.missing_port(fleet, version) {
            return Some(problem);
        }
        if let Some(message) = self.windows_mismatch(fleet, version) {
            return Some(ReasonCode::Rejected { message });
        }
        (fleet.probe() == HealthProbe::Daemon && !self.has_daemon(version)).then(|| {
            let message = format!(
                "{version} has no `app`, so the health of fleet `{}` cannot be checked: add `app.services` to the pipeline, or give the fleet `health.http` or `health.tcp`",
                fleet.name
            );
            ReasonCode::Rejected { message }
        })
    }
}

/// Stores the authority if the ledger still holds `previous`. Returns whether it did.
pub(crate) fn set_authority(
    ledger: &mut Ledger,
    authority: InstanceAuthority,
    previous: Option<Ciphertext>,
) -> Result<bool, CommandRejection> {
    ledger.check_encryption_key(&authority.private_key)?;
    let current = ledger.keyring().instance_authority.as_ref();
    if current.map(|current| &current.private_key) != previous.as_ref() {
        return Ok(false);
    }
    ledger.adopt_encryption_key(&authority.private_key);
    let mut keyring = ledger.keyring().clone();
    keyring.instance_authority = Some(authority);
    ledger.keyring.insert(0, keyring);
    Ok(true)
}
