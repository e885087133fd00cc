//! What the backup commands print.

use std::io::{self, IsTerminal as _};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use oast_client::fail::CliError;
use oast_client::output::{
    OutputArgs, format_bytes, format_count, format_facts, format_table, format_time_ago,
    print_note, strip_control_sequences,
};
use oast_coordinator::backup::{
    BackupDirectory, BackupGap, BackupProgress, BackupSummary, FarmBackupError, FileCount,
};
use oast_daemon::clock::{Clock as _, SystemClock};
use oast_daemon::exit::ProcessExit;
use oast_daemon::task::TaskRegistry;
use oast_daemon::telemetry::error_chain;
use oast_model::time::Timestamp;
use serde_json::Value;
use tokio_util::sync::CancellationToken;

/// Interval between lines of progress on a terminal.
const PROGRESS_ON_TERMINAL: Duration = Duration::from_secs(2);
/// The same in a log.
const PROGRESS_IN_LOG: Duration = Duration::from_secs(30);
/// The most problems that are listed as text. `-o json` has all.
const PROBLEMS_SHOWN: usize = 50;

/// Runs blocking work on another thread, and reports its progress on standard error.
pub(super) async fn with_progress<T: Send + 'static>(
    verb: &str,
    output: OutputArgs,
    work: impl FnOnce(&BackupProgress) -> Result<T, FarmBackupError> + Send + 'static,
) -> anyhow::Result<T> {
    let progress = Arc::new(BackupProgress::default());
    let (tasks, counted) = (
        TaskRegistry::new(SystemClock::shared(), CancellationToken::new()),
        Arc::clone(&progress),
    );
    let pause = match io::stderr().is_terminal() {
        true => PROGRESS_ON_TERMINAL,
        false => PROGRESS_IN_LOG,
    };
    let mut working = std::pin::pin!(tasks.blocking("backup", move || work(&counted)));
    loop {
        tokio::select! {
            done = &mut working => return Ok(done??),
            () = SystemClock.sleep(pause), if output.is_text() => print_note(progress_line(verb, progress.get())),
        }
    }
}

fn progress_line(verb: &str, (done_bytes, total): (u64, u64)) -> String {
    match done_bytes.min(total).saturating_mul(100).checked_div(total) {
        Some(percent) => format!(
            "{verb}: {} of {} ({percent}%)",
            format_bytes(done_bytes),
            format_bytes(total)
        ),
        None => format!("{verb}: listing the files"),
    }
}

/// Prints a backup, with a command's further fields and lines.
pub(super) fn print_backup(
    directory: &BackupDirectory,
    summary: &BackupSummary,
    more_fields: Value,
    more_lines: &[(&str, String)],
    output: OutputArgs,
) -> anyhow::Result<()> {
    let index = directory.index_path(&summary.id).display().to_string();
    let mut value = serde_json::to_value(summary)?;
    if let (Value::Object(all), Value::Object(more)) = (&mut value, more_fields) {
        all.extend(more);
        all.insert("index".to_owned(), index.clone().into());
    }
    let files = |file_count: FileCount| {
        let number = usize::try_from(file_count.files).unwrap_or(usize::MAX);
        let place = summary
            .relies_on
            .as_ref()
            .map_or("", |_| ", in the storage account");
        format!(
            "{}, {}{place}",
            format_count(number, "file"),
            format_bytes(file_count.bytes)
        )
    };
    let created_at = Timestamp::from_millis(summary.made_at_ms);
    let mut lines = vec![
        ("backup", summary.id.clone()),
        ("farm", summary.farm.clone()),
        (
            "made",
            format!("{created_at} with oast {}", summary.made_by),
        ),
        ("state", format_bytes(summary.state_bytes)),
        ("artifacts", files(summary.artifacts)),
        ("logs", files(summary.logs)),
    ];
    if let Some(number) = summary.repositories_in_ledger {
        let text = format!("{number}, included in the state and artifacts");
        lines.push(("repositories", text));
    } else if summary.repositories.files > 0 {
        lines.push(("repositories", files(summary.repositories)));
    }
    if let Some(url) = &summary.relies_on {
        lines.push(("relies on", format!("{url}, objects listed in {index}")));
    }
    lines.push(("encryption key", summary.encryption_key.clone()));
    lines.extend_from_slice(more_lines);
    output.one(&summary.id, &value, || format_facts(&lines))?;
    if output.is_text() {
        print_note(
            "The backup does not include the encryption key (`secrets_key_file`, or \
             `peer_token_file` if that is not set), certificates or configuration. Back them up \
             separately.",
        );
    }
    if output.is_text() && summary.relies_on.is_some() {
        print_note(
            "Garbage collection deletes objects that the farm no longer needs, even if this backup needs them.",
        );
    }
    Ok(())
}

/// Lists the gaps on standard error, and fails if there are any.
pub(super) fn fail_on(
    gaps: &[BackupGap],
    who_lacks: &str,
    hint: &str,
) -> anyhow::Result<ProcessExit> {
    if gaps.is_empty() {
        return Ok(ProcessExit::Ok);
    }
    note_gaps(gaps);
    let message = format!("{who_lacks} {}", format_count(gaps.len(), "file"));
    Err(CliError::failed(message).hint(hint).into())
}

pub(super) fn note_gaps(gaps: &[BackupGap]) {
    for gap in gaps.iter().take(PROBLEMS_SHOWN) {
        print_note(strip_control_sequences(&gap.to_string()));
    }
    if gaps.len() > PROBLEMS_SHOWN {
        print_note(format!("... and {} more", gaps.len() - PROBLEMS_SHOWN));
    }
}

pub(super) fn list_backups(dir: &Path, output: OutputArgs) -> anyhow::Result<ProcessExit> {
    let directory = BackupDirectory::open(dir)?;
    let (mut summaries, mut exit) = (Vec::new(), ProcessExit::Ok);
    for id in directory.ids()? {
        match directory.summary(&id) {
            Ok(summary) => summaries.push(summary),
            Err(err) => {
                print_note(format!(
                    "Backup {}: {}",
                    strip_control_sequences(&id),
                    error_chain(&err)
                ));
                exit = ProcessExit::Failed;
            }
        }
    }
    let row = |summary: &BackupSummary| {
        let holds = match (summary.gaps, &summary.relies_on) {
            (0, None) => "everything".to_owned(),
            (0, Some(_)) => "the state".to_owned(),
            (gaps, _) => format!("INCOMPLETE: {gaps} missing"),
        };
        [
            summary.id.clone(),
            format_time_ago(summary.made_at_ms),
            format_bytes(summary.bytes()),
            holds,
        ]
    };
    let text = |all: &[BackupSummary]| {
        format_table(["ID", "CREATED", "SIZE", "CONTENTS"], all.iter().map(row))
    };
    output.list(
        &summaries,
        |summary| &summary.id,
        "There are no finished backups.",
        text,
    )?;
    if output.is_text() && directory.has_partial() {
        print_note(
            "Another backup is running or was interrupted. To resume it, run `oast operator backup \
             create`.",
        );
    }
    Ok(exit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_names_the_bytes_once_they_are_known() {
        assert_eq!(progress_line("Saving", (0, 0)), "Saving: listing the files");
        let line = progress_line("Saving", (1 << 20, 4 << 20));
        assert_eq!(line, "Saving: 1.0 MiB of 4.0 MiB (25%)");
    }
}
