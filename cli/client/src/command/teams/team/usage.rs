//! `oast team usage`: what teams have used, by month.

use std::io::Write as _;

use oast_daemon::exit::ProcessExit;
use oast_model::meter::{MONTHS_KEPT, UsageMonth};
use oast_proto::v1;

use crate::context::ConnectArgs;
use crate::json;
use crate::output::{OutputArgs, OutputFormat, format_bytes, format_table, print_note};

/// The flags of `oast team usage`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The last month of the report, such as 2026-11 [default: the current month in UTC]
    #[arg(long, value_name = "MONTH")]
    month: Option<UsageMonth>,
    /// Number of months in the report
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=i64::from(MONTHS_KEPT)))]
    months: u32,
    /// Print comma-separated values for a spreadsheet
    #[arg(long)]
    csv: bool,
}

/// Prints the report of the team that `--team` names, or of all teams that the caller may see.
pub async fn run(
    connect: &ConnectArgs,
    output: OutputArgs,
    args: &Args,
) -> anyhow::Result<ProcessExit> {
    if args.csv && output.format != OutputFormat::Text {
        let error = crate::fail::CliError::usage("--csv cannot be used with --output");
        return Err(error.hint("omit one of them").into());
    }
    let request = v1::ListUsageRequest {
        team: connect.explicit_team().unwrap_or_default(),
        month: args.month.map(|it| it.to_string()).unwrap_or_default(),
        months: args.months,
    };
    let response = connect
        .client()?
        .call(|member| {
            let request = request.clone();
            async move { member.resources().list_usage(request).await }
        })
        .await?;
    let rows: Vec<json::MonthlyUsage> = response.usage.into_iter().map(Into::into).collect();
    if args.csv {
        let mut out = anstream::stdout().lock();
        out.write_all(format_csv(&rows).as_bytes())?;
        out.flush()?;
        return Ok(ProcessExit::Ok);
    }
    let empty = "No usage is recorded for that period.";
    output.list(&rows, |row| &row.team, empty, usage_table)?;
    if output.is_text() {
        response.quotas.iter().map(quota_line).for_each(print_note);
    }
    Ok(ProcessExit::Ok)
}

fn ms_to_hours(ms: u64) -> f64 {
    ms as f64 / 3_600_000.0
}

fn usage_table(rows: &[json::MonthlyUsage]) -> String {
    let rows = rows.iter().map(|row| {
        [
            format!(
                "{}{}",
                row.team,
                if row.deleted { " (deleted)" } else { "" }
            ),
            row.month.clone(),
            format!("{:.2}", ms_to_hours(row.slot_ms)),
            format_bytes(row.stored_bytes),
            row.gallery_versions.to_string(),
            format!("{:.2}", ms_to_hours(row.bake_vm_ms)),
            format!("{:.2}", ms_to_hours(row.instance_ms)),
        ]
    });
    let heads = [
        "TEAM",
        "MONTH",
        "SLOT HOURS",
        "STORED",
        "GALLERY VERSIONS",
        "BAKE VM HOURS",
        "INSTANCE HOURS",
    ];
    format_table(heads, rows)
}

fn quota_line(quota: &v1::QuotaUse) -> String {
    let (used, limit) = match quota.resource.as_str() {
        "storage" => (format_bytes(quota.used), format_bytes(quota.limit)),
        _ => (quota.used.to_string(), quota.limit.to_string()),
    };
    let (team, resource) = (&quota.team, &quota.resource);
    crate::output::strip_control_sequences(&format!(
        "Team {team} now uses {used} of {limit} (quota.{resource})."
    ))
}

/// The rows in the format of RFC 4180.
fn format_csv(rows: &[json::MonthlyUsage]) -> String {
    let head = "team,month,slot_hours,stored_bytes,gallery_versions,bake_vm_hours,instance_hours,deleted\r\n";
    let lines = rows.iter().map(|row| {
        format!(
            "{},{},{:.4},{},{},{:.4},{:.4},{}\r\n",
            text_cell(&row.team),
            quote_csv_field(&without_formula(&row.month)),
            ms_to_hours(row.slot_ms),
            row.stored_bytes,
            row.gallery_versions,
            ms_to_hours(row.bake_vm_ms),
            ms_to_hours(row.instance_ms),
            row.deleted,
        )
    });
    std::iter::once(head.to_owned()).chain(lines).collect()
}

/// A cell that a spreadsheet shows as text. Quotes do not ensure that, but an apostrophe does.
fn text_cell(name: &str) -> String {
    match is_converted(name) {
        true => quote_csv_field(&format!("'{name}")),
        false => quote_csv_field(&without_formula(name)),
    }
}

fn quote_csv_field(text: &str) -> String {
    format!("\"{}\"", text.replace('"', "\"\""))
}

fn without_formula(text: &str) -> String {
    let start = text.trim_start_matches(' ');
    match start.starts_with(['=', '+', '-', '@', '\t', '\r', '\n']) {
        true => format!("'{text}"),
        false => text.to_owned(),
    }
}

/// Whether a spreadsheet reads this valid name as a truth value or a date, as it does `mar-1`.
fn is_converted(name: &str) -> bool {
    const MONTHS: &str =
        "january february march april may june july august september october november december";
    let word = name.trim_end_matches(|c: char| c.is_ascii_digit() || c == '-');
    let is_month = word.len() >= 3 && MONTHS.split(' ').any(|month| month.starts_with(word));
    matches!(name, "true" | "false") || (is_month && word != name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_stay_text_in_a_spreadsheet() {
        for (name, cell) in [
            ("payments", r#""payments""#),
            ("=1+1", r#""'=1+1""#),
            (" +1", r#""' +1""#),
            ("-1", r#""'-1""#),
            ("@sum(a1)", r#""'@sum(a1)""#),
            ("a\",=b", r#""a"",=b""#),
            ("mar-1", r#""'mar-1""#),
            ("sept2", r#""'sept2""#),
            ("true", r#""'true""#),
            ("march", r#""march""#),
            ("marketing-1", r#""marketing-1""#),
        ] {
            assert_eq!(text_cell(name), cell);
        }
    }

    #[test]
    fn a_csv_row_has_plain_numbers_under_their_heads() {
        let row = v1::MonthlyUsage {
            team: "shop".into(),
            deleted: false,
            month: "2026-11".into(),
            slot_ms: 1_800_000,
            stored_bytes: 2048,
            gallery_versions: 3,
            bake_vm_ms: 900_000,
            instance_ms: 7_200_000,
        };
        let text = format_csv(&[row.into()]);
        let row = "deleted\r\n\"shop\",\"2026-11\",0.5000,2048,3,0.2500,2.0000,false\r\n";
        assert!(text.ends_with(row), "{text}");
    }
}
