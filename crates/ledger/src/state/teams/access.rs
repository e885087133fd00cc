//! Farm bootstrap and access tokens.
//!
//! A farm always keeps one non-expiring farm-wide admin token, because one is needed to create
//! others.

use std::collections::BTreeSet;
use std::time::Duration;

use oast_model::feature::Feature;
use oast_model::names::TeamName;
use oast_model::principal::{AccessVerb, Principal, PrincipalKind, TeamRole, same_user};
use oast_model::time::Timestamp;
use serde::{Deserialize, Serialize};

use super::users;
use crate::state::{ApplyContext, CommandRejection, CommandReply, Ledger, UserIdentity};

/// Maximum access tokens per farm.
pub const TOKENS_MAX: usize = 10_000;
/// Maximum lifetime of an expiring token.
pub const TOKEN_TTL_MAX: Duration = Duration::from_secs(3_650 * 24 * 60 * 60);
/// Maximum tokens whose use one command records.
pub const TOKEN_USES_MAX: usize = 1_000;
/// A token's use is recorded at most this often, so that reads do not fill the log.
const USE_INTERVAL: Duration = Duration::from_secs(10 * 60);
/// Maximum earlier creators per token. The earliest are kept, so nobody can push their own name out.
const EARLIER_CREATORS_MAX: usize = 16;

/// The permissions of an access token. Only its holder knows the token itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessToken {
    /// The principal that it authenticates.
    pub principal: Principal,
    /// When it was created.
    pub created_at: Timestamp,
    /// The creator. None for a farm's first tokens and for those from before cluster version 3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created_by: Option<String>,
    /// Expiry time; None: valid until revoked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<Timestamp>,
    /// The user who holds it. None if the token's own role and team define its permissions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub person: Option<UserIdentity>,
    /// The creators of the token with which it was created, and so on, earliest first. Since cluster
    /// version 4.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub earlier_creators: Vec<String>,
    /// Its last recorded use. Since cluster version 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_used: Option<Timestamp>,
}

impl AccessToken {
    /// A token for a user or script.
    pub fn user(
        name: String,
        role: TeamRole,
        team: Option<TeamName>,
        now: Timestamp,
    ) -> AccessToken {
        AccessToken {
            principal: Principal::user(name, role, team),
            created_at: now,
            created_by: None,
            expires_at: None,
            person: None,
            earlier_creators: Vec::new(),
            last_used: None,
        }
    }

    /// Whether the token has expired.
    pub fn is_expired(&self, now: Timestamp) -> bool {
        self.expires_at.is_some_and(|end| now >= end)
    }

    /// Whether a use at this time is worth recording.
    pub fn is_use_due(&self, now: Timestamp) -> bool {
        self.last_used.is_none_or(|last| now >= last + USE_INTERVAL)
    }

    /// Whether the user holds it, or may have seen it when it was created.
    pub(super) fn involves(&self, user: &str) -> bool {
        let holder = self.person.iter().map(|person| &person.name);
        let mut users = holder.chain(self.creators());
        users.any(|name| same_user(name, user))
    }

    /// Earliest first. The farm is left out: it creates every session.
    fn creators(&self) -> impl Iterator<Item = &String> {
        let farm = Principal::farm().name;
        let all = self.earlier_creators.iter().chain(&self.created_by);
        all.filter(move |name| **name != farm)
    }

    /// Whether this is a non-expiring farm-wide admin token.
    fn is_permanent_admin(&self) -> bool {
        let who = &self.principal;
        who.kind == PrincipalKind::User
            && who.role == TeamRole::Admin
            && who.team.is_none()
            && self.expires_at.is_none()
            && self.person.is_none()
    }
}

/// Names the farm and creates the tokens of its first administrator and its workers. Repeating it
/// with the same values is harmless; a farm is never renamed.
pub(crate) fn init_farm(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    name: String,
    admin: String,
    worker: String,
) -> Result<CommandReply, CommandRejection> {
    if ledger.farm().name == name && ledger.tokens.contains(&admin) {
        return Ok(CommandReply::Unchanged);
    }
    if !ledger.farm().name.is_empty() {
        return Err(CommandRejection::WrongState(format!(
            "this farm is already called `{}`",
            ledger.farm().name
        )));
    }
    if name.is_empty() {
        return Err(CommandRejection::Forbidden(
            "a farm must have a name".into(),
        ));
    }
    ledger
        .farm
        .get_mut(&0)
        .expect("the farm's own record always exists")
        .name = name;
    ledger.tokens.insert(
        admin,
        AccessToken::user("admin".into(), TeamRole::Admin, None, cx.now),
    );
    let worker_token = AccessToken {
        principal: Principal::worker("worker"),
        ..AccessToken::user(String::new(), TeamRole::Viewer, None, cx.now)
    };
    ledger.tokens.insert(worker, worker_token);
    Ok(CommandReply::Done)
}

/// Creates an access token.
pub(crate) fn create_token(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    who: &Principal,
    hash: String,
    mut token: AccessToken,
    ttl: Option<Duration>,
) -> Result<CommandReply, CommandRejection> {
    ledger.check_access(who, AccessVerb::Manage, token.principal.team.as_ref())?;
    if ttl.is_some_and(|ttl| ttl.is_zero() || ttl > TOKEN_TTL_MAX) {
        return Err(CommandRejection::Forbidden(format!(
            "an expiring token can last at most {} days",
            TOKEN_TTL_MAX.as_secs() / 86_400
        )));
    }
    if ledger.has(Feature::TokenExpiry) {
        token.created_by = Some(who.name.clone());
        token.expires_at = ttl.map(|ttl| cx.now + ttl);
    }
    if ledger.has(Feature::TeamMembers) {
        token.earlier_creators = ledger.creators_behind(who);
    }
    if ledger.tokens.contains(&hash) {
        return Err(CommandRejection::WrongState(
            "this token is already in use".into(),
        ));
    }
    let name = &token.principal.name;
    let has_same_name = |other: &AccessToken| other.principal.name == *name;
    let same = ledger.tokens.iter().find(|(_, other)| has_same_name(other));
    let same = same.map(|(hash, other)| (hash.clone(), other.is_expired(cx.now)));
    if let Some((_, false)) = same {
        return Err(CommandRejection::WrongState(format!(
            "a token named `{name}` already exists: revoke it first or choose another name"
        )));
    }
    let over = ledger.expired_sessions(cx.now);
    if ledger.tokens.len() - over.len() >= TOKENS_MAX {
        return Err(CommandRejection::Exhausted(format!(
            "a farm can have at most {TOKENS_MAX} tokens"
        )));
    }
    if let Some(person) = &mut token.person {
        let settles = std::mem::take(&mut person.settles);
        if person.account.is_some() || !settles.is_empty() {
            // Only a member has seen the provider's signature.
            ledger.require_leader(who)?;
        }
        ledger.check_listed(&settles)?;
        if let Some(account) = ledger.check_binding(person)? {
            users::bind_name(ledger, cx, &person.name, account);
        }
        ledger.settle_listed(settles);
    }
    if let Some((over, _)) = same {
        ledger.tokens.remove(&over);
    }
    for hash in over {
        ledger.tokens.remove(&hash);
    }
    ledger.tokens.insert(hash, token);
    Ok(CommandReply::Done)
}

/// Records the use of tokens. Those that were revoked meanwhile are skipped.
pub(crate) fn record_use(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    hashes: &BTreeSet<String>,
) -> Result<CommandReply, CommandRejection> {
    if hashes.len() > TOKEN_USES_MAX {
        return Err(CommandRejection::Exhausted(format!(
            "one command can record the use of at most {TOKEN_USES_MAX} tokens"
        )));
    }
    let mut reply = CommandReply::Unchanged;
    for hash in hashes {
        if let Some(token) = ledger.tokens.get_mut(hash) {
            token.last_used = Some(cx.now);
            reply = CommandReply::Done;
        }
    }
    Ok(reply)
}

impl Ledger {
    /// The creators of the token that a user or script acts with. They are copied into each token
    /// that it creates, because it may be revoked before those.
    fn creators_behind(&self, who: &Principal) -> Vec<String> {
        if who.kind != PrincipalKind::User {
            return Vec::new();
        }
        let name = who.token.as_ref().unwrap_or(&who.name);
        let mut tokens = self.tokens.iter().map(|(_, token)| token);
        let own = tokens.find(|token| token.principal.name == *name);
        let mut visited = BTreeSet::new();
        let creators = own.into_iter().flat_map(AccessToken::creators);
        let creators = creators.filter(|name| visited.insert(*name));
        creators.take(EARLIER_CREATORS_MAX).cloned().collect()
    }

    /// Expired user tokens. Every sign-in creates one.
    fn expired_sessions(&self, now: Timestamp) -> Vec<String> {
        let sessions = self.tokens.iter();
        let over = sessions.filter(|(_, token)| token.person.is_some() && token.is_expired(now));
        over.map(|(hash, _)| hash.clone()).collect()
    }
}

/// Revokes every token with that name.
pub(crate) fn revoke_token(
    ledger: &mut Ledger,
    who: &Principal,
    name: &str,
    force: bool,
) -> Result<CommandReply, CommandRejection> {
    let token_entry = ledger
        .tokens
        .iter()
        .find(|(_, token)| token.principal.name == name)
        .map(|(hash, token)| (hash.clone(), token.principal.team.clone()));
    let Some((hash, team)) = token_entry else {
        ledger.check_access(who, AccessVerb::Manage, None)?;
        return Err(CommandRejection::NotFound {
            kind: "token".into(),
            name: name.into(),
        });
    };
    ledger.check_access(who, AccessVerb::Manage, team.as_ref())?;
    if ledger.has(Feature::LastTokenGuard) && !force {
        let mut keeping = ledger.tokens.iter();
        let other = keeping.any(|(other, token)| *other != hash && token.is_permanent_admin());
        if !other
            && ledger
                .tokens
                .get(&hash)
                .is_some_and(AccessToken::is_permanent_admin)
        {
            return Err(CommandRejection::Forbidden(format!(
                "`{name}` has the last token of an administrator of the whole farm, which is needed to create others: run `oast operator token create NAME --role admin` first, or add --force"
            )));
        }
    }
    ledger.tokens.remove(&hash);
    Ok(CommandReply::Done)
}
