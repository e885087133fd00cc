//! `oast operator user`: shows and releases the bindings of user names.

use oast_daemon::exit::ProcessExit;
use oast_daemon::random;
use oast_proto::v1;
use serde::Serialize;

use crate::context::ConnectArgs;
use crate::output::{
    DECLINED, OutputArgs, confirm_action, format_table, format_time_ago, print_note,
};

/// Manage the names of users who sign in
#[derive(Debug, clap::Subcommand)]
pub enum UserCommand {
    /// List user names with the provider accounts that hold them
    List,
    /// End users' sessions and release their names for other accounts to use
    Release {
        /// User names
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        /// Skip the confirmation
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct UserOutput {
    name: String,
    issuer: String,
    subject: String,
    bound_at_ms: u64,
}

/// Lists or releases bindings.
pub async fn run(
    command: &UserCommand,
    connect: &ConnectArgs,
    output: OutputArgs,
) -> anyhow::Result<ProcessExit> {
    match command {
        UserCommand::List => list_users(connect, output).await,
        UserCommand::Release { names, yes } => release_user_names(connect, names, *yes).await,
    }
}

async fn list_users(connect: &ConnectArgs, output: OutputArgs) -> anyhow::Result<ProcessExit> {
    let client = connect.client()?;
    let response = client
        .call(|member| async move { member.operator().list_users(v1::ListUsersRequest {}).await })
        .await?;
    let users = response.users.into_iter().map(|user| UserOutput {
        name: user.name,
        issuer: user.issuer,
        subject: user.subject,
        bound_at_ms: user.bound_at_ms,
    });
    let users: Vec<UserOutput> = users.collect();
    output.list(
        &users,
        |user| &user.name,
        "No user names are bound to accounts yet. A name is bound at first sign-in.",
        |users| {
            let rows = users.iter().map(|user| {
                [
                    user.name.clone(),
                    user.subject.clone(),
                    user.issuer.clone(),
                    format_time_ago(user.bound_at_ms),
                ]
            });
            format_table(["NAME", "SUBJECT", "ISSUER", "BOUND"], rows)
        },
    )?;
    Ok(ProcessExit::Ok)
}

async fn release_user_names(
    connect: &ConnectArgs,
    names: &[String],
    yes: bool,
) -> anyhow::Result<ProcessExit> {
    let client = connect.client()?;
    let question = format!(
        "Release {}? The next account that signs in with a released name will inherit that \
         name's roles.",
        names.join(", ")
    );
    if !confirm_action(&question, yes)? {
        return Ok(DECLINED);
    }
    for name in names {
        let request = v1::ReleaseUserRequest {
            request_id: random::request_id(),
            name: name.clone(),
        };
        client
            .call(|member| {
                let request = request.clone();
                async move { member.operator().release_user(request).await }
            })
            .await?;
        print_note(format!("Released {name}."));
    }
    Ok(ProcessExit::Ok)
}
