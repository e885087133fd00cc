//! `oast list|get|show NOUN`: verb-first aliases for `oast NOUN list|show`.

use clap::ValueEnum;
use oast_daemon::exit::ProcessExit;
use oast_proto::v1;

use super::fleets::fleet;
use super::images::image;
use super::rollouts::rollout;
use super::runs::{pipeline, run};
use super::teams::secret;
use super::workers::worker;
use super::{block_on, resource};
use crate::context::ConnectArgs;
use crate::fail::CliError;
use crate::output::OutputArgs;

/// List runs, images, fleets, workers and more
#[derive(Debug, clap::Args)]
pub struct ListArgs {
    /// Resource type
    #[arg(value_enum)]
    noun: ListNoun,
    /// Maximum number of runs or rollouts; for filters, use `oast run list` or `oast rollout list`
    #[arg(long, value_name = "N", default_value_t = run::PAGE)]
    limit: u32,
    #[command(flatten)]
    connect: ConnectArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// Show a run, image, fleet or other object, or list them
#[derive(Debug, clap::Args)]
pub struct ShowArgs {
    /// Resource type
    #[arg(value_enum)]
    noun: ListNoun,
    /// Name or ID
    name: Option<String>,
    #[command(flatten)]
    connect: ConnectArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum ListNoun {
    #[value(alias = "run")]
    Runs,
    #[value(alias = "pipeline")]
    Pipelines,
    #[value(alias = "image")]
    Images,
    #[value(alias = "fleet")]
    Fleets,
    #[value(alias = "rollout")]
    Rollouts,
    #[value(alias = "worker")]
    Workers,
    #[value(alias = "resource")]
    Resources,
    #[value(alias = "repository", alias = "repo")]
    Repositories,
    #[value(alias = "team")]
    Teams,
    #[value(alias = "secret")]
    Secrets,
}

/// Runs `oast list`.
pub fn run_list(args: &ListArgs) -> anyhow::Result<ProcessExit> {
    block_on(list_by_noun(
        args.noun,
        &args.connect,
        args.output,
        args.limit,
    ))
}

async fn list_by_noun(
    noun: ListNoun,
    connect: &ConnectArgs,
    output: OutputArgs,
    limit: u32,
) -> anyhow::Result<ProcessExit> {
    match noun {
        ListNoun::Runs => run::list_runs(connect, output, &run::RunListArgs::newest(limit)).await,
        ListNoun::Pipelines => pipeline::list_pipelines(connect, output, None).await,
        ListNoun::Images => image::list_images(connect, output, "", false).await,
        ListNoun::Fleets => fleet::list_fleets(connect, output).await,
        ListNoun::Rollouts => {
            let request = v1::ListRolloutsRequest {
                team: connect.explicit_team().unwrap_or_default(),
                ..v1::ListRolloutsRequest::default()
            };
            rollout::list_rollouts(connect, output, request, limit).await
        }
        ListNoun::Workers => worker::list_workers(connect, output).await,
        ListNoun::Resources => resource::list_resources(connect, output, None).await,
        ListNoun::Repositories => {
            resource::list_resources(connect, output, Some(resource::KindArgument::Repository))
                .await
        }
        ListNoun::Teams => {
            resource::list_resources(connect, output, Some(resource::KindArgument::Team)).await
        }
        ListNoun::Secrets => secret::list_secrets(connect, output, None).await,
    }
}

/// Runs `oast show`.
pub fn run_show(args: &ShowArgs) -> anyhow::Result<ProcessExit> {
    let (connect, output) = (&args.connect, args.output);
    block_on(async {
        let Some(name) = args.name.as_deref() else {
            return list_by_noun(args.noun, connect, output, run::PAGE).await;
        };
        match args.noun {
            ListNoun::Runs => run::show_run(connect, output, Some(name)).await,
            ListNoun::Pipelines => pipeline::list_pipelines(connect, output, Some(name)).await,
            ListNoun::Images => image::show_version(connect, output, name, false).await,
            ListNoun::Fleets => fleet::show_fleet(connect, output, name).await,
            ListNoun::Rollouts => rollout::show_rollout(connect, output, name).await,
            ListNoun::Repositories => {
                resource::show_resource(connect, output, resource::KindArgument::Repository, name)
                    .await
            }
            ListNoun::Teams => {
                resource::show_resource(connect, output, resource::KindArgument::Team, name).await
            }
            ListNoun::Workers => Err(CliError::usage("workers can only be listed")
                .hint("oast worker list")
                .into()),
            ListNoun::Resources => Err(CliError::usage("a resource kind is required")
                .hint(format!("oast resource show fleet|repository|team {name}"))
                .into()),
            ListNoun::Secrets => Err(CliError::usage("a secret's value cannot be shown")
                .hint("oast secret list")
                .into()),
        }
    })
}
