//! Counts tests from what the runners print.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Add;

/// The number of tests with each outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TestCounts {
    pub passed: u64,
    pub failed: u64,
    pub skipped: u64,
}

impl TestCounts {
    pub const PASSED: TestCounts = TestCounts {
        passed: 1,
        failed: 0,
        skipped: 0,
    };
    pub const FAILED: TestCounts = TestCounts {
        passed: 0,
        failed: 1,
        skipped: 0,
    };

    /// Adds up the summary lines of cargo test or nextest. A runner that failed without naming a
    /// test (it did not compile, it crashed) counts as one failure.
    pub fn read(output: &str, succeeded: bool) -> TestCounts {
        let mut counts = output
            .lines()
            .filter_map(line)
            .fold(TestCounts::default(), Add::add);
        if !succeeded && counts.failed == 0 {
            counts.failed = 1;
        }
        counts
    }

    /// Counts the checks that the simulator reports as `ok NAME`. Its exit code determines failure.
    pub fn of_simulation(output: &str, succeeded: bool) -> TestCounts {
        TestCounts {
            passed: output
                .lines()
                .filter(|line| line.starts_with("ok "))
                .count() as u64,
            failed: u64::from(!succeeded),
            skipped: 0,
        }
    }

    /// Counts the tests in a log of `TEST needs PREREQUISITE` lines as skipped. The standard
    /// harness reports them as passed, while `ScenarioRunner` already reports them as ignored.
    pub fn with_skips(self, log: &str) -> TestCounts {
        let tests: BTreeSet<_> = log
            .lines()
            .map(|line| line.split(" needs ").next())
            .collect();
        let uncounted = (tests.len() as u64).saturating_sub(self.skipped);
        TestCounts {
            passed: self.passed.saturating_sub(uncounted),
            failed: self.failed,
            skipped: self.skipped + uncounted,
        }
    }
}

impl Add for TestCounts {
    type Output = TestCounts;

    fn add(self, other: TestCounts) -> TestCounts {
        TestCounts {
            passed: self.passed + other.passed,
            failed: self.failed + other.failed,
            skipped: self.skipped + other.skipped,
        }
    }
}

impl fmt::Display for TestCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} passed, {} failed", self.passed, self.failed)?;
        if self.skipped > 0 {
            write!(f, ", {} skipped", self.skipped)?;
        }
        Ok(())
    }
}

/// Parses `test result: ok. 3 passed; 0 failed; 1 ignored; ...` or `Summary [ 0.1s] 4 tests run: 3
/// passed (1 slow), 1 failed, 0 skipped`. When nextest repeats a failed test's own output, it is
/// indented and does not count as a second result.
fn line(line: &str) -> Option<TestCounts> {
    let libtest = line
        .strip_prefix("test result: ")
        .and_then(|rest| rest.split_once(". "));
    let nextest = line
        .trim()
        .starts_with("Summary [")
        .then(|| line.split_once(": "))
        .flatten();
    let (tail, is_nextest) = match (libtest, nextest) {
        (Some((_, tail)), _) => (tail, false),
        (None, Some((_, tail))) => (tail, true),
        (None, None) => return None,
    };
    let mut counts = TestCounts::default();
    for piece in tail.split([';', ',']) {
        let mut words = piece.split_whitespace();
        let (Some(number), Some(word)) = (words.next(), words.next()) else {
            continue;
        };
        let Ok(number) = number.parse::<u64>() else {
            continue;
        };
        match word {
            "passed" => counts.passed += number,
            "failed" | "timed" | "exec" => counts.failed += number,
            // nextest also reports tests that its filter left to another suite as "skipped".
            "ignored" if !is_nextest => counts.skipped += number,
            _ => {}
        }
    }
    Some(counts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_simulation_without_output_counts_no_passed_tests() {
        let text = "ok one\nnoise\nok two\n";
        assert_eq!(TestCounts::of_simulation(text, true).passed, 2);
        assert_eq!(TestCounts::of_simulation(text, false).failed, 1);
        assert_eq!(TestCounts::of_simulation("", true), TestCounts::default());
    }

    #[test]
    fn a_test_that_skips_itself_is_counted_once_and_not_as_passed() {
        let log = "boot needs qemu\nboot needs ovmf\ntls needs root\n";
        for summary in [
            "test result: ok. 3 passed; 0 failed; 0 ignored",
            "test result: ok. 1 passed; 0 failed; 2 ignored",
        ] {
            let counts = TestCounts::read(summary, true).with_skips(log);
            assert_eq!(counts.to_string(), "1 passed, 0 failed, 2 skipped");
        }
    }

    #[test]
    fn both_runners_are_understood() {
        let text = "test result: ok. 21 passed; 0 failed; 2 ignored; 0 measured; 0 filtered out; finished in 0.11s\n\
                    test result: FAILED. 1 passed; 3 failed; 0 ignored; 0 measured; 9 filtered out; finished in 1s\n";
        assert_eq!(
            TestCounts::read(text, false),
            TestCounts {
                passed: 22,
                failed: 3,
                skipped: 2
            }
        );
        let text = "     Summary [   1.2s] 9 tests run: 5 passed (1 slow), 2 failed, 1 timed out, 1 exec failed, 7 skipped\n";
        assert_eq!(
            TestCounts::read(text, false),
            TestCounts {
                passed: 5,
                failed: 4,
                skipped: 0
            }
        );
        let text = "        FAIL [   0.3s] a::b c\n      stdout ---\n        test result: FAILED. 0 passed; 1 failed; 0 ignored\n     Summary [   1.2s] 2 tests run: 1 passed, 1 failed, 0 skipped\n";
        assert_eq!(TestCounts::read(text, false).failed, 1);
    }

    #[test]
    fn a_crash_without_a_summary_is_one_failure() {
        assert_eq!(
            TestCounts::read("error: could not compile", false),
            TestCounts::FAILED
        );
        assert_eq!(TestCounts::read("", true), TestCounts::default());
    }
}
