//! `oast worker list` and `join`. `oast worker` itself is the daemon.

pub mod join;

use std::fs::File;
use std::io::{self, Read};
use std::path::PathBuf;

use anyhow::{Context, bail};
use oast_daemon::exit::ProcessExit;
use oast_daemon::secret::Secret;
use oast_proto::v1;
use oast_tls::MemberAddress;
use zeroize::Zeroizing;

use crate::browser::show_page;
use crate::context::ConnectArgs;
use crate::fail::needs_linux;
use crate::json;
use crate::output::{
    ColumnRules, OutputArgs, format_duration_ms, format_time_ago, or_dash, table_with,
};

/// Run a worker, or list the farm's workers
#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct Args {
    /// Flags for running a worker.
    #[command(flatten)]
    pub daemon: DaemonArgs,
    /// A subcommand to run instead of the worker.
    #[command(subcommand)]
    pub command: Option<WorkerCommand>,
}

/// Worker flags; they override the configuration file.
#[derive(Debug, Default, clap::Args)]
pub struct DaemonArgs {
    /// Configuration file (TOML)
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Join a farm first, with a one-time token: the token, @FILE, or - for standard input
    #[arg(long, value_name = "TOKEN", requires = "ca_hash")]
    pub join: Option<String>,
    /// Comma-separated internal addresses of members, host:port
    #[arg(long, value_name = "ADDRS", value_delimiter = ',')]
    pub coordinator: Vec<MemberAddress>,
    /// Fingerprint of the farm's CA: sha256:...
    #[arg(long, value_name = "PIN", requires = "join")]
    pub ca_hash: Option<String>,
    /// The worker's name
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    /// Directory for caches and work in progress
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Local path of the shared artifact store [default: access it through the members]
    #[arg(long, value_name = "DIR")]
    pub store_dir: Option<PathBuf>,
    /// Directory for the worker's certificate [default: tls in --data-dir]
    #[arg(long, value_name = "DIR")]
    pub tls_dir: Option<PathBuf>,
}

/// Maximum length of a join token.
const TOKEN_MAX: u64 = 4096;

impl DaemonArgs {
    /// The value of the flag that overrides this environment variable.
    pub fn env_override(&self, variable: &str) -> Option<String> {
        let path = |path: &Option<PathBuf>| path.as_ref().map(|path| path.display().to_string());
        match variable {
            "OAST_WORKER_NAME" => self.name.clone(),
            "OAST_WORKER_DATA_DIR" => path(&self.data_dir),
            "OAST_WORKER_STORE_DIR" => path(&self.store_dir),
            "OAST_WORKER_TLS_DIR" => path(&self.tls_dir).or_else(|| {
                let folder = self.data_dir.as_ref()?.join("tls");
                let is_it = self.join.is_some() || folder.exists();
                is_it.then(|| folder.display().to_string())
            }),
            "OAST_WORKER_COORDINATORS" if !self.coordinator.is_empty() => {
                let texts: Vec<String> = self
                    .coordinator
                    .iter()
                    .map(|address| format!("\"{address}\""))
                    .collect();
                Some(format!("[{}]", texts.join(", ")))
            }
            _ => None,
        }
    }

    /// Reads the join token from the source that the flag names.
    pub fn token(&self) -> anyhow::Result<Option<Secret<String>>> {
        self.join.as_deref().map(read_join_token).transpose()
    }
}

/// Reads a join token, given literally, in a file (`@FILE`), or on standard input (`-`).
pub fn read_join_token(argument: &str) -> anyhow::Result<Secret<String>> {
    let mut text = Zeroizing::new(String::new());
    if argument == "-" {
        io::stdin()
            .lock()
            .take(TOKEN_MAX)
            .read_to_string(&mut text)?;
    } else if let Some(file) = argument.strip_prefix('@') {
        let opened =
            File::open(file).with_context(|| format!("cannot read the token from {file}"))?;
        opened.take(TOKEN_MAX).read_to_string(&mut text)?;
    } else {
        text.push_str(argument);
    }
    // In an Azure VM's user data, the guest daemon's identity follows the token as a comment.
    let token = text.split("\n#").next().unwrap_or_default();
    match token.trim() {
        "" => bail!("the join token is empty; create one with `oast operator worker-token create`"),
        token => Ok(Secret::new(token.to_owned())),
    }
}

/// Commands about workers.
#[derive(Debug, clap::Subcommand)]
pub enum WorkerCommand {
    /// Join a farm as a worker and write the configuration; reads the token from standard input
    Join(join::Args),
    /// List the workers that are connected
    List {
        /// Open the page in a browser
        #[arg(long)]
        web: bool,
        /// Connection flags.
        #[command(flatten)]
        connect: ConnectArgs,
        /// Output flags.
        #[command(flatten)]
        output: OutputArgs,
    },
}

/// Runs an `oast worker` subcommand.
pub fn run(command: &WorkerCommand) -> anyhow::Result<ProcessExit> {
    crate::command::block_on(async {
        match command {
            WorkerCommand::Join(_) => Err(needs_linux()),
            WorkerCommand::List {
                web: true,
                connect,
                output,
            } => show_page(connect, *output, "/workers"),
            WorkerCommand::List {
                connect, output, ..
            } => list_workers(connect, *output).await,
        }
    })
}

/// Lists workers.
pub async fn list_workers(
    connect: &ConnectArgs,
    output: OutputArgs,
) -> anyhow::Result<ProcessExit> {
    let client = connect.client()?;
    let mut workers = Vec::new();
    let mut page_token = String::new();
    loop {
        let request = v1::ListWorkersRequest {
            page_token,
            ..v1::ListWorkersRequest::default()
        };
        let page = client
            .call(|member| {
                let request = request.clone();
                async move { member.operator().list_workers(request).await }
            })
            .await?;
        workers.extend(page.workers.into_iter().map(json::Worker::from));
        page_token = page.next_page_token;
        if page_token.is_empty() {
            break;
        }
    }
    let empty = "No workers are connected. Start one with `oast worker --config FILE`.";
    output.list(
        &workers,
        |worker| &worker.name,
        empty,
        |workers| {
            let rows = workers.iter().map(|worker| {
                [
                    worker.name.clone(),
                    worker.region.clone(),
                    worker.arch.clone(),
                    format!(
                        "{}/{}{}",
                        worker.tasks.len(),
                        worker.slots,
                        if worker.draining { ", draining" } else { "" }
                    ),
                    worker.tasks.join(" "),
                    format_time_ago(worker.connected_at_ms),
                    format_duration_ms(worker.silent_ms),
                    worker.version.clone(),
                    or_dash(&worker.commit),
                    or_dash(&worker.teams.join(" ")),
                    worker.capabilities.join(" "),
                ]
            });
            table_with(
                ColumnRules {
                    optional: &["COMMIT", "ARCH", "CONNECTED", "VERSION", "REGION"],
                    truncated: &[],
                },
                [
                    "WORKER",
                    "REGION",
                    "ARCH",
                    "BUSY",
                    "TASKS",
                    "CONNECTED",
                    "HEARTBEAT",
                    "VERSION",
                    "COMMIT",
                    "RESERVED FOR",
                    "CAPABILITIES",
                ],
                rows,
            )
        },
    )?;
    Ok(ProcessExit::Ok)
}
