//! `oast resource`: lists, shows, exports and deletes resources created by `oast apply`.

use std::time::Duration;

use oast_daemon::clock::{Clock, SystemClock};
use oast_daemon::exit::ProcessExit;
use oast_daemon::random;
use oast_model::names::scoped::{self, NameLookup};
use oast_proto::v1;

use super::block_on;
use super::teams::reorganize::{MoveResourceArgs, move_resource};
use crate::client::FarmClient;
use crate::context::ConnectArgs;
use crate::fail::CliError;
use crate::json;
use crate::output::{
    DECLINED, OutputArgs, confirm_action, format_table, print_note, strip_control_sequences,
};

mod export;

/// How long `delete` waits for a fleet's scale sets to be deleted.
const TEARDOWN_MAX: Duration = Duration::from_secs(15 * 60);
/// How often it checks whether they are gone.
const TEARDOWN_POLL: Duration = Duration::from_secs(1);

/// List, show and delete resources created by `oast apply`
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    command: ResourceCommand,
    #[command(flatten)]
    connect: ConnectArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Debug, clap::Subcommand)]
enum ResourceCommand {
    /// List fleets, repositories and teams
    List {
        /// Only this kind
        #[arg(value_enum)]
        kind: Option<KindArgument>,
    },
    /// Print a resource as YAML for `oast apply`
    Show {
        /// Resource kind
        #[arg(value_enum)]
        kind: KindArgument,
        /// Resource name
        name: String,
    },
    /// Print all resources, or those of --team, as YAML for `oast apply`
    Export(export::ExportArgs),
    /// Delete a resource
    Delete {
        /// Resource kind
        #[arg(value_enum)]
        kind: KindArgument,
        /// Resource name
        name: String,
        /// Skip the confirmation
        #[arg(long)]
        yes: bool,
    },
    /// Move a repository, image or fleet to another team without restarting instances
    Move(MoveResourceArgs),
    /// Free the name of a deleted hosted repository or fleet, or delete an image and all its versions
    Release {
        /// The kind of object
        #[arg(value_enum)]
        kind: ReleaseArgument,
        /// Name of the image or fleet, or the NAME in `farm:NAME`
        name: String,
        /// Leave the image's copies in the Azure gallery
        #[arg(long)]
        keep_copies: bool,
        /// Skip the confirmation
        #[arg(long)]
        yes: bool,
    },
}

/// A kind of name that stays with its team until it is released.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum ReleaseArgument {
    /// A hosted repository. Members keep its data as `NAME.released-*`.
    Repository,
    /// An image whose versions no fleet, run or other image uses.
    Image,
    /// A deleted fleet that was moved or whose provider no longer exists, or a fleet that a restore has lost. Its scale sets and disks are not deleted.
    Fleet,
}

/// A kind of resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum KindArgument {
    /// A group of instances that run an image.
    #[value(alias = "fleets", alias = "Fleet")]
    Fleet,
    /// A Git repository that contains pipelines.
    #[value(alias = "repositories", alias = "repo", alias = "Repository")]
    Repository,
    /// The owner of fleets and repositories.
    #[value(alias = "teams", alias = "Team")]
    Team,
}

impl KindArgument {
    fn word(self) -> &'static str {
        match self {
            KindArgument::Fleet => "Fleet",
            KindArgument::Repository => "Repository",
            KindArgument::Team => "Team",
        }
    }
}

/// Lists, shows or deletes resources.
pub fn run(args: &Args) -> anyhow::Result<ProcessExit> {
    let (connect, output) = (&args.connect, args.output);
    block_on(async {
        match &args.command {
            ResourceCommand::List { kind } => list_resources(connect, output, *kind).await,
            ResourceCommand::Show { kind, name } => {
                show_resource(connect, output, *kind, name).await
            }
            ResourceCommand::Export(args) => export::run(args, connect, output).await,
            ResourceCommand::Delete { kind, name, yes } => {
                delete_resource(connect, *kind, name, *yes).await
            }
            ResourceCommand::Move(asked) => move_resource(connect, output, asked).await,
            ResourceCommand::Release {
                kind,
                name,
                keep_copies,
                yes,
            } => release_name(connect, *kind, name, *keep_copies, *yes).await,
        }
    })
}

pub(super) async fn fetch_resources(
    client: &FarmClient,
    kind: Option<KindArgument>,
) -> Result<Vec<json::Resource>, tonic::Status> {
    let request = v1::ListResourcesRequest {
        kind: kind.map_or(String::new(), |kind| kind.word().to_owned()),
    };
    let response = client
        .call(|member| {
            let request = request.clone();
            async move { member.resources().list_resources(request).await }
        })
        .await?;
    Ok(response
        .resources
        .into_iter()
        .map(json::Resource::from)
        .collect())
}

/// Whether a resource belongs to the team that has or had this name.
pub(super) fn belongs_to(resource: &json::Resource, team: &str) -> bool {
    resource.team == team || resource.former_team_names.iter().any(|name| name == team)
}

/// The present name of the team that has or had this one. An unknown name is returned unchanged.
pub(super) fn current_team<'a>(stored: &'a [json::Resource], team: &'a str) -> &'a str {
    let own = stored.iter().find(|one| belongs_to(one, team));
    own.map_or(team, |one| &one.team)
}

/// Lists resources.
pub async fn list_resources(
    connect: &ConnectArgs,
    output: OutputArgs,
    kind: Option<KindArgument>,
) -> anyhow::Result<ProcessExit> {
    let client = connect.client()?;
    let mut resources = fetch_resources(&client, kind).await?;
    if let Some(team) = connect.explicit_team() {
        resources.retain(|resource| belongs_to(resource, &team));
    }
    let empty = "There are no resources yet. Create them with `oast apply -f FILE`.";
    output.list(
        &resources,
        |resource| &resource.name,
        empty,
        |resources| {
            let rows = resources.iter().map(|resource| {
                [
                    resource.kind.clone(),
                    resource.name.clone(),
                    resource.team.clone(),
                    resource.revision.to_string(),
                ]
            });
            format_table(["KIND", "NAME", "TEAM", "REVISION"], rows)
        },
    )?;
    resources.iter().for_each(print_warnings);
    Ok(ProcessExit::Ok)
}

fn print_warnings(resource: &json::Resource) {
    if !resource.poll_error.is_empty() {
        let (name, error) = (
            &resource.name,
            strip_control_sequences(&resource.poll_error),
        );
        print_note(format!(
            "warning: the last poll of repository {name} failed: {error}"
        ));
    }
    for warning in resource.warnings.iter().chain(&resource.delivery_problems) {
        let (name, warning) = (&resource.name, strip_control_sequences(warning));
        let kind = resource.kind.to_lowercase();
        print_note(format!("warning: {kind} {name}: {warning}"));
    }
}

/// Shows a resource.
pub async fn show_resource(
    connect: &ConnectArgs,
    output: OutputArgs,
    kind: KindArgument,
    name: &str,
) -> anyhow::Result<ProcessExit> {
    let client = connect.client()?;
    let mut resources = fetch_resources(&client, Some(kind)).await?;
    let is_scoped = !matches!(kind, KindArgument::Team) && !name.contains('/');
    if let Some(team) = connect.team()?.filter(|_| is_scoped)
        && (connect.has_team_flag()
            || resources
                .iter()
                .any(|one| belongs_to(one, &team) && scoped::strip_team(&one.name) == name))
    {
        resources.retain(|resource| belongs_to(resource, &team));
    }
    let (prefix, bare) = scoped::split_team(name);
    // The name of a team, or the team in a name, may be a former one.
    let target = resources.iter().find(|one| match kind {
        KindArgument::Team => belongs_to(one, name),
        _ => {
            scoped::strip_team(&one.name) == bare
                && prefix.is_some_and(|team| belongs_to(one, team))
        }
    });
    let target = target.map_or(name, |one| one.name.as_str());
    let visible = resources
        .iter()
        .map(|resources| (&*resources.name, &*resources.team));
    let key = match scoped::resolve_name(target, visible, false) {
        // After a rename or a move, a key can begin with another name than that of its team.
        _ if resources.iter().any(|one| one.name == target) => Some(target.to_owned()),
        NameLookup::Found(key) => Some(key),
        NameLookup::Missing => None,
        NameLookup::Choices(choices) => {
            let word = kind.word().to_lowercase();
            return Err(CliError::usage(scoped::describe_choices(&word, name, &choices)).into());
        }
    };
    match resources
        .into_iter()
        .find(|resource| Some(&resource.name) == key.as_ref())
    {
        Some(resource) => {
            output.one(name, &resource, || resource.document.clone())?;
            print_warnings(&resource);
            Ok(ProcessExit::Ok)
        }
        None => Err(CliError::new(
            ProcessExit::NotFound,
            format!("there is no {} `{name}`", kind.word()),
        )
        .hint(format!(
            "run `oast resource list {}` to see what exists",
            kind.word().to_lowercase()
        ))
        .into()),
    }
}

async fn delete_resource(
    connect: &ConnectArgs,
    kind: KindArgument,
    name: &str,
    yes: bool,
) -> anyhow::Result<ProcessExit> {
    let client = connect.client()?;
    if !confirm_action(&format!("Delete {} {name}?", kind.word()), yes)? {
        return Ok(DECLINED);
    }
    let deleted = send_delete(&client, kind.word(), name, false).await?;
    if matches!(kind, KindArgument::Fleet) {
        await_teardown(&client, name).await?;
    }
    print_note(format!("{} {name} was deleted.", kind.word()));
    if matches!(kind, KindArgument::Fleet) {
        print_note("Any secrets that were set for this fleet will be deleted with it.");
    }
    print_leftovers(&deleted);
    Ok(ProcessExit::Ok)
}

/// Waits until a deleted fleet's scale sets are gone, and the fleet with them.
pub(super) async fn await_teardown(client: &FarmClient, name: &str) -> anyhow::Result<()> {
    let deadline = SystemClock.monotonic() + TEARDOWN_MAX;
    let mut is_announced = false;
    loop {
        let found = super::fleets::fleet::fetch_fleet(client, name).await;
        let Some(fleet) = fleet_in_teardown(found)? else {
            return Ok(());
        };
        let hint = format!(
            "run `oast fleet show {name}` to see why, or `oast resource release fleet {name}` to \
             abandon the scale sets"
        );
        if SystemClock.monotonic() >= deadline {
            let message = format!("the scale sets of fleet {} still exist", fleet.name);
            return Err(CliError::new(ProcessExit::TimedOut, message)
                .hint(hint)
                .into());
        }
        if !std::mem::replace(&mut is_announced, true) {
            print_note(format!("Deleting its scale sets. If that stalls, {hint}."));
        }
        SystemClock.sleep(TEARDOWN_POLL).await;
    }
}

/// `None` if the name now means no fleet, or another one. Any other error leaves that open.
fn fleet_in_teardown(
    found: Result<v1::Fleet, tonic::Status>,
) -> Result<Option<v1::Fleet>, tonic::Status> {
    use tonic::Code::{NotFound, PermissionDenied};
    match found {
        Ok(fleet) => Ok(fleet.deleting.then_some(fleet)),
        Err(status) if matches!(status.code(), NotFound | PermissionDenied) => Ok(None),
        Err(status) => Err(status),
    }
}

async fn release_name(
    connect: &ConnectArgs,
    kind: ReleaseArgument,
    name: &str,
    keep_copies: bool,
    yes: bool,
) -> anyhow::Result<ProcessExit> {
    if keep_copies && kind != ReleaseArgument::Image {
        return Err(CliError::usage("--keep-copies applies only to an image").into());
    }
    let client = connect.client()?;
    if keep_copies {
        check_keeps_copies(&client).await?;
    }
    let (kind, question) = match kind {
        ReleaseArgument::Repository => (
            "HostedRepository",
            format!("Archive the history of farm:{name} and free its name?"),
        ),
        ReleaseArgument::Image if keep_copies => (
            "Image",
            format!(
                "Delete every version of image {name}, leave its Azure gallery copies, and free its name?"
            ),
        ),
        ReleaseArgument::Image => (
            "Image",
            format!(
                "Delete every version of image {name}, including the Azure gallery copies of those \
                 published with version 0.2 or later, and free its name?"
            ),
        ),
        ReleaseArgument::Fleet => (
            "DeletedFleet",
            format!(
                "Forget fleet {name}, let its images expire, and leave its scale sets and data disks in \
                 place at the provider?"
            ),
        ),
    };
    if !confirm_action(&question, yes)? {
        return Ok(DECLINED);
    }
    let released = send_delete(&client, kind, name, !keep_copies).await?;
    print_note(format!("Any team may now use the name {name}."));
    if kind == "Image" {
        super::images::image::await_removal(&client, name, None).await?;
    }
    print_leftovers(&released);
    Ok(ProcessExit::Ok)
}

/// An earlier member would not understand the request, and delete the copies.
async fn check_keeps_copies(client: &FarmClient) -> anyhow::Result<()> {
    let call = client.call(|member| async move {
        member
            .operator()
            .get_version(v1::GetVersionRequest {})
            .await
    });
    let needed = oast_model::feature::Feature::StoredDefaults.cluster_version();
    if call.await?.version >= needed {
        return Ok(());
    }
    let message = format!("--keep-copies requires cluster version {needed}");
    let hint =
        "upgrade every member, or delete each version with `oast image delete --keep-copies`";
    Err(CliError::failed(message).hint(hint).into())
}

pub(super) fn print_leftovers(deleted: &v1::DeleteResourceResponse) {
    for leftover in &deleted.leftovers {
        print_note(strip_control_sequences(leftover));
    }
}

async fn send_delete(
    client: &FarmClient,
    kind: &str,
    name: &str,
    delete_copies: bool,
) -> Result<v1::DeleteResourceResponse, tonic::Status> {
    let request = v1::DeleteResourceRequest {
        request_id: random::request_id(),
        kind: kind.to_owned(),
        name: name.to_owned(),
        delete_copies,
    };
    let deleted = client
        .call(|member| {
            let request = request.clone();
            async move { member.resources().delete_resource(request).await }
        })
        .await?;
    for warning in &deleted.warnings {
        print_note(format!("warning: {}", strip_control_sequences(warning)));
    }
    Ok(deleted)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_missing_fleet_ends_the_wait_for_its_teardown() {
        use tonic::Code::{DeadlineExceeded, Internal, NotFound, Unauthenticated};
        let after = |code: tonic::Code| fleet_in_teardown(Err(tonic::Status::new(code, "")));
        assert!(matches!(after(NotFound), Ok(None)));
        for code in [DeadlineExceeded, Internal, Unauthenticated] {
            assert!(after(code).is_err(), "{code}");
        }
    }
}
