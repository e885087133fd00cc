//! `oast operator backup restore`.

use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use oast_artifacts::StoreBackend;
use oast_client::command::farm::operator::backup::restore::Args;
use oast_client::output::{DECLINED, OutputArgs, confirm_action, format_facts, print_note};
use oast_coordinator::backup::{
    BackupDirectory, BackupRestore, FarmBackupError, OpenedBackup, RestoreChoices,
};
use oast_coordinator::config::{CoordinatorConfig, MEMBER_ENV};
use oast_coordinator::operations::restore::hold_notice;
use oast_daemon::clock::SystemClock;
use oast_daemon::config::{load, process_env};
use oast_daemon::exit::ProcessExit;
use rustix::fs::Mode;
use rustix::process::{geteuid, umask};
use serde_json::json;

use super::report::{fail_on, note_gaps, with_progress};
use crate::command::farm::operator::ownership::{give_to_owner, keeping_owner};

/// The mask of the package's services.
const SERVICE_UMASK: u32 = 0o077;

pub(super) fn load_config(file: &Path) -> anyhow::Result<CoordinatorConfig> {
    Ok(load(Some(file), &MEMBER_ENV, &process_env)?)
}

/// The folder or account that a configuration names.
pub(super) fn open_store(config: &CoordinatorConfig) -> anyhow::Result<Arc<dyn StoreBackend>> {
    let accounts = crate::accounts::account_opener(&config.store_azure);
    Ok(accounts.open_place(&config.store_place())?)
}

pub(super) async fn run(args: &Args, output: OutputArgs) -> anyhow::Result<ProcessExit> {
    match restore_backup(args, output).await {
        Err(err) => match err.downcast_ref::<FarmBackupError>() {
            Some(FarmBackupError::Incomplete(gaps)) => fail_on(
                gaps,
                "the member was not restored because the backup is missing",
                "choose another backup with --id, or pass --allow-missing",
            ),
            _ => Err(err),
        },
        done => done,
    }
}

async fn restore_backup(args: &Args, output: OutputArgs) -> anyhow::Result<ProcessExit> {
    let config = load_config(&args.config)?;
    let backup = OpenedBackup::open(&BackupDirectory::open(&args.dir)?, args.id.as_deref())?;
    let (id, store) = (backup.summary.id.clone(), open_store(&config)?);
    let choices = RestoreChoices {
        members: args.members.iter().cloned().collect(),
        without_key: args.without_key,
        allow_missing: args.allow_missing,
    };
    let place = store.location();
    let restore = Arc::new(BackupRestore::prepare(backup, &config, store, choices)?);
    // Two clusters on one store would collect each other's artifacts.
    let question = format!(
        "{place} contains a farm's data, and the restored farm will delete anything there that it \
         does not need. Are all the old members permanently stopped?"
    );
    if restore.takes_over_store()? && !confirm_action(&question, args.yes)? {
        return Ok(DECLINED);
    }
    if geteuid().is_root() {
        umask(Mode::from_raw_mode(SERVICE_UMASK));
    }
    for (folder, _) in restore.folders() {
        keeping_owner(&folder, || std::fs::create_dir_all(&folder))
            .with_context(|| format!("cannot create {}", folder.display()))?;
    }
    let give = || {
        let mut folders = restore.folders().into_iter();
        folders.try_for_each(|(folder, names)| give_to_owner(&folder, names, &config.data_dir))
    };
    let filling = Arc::clone(&restore);
    let gaps = with_progress("Restoring", output, move |progress| filling.fill(progress)).await?;
    // The command cannot be repeated once the data directory exists.
    give()?;
    let (outcome, waiting) = keeping_owner(&config.data_dir, || restore.finish(&SystemClock))?;
    give()?;

    let cluster = outcome.cluster.to_string();
    let value = json!({
        "backup": id,
        "cluster": cluster,
        "member": restore.member(),
        "dataDir": config.data_dir,
        "store": place,
        "waitingMembers": waiting,
        "problems": gaps,
    });
    output.one(&cluster, &value, || {
        format_facts(&[
            ("backup", id.clone()),
            ("cluster", cluster.clone()),
            ("member", restore.member().to_string()),
            ("data directory", config.data_dir.display().to_string()),
            ("store", place.clone()),
        ])
    })?;
    if output.is_text() {
        note_gaps(&gaps);
        let waiting: Vec<String> = waiting.iter().map(u64::to_string).collect();
        print_note(match waiting.is_empty() {
            true => format!(
                "All members have been restored; you can start them now. Never start a member of \
                 the old cluster again.\n{}",
                hold_notice(outcome.is_held)
            ),
            false => format!(
                "Run the same command on each of these members: {}.",
                waiting.join(", ")
            ),
        });
    }
    Ok(ProcessExit::Ok)
}
