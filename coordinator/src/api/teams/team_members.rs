//! The API for the members of a team, and for the tokens that they leave behind.

use oast_ledger::state::{Command, Ledger, MemberAction, MemberName, TeamMemberChange};
use oast_model::names::TeamName;
use oast_model::principal::{AccessVerb, TeamRole};
use oast_model::resource::{self, Resource, TeamSpec, file};
use oast_proto::v1;
use tonic::{Code, Status};

use crate::api::auth::ApiCaller;
use crate::api::farm::operator::token_to_proto;
use crate::api::runs::service::request_id;
use crate::api::{ResourcesApi, status};

/// Longest name of a user or group in bytes. No provider's name is longer.
const NAME_MAX: usize = 256;

impl ResourcesApi {
    pub(crate) async fn team_members(
        &self,
        caller: &ApiCaller,
        request: v1::ListTeamMembersRequest,
    ) -> Result<Vec<v1::TeamMember>, Status> {
        let team = self.named_team(caller, &request.team)?;
        let view = self.read_ledger(caller).await?;
        let record = view.teams().get(&team);
        let record = record.filter(|_| caller.finds("team", &team, &team));
        let record = record.ok_or_else(|| status::not_found("team", &team))?;
        let members = record.spec.members.iter().map(|member| v1::TeamMember {
            user: member.user.clone(),
            group: member.group.clone().unwrap_or_default(),
            role: member.role.as_str().to_owned(),
        });
        Ok(members.collect())
    }

    pub(crate) async fn change_member_of_team(
        &self,
        caller: &ApiCaller,
        request: v1::ChangeTeamMemberRequest,
    ) -> Result<v1::ChangeTeamMemberResponse, Status> {
        let id = request_id(&request.request_id)?;
        let team = self.named_team(caller, &request.team)?;
        caller.may(AccessVerb::Manage, Some(&team))?;
        let (member, action) = (read_member(&request)?, read_action(&request)?);
        if let MemberAction::Grant(role) = action {
            check_declarable(&team, &member, role)?;
        }
        let view = self.farm.read().await?;
        let record = view.teams().get(&team);
        let previous = record.and_then(|record| member.role_in(&record.spec));
        let response = v1::ChangeTeamMemberResponse {
            previous_role: previous.map_or("", TeamRole::as_str).to_owned(),
            tokens: tokens_of(&view, &team, &member),
        };
        let command = Command::ChangeMember(TeamMemberChange {
            team,
            member,
            action,
        });
        if request.validate_only {
            check_version(&view, &command)?;
            let tried = view.dry_run(self.farm.clock().wall(), &caller.principal, command);
            tried.map_err(|rejection| status::from_rejection(&rejection))?;
            return Ok(response);
        }
        drop(view);
        self.write(caller, id, command).await?;
        Ok(response)
    }
}

/// The users whom a declaration removes from a team, if they leave tokens behind.
pub(crate) fn departing_users(
    view: &Ledger,
    desired_resource: &Resource,
) -> Vec<v1::DepartingUser> {
    let Resource::Team(spec) = desired_resource else {
        return Vec::new();
    };
    let users = view.departing_users(spec).into_iter().map(|user| {
        let tokens = tokens_of(view, &spec.name, &MemberName::User(user.clone()));
        v1::DepartingUser { user, tokens }
    });
    users.filter(|user| !user.tokens.is_empty()).collect()
}

/// Fails a call with `validate_only` as the write would fail below the command's cluster version.
pub(crate) fn check_version(view: &Ledger, command: &Command) -> Result<(), Status> {
    let (needed, actual) = (command.since(), view.farm().version);
    if needed <= actual {
        return Ok(());
    }
    let message = format!(
        "this requires cluster version {needed}, but the farm is at {actual}: see `oast operator \
         version show`"
    );
    Err(status::with_reason(
        Code::FailedPrecondition,
        "CLUSTER_VERSION",
        message,
    ))
}

fn tokens_of(view: &Ledger, team: &TeamName, member: &MemberName) -> Vec<v1::AccessToken> {
    let tokens = view.tokens_of_member(team, member).into_iter();
    tokens
        .map(|(_, token)| token_to_proto(view, token))
        .collect()
}

fn read_member(request: &v1::ChangeTeamMemberRequest) -> Result<MemberName, Status> {
    let fits = |name: &str| name.len() <= NAME_MAX && !name.chars().any(char::is_control);
    match (request.user.as_str(), request.group.as_str()) {
        (user, "") if !user.is_empty() && fits(user) => Ok(MemberName::User(user.to_owned())),
        ("", group) if !group.is_empty() && fits(group) => Ok(MemberName::Group(group.to_owned())),
        _ => Err(status::invalid_field(
            "user",
            format!("specify one user or one group, with a name of at most {NAME_MAX} bytes"),
        )),
    }
}

fn read_action(request: &v1::ChangeTeamMemberRequest) -> Result<MemberAction, Status> {
    let roles = [TeamRole::Viewer, TeamRole::Operator, TeamRole::Admin];
    let role = roles.into_iter().find(|role| role.as_str() == request.role);
    match (role, request.remove, request.revoke_tokens) {
        (Some(role), false, false) => Ok(MemberAction::Grant(role)),
        (None, true, false) if request.role.is_empty() => Ok(MemberAction::Remove),
        (None, true, true) if request.role.is_empty() => Ok(MemberAction::RemoveAndRevoke),
        (None, false, true) if request.role.is_empty() => Ok(MemberAction::Revoke),
        _ => Err(status::invalid_field(
            "role",
            "use viewer, operator or admin; omit the role when using `remove` or `revoke_tokens`",
        )),
    }
}

/// Applies the rules of a Team's file to a new member, so that the team's export stays valid.
fn check_declarable(team: &TeamName, member: &MemberName, role: TeamRole) -> Result<(), Status> {
    let alone = Resource::Team(TeamSpec {
        members: vec![member.with_role(role)],
        ..TeamSpec::new(team.clone())
    });
    let checked = resource::parse_resources("member", &file::to_yaml(&alone)).into_result();
    checked.map(drop).map_err(|problems| {
        let messages: Vec<&str> = problems.iter().map(|it| it.message.as_str()).collect();
        status::invalid_field("user", messages.join("; "))
    })
}
