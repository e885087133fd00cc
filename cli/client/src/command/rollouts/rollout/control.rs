//! Rollout control: plan, start, pause, resume, promote, approve, retry, freeze.

use oast_daemon::exit::ProcessExit;
use oast_daemon::random;
use oast_proto::v1;

use super::mistakes::check_version;
use super::retry_check::check_retry;
use super::review::warn_approver;
use super::rollback::warn_of_irreversible_hook;
use super::{fetch_rollout, resolve_rollout_id};
use crate::client::FarmClient;
use crate::command::fleets::fleet::fetch_fleet as get_fleet;
use crate::command::runs::watch::follow_rollout;
use crate::context::ConnectArgs;
use crate::fail::CliError;
use crate::json;
use crate::output::{
    DECLINED, OutputArgs, can_ask, confirm_action, inline_text, print_note, refusal_text,
    strip_control_sequences,
};

/// The option that sets a fleet's rollout policy aside.
#[derive(Debug, clap::Args)]
pub struct OverrideArgs {
    /// Ignore `after`, `sources` and the gates of the fleet's policy (team administrators only)
    #[arg(long, value_name = "REASON", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    override_policy: Option<String>,
}

impl OverrideArgs {
    /// The reason for the audit log; empty without an override.
    pub fn reason(&self) -> String {
        self.override_policy.clone().unwrap_or_default()
    }
}

/// Arguments of `oast rollout plan`.
#[derive(Debug, clap::Args)]
pub struct PlanArgs {
    /// Fleet name
    fleet: String,
    /// Target version: web (the newest), web:3 or web@channel [default: plan a rollback]
    #[arg(value_name = "VERSION", default_value = "")]
    version: String,
    /// Exit with 2 if the plan has changes
    #[arg(long)]
    detailed_exitcode: bool,
    #[command(flatten)]
    policy: OverrideArgs,
}

/// Arguments of `oast rollout start`.
#[derive(Debug, clap::Args)]
pub struct StartArgs {
    /// Fleet name
    fleet: String,
    /// Target version: web (the newest), web:3 or web@channel
    #[arg(value_name = "VERSION")]
    version: String,
    /// Start only if this plan from `oast rollout plan` is still current
    #[arg(long, value_name = "ID", default_value = "")]
    plan: String,
    /// Start even if the version or the fleet's settings were rolled back
    #[arg(long)]
    again: bool,
    #[command(flatten)]
    policy: OverrideArgs,
    /// Skip the confirmation
    #[arg(long)]
    yes: bool,
    /// Do not wait for completion
    #[arg(long)]
    detach: bool,
}

/// Arguments of commands that act on an active rollout.
#[derive(Debug, clap::Args)]
pub struct ControlArgs {
    /// A fleet (its active rollout) or a rollout such as ro-42
    #[arg(value_name = "FLEET|ROLLOUT")]
    pub of: String,
    /// Reason to record
    #[arg(long, default_value = "")]
    pub reason: String,
}

/// Arguments of `oast rollout retry`.
#[derive(Debug, clap::Args)]
pub struct RetryArgs {
    #[command(flatten)]
    control: ControlArgs,
    #[command(flatten)]
    policy: OverrideArgs,
}

/// Arguments of `oast rollout skip-soak`.
#[derive(Debug, clap::Args)]
pub struct PromoteRolloutArgs {
    #[command(flatten)]
    word: ControlArgs,
    /// Skip soak times and measurements for all remaining batches too
    #[arg(long)]
    full: bool,
}

/// Arguments of `oast rollout freeze`.
#[derive(Debug, clap::Args)]
pub struct FreezeArgs {
    /// Fleet name
    #[arg(required_unless_present = "all")]
    fleet: Option<String>,
    /// All fleets
    #[arg(long, conflicts_with = "fleet")]
    all: bool,
    /// Reason to record with the freeze
    #[arg(long)]
    reason: String,
}

/// Arguments of `oast rollout unfreeze`.
#[derive(Debug, clap::Args)]
pub struct UnfreezeArgs {
    /// Fleet name
    #[arg(required_unless_present = "all")]
    fleet: Option<String>,
    /// All fleets
    #[arg(long, conflicts_with = "fleet")]
    all: bool,
}

fn plan_request(fleet: &str, version: &str, policy: &OverrideArgs) -> v1::PlanRolloutRequest {
    v1::PlanRolloutRequest {
        fleet: fleet.to_owned(),
        version: version.to_owned(),
        override_policy: policy.override_policy.is_some(),
        intends_start: false,
        ..v1::PlanRolloutRequest::default()
    }
}

/// Shows the plan of a rollout that the user wants to start, or fails if it cannot start.
pub async fn show_plan_to_start(
    client: &FarmClient,
    fleet: &str,
    version: &str,
    policy: &OverrideArgs,
) -> anyhow::Result<v1::RolloutPlan> {
    show_plan(client, plan_request(fleet, version, policy)).await
}

async fn show_plan(
    client: &FarmClient,
    mut request: v1::PlanRolloutRequest,
) -> anyhow::Result<v1::RolloutPlan> {
    request.intends_start = true;
    let plan = request_plan(client, request).await?;
    if !plan.problem.is_empty() {
        return Err(CliError::failed(refusal_text(&plan.problem)).into());
    }
    print_note(strip_control_sequences(&plan.text));
    Ok(plan)
}

/// Asks the leader what a rollout would do.
pub async fn request_plan(
    client: &FarmClient,
    request: v1::PlanRolloutRequest,
) -> anyhow::Result<v1::RolloutPlan> {
    let plan = client
        .call(|member| {
            let request = request.clone();
            async move { member.fleets().plan_rollout(request).await }
        })
        .await?;
    Ok(plan)
}

/// Shows what a rollout would do.
pub async fn show_rollout_plan(
    connect: &ConnectArgs,
    output: OutputArgs,
    args: &PlanArgs,
) -> anyhow::Result<ProcessExit> {
    let client = connect.client()?;
    check_version(&client, &args.fleet, &args.version).await?;
    let request = plan_request(&args.fleet, &args.version, &args.policy);
    let plan = request_plan(&client, request).await?;
    let (id, to, problem) = (
        plan.id.clone(),
        plan.to.clone(),
        refusal_text(&plan.problem),
    );
    let exit = exit_of_plan(args.detailed_exitcode, &plan);
    let text = strip_control_sequences(&plan.text);
    if args.version.is_empty() && output.is_text() {
        print_note(format!(
            "Without a version, this plans a rollback.\nTo plan a deployment: oast rollout plan {} VERSION\n",
            args.fleet
        ));
    }
    output.one(&id, &json::RolloutPlan::from(plan), || text)?;
    if output.is_text() {
        match problem.as_str() {
            "" if args.version.is_empty() => {
                print_note(format!(
                    "\nTo roll back: oast rollout rollback {}",
                    args.fleet
                ));
            }
            "" => print_note(format!(
                "\nTo apply this plan: oast rollout start {} {to} --plan {id}{}",
                args.fleet,
                match args.policy.override_policy {
                    Some(_) => " --override-policy REASON",
                    None => "",
                }
            )),
            problem => print_note(format!("\nThe rollout cannot start now: {problem}")),
        }
    }
    Ok(exit)
}

/// Like `terraform plan`, exits with 2 if the plan has changes and a detailed exit code was
/// requested, and with 1 if it cannot be applied.
fn exit_of_plan(detailed: bool, plan: &v1::RolloutPlan) -> ProcessExit {
    match detailed && !plan.batches.is_empty() {
        _ if !plan.problem.is_empty() => ProcessExit::Failed,
        true => ProcessExit::Changes,
        false => ProcessExit::Ok,
    }
}

/// Starts a rollout.
pub async fn start_rollout(
    connect: &ConnectArgs,
    output: OutputArgs,
    args: &StartArgs,
) -> anyhow::Result<ProcessExit> {
    let client = connect.client()?;
    check_version(&client, &args.fleet, &args.version).await?;
    if args.plan.is_empty() && !args.yes {
        let request = v1::PlanRolloutRequest {
            again: args.again,
            ..plan_request(&args.fleet, &args.version, &args.policy)
        };
        show_plan(&client, request).await?;
    } else if args.plan.is_empty() {
        warn_of_rejections(
            &client,
            plan_request(&args.fleet, &args.version, &args.policy),
        )
        .await;
    }
    let question = format!("Roll out {} to fleet {}?", args.version, args.fleet);
    if !confirm_action(&question, args.yes || !args.plan.is_empty())? {
        return Ok(DECLINED);
    }
    let request = v1::BeginRolloutRequest {
        request_id: random::request_id(),
        fleet: args.fleet.clone(),
        version: args.version.clone(),
        plan: args.plan.clone(),
        again: args.again,
        rollback: false,
        override_reason: args.policy.reason(),
        reason: String::new(),
    };
    start_and_follow(&client, output, request, args.detach).await
}

/// Prints the warnings of a plan that is not shown. The rollout needs no plan, so this neither
/// fails nor waits for the fleet to be observed.
pub(super) async fn warn_of_rejections(client: &FarmClient, request: v1::PlanRolloutRequest) {
    let Ok(fleet) = get_fleet(client, &request.fleet).await else {
        return;
    };
    if !fleet.observed {
        warn_of_irreversible_hook(&fleet, &request.version);
    } else if let Ok(plan) = request_plan(client, request).await {
        for warning in &plan.warnings {
            print_note(format!("warning: {}", inline_text(warning)));
        }
    }
}

/// Starts a rollout and follows it.
pub async fn start_and_follow(
    client: &FarmClient,
    output: OutputArgs,
    request: v1::BeginRolloutRequest,
    detach: bool,
) -> anyhow::Result<ProcessExit> {
    let fleet = begin_rollout(client, &request).await?;
    follow_begun(client, output, fleet, request.rollback, detach).await
}

/// Starts a rollout, and returns its fleet.
pub(super) async fn begin_rollout(
    client: &FarmClient,
    request: &v1::BeginRolloutRequest,
) -> anyhow::Result<v1::Fleet> {
    let begun = client.call(|member| {
        let request = request.clone();
        async move { member.fleets().begin_rollout(request).await }
    });
    Ok(begun.await?)
}

/// Follows the rollout that a fleet has just begun.
pub(super) async fn follow_begun(
    client: &FarmClient,
    output: OutputArgs,
    fleet: v1::Fleet,
    is_rollback: bool,
    detach: bool,
) -> anyhow::Result<ProcessExit> {
    let id = match fleet.active_rollout.as_str() {
        "" => fleet.last_rollout.clone(),
        active => active.to_owned(),
    };
    if detach || id.is_empty() {
        let text = format!("{id}\n");
        output.one(&id, &json::Fleet::from(fleet), || text)?;
        return Ok(ProcessExit::Ok);
    }
    let exit = follow_rollout(client, &id, output, None).await?;
    if is_rollback && exit == ProcessExit::Failed {
        // A rollback that interrupts a rollout succeeds when that one has rolled back.
        let final_rollout = fetch_rollout(client, &id).await?;
        if final_rollout.phase == "rolled_back"
            && (final_rollout.from, final_rollout.from_revision)
                == (fleet.target, fleet.target_revision)
        {
            return Ok(ProcessExit::Ok);
        }
    }
    Ok(exit)
}

/// Sends a control command to an active rollout.
pub async fn send_control(
    connect: &ConnectArgs,
    output: OutputArgs,
    what: &str,
    word: &ControlArgs,
) -> anyhow::Result<ProcessExit> {
    let client = connect.client()?;
    let id = resolve_rollout_id(&client, &word.of, true).await?;
    let request = v1::SteerRolloutRequest {
        request_id: random::request_id(),
        rollout: id.clone(),
        what: what.to_owned(),
        reason: word.reason.clone(),
    };
    let rollout = client
        .call(|member| {
            let request = request.clone();
            async move { member.fleets().steer_rollout(request).await }
        })
        .await?;
    let mut text = match &rollout.waiting {
        Some(waiting) => format!("rollout {id} {}\n", inline_text(&waiting.text)),
        None => format!("rollout {id} is {}\n", rollout.phase.replace('_', " ")),
    };
    if rollout.approvals_needed > 0 {
        text = format!(
            "{} of {} approvals; {text}",
            rollout.approvals, rollout.approvals_needed
        );
    }
    output.one(&id, &json::Rollout::from(rollout), || text)?;
    Ok(ProcessExit::Ok)
}

/// Approves a rollout, after the warnings about it.
pub async fn approve_rollout(
    connect: &ConnectArgs,
    output: OutputArgs,
    word: &ControlArgs,
) -> anyhow::Result<ProcessExit> {
    let client = connect.client()?;
    let of = resolve_rollout_id(&client, &word.of, true).await?;
    warn_approver(&client, &of).await;
    let reason = word.reason.clone();
    send_control(connect, output, "approve", &ControlArgs { of, reason }).await
}

/// Promotes the soaking batch, or all remaining batches.
pub async fn promote_rollout(
    connect: &ConnectArgs,
    output: OutputArgs,
    args: &PromoteRolloutArgs,
) -> anyhow::Result<ProcessExit> {
    let what = if args.full { "promote_all" } else { "promote" };
    send_control(connect, output, what, &args.word).await
}

/// Resumes a paused rollout, or restarts one that has ended.
pub async fn retry_rollout(
    connect: &ConnectArgs,
    output: OutputArgs,
    args: &RetryArgs,
) -> anyhow::Result<ProcessExit> {
    let client = connect.client()?;
    let id = resolve_rollout_id(&client, &args.control.of, false).await?;
    let before = fetch_rollout(&client, &id).await?;
    if !before.ended {
        if args.policy.override_policy.is_some() {
            let message =
                format!("rollout {id} is still active, so its policy cannot be overridden");
            return Err(CliError::failed(message)
                .hint("omit --override-policy, or abort the rollout first")
                .into());
        }
        return send_control(connect, output, "resume", &args.control).await;
    }
    let fleet = get_fleet(&client, &before.fleet).await?;
    check_not_restored(&fleet)?;
    if before.phase == "succeeded" {
        let message = format!("rollout {id} succeeded, so there is nothing to retry");
        let hint = format!(
            "run `oast rollout list {}` to find a rollout that did not succeed",
            before.fleet
        );
        return Err(CliError::failed(message).hint(hint).into());
    }
    check_retry(&before, &fleet)?;
    let question = format!("Roll out {} anyway?", before.to);
    if warn_of_irreversible_hook(&fleet, &before.to) && !confirm_action(&question, !can_ask())? {
        return Ok(DECLINED);
    }
    let request = v1::BeginRolloutRequest {
        request_id: random::request_id(),
        fleet: before.fleet,
        version: before.to,
        plan: String::new(),
        again: true,
        rollback: false,
        override_reason: args.policy.reason(),
        reason: args.control.reason.clone(),
    };
    start_and_follow(&client, output, request, false).await
}

/// The last rollout of a restored state may be older than what the fleet runs.
fn check_not_restored(fleet: &v1::Fleet) -> Result<(), CliError> {
    if fleet.restore.is_empty() {
        return Ok(());
    }
    let name = &fleet.name;
    let message =
        format!("the farm was restored, so it may not know the last rollout of fleet {name}");
    Err(CliError::failed(message).hint(format!(
        "see `oast operator reconcile {name}`, then name a version with `oast rollout start {name} VERSION`"
    )))
}

/// Prevents new batches from starting.
pub async fn freeze_rollouts(
    connect: &ConnectArgs,
    output: OutputArgs,
    args: &FreezeArgs,
) -> anyhow::Result<ProcessExit> {
    let fleet = args.fleet.clone().unwrap_or_default();
    set_frozen(connect, output, fleet, Some(&args.reason)).await
}

/// Allows new batches to start again.
pub async fn unfreeze_rollouts(
    connect: &ConnectArgs,
    output: OutputArgs,
    args: &UnfreezeArgs,
) -> anyhow::Result<ProcessExit> {
    let fleet = args.fleet.clone().unwrap_or_default();
    set_frozen(connect, output, fleet, None).await
}

pub(super) async fn set_frozen(
    connect: &ConnectArgs,
    output: OutputArgs,
    fleet: String,
    reason: Option<&str>,
) -> anyhow::Result<ProcessExit> {
    let client = connect.client()?;
    if !fleet.is_empty() {
        get_fleet(&client, &fleet).await?;
    }
    let request = v1::FreezeRequest {
        request_id: random::request_id(),
        fleet: fleet.clone(),
        frozen: reason.is_some(),
        reason: reason.unwrap_or_default().to_owned(),
    };
    let answer = client
        .call(|member| {
            let request = request.clone();
            async move { member.fleets().freeze(request).await }
        })
        .await?;
    let whom = match fleet.as_str() {
        "" => "every fleet".to_owned(),
        fleet => format!("fleet {fleet}"),
    };
    let state = match (reason.is_some(), answer.changed) {
        (true, true) => "is frozen: running batches will finish, but no new ones will start",
        (true, false) => "is already frozen",
        (false, true) => "is no longer frozen",
        (false, false) => "was not frozen",
    };
    let text = format!("{whom} {state}\n");
    output.one(&fleet, &json::FreezeResponse::from(answer), || text)?;
    Ok(ProcessExit::Ok)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plan_with_changes_exits_with_2_only_if_detailed_exit_codes_are_requested() {
        let nothing = v1::RolloutPlan::default();
        let something = v1::RolloutPlan {
            batches: vec![v1::PlannedBatch::default()],
            ..v1::RolloutPlan::default()
        };
        let code = |detailed, plan| exit_of_plan(detailed, plan).code();
        assert_eq!([code(true, &something), code(true, &nothing)], [2, 0]);
        assert_eq!(code(false, &something), 0);
        let blocked = v1::RolloutPlan {
            problem: "frozen".to_owned(),
            ..something.clone()
        };
        assert_eq!([code(true, &blocked), code(false, &blocked)], [1, 1]);
    }
}
