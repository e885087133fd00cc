//! `oast operator backup`: complete backups of a farm.

mod repair;
mod report;
mod restore;
mod source;

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use oast_client::client::FarmClient;
use oast_client::command::farm::operator::backup::{
    BackupCommand, BackupCreateArgs, BackupVerifyArgs,
};
use oast_client::context::ConnectArgs;
use oast_client::fail::CliError;
use oast_client::output::{OutputArgs, format_bytes, format_count, print_note};
use oast_coordinator::backup::{
    BackupDirectory, BackupOptions, FarmBackupError, OpenedBackup, WritableBackups, create,
    require_key,
};
use oast_coordinator::secrets::seal::SealingKeys;
use oast_daemon::clock::SystemClock;
use oast_daemon::exit::ProcessExit;
use oast_daemon::secret::Secret;
use oast_proto::v1;
use serde_json::json;

use self::report::with_progress;
use self::source::FarmSource;
use super::ownership::give_to_owner;

pub async fn run(
    command: &BackupCommand,
    connect: &ConnectArgs,
    output: OutputArgs,
) -> anyhow::Result<ProcessExit> {
    let result = match command {
        BackupCommand::Create(args) => create_backup(args, connect, output).await,
        BackupCommand::List { dir } => report::list_backups(dir, output),
        BackupCommand::Verify(args) => verify_backup(args, output).await,
        BackupCommand::Repair(args) => repair::run(args, connect, output).await,
        BackupCommand::Restore(args) => restore::run(args, output).await,
    };
    // The farm's own status decides the exit code and the hint.
    result.map_err(|err| match err.downcast::<FarmBackupError>() {
        Ok(FarmBackupError::Farm(status)) => status.into(),
        Ok(other) => other.into(),
        Err(other) => other,
    })
}

async fn create_backup(
    args: &BackupCreateArgs,
    connect: &ConnectArgs,
    output: OutputArgs,
) -> anyhow::Result<ProcessExit> {
    let client = connect.client()?;
    let backups = Arc::new(WritableBackups::lock(&args.dir, &SystemClock)?);
    let saved = save_backup(args, &client, &backups, output).await;
    // Root may repair the directory of a member's schedule, which must still be able to use it.
    if std::fs::metadata(&args.dir).is_ok_and(|found| found.uid() != 0) {
        give_to_owner(&args.dir, BackupDirectory::PARTS, &args.dir)?;
    }
    saved
}

async fn save_backup(
    args: &BackupCreateArgs,
    client: &FarmClient,
    backups: &Arc<WritableBackups>,
    output: OutputArgs,
) -> anyhow::Result<ProcessExit> {
    let options = BackupOptions {
        state_only: args.state_only,
        recheck: args.recheck,
    };
    let (source, target) = (FarmSource::new(client.clone()), Arc::clone(backups));
    let backup = with_progress("Saving", output, move |progress| {
        create(&target, &source, options, progress)
    });
    let backup = backup.await?;
    let summary = &backup.summary;
    let more = json!({ "fetchedBytes": backup.fetched_bytes, "problems": backup.gaps, "newlyLostLogs": backup.newly_lost_logs });
    let fetched = [("transferred", format_bytes(backup.fetched_bytes))];
    report::print_backup(&backups.directory, summary, more, &fetched, output)?;
    if backup.gaps.is_empty() {
        let request = v1::RecordBackupRequest {
            made_at_ms: summary.made_at_ms,
            bytes: summary.bytes(),
            state_only: args.state_only,
        };
        let recorded =
            client.call(|member| async move { member.operator().record_backup(request).await });
        if let Err(status) = recorded.await {
            let why = status.message();
            print_note(format!(
                "The backup is complete, but the farm's metrics will not reflect it: {why}"
            ));
        }
    }
    if let Some(keep) = args.keep {
        let removed = backups.prune(keep, &summary.id);
        let removed = removed.context("the backup was saved, but older ones were not removed")?;
        if output.is_text() && !removed.is_empty() {
            print_note(format!(
                "Removed {}.",
                format_count(removed.len(), "older backup")
            ));
        }
    }
    let hint = match backup.gaps.is_empty() {
        true => {
            "logs are not needed for a restore, so the backup counts as complete; later backups in \
             this directory will not report these logs again"
        }
        false => {
            "run `oast operator store check` to see how to repair or remove the affected records"
        }
    };
    let lacking = [backup.gaps, backup.newly_lost_logs].concat();
    report::fail_on(
        &lacking,
        "the backup was saved, but the farm is missing",
        hint,
    )
}

async fn verify_backup(args: &BackupVerifyArgs, output: OutputArgs) -> anyhow::Result<ProcessExit> {
    let directory = BackupDirectory::open(&args.dir)?;
    let backup = OpenedBackup::open(&directory, args.id.as_deref())?;
    let summary = backup.summary.clone();
    let config = args
        .config
        .as_deref()
        .map(restore::load_config)
        .transpose()?;
    let keys = match (&config, &args.key_file) {
        (Some(config), _) => Some(SealingKeys::load(config)?),
        (None, Some(file)) => Some(read_key(file)?),
        (None, None) => None,
    };
    if let Some(keys) = &keys {
        require_key(&summary, keys)?;
    }
    let relying = config.as_ref().filter(|_| summary.relies_on.is_some());
    let store = relying.map(restore::open_store).transpose()?;
    let is_store_checked = store.is_some();
    let gaps = with_progress("Verifying", output, move |progress| {
        let mut gaps = backup.verify(progress)?;
        if let Some(store) = store {
            gaps.extend(backup.missing_in(&*store)?);
        }
        Ok(gaps)
    });
    let gaps = gaps.await?;
    let more = json!({
        "problems": gaps,
        "keyChecked": keys.is_some(),
        "accountChecked": is_store_checked,
    });
    let intact = match summary.relies_on {
        Some(_) => "the state is intact",
        None => "intact",
    };
    let result = match (gaps.is_empty(), keys.is_some()) {
        (true, true) => format!("{intact}, and the key is correct"),
        (true, false) => format!("{intact}; pass --key-file to check your key too"),
        (false, _) => format_count(gaps.len(), "problem"),
    };
    report::print_backup(&directory, &summary, more, &[("result", result)], output)?;
    if output.is_text() && summary.relies_on.is_some() && !is_store_checked {
        print_note(
            "The storage account was not checked. To check it, pass --config with a member's \
             configuration.",
        );
    }
    if output.is_text() && is_store_checked {
        print_note(
            "Objects in the storage account were compared by name and size; their contents were \
             not read. To verify them, run `oast operator store check --read-all`.",
        );
    }
    let hint = match summary.relies_on {
        Some(_) => "run `oast operator store check` to see whether the farm still needs them",
        None => {
            "run `oast operator backup create DIR --recheck` to fetch the files that the farm \
             still has"
        }
    };
    report::fail_on(&gaps, "the backup is missing", hint)
}

fn read_key(file: &Path) -> anyhow::Result<SealingKeys> {
    let text = std::fs::read_to_string(file);
    let text = text.map_err(|err| CliError::failed(format!("read {}: {err}", file.display())))?;
    Ok(SealingKeys::of([&Secret::new(text)]))
}
