//! Splits a run's time into the parts that are not Oast's own work.

use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::Result;
use oast_proto::v1::{GetRolloutRequest, Run, TailLogsRequest};
use oast_tests::api::call;
use oast_tests::farm::Farm;

/// The seconds for which the examples' fleets soak each batch.
const SOAK: f64 = 1.0;

/// Seconds of a run, by what it waited for.
pub(super) struct RunTimeline {
    /// The pipeline's `run` steps, including the storing of their layers.
    pub building: f64,
    /// The boot test, which starts the application and watches it for a second.
    pub testing: f64,
    /// Instances that boot and start the application, for the hook and the batches.
    pub starting: f64,
    pub soaking: f64,
}

impl RunTimeline {
    pub(super) async fn of(farm: &Farm, run: &Run) -> Result<RunTimeline> {
        let steps = run.tasks.iter().flat_map(|task| &task.steps);
        let commands = steps.filter(|step| !step.cached && is_command(&step.title));
        let building_ms: u64 = commands.map(|step| step.took_ms).sum();

        let tests = run.tasks.iter().filter(|task| task.kind == "test");
        let testing: f64 = (tests.flat_map(|task| &task.attempts))
            .map(|attempt| seconds(attempt.granted_at_ms, attempt.ended_at_ms))
            .sum();

        let mut batches = 0;
        for rollout in &run.rollouts {
            let request = GetRolloutRequest {
                rollout: rollout.clone(),
            };
            let rollout = farm.api(1)?.fleets().get_rollout(call(request)).await?;
            batches += rollout.into_inner().batches.len();
        }
        Ok(RunTimeline {
            building: seconds(0, building_ms),
            testing,
            starting: starting(&log_lines(farm, &run.id).await?),
            soaking: batches as f64 * SOAK,
        })
    }

    pub(super) fn accounted(&self) -> f64 {
        self.building + self.testing + self.starting + self.soaking
    }
}

/// Whether a step's title, which can begin with its stage, is that of a command.
fn is_command(title: &str) -> bool {
    let action = title.split_once(": ").map_or(title, |(_, action)| action);
    action.starts_with("run ") || action.starts_with("RUN ")
}

/// The seconds in which at least one instance was between its creation and its first result.
fn starting(lines: &[(u64, String)]) -> f64 {
    let (mut open, mut since, mut total) = (0_u32, 0, 0.0);
    for (at, text) in lines {
        if text.contains(": replacing with ") || text.starts_with("starting a temporary instance") {
            since = if open == 0 { *at } else { since };
            open += 1;
        } else if open > 0
            && (text.ends_with(" and is in service") || text.ends_with("` succeeded"))
        {
            open -= 1;
            total += if open == 0 { seconds(since, *at) } else { 0.0 };
        }
    }
    total
}

/// The lines of a run's log so far, with their times.
pub(super) async fn log_lines(farm: &Farm, run: &str) -> Result<Vec<(u64, String)>> {
    let request = TailLogsRequest {
        run: run.to_owned(),
        ..TailLogsRequest::default()
    };
    let mut stream = farm
        .api(1)?
        .runs()
        .tail_logs(call(request))
        .await?
        .into_inner();
    let mut lines = Vec::new();
    while let Some(more) = stream.message().await? {
        for line in more.lines {
            lines.push((line.at_ms, String::from_utf8_lossy(&line.text).into_owned()));
        }
    }
    Ok(lines)
}

pub(super) fn now_ms() -> Result<u64> {
    Ok(SystemTime::now()
        .duration_since(UNIX_EPOCH)?
        .as_millis()
        .try_into()?)
}

pub(super) fn seconds(from_ms: u64, to_ms: u64) -> f64 {
    to_ms.saturating_sub(from_ms) as f64 / 1e3
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instances_that_start_together_count_once() {
        let lines = [
            (0, "starting a temporary instance of a:2 for `migrate`"),
            (1000, "`migrate` succeeded"),
            (2000, "a-0: replacing with a:2"),
            (2100, "a-1: replacing with a:2"),
            (3000, "a-0: runs a:2 and is in service"),
            (3500, "a-1: runs a:2 and is in service"),
        ];
        let lines = lines.map(|(at, text)| (at, text.to_owned()));
        assert!((starting(&lines) - 2.5).abs() < 1e-9);
    }
}
