//! `oast pipeline`: the status of pipelines, branch by branch, and their history.

mod history;

use oast_daemon::exit::ProcessExit;
use oast_proto::v1;

use crate::browser::show_page;
use crate::command::block_on;
use crate::context::ConnectArgs;
use crate::fail::CliError;
use crate::json;
use crate::output::{OutputArgs, format_table, or_dash};

/// Inspect pipelines, their branches and their build times
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    command: PipelineCommand,
    #[command(flatten)]
    connect: ConnectArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Debug, clap::Subcommand)]
enum PipelineCommand {
    /// List pipelines with the status of each branch
    List {
        /// Open the page in a browser
        #[arg(long)]
        web: bool,
    },
    /// Show the status of a pipeline's branches
    Show {
        /// Pipeline name
        #[arg(value_name = "PIPELINE")]
        name: String,
    },
    /// Show stage durations, slowdowns and cache misses for recent runs
    History(history::HistoryArgs),
}

/// Runs an `oast pipeline` subcommand.
pub fn run(args: &Args) -> anyhow::Result<ProcessExit> {
    let (connect, output) = (&args.connect, args.output);
    block_on(async {
        match &args.command {
            PipelineCommand::List { web: true } => show_page(connect, output, "/pipelines"),
            PipelineCommand::List { web: false } => list_pipelines(connect, output, None).await,
            PipelineCommand::Show { name } => list_pipelines(connect, output, Some(name)).await,
            PipelineCommand::History(args) => history::run(connect, output, args).await,
        }
    })
}

/// Lists all pipelines, or those with this name.
pub async fn list_pipelines(
    connect: &ConnectArgs,
    output: OutputArgs,
    name: Option<&str>,
) -> anyhow::Result<ProcessExit> {
    let client = connect.client()?;
    let request = v1::ListPipelinesRequest {
        team: connect.explicit_team().unwrap_or_default(),
    };
    let response = client
        .call(|member| {
            let request = request.clone();
            async move { member.runs().list_pipelines(request).await }
        })
        .await?;
    let is_wanted = |pipeline: &v1::Pipeline| {
        let qualified = format!("{}/{}", pipeline.team, pipeline.name);
        name.is_none_or(|name| name == pipeline.name || name == qualified)
    };
    let pipelines = response.pipelines.into_iter().filter(is_wanted);
    let pipelines: Vec<json::Pipeline> = pipelines.map(json::Pipeline::from).collect();
    if let Some(name) = name.filter(|_| pipelines.is_empty()) {
        let error = CliError::new(
            ProcessExit::NotFound,
            format!("there is no pipeline `{name}`"),
        );
        return Err(error
            .hint("run `oast pipeline list` to see the pipelines")
            .into());
    }
    let empty = "No pipeline has a result yet. Start a run with `oast run`.";
    output.list(&pipelines, |pipeline| &pipeline.name, empty, branch_table)?;
    Ok(ProcessExit::Ok)
}

fn branch_table(pipelines: &[json::Pipeline]) -> String {
    let rows = pipelines.iter().flat_map(|pipeline| {
        pipeline.branches.iter().map(|branch| {
            [
                pipeline.name.clone(),
                pipeline.team.clone(),
                or_dash(&pipeline.repository),
                match (branch.branch.as_str(), branch.is_default) {
                    ("", _) => "(upload)".to_owned(),
                    (name, true) => format!("{name} (default)"),
                    (name, false) => name.to_owned(),
                },
                json::state(branch.status.as_ref(), ""),
                branch.run.clone(),
            ]
        })
    });
    format_table(
        ["PIPELINE", "TEAM", "REPOSITORY", "BRANCH", "STATUS", "RUN"],
        rows,
    )
}
