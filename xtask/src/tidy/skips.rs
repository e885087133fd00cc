//! Rejects ways to skip a test that the test run would not count.

use super::{TextFile, TidyProblem};

/// Finds ignored tests, and skip notices that are only printed.
pub fn find_uncounted_skips(texts: &[TextFile]) -> Vec<TidyProblem> {
    let mut problems = Vec::new();
    let sources = texts.iter().filter(|file| file.extension() == "rs");
    for file in sources.filter(|file| !file.path.starts_with("xtask")) {
        let logs_skips = file.text.contains("\"OAST_SKIP_LOG\"");
        for (number, line) in (1..).zip(file.text.lines()) {
            let is_notice = line.contains("\"SKIPPED:") && !logs_skips;
            if is_notice || line.trim_start().starts_with("#[ignore") {
                let what = "this skip is not counted; use oast_daemon::testing::have, or put a slow test into tier 3";
                problems.push(TidyProblem::new(file.place(number), what));
            }
        }
    }
    problems
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ignored_test_and_a_printed_skip_are_problems() {
        let file = TextFile {
            path: "worker/tests/a.rs".into(),
            text: "#[test]\n#[ignore]\nfn a() {}\nprintln!(\"SKIPPED: no root\");".to_owned(),
        };
        let places: Vec<String> = find_uncounted_skips(&[file])
            .into_iter()
            .map(|problem| problem.place)
            .collect();
        assert_eq!(places, ["worker/tests/a.rs:2", "worker/tests/a.rs:4"]);
    }
}
