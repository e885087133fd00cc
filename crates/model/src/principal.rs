//! Principals and authorization. One pure function makes every access decision.

use serde::{Deserialize, Serialize};

use crate::names::TeamName;
pub use crate::resource::TeamRole;

/// The kind of actor behind a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PrincipalKind {
    /// A person or a script with an access token.
    User,
    /// A worker's session.
    Worker,
    /// The leader itself: schedules, expires, reconciles.
    Farm,
}

/// An actor. Every logged command carries one, so the audit trail needs nothing else.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Principal {
    /// Name of the token, the worker or `farm`.
    pub name: String,
    /// Person, worker or the farm.
    pub kind: PrincipalKind,
    /// The role. Meaningless for workers and the farm.
    pub role: TeamRole,
    /// The team that the principal acts for; absent for the whole farm.
    pub team: Option<TeamName>,
    /// Further grants, because a user has a role in each of their teams. Since cluster version 3.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub more: Vec<RoleGrant>,
    /// The token's name, if it differs from the principal's. Since cluster version 3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
}

/// The form in which user names are compared and stored as keys.
///
/// Only ASCII letters are folded. Unicode folding would give `kate` to a name that begins with the
/// Kelvin sign.
pub fn user_key(name: &str) -> String {
    name.to_ascii_lowercase()
}

/// Whether two names have the same [`user_key`].
pub fn same_user(one: &str, other: &str) -> bool {
    one.eq_ignore_ascii_case(other)
}

/// A role and its scope.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoleGrant {
    /// The role.
    pub role: TeamRole,
    /// The team in which it applies; `None` for the whole farm.
    pub team: Option<TeamName>,
}

impl Principal {
    /// The leader acting on its own.
    pub fn farm() -> Principal {
        Principal {
            name: "farm".into(),
            kind: PrincipalKind::Farm,
            role: TeamRole::Admin,
            team: None,
            more: Vec::new(),
            token: None,
        }
    }

    /// A worker's session.
    pub fn worker(name: &str) -> Principal {
        Principal {
            name: name.into(),
            kind: PrincipalKind::Worker,
            role: TeamRole::Viewer,
            team: None,
            more: Vec::new(),
            token: None,
        }
    }

    /// A user or script with a single grant.
    pub fn user(name: impl Into<String>, role: TeamRole, team: Option<TeamName>) -> Principal {
        Principal {
            name: name.into(),
            kind: PrincipalKind::User,
            role,
            team,
            more: Vec::new(),
            token: None,
        }
    }

    /// A user with these grants; None if there are none.
    pub fn with(name: impl Into<String>, grants: Vec<RoleGrant>) -> Option<Principal> {
        let mut grants = grants.into_iter();
        let first = grants.next()?;
        Some(Principal {
            more: grants.collect(),
            ..Principal::user(name, first.role, first.team)
        })
    }

    /// All of the principal's roles, each with its scope.
    pub fn grants(&self) -> impl Iterator<Item = (TeamRole, Option<&TeamName>)> {
        let more = self.more.iter().map(|more| (more.role, more.team.as_ref()));
        std::iter::once((self.role, self.team.as_ref())).chain(more)
    }

    /// Whether this principal may do everything that `other` may.
    pub fn covers(&self, other: &Principal) -> bool {
        other.grants().all(|(needed, scope)| {
            let mut grants = self.grants();
            grants.any(|(role, team)| role >= needed && (team.is_none() || team == scope))
        })
    }

    /// Whether it has a role in the whole farm.
    pub fn is_farm_wide(&self) -> bool {
        self.grants().any(|(_, team)| team.is_none())
    }

    /// Whether it has at least this role in the whole farm.
    pub fn has_farm_role(&self, needed: TeamRole) -> bool {
        let mut grants = self.grants();
        self.kind != PrincipalKind::Worker
            && grants.any(|(role, team)| team.is_none() && role >= needed)
    }

    /// The default team, if the principal acts for exactly one.
    pub fn own_team(&self) -> Option<&TeamName> {
        self.team.as_ref().filter(|_| self.more.is_empty())
    }
}

/// An action that needs authorization.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccessVerb {
    /// Read runs, images, fleets, workers, logs.
    View,
    /// Start or cancel a run, upload a tree, push to a hosted repository.
    Run,
    /// Abort or roll back a rollout.
    Rollout,
    /// Create, change or delete resources, secrets, tokens.
    Manage,
    /// Set a fleet's rollout policy aside, or skip its soaks and gates.
    Override,
    /// Run a command in an instance, which can read its secrets.
    Exec,
    /// Report work done under a lease.
    Report,
    /// Decide as the leader: grant, expire, begin, conclude.
    Lead,
}

impl AccessVerb {
    /// A description for messages.
    pub fn as_str(self) -> &'static str {
        match self {
            AccessVerb::View => "view",
            AccessVerb::Run => "start or cancel runs",
            AccessVerb::Rollout => "steer rollouts",
            AccessVerb::Manage => "manage resources",
            AccessVerb::Override => "override a fleet's rollout policy",
            AccessVerb::Exec => "run commands in instances",
            AccessVerb::Report => "report work",
            AccessVerb::Lead => "lead",
        }
    }

    /// The role that a user needs for this action.
    pub fn needs(self) -> TeamRole {
        match self {
            AccessVerb::View => TeamRole::Viewer,
            AccessVerb::Run | AccessVerb::Rollout => TeamRole::Operator,
            AccessVerb::Manage
            | AccessVerb::Override
            | AccessVerb::Exec
            | AccessVerb::Report
            | AccessVerb::Lead => TeamRole::Admin,
        }
    }
}

/// A denial, with the rule that caused it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("`{principal}` may not {verb}{place}: {rule}")]
pub struct AccessDenied {
    /// The principal's name.
    pub principal: String,
    /// The denied action.
    pub verb: String,
    /// The scope, with a leading space.
    pub place: String,
    /// The requirement that was not met.
    pub rule: String,
}

/// Decides whether `principal` may perform `verb` on objects of `team`, or on farm-wide objects if
/// `team` is `None`.
pub fn authorize_access(
    principal: &Principal,
    verb: AccessVerb,
    team: Option<&TeamName>,
) -> Result<(), AccessDenied> {
    let denied = |rule: String| {
        Err(AccessDenied {
            principal: principal.name.clone(),
            verb: verb.as_str().into(),
            place: team.map_or_else(String::new, |team| format!(" in team `{team}`")),
            rule,
        })
    };
    match (principal.kind, verb) {
        (PrincipalKind::Farm, _) | (PrincipalKind::Worker, AccessVerb::Report) => return Ok(()),
        (PrincipalKind::Worker, _) => {
            return denied("a worker token can only be used to report on tasks".into());
        }
        (PrincipalKind::User, AccessVerb::Report) => {
            return denied("only a worker token can be used to report on tasks".into());
        }
        (PrincipalKind::User, AccessVerb::Lead) => {
            return denied("only the leader can do this".into());
        }
        (PrincipalKind::User, _) => {}
    }
    let needed = verb.needs();
    let allows = |(role, own): (TeamRole, Option<&TeamName>)| {
        let there = match (own, team) {
            (Some(own), Some(wanted)) => own == wanted,
            // Every team can read objects that no team owns.
            (Some(_), None) => verb == AccessVerb::View,
            (None, _) => true,
        };
        there && role >= needed
    };
    if principal.grants().any(allows) {
        return Ok(());
    }
    let role = needed.as_str();
    let scope = team.map_or("of the whole farm", |_| "there");
    denied(match &principal.team {
        _ if !principal.more.is_empty() => format!("it needs the role {role} {scope}"),
        Some(own) if Some(own) != team => {
            format!("it needs the role {role} {scope}, and this token acts for team `{own}` only")
        }
        _ => lower_role(principal, needed),
    })
}

fn lower_role(principal: &Principal, needed: TeamRole) -> String {
    let (needed, has) = (needed.as_str(), principal.role.as_str());
    format!("it needs the role {needed}, this token has {has}")
}

impl AccessDenied {
    /// The text that members before cluster version 3 store for this denial.
    pub fn in_version_2_wording(self, principal: &Principal, verb: AccessVerb) -> Self {
        let by_role = principal.kind == PrincipalKind::User
            && !matches!(verb, AccessVerb::Report | AccessVerb::Lead);
        let Some(own) = principal.own_team().filter(|_| by_role) else {
            return self;
        };
        let rule = match principal.role >= verb.needs() {
            true => format!("this token acts for team `{own}` only"),
            false => lower_role(principal, verb.needs()),
        };
        AccessDenied { rule, ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn named(team: &str) -> TeamName {
        TeamName::new(team).expect("a name")
    }

    fn user(role: TeamRole, team: Option<&str>) -> Principal {
        Principal::user("ann", role, team.map(named))
    }

    #[test]
    fn higher_roles_allow_more_and_team_roles_are_limited_to_their_team() {
        let pay = TeamName::new("payments").expect("a name");
        let ads = TeamName::new("ads").expect("a name");
        assert!(
            authorize_access(&user(TeamRole::Viewer, None), AccessVerb::View, Some(&pay)).is_ok()
        );
        assert!(
            authorize_access(&user(TeamRole::Viewer, None), AccessVerb::Run, Some(&pay)).is_err()
        );
        assert!(
            authorize_access(
                &user(TeamRole::Operator, Some("payments")),
                AccessVerb::Run,
                Some(&pay)
            )
            .is_ok()
        );
        assert!(
            authorize_access(
                &user(TeamRole::Operator, Some("payments")),
                AccessVerb::Run,
                Some(&ads)
            )
            .is_err()
        );
        assert!(
            authorize_access(&user(TeamRole::Operator, None), AccessVerb::Manage, None).is_err()
        );
        assert!(authorize_access(&user(TeamRole::Admin, None), AccessVerb::Manage, None).is_ok());
        assert!(authorize_access(&user(TeamRole::Admin, None), AccessVerb::Lead, None).is_err());
    }

    #[test]
    fn a_person_has_a_role_in_each_team() {
        let (pay, ads, ops) = (named("payments"), named("ads"), named("ops"));
        let grant = |role, team: &TeamName| RoleGrant {
            role,
            team: Some(team.clone()),
        };
        let grants = vec![grant(TeamRole::Admin, &ads), grant(TeamRole::Viewer, &pay)];
        let ann = Principal::with("ann", grants).expect("somebody");
        assert!(authorize_access(&ann, AccessVerb::Manage, Some(&ads)).is_ok());
        assert!(authorize_access(&ann, AccessVerb::View, Some(&pay)).is_ok());
        assert!(authorize_access(&ann, AccessVerb::View, None).is_ok());
        assert!(authorize_access(&ann, AccessVerb::View, Some(&ops)).is_err());
        assert_eq!(ann.own_team(), None, "she has to say which");
        let denied =
            authorize_access(&ann, AccessVerb::Run, Some(&pay)).expect_err("she looks there");
        assert_eq!(
            denied.to_string(),
            "`ann` may not start or cancel runs in team `payments`: it needs the role operator there"
        );
        assert!(Principal::with("bob", Vec::new()).is_none());
    }

    #[test]
    fn a_denial_across_teams_names_the_role_that_would_allow_the_call() {
        let pay = named("payments");
        for role in [TeamRole::Viewer, TeamRole::Admin] {
            let denied = authorize_access(&user(role, Some("ads")), AccessVerb::Run, Some(&pay));
            assert_eq!(
                denied.expect_err("another team").to_string(),
                "`ann` may not start or cancel runs in team `payments`: it needs the role operator there, and this token acts for team `ads` only"
            );
        }
        let admin = user(TeamRole::Admin, Some("ads"));
        let denied = authorize_access(&admin, AccessVerb::Manage, None).expect_err("farm-wide");
        assert!(denied.rule.contains("role admin of the whole farm"));
        let stored = denied.in_version_2_wording(&admin, AccessVerb::Manage);
        assert_eq!(stored.rule, "this token acts for team `ads` only");
    }

    #[test]
    fn a_worker_token_may_only_report() {
        let worker = Principal::worker("w1");
        assert!(authorize_access(&worker, AccessVerb::Report, None).is_ok());
        assert!(authorize_access(&worker, AccessVerb::Run, None).is_err());
        assert!(authorize_access(&worker, AccessVerb::View, None).is_err());
        assert!(authorize_access(&user(TeamRole::Admin, None), AccessVerb::Report, None).is_err());
    }
}
