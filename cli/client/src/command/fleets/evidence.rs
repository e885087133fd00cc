//! The stored evidence of failed instances: `oast fleet evidence`, and the excerpt with which the
//! details of a failed run or rollout begin.

use std::fmt::Write as _;
use std::time::Duration;

use oast_daemon::clock::{SystemClock, with_timeout};
use oast_daemon::exit::ProcessExit;
use oast_model::ids::RolloutId;
use oast_model::time::Timestamp;
use oast_proto::v1;
use serde::Serialize;
use tonic::Code;

use crate::browser::id_in_url;
use crate::client::{FarmClient, failure_cause};
use crate::context::ConnectArgs;
use crate::json;
use crate::output::{
    OutputArgs, format_time_ago, print_note, sanitize_keeping_colours, strip_control_sequences,
};

/// The last lines that an excerpt shows of the first instance.
const EXCERPT_LINES: usize = 30;
/// How long an excerpt waits for the store.
const PATIENCE: Duration = Duration::from_secs(5);

/// Arguments of `oast fleet evidence`.
#[derive(Debug, clap::Args)]
pub struct EvidenceArgs {
    /// A fleet (its newest failed instances) or a rollout such as ro-42
    #[arg(value_name = "FLEET|ROLLOUT")]
    of: String,
    /// Only this instance, such as a-0
    #[arg(long, value_name = "INSTANCE")]
    instance: Option<String>,
}

/// The JSON of a run or rollout, with its evidence if it has any.
#[derive(Serialize)]
pub struct WithEvidence<T> {
    #[serde(flatten)]
    subject: T,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    evidence: Vec<json::InstanceEvidence>,
}

impl<T> WithEvidence<T> {
    pub fn new(subject: T, evidence: Vec<v1::InstanceEvidence>) -> WithEvidence<T> {
        let evidence = evidence.into_iter().map(Into::into).collect();
        WithEvidence { subject, evidence }
    }
}

/// Prints the evidence with all its lines.
pub async fn list_evidence(
    connect: &ConnectArgs,
    output: OutputArgs,
    args: &EvidenceArgs,
) -> anyhow::Result<ProcessExit> {
    let mut request = v1::ListEvidenceRequest {
        instance: args.instance.clone().unwrap_or_default(),
        ..v1::ListEvidenceRequest::default()
    };
    let name = id_in_url(&args.of, "rollouts");
    match name.parse::<RolloutId>() {
        Ok(_) => name.clone_into(&mut request.rollout),
        Err(_) => name.clone_into(&mut request.fleet),
    }
    let response = connect
        .client()?
        .call(|member| {
            let request = request.clone();
            async move { member.diagnosis().list_evidence(request).await }
        })
        .await?;
    let texts = response
        .evidence
        .iter()
        .map(|one| format_evidence(one, usize::MAX));
    let text = texts.collect::<Vec<_>>().join("\n");
    let all: Vec<json::InstanceEvidence> = response.evidence.into_iter().map(Into::into).collect();
    let empty = "No evidence is stored. Evidence is collected from failed instances only if their \
        pipeline defines `app`, and on Windows only if they did not start. See `oast fleet logs`.";
    output.list(&all, |one| &one.instance, empty, |_| text)?;
    Ok(ProcessExit::Ok)
}

/// The evidence of these rollouts. It only adds to other output, so a failure is just a note.
pub async fn of_rollouts(client: &FarmClient, ids: &[String]) -> Vec<v1::InstanceEvidence> {
    let mut all = Vec::new();
    for id in ids {
        let request = v1::ListEvidenceRequest {
            rollout: id.clone(),
            ..v1::ListEvidenceRequest::default()
        };
        let mut service = client.member().diagnosis();
        let why = match with_timeout(&SystemClock, PATIENCE, service.list_evidence(request)).await {
            Ok(Ok(found)) => {
                all.extend(found.into_inner().evidence);
                continue;
            }
            // A member of an earlier version has none, and a rollout may be pruned before its run.
            Ok(Err(status)) if [Code::Unimplemented, Code::NotFound].contains(&status.code()) => {
                continue;
            }
            Ok(Err(status)) => failure_cause(&status),
            Err(late) => late.to_string(),
        };
        print_note(format!(
            "(cannot read the evidence of {id}: {})",
            strip_control_sequences(&why)
        ));
    }
    all
}

/// Whether a rollout can have evidence.
pub fn has_failure(rollout: &v1::Rollout) -> bool {
    rollout.batches.iter().any(|batch| batch.phase == "failed")
}

/// Each instance's units, and the last lines of the first, since the others mostly repeat them.
pub fn evidence_excerpt(all: &[v1::InstanceEvidence]) -> String {
    let Some(first) = all.first() else {
        return String::new();
    };
    let mut text = format_evidence(first, EXCERPT_LINES);
    text.extend(all[1..].iter().map(|one| format_evidence(one, 0)));
    let fleet = strip_control_sequences(&first.fleet);
    let _ = writeln!(
        text,
        "To see all stored lines: oast fleet evidence {fleet}\n"
    );
    text
}

fn format_evidence(evidence: &v1::InstanceEvidence, lines: usize) -> String {
    let what = match evidence.cause.as_str() {
        "rolled_back" => "was replaced after its batch failed or was aborted",
        "unhealthy" => "was replaced because it was unhealthy",
        _ => "failed",
    };
    let mut head = format!(
        "Instance {} of {} ({}) {what}, {}",
        evidence.instance,
        evidence.fleet,
        evidence.release,
        format_time_ago(evidence.at_ms)
    );
    if !evidence.reason.is_empty() {
        let _ = write!(head, ": {}", evidence.reason);
    }
    let mut text = one_line(&head) + "\n";
    for unit in &evidence.units {
        let mut facts = vec![unit.state.clone()];
        facts.extend((!unit.last_exit.is_empty()).then(|| unit.last_exit.clone()));
        facts.extend((unit.restarts > 0).then(|| format!("restarts: {}", unit.restarts)));
        facts.extend((unit.oom_kills > 0).then(|| format!("OOM kills: {}", unit.oom_kills)));
        let _ = writeln!(
            text,
            "  {}: {}",
            one_line(&unit.name),
            one_line(&facts.join(", "))
        );
        if !unit.last_error.is_empty() {
            let _ = writeln!(text, "    {}", one_line(&unit.last_error));
        }
    }
    if !evidence.problem.is_empty() {
        let _ = writeln!(text, "  incomplete: {}", one_line(&evidence.problem));
    }
    for line in &evidence.lines[evidence.lines.len().saturating_sub(lines)..] {
        let _ = writeln!(text, "  {}", log_text(line, Some(&line.unit)));
    }
    text
}

fn one_line(text: &str) -> String {
    strip_control_sequences(text).replace('\n', " ")
}

/// A line of an instance's log, with only its colors, and after its time and `origin` if that is
/// given. Each line of a message gets the prefix, so that a service cannot imitate another's.
pub fn log_text(line: &v1::FleetLogLine, origin: Option<&str>) -> String {
    let prefix = origin.map_or_else(String::new, |origin| {
        let at = Timestamp::from_millis(line.at_us / 1000);
        format!("\u{1b}[2m{at} {} |\u{1b}[0m ", one_line(origin))
    });
    let parts = line
        .parts()
        .map(|part| format!("{prefix}{}\u{1b}[0m", sanitize_keeping_colours(part)));
    parts.collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(text: &str) -> v1::FleetLogLine {
        v1::FleetLogLine {
            unit: "web".into(),
            text: text.into(),
            ..Default::default()
        }
    }

    #[test]
    fn a_line_cannot_control_the_terminal_or_imitate_another() {
        let text = log_text(
            &line("a\u{1b}]0;title\u{7}\u{1b}[2J\r\nb\u{9b}\rc\r"),
            Some("a-0\nweb"),
        );
        assert!(!text.contains("title") && !text.contains("[2J") && !text.contains('\u{9b}'));
        let text = strip_control_sequences(&text);
        let ends: Vec<&str> = text
            .lines()
            .map(|one| one.split_once(' ').unwrap().1)
            .collect();
        assert_eq!(ends, ["a-0 web | a", "a-0 web | b", "a-0 web | c"]);
    }

    #[test]
    fn an_excerpt_has_every_instances_units_and_the_first_ones_last_lines() {
        let evidence = |instance: &str| v1::InstanceEvidence {
            fleet: "shop".into(),
            instance: instance.into(),
            units: vec![v1::UnitStatus {
                name: "web".into(),
                state: "restarting".into(),
                restarts: 2,
                last_exit: "exit code 3".into(),
                ..Default::default()
            }],
            lines: (0..200)
                .map(|number| line(&format!("<{number}>")))
                .collect(),
            ..Default::default()
        };
        let text = evidence_excerpt(&[evidence("a-0"), evidence("a-1")]);
        assert!(text.starts_with("Instance a-0 of shop"), "{text}");
        let count = |part: &str| text.matches(part).count();
        assert_eq!(count("web: restarting, exit code 3, restarts: 2"), 2);
        assert_eq!([count("<169>"), count("<170>"), count("<199>")], [0, 1, 1]);
        assert_eq!(evidence_excerpt(&[]), "");
    }
}
