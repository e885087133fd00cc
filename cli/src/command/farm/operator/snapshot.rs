//! `oast operator snapshot`: backs up and restores the ledger.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;

use anyhow::Context as _;
use oast_client::client::is_retryable;
use oast_client::command::farm::operator::snapshot::SnapshotCommand;
use oast_client::context::ConnectArgs;
use oast_client::fail::CliError;
use oast_client::output::{OutputArgs, format_facts, print_note};
use oast_coordinator::operations::inspect::{BackupContents, inspect_backup};
use oast_coordinator::operations::restore::{RestorePlan, hold_notice, restore_member};
use oast_daemon::clock::SystemClock;
use oast_daemon::exit::ProcessExit;
use oast_model::ids::Seq;
use oast_model::time::Timestamp;
use oast_proto::v1;
use tonic::Status;

use super::ownership::keeping_owner;

/// How many times a broken stream is restarted on another member.
const ATTEMPTS: usize = 5;

pub async fn run(
    command: &SnapshotCommand,
    connect: &ConnectArgs,
    output: OutputArgs,
) -> anyhow::Result<ProcessExit> {
    match command {
        SnapshotCommand::Save {
            file,
            without_quorum,
        } => save_snapshot(connect, output, file, *without_quorum).await,
        SnapshotCommand::Inspect { file } => {
            let contents = inspect_backup(file)?;
            print_snapshot(file, &contents, output)?;
            Ok(ProcessExit::Ok)
        }
        SnapshotCommand::Restore {
            file,
            data_dir,
            member,
            members,
            cluster_id,
        } => {
            let addresses = members.iter();
            let addresses = addresses.filter_map(|(id, address)| Some((*id, address.clone()?)));
            let addresses = addresses.collect();
            let members: BTreeSet<u64> = match members.as_slice() {
                [] => [*member].into(),
                members => members.iter().map(|(id, _)| *id).collect(),
            };
            let plan = RestorePlan {
                file: file.clone(),
                directory: data_dir.clone(),
                member: *member,
                members,
                addresses,
                cluster: cluster_id.clone(),
            };
            run_restore(&plan, output)
        }
    }
}

async fn save_snapshot(
    connect: &ConnectArgs,
    output: OutputArgs,
    file: &Path,
    stale: bool,
) -> anyhow::Result<ProcessExit> {
    if file.exists() {
        return Err(
            CliError::usage(format!("{} already exists", file.display()))
                .hint("choose another name; existing files are never overwritten")
                .into(),
        );
    }
    let client = connect.client()?;
    let name = file
        .file_name()
        .ok_or_else(|| CliError::usage("the path has no file name"))?;
    let partial = file.with_file_name(format!("{}.part", name.to_string_lossy()));
    let mut attempt = 1;
    loop {
        let member = client.member().clone();
        match try_download_snapshot(&member, &partial, stale).await? {
            Ok(()) => break,
            Err(status) if is_retryable(&status) && attempt < ATTEMPTS => {
                attempt += 1;
                client.fail_over();
            }
            Err(status) => {
                let _ = fs::remove_file(&partial);
                return Err(status.into());
            }
        }
    }
    // Verify the file from disk before reporting success.
    let contents = inspect_backup(&partial)?;
    fs::rename(&partial, file).with_context(|| format!("cannot rename {}", file.display()))?;
    let folder = match file.parent() {
        Some(folder) if !folder.as_os_str().is_empty() => folder,
        _ => Path::new("."),
    };
    File::open(folder)
        .and_then(|folder| folder.sync_all())
        .context("cannot sync the snapshot's directory")?;
    print_snapshot(file, &contents, output)?;
    Ok(ProcessExit::Ok)
}

/// Makes one attempt. The outer error is local; the inner one comes from the farm.
async fn try_download_snapshot(
    member: &oast_client::client::MemberClient,
    partial: &Path,
    stale: bool,
) -> anyhow::Result<Result<(), Status>> {
    let request = v1::SaveSnapshotRequest { stale };
    let mut parts = match member.operator().save_snapshot(request).await {
        Ok(parts) => parts.into_inner(),
        Err(status) => return Ok(Err(status)),
    };
    let writing = || format!("write {}", partial.display());
    let mut file = File::create(partial).with_context(writing)?;
    loop {
        match parts.message().await {
            Ok(Some(part)) => file.write_all(&part.data).with_context(writing)?,
            Ok(None) => break,
            Err(status) => return Ok(Err(status)),
        }
    }
    file.sync_all().with_context(writing)?;
    Ok(Ok(()))
}

fn print_snapshot(
    file: &Path,
    contents: &BackupContents,
    output: OutputArgs,
) -> anyhow::Result<()> {
    let header = &contents.header;
    let seq = Seq::from_u64(header.seq);
    let json = serde_json::json!({
        "file": file,
        "farm": header.farm,
        "cluster": header.cluster,
        "index": header.mark.position.index,
        "term": header.mark.position.term,
        "epoch": seq.epoch(),
        "seq": seq.to_string(),
        "clusterVersion": header.cluster_version,
        "madeAtMs": header.made_at_ms,
        "madeBy": header.made_by,
        "member": header.member,
        "voters": header.voters,
        "tables": contents.tables,
        "history": contents.history.last,
        "bytes": contents.length,
        "checksum": to_hex(&contents.checksum),
        "digest": to_hex(&header.digest),
    });
    output.one(&file.display().to_string(), &json, || {
        let tables: Vec<String> = contents
            .tables
            .iter()
            .map(|(name, count)| format!("{count} {name}"))
            .collect();
        let position = header.mark.position;
        format_facts(&[
            ("farm", header.farm.clone()),
            ("cluster", header.cluster.clone()),
            (
                "position",
                format!(
                    "entry {} of term {}, sequence number {seq}",
                    position.index, position.term
                ),
            ),
            ("epoch", seq.epoch().to_string()),
            ("cluster version", header.cluster_version.to_string()),
            (
                "made",
                format!(
                    "{} by member {} with oast {}",
                    Timestamp::from_millis(header.made_at_ms),
                    header.member,
                    header.made_by
                ),
            ),
            ("live records", tables.join(", ")),
            (
                "finished",
                format!("{} history records", contents.history.last),
            ),
            ("size", format!("{} bytes", contents.length)),
            (
                "checksum",
                format!("{} (verified)", to_hex(&contents.checksum)),
            ),
            (
                "digest",
                format!("{} (verified)", to_hex(&header.digest[..16])),
            ),
        ])
    })?;
    Ok(())
}

fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn run_restore(plan: &RestorePlan, output: OutputArgs) -> anyhow::Result<ProcessExit> {
    let outcome = keeping_owner(&plan.directory, || restore_member(plan, &SystemClock))?;
    let cluster = outcome.cluster.to_string();
    let json = serde_json::json!({
        "dataDir": plan.directory,
        "cluster": cluster,
        "member": plan.member,
        "members": plan.members,
        "epoch": outcome.cluster.epoch,
        "kept": outcome.kept.to_string(),
        "begun": outcome.begun.to_string(),
    });
    output.one(&cluster, &json, || {
        format_facts(&[
            ("data directory", plan.directory.display().to_string()),
            ("cluster", cluster.clone()),
            ("restored to", format!("number {}", outcome.kept)),
            ("continues from", format!("number {}", outcome.begun)),
        ])
    })?;
    if output.is_text() {
        let format_member = |id: &u64| match plan.addresses.get(id) {
            Some(address) => format!("{id}={address}"),
            None => id.to_string(),
        };
        let ids: Vec<String> = plan.members.iter().map(format_member).collect();
        let others = plan.members.iter().filter(|id| **id != plan.member);
        if plan.cluster.is_none() {
            for id in others {
                print_note(format!(
                    "Member {id}: oast operator snapshot restore FILE --data-dir DIR --member {id} --members {} --cluster-id {cluster}",
                    ids.join(",")
                ));
            }
        }
        print_note(
            "The file does not contain the artifact store or the key that decrypts secrets. \
             Before cluster version 4, it does not contain the secrets either. Never start a \
             member of the old cluster again.",
        );
        print_note(hold_notice(outcome.is_held));
    }
    Ok(ProcessExit::Ok)
}
