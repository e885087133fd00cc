//! `oast audit`: lists, exports and verifies the audit log.

use std::fs;
use std::io::{self, Write};
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use oast_attest::dsse::{self, DsseEnvelope};
use oast_attest::key::VerifyingKey;
use oast_daemon::exit::ProcessExit;
use oast_model::audit::{AuditRecord, ChainVerifier, SealPayload};
use oast_model::reason::released::describe_audited_action;
use oast_proto::v1;

use crate::client::FarmClient;
use crate::command::block_on;
use crate::context::ConnectArgs;
use crate::fail::CliError;
use crate::json;
use crate::output::{
    OutputArgs, format_facts, format_table, format_time_ago, is_narrower_than, print_note,
    strip_control_sequences,
};

/// Records per page.
const PAGE: u32 = 500;
/// In a narrower terminal, the table's three columns of text would be hard to read.
const TABLE_WIDTH_MIN: usize = 120;

/// Show who changed what, and which requests were denied
#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct Args {
    #[command(subcommand)]
    command: Option<AuditCommand>,
    /// Maximum number of records
    #[arg(long, value_name = "N", default_value = "50")]
    limit: NonZeroUsize,
    #[command(flatten)]
    connect: ConnectArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Debug, clap::Subcommand)]
enum AuditCommand {
    /// Export the hash-chained records as JSON lines, oldest first
    Export {
        /// Output file [default: standard output]
        file: Option<PathBuf>,
        #[command(flatten)]
        connect: ConnectArgs,
    },
    /// Verify the hash chain and signatures to detect changed, removed or inserted records
    Verify {
        /// An earlier export; all of its records must still be present
        #[arg(long, value_name = "FILE")]
        export: Option<PathBuf>,
        /// A trusted copy of the farm's public keys (PEM) [default: the keys that the farm reports]
        #[arg(long, value_name = "FILE")]
        key: Option<PathBuf>,
        #[command(flatten)]
        connect: ConnectArgs,
    },
}

/// Runs `oast audit`.
pub fn run(args: &Args) -> anyhow::Result<ProcessExit> {
    match &args.command {
        None => list_audit_records(args),
        Some(AuditCommand::Export { file, connect }) => block_on(async {
            let mut records = AuditPager::of(connect)?;
            // Fetch before creating the file, because an empty file would look like a valid export.
            let mut page = records.next().await?;
            let mut out: Box<dyn Write> = match file {
                Some(file) => {
                    let file_result = fs::File::create(file);
                    Box::new(
                        file_result.with_context(|| format!("cannot write {}", file.display()))?,
                    )
                }
                None => Box::new(io::stdout().lock()),
            };
            while let Some(some) = page {
                for record in some {
                    writeln!(out, "{record}")?;
                }
                page = records.next().await?;
            }
            Ok(ProcessExit::Ok)
        }),
        Some(AuditCommand::Verify {
            export,
            key,
            connect,
        }) => verify_audit_log(connect, export.as_deref(), key.as_deref()),
    }
}

/// All records, oldest first.
struct AuditPager {
    client: FarmClient,
    after: u64,
    key: String,
}

impl AuditPager {
    fn of(connect: &ConnectArgs) -> anyhow::Result<AuditPager> {
        Ok(AuditPager {
            client: connect.client()?,
            after: 0,
            key: String::new(),
        })
    }

    /// The next page of records, as JSON.
    async fn next(&mut self) -> anyhow::Result<Option<Vec<String>>> {
        let request = v1::ListAuditRequest {
            page_size: PAGE,
            after: Some(self.after),
            ..v1::ListAuditRequest::default()
        };
        let response = self.client.call(|member| {
            let request = request.clone();
            async move { member.operator().list_audit(request).await }
        });
        let response = response.await?;
        self.key = response.public_key;
        self.after = response.changes.last().map_or(self.after, |last| last.seq);
        let records = response.changes.into_iter().map(|change| change.record);
        let records: Vec<String> = records.collect();
        Ok(Some(records).filter(|records| !records.is_empty()))
    }
}

fn verify_audit_log(
    connect: &ConnectArgs,
    export: Option<&Path>,
    key: Option<&Path>,
) -> anyhow::Result<ProcessExit> {
    let read = |path: &Path| {
        fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
    };
    let mut export_lines = export.map(read).transpose()?;
    if let Some(path) = export.filter(|_| {
        export_lines
            .as_ref()
            .is_some_and(|text| text.trim().is_empty())
    }) {
        let message = format!(
            "the export {} has no records, so there is nothing to compare",
            path.display()
        );
        let hint = "create a new export with `oast audit export`, or omit --export to verify \
         only the farm's log";
        return Err(CliError::failed(message).hint(hint).into());
    }
    let export_lines = export_lines.get_or_insert_default().lines();
    let mut export_lines = export_lines.filter(|line| !line.trim().is_empty());
    let key = key.map(read).transpose()?;
    block_on(async {
        let mut records = AuditPager::of(connect)?;
        let mut judge = AuditVerifier::default();
        let mut is_oldest = true;
        while let Some(page) = records.next().await? {
            let keys = match (key.as_deref(), records.key.as_str()) {
                // A farm without a key has signed nothing yet, or `oast doctor` explains it.
                (None, "") => Vec::new(),
                (Some(text), _) | (None, text) => VerifyingKey::read_all(text)?,
            };
            for record in page {
                let record: AuditRecord = serde_json::from_str(&record)?;
                if is_oldest {
                    // Exported records that the farm has pruned must still chain to the ones it
                    // retains.
                    while judge.chain.last < record.previous_number()
                        && let Some(line) = export_lines.next()
                    {
                        let exported_record = parse_exported_record(line)?;
                        judge
                            .verify_record(&exported_record, &keys)
                            .map_err(|why| tampering_error(&why))?;
                    }
                    if judge.chain.last < record.previous_number() {
                        judge = AuditVerifier::default();
                    }
                    is_oldest = false;
                }
                if let Some(line) = export_lines.next() {
                    let before = parse_exported_record(line)?;
                    if record.follows.is_some() && before.number < record.number {
                        return Err(lost_records_error(before.number));
                    }
                    if before != record {
                        return Err(tampering_error(&format!(
                            "record {} differs from the export",
                            before.number
                        )));
                    }
                }
                judge
                    .verify_record(&record, &keys)
                    .map_err(|why| tampering_error(&why))?;
            }
        }
        if let Some(line) = export_lines.next() {
            let exported_record = parse_exported_record(line)?;
            // No record marks a restore before the first change after it.
            if is_on_hold(&records.client).await {
                return Err(lost_records_error(exported_record.number));
            }
            return Err(tampering_error(&format!(
                "record {} and all later records are missing",
                exported_record.number
            )));
        }
        let AuditVerifier { chain, restores } = judge;
        if !chain.is_complete() {
            let why = format!("the records before {} are missing", chain.first);
            return Err(tampering_error(&why));
        }
        let unsigned = chain.unsigned;
        print_note(match chain.count {
            0 => "The audit log is empty.".to_owned(),
            count => format!(
                "{count} records, none changed or missing{}. The last {unsigned} are not covered by a signature yet.",
                match chain.before_first {
                    0 => String::new(),
                    _ => format!("; records before {} have expired", chain.first),
                }
            ),
        });
        if is_on_hold(&records.client).await {
            print_note("The farm is on hold after a restore, which may have lost later records.");
        }
        for last in restores {
            print_note(format!(
                "A restore follows record {last}. Only an export can have the records that it lost."
            ));
        }
        Ok(ProcessExit::Ok)
    })
}

fn parse_exported_record(line: &str) -> anyhow::Result<AuditRecord> {
    serde_json::from_str(line).context("the export contains a line that is not a record")
}

async fn is_on_hold(client: &FarmClient) -> bool {
    let call = client.call(|member| async move {
        let request = v1::ReconcileRequest {
            dry_run: true,
            ..v1::ReconcileRequest::default()
        };
        member.fleets().reconcile(request).await
    });
    call.await.is_ok_and(|found| found.state_at_ms != 0)
}

fn lost_records_error(first: u64) -> anyhow::Error {
    let message =
        format!("the farm lacks the exported records from {first} on, and reports a restore there");
    let hint =
        "if you know of that restore, keep this export, and create a new one for later checks";
    CliError::failed(message).hint(hint).into()
}

fn tampering_error(why: &str) -> anyhow::Error {
    CliError::new(
        ProcessExit::Failed,
        format!("the audit log was tampered with: {why}"),
    )
    .hint("if the farm was restored, records newer than the snapshot are expected to be missing")
    .into()
}

/// Follows the chain and its signatures.
#[derive(Default)]
struct AuditVerifier {
    chain: ChainVerifier,
    /// The last record before each restore.
    restores: Vec<u64>,
}

impl AuditVerifier {
    fn verify_record(&mut self, record: &AuditRecord, keys: &[VerifyingKey]) -> Result<(), String> {
        let sealed = match record.seal.as_str() {
            "" => None,
            seal => {
                let key =
                    dsse::find_signer(seal.as_bytes(), keys).or_else(|| keys.first().copied());
                let key =
                    key.ok_or("the log is signed, but the member did not return a public key")?;
                let opened = DsseEnvelope::read(seal.as_bytes()).and_then(|seal| seal.open(&key));
                let opened = opened.map_err(|err| format!("record {}: {err}", record.number))?;
                let sealed: SealPayload =
                    serde_json::from_slice(&opened).map_err(|err| err.to_string())?;
                Some(sealed)
            }
        };
        self.restores.extend(record.follows);
        self.chain
            .follow(record, sealed.as_ref())
            .map_err(|err| err.to_string())
    }
}

fn list_audit_records(args: &Args) -> anyhow::Result<ProcessExit> {
    let limit = args.limit.get();
    block_on(async {
        let client = args.connect.client()?;
        let mut request = v1::ListAuditRequest {
            team: args.connect.explicit_team().unwrap_or_default(),
            page_size: u32::try_from(limit).map_or(PAGE, |limit| limit.clamp(1, PAGE)),
            ..v1::ListAuditRequest::default()
        };
        let mut changes: Vec<json::AuditRecord> = Vec::new();
        loop {
            let response = client
                .call(|member| {
                    let request = request.clone();
                    async move { member.operator().list_audit(request).await }
                })
                .await?;
            changes.extend(response.changes.into_iter().map(json::AuditRecord::from));
            if response.next_page_token.is_empty() || changes.len() >= limit {
                break;
            }
            request.page_token = response.next_page_token;
        }
        changes.truncate(limit);
        args.output.list(
            &changes,
            |change| &change.object,
            "The audit log is empty. Changes are recorded only at cluster version 3 or later.",
            |changes| {
                let rows = changes.iter().map(|change| {
                    let team = match change.team.as_str() {
                        "" => "farm".to_owned(),
                        team => team.to_owned(),
                    };
                    [
                        format_time_ago(change.at_ms),
                        strip_control_sequences(&describe_actor(change)),
                        strip_control_sequences(describe_change(change).trim_end()),
                        team,
                        strip_control_sequences(describe_reason(&change.reason, &change.refused)),
                    ]
                });
                if is_narrower_than(TABLE_WIDTH_MIN) {
                    return format_stacked_records(&rows.collect::<Vec<_>>());
                }
                format_table(["TIME", "USER", "ACTION", "TEAM", "REASON"], rows)
            },
        )?;
        Ok(ProcessExit::Ok)
    })
}

/// Renders each row of the table as a few lines beside its time.
fn format_stacked_records(rows: &[[String; 5]]) -> String {
    let mut lines = Vec::new();
    for [time, user, action, team, reason] in rows {
        lines.push((time.as_str(), format!("{user} in {team}")));
        lines.push(("", action.clone()));
        lines.push(("", reason.clone()));
    }
    format_facts(&lines)
}

fn describe_reason<'a>(reason: &'a str, refused: &'a str) -> &'a str {
    if refused.is_empty() { reason } else { refused }
}

fn describe_actor(change: &json::AuditRecord) -> String {
    match change.token.as_str() {
        "" => change.who.clone(),
        token => format!("{} (token {token})", change.who),
    }
}

fn describe_change(change: &json::AuditRecord) -> String {
    let mut what = describe_audited_action(&change.what, &change.object);
    if !change.refused.is_empty() {
        what = format!("refused: {what}");
    }
    if change.again > 0 {
        what = format!("{} ({} times)", what.trim_end(), change.again + 1);
    }
    what
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stacked_record_has_no_line_for_an_empty_reason() {
        let row = ["3m ago", "ann", "applied web", "demo", ""].map(str::to_owned);
        assert_eq!(
            format_stacked_records(&[row]),
            "3m ago  ann in demo\n        applied web\n"
        );
    }

    #[test]
    fn the_table_shows_a_refusal_or_else_the_reason_unchanged() {
        let (reason, refused) = ("gate shut: 3 errors", "this token is in use already");
        assert_eq!(describe_reason(reason, ""), reason);
        let described = describe_reason(reason, refused);
        assert_eq!(described, refused);
    }
}
