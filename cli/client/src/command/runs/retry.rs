//! `oast retry`: retries a finished run from its point of failure or from a given step.

use oast_daemon::exit::ProcessExit;
use oast_daemon::random;
use oast_model::units::TimeSpan;
use oast_proto::v1;

use super::run::print_run_url;
use super::watch::{follow_run, run_id};
use crate::command::block_on;
use crate::context::ConnectArgs;
use crate::json;
use crate::output::{OutputArgs, print_note};

/// Retry a finished run, reusing its completed steps
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Run ID, such as r-42
    #[arg(value_name = "RUN")]
    id: String,
    /// Step to restart from, by title or number from `oast run show` [default: the point of failure]
    #[arg(long, alias = "from", value_name = "STEP", default_value = "")]
    step: String,
    /// Print the new run's ID and do not wait for it
    #[arg(long)]
    detach: bool,
    /// Stop following after this long, such as 10m; the run continues
    #[arg(long, value_name = "TIME")]
    timeout: Option<TimeSpan>,
    #[command(flatten)]
    connect: ConnectArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// Runs `oast retry`.
pub fn run(args: &Args) -> anyhow::Result<ProcessExit> {
    block_on(retry_run(args))
}

/// Starts the new run and follows it.
pub async fn retry_run(args: &Args) -> anyhow::Result<ProcessExit> {
    let client = args.connect.client()?;
    let request = v1::RetryRunRequest {
        request_id: random::request_id(),
        run: run_id(&args.id)?,
        from_step: args.step.clone(),
    };
    let run = client
        .call(|member| {
            let request = request.clone();
            async move { member.runs().retry_run(request).await }
        })
        .await?;
    let id = run.id.clone();
    if args.detach {
        args.output
            .one(&id, &json::Run::from(run), || format!("{id}\n"))?;
        return Ok(ProcessExit::Ok);
    }
    print_note(format!("Retrying run {} as {id}.", request.run));
    print_run_url(&args.connect, args.output, &id);
    let limit = args.timeout.map(TimeSpan::duration);
    follow_run(&client, &id, args.output, limit, true).await
}
