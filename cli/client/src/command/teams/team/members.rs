//! Lists and changes the members of a team, and revokes the tokens that they leave behind.

use oast_daemon::exit::ProcessExit;
use oast_daemon::random;
use oast_proto::v1;

use crate::client::FarmClient;
use crate::command::farm::operator::token::TokenRole;
use crate::context::ConnectArgs;
use crate::json;
use crate::output::{
    DECLINED, OutputArgs, ask_yes_no, confirm_action, format_count, format_table, format_time_ago,
    or_dash, print_note, strip_control_sequences,
};

#[derive(Debug, clap::Subcommand)]
pub enum MemberCommand {
    /// List a team's users and groups with their roles
    Members {
        /// The team
        #[arg(value_name = "TEAM")]
        name: String,
    },
    /// Add a user or group to a team, or change their role
    AddMember {
        #[command(flatten)]
        member: MemberArgs,
        /// Role to grant
        #[arg(long, value_enum)]
        role: TokenRole,
    },
    /// Remove a user or group from a team, and offer to revoke the user's tokens
    RemoveMember {
        #[command(flatten)]
        member: MemberArgs,
        /// Also revoke the team's tokens held or created by the user
        #[arg(long, conflicts_with = "group")]
        revoke_tokens: bool,
    },
    /// Revoke the team's tokens held or created by a user, even a non-member
    RevokeTokens {
        /// The team
        #[arg(value_name = "TEAM")]
        name: String,
        /// The user's name
        user: String,
        /// List the tokens without revoking them
        #[arg(long)]
        dry_run: bool,
        /// Skip the confirmation
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Debug, clap::Args)]
pub struct MemberArgs {
    /// The team
    #[arg(value_name = "TEAM")]
    name: String,
    /// The user's name
    #[arg(required_unless_present = "group")]
    user: Option<String>,
    /// A group, instead of a user
    #[arg(long, value_name = "GROUP", conflicts_with = "user")]
    group: Option<String>,
}

impl MemberArgs {
    fn request(&self) -> v1::ChangeTeamMemberRequest {
        v1::ChangeTeamMemberRequest {
            team: self.name.clone(),
            user: self.user.clone().unwrap_or_default(),
            group: self.group.clone().unwrap_or_default(),
            ..v1::ChangeTeamMemberRequest::default()
        }
    }

    fn describe(&self) -> String {
        strip_control_sequences(&match &self.group {
            Some(group) => format!("Group {group}"),
            None => format!("User {}", self.user.as_deref().unwrap_or_default()),
        })
    }
}

pub(super) async fn run(
    command: &MemberCommand,
    connect: &ConnectArgs,
    output: OutputArgs,
) -> anyhow::Result<ProcessExit> {
    let client = connect.client()?;
    let answer = match command {
        MemberCommand::Members { name } => return list_members(&client, name, output).await,
        MemberCommand::AddMember { member, role } => add_member(&client, member, *role).await?,
        MemberCommand::RemoveMember {
            member,
            revoke_tokens,
        } => remove_member(&client, member, *revoke_tokens).await?,
        MemberCommand::RevokeTokens {
            name,
            user,
            dry_run,
            yes,
        } => {
            let response =
                send_member_change(&client, revocation_request(name, user), true).await?;
            if response.tokens.is_empty() {
                print_note(strip_control_sequences(&format!(
                    "Team {name} has no tokens held or created by {user}."
                )));
                response
            } else {
                show_tokens(name, user, &response.tokens);
                if *dry_run {
                    response
                } else if confirm_action(&revoke_question(&response.tokens), *yes)? {
                    revoke_user_tokens(&client, name, user).await?
                } else {
                    return Ok(DECLINED);
                }
            }
        }
    };
    if !output.is_text() {
        let answer = json::ChangeTeamMemberResponse::from(answer);
        let names: Vec<&str> = answer.tokens.iter().map(|it| it.name.as_str()).collect();
        output.one(&names.join("\n"), &answer, String::new)?;
    }
    Ok(ProcessExit::Ok)
}

async fn members_of(client: &FarmClient, team: &str) -> Result<Vec<v1::TeamMember>, tonic::Status> {
    let call = client.call(|member| {
        let team = team.to_owned();
        let request = v1::ListTeamMembersRequest { team };
        async move { member.resources().list_team_members(request).await }
    });
    Ok(call.await?.members)
}

async fn list_members(
    client: &FarmClient,
    team: &str,
    output: OutputArgs,
) -> anyhow::Result<ProcessExit> {
    let members = members_of(client, team).await?.into_iter();
    let members: Vec<_> = members.map(json::TeamMember::from).collect();
    let empty = format!("Team {team} has no members. Add one with `oast team add-member`.");
    output.list(&members, name_of, &empty, |members| {
        let rows = members.iter().map(|member| {
            let kind = if member.group.is_empty() {
                "user"
            } else {
                "group"
            };
            [name_of(member), kind, member.role.as_str()].map(str::to_owned)
        });
        format_table(["NAME", "KIND", "ROLE"], rows)
    })?;
    Ok(ProcessExit::Ok)
}

fn name_of(member: &json::TeamMember) -> &str {
    match member.group.is_empty() {
        true => &member.user,
        false => &member.group,
    }
}

async fn add_member(
    client: &FarmClient,
    member: &MemberArgs,
    role: TokenRole,
) -> anyhow::Result<v1::ChangeTeamMemberResponse> {
    let (team, role) = (&member.name, role.as_str());
    let request = v1::ChangeTeamMemberRequest {
        role: role.to_owned(),
        ..member.request()
    };
    let answer = send_member_change(client, request, false).await?;
    let who = member.describe();
    print_note(match answer.previous_role.as_str() {
        "" => format!("{who} now has the {role} role in team {team}."),
        same if same == role => format!("{who} already has the {role} role in team {team}."),
        before => format!("{who} now has the {role} role in team {team} (previously {before})."),
    });
    let is_demoted = answer.previous_role == "admin" && role != "admin";
    if let Some(user) = member
        .user
        .as_ref()
        .filter(|_| is_demoted && !answer.tokens.is_empty())
    {
        show_tokens(team, user, &answer.tokens);
        show_way_to_revoke(team, user);
    }
    Ok(answer)
}

async fn remove_member(
    client: &FarmClient,
    member: &MemberArgs,
    revoke_tokens: bool,
) -> anyhow::Result<v1::ChangeTeamMemberResponse> {
    let mut request = v1::ChangeTeamMemberRequest {
        remove: true,
        revoke_tokens,
        ..member.request()
    };
    let (team, user) = (&member.name, request.user.clone());
    // Everything is read first, because callers may remove themselves.
    let response = send_member_change(client, request.clone(), true).await?;
    let members = members_of(client, team).await?;
    if !response.tokens.is_empty() {
        show_tokens(team, &user, &response.tokens);
        request.revoke_tokens =
            revoke_tokens || ask_yes_no(&revoke_question(&response.tokens))? == Some(true);
    }
    let revokes = request.revoke_tokens;
    let answer = send_member_change(client, request, false).await?;
    print_note(format!(
        "{} was removed from team {team}.",
        member.describe()
    ));
    match (revokes, answer.tokens.is_empty()) {
        (_, true) => {}
        (true, false) => show_revoked(&answer.tokens),
        (false, false) => show_way_to_revoke(team, &user),
    }
    if member.group.is_some() {
        print_note(format!(
            "Tokens created by the group's users remain valid. To revoke them: oast team \
             revoke-tokens {team} USER"
        ));
    } else if members.iter().any(|member| !member.group.is_empty()) {
        print_note(
            "The team also includes groups. If the user is in one of them, they keep that group's \
             role.",
        );
    }
    Ok(answer)
}

/// Prints the tokens that a user leaves behind.
pub fn show_tokens(team: &str, user: &str, tokens: &[v1::AccessToken]) {
    let number = format_count(tokens.len(), "token");
    print_note(strip_control_sequences(&format!(
        "{user} holds or has created {number} in team {team}:"
    )));
    let rows = tokens.iter().map(|token| {
        [
            token.name.clone(),
            token.current_role.clone(),
            or_dash(&token.user),
            or_dash(&token.created_by),
            or_dash(&format_time_ago(token.last_used_at_ms)),
        ]
    });
    print_note(format_table(["NAME", "ROLE", "USER", "BY", "LAST USED"], rows).trim_end());
}

/// Prints the command that revokes those tokens later.
pub fn show_way_to_revoke(team: &str, user: &str) {
    // An address may contain an apostrophe.
    let quote = if user.contains('\'') { "\"" } else { "" };
    print_note(strip_control_sequences(&format!(
        "To revoke them: oast team revoke-tokens {team} {quote}{user}{quote}"
    )));
}

pub fn revoke_question(tokens: &[v1::AccessToken]) -> String {
    format!("Revoke {}?", format_count(tokens.len(), "token"))
}

/// Revokes the team's tokens that a user holds or created, and names them.
pub async fn revoke_user_tokens(
    client: &FarmClient,
    team: &str,
    user: &str,
) -> Result<v1::ChangeTeamMemberResponse, tonic::Status> {
    let answer = send_member_change(client, revocation_request(team, user), false).await?;
    show_revoked(&answer.tokens);
    Ok(answer)
}

fn show_revoked(tokens: &[v1::AccessToken]) {
    for token in tokens {
        print_note(strip_control_sequences(&format!(
            "Revoked the token for {}.",
            token.name
        )));
    }
}

fn revocation_request(team: &str, user: &str) -> v1::ChangeTeamMemberRequest {
    v1::ChangeTeamMemberRequest {
        team: team.to_owned(),
        user: user.to_owned(),
        revoke_tokens: true,
        ..v1::ChangeTeamMemberRequest::default()
    }
}

async fn send_member_change(
    client: &FarmClient,
    request: v1::ChangeTeamMemberRequest,
    validate_only: bool,
) -> Result<v1::ChangeTeamMemberResponse, tonic::Status> {
    let request = v1::ChangeTeamMemberRequest {
        request_id: random::request_id(),
        validate_only,
        ..request
    };
    let answer = client.call(|member| {
        let request = request.clone();
        async move { member.resources().change_team_member(request).await }
    });
    answer.await
}
