//! Compares what commands print with `testdata/command_line.txt`.
//!
//! To add a command, add its line `$ oast ...` to that file and run the test with `OAST_BLESS=1`.
//! Lines of standard error start with `! `.

use std::fmt::Write as _;
use std::fs;

use anyhow::{Result, ensure};
use oast_model::document::DiagnosticCode;
use oast_tests::cli::{Cli, Done};
use oast_tests::need;

use super::split_arguments;

const COLUMNS: usize = 80;
/// An hour after the farm was recorded, in Unix milliseconds.
const NOW_MS: &str = "1798266630000";
const LOOPBACK: &str = "127.0.0.1:";

pub fn compare(cli: &Cli) -> Result<()> {
    let path = need::workspace().join("tests/testdata/command_line.txt");
    let expected = fs::read_to_string(&path)?;
    let cli = cli.clone().env("COLUMNS", &COLUMNS.to_string());
    let cli = cli.env("OAST_TEST_NOW_MS", NOW_MS);
    let (mut actual, mut differences) = (String::new(), String::new());
    for line in expected.lines().filter_map(|line| line.strip_prefix("$ ")) {
        let arguments = split_arguments(line);
        let done = cli.run(&arguments)?;
        let has_table = arguments
            .iter()
            .any(|word| ["list", "status"].contains(word));
        if has_table && !arguments.contains(&"wide") {
            let too_long = done.out.lines().find(|it| it.chars().count() > COLUMNS);
            ensure!(too_long.is_none(), "`{line}` does not fit: {too_long:?}");
        }
        let snapshot = render_snapshot(line, &done)?;
        if !expected.contains(&snapshot) {
            differences.push_str(&snapshot);
        }
        actual.push_str(&snapshot);
    }
    if std::env::var_os("OAST_BLESS").is_some() {
        return Ok(fs::write(path, actual)?);
    }
    ensure!(
        actual == expected,
        "run the test with OAST_BLESS=1 and review the difference in these commands:\n{differences}"
    );
    Ok(())
}

fn render_snapshot(line: &str, done: &Done) -> Result<String> {
    let mut text = format!("$ {line}\n");
    for (prefix, output) in [("", &done.out), ("! ", &done.err)] {
        for line in mask_ports(output).lines() {
            writeln!(text, "{}", format!("{prefix}{line}").trim_end())?;
        }
    }
    writeln!(text, "[exit {}]", done.code)?;
    Ok(text)
}

/// Replaces the digits of each loopback port with `#`, which keeps columns aligned.
fn mask_ports(text: &str) -> String {
    let mut parts = text.split(LOOPBACK);
    let mut masked = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let rest = part.trim_start_matches(|c: char| c.is_ascii_digit());
        masked.extend([LOOPBACK, "#".repeat(part.len() - rest.len()).as_str(), rest]);
    }
    masked
}

#[test]
fn every_diagnostic_code_appears_in_a_snapshot() -> Result<()> {
    let files = [
        "crates/model/testdata/pipeline_mistakes.txt",
        "crates/model/testdata/resource_mistakes.txt",
        "crates/packer/testdata/maps/wrong.txt",
        "tests/testdata/command_line.txt",
    ];
    let mut snapshots = String::new();
    for file in files {
        snapshots.push_str(&fs::read_to_string(need::workspace().join(file))?);
    }
    let missing: Vec<&str> = DiagnosticCode::ALL
        .iter()
        .filter(|code| **code != DiagnosticCode::Other)
        .map(|code| code.as_str())
        .filter(|code| !snapshots.contains(code))
        .collect();
    ensure!(missing.is_empty(), "no snapshot shows {missing:?}");
    Ok(())
}
