//! The demo's table of measurements and its verdict.

use std::collections::BTreeMap;
use std::time::Duration;

use oast_client::output::format_table;

use super::demo::{CrashResult, PushResult};
use super::example::SLOW_STEPS;
use super::load::LoadCounts;

/// Minimum number of requests served during the rolling update.
const REQUESTS_MIN: u64 = 1_000;

/// The demo's measurements.
#[derive(Clone, Debug, Default)]
pub struct DemoReport {
    pub started: Duration,
    /// The size of the fleet.
    pub instances: u32,
    pub first: PushResult,
    pub second: PushResult,
    pub third: PushResult,
    pub fourth: PushResult,
    pub second_requests: LoadCounts,
    pub third_requests: LoadCounts,
    pub fourth_requests: LoadCounts,
    /// Instances that were ever seen with the broken site.
    pub bad_instances: Vec<String>,
    /// How the instances were started.
    pub boot_notes: Vec<String>,
    /// How often each slow step ran, as counted outside of the farm.
    pub step_counts: BTreeMap<String, u32>,
    /// How often each instance was replaced during push 4.
    pub replaced: BTreeMap<String, u32>,
    pub losses: Vec<CrashResult>,
}

/// One line of the table.
struct ReportLine {
    what: String,
    measured: String,
    target: String,
    /// Whether the target was met; absent if there is no target.
    good: Option<bool>,
    /// A timing target depends on the machine's speed, so it does not affect success.
    timing: bool,
}

impl ReportLine {
    fn fails_demo(&self) -> bool {
        !self.timing && self.good == Some(false)
    }
}

impl DemoReport {
    /// Whether all required checks passed. Timings are shown but do not count.
    pub fn passed(&self) -> bool {
        !self.lines().iter().any(ReportLine::fails_demo)
    }

    /// Two lines on success, and otherwise a line for each failure.
    pub fn verdict(&self) -> String {
        let loads = [
            &self.second_requests,
            &self.third_requests,
            &self.fourth_requests,
        ];
        if self.passed() {
            let requests: u64 = loads.iter().map(|load| load.good).sum();
            return format!(
                "The demo passed: all {requests} requests to the site succeeded.\n\
                 The broken site reached {} of {} instances, and no finished step ran twice.",
                self.bad_instances.len(),
                self.instances
            );
        }
        let mut lines = vec!["The demo failed:".to_owned()];
        for line in self.lines().into_iter().filter(ReportLine::fails_demo) {
            let ReportLine {
                what,
                measured,
                target,
                ..
            } = line;
            lines.push(format!("  {what}: {measured}, expected {target}"));
        }
        let reasons = loads.iter().flat_map(|load| &load.reasons);
        lines.extend(reasons.map(|reason| format!("  Failed request: {reason}")));
        lines.join("\n")
    }

    /// The table of all measurements.
    pub fn measurements(&self) -> String {
        let rows = self.lines().into_iter().map(|line| {
            let result = match (line.good, line.timing) {
                (None, _) => "",
                (Some(true), _) => "passed",
                (Some(false), true) => "missed",
                (Some(false), false) => "failed",
            };
            [line.what, line.measured, line.target, result.to_owned()]
        });
        format_table(["MEASUREMENT", "VALUE", "TARGET", "RESULT"], rows)
    }

    fn lines(&self) -> Vec<ReportLine> {
        let mut lines = vec![
            fact_line(
                "Startup of 3 members, 2 workers and the local cloud",
                format_seconds(self.started),
            ),
            timing_line(
                "Push 1: start to the first served page",
                self.first.first_page.map(|page| page + self.started),
                60.0,
            ),
            fact_line(
                "Push 1: commit to image",
                format_seconds(self.first.image_ready),
            ),
            fact_line(
                "Push 1: commit to the whole fleet",
                format_seconds(self.first.settled),
            ),
            timing_line(
                "Push 2: commit to image (only the site's layer)",
                Some(self.second.image_ready),
                2.0,
            ),
            timing_line(
                "Push 2: commit to all instances, with a 1 s soak per batch",
                Some(self.second.settled),
                15.0,
            ),
            failed_requests_line("Push 2", &self.second_requests),
            ReportLine {
                what: "Push 2: requests".into(),
                measured: self.second_requests.good.to_string(),
                target: format!("at least {REQUESTS_MIN}"),
                good: Some(self.second_requests.good >= REQUESTS_MIN),
                timing: true,
            },
            ReportLine {
                what: "Push 3: the broken site".into(),
                measured: format!(
                    "{}, {}",
                    self.third.rollout.phase, self.third.rollout.reason
                ),
                target: "rolled back automatically".into(),
                good: Some(self.third.rollout.phase == "rolled_back"),
                timing: false,
            },
            ReportLine {
                what: "Push 3: instances that ran it".into(),
                measured: self.bad_instances.len().to_string(),
                target: "at most 1".into(),
                good: Some(self.bad_instances.len() <= 1),
                timing: false,
            },
            failed_requests_line("Push 3", &self.third_requests),
            ReportLine {
                what: "Push 4: the run".into(),
                measured: self.fourth.run.phase.clone(),
                target: "succeeded".into(),
                good: Some(self.fourth.run.phase == "succeeded"),
                timing: false,
            },
            self.steps_line(),
            self.replaced_line(),
            failed_requests_line("Push 4", &self.fourth_requests),
        ];
        for loss in &self.losses {
            lines.push(fact_line(
                &format!("Push 4: delay after killing {}", loss.what),
                format_seconds(loss.lost),
            ));
        }
        lines.push(fact_line("Instance start mode", self.boot_notes.join("; ")));
        lines
    }

    fn steps_line(&self) -> ReportLine {
        let counts: Vec<u32> = SLOW_STEPS
            .iter()
            .map(|step| self.step_counts.get(*step).copied().unwrap_or(0))
            .collect();
        ReportLine {
            what: "Push 4: runs of each slow step".into(),
            measured: counts
                .iter()
                .map(u32::to_string)
                .collect::<Vec<_>>()
                .join(", "),
            target: "1 each".into(),
            good: Some(counts.iter().all(|count| *count == 1)),
            timing: false,
        }
    }

    fn replaced_line(&self) -> ReportLine {
        let counts: Vec<u32> = self.replaced.values().copied().collect();
        ReportLine {
            what: "Push 4: replacements of each instance".into(),
            measured: counts
                .iter()
                .map(u32::to_string)
                .collect::<Vec<_>>()
                .join(", "),
            target: "1 each".into(),
            good: Some(!counts.is_empty() && counts.iter().all(|count| *count == 1)),
            timing: false,
        }
    }
}

fn fact_line(what: &str, measured: String) -> ReportLine {
    ReportLine {
        what: what.into(),
        measured,
        target: String::new(),
        good: None,
        timing: true,
    }
}

fn timing_line(what: &str, measured: Option<Duration>, target: f64) -> ReportLine {
    ReportLine {
        what: what.into(),
        measured: measured.map_or_else(|| "never".into(), format_seconds),
        target: format!("≤ {target:.0} s"),
        good: Some(measured.is_some_and(|measured| measured.as_secs_f64() <= target)),
        timing: true,
    }
}

fn failed_requests_line(push: &str, counts: &LoadCounts) -> ReportLine {
    ReportLine {
        what: format!(
            "{push}: failed requests out of {}",
            counts.good + counts.failed
        ),
        measured: counts.failed.to_string(),
        target: "0".into(),
        good: Some(counts.failed == 0),
        timing: false,
    }
}

fn format_seconds(duration: Duration) -> String {
    format!("{:.2} s", duration.as_secs_f64())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn successful_report() -> DemoReport {
        let requests = LoadCounts {
            good: 2_000,
            ..LoadCounts::default()
        };
        let mut report = DemoReport {
            instances: 6,
            second_requests: requests.clone(),
            fourth_requests: requests,
            bad_instances: vec!["web-a-0".into()],
            step_counts: SLOW_STEPS.map(|step| (step.to_owned(), 1)).into(),
            replaced: [("web-a-0".to_owned(), 1)].into(),
            ..DemoReport::default()
        };
        report.third.rollout.phase = "rolled_back".into();
        report.fourth.run.phase = "succeeded".into();
        report
    }

    #[test]
    fn a_slow_demo_passes_with_a_verdict_of_two_lines() {
        let mut report = successful_report();
        report.second.settled = Duration::from_secs(100);
        assert_eq!(
            report.verdict(),
            "The demo passed: all 4000 requests to the site succeeded.\n\
             The broken site reached 1 of 6 instances, and no finished step ran twice."
        );
        assert!(report.measurements().contains("missed"));
    }

    #[test]
    fn a_failed_demo_names_each_failed_check_and_request() {
        let mut report = successful_report();
        report.third_requests.failed = 1;
        report.third_requests.reasons = vec!["status 502".into()];
        assert!(!report.passed());
        assert_eq!(
            report.verdict(),
            "The demo failed:\n  Push 3: failed requests out of 1: 1, expected 0\n  \
             Failed request: status 502"
        );
    }
}
