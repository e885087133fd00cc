//! Rolls the version that one fleet runs successfully out to another.

use oast_daemon::exit::ProcessExit;
use oast_daemon::random;
use oast_proto::v1;

use super::fetch_fleet;
use crate::command::rollouts::rollout::control::{
    OverrideArgs, show_plan_to_start, start_and_follow,
};
use crate::context::ConnectArgs;
use crate::fail::CliError;
use crate::json;
use crate::output::{DECLINED, OutputArgs, confirm_action};

/// Arguments of `oast fleet promote`.
#[derive(Debug, clap::Args)]
pub struct PromoteFleetArgs {
    /// Fleet whose stable version is deployed
    pub(super) from: String,
    /// Fleet to deploy it to
    pub(super) to: String,
    #[command(flatten)]
    pub(super) options: PromotionOptions,
}

/// The options of a promotion.
#[derive(Debug, clap::Args)]
pub struct PromotionOptions {
    #[command(flatten)]
    policy: OverrideArgs,
    /// Reason to record
    #[arg(long, default_value = "")]
    reason: String,
    /// Skip the confirmation
    #[arg(long)]
    yes: bool,
    /// Do not wait for completion
    #[arg(long)]
    detach: bool,
}

/// Shows the plan, asks, and starts exactly that plan.
pub async fn promote_fleet(
    connect: &ConnectArgs,
    output: OutputArgs,
    (source, target): (&str, &str),
    args: &PromotionOptions,
) -> anyhow::Result<ProcessExit> {
    let client = connect.client()?;
    let from = fetch_fleet(&client, source).await?;
    let to = fetch_fleet(&client, target).await?;
    if !from.restore.is_empty() {
        let message = format!(
            "the farm was restored, and does not know what fleet `{}` runs",
            from.name
        );
        return Err(CliError::failed(message)
            .hint("see `oast operator reconcile --dry-run`")
            .into());
    }
    let version = version_to_promote(&from, &to)?;
    let is_idle = to.active_rollout.is_empty() && to.requested.is_empty() && to.restore.is_empty();
    if to.good == version && is_idle {
        let (name, text) = (
            to.name.clone(),
            format!("Fleet {} is already running {version}.\n", to.name),
        );
        output.one(&name, &json::Fleet::from(to), || text)?;
        return Ok(ProcessExit::Ok);
    }
    let plan = show_plan_to_start(&client, target, &version, &args.policy).await?;
    let question = format!("Promote {version} from fleet {} to {}?", from.name, to.name);
    if !confirm_action(&question, args.yes)? {
        return Ok(DECLINED);
    }
    let request = v1::BeginRolloutRequest {
        request_id: random::request_id(),
        fleet: target.to_owned(),
        version,
        plan: plan.id,
        override_reason: args.policy.reason(),
        reason: args.reason.clone(),
        ..v1::BeginRolloutRequest::default()
    };
    start_and_follow(&client, output, request, args.detach).await
}

fn version_to_promote(from: &v1::Fleet, to: &v1::Fleet) -> Result<String, CliError> {
    let name = &from.name;
    if *name == to.name {
        let message = format!("fleet `{name}` cannot be promoted to itself");
        return Err(
            CliError::failed(message).hint("specify the source fleet first, then the target fleet")
        );
    }
    let message = match (from.promotable.as_str(), from.good.as_str()) {
        ("", "") => format!("fleet `{name}` has never run a version successfully"),
        ("", good) => {
            format!("{good}, the stable version of fleet `{name}`, is revoked or being rolled back")
        }
        (version, _) => return Ok(version.to_owned()),
    };
    Err(CliError::failed(message).hint(format!("run `oast fleet show {name}` to see its state")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_stable_version_of_another_fleet_is_promoted() {
        let fleet = |name: &str, good: &str, promotable: &str| v1::Fleet {
            name: name.into(),
            target: "shop:9".into(),
            good: good.into(),
            promotable: promotable.into(),
            ..v1::Fleet::default()
        };
        let live = fleet("live", "shop:2", "shop:2");
        let taken = |from: &v1::Fleet| version_to_promote(from, &live).ok();
        let stable = fleet("trial", "shop:4", "shop:4");
        assert_eq!(taken(&stable).as_deref(), Some("shop:4"));
        assert_eq!(taken(&fleet("trial", "shop:4", "")), None);
        assert_eq!(taken(&fleet("trial", "", "")), None);
        assert_eq!(taken(&live), None);
    }
}
