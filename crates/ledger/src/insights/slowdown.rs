//! Finds the steps and stages that have become slower, and the run at which that began.

use std::cmp::Reverse;
use std::time::Duration;

use super::median_of;
use super::timing::{RunTiming, step_trends};

/// Smaller increases are noise.
const INCREASE_MIN: Duration = Duration::from_secs(1);
/// Maximum number of slowdowns that are reported.
const SLOWDOWNS_MAX: usize = 3;

/// A lasting increase of a duration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BuildSlowdown {
    /// The title of a step, or the name of a stage.
    pub name: String,
    /// Whether `name` is the title of a step.
    pub is_step: bool,
    /// The position of the first slow run.
    pub since: usize,
    /// The median before that run.
    pub before: Duration,
    /// The median from that run on.
    pub after: Duration,
}

/// The largest slowdowns in successful runs, which are in order from oldest to newest. Something has
/// become slower if every execution since some run took at least 50% and a second longer than
/// the median before it.
pub fn find_slowdowns(runs: &[&RunTiming]) -> Vec<BuildSlowdown> {
    let mut slowdowns = Vec::new();
    for step in step_trends(runs) {
        let durations = runs.iter().map(|run| run.step_duration(&step.title));
        slowdowns.extend(find_increase(&step.title, true, durations));
    }
    // The queue is not the pipeline's doing, and the sum of the steps depends on the cache.
    for (place, name) in ["source", "disk", "test", "publish"].iter().enumerate() {
        let stage = |run: &&RunTiming| Some([run.source, run.disk, run.test, run.publish][place]);
        slowdowns.extend(find_increase(name, false, runs.iter().map(stage)));
    }
    slowdowns.sort_by_key(|slowdown| Reverse(slowdown.after - slowdown.before));
    slowdowns.truncate(SLOWDOWNS_MAX);
    slowdowns
}

fn find_increase(
    name: &str,
    is_step: bool,
    by_run: impl Iterator<Item = Option<Duration>>,
) -> Option<BuildSlowdown> {
    let (runs, durations): (Vec<usize>, Vec<Duration>) = by_run
        .enumerate()
        .filter_map(|(run, duration)| Some((run, duration?)))
        .unzip();
    let candidates = (1..durations.len()).filter_map(|split| {
        let (earlier, later) = durations.split_at(split);
        let before = median_of(earlier.iter().copied())?;
        let fastest = *later.iter().min()?;
        if fastest < before + (before / 2).max(INCREASE_MIN) {
            return None;
        }
        let slowdown = BuildSlowdown {
            name: name.to_owned(),
            is_step,
            since: runs[split],
            before,
            after: median_of(later.iter().copied())?,
        };
        // Several later runs qualify too. The cause is the one with the largest jump.
        let jump = fastest.saturating_sub(before.max(earlier[split - 1]));
        Some((jump, slowdown))
    });
    let largest = candidates.min_by_key(|(jump, _)| Reverse(*jump));
    largest.map(|(_, slowdown)| slowdown)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::insights::timing::tests::compiling;

    /// The first slow run, and the seconds before and after. 0 stands for a cache hit.
    fn slowdown_in(seconds: &[u64]) -> Option<(usize, u64, u64)> {
        let runs = seconds.iter().map(|s| compiling((*s > 0).then_some(*s)));
        let runs: Vec<RunTiming> = runs.collect();
        let found = find_slowdowns(&runs.iter().collect::<Vec<_>>()).pop()?;
        Some((found.since, found.before.as_secs(), found.after.as_secs()))
    }

    #[test]
    fn a_lasting_increase_is_attributed_to_the_run_with_the_jump() {
        assert_eq!(slowdown_in(&[1, 1, 1, 9, 9]), Some((3, 1, 9)));
        assert_eq!(slowdown_in(&[1, 2, 9, 10, 9]), Some((2, 1, 9)));
        assert_eq!(slowdown_in(&[1, 0, 0, 9, 0]), Some((3, 1, 9)));
    }

    #[test]
    fn spikes_noise_cache_misses_and_improvements_are_not_slowdowns() {
        for seconds in [
            &[1, 9, 1][..],
            &[10, 12, 14],
            &[0, 0, 9],
            &[9, 9, 1],
            &[9],
            &[],
        ] {
            assert_eq!(slowdown_in(seconds), None, "{seconds:?}");
        }
    }

    #[test]
    fn a_stage_can_become_slower_too() {
        let runs = [2, 2, 30].map(|seconds| RunTiming {
            test: Duration::from_secs(seconds),
            queue: Duration::from_secs(seconds),
            ..RunTiming::default()
        });
        let found = find_slowdowns(&runs.each_ref());
        let found: Vec<_> = found.iter().map(|it| (&*it.name, it.is_step)).collect();
        assert_eq!(found, [("test", false)]);
    }
}
