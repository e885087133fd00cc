//! Resolves the names of images, fleets and repositories in requests to their keys.

use std::str::FromStr;

use oast_ledger::state::{Ledger, ScopedKind};
use oast_model::names::scoped::{self, NameLookup};
use oast_model::names::{NameError, TeamName};
use tonic::Status;

use super::auth::ApiCaller;
use super::runs::service::parse_required_field;
use crate::status;

impl ApiCaller {
    /// The name, with the team that the caller acts for if it means that team's object.
    pub(super) fn qualify(&self, view: &Ledger, kind: ScopedKind, name: &str) -> String {
        self.team.qualify(view, name, |qualified| {
            let lookup = view.lookup(kind, &self.principal, qualified);
            matches!(lookup, NameLookup::Found(_))
        })
    }

    /// Like [`ApiCaller::qualify`], for the name of a token.
    pub(super) fn qualify_token(&self, view: &Ledger, name: &str) -> String {
        self.team.qualify(view, name, |qualified| {
            let mut tokens = view.tokens().iter().map(|(_, token)| &token.principal);
            tokens.any(|token| token.name == qualified)
        })
    }

    /// The key for a name in a request's field. See [`Ledger::resolve_name`].
    pub(super) fn key_of<N: FromStr<Err = NameError> + AsRef<str>>(
        &self,
        view: &Ledger,
        kind: ScopedKind,
        context: Option<&TeamName>,
        name: &N,
    ) -> Result<N, Status> {
        let text = &match context {
            Some(_) => name.as_ref().to_owned(),
            None => self.qualify(view, kind, name.as_ref()),
        };
        let key = view.resolve_name(kind, &self.principal, context, text);
        let key = key.map_err(|rejection| {
            // The owner's audit log records the attempt.
            let key = view.key_in_url(kind, text);
            if let Some(owner) = view.owner_of(kind, &key) {
                self.aim_at(kind.as_str(), key, owner);
            }
            status::from_rejection(&rejection)
        })?;
        parse_required_field(kind.as_str(), &key)
    }

    /// Replaces a name in a filter by its key. The object may have been deleted, or not exist yet.
    /// `team` is the filter's team, and may be empty.
    pub(super) fn resolve_filter(
        &self,
        view: &Ledger,
        kind: ScopedKind,
        team: &str,
        name: &mut String,
    ) -> Result<(), Status> {
        if scoped::check_scoped(name).is_err() {
            return Ok(());
        }
        if team.is_empty() {
            *name = self.qualify(view, kind, name);
        }
        let team = scoped::split_team(name).0.unwrap_or(team).parse().ok();
        let team: Option<TeamName> = team.or_else(|| self.principal.own_team().cloned());
        match team.as_ref().map(|team| view.current_team(team)) {
            Some(team) if self.can_view(team) => *name = view.key_for(kind, team, name),
            Some(_) => {}
            None => match view.lookup(kind, &self.principal, name) {
                NameLookup::Found(key) => *name = key,
                NameLookup::Choices(choices) if choices.len() > 1 => {
                    let message = scoped::describe_choices(kind.as_str(), name, &choices);
                    return Err(status::ambiguous_name(message));
                }
                NameLookup::Choices(_) | NameLookup::Missing => {}
            },
        }
        Ok(())
    }
}
