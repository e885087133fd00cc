//! Concurrency groups: which runs hold a group, which wait, and which may start.
//!
//! A run enters its group once its pipeline is read and it depends on no other run's image, and
//! leaves when it ends. It *holds* the group from its first lease after the source task, so it can
//! finish what it started. Other runs wait in start order and are *admitted* as capacity allows. If
//! active runs disagree on `max`, the smallest applies. An admitted run thus stays admitted when
//! another starts, and an exclusive run is not starved.

use std::collections::BTreeSet;

use imbl::{OrdMap, OrdSet};
use oast_model::ids::RunId;
use oast_model::names::TeamName;
use oast_model::task::TaskKind;

use crate::state::{Ledger, Run};

/// Identifies a concurrency group. Names are scoped to a team.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct GroupKey {
    /// The owning team.
    pub team: TeamName,
    /// The group's name in the pipeline.
    pub group: String,
}

/// The open runs of a group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConcurrencyGroup {
    /// Runs that have started.
    pub holders: OrdSet<RunId>,
    /// Runs that have not started.
    pub waiting: OrdSet<RunId>,
    /// The waiting runs that fit within the limit.
    admitted: OrdSet<RunId>,
    /// Number of active runs for each `max` value.
    limits: OrdMap<u32, u32>,
}

impl ConcurrencyGroup {
    /// Every open run of the group, oldest first.
    pub fn runs(&self) -> BTreeSet<RunId> {
        self.holders
            .iter()
            .chain(self.waiting.iter())
            .copied()
            .collect()
    }

    /// Maximum number of concurrent runs.
    fn limit(&self) -> usize {
        let strictest = self.limits.get_min().map_or(1, |(max, _)| *max);
        usize::try_from(strictest).unwrap_or(usize::MAX)
    }

    fn enter(&mut self, run: RunId, member: &GroupMember) {
        let side = if member.holds {
            &mut self.holders
        } else {
            &mut self.waiting
        };
        side.insert(run);
        *self.limits.entry(member.max).or_default() += 1;
    }

    fn leave(&mut self, run: RunId, member: &GroupMember) {
        self.holders.remove(&run);
        self.waiting.remove(&run);
        let count = self.limits.get_mut(&member.max).expect("it was counted");
        *count -= 1;
        if *count == 0 {
            self.limits.remove(&member.max);
        }
    }

    /// The run that `run` waits for: the oldest holder, or else the oldest waiting run ahead of it.
    pub fn before(&self, run: RunId) -> Option<RunId> {
        let first = self.waiting.get_min().copied().filter(|first| *first < run);
        self.holders.get_min().copied().or(first)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct GroupMember {
    key: GroupKey,
    max: u32,
    holds: bool,
}

/// All groups.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ConcurrencyGroups {
    groups: OrdMap<GroupKey, ConcurrencyGroup>,
    members: OrdMap<RunId, GroupMember>,
}

impl ConcurrencyGroups {
    pub(super) fn get(&self, key: &GroupKey) -> Option<&ConcurrencyGroup> {
        self.groups.get(key)
    }

    pub(super) fn of_run(&self, run: RunId) -> Option<&GroupKey> {
        self.members.get(&run).map(|member| &member.key)
    }

    pub(super) fn admitted(&self, run: RunId) -> bool {
        let Some(member) = self.members.get(&run) else {
            return true;
        };
        member.holds
            || self
                .groups
                .get(&member.key)
                .is_some_and(|group| group.admitted.contains(&run))
    }

    /// Updates a changed run, and records the groups whose admissions may have changed.
    pub(super) fn follow(
        &mut self,
        ledger: &Ledger,
        id: RunId,
        regrouped: &mut BTreeSet<GroupKey>,
    ) {
        let now = ledger
            .runs
            .get(&id)
            .and_then(|run| group_membership(ledger, run));
        if self.members.get(&id) == now.as_ref() {
            return;
        }
        if let Some(old) = self.members.remove(&id) {
            let group = self.groups.get_mut(&old.key).expect("a member has a group");
            group.leave(id, &old);
            regrouped.insert(old.key);
        }
        if let Some(now) = now {
            let group = self.groups.entry(now.key.clone()).or_default();
            group.enter(id, &now);
            regrouped.insert(now.key.clone());
            self.members.insert(id, now);
        }
    }

    /// Admits waiting runs up to the limit, and returns the runs whose admission changed.
    pub(super) fn admit(&mut self, key: &GroupKey) -> Vec<RunId> {
        let Some(group) = self.groups.get_mut(key) else {
            return Vec::new();
        };
        let room = group.limit().saturating_sub(group.holders.len());
        // Admit strictly in order.
        let admitted = group.waiting.iter().take(room).copied().collect();
        let before = std::mem::replace(&mut group.admitted, admitted);
        let mut changed: Vec<RunId> = before
            .iter()
            .filter(|run| !group.admitted.contains(*run))
            .copied()
            .collect();
        changed.extend(
            group
                .admitted
                .iter()
                .filter(|run| !before.contains(*run))
                .copied(),
        );
        if group.holders.is_empty() && group.waiting.is_empty() {
            self.groups.remove(key);
        }
        changed
    }
}

/// A run's group membership, if any.
fn group_membership(ledger: &Ledger, run: &Run) -> Option<GroupMember> {
    if run.awaits_inputs() {
        // The run that it waits for may be in the same group.
        return None;
    }
    let concurrency = run.pipeline.as_ref()?.concurrency.as_ref()?;
    let holds = run
        .tasks
        .iter()
        .filter_map(|task| ledger.tasks.get(task))
        .any(|task| task.kind != TaskKind::Source && !task.attempts.is_empty());
    Some(GroupMember {
        key: GroupKey {
            team: run.team.clone(),
            group: concurrency.group.clone(),
        },
        max: concurrency.max,
        holds,
    })
}
