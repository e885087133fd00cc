//! Channels and revocations: promote, revert, revoke, restore, delete and instances.

use std::fmt::Write as _;

use oast_daemon::exit::ProcessExit;
use oast_daemon::random;
use oast_proto::v1;

use super::{await_removal, fetch_version_summary};
use crate::client::FarmClient;
use crate::command::fleets::fleet::fetch_fleet;
use crate::command::rollouts::rollout::rollback::warn_of_irreversible_hook;
use crate::context::ConnectArgs;
use crate::fail::CliError;
use crate::json;
use crate::output::{
    DECLINED, OutputArgs, ask_yes_no, can_ask, confirm_action, format_count, format_table,
    print_note, strip_control_sequences,
};

/// Arguments of `oast image promote`.
#[derive(Debug, clap::Args)]
pub struct PromoteImageArgs {
    /// web (the newest), web:3 or web@channel
    #[arg(value_name = "NAME[:V|@CHANNEL]")]
    version: String,
    /// Channel to point to the version
    #[arg(value_name = "CHANNEL")]
    channel: String,
    /// Pin the channel, so that runs no longer move it
    #[arg(long)]
    pin: bool,
    #[command(flatten)]
    connect: ConnectArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// Arguments of `oast image revert`.
#[derive(Debug, clap::Args)]
pub struct RevertArgs {
    /// The channel, such as web@stable
    #[arg(value_name = "NAME@CHANNEL")]
    channel: String,
    /// Pin the channel, so that runs no longer move it
    #[arg(long)]
    pin: bool,
    #[command(flatten)]
    connect: ConnectArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// Arguments of `oast image revoke`.
#[derive(Debug, clap::Args)]
pub struct RevokeImageArgs {
    /// web:3 or web@channel
    #[arg(value_name = "NAME:V|NAME@CHANNEL")]
    version: String,
    /// Reason to record with the revocation
    #[arg(long)]
    reason: String,
    /// Immediately roll back every fleet that runs it to its last stable version
    #[arg(long)]
    rollback: bool,
    /// Skip the confirmation
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    connect: ConnectArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// Arguments of `oast image delete`.
#[derive(Debug, clap::Args)]
pub struct DeleteImageArgs {
    /// A version such as web:3, or a channel such as web@beta
    #[arg(value_name = "NAME:V|NAME@CHANNEL")]
    version: String,
    /// Leave the version's copies in the Azure gallery; for a deleted version, stop deleting them
    #[arg(long)]
    keep_copies: bool,
    /// Skip the confirmation when deleting a channel or gallery copies
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    connect: ConnectArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// One version.
#[derive(Debug, clap::Args)]
pub struct VersionArgs {
    /// web:3 or web@channel
    #[arg(value_name = "NAME:V|NAME@CHANNEL")]
    pub(super) version: String,
    #[command(flatten)]
    pub(super) connect: ConnectArgs,
    #[command(flatten)]
    pub(super) output: OutputArgs,
}

async fn move_channel(
    client: &FarmClient,
    output: OutputArgs,
    mut request: v1::MoveChannelRequest,
) -> anyhow::Result<ProcessExit> {
    let place = format!("{}@{}", request.image, request.channel);
    let moved = loop {
        let moved = client
            .call(|member| {
                let request = request.clone();
                async move { member.images().move_channel(request).await }
            })
            .await?;
        for warning in &moved.warnings {
            print_note(format!("warning: {}", strip_control_sequences(warning)));
        }
        if !moved.needs_confirmation {
            break moved;
        }
        if !confirm_action(
            &format!("Point {place} to {} anyway?", moved.version),
            false,
        )? {
            return Ok(DECLINED);
        }
        request.ask_first = false;
    };
    let mut text = format!("{place} points to {}\n", moved.version);
    for line in &moved.fleets {
        let _ = writeln!(text, "  {}", strip_control_sequences(line));
    }
    output.one(&place, &json::MoveChannelResponse::from(moved), || text)?;
    Ok(ProcessExit::Ok)
}

/// Points a channel to a version.
pub async fn promote_version(args: &PromoteImageArgs) -> anyhow::Result<ProcessExit> {
    let client = args.connect.client()?;
    let version = fetch_version_summary(&client, &args.version).await?.version;
    let (image, number) = version.rsplit_once(':').unwrap_or((&version, "0"));
    let request = v1::MoveChannelRequest {
        request_id: random::request_id(),
        image: image.to_owned(),
        channel: args.channel.clone(),
        number: number.parse().unwrap_or(0),
        pinned: args.pin,
        ask_first: can_ask(),
    };
    move_channel(&client, args.output, request).await
}

/// Points a channel to its previous version.
pub async fn revert_channel(args: &RevertArgs) -> anyhow::Result<ProcessExit> {
    let Some((image, channel)) = args.channel.split_once('@') else {
        let message = format!("`{}` is not a valid channel reference", args.channel);
        return Err(CliError::usage(message)
            .hint("use IMAGE@CHANNEL, such as web@stable")
            .into());
    };
    let client = args.connect.client()?;
    let request = v1::MoveChannelRequest {
        request_id: random::request_id(),
        image: image.to_owned(),
        channel: channel.to_owned(),
        number: 0,
        pinned: args.pin,
        ask_first: can_ask(),
    };
    move_channel(&client, args.output, request).await
}

/// Warns that an image's name stands for one version, where a user may mean all of them.
pub(super) fn warn_if_bare_name(given: &str, version: &str) {
    if !given.contains([':', '@']) {
        print_note(format!(
            "warning: `{given}` means only its newest version, {version}; `oast image list {given}` shows all"
        ));
    }
}

/// Revokes a version and lists where it runs.
pub async fn revoke_version(args: &RevokeImageArgs) -> anyhow::Result<ProcessExit> {
    let client = args.connect.client()?;
    let version = fetch_version_summary(&client, &args.version).await?.version;
    warn_if_bare_name(&args.version, &version);
    let question = match args.rollback {
        true => format!("Revoke {version}, and roll back the fleets that run it?"),
        false => format!("Revoke {version}, and block new builds and rollouts from it?"),
    };
    if !confirm_action(&question, args.yes)? {
        return Ok(DECLINED);
    }
    let request = v1::RevokeVersionRequest {
        request_id: random::request_id(),
        version: version.clone(),
        reason: args.reason.clone(),
        restore: false,
    };
    let revoked = client
        .call(|member| {
            let request = request.clone();
            async move { member.images().revoke_version(request).await }
        })
        .await?;
    let fleets = revoked.fleets.clone();
    let mut text = match revoked.versions.as_slice() {
        [] => format!("{version} is already revoked\n"),
        versions => format!("revoked: {}\n", versions.join(", ")),
    };
    if !revoked.other_teams.is_empty() {
        let teams = revoked.other_teams.join(", ");
        let _ = writeln!(
            text,
            "also revoked: versions owned by {}",
            strip_control_sequences(&teams)
        );
    }
    text.push_str(&render_affected_fleets(&fleets));
    if !revoked.unseen.is_empty() {
        let _ = writeln!(text, "{UNSEARCHED_LABEL}: {}", revoked.unseen.join(", "));
    }
    output_of(args.output, &version, revoked, text)?;
    let mut exit = ProcessExit::Ok;
    for fleet in &fleets {
        if !fleet.other_team.is_empty() {
            print_note(format!(
                "Fleet {} is still running this version: ask team {} to roll back or rebuild.",
                fleet.fleet, fleet.other_team
            ));
            continue;
        }
        if fleet.back_to.is_empty() {
            print_note(format!(
                "Fleet {} has no stable version to return to; roll out a new version.",
                fleet.fleet
            ));
            continue;
        }
        let record = fetch_fleet(&client, &fleet.fleet).await;
        let crosses_hook =
            record.is_ok_and(|record| warn_of_irreversible_hook(&record, &fleet.back_to));
        if !args.rollback {
            print_note(format!(
                "To roll back: oast rollout rollback {} --to {}",
                fleet.fleet, fleet.back_to
            ));
            continue;
        }
        let question = format!("Roll fleet {} back anyway?", fleet.fleet);
        if crosses_hook && !args.yes && ask_yes_no(&question)? != Some(true) {
            print_note(format!(
                "Fleet {} keeps running the revoked version.",
                fleet.fleet
            ));
            exit = DECLINED;
            continue;
        }
        let request = v1::BeginRolloutRequest {
            request_id: random::request_id(),
            fleet: fleet.fleet.clone(),
            version: fleet.back_to.clone(),
            again: true,
            rollback: true,
            plan: String::new(),
            override_reason: String::new(),
            reason: args.reason.clone(),
        };
        let begin_result = client
            .call(|member| {
                let request = request.clone();
                async move { member.fleets().begin_rollout(request).await }
            })
            .await;
        if let Err(status) = begin_result {
            print_note(format!(
                "The rollback of {} was not accepted: {}",
                fleet.fleet,
                status.message()
            ));
            exit = ProcessExit::Failed;
        } else {
            print_note(format!(
                "{} is rolling back to {}",
                fleet.fleet, fleet.back_to
            ));
        }
    }
    Ok(exit)
}

fn output_of(
    output: OutputArgs,
    version: &str,
    revoked: v1::RevokeVersionResponse,
    text: String,
) -> anyhow::Result<()> {
    output.one(version, &json::RevokeVersionResponse::from(revoked), || {
        text
    })?;
    Ok(())
}

/// Undoes a revocation.
pub async fn restore_version(args: &VersionArgs) -> anyhow::Result<ProcessExit> {
    let client = args.connect.client()?;
    let request = v1::RevokeVersionRequest {
        request_id: random::request_id(),
        version: args.version.clone(),
        reason: String::new(),
        restore: true,
    };
    let restored = client
        .call(|member| {
            let request = request.clone();
            async move { member.images().revoke_version(request).await }
        })
        .await?;
    let text = format!("{} can be used again\n", args.version);
    output_of(args.output, &args.version, restored, text)?;
    if args.output.is_text() {
        print_note(
            "Where it is a fleet's stable version, repairs return instances to it, unless the fleet \
             sets `drift: report`. `oast fleet list` shows those that have drifted.",
        );
    }
    Ok(ProcessExit::Ok)
}

/// What precedes the fleets that a search for instances cannot answer for.
pub(super) const UNSEARCHED_LABEL: &str = "Instance state or image contents unknown";

/// Lists the instances that run a version.
pub async fn list_version_instances(args: &VersionArgs) -> anyhow::Result<ProcessExit> {
    let client = args.connect.client()?;
    let request = v1::FindInstancesRequest {
        version: args.version.clone(),
        package: String::new(),
    };
    let response = client
        .call(|member| {
            let request = request.clone();
            async move { member.images().find_instances(request).await }
        })
        .await?;
    let mut text = match response.fleets.is_empty() {
        true => format!("No known instance runs {}.\n", args.version),
        false => render_affected_fleets(&response.fleets),
    };
    if !response.unseen.is_empty() {
        let _ = writeln!(text, "{UNSEARCHED_LABEL}: {}", response.unseen.join(", "));
    }
    args.output.one(
        &args.version,
        &json::FindInstancesResponse::from(response),
        || text,
    )?;
    Ok(ProcessExit::Ok)
}

/// Deletes a version or a channel.
pub async fn delete_version_or_channel(args: &DeleteImageArgs) -> anyhow::Result<ProcessExit> {
    let client = args.connect.client()?;
    if let Some((image, channel)) = args.version.split_once('@') {
        let version = fetch_version_summary(&client, &args.version).await?;
        return delete_channel(&client, args, (image, channel), version).await;
    }
    let version = match fetch_version_summary(&client, &args.version).await {
        // Its copies may still be waiting for their deletion.
        Err(status) if args.keep_copies && status.code() == tonic::Code::NotFound => {
            v1::ImageVersion {
                version: args.version.clone(),
                ..v1::ImageVersion::default()
            }
        }
        found => found?,
    };
    let id = version.version.clone();
    warn_if_bare_name(&args.version, &id);
    let copy = strip_control_sequences(&version.deletable_copy);
    // Scripts have no terminal, and are not asked.
    if !args.keep_copies && !args.yes && !copy.is_empty() && can_ask() {
        let question = format!(
            "Delete {id}, and its Azure gallery version {copy} with all replicas? (--keep-copies leaves those)"
        );
        if !confirm_action(&question, false)? {
            return Ok(DECLINED);
        }
    }
    let request = v1::DeleteVersionRequest {
        request_id: random::request_id(),
        version: id.clone(),
        keep_copies: args.keep_copies,
        delete_copies: !args.keep_copies,
    };
    let deleted = client
        .call(|member| {
            let request = request.clone();
            async move { member.images().delete_version(request).await }
        })
        .await?;
    let text = format!("{id} was deleted\n");
    args.output
        .one(&id, &json::ImageVersion::from(version), || text)?;
    let image = id.split(':').next().unwrap_or_default();
    match deleted.copies.as_str() {
        "none" => {}
        "deleting" => {
            if await_removal(&client, image, Some(&id)).await? {
                print_note("Its gallery copies were deleted.");
            }
        }
        _ if args.keep_copies => {
            print_note("Its gallery copies are kept; Oast does not track them.")
        }
        _ => print_note(
            "Any gallery copies are kept, because it was published before version 0.2. Delete them in Azure if nothing uses them.",
        ),
    }
    print_note(
        "Its files stay in the store until garbage collection; see `oast operator store collect`.",
    );
    Ok(ProcessExit::Ok)
}

async fn delete_channel(
    client: &FarmClient,
    args: &DeleteImageArgs,
    (image, channel): (&str, &str),
    mut version: v1::ImageVersion,
) -> anyhow::Result<ProcessExit> {
    let (place, target_version) = (&args.version, version.version.clone());
    let question = format!("Delete channel {place}, which points to {target_version}?");
    if !confirm_action(&question, args.yes)? {
        return Ok(DECLINED);
    }
    let request = v1::DeleteChannelRequest {
        request_id: random::request_id(),
        image: image.to_owned(),
        channel: channel.to_owned(),
    };
    client
        .call(|member| {
            let request = request.clone();
            async move { member.images().delete_channel(request).await }
        })
        .await?;
    version.channels.retain(|other| other != channel);
    let text = format!("channel {place} was deleted; {target_version} is kept\n");
    args.output
        .one(place, &json::ImageVersion::from(version), || text)?;
    Ok(ProcessExit::Ok)
}

fn render_affected_fleets(fleets: &[v1::AffectedFleet]) -> String {
    if fleets.is_empty() {
        return String::new();
    }
    let rows = fleets.iter().map(|fleet| {
        [
            fleet.fleet.clone(),
            format_count(fleet.instances.len(), "instance"),
            fleet.instances.join(", "),
            fleet.back_to.clone(),
        ]
    });
    format_table(["FLEET", "RUNNING ON", "NAMES", "ROLLBACK TO"], rows)
}
