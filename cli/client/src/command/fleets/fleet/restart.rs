//! `oast fleet restart`: replaces instances with new ones of the same version, and rolls out
//! new versions of the fleet's secrets.

use oast_daemon::exit::ProcessExit;
use oast_daemon::random;
use oast_proto::v1;

use crate::command::rollouts::rollout::control::request_plan;
use crate::command::runs::watch::follow_rollout;
use crate::context::ConnectArgs;
use crate::json;
use crate::output::{DECLINED, OutputArgs, confirm_action, print_note, strip_control_sequences};

/// Arguments of `oast fleet restart`.
#[derive(Debug, clap::Args)]
pub struct RestartArgs {
    /// Fleet name
    fleet: String,
    /// Instances to replace, such as a-0 [default: all]
    #[arg(value_name = "INSTANCE")]
    instances: Vec<String>,
    /// Reason to record in the audit log
    #[arg(long, default_value = "")]
    reason: String,
    /// Skip the confirmation
    #[arg(long)]
    yes: bool,
    /// Do not wait for completion
    #[arg(long)]
    detach: bool,
}

/// Starts a restart and follows it.
pub async fn restart_fleet(
    connect: &ConnectArgs,
    output: OutputArgs,
    args: &RestartArgs,
) -> anyhow::Result<ProcessExit> {
    let client = connect.client()?;
    let fleet = super::fetch_fleet(&client, &args.fleet).await?;
    let may_change = !fleet.outdated_secrets.is_empty() || !fleet.unreleased_settings.is_empty();
    if args.instances.is_empty() && may_change && fleet.observed && fleet.restore.is_empty() {
        let request = v1::PlanRolloutRequest {
            fleet: args.fleet.clone(),
            version: fleet.good.clone(),
            rotation: true,
            ..v1::PlanRolloutRequest::default()
        };
        // The restart itself reports why it cannot start.
        if let Ok(plan) = request_plan(&client, request).await
            && !plan.settings.is_empty()
        {
            print_note(strip_control_sequences(plan.text.trim_end()));
        }
    }
    let which = match args.instances.as_slice() {
        [] => format!("every instance ({})", fleet.total),
        names => names.join(", "),
    };
    let question = format!(
        "Replace {which} of fleet {}, erasing their disks?",
        fleet.name
    );
    if !confirm_action(&question, args.yes)? {
        return Ok(DECLINED);
    }
    let request = v1::RestartFleetRequest {
        request_id: random::request_id(),
        fleet: args.fleet.clone(),
        instances: args.instances.clone(),
        reason: args.reason.clone(),
    };
    let rollout = client
        .call(|member| {
            let request = request.clone();
            async move { member.fleets().restart_fleet(request).await }
        })
        .await?;
    let id = rollout.id.clone();
    if args.detach {
        output.one(&id, &json::Rollout::from(rollout), || format!("{id}\n"))?;
        return Ok(ProcessExit::Ok);
    }
    follow_rollout(&client, &id, output, None).await
}
