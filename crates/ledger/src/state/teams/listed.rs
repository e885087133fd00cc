//! What the entries without a prefix in `sign_in.admins`, `operators` and `viewers` mean.
//!
//! At cluster version 3, such an entry matched users and groups alike, and the configuration does
//! not say which was intended. A farm that had that version therefore lets the first sign-in that
//! matches an entry settle its kind, as the first sign-in binds a name. Members decide, because only
//! they have the lists; the ledger keeps the result. See docs/design/access.md#user-names.

use std::collections::BTreeMap;

use oast_model::feature::Feature;
use oast_model::principal::{same_user, user_key};
use oast_model::resource::TeamMember;
use serde::{Deserialize, Serialize};

use crate::state::{CommandRejection, Ledger};

/// What an entry names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ListedKind {
    /// One user.
    User,
    /// The members of a group.
    Group,
}

impl ListedKind {
    /// The word in messages, which is also the entry's prefix.
    pub const fn as_str(self) -> &'static str {
        match self {
            ListedKind::User => "user",
            ListedKind::Group => "group",
        }
    }
}

/// Kinds by entry.
pub type ListedKinds = BTreeMap<String, ListedKind>;

impl Ledger {
    /// Whether sign-ins settle the kinds of entries. On other farms, an entry's form does.
    pub fn settles_listed_kinds(&self) -> bool {
        self.farm().listed.is_some() || !self.has(Feature::UserBindings)
    }

    /// Whether a Team, or a sign-in that gave a farm-wide role, shows that such a user or group
    /// exists.
    pub fn knows_listed(&self, kind: ListedKind, name: &str) -> bool {
        let mut members = self.teams.iter().flat_map(|(_, team)| &team.spec.members);
        let sessions = self.tokens.iter();
        let sessions = sessions.filter_map(|(_, token)| token.person.as_ref());
        let mut sessions = sessions.filter(|person| person.farm.is_some());
        match kind {
            ListedKind::User => {
                self.users.contains(&user_key(name))
                    || members.any(|member: &TeamMember| same_user(&member.user, name))
                    || sessions.any(|person| same_user(&person.name, name))
            }
            ListedKind::Group => {
                members.any(|member: &TeamMember| member.group.as_deref() == Some(name))
                    || sessions.any(|person| person.groups.iter().any(|group| group == name))
            }
        }
    }

    /// Rejects a sign-in that read an entry differently from a concurrent one.
    pub(super) fn check_listed(&self, kinds: &ListedKinds) -> Result<(), CommandRejection> {
        let mut settled = self.farm().listed.iter().flatten();
        match settled.find(|(entry, kind)| kinds.get(*entry).is_some_and(|own| own != *kind)) {
            None => Ok(()),
            Some((entry, kind)) => Err(CommandRejection::WrongState(format!(
                "another sign-in has just shown that `{entry}` is a {}: sign in again",
                kind.as_str()
            ))),
        }
    }

    /// Keeps the kinds that a sign-in has settled.
    pub(super) fn settle_listed(&mut self, kinds: ListedKinds) {
        if let Some(settled) = &mut self.farm_mut().listed {
            settled.extend(kinds);
        }
    }
}
