//! Chooses the target of a rollback, confirms it and starts it.

use oast_daemon::exit::ProcessExit;
use oast_daemon::random;
use oast_proto::{release, v1};

use super::{control, mistakes};
use crate::command::fleets::fleet::fetch_fleet as get_fleet;
use crate::context::ConnectArgs;
use crate::fail::CliError;
use crate::output::{
    DECLINED, OutputArgs, ask_yes_no, confirm_action, format_count, inline_text, print_note,
};

/// Arguments of `oast rollout rollback`.
#[derive(Debug, clap::Args)]
pub struct RollbackArgs {
    /// Fleet name
    pub(super) fleet: String,
    #[command(flatten)]
    pub(super) options: RollbackOptions,
}

/// The options of a rollback.
#[derive(Clone, Debug, clap::Args)]
pub struct RollbackOptions {
    /// Target version, such as web:3 [default: the stable version, or the one before it]
    #[arg(long, value_name = "VERSION")]
    pub to: Option<String>,
    /// Reason to record
    #[arg(long, default_value = "")]
    pub reason: String,
    /// Skip the confirmation
    #[arg(long)]
    pub yes: bool,
    /// Do not wait for completion
    #[arg(long)]
    pub detach: bool,
}

/// Rolls a fleet back.
pub async fn roll_back(
    connect: &ConnectArgs,
    output: OutputArgs,
    name: &str,
    args: &RollbackOptions,
) -> anyhow::Result<ProcessExit> {
    let yes = args.yes;
    let client = connect.client()?;
    let fleet = get_fleet(&client, name).await?;
    mistakes::check_version(&client, name, args.to.as_deref().unwrap_or_default()).await?;
    let version = match &args.to {
        Some(version) => version.clone(),
        None if !fleet.restore.is_empty() => {
            let message =
                format!("the farm was restored, and does not know what fleet `{name}` ran last");
            let hint = match fleet.restore.as_str() {
                "kept" => "choose a version with --to; to see the versions, run `oast image list`",
                _ => "decide with `oast operator reconcile`",
            };
            return Err(CliError::failed(message).hint(hint).into());
        }
        None if fleet.good.is_empty() && !fleet.active_rollout.is_empty() => {
            let message = format!("fleet `{name}` has no stable version yet");
            let hint = format!("to stop its rollout, run `oast rollout abort {name}`");
            return Err(CliError::failed(message).hint(hint).into());
        }
        None if fleet.good.is_empty() => {
            let message = format!("fleet `{name}` has never run a version successfully");
            let hint = format!("deploy one with `oast rollout start {name} VERSION`");
            return Err(CliError::failed(message).hint(hint).into());
        }
        None if fleet.previous_good.is_empty() => {
            return Err(CliError::failed(format!(
                "fleet `{name}` has no stable version before {}",
                fleet.good
            ))
            .hint("choose a version with --to; to see the versions, run `oast image list`")
            .into());
        }
        None => fleet.previous_good.clone(),
    };
    // After a change of only settings, the target of a rollback is the running version.
    let is_default = version == fleet.previous_good;
    let is_running = version == fleet.good && version == fleet.target && !is_default;
    if is_running && fleet.active_rollout.is_empty() && fleet.restore.is_empty() {
        print_note(format!(
            "Fleet {name} is already running {version}. To roll it out again: oast rollout start \
             {name} {version}"
        ));
        return Ok(ProcessExit::Ok);
    }
    let now = if !fleet.restore.is_empty() {
        "what it has run since the backup".to_owned()
    } else if fleet.target.is_empty() {
        "nothing".to_owned()
    } else {
        release::release_name(&fleet.target, fleet.target_revision)
    };
    let to = match is_default {
        true => release::release_name(&version, fleet.previous_revision),
        false => version.clone(),
    };
    let instances = match !fleet.active_rollout.is_empty() && version == fleet.good {
        true => "the changed instances".to_owned(),
        false => format_count(fleet.total as usize, "instance"),
    };
    let change = match now == to {
        true => format!("{instances} of fleet {name} back to {to}"),
        false => format!("{instances} of fleet {name} back from {now} to {to}"),
    };
    if !warn_of_irreversible_hook(&fleet, &version) && !is_default {
        control::warn_of_rejections(
            &client,
            v1::PlanRolloutRequest {
                fleet: name.to_owned(),
                version: version.clone(),
                ..v1::PlanRolloutRequest::default()
            },
        )
        .await;
    }
    let active = &fleet.active_rollout;
    let only_stops = !active.is_empty()
        && version == fleet.good
        // A rollout that this one replaced may have changed some.
&& fleet.instances.iter().all(|one| one.version.is_empty() || one.version == fleet.good)
&& super::fetch_rollout(&client, active)
            .await
            .is_ok_and(|open| open.batches.is_empty());
    if only_stops {
        print_note(format!(
            "Rollout {active} has changed no instance, so this only stops it, and fleet {name} keeps running {to}. To leave that release, roll back again."
        ));
    }
    let question = match fleet.active_rollout.as_str() {
        active if only_stops => format!("Stop rollout {active}?"),
        active if active.is_empty() || now == to => format!("Roll {change}?"),
        active => format!("Stop rollout {active} and roll {change}?"),
    };
    if !confirm_action(&question, yes)? {
        return Ok(DECLINED);
    }
    let undoes_settings = is_default && version == fleet.target && active.is_empty();
    let request = v1::BeginRolloutRequest {
        request_id: random::request_id(),
        fleet: name.to_owned(),
        version,
        // An explicit rollback target applies even if it was rolled back before.
        again: true,
        rollback: true,
        plan: String::new(),
        override_reason: String::new(),
        reason: args.reason.clone(),
    };
    let begun = control::begin_rollout(&client, &request).await?;
    if yes && !only_stops {
        print_note(format!("Rolling {change}."));
    }
    // Other secret versions make another revision of the same plain settings.
    let target = release::release_name(&begun.target, begun.target_revision);
    if is_default && begun.target == request.version && target != to {
        print_note(format!(
            "With the secrets that the fleet has now, {to} becomes {target}."
        ));
    }
    let exit = control::follow_begun(&client, output, begun, true, args.detach).await?;
    let has_advice = exit == ProcessExit::Ok && !only_stops && output.is_text();
    if has_advice && undoes_settings {
        print_note(format!(
            "Later runs keep the restored settings, so correct the fleet's file. To try the others again: oast rollout start {name} {} --again",
            request.version
        ));
    } else if has_advice && fleet.frozen.is_none() {
        let question =
            format!("The next run deploys again. Freeze fleet {name} until the fault is fixed?");
        if !yes && ask_yes_no(&question)? == Some(true) {
            let reason = match args.reason.trim() {
                "" => format!("rolled back from {now}"),
                reason => reason.to_owned(),
            };
            control::set_frozen(connect, output, name.to_owned(), Some(&reason)).await?;
            print_note(format!(
                "Abort a waiting rollout that lacks the fix before you run: oast rollout unfreeze {name}"
            ));
            return Ok(exit);
        }
        print_note(format!(
            "The next run deploys again. To hold it until the fault is fixed: oast rollout freeze {name} --reason REASON"
        ));
    }
    Ok(exit)
}

/// Names the irreversible hook that a rollback to this version crosses. Returns whether there is one.
pub fn warn_of_irreversible_hook(fleet: &v1::Fleet, version: &str) -> bool {
    let warning = fleet.rollback_warnings.get(version);
    if let Some(warning) = warning {
        print_note(format!("warning: {}", inline_text(warning)));
    }
    warning.is_some()
}
