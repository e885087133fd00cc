//! `oast context`: manages the CLI's saved connections to farms.

use std::io::{self, IsTerminal, Read};
use std::path::PathBuf;

use oast_daemon::exit::ProcessExit;
use oast_daemon::secret::Secret;
use serde::Serialize;

use crate::context::{
    SavedContext, contexts_file_path, read_ca_certificates, save_context, saved_contexts,
    set_current_context,
};
use crate::fail::CliError;
use crate::output::{OutputArgs, format_facts, format_table, print_note};

/// Manage connections to farms
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    command: ContextCommand,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Debug, clap::Subcommand)]
enum ContextCommand {
    /// List saved contexts
    List,
    /// Switch the current context
    Use {
        /// Context name
        name: String,
    },
    /// Show a farm's addresses and team
    Show {
        /// Context name [default: the current context]
        name: Option<String>,
    },
    /// Save a connection as a context; its token is read from standard input
    Set {
        /// Context name
        name: String,
        /// Comma-separated member addresses, host:port or https://host:port
        #[arg(long, value_name = "ADDRS", value_delimiter = ',', required = true)]
        addr: Vec<String>,
        /// The farm's CA certificate (a member's ca.pem); the file is copied
        #[arg(long, value_name = "FILE")]
        ca: Option<PathBuf>,
        /// Default team for this context
        #[arg(long, value_name = "TEAM")]
        team: Option<String>,
    },
}

/// A context without its token.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct ContextOutput {
    name: String,
    current: bool,
    addresses: Vec<String>,
    team: Option<String>,
    has_token: bool,
    has_ca: bool,
}

impl From<SavedContext> for ContextOutput {
    fn from(context: SavedContext) -> ContextOutput {
        ContextOutput {
            name: context.name,
            current: context.current,
            addresses: context.addresses,
            team: context.team,
            has_token: context.has_token,
            has_ca: context.has_ca,
        }
    }
}

/// Maximum length of a token read from standard input.
const TOKEN_MAX: u64 = 4096;

/// Lists, selects, shows or saves contexts.
pub fn run(args: &Args) -> anyhow::Result<ProcessExit> {
    match &args.command {
        ContextCommand::List => {
            let all: Vec<ContextOutput> = saved_contexts()?
                .into_iter()
                .map(ContextOutput::from)
                .collect();
            let empty = "There are no contexts. Start a farm with `oast quickstart`, or save one with `oast context set`.";
            args.output.list(
                &all,
                |context_output| &context_output.name,
                empty,
                |all| {
                    let rows = all.iter().map(|context_output| {
                        [
                            if context_output.current { "*" } else { "" }.to_owned(),
                            context_output.name.clone(),
                            context_output.addresses.join(","),
                            context_output.team.clone().unwrap_or_default(),
                        ]
                    });
                    format_table(["", "NAME", "MEMBERS", "TEAM"], rows)
                },
            )?;
        }
        ContextCommand::Use { name } => {
            if !set_current_context(name)? {
                return Err(unknown_context_error(name));
            }
            print_note(format!("Switched to context {name}."));
        }
        ContextCommand::Show { name } => {
            let all = saved_contexts()?;
            let is_selected = |saved_context: &SavedContext| {
                name.as_ref()
                    .map_or(saved_context.current, |name| saved_context.name == *name)
            };
            let Some(context) = all.into_iter().find(is_selected) else {
                return Err(match name {
                    Some(name) => unknown_context_error(name),
                    None => CliError::new(ProcessExit::NotFound, "no context is selected")
                        .hint(
                            "list the saved contexts with `oast context list`, then select one \
                            with `oast context use NAME`",
                        )
                        .into(),
                });
            };
            let context_output = ContextOutput::from(context);
            let file = contexts_file_path()?.display().to_string();
            args.output.one(&context_output.name, &context_output, || {
                format_facts(&[
                    ("Name", context_output.name.clone()),
                    ("Members", context_output.addresses.join(", ")),
                    ("Team", context_output.team.clone().unwrap_or_default()),
                    (
                        "Token",
                        if context_output.has_token {
                            "saved"
                        } else {
                            "none"
                        }
                        .to_owned(),
                    ),
                    (
                        "CA",
                        if context_output.has_ca { "saved" } else { "" }.to_owned(),
                    ),
                    ("File", file),
                ])
            })?;
        }
        ContextCommand::Set {
            name,
            addr,
            ca,
            team,
        } => {
            // Validate the CA before prompting for the token.
            let ca = ca.as_deref().map(read_ca_certificates).transpose()?;
            if io::stdin().is_terminal() {
                print_note("Type or paste the token, then press Enter and Ctrl-D:");
            }
            let mut token = String::new();
            io::stdin()
                .lock()
                .take(TOKEN_MAX)
                .read_to_string(&mut token)?;
            let token = token.trim();
            if token.is_empty() {
                return Err(CliError::usage("no token was provided on standard input")
                    .hint(
                        "ask an administrator to create one with: oast operator token create \
                         NAME --role operator",
                    )
                    .into());
            }
            let token = Secret::new(token.to_owned());
            save_context(name, addr, &token, team.as_deref(), ca)?;
            print_note(format!("Switched to context {name}."));
        }
    }
    Ok(ProcessExit::Ok)
}

fn unknown_context_error(name: &str) -> anyhow::Error {
    CliError::new(
        ProcessExit::NotFound,
        format!("there is no context `{name}`"),
    )
    .hint("run `oast context list` to see the saved contexts")
    .into()
}
