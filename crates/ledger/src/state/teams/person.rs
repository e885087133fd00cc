//! Users behind tokens. Their permissions are resolved from team membership on every call.

use oast_model::names::TeamName;
use oast_model::principal::{Principal, RoleGrant, TeamRole, same_user};
use oast_model::resource::{TeamMember, TeamSpec};
use serde::{Deserialize, Serialize};

use crate::state::{AccessToken, Ledger, ListedKinds, ProviderAccount};

/// Maximum groups stored per user.
pub const GROUPS_MAX: usize = 1_000;

/// A user who signed in or received a token from an admin. Since cluster version 3.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserIdentity {
    /// The name used in team membership, such as `ann@example.com`.
    pub name: String,
    /// The user's groups.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<String>,
    /// The user's farm-wide role.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub farm: Option<TeamRole>,
    /// The account that signed in. None for a job, for a token that an administrator created, and
    /// below cluster version 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub account: Option<ProviderAccount>,
    /// The entries of the role lists whose kind this sign-in settles. Set only with `account`, and
    /// not kept with the token.
    #[serde(default, skip_serializing_if = "ListedKinds::is_empty")]
    pub settles: ListedKinds,
}

impl UserIdentity {
    /// A user without groups.
    pub fn new(name: impl Into<String>) -> UserIdentity {
        UserIdentity {
            name: name.into(),
            groups: Vec::new(),
            farm: None,
            account: None,
            settles: ListedKinds::new(),
        }
    }

    fn is(&self, member: &TeamMember) -> bool {
        match &member.group {
            Some(group) => self.groups.contains(group),
            None => same_user(&self.name, &member.user),
        }
    }

    /// The user's role in a team.
    fn role_in(&self, team: &TeamSpec) -> Option<TeamRole> {
        let matching_members = team.members.iter().filter(|member| self.is(member));
        matching_members.map(|member| member.role).max()
    }
}

/// Restricts a grant to what the token allows.
fn restrict_to_token(grant: RoleGrant, token: &Principal) -> Option<RoleGrant> {
    let team = match (&token.team, grant.team) {
        (None, team) => team,
        (Some(own), None) => Some(own.clone()),
        (Some(own), Some(team)) if *own == team => Some(team),
        (Some(_), Some(_)) => return None,
    };
    Some(RoleGrant {
        role: grant.role.min(token.role),
        team,
    })
}

impl Ledger {
    /// The highest role that a token currently grants in any team. None if it grants nothing.
    pub fn highest_role(&self, token: &AccessToken) -> Option<TeamRole> {
        let holder = self.holder(token)?;
        holder.grants().map(|(role, _)| role).max()
    }

    /// Resolves a token to a principal with current permissions. None for a user without any role.
    pub fn holder(&self, token: &AccessToken) -> Option<Principal> {
        let Some(person) = &token.person else {
            return Some(token.principal.clone());
        };
        let farm = person.farm.map(|role| RoleGrant { role, team: None });
        let teams = self.teams.iter().filter_map(|(name, record)| {
            let role = person.role_in(&record.spec)?;
            // A farm-wide role also applies in every team.
            (Some(role) > person.farm).then(|| RoleGrant {
                role,
                team: Some(TeamName::clone(name)),
            })
        });
        let grants = farm.into_iter().chain(teams);
        let grants = grants.filter_map(|grant| restrict_to_token(grant, &token.principal));
        Some(Principal {
            token: Some(token.principal.name.clone()),
            ..Principal::with(&person.name, grants.collect())?
        })
    }
}

#[cfg(test)]
mod tests {
    use oast_model::time::Timestamp;

    use super::*;
    use crate::state::TeamRecord;

    fn team(name: &str) -> TeamName {
        TeamName::new(name).expect("a name")
    }

    fn farm(teams: &[(&str, &[(&str, TeamRole)])]) -> Ledger {
        let mut ledger = Ledger::new();
        for (name, members) in teams {
            let member = |(who, role): &(&str, TeamRole)| TeamMember {
                user: who.strip_prefix('%').map_or(*who, |_| "").to_owned(),
                group: who.strip_prefix('%').map(str::to_owned),
                role: *role,
            };
            let record = TeamRecord {
                spec: TeamSpec {
                    members: members.iter().map(member).collect(),
                    ..TeamSpec::new(team(name))
                },
                revision: 1,
                quota_since: None,
                start: None,
            };
            ledger.teams.insert(team(name), record);
        }
        ledger
    }

    fn token(person: UserIdentity, role: TeamRole, of: Option<&str>) -> AccessToken {
        let made = Timestamp::default();
        AccessToken {
            person: Some(person),
            ..AccessToken::user("laptop".into(), role, of.map(team), made)
        }
    }

    #[test]
    fn team_roles_define_a_users_rights_and_a_token_can_only_narrow_them() {
        let ledger = farm(&[
            (
                "ads",
                &[
                    ("ann@example.com", TeamRole::Admin),
                    ("%web", TeamRole::Viewer),
                ],
            ),
            (
                "pay",
                &[("%web", TeamRole::Operator), ("bob", TeamRole::Admin)],
            ),
            ("ops", &[("bob", TeamRole::Admin)]),
        ]);
        let ann = UserIdentity {
            groups: vec!["web".into()],
            ..UserIdentity::new("Ann@example.com")
        };
        let rights = |token: &AccessToken| {
            let who = ledger.holder(token)?;
            let said = who.grants().map(|(role, team)| {
                let team = team.map_or("*", |team| team.as_str());
                format!("{team}:{}", role.as_str())
            });
            Some(said.collect::<Vec<_>>().join(" "))
        };
        let of = |person: &UserIdentity, role, team| rights(&token(person.clone(), role, team));
        assert_eq!(
            of(&ann, TeamRole::Admin, None).as_deref(),
            Some("ads:admin pay:operator")
        );
        assert_eq!(
            of(&ann, TeamRole::Operator, Some("ads")).as_deref(),
            Some("ads:operator")
        );
        assert_eq!(of(&ann, TeamRole::Admin, Some("ops")), None);
        assert_eq!(of(&UserIdentity::new("eve"), TeamRole::Admin, None), None);
        let chief = UserIdentity {
            farm: Some(TeamRole::Operator),
            ..ann
        };
        assert_eq!(
            of(&chief, TeamRole::Admin, None).as_deref(),
            Some("*:operator ads:admin")
        );
        assert_eq!(
            of(&chief, TeamRole::Admin, Some("ops")).as_deref(),
            Some("ops:operator")
        );
    }
}
