//! The keys of access tokens.
//!
//! A token's key is the name of its principal, so two tokens called `ci` never share request ids or
//! appear as one actor in the audit log. A token's name is free text and may contain `/`.

use oast_model::feature::Feature;
use oast_model::names::{TeamName, scoped};
use oast_model::principal::{AccessVerb, Principal, authorize_access, same_user};

use crate::state::{AccessToken, CommandRejection, Ledger, UserIdentity};

/// What a token's name is unique in: its team, or else its user. None for the whole farm.
fn token_scope<'a>(
    team: Option<&'a TeamName>,
    person: Option<&'a UserIdentity>,
) -> Option<&'a str> {
    let user = person.map(|person| person.name.as_str());
    team.map(TeamName::as_str).or(user)
}

fn scope_of(token: &AccessToken) -> Option<&str> {
    token_scope(token.principal.team.as_ref(), token.person.as_ref())
}

/// A key or name without the scope before it.
fn strip_scope<'a>(scope: &str, name: &'a str) -> &'a str {
    let rest = name.split_at_checked(scope.len());
    let rest = rest.filter(|(prefix, _)| same_user(prefix, scope));
    match rest.and_then(|(_, rest)| rest.strip_prefix('/')) {
        Some(rest) => strip_scope(scope, rest),
        None => name,
    }
}

impl Ledger {
    /// The team of a new token that is called `TEAM/NAME`.
    pub fn team_in_token_name(&self, name: &str) -> Option<TeamName> {
        let team = self.teams.get(scoped::split_team(name).0?)?;
        self.has(Feature::TeamNames).then(|| team.spec.name.clone())
    }

    /// The key for a new token. It is in use only if the same scope has a token of that name.
    pub(super) fn key_for_token(
        &self,
        team: Option<&TeamName>,
        person: Option<&UserIdentity>,
        name: &str,
    ) -> String {
        let Some(scope) = token_scope(team, person) else {
            return name.to_owned();
        };
        let name = strip_scope(scope, name);
        let tokens = || self.tokens.iter().map(|(_, token)| token);
        let is_own = |token: &&AccessToken| scope_of(token).is_some_and(|of| same_user(of, scope));
        let mut own = tokens().filter(is_own);
        if let Some(token) = own.find(|token| strip_scope(scope, &token.principal.name) == name) {
            return token.principal.name.clone();
        }
        let mut key = name.to_owned();
        // A token must not look like one of another team.
        let prefix = scoped::split_team(name).0;
        if prefix.is_some_and(|prefix| self.teams.contains(prefix)) {
            key = format!("{scope}/{key}");
        }
        while tokens().any(|token| token.principal.name == key) {
            key = format!("{scope}/{key}");
        }
        key
    }

    /// The key of the token that a caller means, by the rules of [`scoped::resolve_name`].
    pub(super) fn resolve_token(
        &self,
        who: &Principal,
        text: &str,
    ) -> Result<String, CommandRejection> {
        let is_visible = |token: &&AccessToken| match &token.principal.team {
            Some(team) => authorize_access(who, AccessVerb::View, Some(team)).is_ok(),
            None => who.is_farm_wide(),
        };
        let mut choices = Vec::new();
        let mut with_scope = None;
        for token in self
            .tokens
            .iter()
            .map(|(_, token)| token)
            .filter(is_visible)
        {
            let key = &token.principal.name;
            if key == text {
                return Ok(key.clone());
            }
            let Some(scope) = scope_of(token) else {
                continue;
            };
            if strip_scope(scope, key) == text {
                choices.push(key.clone());
            } else if strip_scope(scope, key) == strip_scope(scope, text) {
                with_scope = Some(key.clone());
            }
        }
        choices.sort();
        match (with_scope, choices.as_slice()) {
            (Some(key), _) => Ok(key),
            (None, [only]) if !who.is_farm_wide() => Ok(only.clone()),
            (None, []) => {
                self.check_access(who, AccessVerb::Manage, None)?;
                Err(CommandRejection::NotFound {
                    kind: "token".to_owned(),
                    name: text.to_owned(),
                })
            }
            (None, _) => Err(CommandRejection::Ambiguous {
                kind: "token".to_owned(),
                name: text.to_owned(),
                choices,
            }),
        }
    }
}
