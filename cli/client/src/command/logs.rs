//! `oast logs`: prints the log of a run or of a fleet's instances, whichever its arguments mean.

use oast_daemon::exit::ProcessExit;

use super::block_on;
use super::fleets::fleet::logs::{FleetLogFilters, FleetLogsArgs, print_fleet_logs};
use super::rollouts::rollout::fetch_rollout;
use super::runs::logs::{RunLogOptions, print_log};
use super::status::{NO_REPOSITORY_FLEET, find_repository_fleets};
use super::subject::{CommandSubject, find_run_of_version, only_choice};
use crate::context::ConnectArgs;
use crate::fail::CliError;
use crate::output::OutputArgs;

/// Print the log of a run, or of a fleet's instances
#[derive(Debug, clap::Args)]
pub struct Args {
    /// A run, commit, version, rollout or fleet [default: the newest run, or this repository's
    /// fleet with an option for fleets]
    #[arg(value_name = "RUN|FLEET")]
    subject: Option<String>,
    #[command(flatten)]
    options: RunLogOptions,
    #[command(flatten, next_help_heading = "Options for fleets")]
    filters: FleetLogFilters,
    #[command(flatten, next_help_heading = None)]
    connect: ConnectArgs,
    #[command(flatten, next_help_heading = None)]
    output: OutputArgs,
}

/// Runs `oast logs`.
pub fn run(args: &Args) -> anyhow::Result<ProcessExit> {
    let (connect, output, options) = (&args.connect, args.output, &args.options);
    let is_for_fleet = args.filters != FleetLogFilters::default();
    block_on(async {
        let subject = match &args.subject {
            Some(text) if is_for_fleet => {
                CommandSubject::read_fleet_first(&connect.client()?, text).await?
            }
            Some(text) => CommandSubject::read(text),
            None if is_for_fleet => {
                let fleets = find_repository_fleets(&connect.client()?, connect).await?;
                let names = fleets.into_iter().map(|fleet| fleet.name).collect();
                let command = |name: &String| format!("oast logs {name}");
                CommandSubject::Fleet(only_choice(names, NO_REPOSITORY_FLEET, command)?)
            }
            None => return print_log(connect, output, None, options).await,
        };
        let run = match subject {
            CommandSubject::Fleet(name) => return print_instance_logs(args, name).await,
            CommandSubject::Rollout(id) => {
                let rollout = fetch_rollout(&connect.client()?, &id).await?;
                if is_for_fleet || rollout.run.is_empty() {
                    return print_instance_logs(args, rollout.fleet).await;
                }
                rollout.run
            }
            _ if is_for_fleet => {
                let error = CliError::usage("the options for fleets do not apply to a run's log");
                return Err(error.hint("name a fleet, or leave them out").into());
            }
            CommandSubject::Run(text) => text,
            CommandSubject::Version(name) => find_run_of_version(&connect.client()?, &name).await?,
        };
        print_log(connect, output, Some(&run), options).await
    })
}

async fn print_instance_logs(args: &Args, fleet: String) -> anyhow::Result<ProcessExit> {
    if args.options.step.is_some() {
        let error = CliError::usage("--step does not apply to a fleet's log");
        return Err(error
            .hint("name a run, or select a service with --unit")
            .into());
    }
    let tail = args.options.tail;
    let request = FleetLogsArgs {
        fleet,
        follow: args.options.follow,
        tail: tail.map(|lines| u32::try_from(lines).unwrap_or(u32::MAX)),
        filters: args.filters.clone(),
    };
    print_fleet_logs(&args.connect, args.output, &request).await
}
