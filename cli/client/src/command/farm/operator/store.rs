//! `oast operator store`: the state of the shared folders, freeing space, and accepting new ones.

pub mod check;
mod migrate;

use anyhow::Context as _;
use oast_daemon::exit::ProcessExit;
use oast_daemon::random;
use oast_model::units::TimeSpan;
use oast_proto::v1;
use serde_json::json;

use crate::client::FarmClient;
use crate::context::ConnectArgs;
use crate::output::{
    DECLINED, OutputArgs, confirm_action, format_bytes, format_table, or_dash, print_note,
};

#[derive(Clone, Debug, clap::Subcommand)]
pub enum StoreCommand {
    /// Show the store's identity and free space, and its state on each member
    Status,
    /// Delete unreferenced artifacts and unpublished cached layers now
    Collect {
        /// Keep objects that are newer than this; a shorter time can break an upload in progress [default: 10m]
        #[arg(long, value_name = "DURATION")]
        older_than: Option<TimeSpan>,
        /// Skip the confirmation
        #[arg(long)]
        yes: bool,
    },
    /// Find missing and damaged objects, and report what they affect
    Check {
        /// Read and verify every byte, instead of only checking that each object exists
        #[arg(long)]
        read_all: bool,
    },
    /// Move the store from its directory to a storage account while the farm runs
    Migrate(migrate::MigrateArgs),
    /// Use the mounted directories or the configured account after the original store was lost
    Accept {
        /// Skip the confirmation
        #[arg(long)]
        yes: bool,
    },
    /// Make this cluster the owner of the farm's container, after a recovery or a snapshot restore
    ///
    /// The previous owner stops using the container within a minute.
    TakeOver {
        /// Skip the confirmation
        #[arg(long)]
        yes: bool,
    },
}

pub async fn run(
    command: StoreCommand,
    connect: &ConnectArgs,
    output: OutputArgs,
) -> anyhow::Result<ProcessExit> {
    let client = connect.client()?;
    match command {
        StoreCommand::Status => show_store_status(&client, output).await?,
        StoreCommand::Collect { older_than, yes } => {
            super::reconcile::warn_of_missed_fleets(&client).await;
            let question =
                "Delete unreferenced artifacts? Finished runs may no longer be retryable.";
            if !confirm_action(question, yes)? {
                return Ok(DECLINED);
            }
            collect_garbage(&client, output, older_than).await?;
        }
        StoreCommand::Check { read_all } => return check::run(&client, output, read_all).await,
        StoreCommand::Migrate(args) => return migrate::run(&client, output, &args).await,
        StoreCommand::Accept { yes } => {
            let question = "Accept the leader's store? Objects missing from it will be lost, and \
                any artifacts that this farm does not use will be deleted from it.";
            if !confirm_action(question, yes)? {
                return Ok(DECLINED);
            }
            accept_store(&client, output, false).await?;
        }
        StoreCommand::TakeOver { yes } => {
            let question = "Take over the container? Its current owner will lose access, and any \
                artifacts that this cluster does not use will be deleted from it.";
            if !confirm_action(question, yes)? {
                return Ok(DECLINED);
            }
            accept_store(&client, output, true).await?;
        }
    }
    Ok(ProcessExit::Ok)
}

async fn show_store_status(client: &FarmClient, output: OutputArgs) -> anyhow::Result<()> {
    let call = client.call(|member| async move {
        let request = v1::GetStoreStatusRequest {};
        member.operator().get_store_status(request).await
    });
    let response = call.await?;
    let folders = response.folders.iter().map(|folder| {
        json!({
            "name": folder.name,
            "id": folder.id,
            "state": folder.state,
            "problem": folder.problem,
            "freeBytes": folder.free_bytes,
            "account": folder.account,
        })
    });
    let members = response.members.iter();
    let members = members.map(|one| json!({ "member": one.member, "state": one.state }));
    let value = json!({
        "member": response.member,
        "folders": folders.collect::<Vec<_>>(),
        "members": members.collect::<Vec<_>>(),
    });
    let id = response.folders.first().map_or("", |folder| &folder.id);
    output.one(id, &value, || {
        let folders = response.folders.iter().map(|folder| {
            let free = or_dash(&folder.free_bytes.map(format_bytes).unwrap_or_default());
            [folder.name.clone(), free, or_dash(&folder.id)]
        });
        let members = response.members.iter();
        let members = members.map(|one| [one.member.to_string(), one.state.clone()]);
        let place = match response.folders.first() {
            Some(one) if !one.account.is_empty() => {
                format_table(["ACCOUNT", "ID"], [[one.account.clone(), or_dash(&one.id)]])
            }
            _ => format_table(["DIRECTORY", "FREE", "ID"], folders),
        };
        format!("{place}\n{}", format_table(["MEMBER", "STORE"], members))
    })?;
    for folder in &response.folders {
        if output.is_text() && !folder.problem.is_empty() {
            print_note(format!("Member {}: {}", response.member, folder.problem));
        }
    }
    Ok(())
}

async fn collect_garbage(
    client: &FarmClient,
    output: OutputArgs,
    older_than: Option<TimeSpan>,
) -> anyhow::Result<()> {
    let millis = |age: TimeSpan| u64::try_from(age.duration().as_millis()).unwrap_or(u64::MAX);
    let older_than_ms = older_than.map(millis);
    let opened = client.open(|member| async move {
        let request = v1::CollectStoreRequest { older_than_ms };
        member.operator().collect_store(request).await
    });
    let (mut stream, _) = opened.await?;
    let summary = stream.message().await?;
    let summary = summary
        .context("the member stopped before the operation finished; run the command again")?;
    let value = json!({
        "removedFiles": summary.removed_files,
        "removedBytes": summary.removed_bytes,
        "deferredBytes": summary.deferred_bytes,
    });
    output.one(&summary.removed_bytes.to_string(), &value, || {
        format!("Freed {}.\n", format_bytes(summary.removed_bytes))
    })?;
    if output.is_text() && summary.deferred_bytes > 0 {
        print_note(format!(
            "Running tasks may be using another {}. Wait for them to finish or cancel their \
             runs, then run this command again.",
            format_bytes(summary.deferred_bytes)
        ));
    }
    Ok(())
}

async fn accept_store(
    client: &FarmClient,
    output: OutputArgs,
    take_over: bool,
) -> anyhow::Result<()> {
    let request_id = random::request_id();
    let call = client.call(|member| {
        let request_id = request_id.clone();
        async move {
            let request = v1::AcceptStoreRequest {
                request_id,
                take_over,
            };
            member.operator().accept_store(request).await
        }
    });
    let accepted = call.await?;
    let value = json!({ "id": accepted.id, "changed": accepted.changed });
    output.one(&accepted.id, &value, || match accepted.changed {
        true if take_over => format!("Took over the store {}.\n", accepted.id),
        true => format!("Accepted the store {}.\n", accepted.id),
        false => format!("The farm already uses the store {}.\n", accepted.id),
    })?;
    Ok(())
}
