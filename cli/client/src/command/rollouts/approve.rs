//! `oast approve`: finds the rollout that waits for an approval, and gives it.

use oast_daemon::exit::ProcessExit;
use oast_proto::v1;

use super::rollout::control::{ControlArgs, send_control};
use super::rollout::review::warn_approver;
use super::rollout::{fetch_rollout, resolve_rollout_id};
use crate::client::FarmClient;
use crate::command::block_on;
use crate::command::status::is_from_repository;
use crate::command::subject::{CommandSubject, fetch_fleet_list, only_choice};
use crate::context::ConnectArgs;
use crate::output::{DECLINED, OutputArgs, can_ask, confirm_action};

/// Approve a rollout
#[derive(Debug, clap::Args)]
pub struct Args {
    /// A fleet or rollout; or the version, commit or run that it deploys [default: the one that
    /// waits in this repository]
    #[arg(value_name = "FLEET")]
    subject: Option<String>,
    /// Reason to record
    #[arg(long, default_value = "")]
    reason: String,
    /// Skip the confirmation, which is asked for without an argument, or on a terminal after a
    /// warning
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    connect: ConnectArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// Runs `oast approve`.
pub fn run(args: &Args) -> anyhow::Result<ProcessExit> {
    block_on(async {
        let Some(of) = choose_approval(&args.connect.client()?, args).await? else {
            return Ok(DECLINED);
        };
        let reason = args.reason.clone();
        let control = ControlArgs { of, reason };
        send_control(&args.connect, args.output, "approve", &control).await
    })
}

/// The rollout to approve, unless the user declines.
async fn choose_approval(client: &FarmClient, args: &Args) -> anyhow::Result<Option<String>> {
    let connect = &args.connect;
    let command = |rollout: &v1::Rollout| format!("oast approve {}", rollout.fleet);
    let Some(text) = &args.subject else {
        let mut waiting = Vec::new();
        for rollout in fetch_waiting_rollouts(client, connect).await? {
            if is_from_repository(client, &rollout.to).await? {
                waiting.push(rollout);
            }
        }
        let absence = "no rollout of this repository waits for an approval";
        let rollout = only_choice(waiting, absence, command)?;
        let (release, fleet) = (rollout.new_release(), &rollout.fleet);
        let question = format!("Approve {release} on fleet {fleet}?");
        warn_approver(client, &rollout.id).await;
        return Ok(confirm_action(&question, args.yes)?.then_some(rollout.id));
    };
    let id = match CommandSubject::read_fleet_first(client, text).await? {
        CommandSubject::Fleet(name) | CommandSubject::Rollout(name) => {
            resolve_rollout_id(client, &name, true).await?
        }
        subject => {
            let version = subject.find_version(client, connect).await?;
            let mut waiting = fetch_waiting_rollouts(client, connect).await?;
            waiting.retain(|rollout| rollout.to == version);
            let absence = format!("no rollout of {version} waits for an approval");
            only_choice(waiting, &absence, command)?.id
        }
    };
    let asks = warn_approver(client, &id).await && can_ask() && !args.yes;
    Ok(confirm_action(&format!("Approve {id} anyway?"), !asks)?.then_some(id))
}

async fn fetch_waiting_rollouts(
    client: &FarmClient,
    connect: &ConnectArgs,
) -> Result<Vec<v1::Rollout>, tonic::Status> {
    let mut rollouts = Vec::new();
    for fleet in fetch_fleet_list(client, connect).await?.fleets {
        if fleet.waiting.iter().any(|it| it.kind == "approval") {
            rollouts.push(fetch_rollout(client, &fleet.active_rollout).await?);
        }
    }
    Ok(rollouts)
}
