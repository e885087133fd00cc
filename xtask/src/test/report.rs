//! Reports results, and copies measured times into the table of suites.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;

use super::counts::TestCounts;
use super::table::{self, SuiteTable, TestSuite};
use crate::workspace::CargoWorkspace;

/// A suite has overrun if it takes this factor of its expected time, plus [`OVERRUN_SECONDS`].
const OVERRUN_FACTOR: f64 = 1.5;
const OVERRUN_SECONDS: f64 = 10.0;
/// The table's keys for the time of a whole suite and of a sample.
const TIME_KEYS: [&str; 2] = ["seconds", "sample.seconds"];

/// One line of the final table.
pub struct ResultRow {
    pub name: String,
    pub seconds: f64,
    /// `None` for the build, and for a part of a suite.
    pub expected_seconds: Option<u64>,
    pub is_sample: bool,
    /// Whether the counts are those of an earlier run on the same files.
    pub is_resumed: bool,
    pub counts: TestCounts,
}

impl ResultRow {
    pub fn of_suite(suite: &TestSuite, seconds: f64, counts: TestCounts) -> ResultRow {
        let is_whole = suite.package.is_none() && suite.test_name.is_none();
        ResultRow {
            name: suite.name.clone(),
            seconds,
            expected_seconds: is_whole.then_some(suite.seconds),
            is_sample: suite.sample.is_some(),
            is_resumed: false,
            counts,
        }
    }

    fn has_overrun(&self) -> bool {
        let limit = |expected: u64| expected as f64 * OVERRUN_FACTOR + OVERRUN_SECONDS;
        self.expected_seconds
            .is_some_and(|expected| self.seconds > limit(expected))
    }
}

/// Prints every suite, and how much of each budget is used.
pub fn list(table: &SuiteTable) {
    println!("{:24} tier seconds sample", "suite");
    for suite in &table.suites {
        let sample = suite
            .sample
            .as_ref()
            .map(|sample| sample.seconds.to_string());
        let (name, tier, seconds, about) = (&suite.name, suite.tier, suite.seconds, &suite.about);
        println!(
            "{name:24} {tier:>4} {seconds:>7} {:>6}  {about}",
            sample.unwrap_or_default()
        );
    }
    for (tier, seconds, budget) in table.tier_totals() {
        println!("tier {tier}: {seconds} s of {budget} s");
    }
}

/// The table of results, whose last line has the totals, and whether the run has passed.
pub fn summary(
    rows: &[ResultRow],
    not_started: &[&str],
    elapsed: Duration,
    is_ci: bool,
) -> (String, bool) {
    // Writing to a String does not fail.
    let mut text = format!(
        "\n{:24}  seconds expected  passed  failed  skipped\n",
        "suite"
    );
    let mut total = TestCounts::default();
    for row in rows {
        let (name, seconds, counts) = (&row.name, row.seconds, row.counts);
        let expected = row.expected_seconds.map(|seconds| seconds.to_string());
        let _ = writeln!(
            text,
            "{name:24} {seconds:>8.1} {:>8} {:>7} {:>7} {:>8}{}{}{}",
            expected.unwrap_or_default(),
            counts.passed,
            counts.failed,
            counts.skipped,
            if row.is_sample { "  sample" } else { "" },
            if row.is_resumed {
                "  passed earlier"
            } else {
                ""
            },
            if row.has_overrun() { "  OVERRUN" } else { "" },
        );
        total = total + counts;
    }
    let _ = writeln!(text, "{:24} {:>8.1}\n", "all", elapsed.as_secs_f64());
    if rows.iter().any(ResultRow::has_overrun) {
        let _ = writeln!(
            text,
            "Suites marked OVERRUN took much longer than {} expects.",
            table::PATH
        );
    }
    if !not_started.is_empty() {
        total.failed += not_started.len() as u64;
        let _ = writeln!(
            text,
            "These suites count as failed, because they were not started: {}",
            not_started.join(" ")
        );
    }
    let has_forbidden_skips = is_ci && total.skipped > 0;
    if has_forbidden_skips {
        text.push_str("CI does not allow skipped tests; the lines above name what they need.\n");
    }
    let _ = writeln!(text, "{total}");
    (text, total.failed == 0 && !has_forbidden_skips)
}

fn time_file(folder: &Path, suite: &str, key: &str) -> PathBuf {
    folder.join(format!("{suite}.{key}"))
}

/// Keeps the times of the suites that ran completely, for [`record_times`].
pub fn save_times(rows: &[ResultRow], folder: &Path) -> Result<()> {
    for row in rows
        .iter()
        .filter(|row| !row.is_resumed && row.counts.failed + row.counts.skipped == 0)
    {
        let file = time_file(folder, &row.name, TIME_KEYS[usize::from(row.is_sample)]);
        std::fs::write(file, row.seconds.ceil().to_string())?;
    }
    Ok(())
}

/// Writes the last measured time of each suite into the table.
pub fn record_times(workspace: &CargoWorkspace, folder: &Path) -> Result<()> {
    let path = workspace.root.join(table::PATH);
    let measured =
        |suite: &str, key: &str| std::fs::read_to_string(time_file(folder, suite, key)).ok();
    std::fs::write(
        &path,
        replace_times(&std::fs::read_to_string(&path)?, measured),
    )?;
    list(&SuiteTable::read(workspace)?);
    Ok(())
}

/// Edits single lines, so that the table keeps its comments and layout.
fn replace_times(table: &str, measured: impl Fn(&str, &str) -> Option<String>) -> String {
    let mut suite = "";
    let lines = table.lines().map(|line| {
        let (key, value) = line.split_once(" = ").unwrap_or_default();
        if key == "name" {
            suite = value.trim_matches('"');
        }
        match TIME_KEYS
            .contains(&key)
            .then(|| measured(suite, key))
            .flatten()
        {
            Some(seconds) => format!("{key} = {seconds}\n"),
            None => format!("{line}\n"),
        }
    });
    lines.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test::table::tests::EXAMPLE;

    fn row(seconds: f64, skipped: u64) -> ResultRow {
        ResultRow {
            name: "tls".to_owned(),
            seconds,
            expected_seconds: Some(20),
            is_sample: false,
            is_resumed: false,
            counts: TestCounts {
                skipped,
                ..TestCounts::PASSED
            },
        }
    }

    #[test]
    fn a_skipped_test_fails_only_in_ci() {
        for is_ci in [false, true] {
            let (text, has_passed) = summary(&[row(1.0, 2)], &[], Duration::ZERO, is_ci);
            assert!(
                text.ends_with("\n1 passed, 0 failed, 2 skipped\n"),
                "{text}"
            );
            assert_eq!(has_passed, !is_ci);
        }
    }

    #[test]
    fn a_suite_that_did_not_start_fails_the_run() {
        let (text, has_passed) = summary(&[row(1.0, 0)], &["boot", "git"], Duration::ZERO, false);
        assert!(
            text.ends_with("not started: boot git\n1 passed, 2 failed\n"),
            "{text}"
        );
        assert!(!has_passed);
    }

    #[test]
    fn an_overrun_is_reported_without_failing() {
        let (text, has_passed) = summary(&[row(41.0, 0)], &[], Duration::ZERO, true);
        assert!(text.contains("OVERRUN"));
        assert!(
            has_passed && text.ends_with("\n1 passed, 0 failed\n"),
            "{text}"
        );
        assert!(!row(40.0, 0).has_overrun());
    }

    #[test]
    fn only_measured_times_are_replaced() {
        let measured = |suite: &str, key: &str| match (suite, key) {
            ("tls", "seconds") => Some("21".to_owned()),
            ("faults", "sample.seconds") => Some("7".to_owned()),
            _ => None,
        };
        let expected = EXAMPLE
            .replace("seconds = 20", "seconds = 21")
            .replace("seconds = 5", "seconds = 7");
        assert_eq!(replace_times(EXAMPLE, measured), expected);
    }
}
