//! `oast operator store check`: finds missing and damaged objects, and names what they affect.

use std::fmt::Write as _;
use std::time::Duration;

use oast_daemon::clock::{Clock as _, SystemClock};
use oast_daemon::exit::ProcessExit;
use oast_proto::v1;
use serde_json::{Value, json};
use tonic::Status;

use crate::client::FarmClient;
use crate::output::{OutputArgs, OutputFormat, print_note, strip_control_sequences};

/// The interval between two lines of progress.
const REPORT: Duration = Duration::from_secs(5);
/// The error of a stream that ends early.
pub const STOPPED: &str = "the member stopped before the check finished; run the command again";
/// The objects that the text shows for one finding, unless it is wide.
const OBJECTS_SHOWN: usize = 3;

/// What a finished check has found.
#[derive(Debug, Default)]
pub struct CheckedStore {
    /// The number of objects that the farm needs.
    pub objects: u64,
    pub findings: Vec<v1::StoreCheckFinding>,
    /// Empty unless the request asked for them.
    pub faulty_objects: Vec<String>,
}

/// Has a member check the store, and shows its progress.
pub async fn request_store_check(
    client: &FarmClient,
    request: v1::CheckStoreRequest,
) -> Result<CheckedStore, Status> {
    let opened = client.open(|member| async move { member.operator().check_store(request).await });
    let (mut stream, _) = opened.await?;
    let (mut checked, mut shown_at) = (CheckedStore::default(), SystemClock.monotonic());
    while let Some(message) = stream.message().await? {
        checked.findings.extend(message.finding);
        checked.faulty_objects.extend(message.faulty_objects);
        if message.done {
            checked.objects = message.objects;
            return Ok(checked);
        }
        if message.objects > 0 && SystemClock.monotonic() >= shown_at + REPORT {
            shown_at = SystemClock.monotonic();
            let (checked_count, objects) = (message.checked_objects, message.objects);
            print_note(format!("Checked {checked_count} of {objects} objects."));
        }
    }
    Err(Status::aborted(STOPPED))
}

pub async fn run(
    client: &FarmClient,
    output: OutputArgs,
    read_all: bool,
) -> anyhow::Result<ProcessExit> {
    let request = v1::CheckStoreRequest {
        read_all,
        list_objects: false,
    };
    let CheckedStore {
        objects, findings, ..
    } = request_store_check(client, request).await?;
    let findings_json = to_json(&findings);
    let value = json!({ "readAll": read_all, "objects": objects, "findings": findings_json });
    let verdict = if findings.is_empty() { "ok" } else { "faulty" };
    output.one(verdict, &value, || match (findings.is_empty(), read_all) {
        (true, true) => format!("All {objects} objects that the farm needs are intact.\n"),
        (true, false) => format!(
            "All {objects} objects that the farm needs are present. Their contents were not read; \
             pass `--read-all` to verify them.\n"
        ),
        (false, _) => format_findings(&findings, output.format == OutputFormat::Wide),
    })?;
    Ok(match findings.is_empty() {
        true => ProcessExit::Ok,
        false => ProcessExit::Failed,
    })
}

pub fn to_json(findings: &[v1::StoreCheckFinding]) -> Vec<Value> {
    let entries = findings.iter().map(|finding| {
        json!({
            "kind": finding.kind,
            "name": finding.name,
            "missing": finding.missing,
            "damaged": finding.damaged,
            "objects": finding.objects,
            "problem": finding.problem,
            "fix": finding.fix,
        })
    });
    entries.collect()
}

pub fn format_findings(findings: &[v1::StoreCheckFinding], is_wide: bool) -> String {
    let mut lines = Vec::new();
    for finding in findings {
        let (kind, name) = (&finding.kind, &finding.name);
        lines.push(format!("{kind} {name}: {}", finding.problem));
        let max_shown = if is_wide { usize::MAX } else { OBJECTS_SHOWN };
        let objects = finding.objects.iter().take(max_shown);
        lines.extend(objects.map(|object| format!("  {object}")));
        lines.push(format!("  Fix: {}.", finding.fix));
    }
    let mut text = String::new();
    for line in lines {
        // Writing to a string does not fail.
        let _ = writeln!(text, "{}", strip_control_sequences(&line));
    }
    text
}
