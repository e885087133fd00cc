//! Live state that exists only in the leader's memory: connected workers and instance status.

use std::time::Duration;

use futures_util::future::BoxFuture;
use oast_daemon::build_info::BuildInfo;
use oast_ledger::autoscale::ScalingOutlook;
use oast_ledger::schedule::{SchedulableWorker, SchedulingRules};
use oast_ledger::state::{InventoryAnswer, ShellScope};
use oast_model::digest::Digest;
use oast_model::fleet::{ObservedFleet, ReleaseFigures};
use oast_model::names::{FleetName, WorkerName};
use oast_model::task::ShellOrder;
use oast_model::time::Timestamp;
use oast_proto::worker::v1::FigureMinute;
use oast_proto::worker::v1::open_shell::Diagnosis;
use tonic::Status;

use crate::leader::reservations::SlotReservation;
use crate::leader::shells::ShellEnd;
use crate::status;

/// A worker that is connected to this leader.
#[derive(Clone, Debug)]
pub struct WorkerSight {
    /// The worker's capabilities.
    pub session: SchedulableWorker,
    /// The version and commit of its binary.
    pub build: BuildInfo,
    /// When it connected.
    pub connected_at: Timestamp,
    /// The time since its last message.
    pub silent: Duration,
}

/// The leader's in-memory state for its term. Empty on every other member.
pub trait LeaderSight: Send + Sync + 'static {
    /// Connected workers, by name.
    fn workers(&self) -> Vec<WorkerSight>;
    /// The provider's latest observation of a fleet, while a worker is watching it.
    fn observation(&self, fleet: &FleetName) -> Option<ObservedFleet>;
    /// What the reconciler is doing or waiting for.
    fn note(&self, fleet: &FleetName) -> Option<String>;
    /// The bug that keeps a fleet from being planned or scaled.
    fn failed_decision(&self, _fleet: &FleetName) -> Option<String> {
        None
    }
    /// Why a fleet with `scale` has its size.
    fn scaling(&self, _fleet: &FleetName) -> Option<ScalingOutlook> {
        None
    }
    /// The figures of a fleet's releases, without the cost of copying its observation.
    fn release_figures(&self, _fleet: &FleetName) -> Vec<ReleaseFigures> {
        Vec::new()
    }
    /// The minutes of a fleet's figures that the store may not have yet.
    fn unstored_figures(&self, _fleet: &FleetName) -> Vec<FigureMinute> {
        Vec::new()
    }
    /// Connected workers as the scheduler sees them.
    fn sessions(&self) -> Vec<SchedulableWorker>;
    /// The workers that may write to the store's folder without a member, each with the reason and
    /// the fix.
    fn folder_workers(&self) -> Vec<(WorkerName, String)> {
        Vec::new()
    }
    /// The scheduling rules set by operators.
    fn rules(&self) -> SchedulingRules {
        SchedulingRules::default()
    }
    /// Reserves a free slot for a submission, if there is one and this member is the leader.
    fn offer(&self) -> Option<SlotReservation> {
        None
    }
    /// Opens a shell on a worker of the scope, if possible one that has the layer with the key `near`.
    fn shell(
        &self,
        order: ShellOrder,
        scope: ShellScope,
        near: Digest,
    ) -> BoxFuture<'_, Result<ShellEnd, Status>> {
        let _ = (order, scope, near);
        Box::pin(async { Err(status::no_leader()) })
    }
    /// Asks workers what their providers run.
    fn inventories(&self) -> BoxFuture<'_, Vec<InventoryAnswer>> {
        Box::pin(async { Vec::new() })
    }
    /// Opens a fleet's logs, or runs a command in an instance, through the worker that watches it.
    fn diagnose(
        &self,
        fleet: FleetName,
        order: Diagnosis,
    ) -> BoxFuture<'_, Result<ShellEnd, Status>> {
        let _ = (fleet, order);
        Box::pin(async { Err(status::no_leader()) })
    }
}
