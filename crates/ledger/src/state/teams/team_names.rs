//! Turns the names that users write into the keys under which objects are stored.
//!
//! ```text
//! a name in a file     --key_for(the file's team)-->  the key that the team has or will get
//! a name in a request  --lookup(the caller)-------->  the key of an object that it can see
//! ```
//!
//! Commands are resolved once, before they are applied, so the rest of the ledger sees only keys.
//! See [`oast_model::names::scoped`] for the form of keys.

mod commands;
mod renamed;
mod tokens;

use oast_model::feature::Feature;
use oast_model::names::scoped::{self, NameLookup};
use oast_model::names::{FleetName, ImageName, TeamName};
use oast_model::principal::{AccessVerb, Principal, authorize_access};
use oast_model::resource::{Resource, hosted_url};
use serde::{Deserialize, Serialize};

use crate::state::{CommandRejection, FleetRecord, Ledger};

/// The kinds of object whose names are unique only within a team. Tokens have rules of their own,
/// because their names are free text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ScopedKind {
    /// An image.
    Image,
    /// A fleet.
    Fleet,
    /// A Repository resource.
    Repository,
    /// The Git data behind a `farm:NAME` URL.
    HostedRepository,
}

impl ScopedKind {
    /// The word in messages.
    pub fn as_str(self) -> &'static str {
        match self {
            ScopedKind::Image => "image",
            ScopedKind::Fleet => "fleet",
            ScopedKind::Repository => "repository",
            ScopedKind::HostedRepository => "hosted repository",
        }
    }
}

impl Ledger {
    /// The team of the object with this key.
    pub fn owner_of(&self, kind: ScopedKind, key: &str) -> Option<&TeamName> {
        match kind {
            ScopedKind::Image => self.images.get(key).map(|image| &image.team),
            ScopedKind::Fleet => self.fleets.get(key).map(|fleet| &fleet.spec.team),
            ScopedKind::Repository => self.repositories.get(key).map(|found| &found.spec.team),
            ScopedKind::HostedRepository => self.owner_of_hosted(key),
        }
    }

    /// Like [`Ledger::owner_of`], but also counts references to an image without a version, the data
    /// disks that a moved fleet has left, and the fleets that a restore has lost.
    pub(crate) fn holder_of(&self, kind: ScopedKind, key: &str) -> Option<&TeamName> {
        let owner = self.owner_of(kind, key);
        if kind == ScopedKind::Fleet {
            let unknown = self.farm().unknown_fleets.get(key);
            let unknown = unknown.map(|fleet| self.current_team(&fleet.team));
            return owner.or(unknown).or_else(|| self.owner_of_left_disks(key));
        }
        if owner.is_some() || kind != ScopedKind::Image {
            return owner;
        }
        self.image_claims.get(key).or_else(|| {
            let mut fleets = self.fleets.iter().map(|(_, fleet)| &fleet.spec);
            let follower = fleets.find(|fleet| fleet.channel.image.as_str() == key)?;
            Some(&follower.team)
        })
    }

    /// The key of a team's object of this name, whether or not it exists yet. If that object has moved
    /// to another team, the name still means it.
    pub fn key_for(&self, kind: ScopedKind, team: &TeamName, name: &str) -> String {
        let (team, name) = (self.current_team(team), scoped::strip_team(name));
        let holder = self.holder_of(kind, name);
        if holder == Some(team) || !self.has(Feature::TeamNames) {
            return name.to_owned();
        }
        if let Some(key) = self.reorganized_key(kind, team, name) {
            return key;
        }
        let qualified = format!("{team}/{name}");
        // An object keeps its qualified key when the bare one becomes free.
        let is_free = holder.is_none()
            && !scoped::looks_external(name)
            && self.holder_of(kind, &qualified) != Some(team);
        match is_free {
            true => name.to_owned(),
            false => qualified,
        }
    }

    /// The key of an object of this bare name that a team created under a former name, received from
    /// another team, or gave to one.
    fn reorganized_key(&self, kind: ScopedKind, team: &TeamName, name: &str) -> Option<String> {
        let moved = self.moved_keys(kind, name);
        let former = self.former_names_of(team).into_iter();
        let former = former.map(|former| format!("{former}/{name}"));
        let mut keys = former.chain(moved.iter().map(|key| (*key).to_owned()));
        let own = keys.find(|key| self.holder_of(kind, key) == Some(team));
        let left = moved.iter().find(|key| self.has_left(kind, key, team));
        own.or_else(|| left.map(|key| (*key).to_owned()))
    }

    /// The key of the object that `TEAM/NAME` means or once meant. The team may have been renamed.
    pub(crate) fn key_of_qualified(&self, kind: ScopedKind, text: &str) -> Option<String> {
        let (team, name) = scoped::split_team(text);
        let team: TeamName = team?.parse().ok()?;
        let team = self.current_team(&team);
        let key = self.key_for(kind, team, name);
        let is_meant = self.owner_of(kind, &key) == Some(team) || self.has_left(kind, &key, team);
        is_meant.then_some(key)
    }

    /// Replaces a name by the team's key for it.
    fn set_key<N>(&self, kind: ScopedKind, team: &TeamName, name: &mut N)
    where
        N: AsRef<str> + std::str::FromStr<Err: std::fmt::Debug>,
    {
        let key = self.key_for(kind, team, name.as_ref()).parse();
        *name = key.expect("a key is a valid scoped name");
    }

    /// Replaces the names in a resource by its team's keys.
    pub fn resolve_resource(&self, resource: &mut Resource) {
        match resource {
            Resource::Team(_) => {}
            Resource::Fleet(fleet) => {
                self.follow_rename(&mut fleet.team);
                self.set_key(ScopedKind::Fleet, &fleet.team, &mut fleet.name);
                self.set_key(ScopedKind::Image, &fleet.team, &mut fleet.channel.image);
            }
            Resource::Repository(repository) => {
                self.follow_rename(&mut repository.team);
                let team = &repository.team;
                self.set_key(ScopedKind::Repository, team, &mut repository.name);
                if let Some(name) = repository.hosted() {
                    let key = self.key_for(ScopedKind::HostedRepository, team, name);
                    repository.url = hosted_url(&key);
                }
            }
        }
    }

    /// Resolves a name among the objects that a caller can see.
    pub fn lookup(&self, kind: ScopedKind, who: &Principal, text: &str) -> NameLookup {
        let visible = |key: String| {
            let owner = self.owner_of(kind, &key)?;
            let is_visible = authorize_access(who, AccessVerb::View, Some(owner)).is_ok();
            is_visible.then_some((key, owner))
        };
        let exact = visible(text.to_owned());
        if let Some((key, _)) = exact.or_else(|| visible(self.key_of_qualified(kind, text)?)) {
            return NameLookup::Found(key);
        }
        let name = scoped::strip_team(text);
        let teams = self.teams.keys().chain(self.former_names.keys());
        let qualified = teams.map(|team| format!("{team}/{name}"));
        let moved = self.moved_keys(kind, name).into_iter().map(str::to_owned);
        let keys = moved.chain([name.to_owned()]).chain(qualified);
        let objects: Vec<(String, &TeamName)> = keys.filter_map(visible).collect();
        let objects = objects.iter().map(|(key, team)| (&**key, team.as_str()));
        scoped::resolve_name(text, objects, who.is_farm_wide())
    }

    /// The key that a caller means. `context` is the team that the request is about, if it names
    /// one; a bare name then means that team's object, if it has one.
    ///
    /// A bare name of no visible object is returned unchanged, for the caller to reject.
    ///
    /// # Errors
    /// The name is ambiguous, is qualified and names no visible object, or names one that has left
    /// the caller's team.
    pub fn resolve_name(
        &self,
        kind: ScopedKind,
        who: &Principal,
        context: Option<&TeamName>,
        text: &str,
    ) -> Result<String, CommandRejection> {
        let is_bare = scoped::split_team(text).0.is_none();
        if let Some(team) = context.filter(|_| is_bare)
            && let NameLookup::Found(key) = self.lookup(kind, who, &format!("{team}/{text}"))
        {
            return Ok(key);
        }
        let lookup_result = self.lookup(kind, who, text);
        if lookup_result == NameLookup::Missing
            && let Some(notice) = self.move_notice_for(kind, who, text)
        {
            return Err(CommandRejection::Forbidden(notice));
        }
        match lookup_result {
            NameLookup::Found(key) => Ok(key),
            NameLookup::Choices(choices) => Err(CommandRejection::Ambiguous {
                kind: kind.as_str().to_owned(),
                name: text.to_owned(),
                choices,
            }),
            NameLookup::Missing if is_bare => Ok(text.to_owned()),
            NameLookup::Missing => Err(CommandRejection::NotFound {
                kind: kind.as_str().to_owned(),
                name: text.to_owned(),
            }),
        }
    }

    /// The key of a team's object, given as `NAME` or `TEAM/NAME` without a caller, as in the URL of
    /// a webhook. A bare name is a key.
    pub fn key_in_url(&self, kind: ScopedKind, text: &str) -> String {
        let key = self.key_of_qualified(kind, text);
        key.unwrap_or_else(|| text.to_owned())
    }

    /// The fleet that a team's pipeline names. Other teams' fleets count as missing.
    pub(crate) fn fleet_named_by(&self, team: &TeamName, key: &FleetName) -> Option<&FleetRecord> {
        let fleet = self.fleets.get(key);
        fleet.filter(|fleet| fleet.spec.team == *team || !self.has(Feature::TeamNames))
    }

    /// Reserves an image's key for a team, so that it stays the same until the first version.
    fn claim_image(&mut self, team: &TeamName, key: ImageName) {
        if self.images.contains(&key) || self.image_claims.contains(&key) {
            return;
        }
        if key.is_qualified() {
            // Below cluster version 4, a fleet could name an image that another team then published.
            let bare = key.bare();
            let follows =
                |fleet: &FleetRecord| fleet.spec.team == *team && fleet.spec.channel.image == bare;
            let followers = self.fleets.iter().filter(|(_, fleet)| follows(fleet));
            for name in followers.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
                let fleet = self.fleets.get_mut(&name).expect("found above");
                fleet.spec.channel.image = key.clone();
            }
        }
        self.image_claims.insert(key, team.clone());
    }

    /// Drops the claim on an image that now has a record.
    pub(crate) fn settle_image_claim(&mut self, key: &ImageName) {
        if self.image_claims.contains(key) {
            self.image_claims.remove(key);
        }
    }

    /// Drops the claims of a deleted team.
    pub(crate) fn drop_image_claims(&mut self, team: &TeamName) {
        let claims = self.image_claims.iter().filter(|(_, owner)| *owner == team);
        for key in claims.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            self.image_claims.remove(&key);
        }
    }
}
