//! What a fleet remembers of its hooks: which its version has yet to run, and which cannot be undone.

use std::collections::BTreeSet;

use oast_model::commits::CommitRelation;
use oast_model::feature::Feature;
use oast_model::fleet::VersionRef;
use oast_model::ids::RolloutId;
use oast_model::names::RepositoryName;
use oast_model::resource::FleetHooks;
use oast_model::time::Timestamp;
use serde::{Deserialize, Serialize};

use super::rollout_start::WELL_MAX;
use crate::state::{BatchKind, FleetRecord, Ledger, Rollout, RolloutPhase, RolloutRequest};

/// Since cluster version 5.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HookHistory {
    /// The commands that became hooks after the rollout of the good version began.
    added: BTreeSet<String>,
    /// The commands that have run as hooks for the good version.
    done: BTreeSet<String>,
    /// Most recent first. An entry stays until a user takes the fleet back across it.
    irreversible: Vec<IrreversibleHook>,
}

/// A hook after which older versions stop working.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IrreversibleHook {
    /// Its name in `app.commands`.
    pub command: String,
    /// The version for which it may have run.
    pub version: VersionRef,
    /// When its rollout began.
    since: Timestamp,
    /// The Repository and commit of the version, which may expire. Recorded when its rollout ends.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    source: Option<(RepositoryName, String)>,
}

impl IrreversibleHook {
    /// The warning for a move to an older version. The reply to a channel move stores it.
    pub fn warning(&self, older: &VersionRef) -> String {
        let IrreversibleHook {
            command, version, ..
        } = self;
        format!("hook `{command}` of {version} is irreversible, so {older} may no longer work")
    }
}

fn commands_of(hooks: &FleetHooks) -> BTreeSet<String> {
    let all = hooks.before.iter().chain(&hooks.after);
    all.map(|hook| hook.command.clone()).collect()
}

impl HookHistory {
    /// Follows a new declaration.
    pub(crate) fn redeclare(&mut self, old: &FleetHooks, new: &FleetHooks) {
        let (old, new) = (commands_of(old), commands_of(new));
        self.added.extend(new.difference(&old).cloned());
        self.added.retain(|command| new.contains(command));
    }
}

impl Rollout {
    /// Whether it rolls back after a hook, without having given its release to any instance.
    pub(crate) fn has_stopped_at_hook(&self) -> bool {
        let mut batches = self.batches.iter();
        self.phase == RolloutPhase::RollingBack
            && self.hooks.has_begun()
            && batches.all(|batch| batch.kind == BatchKind::Rollback)
    }

    /// Its first irreversible hook that runs or may have run.
    pub fn irreversible_hook(&self) -> Option<IrreversibleHook> {
        let running = self.hooks.active().filter(|hook| hook.is_irreversible);
        let running = running.map(|hook| &hook.command);
        Some(IrreversibleHook {
            command: self.hooks.irreversible.as_ref().or(running)?.clone(),
            version: self.to.clone(),
            since: self.began_at,
            source: None,
        })
    }

    /// Whether only a user may give an instance the previous version.
    pub fn has_outdated_old_version(&self) -> bool {
        self.follows_restore
            || (self.kind.is_some() && self.changes_version() && self.hooks.barrier().is_some())
    }

    /// Whether it has failed and cannot safely roll back, so that a user may start a fix in its place.
    pub fn awaits_fix(&self) -> bool {
        self.phase == RolloutPhase::Paused
            && self.has_outdated_old_version()
            && self.hooks.active().is_none()
    }
}

impl Ledger {
    /// The declared hooks whose command the good version has, and has not run.
    pub fn outstanding_hooks<'f>(&self, fleet: &'f FleetRecord) -> Vec<&'f String> {
        let HookHistory { added, done, .. } = &fleet.hook_history;
        let exists = |command: &&String| {
            fleet
                .good
                .as_ref()
                .is_some_and(|good| self.command_of(good, command).is_ok())
        };
        added.difference(done).filter(exists).collect()
    }

    /// The active rollout, if starting this version replaces it.
    pub fn rollout_to_fix(&self, fleet: &FleetRecord, version: &VersionRef) -> Option<RolloutId> {
        let active = self.rollouts.get(&fleet.active?)?;
        (active.awaits_fix()
            && active.to != *version
            && !self.is_older(version, &active.to)
            && !self.can_return_to(fleet, version))
        .then_some(active.id)
    }

    /// The request of a run that waits with this fix. It starts in place of the user's, so that the run
    /// goes on to its other fleets.
    pub fn queued_fix<'f>(
        &self,
        fleet: &'f FleetRecord,
        version: &VersionRef,
    ) -> Option<&'f RolloutRequest> {
        self.rollout_to_fix(fleet, version)?;
        let queued = fleet
            .requested
            .as_ref()
            .filter(|queued| queued.version == *version)?;
        let may_deploy = self.reason_to_skip(queued.run?, version, fleet).is_none()
            && self.crossed_hook(fleet, version).is_none();
        may_deploy.then_some(queued)
    }

    /// The queued version to start instead of a rollout that can neither resume nor safely roll back.
    pub fn suggested_fix(&self, rollout: &Rollout) -> Option<&VersionRef> {
        let fleet = self.fleets.get(&rollout.fleet)?;
        let fix = self.queued_fix(fleet, &fleet.requested.as_ref()?.version)?;
        self.is_called_off(rollout).then_some(&fix.version)
    }

    /// The hook of an unfinished rollout that the good version lacks, unless this move rolls back too.
    pub(super) fn inherited_hook(
        &self,
        fleet: &FleetRecord,
        to: &VersionRef,
    ) -> Option<IrreversibleHook> {
        self.crossed_hook(fleet, fleet.good.as_ref()?)
            .filter(|hook| !self.is_older(to, &hook.version) && !self.can_return_to(fleet, to))
    }

    /// The latest irreversible hook that a move to this version would cross.
    pub fn crossed_hook(&self, fleet: &FleetRecord, to: &VersionRef) -> Option<IrreversibleHook> {
        let active = fleet.active.and_then(|id| self.rollouts.get(&id));
        let earlier = fleet.hook_history.irreversible.iter().cloned();
        let mut hooks = active
            .and_then(Rollout::irreversible_hook)
            .into_iter()
            .chain(earlier);
        hooks.find(|hook| self.lacks_hook(to, hook))
    }

    /// How a version's commit relates to the one that a hook has recorded.
    fn relation_to_hook(
        &self,
        version: &VersionRef,
        hook: &IrreversibleHook,
    ) -> Option<CommitRelation> {
        let (repository, commit) = hook.source.as_ref()?;
        let (own, _) = self.versions.get(version)?.place_in(repository)?;
        Some(self.commit_graph(repository)?.relation(own, commit))
    }

    /// Whether a version lacks the commit for which a hook ran.
    fn lacks_hook(&self, to: &VersionRef, hook: &IrreversibleHook) -> bool {
        // A deleted image's numbers are issued again.
        let is_earlier = |version: &VersionRef| {
            self.versions
                .get(version)
                .is_some_and(|record| record.published_at <= hook.since)
        };
        let relation = self
            .commit_relation(to, &hook.version)
            .filter(|_| is_earlier(&hook.version));
        match relation.or_else(|| self.relation_to_hook(to, hook)) {
            Some(CommitRelation::Older | CommitRelation::Diverged) => true,
            Some(CommitRelation::Same | CommitRelation::Newer) => false,
            _ => is_earlier(to) && self.is_older(to, &hook.version),
        }
    }
}

/// Hands what the hooks of an ending rollout have done to its fleet.
pub(super) fn record_hooks(ledger: &mut Ledger, id: RolloutId, phase: RolloutPhase) {
    if !ledger.has(Feature::MoveKinds) {
        return;
    }
    let rollout = ledger.rollouts.get(&id).expect("an open rollout");
    let fleet = ledger
        .fleets
        .get(&rollout.fleet)
        .expect("a rollout's fleet");
    let mut history = fleet.hook_history.clone();
    let source = ledger
        .versions
        .get(&rollout.to)
        .and_then(|version| version.repository.clone().zip(version.commit.clone()));
    let hook = rollout
        .irreversible_hook()
        .map(|hook| IrreversibleHook { source, ..hook });
    history.irreversible.splice(..0, hook);
    history.irreversible.truncate(WELL_MAX);
    let running = match phase {
        RolloutPhase::Succeeded => Some(&rollout.to),
        RolloutPhase::RolledBack => rollout.from.as_ref(),
        _ => None,
    };
    if let Some(running) = running {
        history.irreversible.retain(|hook| {
            ledger.relation_to_hook(running, hook) == Some(CommitRelation::Newer)
                || (!ledger.is_older(running, &hook.version) && !ledger.lacks_hook(running, hook))
        });
    }
    if phase == RolloutPhase::Succeeded {
        if rollout.changes_version() {
            history.done.clear();
        }
        for hook in &rollout.hooks.list {
            history.added.remove(&hook.command);
            history.done.insert(hook.command.clone());
        }
    }
    ledger
        .fleets
        .get_mut(&rollout.fleet)
        .expect("found above")
        .hook_history = history;
}
