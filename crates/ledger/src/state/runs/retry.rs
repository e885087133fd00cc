//! Retries a run from its point of failure or from a given step.
//!
//! `apply` cannot read the history, so the member that handles the request looks up the finished
//! run and puts the reused parts into the command. A pruned run cannot be retried. Layers are
//! referenced by digest, and a worker rebuilds any that are missing.

use oast_model::bake::BakedImage;
use oast_model::digest::Digest;
use oast_model::ids::RunId;
use oast_model::pipeline::{ImagePins, Pipeline};
use oast_model::principal::{AccessVerb, Principal};
use oast_model::reason::ReasonCode;
use oast_model::shared::SharedValue;
use oast_model::task::{EndStatus, StepRecord, TaskKind};
use serde::{Deserialize, Serialize};

use super::run;
use crate::state::{ApplyContext, CommandRejection, CommandReply, Ledger, RunRecord, SubmitRun};

/// A new run that reuses an earlier run's results.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetryRun {
    /// The earlier run.
    pub run: RunId,
    /// The original submission, with a cause that marks it as a retry.
    pub submit: SubmitRun,
    /// The earlier run's source, if it was read.
    #[serde(default)]
    pub source: Option<RetrySource>,
    /// The earlier steps by number, up to the last that is reused. Only finished ones are.
    #[serde(default)]
    pub steps: Vec<StepRecord>,
    /// The earlier run's image, if only the later phases are repeated.
    #[serde(default)]
    pub baked: Option<Box<BakedImage>>,
}

/// A source that was read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetrySource {
    /// The tree.
    pub tree: Digest,
    /// The pipeline revision, inputs filled in.
    pub pipeline: SharedValue<Pipeline>,
    /// First line of the commit message.
    #[serde(default)]
    pub subject: Option<String>,
    /// The commit's author.
    #[serde(default)]
    pub author: Option<String>,
    /// The digests of the registry images on which the reused steps were built.
    #[serde(default, skip_serializing_if = "ImagePins::is_empty")]
    pub pins: ImagePins,
}

/// Why a run cannot be retried.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RetryProblem {
    /// It has not ended.
    #[error("run {run} has not ended: cancel it first")]
    Open {
        /// The run.
        run: RunId,
    },
    /// The failure occurred after the run published its image.
    #[error("{}", ReasonCode::AlreadyPublished { run: *run })]
    Published {
        /// The run.
        run: RunId,
    },
    /// The run never reached its steps.
    #[error("run {run} ended before its pipeline was read, so it has no step to start from")]
    NoSteps {
        /// The run.
        run: RunId,
    },
    /// It has no such step.
    #[error(
        "run {run} has no step `{step}`: its steps are 1 to {last}, and can also be selected by title"
    )]
    NoSuchStep {
        /// The run.
        run: RunId,
        /// The step as requested.
        step: String,
        /// The index of the last step.
        last: usize,
    },
}

impl RetryRun {
    /// Builds the retry of a finished run. `from` is a step's title or its number; steps
    /// that do not follow it are kept. `None` retries from the failure.
    ///
    /// # Errors
    /// [`RetryProblem`], to return to the caller.
    pub fn of(record: &RunRecord, from: Option<&str>) -> Result<RetryRun, RetryProblem> {
        let old = &record.run;
        let run = old.id;
        let Some(ending) = old.ending else {
            return Err(RetryProblem::Open { run });
        };
        let bake = record.tasks.iter().find(|task| task.kind == TaskKind::Bake);
        let mut steps = bake.map(|task| task.steps.clone()).unwrap_or_default();
        let mut baked = None;
        match from {
            Some(step) => {
                let first = resolve_step(run, &steps, step)?;
                if let Some(pipeline) = &old.pipeline {
                    super::step_order::reopen_steps(&pipeline.bake, &mut steps, [first].into());
                }
            }
            None if old.complete_version().is_some() => {
                return Err(RetryProblem::Published { run });
            }
            None if ending != EndStatus::Succeeded => baked = old.image().cloned().map(Box::new),
            None => {}
        }
        let last = steps.iter().rposition(|step| step.layer().is_some());
        steps.truncate(last.map_or(0, |last| last + 1));
        let source = old.tree().zip(old.pipeline.clone());
        let source = source.map(|(tree, pipeline)| RetrySource {
            tree,
            pipeline,
            subject: old.subject.clone(),
            author: old.author.clone(),
            pins: bake
                .filter(|_| !steps.is_empty())
                .map(|task| task.pins.clone())
                .unwrap_or_default(),
        });
        Ok(RetryRun {
            run,
            submit: SubmitRun {
                team: old.team.clone(),
                repository: old.repository.clone(),
                origin: old.origin.clone(),
                path: old.path.clone(),
                cause: match from {
                    Some(step) => format!("retry of {run} from step {step}"),
                    None => format!("retry of {run}"),
                },
                inputs: old.inputs.clone(),
                priority: old.priority,
                no_cache: old.no_cache,
                trace: old.trace,
            },
            source,
            steps,
            baked,
        })
    }
}

/// Resolves a step reference to an index. The base has index 0.
fn resolve_step(run: RunId, steps: &[StepRecord], step_name: &str) -> Result<usize, RetryProblem> {
    if steps.is_empty() {
        return Err(RetryProblem::NoSteps { run });
    }
    let by_place = step_name.parse::<usize>().ok();
    let by_place = by_place.filter(|place| *place >= 1 && *place < steps.len());
    by_place
        .or_else(|| steps.iter().position(|step| step.title == step_name))
        .ok_or_else(|| RetryProblem::NoSuchStep {
            run,
            step: step_name.to_owned(),
            last: steps.len() - 1,
        })
}

/// Starts the new run at the retry point.
pub(crate) fn retry_run(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    who: &Principal,
    retry: RetryRun,
) -> Result<CommandReply, CommandRejection> {
    ledger.check_access(who, AccessVerb::Run, Some(&retry.submit.team))?;
    run::check_open_run_limit(ledger, &retry.submit.team)?;
    ledger.check_origin(&retry.submit)?;
    if ledger.runs.contains(&retry.run) {
        return Err(CommandRejection::WrongState(format!(
            "run {} has not ended: cancel it first",
            retry.run
        )));
    }
    if retry.run.0 >= cx.seq {
        return Err(CommandRejection::NotFound {
            kind: "run".into(),
            name: retry.run.to_string(),
        });
    }
    if let Some(source) = &retry.source {
        let mut problems = run::source_problems(ledger, &retry.submit.team, &source.pipeline);
        if !problems.is_empty() {
            return Err(CommandRejection::WrongState(problems.remove(0).to_string()));
        }
    }
    let pins = retry.source.as_ref().map(|source| source.pins.clone());
    let id = run::start_retry(ledger, cx, &who.name, retry);
    super::image_pins::inherit_pins(ledger, id, pins.unwrap_or_default());
    Ok(CommandReply::Run(id))
}
