//! `oast operator token`: manages access tokens for users and scripts.

use std::path::PathBuf;

use oast_daemon::exit::ProcessExit;
use oast_daemon::random;
use oast_model::units::TimeSpan;
use oast_proto::v1;

use crate::context::ConnectArgs;
use crate::fail::{CliError, needs_linux};
use crate::json;
use crate::output::{
    ColumnRules, DECLINED, OutputArgs, confirm_action, format_duration_ms, format_time_ago, now_ms,
    or_dash, print_note, table_with,
};

/// Manage access tokens
#[derive(Debug, clap::Subcommand)]
pub enum TokenCommand {
    /// Create a token for the whole farm, or only for one team; it is printed once
    Create {
        /// Name of the token's holder
        name: String,
        /// Role to grant
        #[arg(long, value_enum, default_value_t = TokenRole::Viewer, default_value_if("user", clap::builder::ArgPredicate::IsPresent, "admin"))]
        role: TokenRole,
        /// Restrict the token to this team [default: the whole farm]
        #[arg(long, value_name = "TEAM")]
        for_team: Option<String>,
        /// Lifetime, such as 90d [default: until revoked]
        #[arg(long = "ttl", alias = "expires", value_name = "TIME")]
        expires: Option<TimeSpan>,
        /// User who holds the token; it gets the user's team roles, up to --role (default: admin)
        #[arg(long, value_name = "NAME")]
        user: Option<String>,
        /// Group that the user belongs to; may be repeated
        #[arg(long, value_name = "GROUP", requires = "user")]
        group: Vec<String>,
    },
    /// List tokens with their users, current roles, expiry and last use
    List,
    /// Revoke a token
    Revoke {
        /// Name of the token's holder
        name: String,
        /// Skip the confirmation
        #[arg(long)]
        yes: bool,
        /// Revoke it even if it is the last administrator token; `recover` creates a new one
        #[arg(long)]
        force: bool,
    },
    /// Create a new admin token if all are lost (run as root on a member's machine)
    Recover {
        /// Configuration file of the running member
        #[arg(
            long,
            value_name = "FILE",
            default_value = "/etc/oast/member/coordinator.toml"
        )]
        config: PathBuf,
        /// Token name [default: recovered-...]
        #[arg(long, value_name = "NAME")]
        name: Option<String>,
    },
}

/// The role of a token or member.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub enum TokenRole {
    /// Read-only access.
    Viewer,
    /// Run, cancel, roll back.
    Operator,
    /// Full access.
    Admin,
}

impl TokenRole {
    pub fn as_str(self) -> &'static str {
        match self {
            TokenRole::Viewer => "viewer",
            TokenRole::Operator => "operator",
            TokenRole::Admin => "admin",
        }
    }
}

fn token_validity(token: &json::AccessToken) -> String {
    let now = now_ms();
    match token.expires_at_ms {
        0 => "valid".to_owned(),
        end if now >= end => "expired".to_owned(),
        end => format!("valid for {}", format_duration_ms(end - now)),
    }
}

/// Creates, lists or revokes tokens.
pub async fn run(
    command: &TokenCommand,
    connect: &ConnectArgs,
    output: OutputArgs,
) -> anyhow::Result<ProcessExit> {
    match command {
        TokenCommand::Create {
            name,
            role,
            for_team,
            expires,
            user,
            group,
        } => {
            if expires.is_some_and(|expires| expires.as_millis() == 0) {
                return Err(CliError::usage("the token would expire immediately")
                    .hint("use a lifetime such as --ttl 90d, or omit --ttl for a token that does not expire")
                    .into());
            }
            let purpose = "restrict the token";
            if let Some(warning) = connect.team_flag_warning(for_team.is_some(), purpose) {
                print_note(warning);
            }
            let request = v1::CreateTokenRequest {
                request_id: random::request_id(),
                name: name.clone(),
                role: role.as_str().to_owned(),
                team: for_team.clone().unwrap_or_default(),
                ttl_ms: expires.map_or(0, TimeSpan::as_millis),
                user: user.clone().unwrap_or_default(),
                groups: group.clone(),
            };
            create_token(connect, output, request).await
        }
        TokenCommand::List => list_tokens(connect, output).await,
        TokenCommand::Revoke { name, yes, force } => {
            revoke_token(connect, name, *yes, *force).await
        }
        TokenCommand::Recover { .. } => Err(needs_linux()),
    }
}

async fn create_token(
    connect: &ConnectArgs,
    output: OutputArgs,
    request: v1::CreateTokenRequest,
) -> anyhow::Result<ProcessExit> {
    let client = connect.client()?;
    let response = client
        .call(|member| {
            let request = request.clone();
            async move { member.operator().create_token(request).await }
        })
        .await?;
    let v1::CreateTokenRequest {
        name, role, team, ..
    } = request;
    let name = if response.name.is_empty() || response.name == name {
        name
    } else {
        print_note(format!("The token is listed as {}.", response.name));
        response.name
    };
    let team = Some(team).filter(|team| !team.is_empty());
    let json =
        serde_json::json!({ "name": name, "role": role, "team": team, "token": response.token });
    // Every output format includes the token.
    output.one(&response.token, &json, || format!("{}\n", response.token))?;
    if output.is_text() {
        print_note(
            "The token will not be shown again. Set it as OAST_TOKEN, or save it with: oast \
             context set NAME --addr HOST:PORT",
        );
    }
    Ok(ProcessExit::Ok)
}

async fn list_tokens(connect: &ConnectArgs, output: OutputArgs) -> anyhow::Result<ProcessExit> {
    let client = connect.client()?;
    let response = client
        .call(|member| async move {
            let request = v1::ListTokensRequest {};
            member.operator().list_tokens(request).await
        })
        .await?;
    let tokens = response.tokens.into_iter().map(|mut token| {
        // Older members send only the role that it was created with.
        if token.current_role.is_empty() {
            token.current_role.clone_from(&token.role);
        }
        json::AccessToken::from(token)
    });
    let tokens: Vec<json::AccessToken> = tokens.collect();
    output.list(
        &tokens,
        |token| &token.name,
        "There are no tokens. Create one with `oast operator token create NAME`.",
        |tokens| {
            let rows = tokens.iter().map(|token| {
                let team = match token.team.as_str() {
                    "" if !token.user.is_empty() => "(user's)".to_owned(),
                    "" => "all".to_owned(),
                    team => team.to_owned(),
                };
                [
                    token.name.clone(),
                    token.current_role.clone(),
                    team,
                    token_validity(token),
                    format_time_ago(token.created_at_ms),
                    or_dash(&token.created_by),
                    or_dash(&token.user),
                    or_dash(&format_time_ago(token.last_used_at_ms)),
                ]
            });
            table_with(
                ColumnRules {
                    optional: &["BY", "CREATED"],
                    truncated: &[],
                },
                [
                    "NAME",
                    "ROLE",
                    "TEAM",
                    "STATE",
                    "CREATED",
                    "BY",
                    "USER",
                    "LAST USED",
                ],
                rows,
            )
        },
    )?;
    Ok(ProcessExit::Ok)
}

async fn revoke_token(
    connect: &ConnectArgs,
    name: &str,
    yes: bool,
    force: bool,
) -> anyhow::Result<ProcessExit> {
    let client = connect.client()?;
    if !confirm_action(&format!("Revoke the token for {name}?"), yes)? {
        return Ok(DECLINED);
    }
    client
        .call(|member| {
            let name = name.to_owned();
            async move {
                member
                    .operator()
                    .revoke_token(v1::RevokeTokenRequest { name, force })
                    .await
            }
        })
        .await?;
    print_note(format!("Revoked the token for {name}."));
    Ok(ProcessExit::Ok)
}
