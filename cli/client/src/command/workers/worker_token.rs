//! `oast operator worker-token`: manages single-use join tokens for workers.

use oast_daemon::exit::ProcessExit;
use oast_model::units::TimeSpan;
use oast_proto::v1;
use serde::Serialize;

use crate::context::ConnectArgs;
use crate::output::{
    OutputArgs, confirm_action, format_duration_ms, format_table, format_time_ago, now_ms,
    print_note,
};

/// Manage join tokens for workers.
#[derive(Debug, clap::Subcommand)]
pub enum WorkerToken {
    /// Create a join token for one worker; the token and instructions are printed only once
    Create {
        /// Restrict the token to this worker name [default: any]
        #[arg(long, value_name = "WORKER")]
        name: Option<String>,
        /// Token lifetime, at most 7d
        #[arg(long, value_name = "TIME", default_value = "1h")]
        ttl: TimeSpan,
        /// Print only the join command to run on the worker's machine: ... --command | ssh
        /// root@HOST sh
        #[arg(long)]
        command: bool,
    },
    /// List join tokens and the workers that used them
    List,
    /// Revoke an unused token
    Revoke {
        /// Token ID, as shown by `list`
        id: String,
        /// Skip the confirmation
        #[arg(long)]
        yes: bool,
    },
}

/// A token without itself.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct JoinTokenOutput {
    id: String,
    worker: String,
    created_by: String,
    created_at_ms: u64,
    expires_at_ms: u64,
    used_by: String,
    used_at_ms: u64,
}

impl From<v1::WorkerToken> for JoinTokenOutput {
    fn from(token: v1::WorkerToken) -> JoinTokenOutput {
        JoinTokenOutput {
            id: token.id,
            worker: token.worker,
            created_by: token.created_by,
            created_at_ms: token.created_at_ms,
            expires_at_ms: token.expires_at_ms,
            used_by: token.used_by,
            used_at_ms: token.used_at_ms,
        }
    }
}

impl JoinTokenOutput {
    fn state(&self) -> String {
        let now = now_ms();
        if !self.used_by.is_empty() {
            format!(
                "used by {} {}",
                self.used_by,
                format_time_ago(self.used_at_ms)
            )
        } else if now >= self.expires_at_ms {
            "expired".to_owned()
        } else {
            format!("valid for {}", format_duration_ms(self.expires_at_ms - now))
        }
    }
}

/// Creates, lists or revokes join tokens.
pub async fn run(
    command: &WorkerToken,
    connect: &ConnectArgs,
    output: OutputArgs,
) -> anyhow::Result<ProcessExit> {
    match command {
        WorkerToken::Create { name, ttl, command } => {
            create_join_token(connect, output, name.as_deref(), *ttl, *command).await
        }
        WorkerToken::List => list_join_tokens(connect, output).await,
        WorkerToken::Revoke { id, yes } => revoke_join_token(connect, id, *yes).await,
    }
}

async fn create_join_token(
    connect: &ConnectArgs,
    output: OutputArgs,
    name: Option<&str>,
    ttl: TimeSpan,
    command: bool,
) -> anyhow::Result<ProcessExit> {
    let client = connect.client()?;
    let request = v1::CreateWorkerTokenRequest {
        worker: name.unwrap_or_default().to_owned(),
        ttl_ms: ttl.as_millis(),
    };
    let response = client
        .call(|member| {
            let request = request.clone();
            async move { member.worker_tokens().create_worker_token(request).await }
        })
        .await?;
    let name = name.map_or_else(String::new, |name| format!(" --name {name}"));
    // The shell prints the token with a builtin, so it never appears in a process list.
    let join = format!(
        "printf %s {} | oast worker join{name} --coordinator {} --ca-hash {}",
        response.token,
        response.addresses.join(","),
        response.ca_hash
    );
    if command {
        output.one(&join, &join, || format!("{join}\n"))?;
        return Ok(ProcessExit::Ok);
    }
    let json = serde_json::json!({
        "token": response.token,
        "caHash": response.ca_hash,
        "coordinators": response.addresses,
        "expiresAtMs": response.expires_at_ms,
    });
    output.one(&response.token, &json, || format!("{}\n", response.token))?;
    if output.is_text() {
        print_note(
            "The token can be used by one worker and will not be shown again. Run this as root on \
             the worker's host:",
        );
        print_note(format!("  {join}"));
    }
    Ok(ProcessExit::Ok)
}

async fn list_join_tokens(
    connect: &ConnectArgs,
    output: OutputArgs,
) -> anyhow::Result<ProcessExit> {
    let client = connect.client()?;
    let response = client
        .call(|member| async move {
            let request = v1::ListWorkerTokensRequest {};
            member.worker_tokens().list_worker_tokens(request).await
        })
        .await?;
    let tokens: Vec<JoinTokenOutput> = response
        .tokens
        .into_iter()
        .map(JoinTokenOutput::from)
        .collect();
    let empty = "There are no join tokens. Create one with `oast operator worker-token create`.";
    output.list(
        &tokens,
        |token| &token.id,
        empty,
        |tokens| {
            let rows = tokens.iter().map(|token| {
                let worker = match token.worker.as_str() {
                    "" => "any".to_owned(),
                    worker => worker.to_owned(),
                };
                [
                    token.id.clone(),
                    worker,
                    token.state(),
                    token.created_by.clone(),
                    format_time_ago(token.created_at_ms),
                ]
            });
            format_table(["ID", "FOR", "STATE", "CREATED BY", "CREATED"], rows)
        },
    )?;
    Ok(ProcessExit::Ok)
}

async fn revoke_join_token(
    connect: &ConnectArgs,
    id: &str,
    yes: bool,
) -> anyhow::Result<ProcessExit> {
    let client = connect.client()?;
    if !confirm_action(&format!("Revoke the join token {id}?"), yes)? {
        return Ok(crate::output::DECLINED);
    }
    client
        .call(|member| {
            let request = v1::RevokeWorkerTokenRequest { id: id.to_owned() };
            async move { member.worker_tokens().revoke_worker_token(request).await }
        })
        .await?;
    print_note(format!("Revoked the join token {id}."));
    Ok(ProcessExit::Ok)
}
