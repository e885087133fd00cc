//! The words of statuses, checks and deployments.

use oast_model::excerpt;
use oast_model::task::EndStatus;

use super::one_line;
use crate::state::{ReportedRollout, ReportedRun, ReportedState, RolloutStanding, StageKind};

/// Annotations of one check. GitHub takes this many in a request.
const ANNOTATIONS_MAX: usize = 50;

/// An error at a line of a file in the repository.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SourceAnnotation {
    /// The file's path from the repository's root.
    pub path: String,
    /// The line, from 1.
    pub line: u32,
    /// The error.
    pub message: String,
}

fn stage_name(stage: &StageKind) -> String {
    match stage {
        StageKind::Source => "source".to_owned(),
        StageKind::Bake => "bake".to_owned(),
        StageKind::Test => "test".to_owned(),
        StageKind::Publish | StageKind::Replicate => "publish".to_owned(),
        StageKind::Rollout(fleet) => format!("rollout to {}", fleet.bare()),
    }
}

/// One line for a status. Hosts cut it short, so the cause comes early.
pub fn describe_run(run: &ReportedRun) -> String {
    let stage = stage_name(&run.stage);
    let reason = run.reason.as_ref().map(ToString::to_string);
    let with = |start: String, cause: Option<&str>| match cause {
        Some(cause) => format!("{start}: {cause}"),
        None => start,
    };
    let text = match run.state {
        ReportedState::AwaitingPermission => "Waiting for a team member's permission".to_owned(),
        ReportedState::AwaitingApproval => format!("The {stage} is waiting for approval"),
        ReportedState::Paused => format!("The {stage} is paused"),
        ReportedState::Running => match &run.stage {
            StageKind::Source => "Reading the pipeline".to_owned(),
            StageKind::Bake => "Baking".to_owned(),
            StageKind::Test => "Testing".to_owned(),
            StageKind::Publish | StageKind::Replicate => "Publishing".to_owned(),
            StageKind::Rollout(fleet) => format!("Rolling out to {}", fleet.bare()),
        },
        ReportedState::Ended(EndStatus::Succeeded) => match (&run.version, &run.stage) {
            (Some(version), StageKind::Rollout(_)) => format!("Rolled out {version}"),
            (Some(version), _) => format!("Published {version}"),
            (None, _) => "Passed".to_owned(),
        },
        ReportedState::Ended(EndStatus::Failed) => {
            let cause = excerpt::error_line(&run.details).or(reason.as_deref());
            with(format!("Failed in {stage}"), cause.or(run.step.as_deref()))
        }
        ReportedState::Ended(EndStatus::Errored) => with(
            format!("Infrastructure error in {stage}"),
            reason.as_deref(),
        ),
        ReportedState::Ended(EndStatus::Cancelled) => {
            with(format!("Cancelled in {stage}"), reason.as_deref())
        }
        ReportedState::Ended(EndStatus::Skipped) => with("Skipped".to_owned(), reason.as_deref()),
    };
    one_line(&text)
}

/// The summary of a check.
pub fn summarize_run(run: &ReportedRun) -> String {
    let reason = run.reason.as_ref().map(ToString::to_string);
    let text = reason.map_or_else(|| describe_run(run), |reason| one_line(&reason));
    format!("Run {}: {text}", run.run)
}

/// One line for a deployment.
pub fn describe_rollout(rollout: &ReportedRollout) -> String {
    let version = &rollout.version;
    match rollout.standing {
        RolloutStanding::Rolling => format!("Rolling out {version}"),
        RolloutStanding::AwaitingApproval => format!("{version} is waiting for approval"),
        RolloutStanding::Paused => format!("The rollout of {version} is paused"),
        RolloutStanding::RollingBack => format!("Rolling back {version}"),
        RolloutStanding::Succeeded => format!("The fleet is running {version}"),
        RolloutStanding::RolledBack => format!("{version} was rolled back"),
        RolloutStanding::Failed => format!("The rollout of {version} failed"),
    }
}

/// The errors of a failure that name a file and a line.
pub fn failure_annotations(run: &ReportedRun) -> Vec<SourceAnnotation> {
    let reason = run.reason.as_ref().map(ToString::to_string);
    let mut annotations: Vec<SourceAnnotation> = Vec::new();
    let mut previous = String::new();
    for line in reason.iter().chain(&run.details).map(|line| one_line(line)) {
        // Rust prints the place below the error.
        let annotation = match line.strip_prefix("--> ") {
            Some(place) if excerpt::names_error(&previous) => {
                annotation_of(&format!("{place}: {previous}"))
            }
            _ if line.contains("warning") => None,
            _ => annotation_of(&line),
        };
        annotations.extend(annotation.filter(|annotation| !annotations.contains(annotation)));
        previous = line;
    }
    annotations.truncate(ANNOTATIONS_MAX);
    annotations
}

/// Reads `PATH:LINE[:COLUMN]: MESSAGE` or `PATH(LINE,COLUMN): MESSAGE`.
fn annotation_of(text: &str) -> Option<SourceAnnotation> {
    let (place, message) = text.split_once(": ")?;
    let (path, numbers) = place.split_once([':', '('])?;
    let mut numbers = numbers.trim_end_matches(')').split([':', ',']);
    let line: u32 = numbers.next()?.parse().ok()?;
    let path = path.trim_start_matches("./");
    let is_part = |part: &str| !["", ".."].contains(&part) && !part.contains(' ');
    // A time of day or an address also has colons and digits.
    let is_file = path.split('/').all(is_part)
        && path.contains(char::is_alphabetic)
        && (path.contains('.') || path.ends_with("file"));
    let has_column = numbers.all(|number| number.parse::<u32>().is_ok());
    (is_file && has_column && line > 0).then(|| SourceAnnotation {
        path: path.to_owned(),
        line,
        message: message.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use oast_model::ids::{RunId, Seq};

    use super::*;

    fn failure(details: &[&str]) -> ReportedRun {
        ReportedRun {
            run: RunId(Seq::from_u64(7)),
            state: ReportedState::Ended(EndStatus::Failed),
            stage: StageKind::Bake,
            branch: None,
            pull_request: None,
            version: None,
            step: Some("make".to_owned()),
            reason: None,
            details: details.iter().map(|line| (*line).to_owned()).collect(),
        }
    }

    #[test]
    fn a_failure_is_described_by_its_error_line_in_plain_text() {
        let lines = [
            "cc -c a.c",
            "\u{1b}[31merror:\u{1b}[0m no\tluck\u{202e}\u{7}",
            "done",
        ];
        assert_eq!(
            describe_run(&failure(&lines)),
            r"Failed in bake: error: no luck\u{202e}\u{7}"
        );
        assert_eq!(describe_run(&failure(&[])), "Failed in bake: make");
    }

    #[test]
    fn only_errors_at_a_line_of_a_relative_file_become_annotations() {
        let found = failure_annotations(&failure(&[
            "oast.yaml:4:3: error[E001]: unknown key",
            "./src/a.c:10: undefined reference",
            "web/app.ts(3,5): error TS2304: no such name",
            "error[E0425]: cannot find value",
            "  --> src/main.rs:8:13",
            "Dockerfile:2: not a port",
            "Dockerfile:2: not a port",
            "src/b.c:1:1: warning: unused",
            "/usr/include/c.h:5:1: error: outside",
            "../up.c:5:1: error: outside",
            "12:30:05: error: a time",
            "10.0.0.1:80: error: an address",
        ]));
        let places: Vec<String> = found
            .iter()
            .map(|it| format!("{}:{}", it.path, it.line))
            .collect();
        assert_eq!(
            places,
            [
                "oast.yaml:4",
                "src/a.c:10",
                "web/app.ts:3",
                "src/main.rs:8",
                "Dockerfile:2"
            ]
        );
        assert_eq!(found[3].message, "error[E0425]: cannot find value");
    }

    #[test]
    fn a_stored_reason_is_reworded_in_statuses_and_checks() {
        let run = ReportedRun {
            // Stored text.
            reason: Some("gate shut: 3 errors".into()),
            ..failure(&[])
        };
        for text in [describe_run(&run), summarize_run(&run)] {
            assert!(text.ends_with(": gate failed: 3 errors"), "{text}");
        }
    }
}
