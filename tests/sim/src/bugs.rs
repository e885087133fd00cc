//! Planted bugs, which verify that the simulator finds them.
//!
//! Each is planted at a seam of the simulator (a disk, a state machine around the ledger, the
//! transport, the worker), so the product contains none of them. If a bug is not found, a checker
//! or a fault is missing; it does not mean that the farm is correct.

use std::cell::Cell;

use crate::plan::Plan;
use crate::queue::{MS, Micros, SECOND};

/// A planted bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Bug {
    /// A follower sends acknowledgements before the data is on disk.
    EarlySend,
    /// The vote is not stored with the term.
    LostVote,
    /// The disk reports a sync that did not happen.
    SyncLies,
    /// A member serves reads from its local state without contacting the leader.
    StaleRead,
    /// A submission is acknowledged when it is proposed.
    EarlyAcknowledge,
    /// Request ids are not remembered.
    NoDedup,
    /// Snapshots leave out the remembered request ids.
    SnapshotWithoutRequests,
    /// A new leader counts workers' unresponsive time from before its term.
    LeaseNotExtended,
    /// The log is truncated beyond the newest snapshot file.
    CompactedTooEarly,
    /// After a restart the state claims more than it holds.
    ApplySkipped,
    /// A torn write goes undetected.
    TornStateAccepted,
    /// A report is accepted although its lease has ended.
    StaleTokenAccepted,
    /// Members apply the commands of one entry in different orders.
    ApplyOrder,
    /// A leased task is leased again.
    TwoLeases,
    /// A worker changes instances without checking that its lease is still valid.
    ZombieMutates,
    /// Changes are sent without the etag that the decision was based on.
    NoEtags,
    /// An attempt does not know what the previous one did: operation ids derive from the lease
    /// instead of the task, and a running instance is started again.
    OperationPerAttempt,
    /// The leader raises the cluster version without knowing which versions all members support.
    VersionGuessed,
    /// A webhook's commit is assumed to be the branch's current head.
    LateWebhook,
    /// A commit's missing pipeline file is never reported.
    CalendarOutlivesFile,
    /// Layer keys omit the team whose secret was used.
    TeamlessLayers,
    /// Secret values are looked up by name alone.
    TeamlessSecrets,
    /// Scale sets are named after a fleet without its team.
    TeamlessFleets,
    /// Declaring an autoscaled fleet again resets it to its minimum.
    ApplyResetsSize,
    /// A run's fleets all start at once.
    UnorderedFleets,
    /// A promotion is not checked against the fleet's policy.
    UncheckedPromotion,
    /// A rollout gets only the gates of its pipeline, not those of its fleet.
    RemovedGate,
    /// The version to which a channel would be reverted expires.
    ExpiredRevertTarget,
    /// A worker reports a full replica that it has only started.
    UnfinishedReplica,
    /// An attempt that finds a command's instance gone creates another one.
    RepeatedCommand,
    /// A batch gets the newest version of a secret instead of that of its release.
    NewestSecrets,
    /// The secrets of a fleet are looked up without the fleet.
    FleetlessSecrets,
    /// A bake gets another team's image without a grant.
    UnsharedBase,
    /// A request without an answer counts as delivered.
    UnansweredDelivery,
    /// A fork's pull request is taken for one of the repository's own.
    TrustedFork,
    /// A push replaces a ref without comparing it with what the pusher saw.
    UncheckedPush,
    /// A migration advances before every member has confirmed its phase.
    UnconfirmedPhase,
    /// The leader records a worker in another region than its own.
    FalseRegion,
    /// A team that has received an image also gets the secrets of the team that gave it.
    InheritedSecrets,
    /// A fleet's secret is decrypted for the team that has it now, so it is lost in a rename or move.
    UnreadableAfterMove,
    /// A version expires although the leader observes it on an instance.
    IgnoredInstances,
    /// The newest version with a full replica expires once no channel points to it.
    ExpiredNewest,
    /// The removal of surplus instances also deletes the fleet's own.
    ExcessRemoval,
    /// Instances that are added during a rollout get its version instead of the good one.
    UnprovenScaleOut,
    /// A batch gives its health check to all instances.
    SharedCheck,
    /// A rollback keeps the declared port, checks and connections.
    DeclaredRollback,
    /// A batch that has passed is not judged again, as in cluster version 4.
    UnjudgedCanary,
    /// A rollout goes on after an earlier fleet's rollback, as in cluster version 4.
    IgnoredRejection,
    /// The latest run counts as the newest commit, as in cluster version 4.
    OrderedByRun,
    /// Only the last commit's author cannot approve, as in cluster version 4.
    LastAuthorOnly,
    /// An irreversible hook precedes the approval, as in cluster version 4.
    HookBeforeApproval,
    /// Observations leave out the sets that a fleet no longer declares.
    HiddenSets,
    /// The same, which the check of convergence must find too.
    ServingRemovedSet,
    /// A restored farm enforces its state without a decision, as in cluster version 4.
    UnheldRestore,
    /// An instance that does not serve is announced as an outage at once.
    HastyAlarm,
    /// The leader records recoveries, but no failures.
    SilentOutage,
    /// A fleet counts as recovered as soon as one instance serves.
    HastyRecovery,
}

/// All planted bugs.
pub const ALL: [Bug; 57] = [
    Bug::EarlySend,
    Bug::LostVote,
    Bug::SyncLies,
    Bug::StaleRead,
    Bug::EarlyAcknowledge,
    Bug::NoDedup,
    Bug::SnapshotWithoutRequests,
    Bug::LeaseNotExtended,
    Bug::CompactedTooEarly,
    Bug::ApplySkipped,
    Bug::TornStateAccepted,
    Bug::StaleTokenAccepted,
    Bug::ApplyOrder,
    Bug::TwoLeases,
    Bug::ZombieMutates,
    Bug::NoEtags,
    Bug::OperationPerAttempt,
    Bug::VersionGuessed,
    Bug::LateWebhook,
    Bug::CalendarOutlivesFile,
    Bug::TeamlessLayers,
    Bug::TeamlessSecrets,
    Bug::TeamlessFleets,
    Bug::ApplyResetsSize,
    Bug::UnorderedFleets,
    Bug::UncheckedPromotion,
    Bug::RemovedGate,
    Bug::ExpiredRevertTarget,
    Bug::UnfinishedReplica,
    Bug::RepeatedCommand,
    Bug::NewestSecrets,
    Bug::FleetlessSecrets,
    Bug::UnsharedBase,
    Bug::UnansweredDelivery,
    Bug::TrustedFork,
    Bug::UncheckedPush,
    Bug::UnconfirmedPhase,
    Bug::FalseRegion,
    Bug::InheritedSecrets,
    Bug::UnreadableAfterMove,
    Bug::IgnoredInstances,
    Bug::ExpiredNewest,
    Bug::ExcessRemoval,
    Bug::UnprovenScaleOut,
    Bug::SharedCheck,
    Bug::DeclaredRollback,
    Bug::UnjudgedCanary,
    Bug::IgnoredRejection,
    Bug::OrderedByRun,
    Bug::LastAuthorOnly,
    Bug::HookBeforeApproval,
    Bug::HiddenSets,
    Bug::ServingRemovedSet,
    Bug::UnheldRestore,
    Bug::HastyAlarm,
    Bug::SilentOutage,
    Bug::HastyRecovery,
];

impl Bug {
    /// The bug's name on the command line.
    pub const fn name(self) -> &'static str {
        match self {
            Bug::EarlySend => "early-send",
            Bug::LostVote => "lost-vote",
            Bug::SyncLies => "sync-lies",
            Bug::StaleRead => "stale-read",
            Bug::EarlyAcknowledge => "early-acknowledge",
            Bug::NoDedup => "no-dedup",
            Bug::SnapshotWithoutRequests => "snapshot-without-requests",
            Bug::LeaseNotExtended => "lease-not-extended",
            Bug::CompactedTooEarly => "compacted-too-early",
            Bug::ApplySkipped => "apply-skipped",
            Bug::TornStateAccepted => "torn-state-accepted",
            Bug::StaleTokenAccepted => "stale-token-accepted",
            Bug::ApplyOrder => "apply-order",
            Bug::TwoLeases => "two-leases",
            Bug::ZombieMutates => "zombie-mutates",
            Bug::NoEtags => "no-etags",
            Bug::OperationPerAttempt => "operation-per-attempt",
            Bug::VersionGuessed => "version-guessed",
            Bug::LateWebhook => "late-webhook",
            Bug::CalendarOutlivesFile => "calendar-outlives-file",
            Bug::TeamlessLayers => "teamless-layers",
            Bug::TeamlessSecrets => "teamless-secrets",
            Bug::TeamlessFleets => "teamless-fleets",
            Bug::ApplyResetsSize => "apply-resets-size",
            Bug::UnorderedFleets => "unordered-fleets",
            Bug::UncheckedPromotion => "unchecked-promotion",
            Bug::RemovedGate => "removed-gate",
            Bug::ExpiredRevertTarget => "expired-revert-target",
            Bug::UnfinishedReplica => "unfinished-replica",
            Bug::RepeatedCommand => "repeated-command",
            Bug::NewestSecrets => "newest-secrets",
            Bug::FleetlessSecrets => "fleetless-secrets",
            Bug::UnsharedBase => "unshared-base",
            Bug::UnansweredDelivery => "unanswered-delivery",
            Bug::TrustedFork => "trusted-fork",
            Bug::UncheckedPush => "unchecked-push",
            Bug::UnconfirmedPhase => "unconfirmed-phase",
            Bug::FalseRegion => "false-region",
            Bug::InheritedSecrets => "inherited-secrets",
            Bug::UnreadableAfterMove => "unreadable-after-move",
            Bug::IgnoredInstances => "ignored-instances",
            Bug::ExpiredNewest => "expired-newest",
            Bug::ExcessRemoval => "excess-removal",
            Bug::UnprovenScaleOut => "unproven-scale-out",
            Bug::SharedCheck => "shared-check",
            Bug::DeclaredRollback => "declared-rollback",
            Bug::UnjudgedCanary => "unjudged-canary",
            Bug::IgnoredRejection => "ignored-rejection",
            Bug::OrderedByRun => "ordered-by-run",
            Bug::LastAuthorOnly => "last-author-only",
            Bug::HookBeforeApproval => "hook-before-approval",
            Bug::HiddenSets => "hidden-sets",
            Bug::ServingRemovedSet => "serving-removed-set",
            Bug::UnheldRestore => "unheld-restore",
            Bug::HastyAlarm => "hasty-alarm",
            Bug::SilentOutage => "silent-outage",
            Bug::HastyRecovery => "hasty-recovery",
        }
    }

    /// Whether a world with this plan exposes the bug often enough to be worth running. This only
    /// skips seeds and never changes them.
    pub fn suits(self, plan: &Plan) -> bool {
        match self {
            Bug::UnheldRestore => plan.restores(),
            _ if self.broken_promise().is_some() != plan.has_user() => false,
            // Appears only when a call arrives after its lease has ended and after the next lease
            // holder's change.
            Bug::NoEtags => {
                let lease_ttl = plan.lease_ttl.as_millis() as Micros * MS;
                plan.late_calls >= 150 && plan.late_by >= lease_ttl + SECOND
            }
            Bug::CalendarOutlivesFile => plan.starts_current(),
            Bug::ExpiredRevertTarget | Bug::IgnoredInstances | Bug::ExpiredNewest => {
                plan.expires() && plan.starts_current()
            }
            Bug::UnfinishedReplica => plan.is_on_azure(),
            Bug::HookBeforeApproval | Bug::RepeatedCommand => plan.runs_commands(),
            Bug::NewestSecrets | Bug::FleetlessSecrets => plan.has_releases(),
            Bug::UnsharedBase => plan.shares_images(),
            Bug::UnansweredDelivery => plan.has_outbox(),
            Bug::TrustedFork => plan.has_pull_requests(),
            Bug::UncheckedPush | Bug::UnconfirmedPhase => plan.migrates(),
            Bug::FalseRegion => plan.keeps_regions(),
            Bug::InheritedSecrets => plan.reorganizes(),
            Bug::UnreadableAfterMove => plan.reorganizes() && plan.has_releases(),
            Bug::SilentOutage | Bug::HastyRecovery => plan.loses_database(),
            Bug::TeamlessFleets => plan.shares_names,
            Bug::ApplyResetsSize | Bug::UnprovenScaleOut => plan.scales(),
            Bug::UnorderedFleets | Bug::UncheckedPromotion | Bug::RemovedGate => plan.promotes,
            _ => true,
        }
    }

    /// Whether a violation counts as finding the bug. A bug that guards one rule of a checker must be
    /// found by that rule.
    pub fn is_shown_by(self, violation: &str) -> bool {
        match self {
            Bug::IgnoredInstances => violation.contains("expired, although instance"),
            Bug::ExpiredNewest => violation.contains("expired, although the image's rule"),
            Bug::ExcessRemoval => violation.contains("out of service after a removal"),
            Bug::UnprovenScaleOut => violation.contains("creates the added instance"),
            Bug::SilentOutage => violation.contains("has no failure"),
            Bug::HastyRecovery => violation.contains("recovery too early"),
            _ => self
                .broken_promise()
                .is_none_or(|words| violation.contains(words)),
        }
    }

    /// Words of the violation, for a bug that breaks one of a rollout's promises.
    const fn broken_promise(self) -> Option<&'static str> {
        Some(match self {
            Bug::SharedCheck => "promise 1",
            Bug::DeclaredRollback => "promise 2",
            Bug::UnjudgedCanary => "promise 3",
            Bug::IgnoredRejection => "promise 4",
            Bug::OrderedByRun => "promise 5",
            Bug::LastAuthorOnly => "promise 6: the author",
            Bug::HookBeforeApproval => "promise 6: an irreversible",
            Bug::HiddenSets => "promise 7",
            Bug::ServingRemovedSet => "is one too many",
            Bug::UnheldRestore => "before the decision",
            Bug::HastyAlarm => "a false alarm",
            _ => return None,
        })
    }

    /// Looks up a bug by name.
    pub fn from_name(name: &str) -> Option<Bug> {
        ALL.into_iter().find(|bug| bug.name() == name)
    }
}

thread_local! {
    static PLANTED: Cell<Option<Bug>> = const { Cell::new(None) };
    static MEMBER: Cell<u64> = const { Cell::new(0) };
}

/// Plants a bug for everything that this thread simulates from now on.
pub fn plant(bug: Option<Bug>) {
    PLANTED.set(bug);
}

/// Whether this bug is planted.
pub fn planted(bug: Bug) -> bool {
    PLANTED.get() == Some(bug)
}

/// Whether the planted bug is one that the ledger's rules of cluster version 4 have.
pub fn has_released_rules() -> bool {
    [
        Bug::UnjudgedCanary,
        Bug::IgnoredRejection,
        Bug::OrderedByRun,
        Bug::LastAuthorOnly,
        Bug::HookBeforeApproval,
    ]
    .into_iter()
    .any(planted)
}

/// Sets the currently running member, for bugs that make members diverge. 0 means none.
pub fn enter_member(member: u64) {
    MEMBER.set(member);
}

/// The currently running member.
pub fn member() -> u64 {
    MEMBER.get()
}
