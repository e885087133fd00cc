//! The conformance suite that every bake backend must pass.
//!
//! Each backend runs it in its own tests, with the real loop and its real steps. The suite plays the
//! leader: it answers lookups and claims, and reads the reports. Each rule bakes steps of its own,
//! so the rules share only the base.

use std::sync::Arc;
use std::time::Duration;

use oast_daemon::metrics::Metric;
use oast_model::bake::BakedImage;
use oast_model::pipeline::{BakeStep, BaseImage, CopyFiles, RunStep, StepAction};
use oast_model::task::{BakeLineage, NamedImage, PreviousImage};

use super::{BakeContext, BakeRequest};
use crate::fleets::provider::conformance::BrokenRule;
use crate::runner::{AttemptError, TaskAttempt};
pub use harness::{BakeHarness, ObservedBake, TestWorker};

mod harness;

/// A command that must print `broken` to stderr and exit with code 7.
pub const FAILING_COMMAND: &str = "echo broken >&2; exit 7";

/// `Err` describes what was observed instead.
type RuleResult = Result<(), String>;

macro_rules! require {
    ($condition:expr, $observed:expr) => {
        if !$condition {
            return Err(format!("not {}: {:?}", stringify!($condition), $observed));
        }
    };
}

/// Runs all rules and returns those that were broken.
///
/// The suite replaces the steps of `template`. Its base must have `/bin/sh`, and its tree a
/// directory `site`.
pub async fn run<F>(harness: &BakeHarness<F>, template: &BakeRequest) -> Vec<BrokenRule>
where
    F: AsyncFn(&TaskAttempt, &BakeContext, &BakeRequest) -> Result<BakedImage, AttemptError>,
{
    let suite = BakeSuite { harness, template };
    let mut broken = Vec::new();
    macro_rules! check {
        ($($rule:ident),* $(,)?) => {$(
            if let Err(found) = Box::pin(suite.$rule()).await {
                broken.push(BrokenRule { rule: stringify!($rule), found });
            }
        )*};
    }
    check!(
        a_cold_bake_claims_runs_and_counts_each_step,
        a_rebake_runs_only_the_steps_from_the_first_change,
        a_revert_does_not_bring_back_the_old_dates,
        a_new_attempt_continues_on_the_finished_layers,
        a_layer_that_another_worker_claimed_is_waited_for,
        an_abandoned_claim_is_taken_over,
        concurrent_bakes_of_one_worker_run_a_shared_step_once,
        a_bake_without_the_cache_neither_reads_nor_fills_it,
        a_step_marked_always_runs_once_per_run,
        a_layer_is_reused_only_on_its_own_parent,
        a_failed_step_is_named_and_counted,
        a_missing_file_fails_before_any_step,
        an_image_is_a_base_until_it_is_revoked,
    );
    broken
}

/// A step whose layer differs each time it runs.
pub fn random_step(name: &str) -> BakeStep {
    command_step(&format!(
        "read id < /proc/sys/kernel/random/uuid; echo $id > /{name}"
    ))
}

fn command_step(command: &str) -> BakeStep {
    BakeStep::new(StepAction::Run(RunStep::new(command)))
}

fn copy_step(from: &str) -> BakeStep {
    BakeStep::new(StepAction::Copy(CopyFiles::new(from, "/srv/site")))
}

fn without_cache(request: &BakeRequest) -> BakeRequest {
    BakeRequest {
        no_cache: true,
        ..request.clone()
    }
}

/// The worker's counts of executed, cached and failed steps.
fn step_counts(worker: &TestWorker) -> [f64; 3] {
    let counters = worker.context.metrics.counters(Metric::StepsTotal);
    ["executed", "cached", "failed"].map(|result| counters.with(&[result]).get())
}

struct BakeSuite<'a, F> {
    harness: &'a BakeHarness<F>,
    template: &'a BakeRequest,
}

impl<F> BakeSuite<'_, F>
where
    F: AsyncFn(&TaskAttempt, &BakeContext, &BakeRequest) -> Result<BakedImage, AttemptError>,
{
    fn request(&self, steps: impl Into<Vec<BakeStep>>) -> BakeRequest {
        let mut request = self.template.clone();
        request.bake.steps = steps.into();
        request
    }

    /// Runs a bake that must succeed, and checks what holds for every such bake.
    async fn bake(
        &self,
        worker: &TestWorker,
        request: &BakeRequest,
    ) -> Result<ObservedBake, String> {
        let bake = self.harness.bake(worker, request).await;
        let image = bake.image()?;
        let unfinished = request.done.len()..=request.bake.steps.len();
        let reported = bake.finished.iter().map(|step| usize::from(*step));
        require!(reported.eq(unfinished), bake);
        require!(bake.started == bake.executed, bake);
        let mut layers = [&request.done[..], &bake.layers[..]].concat();
        layers.dedup_by_key(|layer| layer.key);
        for pair in layers.windows(2) {
            require!(pair[1].parent == Some(pair[0].key), pair);
            require!(pair[1].below == Some(pair[0].manifest), pair);
        }
        let manifests: Vec<_> = layers.iter().map(|layer| layer.manifest).collect();
        require!(image.layers.ends_with(&manifests), bake);
        Ok(bake)
    }

    /// Runs a bake on a worker that knows no layers.
    async fn cold_bake(&self, request: &BakeRequest) -> Result<ObservedBake, String> {
        self.bake(&self.harness.worker(&[]), request).await
    }

    async fn a_cold_bake_claims_runs_and_counts_each_step(&self) -> RuleResult {
        let setting = BakeStep::new(StepAction::Env([("A".into(), "1".into())].into()));
        let steps = [random_step("cold"), setting, copy_step("site")];
        let worker = self.harness.worker(&[]);
        let bake = self.bake(&worker, &self.request(steps)).await?;
        require!(bake.executed == [0, 1, 3], bake);
        require!(bake.layers[2].manifest == bake.layers[1].manifest, bake);
        require!(worker.claims() == [0, 1, 3], worker.claims());
        let counts = step_counts(&worker);
        require!(counts == [3.0, 1.0, 0.0], counts);
        let metrics = worker.context.metrics.render();
        for kind in ["base", "run", "copy"] {
            let line = format!("oast_bake_step_duration_seconds_count{{kind=\"{kind}\"}} 1\n");
            require!(metrics.contains(&line), metrics);
        }
        Ok(())
    }

    async fn a_rebake_runs_only_the_steps_from_the_first_change(&self) -> RuleResult {
        let mut request = self.request(["rebake", "second", "third"].map(random_step));
        let first = self.cold_bake(&request).await?;
        let worker = self.harness.worker(&first.layers);
        let second = self.bake(&worker, &request).await?;
        require!(second.executed.is_empty(), second);
        require!(second.image()? == first.image()?, (&first, &second));
        require!(worker.claims().is_empty(), worker.claims());
        let counts = step_counts(&worker);
        require!(counts == [0.0, 4.0, 0.0], counts);

        request.bake.steps[1] = random_step("changed");
        let third = self.bake(&worker, &request).await?;
        require!(third.executed == [2, 3], third);
        require!(third.layers[..2] == first.layers[..2], third);
        Ok(())
    }

    async fn a_revert_does_not_bring_back_the_old_dates(&self) -> RuleResult {
        let (mut layers, mut bakes) = (Vec::new(), Vec::<ObservedBake>::new());
        for page in ["one", "two", "one", "one"] {
            let mut worker = self.harness.worker(&layers);
            if let Some(before) = bakes.last() {
                let newest = before.layers.iter().map(|layer| layer.made_at).max();
                let previous = PreviousImage {
                    image: before.image()?.clone(),
                    complete_at: newest.unwrap_or_default() + Duration::from_millis(1),
                };
                worker.lineage = Some(Arc::new(BakeLineage {
                    pipeline: String::new(),
                    previous: vec![previous],
                    is_incomplete: false,
                }));
            }
            let request = self.request([command_step(&format!("echo {page} > /reverted"))]);
            let bake = self.harness.bake(&worker, &request).await;
            layers.extend(bake.layers.iter().cloned());
            bakes.push(bake);
        }
        require!(bakes[2].image()?.layers != bakes[0].image()?.layers, bakes);
        require!(bakes[3].image()?.layers == bakes[2].image()?.layers, bakes);
        require!(bakes[3].executed.is_empty(), bakes);
        Ok(())
    }

    async fn a_new_attempt_continues_on_the_finished_layers(&self) -> RuleResult {
        let first = self
            .cold_bake(&self.request([random_step("resume")]))
            .await?;
        // A finished step may have another key by now: after midnight, or on an upgraded worker.
        let mut request = self.request(["rekeyed", "remaining"].map(random_step));
        request.done = first.layers;
        let worker = self.harness.worker(&[]);
        let second = self.bake(&worker, &request).await?;
        require!(second.executed == [2], second);
        let counts = step_counts(&worker);
        require!(counts == [1.0, 0.0, 0.0], counts);
        Ok(())
    }

    async fn a_layer_that_another_worker_claimed_is_waited_for(&self) -> RuleResult {
        let request = self.request([random_step("claimed")]);
        let other = self.cold_bake(&without_cache(&request)).await?;
        let worker = self.harness.worker(&other.layers[..1]);
        worker.hold_claim(1, Some(other.layers[1].clone()));
        let bake = self.bake(&worker, &request).await?;
        require!(bake.executed.is_empty(), bake);
        require!(bake.layers == other.layers, bake);
        require!(worker.claims() == [1, 1, 1], worker.claims());
        Ok(())
    }

    async fn an_abandoned_claim_is_taken_over(&self) -> RuleResult {
        let worker = self.harness.worker(&[]);
        worker.hold_claim(1, None);
        let request = self.request([random_step("abandoned")]);
        let bake = self.bake(&worker, &request).await?;
        require!(bake.executed == [0, 1], bake);
        require!(worker.claims() == [0, 1, 1, 1], worker.claims());
        Ok(())
    }

    async fn concurrent_bakes_of_one_worker_run_a_shared_step_once(&self) -> RuleResult {
        let worker = self.harness.worker(&[]);
        let [left, right] =
            ["left", "right"].map(|own| self.request(["concurrent", own].map(random_step)));
        let (left, right) = tokio::join!(self.bake(&worker, &left), self.bake(&worker, &right));
        let (left, right) = (left?, right?);
        let mut executed = [&left.executed[..], &right.executed[..]].concat();
        executed.sort_unstable();
        require!(executed == [0, 1, 2, 2], executed);
        require!(left.layers[..2] == right.layers[..2], (&left, &right));
        Ok(())
    }

    async fn a_bake_without_the_cache_neither_reads_nor_fills_it(&self) -> RuleResult {
        let request = self.request([random_step("uncached")]);
        let worker = self.harness.worker(&[]);
        let first = self.bake(&worker, &without_cache(&request)).await?;
        require!(worker.claims().is_empty(), worker.claims());
        let second = self.bake(&worker, &request).await?;
        require!(second.executed == [0, 1], second);

        let worker = self.harness.worker(&second.layers);
        let third = self.bake(&worker, &without_cache(&request)).await?;
        require!(third.executed == [0, 1], third);
        require!(third.layers[1].key == first.layers[1].key, third);
        require!(third.layers[1].manifest != second.layers[1].manifest, third);
        Ok(())
    }

    async fn a_step_marked_always_runs_once_per_run(&self) -> RuleResult {
        let mut request = self.request(["before", "always"].map(random_step));
        request.bake.steps[1].always = true;
        let mut worker = self.harness.worker(&[]);
        self.bake(&worker, &request).await?;
        let same_run = self.bake(&worker, &request).await?;
        require!(same_run.executed.is_empty(), same_run);
        worker.run_number += 1;
        let next_run = self.bake(&worker, &request).await?;
        require!(next_run.executed == [2], next_run);
        Ok(())
    }

    async fn a_layer_is_reused_only_on_its_own_parent(&self) -> RuleResult {
        let request = self.request(["parent", "child"].map(random_step));
        let one = self.cold_bake(&without_cache(&request)).await?;
        let other = self.cold_bake(&without_cache(&request)).await?;
        let mixed = [&one.layers[..2], &other.layers[2..]].concat();
        let bake = self.bake(&self.harness.worker(&mixed), &request).await?;
        require!(bake.executed == [2], bake);
        Ok(())
    }

    async fn a_failed_step_is_named_and_counted(&self) -> RuleResult {
        let failing = command_step(FAILING_COMMAND);
        let request = self.request([random_step("good"), failing, random_step("unreached")]);
        let worker = self.harness.worker(&[]);
        let bake = self.harness.bake(&worker, &request).await;
        let (reason, details) = bake.failure()?;
        require!(
            reason.starts_with("step 2 (") && reason.ends_with('7'),
            reason
        );
        require!(details == ["broken"], details);
        require!(bake.started == [0, 1, 2] && bake.finished == [0, 1], bake);
        let counts = step_counts(&worker);
        require!(counts == [2.0, 0.0, 1.0], counts);
        Ok(())
    }

    async fn a_missing_file_fails_before_any_step(&self) -> RuleResult {
        let request = self.request([random_step("early"), copy_step("absent")]);
        let bake = self.harness.bake(&self.harness.worker(&[]), &request).await;
        let (reason, _) = bake.failure()?;
        require!(
            reason.contains("needs absent, which does not exist"),
            reason
        );
        require!(bake.started.is_empty() && bake.finished.is_empty(), bake);
        Ok(())
    }

    async fn an_image_is_a_base_until_it_is_revoked(&self) -> RuleResult {
        let golden = self
            .cold_bake(&self.request([random_step("golden")]))
            .await?;
        let named_image = NamedImage {
            version: "golden:1".parse().expect("a valid version"),
            channel: "stable".parse().expect("a valid name"),
            image: golden.image()?.clone(),
            revoked: None,
        };
        let mut request = self.request([random_step("derived")]);
        request.bake.from = BaseImage::Image {
            image: "golden".parse().expect("a valid name"),
            channel: named_image.channel.clone(),
        };
        request.images = vec![named_image];
        let child = self.cold_bake(&request).await?;
        require!(child.executed == [1], child);
        require!(child.layers[0].manifest == golden.layers[1].manifest, child);

        // An attempt stays on its base even if the channel no longer has it.
        let mut resumed = request.clone();
        resumed.bake.steps = vec![random_step("resumed")];
        (resumed.done, resumed.images) = (child.layers[..1].to_vec(), Vec::new());
        let resumed = self.cold_bake(&resumed).await?;
        require!(resumed.executed == [1], resumed);

        request.images[0].revoked = Some("a leaked key".to_owned());
        let bake = self.harness.bake(&self.harness.worker(&[]), &request).await;
        let (reason, _) = bake.failure()?;
        require!(reason.contains("was revoked: a leaked key"), reason);
        Ok(())
    }
}
