//! The scheduler: assigns ready tasks to workers. The leader calls this pure code, and apply
//! re-checks each grant.
//!
//! ```text
//! bands, strictly:     repair > rollout > interactive > normal > batch
//!   in a band, teams:  within quota before borrowers; then teams below their share
//!     in a team:       older runs first
//!       a task:        to a free, capable worker, preferably one that ran related work
//! ```
//!
//! *Share.* The scheduler uses weighted dominant-resource fairness. The resources are total slots
//! and slots per task kind, excluding the repair reserve. A team's share is its largest fraction of
//! any resource. Its entitlement is its weight relative to the teams with demand in the band.
//!
//! Teams that stay below their entitlement even with one more lease go first, and teams that have
//! reached it go last. In between, a virtual time decides, which each grant advances by 1 / weight.
//! A contested slot therefore rotates, and a team of weight 3 gets three grants for every one of a
//! team of weight 1. No team starves: shares fall as leases end, and virtual time advances.
//!
//! *Quota.* A team holds at most `slots + borrow`; what it holds beyond `slots` is borrowed, and
//! borrowers come after the others of the band. *Reserve.* Some slots that can carry out batches
//! are kept free for repairs and rollbacks, which are exempt from quotas ([`SchedulingRules::reserve`]).
//! Running work is never preempted.
//!
//! Grants that are proposed but not yet applied are kept in [`PendingGrants`] and count as applied.
//! Idle slots are offered to incoming runs ([`FreeSlot`]), which then skip a scheduling round.
//!
//! All arithmetic uses integers and ties are broken by name and id, so the same state gives the
//! same grants in the same order. The cost depends on the lanes (bands, teams and classes with
//! ready tasks), the connected workers and the grants made, never on the number of queued tasks
//! ([`crate::state::TaskIndex`]).

mod outdated;
mod pending;
mod pool;
mod share;
mod slots;
mod waiting;

use std::collections::BTreeSet;

use oast_model::class::{BOOT_CAPABILITY, TaskClass};
use oast_model::digest::Digest;
use oast_model::feature::WorkerFeatures;
use oast_model::ids::TaskId;
use oast_model::names::{TeamName, WorkerName};
use oast_model::priority::PriorityBand;
use oast_model::site::{PlacementRule, WorkerSite, label_in};
use oast_model::task::WorkKind;
use oast_model::time::Timestamp;

use crate::state::Ledger;
pub use outdated::{review_failure, unsupported_leases};
pub use pending::{PendingGrants, VirtualTimeStep};
pub use pool::{PoolDemand, instance_of, pool_demands};
use share::{FairQueue, TeamShares};
use slots::{SlotPool, TaskAffinity};
pub use waiting::{QueueAhead, WaitReason, is_unplaceable, stored_wait, wait_reason};

/// The default number of slots kept free for repairs and rollbacks.
pub const RESERVE: u32 = 1;
/// The reserve is at most one slot in this many, so a three-slot farm reserves none.
pub const RESERVE_PART: u32 = 4;
/// Maximum grants per scheduling round, which bounds its duration.
pub const GRANTS_MAX: usize = 128;
/// Maximum pending grants. More would only wait in the proposal queue.
pub const ASSUMED_MAX: usize = 1024;
/// Maximum idle slots offered to incoming runs.
pub const VACANT_MAX: usize = 16;
/// Maximum tasks considered among those that became due since the last command.
const DUE_MAX: usize = 256;

/// A connected worker, as the leader knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SchedulableWorker {
    /// Its name.
    pub worker: WorkerName,
    /// Its incarnation.
    pub incarnation: u64,
    /// Its region.
    pub region: String,
    /// Machine architecture that it bakes for.
    pub arch: String,
    /// Kinds of task it takes.
    pub capabilities: BTreeSet<String>,
    /// The features that it understands.
    pub features: WorkerFeatures,
    /// Providers it can reach.
    pub providers: BTreeSet<String>,
    /// Maximum concurrent tasks.
    pub slots: u32,
    /// Keys of layers in its cache.
    pub cached: BTreeSet<Digest>,
    /// It accepts no new tasks.
    pub cordoned: bool,
}

impl SchedulableWorker {
    /// Whether the worker has the location, access and features that this class requires.
    pub fn suits(&self, class: &TaskClass) -> bool {
        let region = class.region.as_ref();
        self.features.supports(class.features)
            && class.arch.is_none_or(|arch| self.arch == arch.as_str())
            && class
                .provider
                .is_none_or(|provider| self.providers.contains(provider.as_str()))
            && region.is_none_or(|region| self.region == region.as_str())
            && self.meets(&class.placement)
            && class
                .guest
                .is_none_or(|guest| !self.capabilities.contains(guest.unsupported_capability()))
    }

    /// Its labels.
    pub fn labels(&self) -> impl Iterator<Item = &str> {
        self.capabilities.iter().filter_map(|one| label_in(one))
    }

    /// Its region and labels, as the ledger records them.
    pub fn site(&self) -> WorkerSite {
        WorkerSite {
            region: self.region.clone(),
            labels: self.labels().map(str::to_owned).collect(),
        }
    }

    /// Whether this is its site. Every turn of the leader asks, so nothing is allocated.
    pub fn is_at(&self, site: &WorkerSite) -> bool {
        self.region == site.region && self.labels().eq(site.labels.iter().map(String::as_str))
    }

    /// Whether its name, region and labels meet a placement.
    pub fn meets(&self, rule: &PlacementRule) -> bool {
        let has = |requirement: &str| self.labels().any(|label| label == requirement);
        rule.allows_region(&self.region)
            && rule.allows_worker(self.worker.as_str())
            && rule.labels().all(has)
    }

    /// Whether it boots an image for machine steps.
    pub fn can_boot(&self) -> bool {
        self.capabilities.contains(BOOT_CAPABILITY)
    }

    /// Whether it can do tasks of this class.
    pub fn can(&self, class: &TaskClass) -> bool {
        self.capabilities.contains(class.kind.as_str()) && self.suits(class)
    }
}

/// Operator settings for scheduling.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SchedulingRules {
    /// Slots of batch-capable workers that are kept free for repairs and rollbacks. At most one in
    /// [`RESERVE_PART`] of those slots.
    pub reserve: u32,
}

impl Default for SchedulingRules {
    fn default() -> SchedulingRules {
        SchedulingRules { reserve: RESERVE }
    }
}

/// A task that should be leased to a worker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseGrant {
    /// The task.
    pub task: TaskId,
    /// The worker.
    pub worker: WorkerName,
    /// The worker's incarnation.
    pub incarnation: u64,
    /// The team whose share it uses.
    pub team: TeamName,
    /// The share dimension that it counts against.
    pub kind: WorkKind,
    /// The priority band.
    pub band: PriorityBand,
    /// Its effect on the band's virtual time.
    pub pace: VirtualTimeStep,
}

/// A free slot of a worker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FreeSlot {
    /// The worker.
    pub worker: WorkerName,
    /// The worker's incarnation.
    pub incarnation: u64,
}

/// The result of a scheduling round.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SchedulingPlan {
    /// The grants to propose now, in order. Each proposed grant must be added to the pending
    /// grants.
    pub grants: Vec<LeaseGrant>,
    /// The slots left for incoming runs, best first; at most [`VACANT_MAX`].
    pub vacant: Vec<FreeSlot>,
}

/// Assigns ready tasks to workers. `barred` names those that must not get a suspect task yet.
pub fn assign_tasks<'a>(
    ledger: &'a Ledger,
    overlay: &'a PendingGrants,
    sessions: impl IntoIterator<Item = &'a SchedulableWorker>,
    rules: &SchedulingRules,
    now: Timestamp,
    mut barred: impl FnMut(TaskId) -> Vec<WorkerName>,
) -> SchedulingPlan {
    let mut grants = Vec::new();
    let room = ASSUMED_MAX.saturating_sub(overlay.len()).min(GRANTS_MAX);
    let mut floor = SlotPool::of(ledger, overlay, sessions, rules);
    if floor.is_full() {
        return SchedulingPlan::default();
    }
    let mut teams = TeamShares::of(ledger, overlay);
    for band in PriorityBand::ALL {
        if grants.len() >= room || floor.is_full() {
            break;
        }
        let mut contest = FairQueue::of(ledger, overlay, &floor, &mut teams, band, now);
        while grants.len() < room
            && let Some(next) = contest.pop()
        {
            let Some(task) = ledger.tasks().get(&next.turn.task) else {
                continue;
            };
            if teams.quota_reached(&next.lane.team, band) {
                // The team's other lanes get the same result.
                continue;
            }
            let mut past = TaskAffinity::of(ledger, task);
            if next.lane.class.is_suspect {
                let granted = overlay.grants().chain(&grants);
                past.excluded =
                    ledger.workers_of_suspects(granted.map(|grant| (grant.task, &grant.worker)));
                past.excluded.extend(barred(task.id));
            }
            let Some(seat) = floor.pick(&next.lane.class, Some(&next.lane.team), &past, band)
            else {
                // Free slots only decrease within a round, so this lane is finished.
                continue;
            };
            let kind = next.lane.class.kind;
            let session = floor.take(seat, band);
            grants.push(LeaseGrant {
                task: task.id,
                worker: session.worker.clone(),
                incarnation: session.incarnation,
                team: next.lane.team.clone(),
                kind,
                band,
                pace: teams.charge(&next.lane.team, band, kind),
            });
            contest.advance(&next, &floor, &teams);
        }
    }
    // Every task that could use a slot now has one, unless the round was cut short.
    let vacant = match grants.len() < room {
        true => floor.vacant(),
        false => Vec::new(),
    };
    SchedulingPlan { grants, vacant }
}
