//! Splits the time from a run's first task to its version into stages.

use std::time::Duration;

use oast_model::task::{StepPhase, Task, TaskKind};
use oast_model::time::Timestamp;

use super::median_of;

/// Where a run spent its time. Rollouts and waits for users or other runs are left out.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RunTiming {
    /// The time for which its tasks had no worker.
    pub queue: Duration,
    /// Fetching the source.
    pub source: Duration,
    /// Executing steps.
    pub steps: Duration,
    /// The rest of the bake: fetching cached layers, and writing and storing the disk.
    pub disk: Duration,
    /// The image's tests.
    pub test: Duration,
    /// The copy to the slowest region.
    pub publish: Duration,
    /// The finished steps that have a layer of their own, in order.
    pub finished_steps: Vec<StepTiming>,
}

/// A finished step of a bake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StepTiming {
    /// The step's title.
    pub title: String,
    /// `None` if the step came from the cache.
    pub duration: Option<Duration>,
}

impl RunTiming {
    /// Measures the tasks of a run that have ended.
    pub fn of(tasks: &[Task]) -> RunTiming {
        let mut timing = RunTiming::default();
        // Regions are published in parallel, so only the slowest one counts.
        let mut slowest_region = (Duration::ZERO, Duration::ZERO);
        for task in tasks {
            let Some(ended_at) = task.ended_at else {
                continue;
            };
            let total = ended_at.since(task.created_at);
            let work = time_on_workers(task, ended_at).min(total);
            match task.kind {
                TaskKind::Source => timing.source += work,
                TaskKind::Bake => timing.add_bake(task, work),
                TaskKind::Test => timing.test += work,
                TaskKind::Publish(_) => {
                    slowest_region = slowest_region.max((total, work));
                    continue;
                }
                _ => continue,
            }
            timing.queue += total - work;
        }
        let (total, work) = slowest_region;
        timing.publish = work;
        timing.queue += total - work;
        timing
    }

    fn add_bake(&mut self, task: &Task, work: Duration) {
        let mut executions = Vec::new();
        let mut below = None;
        for step in &task.steps {
            match &step.phase {
                StepPhase::Done {
                    layer,
                    cached,
                    took_ms,
                    ..
                } => {
                    // A setting repeats the layer below it.
                    let identity = (&step.stage, layer.key);
                    if below.replace(identity) == Some(identity) {
                        continue;
                    }
                    let duration = (!cached).then_some(Duration::from_millis(*took_ms));
                    executions.extend(duration.map(|duration| (step.started_at, duration)));
                    let title = step.title.clone();
                    self.finished_steps.push(StepTiming { title, duration });
                }
                StepPhase::Stopped { took_ms, .. } => {
                    executions.push((step.started_at, Duration::from_millis(*took_ms)));
                }
                StepPhase::Pending | StepPhase::Running { .. } => {}
            }
        }
        let executed = time_executing(executions).min(work);
        self.steps += executed;
        self.disk += work - executed;
    }

    fn has_step(&self, title: &str) -> bool {
        self.finished_steps.iter().any(|step| step.title == title)
    }

    /// The total duration of the executed steps with this title. `None` if there was none.
    pub(super) fn step_duration(&self, title: &str) -> Option<Duration> {
        let steps = self.finished_steps.iter();
        let steps = steps.filter(|step| step.title == title);
        steps.filter_map(|step| step.duration).reduce(|a, b| a + b)
    }
}

/// The time during which at least one step was executing. Only the steps of a bake with stages can
/// overlap, and only they have a start time.
fn time_executing(mut executions: Vec<(Option<Timestamp>, Duration)>) -> Duration {
    executions.sort_unstable();
    let (mut total, mut counted_until) = (Duration::ZERO, Duration::ZERO);
    for (started_at, duration) in executions {
        let start = started_at.map_or(counted_until, |at| Duration::from_millis(at.as_millis()));
        let end = start + duration;
        total += end.saturating_sub(start.max(counted_until));
        counted_until = counted_until.max(end);
    }
    total
}

fn time_on_workers(task: &Task, ended_at: Timestamp) -> Duration {
    let attempts = task.attempts.iter().map(|attempt| {
        let end = attempt.ended.as_ref().map_or(ended_at, |(at, _)| *at);
        end.since(attempt.granted_at)
    });
    attempts.sum()
}

/// How one step behaved over several runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StepTrend {
    /// The step's title.
    pub title: String,
    /// The number of runs that executed it.
    pub executed: usize,
    /// The number of runs that took it from the cache.
    pub cached: usize,
    /// The duration of its newest execution.
    pub latest: Option<Duration>,
    /// The median duration of its executions.
    pub median: Option<Duration>,
}

/// Gives each step the title that it has in the newest run, so that editing its command does not
/// end its history. `runs` is in order from oldest to newest.
pub fn with_newest_titles(runs: &[&RunTiming]) -> Vec<RunTiming> {
    let mut renamed: Vec<RunTiming> = runs.iter().map(|&run| run.clone()).collect();
    for later in 1..runs.len() {
        for (old, new) in edited_titles(runs[later - 1], runs[later]) {
            let earlier_runs = renamed[..later].iter_mut();
            let steps = earlier_runs.flat_map(|run| &mut run.finished_steps);
            for step in steps.filter(|step| step.title == old) {
                new.clone_into(&mut step.title);
            }
        }
    }
    renamed
}

/// The old and new title of each step that was replaced in place. If steps were added or removed,
/// their positions say nothing.
fn edited_titles<'a>(old: &'a RunTiming, new: &'a RunTiming) -> Vec<(&'a str, &'a str)> {
    if old.finished_steps.len() != new.finished_steps.len() {
        return Vec::new();
    }
    let pairs = old.finished_steps.iter().zip(&new.finished_steps);
    pairs
        .map(|(old, new)| (old.title.as_str(), new.title.as_str()))
        .filter(|(old_title, new_title)| !new.has_step(old_title) && !old.has_step(new_title))
        .collect()
}

/// The trend of each step of the newest run. `runs` is in order from oldest to newest.
pub fn step_trends(runs: &[&RunTiming]) -> Vec<StepTrend> {
    let mut trends: Vec<StepTrend> = Vec::new();
    for step in runs.last().into_iter().flat_map(|run| &run.finished_steps) {
        let title = step.title.as_str();
        if trends.iter().any(|trend| trend.title == title) {
            continue;
        }
        let durations = runs.iter().filter_map(|run| run.step_duration(title));
        let durations: Vec<Duration> = durations.collect();
        let with_step = runs.iter().filter(|run| run.has_step(title));
        trends.push(StepTrend {
            title: title.to_owned(),
            executed: durations.len(),
            cached: with_step.count() - durations.len(),
            latest: durations.last().copied(),
            median: median_of(durations),
        });
    }
    trends
}

#[cfg(test)]
pub(super) mod tests {
    use oast_model::ids::{RunId, Seq};
    use oast_model::task::{AttemptRecord, EndStatus, StepRecord, TaskOwner, TaskPhase};

    use super::*;

    /// A run with one step, which took so many seconds or was cached.
    pub(in crate::insights) fn compiling(seconds: Option<u64>) -> RunTiming {
        RunTiming {
            finished_steps: vec![StepTiming {
                title: "compile".into(),
                duration: seconds.map(Duration::from_secs),
            }],
            ..RunTiming::default()
        }
    }

    #[test]
    fn an_edited_step_keeps_its_history_and_a_moved_or_added_one_takes_none() {
        let titles = |runs: &[&str]| {
            let run = |titles: &&str| RunTiming {
                finished_steps: titles
                    .chars()
                    .map(|title| StepTiming {
                        title: title.into(),
                        duration: None,
                    })
                    .collect(),
                ..RunTiming::default()
            };
            let runs: Vec<RunTiming> = runs.iter().map(run).collect();
            let renamed = with_newest_titles(&runs.iter().collect::<Vec<_>>());
            let join = |run: RunTiming| {
                run.finished_steps
                    .into_iter()
                    .map(|step| step.title)
                    .collect()
            };
            renamed.into_iter().map(join).collect::<Vec<String>>()
        };
        assert_eq!(titles(&["ab", "ab", "ac", "ad"]), ["ad"; 4]);
        assert_eq!(titles(&["ab", "ac", "ab"]), ["ab"; 3]);
        assert_eq!(titles(&["ab", "ba"]), ["ab", "ba"]);
        assert_eq!(titles(&["ab", "acd"]), ["ab", "acd"]);
    }

    fn finished_task(kind: TaskKind, [created, granted, ended]: [u64; 3]) -> Task {
        Task {
            id: "t-1-0".parse().unwrap(),
            owner: TaskOwner::Run(RunId(Seq::ZERO)),
            team: "pay".parse().unwrap(),
            kind,
            phase: TaskPhase::Ended {
                ending: EndStatus::Succeeded,
            },
            created_at: Timestamp(created),
            ended_at: Some(Timestamp(ended)),
            priority: 0,
            attempts: vec![AttemptRecord {
                token: Seq::ZERO,
                worker: "w1".parse().unwrap(),
                incarnation: 1,
                granted_at: Timestamp(granted),
                ended: None,
                errored: false,
                retry_after: None,
            }],
            steps: Vec::new(),
            reason: None,
            needs: Default::default(),
            pins: Default::default(),
        }
    }

    #[test]
    fn waits_between_tasks_are_left_out_and_only_the_slowest_region_counts() {
        let mut bake = finished_task(TaskKind::Bake, [9000, 9200, 9900]);
        bake.steps.push(StepRecord {
            title: "compile".into(),
            phase: StepPhase::Stopped {
                token: Seq::ZERO,
                took_ms: 500,
            },
            reads: None,
            stage: None,
            started_at: None,
        });
        let timing = RunTiming::of(&[
            finished_task(TaskKind::Source, [0, 10, 40]),
            bake,
            finished_task(TaskKind::Publish(None), [9900, 9901, 9990]),
            finished_task(TaskKind::Publish(None), [9900, 9950, 9960]),
            finished_task(TaskKind::Replicate(None), [9990, 20_000, 90_000]),
        ]);
        let stages = [
            timing.queue,
            timing.source,
            timing.steps,
            timing.disk,
            timing.publish,
        ];
        assert_eq!(stages.map(|time| time.as_millis()), [211, 30, 500, 200, 89]);
    }

    #[test]
    fn a_cached_step_does_not_lower_the_median() {
        let runs = [Some(2), None, Some(9), Some(4), None].map(compiling);
        assert_eq!(
            step_trends(&runs.each_ref()),
            [StepTrend {
                title: "compile".into(),
                executed: 3,
                cached: 2,
                latest: Some(Duration::from_secs(4)),
                median: Some(Duration::from_secs(4)),
            }]
        );
    }

    #[test]
    fn parallel_steps_count_once_and_leave_the_rest_to_the_disk() {
        let mut bake = finished_task(TaskKind::Bake, [1000, 1000, 11_000]);
        for (start, took_ms) in [(5000, 2000), (1000, 5000), (1000, 4000), (7500, 500)] {
            bake.steps.push(StepRecord {
                title: "compile".into(),
                phase: StepPhase::Stopped {
                    token: Seq::ZERO,
                    took_ms,
                },
                reads: None,
                stage: None,
                started_at: Some(Timestamp(start)),
            });
        }
        let timing = RunTiming::of(&[bake]);
        assert_eq!(
            [timing.steps.as_millis(), timing.disk.as_millis()],
            [6500, 3500]
        );
    }
}
