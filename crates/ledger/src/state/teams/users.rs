//! Binds user names to accounts at the sign-in provider.
//!
//! ```text
//! first sign-in  --> name <=> (issuer, subject)
//! later sign-ins --> the account keeps that name, and no other account gets it
//! ReleaseUser    --> the name and the account are free, and the account's sessions end
//! ```
//!
//! Teams list names, because people can read them. Providers let users change their names, so only
//! the account identifies a user. See docs/design/access.md#user-names.

use std::fmt;

use oast_model::feature::Feature;
use oast_model::principal::{AccessVerb, Principal, TeamRole, same_user, user_key};
use oast_model::time::Timestamp;
use serde::{Deserialize, Serialize};

use crate::state::{
    AccessToken, ApplyContext, CommandRejection, CommandReply, Ledger, UserIdentity,
};

/// Maximum bound names per farm.
pub const USERS_MAX: usize = 10_000;

/// A provider's permanent identifier of a user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProviderAccount {
    /// The provider's issuer URL.
    pub issuer: String,
    /// The claim `sub`.
    pub subject: String,
}

impl fmt::Display for ProviderAccount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "subject {} of {}", self.subject, self.issuer)
    }
}

/// A user who has signed in.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserRecord {
    /// The name as it was spelled at the first sign-in.
    pub name: String,
    /// None if the user last signed in below cluster version 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub binding: Option<UserBinding>,
    /// See [`Ledger::role_before_upgrade`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role_before_upgrade: Option<TeamRole>,
}

/// The account that holds a name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserBinding {
    /// The account.
    pub account: ProviderAccount,
    /// Its first sign-in under the name.
    pub at: Timestamp,
}

impl Ledger {
    /// The bound names in order, each with its binding.
    pub fn user_bindings(&self) -> impl Iterator<Item = (&str, &UserBinding)> {
        let users = self.users.iter();
        users.filter_map(|(_, user)| Some((user.name.as_str(), user.binding.as_ref()?)))
    }

    /// The account that holds a name.
    pub fn account_of(&self, name: &str) -> Option<&ProviderAccount> {
        let binding = self.users.get(&user_key(name))?.binding.as_ref()?;
        Some(&binding.account)
    }

    /// The name that an account holds.
    pub fn name_of(&self, account: &ProviderAccount) -> Option<&str> {
        let mut bindings = self.user_bindings();
        bindings.find_map(|(name, binding)| (binding.account == *account).then_some(name))
    }

    /// The farm-wide role of the user's sessions below cluster version 4.
    ///
    /// The lists in a member's configuration then matched users and groups alike. This role tells
    /// who relied on that, so that they keep their access.
    pub fn role_before_upgrade(&self, name: &str) -> Option<TeamRole> {
        if self.has(Feature::UserBindings) {
            return self.users.get(&user_key(name))?.role_before_upgrade;
        }
        let own = self.session_roles();
        let own = own.filter(|(user, _)| same_user(user, name));
        own.map(|(_, role)| role).max()
    }

    /// The user and farm-wide role of each stored session. A job's token is always narrowed.
    fn session_roles(&self) -> impl Iterator<Item = (&str, TeamRole)> {
        self.tokens.iter().filter_map(|(_, token)| {
            let (person, limit) = (token.person.as_ref()?, &token.principal);
            let is_job = limit.role != TeamRole::Admin || limit.team.is_some();
            Some((person.name.as_str(), person.farm.filter(|_| !is_job)?))
        })
    }

    /// Whether two names mean the same user. Below cluster version 4, approvals compared exactly.
    pub(crate) fn is_same_user(&self, one: &str, other: &str) -> bool {
        match self.has(Feature::UserBindings) {
            true => same_user(one, other),
            false => one == other,
        }
    }

    /// The account that a sign-in would bind; None if it is bound already or there is none.
    ///
    /// # Errors
    /// The name or the account is bound otherwise, or the farm has too many users.
    pub fn check_binding<'p>(
        &self,
        person: &'p UserIdentity,
    ) -> Result<Option<&'p ProviderAccount>, CommandRejection> {
        let Some(account) = &person.account else {
            return Ok(None);
        };
        let name = &person.name;
        match (self.account_of(name), self.name_of(account)) {
            (Some(holder), _) if holder == account => Ok(None),
            (Some(_), _) => Err(CommandRejection::Forbidden(format!(
                "the name `{name}` belongs to another account, not to {account}. If it is the same person, a farm administrator can run `oast operator user release {name}`"
            ))),
            (None, Some(bound)) => Err(CommandRejection::Forbidden(format!(
                "this account has the name `{bound}`: sign in again"
            ))),
            (None, None) if self.user_bindings().count() >= USERS_MAX => {
                Err(CommandRejection::Exhausted(format!(
                    "a farm can bind at most {USERS_MAX} user names: release those of former users with `oast operator user release`"
                )))
            }
            (None, None) => Ok(Some(account)),
        }
    }
}

/// Binds a name to an account that [`Ledger::check_binding`] returned.
pub(super) fn bind_name(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    name: &str,
    account: &ProviderAccount,
) {
    let record = UserRecord {
        name: name.to_owned(),
        binding: Some(UserBinding {
            account: account.clone(),
            at: cx.now,
        }),
        role_before_upgrade: ledger.role_before_upgrade(name),
    };
    ledger.users.insert(user_key(name), record);
}

/// Keeps the roles of the stored sessions, which are deleted soon after they expire. Called once,
/// when the farm reaches the feature's cluster version.
pub(crate) fn keep_session_roles(ledger: &mut Ledger) {
    let roles = ledger.session_roles();
    let mut roles: Vec<(String, TeamRole)> =
        roles.map(|(name, role)| (name.to_owned(), role)).collect();
    // A user's highest role is inserted last.
    roles.sort_by_key(|(_, role)| *role);
    for (name, role) in roles {
        let record = UserRecord {
            name,
            binding: None,
            role_before_upgrade: Some(role),
        };
        ledger.users.insert(user_key(&record.name), record);
    }
}

/// Frees a name and ends the sessions of its account. Tokens that an administrator created stay.
pub(crate) fn release_name(
    ledger: &mut Ledger,
    who: &Principal,
    name: &str,
) -> Result<CommandReply, CommandRejection> {
    ledger.check_access(who, AccessVerb::Manage, None)?;
    let account = ledger.account_of(name);
    let account = account.ok_or_else(|| CommandRejection::NotFound {
        kind: "bound user".into(),
        name: name.to_owned(),
    })?;
    let is_session = |token: &AccessToken| {
        let person = token.person.as_ref();
        person.and_then(|person| person.account.as_ref()) == Some(account)
    };
    let sessions = ledger.tokens.iter().filter(|(_, token)| is_session(token));
    let sessions: Vec<String> = sessions.map(|(hash, _)| hash.clone()).collect();
    for hash in &sessions {
        ledger.tokens.remove(hash);
    }
    ledger.users.remove(&user_key(name));
    Ok(CommandReply::Done)
}
