//! The farm's versioned resources: teams, repositories, fleets, and the names of secrets.

use std::collections::BTreeSet;

use oast_model::feature::Feature;
use oast_model::fleet::{AssignedChecks, VersionRef};
use oast_model::ids::{RolloutId, RunId, Seq, TaskId};
use oast_model::names::TeamName;
use oast_model::pipeline::{OnFailure, RolloutGate, RolloutStrategy};
use oast_model::principal::{AccessVerb, Principal};
use oast_model::reason::EndReason;
use oast_model::resource::{FleetSpec, RepositorySpec, Resource, ResourceKind, TeamSpec};
use oast_model::time::Timestamp;
use serde::{Deserialize, Serialize};

use super::fleets::defaults::FleetDefaults;
use super::fleets::execution::FleetCommands;
use super::fleets::incidents::{self, FleetIncidents};
use super::fleets::replacement::FailedReplacement;
use super::fleets::revisions::{self, FleetReleases};
use super::fleets::scaling::{self, ScalingRecord};
use super::fleets::teardown;
use super::rollouts::policy::FleetTrackRecord;
use super::rollouts::rollout::{Rollout, RolloutPhase, RolloutRequest};
use super::rollouts::rollout_control::OperatorStamp;
use super::rollouts::rollout_start::{WAY_BACK, WELL_MAX};
use super::rollouts::unreleased::UnreleasedLease;
use super::rollouts::{correction, release_choice};
use super::runs::dependency::FailedPush;
use super::runs::input_version::RecordedPush;
use super::sources::default_branch::TriggerOwnership;
use super::sources::reference;
use super::sources::reference::DeletedBranch;
use super::sources::scan::BranchListing;
use super::teams::team_start::{self, TeamStart};
use super::teams::{release, team_deletion};
use super::version::is_default;
use super::workers::pool::{self, PoolOvertime};
use super::{ApplyContext, CommandRejection, CommandReply, HookHistory, Ledger, ScopedKind};

/// A team.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TeamRecord {
    /// The declared spec.
    pub spec: TeamSpec,
    /// Increases with every change.
    pub revision: u64,
    /// The command that set the current quota. Older leases may exceed it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota_since: Option<Seq>,
    /// When it was created. Since cluster version 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start: Option<TeamStart>,
}

/// A repository.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepositoryRecord {
    /// The declared spec.
    pub spec: RepositorySpec,
    /// Increases with every change.
    pub revision: u64,
    /// Recent pushes that published nothing, oldest first. Since cluster version 3.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failed_pushes: Vec<FailedPush>,
    /// Recently deleted branches, oldest first. Since cluster version 3.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub deleted_branches: Vec<DeletedBranch>,
    /// The problem of the latest poll of this revision. Since cluster version 3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub poll_error: Option<EndReason>,
    /// The branch that the remote's `HEAD` names. Since cluster version 4, as are the next fields.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remote_default: Option<String>,
    /// Whether a scan has listed its branches.
    #[serde(default, skip_serializing_if = "super::version::is_default")]
    pub listing: BranchListing,
    /// The last branch whose schedule or base trigger was ignored, because it is not the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ignored_triggers: Option<String>,
    /// Recent pushes, oldest first, if another Repository has the same remote.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pushes: Vec<RecordedPush>,
    /// The command that created it. Earlier runs belong to a deleted Repository of its name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created: Option<Seq>,
    /// The progress of its scans for tags and pull requests.
    #[serde(default, skip_serializing_if = "super::version::is_default")]
    pub other_refs: super::OtherRefsListing,
    /// Its first complete scan after a restore.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore_scan: Option<super::RestoreScan>,
}

impl RepositoryRecord {
    /// The remembered deletions of a branch.
    pub fn deletions(&self, branch: &str) -> impl Iterator<Item = &DeletedBranch> {
        let all = self.deleted_branches.iter();
        all.filter(move |deleted| deleted.branch == branch)
    }
}

/// A fleet's desired version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FleetTarget {
    /// The version.
    pub version: VersionRef,
    /// The run that requested it, if any.
    pub run: Option<RunId>,
}

/// A fleet's declaration and state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FleetRecord {
    /// As declared.
    pub spec: FleetSpec,
    /// Counts its changes.
    pub revision: u64,
    /// Increases with every change of the target. A batch planned for a lower generation is
    /// rejected.
    pub generation: u64,
    /// The desired version. Rollouts and rollbacks set it; channels never do directly.
    pub target: Option<FleetTarget>,
    /// The latest version that the whole fleet ran successfully.
    pub good: Option<VersionRef>,
    /// The good version before that.
    pub previous_good: Option<VersionRef>,
    /// Versions that were rolled back here.
    pub barred: BTreeSet<VersionRef>,
    /// The open rollout.
    pub active: Option<RolloutId>,
    /// The request queued behind the active rollout.
    pub requested: Option<RolloutRequest>,
    /// Open repairs.
    pub repairs: Vec<TaskId>,
    /// The policy of the newest rollout; also bounds repairs.
    pub strategy: RolloutStrategy,
    /// The rollout that ended last, and how.
    pub last: Option<(RolloutId, RolloutPhase)>,
    /// Number of the last command that changed it.
    pub changed: Seq,
    /// The latest pipeline's gates, reused by manual rollouts. The policy's gates are not among them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gates: Vec<RolloutGate>,
    /// The fleet's freeze, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub frozen: Option<OperatorStamp>,
    /// Earlier good versions, most recent first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub well: Vec<RanWell>,
    /// Leases whose workers may not know yet that they lost their batch.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub holdovers: Vec<UnreleasedLease>,
    /// Machine time above the minimum size, as of the last change.
    #[serde(default, skip_serializing_if = "is_default")]
    pub overtime: PoolOvertime,
    /// How it came to its size, if it has `scale`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub scaling: ScalingRecord,
    /// The last automatic replacement, if it did not make its instances healthy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed_replacement: Option<FailedReplacement>,
    /// The latest pipeline's failure action, reused by manual rollouts. Since cluster version 4.
    #[serde(default, skip_serializing_if = "is_default")]
    pub on_failure: OnFailure,
    /// How long versions ran here, and which were rejected.
    #[serde(default, skip_serializing_if = "is_default")]
    pub track: FleetTrackRecord,
    /// It was deleted, and stays only until its scale sets are gone. Since cluster version 4.
    #[serde(default, skip_serializing_if = "is_default")]
    pub deleting: bool,
    /// Its settings revisions and secrets. Since cluster version 4.
    #[serde(default, skip_serializing_if = "is_default")]
    pub releases: FleetReleases,
    /// Its executions and the state of its jobs. Since cluster version 4.
    #[serde(default, skip_serializing_if = "is_default")]
    pub commands: FleetCommands,
    /// What its hooks have done. Since cluster version 5.
    #[serde(default, skip_serializing_if = "is_default")]
    pub hook_history: HookHistory,
    /// The check of each instance on Azure, while they differ. Since cluster version 5.
    #[serde(default, skip_serializing_if = "is_default")]
    pub checks: AssignedChecks,
    /// Its recent repairs. Since cluster version 5.
    #[serde(default, skip_serializing_if = "is_default")]
    pub repair_history: super::RepairHistory,
    /// Its defaults. Since cluster version 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub defaults: Option<FleetDefaults>,
    /// Set while a restore keeps the farm from managing it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore: Option<super::FleetRestore>,
    /// The first decision after its last restore. Since cluster version 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore_decided: Option<Seq>,
    /// Its recent failures. Since cluster version 5.
    #[serde(default, skip_serializing_if = "is_default")]
    pub incidents: FleetIncidents,
}

/// A version that a whole fleet ran well.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RanWell {
    /// The version.
    pub version: VersionRef,
    /// When the fleet stopped running it.
    pub until: Timestamp,
    /// A rollback skipped it for an older version. It is no default rollback target, and from cluster
    /// version 5 counts as untried.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub passed: bool,
}

impl FleetRecord {
    /// The fleet's declared number of instances.
    pub fn total(&self) -> u32 {
        self.spec.sets.iter().map(|set| set.count).sum()
    }

    /// Whether the fleet recently ran this version successfully, so that it needs no validation.
    pub fn ran_well(&self, version: &VersionRef, now: Timestamp) -> bool {
        let mut well = self.well.iter();
        well.any(|well| well.version == *version && now.since(well.until) <= WAY_BACK)
    }
}

impl FleetRecord {
    /// Records the rollout's target as the fleet's good version. A rollback rejects the version that
    /// it leaves, so no later rollback returns there. A manual move to a version that ran here before
    /// the current one is a rollback even if it is not marked as one. `newer` lists the versions that
    /// ran here and are newer than the target.
    pub(super) fn settle_on(&mut self, rollout: &Rollout, newer: &[VersionRef], now: Timestamp) {
        let to = &rollout.to;
        let before = self.good.replace(to.clone());
        let is_target_entry = |well: &RanWell| well.version == *to && !well.passed;
        let back = self.well.iter().position(is_target_entry);
        match (back.filter(|_| rollout.run.is_none()), before) {
            (Some(place), before) => {
                for (other, well) in self.well.iter_mut().enumerate() {
                    well.passed |= other < place || before.as_ref() == Some(&well.version);
                }
                self.well.remove(place);
            }
            (None, Some(left)) if rollout.rollback => {
                self.well.retain(|well| well.version != *to);
                for well in &mut self.well {
                    well.passed |= newer.contains(&well.version) || well.version == left;
                }
            }
            (None, Some(version)) => {
                let other = |well: &RanWell| well.version != version && well.version != *to;
                self.well.retain(other);
                let well = RanWell {
                    version,
                    until: now,
                    passed: false,
                };
                self.well.insert(0, well);
                self.well.truncate(WELL_MAX);
            }
            (None, None) => {}
        }
        let mut earlier = self.well.iter().filter(|well| !well.passed);
        self.previous_good = earlier.next().map(|well| well.version.clone());
    }
}

impl Ledger {
    /// The latest good version before the current one that was not rolled back and is still usable.
    pub(super) fn earlier_good_version(&self, fleet: &FleetRecord) -> Option<VersionRef> {
        if !self.has(Feature::ExplicitRollbacks) {
            return fleet.previous_good.clone();
        }
        let passed = |version: &VersionRef| {
            let mut well = fleet.well.iter();
            well.any(|well| well.passed && well.version == *version)
        };
        let well = fleet.well.iter().filter(|well| !well.passed);
        let mut candidates = well
            .map(|well| &well.version)
            // Older records store only this one.
            .chain(
                fleet
                    .previous_good
                    .iter()
                    .filter(|candidates| !passed(candidates)),
            );
        let usable = |version: &&VersionRef| {
            let present = fleet.good.as_ref() == Some(*version);
            let there = self.versions.contains(*version) && !fleet.barred.contains(*version);
            there && !present && self.rollout_blocker(fleet, version).is_none()
        };
        candidates.find(usable).cloned()
    }

    /// The earlier good versions of a rollout's fleet that are newer than its target.
    pub(super) fn newer_good_versions(&self, rollout: &Rollout) -> Vec<VersionRef> {
        let well = self
            .fleets
            .get(&rollout.fleet)
            .into_iter()
            .flat_map(|fleet| &fleet.well);
        well.map(|well| well.version.clone())
            .filter(|version| {
                version.image == rollout.to.image && self.is_older(&rollout.to, version)
            })
            .collect()
    }
}

/// Creates or changes a resource. With `hold`, changed settings start no rollout.
pub(super) fn apply(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    who: &Principal,
    resource: Resource,
    expected: Option<u64>,
    hold: bool,
) -> Result<CommandReply, CommandRejection> {
    match &resource {
        Resource::Team(spec) => ledger.check_team_change(who, spec)?,
        _ => ledger.check_access(who, AccessVerb::Manage, Some(resource.team()))?,
    }
    if resource.kind() != ResourceKind::Team && !ledger.teams.contains(resource.team()) {
        return Err(CommandRejection::NotFound {
            kind: "team".into(),
            name: resource.team().to_string(),
        });
    }
    let name = format!("{} `{}`", resource.kind().as_str(), resource.name());
    let moved = |actual: u64| match expected {
        Some(expected) if expected != actual => Err(CommandRejection::Moved {
            name: name.clone(),
            expected,
            actual,
        }),
        _ => Ok(()),
    };
    let foreign = |owner: &TeamName| {
        Err(CommandRejection::Forbidden(format!(
            "{name} belongs to team `{owner}`"
        )))
    };
    if ledger.has(Feature::TeamBoundaries)
        && let Some(refusal) = ledger.boundary_violation(who, &resource)
    {
        return Err(refusal);
    }
    match resource {
        Resource::Team(spec) => {
            let before = ledger.teams.get(&spec.name);
            moved(before.map_or(0, |before| before.revision))?;
            if before.is_some_and(|before| before.spec == spec) {
                return Ok(CommandReply::Unchanged);
            }
            let revision = ledger.next_number(before.map_or(0, |before| before.revision));
            let quota_since = match before {
                Some(before) if before.spec.slot_quota() == spec.slot_quota() => before.quota_since,
                _ => spec.slot_quota().map(|_| cx.seq),
            };
            let start = match before {
                Some(before) => before.start,
                None => team_start::begin_team(ledger, cx, &spec.name),
            };
            let record = TeamRecord {
                spec,
                revision,
                quota_since,
                start,
            };
            ledger.teams.insert(record.spec.name.clone(), record);
            Ok(CommandReply::Revision(revision))
        }
        Resource::Repository(spec) => {
            let before = ledger.repositories.get(&spec.name);
            moved(before.map_or(0, |before| before.revision))?;
            if let Some(before) = before {
                if before.spec.team != spec.team {
                    return foreign(&before.spec.team);
                }
                if before.spec == spec {
                    return Ok(CommandReply::Unchanged);
                }
            }
            let revision = ledger.next_number(before.map_or(0, |before| before.revision));
            let name = spec.name.clone();
            let is_moved = before.is_some_and(|before| before.spec.url != spec.url);
            let ownership = TriggerOwnership::of(ledger, &name);
            let listing = match ledger.has(Feature::DefaultBranches) {
                true => BranchListing::after_apply(before, &spec),
                false => BranchListing::default(),
            };
            let record = RepositoryRecord {
                other_refs: super::OtherRefsListing::after_apply(before, &spec),
                spec,
                revision,
                failed_pushes: before.map_or_else(Vec::new, |old| old.failed_pushes.clone()),
                deleted_branches: before.map_or_else(Vec::new, |old| old.deleted_branches.clone()),
                poll_error: None,
                restore_scan: match before {
                    Some(old) => old.restore_scan,
                    // The lost farm may have had it.
                    None => ledger
                        .collection_obstacle()
                        .map(|_| super::RestoreScan::Due),
                },
                remote_default: before.and_then(|old| old.remote_default.clone()),
                listing,
                ignored_triggers: before.and_then(|old| old.ignored_triggers.clone()),
                pushes: before.map_or_else(Vec::new, |old| old.pushes.clone()),
                created: match before {
                    Some(old) => old.created,
                    None => ledger.has(Feature::DefaultBranches).then_some(cx.seq),
                },
            };
            if is_moved {
                release::retain_owner(ledger, &name);
            }
            ledger.repositories.insert(name.clone(), record);
            if ledger.has(Feature::DeclaredSchedules) {
                reference::remove_stale_schedules(ledger, &name);
            }
            super::sources::other_refs::remove_unwatched(ledger, cx, &name, is_moved);
            ownership.settle(ledger, cx, &name, &Default::default());
            Ok(CommandReply::Revision(revision))
        }
        Resource::Fleet(spec) => {
            let changed = ledger.fleet_with_new_settings(&spec);
            if let Some(fleet) = changed.as_ref().filter(|_| !hold) {
                ledger.declared_request(fleet, &who.name)?;
            }
            let running = ledger
                .fleets
                .get(&spec.name)
                .filter(|fleet| fleet.target.is_some() || fleet.good.is_some());
            let changes_release = changed.is_some()
                || running.is_some_and(|fleet| fleet.spec.profile() != spec.profile());
            let name = spec.name.clone();
            let reply = apply_fleet(ledger, cx, spec, &moved, &foreign)?;
            let is_reviewed = changes_release && ledger.has(Feature::SettingsReview);
            if is_reviewed {
                let fleet = ledger.fleets.get_mut(&name).expect("it was just applied");
                fleet.releases.edited_by.insert(who.name.clone());
            }
            if let Some(fleet) = changed {
                let requested_by = (!hold).then(|| who.name.clone());
                release_choice::settings_applied(ledger, cx, &fleet.spec.name, requested_by);
            }
            if is_reviewed && !hold {
                correction::replace_waiting_rollout(ledger, cx, &name, &who.name);
            }
            Ok(reply)
        }
    }
}

/// A domain belongs to the fleet that declared it first, until that one gives it up.
fn check_domains_are_free(ledger: &Ledger, spec: &FleetSpec) -> Result<(), CommandRejection> {
    let declared = ledger
        .fleets
        .iter()
        .map(|(name, fleet)| (name, &fleet.spec.team, &fleet.spec.domains));
    let unknown = ledger
        .unknown_fleets()
        .map(|(name, team, fleet)| (name, team, &fleet.domains));
    for (name, team, taken) in declared
        .chain(unknown)
        .filter(|(name, ..)| **name != spec.name)
    {
        let Some(domain) = spec.domains.iter().find(|domain| taken.contains(domain)) else {
            continue;
        };
        let holder = match *team == spec.team {
            true => format!("fleet `{name}`"),
            false => "a fleet of another team".to_owned(),
        };
        return Err(CommandRejection::Forbidden(format!(
            "{holder} has the domain {domain}: remove it there first, or choose another"
        )));
    }
    Ok(())
}

fn apply_fleet(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    mut spec: FleetSpec,
    moved: &dyn Fn(u64) -> Result<(), CommandRejection>,
    foreign: &dyn Fn(&TeamName) -> Result<CommandReply, CommandRejection>,
) -> Result<CommandReply, CommandRejection> {
    let conflicting_fleet = ledger.fleets.iter().find(|(name, fleet)| {
        **name != spec.name
            && fleet.spec.provider == spec.provider
            && fleet.spec.listen == spec.listen
    });
    if let (Some((name, fleet)), Some(listen)) = (conflicting_fleet, spec.listen) {
        let holder = match ledger.has(Feature::TeamBoundaries) && fleet.spec.team != spec.team {
            true => "a fleet of another team".to_owned(),
            false => format!("fleet `{name}`"),
        };
        return Err(CommandRejection::Forbidden(format!(
            "{holder} listens on {listen}: choose another address"
        )));
    }
    ledger.check_lost_names(&spec)?;
    check_domains_are_free(ledger, &spec)?;
    ledger.check_policy(&spec)?;
    // Repairs would apply the new check to the running version, which could never pass it.
    let fleet_record = ledger.fleets.get(&spec.name);
    let fleet_record = fleet_record.filter(|fleet_record| fleet_record.spec.team == spec.team);
    let good = fleet_record.and_then(|fleet_record| fleet_record.good.as_ref());
    if let Some(problem) = good.and_then(|good| ledger.missing_port(&spec, good)) {
        return Err(problem.into());
    }
    if let Some(message) = good.and_then(|good| ledger.windows_mismatch(&spec, good)) {
        return Err(CommandRejection::Forbidden(message));
    }
    if let Some(good) = good
        && spec.probe() == oast_model::resource::HealthProbe::Daemon
        && !ledger.has_daemon(good)
    {
        return Err(CommandRejection::Forbidden(format!(
            "fleet `{}` runs {good}, which has no `app`: keep `health.http` or `health.tcp` until it runs a version with `app`",
            spec.name
        )));
    }
    if let Some(old) = fleet_record.filter(|old| old.spec.provider != spec.provider)
        && ledger.has(Feature::UndeclaredSets)
        && (old.active.is_some() || old.has_tasks() || (old.may_have_sets() && old.total() > 0))
    {
        return Err(CommandRejection::Forbidden(format!(
            "fleet `{}` would leave its instances running with the provider `{}`: declare another fleet, or give its sets `count: 0` and wait until they are empty",
            spec.name,
            old.spec.provider.as_str()
        )));
    }
    if let Some(fleet_record) = fleet_record {
        pool::carry_over(&fleet_record.spec, &mut spec);
    }
    let size: u32 = spec.sets.iter().map(|set| set.count).sum();
    let added = size.saturating_sub(fleet_record.map_or(0, FleetRecord::total));
    ledger.check_instance_quota(&spec.team, added)?;
    let name = spec.name.clone();
    let keeps_profiles = ledger.has(Feature::InstanceProfiles);
    let remembers_hooks = ledger.has(Feature::MoveKinds);
    let first_revision = ledger.next_number(0);
    let revision = match ledger.fleets.get_mut(&name) {
        None => {
            moved(0)?;
            let record = FleetRecord {
                spec,
                revision: first_revision,
                generation: 0,
                target: None,
                good: None,
                previous_good: None,
                barred: BTreeSet::new(),
                active: None,
                requested: None,
                repairs: Vec::new(),
                strategy: RolloutStrategy::default(),
                last: None,
                changed: cx.seq,
                gates: Vec::new(),
                frozen: None,
                well: Vec::new(),
                holdovers: Vec::new(),
                overtime: PoolOvertime::default(),
                scaling: ScalingRecord::default(),
                failed_replacement: None,
                on_failure: OnFailure::default(),
                track: FleetTrackRecord::default(),
                deleting: false,
                releases: FleetReleases::default(),
                commands: FleetCommands::default(),
                hook_history: Default::default(),
                checks: Default::default(),
                repair_history: Default::default(),
                defaults: ledger
                    .has(Feature::StoredDefaults)
                    .then_some(FleetDefaults::CURRENT),
                restore: None,
                restore_decided: None,
                incidents: FleetIncidents::default(),
            };
            ledger.fleets.insert(name.clone(), record);
            ledger.keep_if_unknown(&name, cx.seq);
            first_revision
        }
        Some(before) => {
            moved(before.revision)?;
            if before.spec.team != spec.team {
                return foreign(&before.spec.team.clone());
            }
            if let Some(notice) = before.deletion_notice() {
                return Err(CommandRejection::WrongState(notice));
            }
            if before.spec == spec {
                return Ok(CommandReply::Unchanged);
            }
            // Version 1 members have neither this field nor worker fleets.
            if before.spec.workers.is_some() {
                before.overtime = before.overtime(cx.now);
            }
            if keeps_profiles {
                before.keep_profile(&spec);
            }
            if remembers_hooks {
                before
                    .hook_history
                    .redeclare(&before.spec.hooks, &spec.hooks);
            }
            let size = before.total();
            before.spec = spec;
            scaling::record_redeclaration(before, size, cx.now);
            before.repair_history = Default::default();
            before.revision += 1;
            // Reject batches that were planned for the old spec.
            before.generation += 1;
            before.changed = cx.seq;
            let revision = before.revision;
            incidents::record_growth(ledger, cx, &name, size);
            revision
        }
    };
    let fleet = ledger.fleets.get_mut(&name).expect("stored above");
    fleet.adopt_policy_strategy();
    fleet.stop_counting_if_empty(cx.now);
    fleet.adopt_jobs(cx.now);
    Ok(CommandReply::Revision(revision))
}

/// Finds leftovers that a later team with the same name would inherit, and explains how to remove
/// them. From cluster version 4, [`team_deletion::check_owns_nothing`] lists them all.
fn team_leftovers(ledger: &Ledger, team: &TeamName) -> Option<String> {
    let mut secrets = ledger.secrets.keys().filter(|(of, _)| of == team);
    if let Some((_, name)) = secrets.next() {
        return Some(format!(
            "secret `{name}`: run `oast secret delete {name} --team {team}`"
        ));
    }
    if let Some((worker, _)) = ledger
        .reserved
        .iter()
        .find(|(_, teams)| teams.contains(team))
    {
        return Some(format!(
            "the reserved worker `{worker}`: reassign it with `oast operator worker reserve {worker}`"
        ));
    }
    if let Some((name, _)) = ledger.hosted.iter().find(|(_, owner)| *owner == team) {
        return Some(format!(
            "the hosted repository `{name}`: run `oast resource release repository {name}`"
        ));
    }
    if let Some((name, _)) = ledger.images.iter().find(|(_, image)| image.team == *team) {
        return Some(format!(
            "image `{name}`: run `oast resource release image {name}`"
        ));
    }
    let mut tokens = ledger.tokens.iter().map(|(_, token)| &token.principal);
    let token = tokens.find(|who| who.team.as_ref() == Some(team))?;
    let name = &token.name;
    Some(format!(
        "the token {name}: run `oast operator token revoke {name}`"
    ))
}

/// Removes a resource that nothing uses.
pub(super) fn delete(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    who: &Principal,
    kind: ResourceKind,
    name: &str,
) -> Result<CommandReply, CommandRejection> {
    let not_found = || CommandRejection::NotFound {
        kind: kind.as_str().to_lowercase(),
        name: name.to_owned(),
    };
    match kind {
        ResourceKind::Team => {
            ledger.check_access(who, AccessVerb::Manage, None)?;
            let team = TeamName::new(name).map_err(|_| not_found())?;
            if ledger.has(Feature::Reorganizing) {
                team_deletion::check_owns_nothing(ledger, &team)?;
            }
            let used = ledger
                .fleets
                .iter()
                .any(|(_, fleet)| fleet.spec.team == team)
                || ledger.repositories.iter().any(|(_, r)| r.spec.team == team)
                || ledger.known.runs_of(&team) > 0;
            if used {
                return Err(CommandRejection::WrongState(format!(
                    "team `{team}` still has fleets, repositories or runs"
                )));
            }
            if ledger.has(Feature::TeamBoundaries)
                && let Some(left) = team_leftovers(ledger, &team)
            {
                // A later team with this name would inherit it.
                return Err(CommandRejection::WrongState(format!(
                    "team `{team}` still has {left}"
                )));
            }
            ledger.teams.remove(&team).ok_or_else(not_found)?;
            ledger.drop_image_claims(&team);
            ledger.drop_grants(&team);
            team_start::end_team(ledger, &team);
            team_deletion::forget_team(ledger, &team);
        }
        ResourceKind::Repository => {
            let key = name.parse().map_err(|_| not_found())?;
            let team = ledger
                .repositories
                .get(&key)
                .ok_or_else(not_found)?
                .spec
                .team
                .clone();
            ledger.check_access_to(who, AccessVerb::Manage, &team, not_found)?;
            release::retain_owner(ledger, &key);
            ledger.repositories.remove(&key);
            ledger.commit_graphs.remove(&key);
            ledger.forget_moves(ScopedKind::Repository, name);
            let refs: Vec<_> = ledger
                .refs
                .keys()
                .filter(|(r, _)| *r == key)
                .cloned()
                .collect();
            for branch in refs {
                ledger.refs.remove(&branch);
            }
            super::sources::other_refs::remove_unwatched(ledger, cx, &key, false);
            if ledger.has(Feature::DeclaredSchedules) {
                reference::remove_stale_schedules(ledger, &key);
            }
        }
        ResourceKind::Fleet => {
            let key = name.parse().map_err(|_| not_found())?;
            let fleet = ledger.fleets.get(&key).ok_or_else(not_found)?;
            ledger.check_access_to(who, AccessVerb::Manage, &fleet.spec.team, not_found)?;
            fleet.check_decided()?;
            let changes = fleet.has_tasks();
            // A run would wait forever for a request that is deleted with its fleet.
            let queued = fleet.requested.as_ref().and_then(|queued| queued.run);
            if let Some(run) = queued.filter(|_| ledger.has(Feature::FleetPolicies)) {
                return Err(CommandRejection::WrongState(format!(
                    "run {run} is waiting to roll out to fleet `{name}`: cancel it first"
                )));
            }
            let busy = fleet.active.is_some() || changes;
            // Adopted scale sets outlive their fleet. The key requires cluster version 3.
            let adopts = fleet.spec.azure.as_ref().is_some_and(|azure| azure.adopt);
            if adopts && busy {
                return Err(CommandRejection::WrongState(format!(
                    "fleet `{name}` has a rollout or repair in progress: wait until it ends"
                )));
            }
            if !adopts && ledger.has(Feature::FleetTeardown) {
                return teardown::begin(ledger, cx, &key);
            }
            if !adopts && (fleet.total() > 0 || busy) {
                return Err(CommandRejection::WrongState(format!(
                    "fleet `{name}` still has instances: set the count of its sets to 0 first"
                )));
            }
            revisions::remove_fleet(ledger, &key);
        }
    }
    Ok(CommandReply::Done)
}
