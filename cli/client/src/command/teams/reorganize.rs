//! `oast team rename` and `oast resource move`: show what would change, ask, and change it.

use oast_daemon::exit::ProcessExit;
use oast_daemon::random;
use oast_proto::v1;

use crate::client::FarmClient;
use crate::context::ConnectArgs;
use crate::json;
use crate::output::{DECLINED, OutputArgs, confirm_action, print_note, strip_control_sequences};

/// A team and its new name.
#[derive(Debug, clap::Args)]
pub struct RenameTeamArgs {
    /// The team's current name
    name: String,
    /// Its new name
    new_name: String,
    #[command(flatten)]
    consent: ConsentArgs,
}

/// An object and its new team.
#[derive(Debug, clap::Args)]
pub struct MoveResourceArgs {
    /// The kind of object
    #[arg(value_enum)]
    kind: MovableArgument,
    /// NAME or TEAM/NAME
    name: String,
    /// Destination team
    #[arg(long, value_name = "TEAM")]
    to: String,
    #[command(flatten)]
    consent: ConsentArgs,
}

#[derive(Clone, Copy, Debug, clap::Args)]
struct ConsentArgs {
    /// Only show what would change
    #[arg(long)]
    dry_run: bool,
    /// Skip the confirmation
    #[arg(long)]
    yes: bool,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum MovableArgument {
    /// A Repository, with its hosted history and the secrets that only it uses.
    #[value(alias = "repo", alias = "Repository")]
    Repository,
    /// An image, with the fleets that run it.
    #[value(alias = "Image")]
    Image,
    /// A fleet, with its secrets, its images and their other fleets.
    #[value(alias = "Fleet")]
    Fleet,
}

/// Renames a team.
pub async fn rename_team(
    connect: &ConnectArgs,
    output: OutputArgs,
    args: &RenameTeamArgs,
) -> anyhow::Result<ProcessExit> {
    let client = &connect.client()?;
    let send = |validate_only| {
        let request = v1::RenameTeamRequest {
            request_id: random::request_id(),
            team: args.name.clone(),
            new_name: args.new_name.clone(),
            validate_only,
        };
        send_rename(client, request)
    };
    let question = format!("Rename team {} to {}?", args.name, args.new_name);
    confirm_and_reorganize(output, args.consent, &args.new_name, &question, send).await
}

/// Moves a repository, image or fleet to another team.
pub async fn move_resource(
    connect: &ConnectArgs,
    output: OutputArgs,
    args: &MoveResourceArgs,
) -> anyhow::Result<ProcessExit> {
    let client = &connect.client()?;
    let kind = match args.kind {
        MovableArgument::Repository => "Repository",
        MovableArgument::Image => "Image",
        MovableArgument::Fleet => "Fleet",
    };
    let send = |validate_only| {
        let request = v1::MoveResourceRequest {
            request_id: random::request_id(),
            kind: kind.to_owned(),
            name: args.name.clone(),
            to_team: args.to.clone(),
            validate_only,
        };
        send_move(client, request)
    };
    let question = format!("Move all of these to team {}?", args.to);
    confirm_and_reorganize(output, args.consent, &args.name, &question, send).await
}

async fn send_rename(
    client: &FarmClient,
    request: v1::RenameTeamRequest,
) -> Result<v1::Reorganized, tonic::Status> {
    let sent = client.call(|member| {
        let request = request.clone();
        async move { member.resources().rename_team(request).await }
    });
    sent.await
}

async fn send_move(
    client: &FarmClient,
    request: v1::MoveResourceRequest,
) -> Result<v1::Reorganized, tonic::Status> {
    let sent = client.call(|member| {
        let request = request.clone();
        async move { member.resources().move_resource(request).await }
    });
    sent.await
}

/// `send` makes the call, and is told whether it only validates.
async fn confirm_and_reorganize<F: Future<Output = Result<v1::Reorganized, tonic::Status>>>(
    output: OutputArgs,
    consent: ConsentArgs,
    name: &str,
    question: &str,
    send: impl Fn(bool) -> F,
) -> anyhow::Result<ProcessExit> {
    let plan = json::Reorganized::from(send(true).await?);
    output.one(name, &plan, || {
        let lines = plan
            .changes
            .iter()
            .map(|line| format!("{}\n", strip_control_sequences(line)));
        lines.collect()
    })?;
    if plan.changes.is_empty() {
        print_note("Nothing to change.");
        return Ok(ProcessExit::Ok);
    }
    for line in &plan.notes {
        print_note(strip_control_sequences(line));
    }
    if consent.dry_run {
        print_note("Nothing was changed.");
        return Ok(ProcessExit::Ok);
    }
    if !confirm_action(question, consent.yes)? {
        return Ok(DECLINED);
    }
    send(false).await?;
    print_note("Done. No instances were restarted.");
    Ok(ProcessExit::Ok)
}
