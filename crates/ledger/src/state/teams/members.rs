//! What a team's own administrators change: its members, and the tokens of those who leave.
//!
//! They can list any user, so membership never decides which tokens they reach. Only tokens that are
//! restricted to the team count. See `docs/design/access.md#team-members`.

use std::collections::BTreeSet;
use std::fmt;

use oast_model::feature::Feature;
use oast_model::names::TeamName;
use oast_model::principal::{AccessDenied, AccessVerb, Principal, TeamRole, same_user, user_key};
use oast_model::resource::{MEMBERS_MAX, TeamMember, TeamSpec};
use serde::{Deserialize, Serialize};

use crate::state::{AccessToken, CommandRejection, CommandReply, Ledger};

/// A user or a group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MemberName {
    /// A user, whose name ignores the case of ASCII letters.
    User(String),
    /// A group.
    Group(String),
}

impl MemberName {
    /// Whom an entry of `members` names.
    pub fn of(member: &TeamMember) -> MemberName {
        match &member.group {
            Some(group) => MemberName::Group(group.clone()),
            None => MemberName::User(member.user.clone()),
        }
    }

    /// The entry of `members` that grants a role.
    pub fn with_role(&self, role: TeamRole) -> TeamMember {
        let (user, group) = match self {
            MemberName::User(user) => (user.clone(), None),
            MemberName::Group(group) => (String::new(), Some(group.clone())),
        };
        TeamMember { user, group, role }
    }

    /// The highest role that a team grants under this name.
    pub fn role_in(&self, team: &TeamSpec) -> Option<TeamRole> {
        let own = team.members.iter().filter(|member| self.is(member));
        own.map(|member| member.role).max()
    }

    fn is(&self, member: &TeamMember) -> bool {
        match (self, &member.group) {
            (MemberName::User(user), None) => same_user(user, &member.user),
            (MemberName::Group(own), Some(group)) => own == group,
            _ => false,
        }
    }
}

// Stored text: audit records contain it.
impl fmt::Display for MemberName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            MemberName::User(user) => write!(f, "user {user}"),
            MemberName::Group(group) => write!(f, "group {group}"),
        }
    }
}

/// What happens to a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MemberAction {
    /// Adds the member, or changes their role.
    Grant(TeamRole),
    /// Removes the member, and keeps their tokens.
    Remove,
    /// Removes the member, and revokes their [`Ledger::tokens_of_member`].
    RemoveAndRevoke,
    /// Revokes those tokens, whether or not the team lists the user.
    Revoke,
}

impl MemberAction {
    /// Whether it revokes tokens.
    pub const fn revokes(self) -> bool {
        matches!(self, MemberAction::RemoveAndRevoke | MemberAction::Revoke)
    }
}

/// A change of one member of a team.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TeamMemberChange {
    /// The team.
    pub team: TeamName,
    /// The member.
    pub member: MemberName,
    /// What happens to them.
    pub action: MemberAction,
}

impl TeamMemberChange {
    /// The team after the change.
    pub(crate) fn applied_to(&self, before: &TeamSpec) -> TeamSpec {
        let mut after = before.clone();
        match self.action {
            MemberAction::Grant(role) if self.member.role_in(before).is_none() => {
                after.members.push(self.member.with_role(role));
            }
            MemberAction::Grant(role) => {
                let own = after.members.iter_mut();
                for member in own.filter(|member| self.member.is(member)) {
                    member.role = role;
                }
            }
            MemberAction::Remove | MemberAction::RemoveAndRevoke => {
                after.members.retain(|member| !self.member.is(member));
            }
            MemberAction::Revoke => {}
        }
        after
    }
}

impl Ledger {
    /// Checks that a principal may give a team this declaration.
    ///
    /// # Errors
    /// Only a farm administrator may make the change.
    pub fn check_team_change(
        &self,
        who: &Principal,
        desired_spec: &TeamSpec,
    ) -> Result<(), CommandRejection> {
        let Err(denied) = self.check_access(who, AccessVerb::Manage, None) else {
            return Ok(());
        };
        if let Some(current) = self.renamed_to(desired_spec.name.as_str())
            && self
                .check_access(who, AccessVerb::View, Some(current))
                .is_ok()
        {
            self.check_not_renamed(desired_spec.name.as_str())?;
        }
        // Others get one answer, whether or not the team exists and whatever it declares.
        let own = self.check_access(who, AccessVerb::Manage, Some(&desired_spec.name));
        let record = self.teams.get(&desired_spec.name);
        let Some(record) = record.filter(|_| own.is_ok() && self.has(Feature::TeamMembers)) else {
            return Err(denied);
        };
        let (before, team) = (&record.spec, &desired_spec.name);
        if delegated_part(before, desired_spec) != *desired_spec {
            return Err(CommandRejection::Denied(AccessDenied {
                principal: who.name.clone(),
                verb: format!("change team `{team}` like this"),
                place: String::new(),
                rule: format!(
                    "only `members` and `notifications` can differ from `oast resource show team {team}`; changing other keys requires a farm administrator"
                ),
            }));
        }
        if has_administrator(before) && !has_administrator(desired_spec) {
            return Err(CommandRejection::Forbidden(format!(
                "team `{team}` would have no administrator: give another member the admin role first"
            )));
        }
        Ok(())
    }

    /// The team's tokens that a user holds, or that were created by them or through a token of
    /// theirs, each with its hash. A group has none.
    pub fn tokens_of_member(
        &self,
        team: &TeamName,
        member: &MemberName,
    ) -> Vec<(&String, &AccessToken)> {
        let MemberName::User(user) = member else {
            return Vec::new();
        };
        let tokens = self.tokens.iter();
        let of_team = tokens.filter(|(_, token)| token.principal.team.as_ref() == Some(team));
        let mut member_tokens: Vec<_> = of_team.filter(|(_, token)| token.involves(user)).collect();
        member_tokens.sort_by(|(_, a), (_, b)| a.principal.name.cmp(&b.principal.name));
        member_tokens
    }

    /// The users whom a declaration removes from its team.
    pub fn departing_users(&self, desired_spec: &TeamSpec) -> Vec<String> {
        let users = |team: &TeamSpec| -> BTreeSet<String> {
            let users = team.members.iter().filter(|member| member.group.is_none());
            users.map(|member| user_key(&member.user)).collect()
        };
        let before = self
            .teams
            .get(&desired_spec.name)
            .map(|team| users(&team.spec));
        let (before, after) = (before.unwrap_or_default(), users(desired_spec));
        before.difference(&after).cloned().collect()
    }
}

/// The stored team with the keys that its own administrators may change taken from `desired_spec`.
fn delegated_part(stored: &TeamSpec, desired_spec: &TeamSpec) -> TeamSpec {
    TeamSpec {
        members: desired_spec.members.clone(),
        notifications: desired_spec.notifications.clone(),
        ..stored.clone()
    }
}

fn has_administrator(team: &TeamSpec) -> bool {
    let mut members = team.members.iter();
    members.any(|member| member.role == TeamRole::Admin)
}

/// Changes a member and revokes their tokens in one step, so that administrators can remove
/// themselves.
pub(crate) fn change_member(
    ledger: &mut Ledger,
    who: &Principal,
    change: &TeamMemberChange,
) -> Result<CommandReply, CommandRejection> {
    let (team, member) = (&change.team, &change.member);
    ledger.check_access(who, AccessVerb::Manage, Some(team))?;
    let record = ledger.teams.get(team);
    let record = record.ok_or_else(|| CommandRejection::NotFound {
        kind: "team".into(),
        name: team.to_string(),
    })?;
    let spec = change.applied_to(&record.spec);
    let is_changed = spec != record.spec;
    if !is_changed
        && matches!(
            change.action,
            MemberAction::Remove | MemberAction::RemoveAndRevoke
        )
    {
        let (MemberName::User(name) | MemberName::Group(name)) = member;
        return Err(CommandRejection::NotFound {
            kind: "team member".into(),
            name: name.clone(),
        });
    }
    if spec.members.len() > MEMBERS_MAX {
        return Err(CommandRejection::Exhausted(format!(
            "a team can have at most {MEMBERS_MAX} members"
        )));
    }
    ledger.check_team_change(who, &spec)?;
    let revoked = ledger.tokens_of_member(team, member).into_iter();
    let revoked = revoked.filter(|_| change.action.revokes());
    let revoked: Vec<String> = revoked.map(|(hash, _)| hash.clone()).collect();
    for hash in &revoked {
        ledger.tokens.remove(hash);
    }
    if is_changed {
        let record = ledger.teams.get_mut(team).expect("found above");
        record.spec = spec;
        record.revision += 1;
    }
    Ok(match is_changed || !revoked.is_empty() {
        true => CommandReply::Done,
        false => CommandReply::Unchanged,
    })
}
