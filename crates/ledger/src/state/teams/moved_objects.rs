//! The repositories, images and fleets that came from another team.
//!
//! A moved object keeps its key. Its name also stays taken in the teams that it has left, so that an
//! old file or URL never creates or reaches a second object.
//!
//! A fleet's persistent data disks outlive it, and carry the name of its first team. So its key stays
//! with its last team until a farm administrator releases it.

use std::collections::BTreeSet;

use oast_model::azure::DataDiskOptions;
use oast_model::names::{FleetName, TeamName, scoped};
use oast_model::principal::{AccessVerb, Principal, authorize_access};
use oast_model::resource::{FleetSpec, Resource};
use oast_model::task::{Task, TaskOwner};
use serde::{Deserialize, Serialize};

use crate::state::{CommandRejection, Ledger, ScopedKind};

/// Where an object has been. The record is removed with the object, unless that leaves data disks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MovedObject {
    /// The existing teams that it has left, by their present names.
    pub left: BTreeSet<TeamName>,
    /// The [cache owner](Ledger::cache_owner) of its first team. A fleet's instances, data disks and
    /// adopted scale sets carry that name.
    pub first_owner: String,
    /// The present or last team of a fleet that has had persistent data disks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_owner: Option<TeamName>,
}

impl Ledger {
    /// The keys of the moved objects with this bare name.
    pub(super) fn moved_keys(&self, kind: ScopedKind, name: &str) -> Vec<&str> {
        let all = self.moved_objects.keys();
        let matches = all.filter(|(of, key)| *of == kind && scoped::strip_team(key) == name);
        matches.map(|(_, key)| key.as_str()).collect()
    }

    /// Whether the object with this key came from another team.
    pub fn was_moved(&self, kind: ScopedKind, key: &str) -> bool {
        self.moved_objects.contains(&(kind, key.to_owned()))
    }

    /// Whether the object with this key once belonged to the team, and no longer does.
    pub(super) fn has_left(&self, kind: ScopedKind, key: &str, team: &TeamName) -> bool {
        let moved = self.moved_objects.get(&(kind, key.to_owned()));
        moved.is_some_and(|moved| moved.left.contains(team))
    }

    /// Tells a team where its former object with this key is now.
    pub(crate) fn move_notice(
        &self,
        kind: ScopedKind,
        key: &str,
        team: &TeamName,
    ) -> Option<String> {
        let moved = self.moved_objects.get(&(kind, key.to_owned()))?;
        let owner = self.holder_of(kind, key).filter(|owner| *owner != team)?;
        let (kind, (prefix, name)) = (kind.as_str(), scoped::split_team(key));
        // Stored text: replicas of all versions must produce the same bytes.
        if moved.left.contains(team) {
            return Some(format!(
                "{kind} `{name}` was moved from team `{team}` to team `{owner}`"
            ));
        }
        // A recreated team would get the key that its predecessor's object still has.
        (prefix == Some(team.as_str()))
            .then(|| format!("{kind} `{name}` was moved from a deleted team `{team}` to another"))
    }

    /// Tells a caller where an object is now that `NAME` or `TEAM/NAME` meant in one of its teams.
    pub fn move_notice_for(&self, kind: ScopedKind, who: &Principal, text: &str) -> Option<String> {
        let (named_team, name) = scoped::split_team(text);
        let is_meant = |team: &&TeamName| {
            named_team.is_none_or(|named_team| {
                named_team == team.as_str() || self.renamed_to(named_team) == Some(*team)
            }) && authorize_access(who, AccessVerb::View, Some(*team)).is_ok()
        };
        let keys = self.moved_keys(kind, name).into_iter();
        let mut keys = keys.filter(|key| kind != ScopedKind::Fleet || self.fleets.contains(*key));
        keys.find_map(|key| {
            let moved = self.moved_objects.get(&(kind, key.to_owned()))?;
            self.move_notice(kind, key, moved.left.iter().find(is_meant)?)
        })
    }

    /// Refuses a resolved resource that names an object which has left its team.
    pub fn moved_away(&self, desired_resource: &Resource) -> Option<CommandRejection> {
        let team = desired_resource.team();
        let notice = |kind: ScopedKind, key: &str| self.move_notice(kind, key, team);
        let notice = match desired_resource {
            Resource::Team(_) => None,
            Resource::Repository(spec) => notice(ScopedKind::Repository, spec.name.as_str())
                .or_else(|| notice(ScopedKind::HostedRepository, spec.hosted()?)),
            Resource::Fleet(spec) => notice(ScopedKind::Fleet, spec.name.as_str())
                .or_else(|| notice(ScopedKind::Image, spec.channel.image.as_str())),
        }?;
        Some(CommandRejection::Forbidden(format!(
            "{notice}: change `team` in the file, or use another name"
        )))
    }

    /// Records that an object changes its team.
    pub(super) fn record_move(
        &mut self,
        kind: ScopedKind,
        key: &str,
        from: &TeamName,
        to: &TeamName,
    ) {
        let has_disks = kind == ScopedKind::Fleet && self.has_had_disks(key);
        let key = (kind, key.to_owned());
        let previous_move = self.moved_objects.get(&key).cloned();
        let mut moved = previous_move.unwrap_or_else(|| MovedObject {
            left: BTreeSet::new(),
            first_owner: self.cache_owner(from),
            disk_owner: None,
        });
        moved.disk_owner = has_disks.then(|| to.clone());
        moved.left.remove(to);
        moved.left.insert(from.clone());
        self.moved_objects.insert(key, moved);
    }

    /// Forgets the moves of a deleted object.
    pub(crate) fn forget_moves(&mut self, kind: ScopedKind, key: &str) {
        self.moved_objects.remove(&(kind, key.to_owned()));
    }

    /// Whether a fleet's deletion leaves data disks that carry the name of another team.
    pub fn leaves_foreign_disks(&self, fleet: &FleetSpec) -> bool {
        self.has_had_disks(fleet.name.as_str())
            && self.fleet_owner(fleet) != self.cache_owner(&fleet.team)
    }

    /// Forgets the moves of a fleet that is about to be removed, unless another team's fleet of the same
    /// key could attach its disks.
    pub(crate) fn forget_fleet_moves(&mut self, name: &FleetName) {
        let spec = self.fleets.get(name).map(|fleet| &fleet.spec);
        let spec = spec.filter(|spec| self.leaves_foreign_disks(spec));
        let Some(team) = spec.map(|spec| spec.team.clone()) else {
            return self.forget_moves(ScopedKind::Fleet, name.as_str());
        };
        let key = (ScopedKind::Fleet, name.to_string());
        let moved = self.moved_objects.get_mut(&key).expect("it was moved");
        moved.disk_owner = Some(team);
    }

    fn has_had_disks(&self, fleet: &str) -> bool {
        let azure = self.fleets.get(fleet).and_then(|it| it.spec.azure.as_ref());
        let mut disks = azure.iter().flat_map(|azure| &azure.options.data_disks);
        disks.any(DataDiskOptions::is_persistent) || self.disk_owner(fleet).is_some()
    }

    fn disk_owner(&self, fleet: &str) -> Option<&TeamName> {
        let key = (ScopedKind::Fleet, fleet.to_owned());
        self.moved_objects.get(&key)?.disk_owner.as_ref()
    }

    /// The last team of the deleted fleet with this key, if it was moved and may have left data disks.
    pub(super) fn owner_of_left_disks(&self, fleet: &str) -> Option<&TeamName> {
        let owner = self.disk_owner(fleet);
        owner.filter(|_| !self.fleets.contains(fleet))
    }

    /// The key of a fleet that holds its name without a record: it has left disks, or a restore lost it.
    pub(super) fn key_of_absent_fleet(&self, text: &str) -> Option<String> {
        let team = scoped::split_team(text)
            .0
            .and_then(|team| team.parse::<TeamName>().ok());
        let of_team = team.map(|team| self.key_for(ScopedKind::Fleet, &team, text));
        let mut keys = std::iter::once(text.to_owned()).chain(of_team);
        keys.find(|key| {
            self.owner_of_left_disks(key).is_some()
                || self.farm().unknown_fleets.contains_key(key.as_str())
        })
    }

    fn first_owner_of(&self, fleet: &FleetName) -> Option<&str> {
        let key = (ScopedKind::Fleet, fleet.to_string());
        Some(&self.moved_objects.get(&key)?.first_owner)
    }

    /// The name of its team that a fleet's instances and cloud resources carry.
    pub fn fleet_owner(&self, fleet: &FleetSpec) -> String {
        let first = self.first_owner_of(&fleet.name);
        first.map_or_else(|| self.cache_owner(&fleet.team), str::to_owned)
    }

    /// The name under which a task's worker files caches and cloud resources.
    pub(crate) fn owner_in_task(&self, task: &Task) -> String {
        let fleet = match &task.owner {
            TaskOwner::Command(fleet) => Some(fleet),
            _ => task.kind.batch().map(|order| &order.fleet),
        };
        let first = fleet.and_then(|fleet| self.first_owner_of(fleet));
        first.map_or_else(|| self.cache_owner(&task.team), str::to_owned)
    }
}
