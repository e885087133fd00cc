//! `oast errors`: explains error codes offline.
//!
//! Codes for files (`OAST-P0101`) are explained where they are defined. The farm's error reasons
//! (`NOT_FOUND`) are explained by the table in docs/reference/api.md, which an API test keeps complete.

use std::fmt::Write as _;

use clap::Subcommand;
use oast_daemon::exit::{ProcessExit, TABLE};
use oast_model::document::{DiagnosticCode, suggest};
use serde::Serialize;

use crate::fail::CliError;
use crate::output::OutputArgs;

/// The page that lists the reasons.
const API: &str = include_str!("../../../../docs/reference/api.md");

/// Explain error codes
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    verb: ErrorsCommand,
}

#[derive(Debug, Subcommand)]
enum ErrorsCommand {
    /// Explain an error code and how to fix the error
    Explain {
        /// Error code, such as OAST-P0101 or NOT_FOUND
        code: String,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// List every code
    List {
        #[command(flatten)]
        output: OutputArgs,
    },
}

/// A code with its meaning.
#[derive(Debug, Serialize)]
pub struct ExplainedCode {
    pub code: String,
    pub meaning: String,
    /// What to do; empty where the meaning says it.
    pub way: String,
}

/// Runs `oast errors`.
pub fn run(args: &Args) -> anyhow::Result<ProcessExit> {
    let all = all_error_codes();
    match &args.verb {
        ErrorsCommand::List { output } => {
            output.list(
                &all,
                |one| &one.code,
                "",
                |all| {
                    let mut text = String::new();
                    for one in all {
                        let first = one.meaning.split_inclusive(". ").next().unwrap_or_default();
                        // Writing to a string does not fail.
                        let _ = writeln!(text, "{:<18} {}", one.code, first.trim_end());
                    }
                    text
                },
            )?;
        }
        ErrorsCommand::Explain { code, output } => {
            let one = find_error_code(&all, code)?;
            output.one(&one.code, one, || {
                let way = match one.way.as_str() {
                    "" => String::new(),
                    way => format!("\nWhat to do: {way}\n"),
                };
                format!("{}\n\n{}\n{way}", one.code, one.meaning)
            })?;
        }
    }
    Ok(ProcessExit::Ok)
}

pub fn find_error_code<'a>(
    all: &'a [ExplainedCode],
    code: &str,
) -> Result<&'a ExplainedCode, CliError> {
    // Users may copy a code with its brackets, or type it in lower case.
    let normalized_code = code.trim_matches(['[', ']', ':']).to_ascii_uppercase();
    let entry = all.iter().find(|one| one.code == normalized_code);
    entry.ok_or_else(|| {
        let near =
            suggest::nearest_match(&normalized_code, all.iter().map(|one| one.code.as_str()));
        let hint = match near {
            Some(near) => format!("did you mean `{near}`?"),
            None => "run `oast errors list` to see all codes".to_owned(),
        };
        CliError::new(
            ProcessExit::NotFound,
            format!("there is no error code `{code}`"),
        )
        .hint(hint)
    })
}

pub fn all_error_codes() -> Vec<ExplainedCode> {
    let files = DiagnosticCode::ALL.iter().map(|code| ExplainedCode {
        code: code.to_string(),
        meaning: code.explain().to_owned(),
        way: String::new(),
    });
    files.chain(api_reason_codes()).collect()
}

/// The rows of the table of reasons: code, gRPC code, meaning, what to do.
fn api_reason_codes() -> impl Iterator<Item = ExplainedCode> {
    let rows = API.lines().filter_map(|line| line.strip_prefix("| `"));
    rows.filter_map(|row| {
        let mut cells = row.trim_end_matches('|').split(" | ");
        let code = cells.next()?.trim_end_matches('`');
        let is_reason_code = code.chars().all(|c| c.is_ascii_uppercase() || c == '_');
        let (_, meaning, way) = (cells.next()?, cells.next()?, cells.next().unwrap_or(""));
        is_reason_code.then(|| ExplainedCode {
            code: code.to_owned(),
            meaning: cell_as_sentence(meaning),
            way: cell_as_sentence(way),
        })
    })
}

/// Formats a table cell as a sentence.
fn cell_as_sentence(cell: &str) -> String {
    let cell = cell.trim().trim_end_matches('|').trim();
    let mut letters = cell.chars();
    match letters.next() {
        Some('`') | None => cell.to_owned(),
        Some(first) => format!("{}{}.", first.to_uppercase(), letters.as_str()),
    }
}

/// Explain the exit codes
#[derive(Debug, clap::Args)]
pub struct ExitCodes {
    #[command(flatten)]
    output: OutputArgs,
}

/// Lists the exit codes.
pub fn exit_codes(args: &ExitCodes) -> anyhow::Result<ProcessExit> {
    let all: Vec<ExplainedCode> = TABLE
        .iter()
        .map(|(exit, meaning)| ExplainedCode {
            code: exit.code().to_string(),
            meaning: (*meaning).to_owned(),
            way: String::new(),
        })
        .collect();
    args.output.list(
        &all,
        |one| &one.code,
        "",
        |all| {
            let lines = all
                .iter()
                .map(|one| format!("{:<4} {}\n", one.code, one.meaning));
            lines.collect()
        },
    )?;
    Ok(ProcessExit::Ok)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_code_lookup_ignores_case_and_brackets_and_suggests_on_a_typo() {
        let all = all_error_codes();
        assert_eq!(
            find_error_code(&all, "[oast-p0101]").expect("a code").code,
            "OAST-P0101"
        );
        let fail = find_error_code(&all, "NOT_FUND").expect_err("a slip");
        assert!(format!("{fail:?}").contains("NOT_FOUND"), "{fail:?}");
    }
}
