//! Handles the result of a run's source task, which has read the pipeline.

use oast_model::digest::Digest;
use oast_model::feature::Feature;
use oast_model::ids::RunId;
use oast_model::names::{ImageName, TeamName};
use oast_model::pipeline::{BaseImage, Pipeline, PipelineTrigger, StartConditions};
use oast_model::reason::{EndReason, ReasonCode};
use oast_model::shared::SharedValue;
use oast_model::task::{EndStatus, RolloutConcern, RunOrigin, SourceOutput, StepPhase, StepRecord};

use super::progress::{open_run, start_ready_stages};
use super::{Run, RunPhase, StageKind, StageOutput, conclude, stage};
use crate::state::runs::dependency;
use crate::state::sources::commit_order::{CommitStanding, record_history};
use crate::state::sources::reference;
use crate::state::sources::reference::BaseState;
use crate::state::workers::sites;
use crate::state::{ApplyContext, CronState, GroupKey, Ledger, ScopedKind};

/// Why a pipeline cannot be run for a team.
pub(crate) fn source_problems(
    ledger: &Ledger,
    team: &TeamName,
    pipeline: &Pipeline,
) -> Vec<ReasonCode> {
    let mut problems = Vec::new();
    if pipeline.team != *team {
        problems.push(ReasonCode::WrongTeam {
            named: pipeline.team.clone(),
            team: team.clone(),
        });
    }
    let moved = |kind: ScopedKind, key: &str| {
        ledger
            .move_notice(kind, key, team)
            .map(ReasonCode::rejected)
    };
    problems.extend(moved(ScopedKind::Image, pipeline.publish.image.as_str()));
    for wanted in &pipeline.rollout {
        if let Some(notice) = moved(ScopedKind::Fleet, wanted.fleet.as_str()) {
            problems.push(notice);
            continue;
        }
        match ledger.fleet_named_by(team, &wanted.fleet) {
            None => problems.push(ReasonCode::UnknownFleet {
                fleet: wanted.fleet.clone(),
            }),
            Some(fleet) if fleet.spec.team != *team => {
                problems.push(ReasonCode::rejected(format!(
                    "fleet `{}` belongs to {}",
                    wanted.fleet,
                    ledger.other_team(&fleet.spec.team)
                )))
            }
            Some(_) => {}
        }
    }
    problems.extend(sites::placement_conflict(ledger, team, pipeline).map(ReasonCode::rejected));
    problems
}

/// Whether the run's team has never published this image. Values without effect are errors in such a
/// pipeline. In others they are warnings, so that a pipeline that baked before keeps working.
pub(crate) fn is_new_pipeline(ledger: &Ledger, id: RunId, image: &ImageName) -> bool {
    let team = ledger.runs.get(&id).map(|run| &run.team);
    ledger.images.get(image).map(|image| &image.team) != team
}

/// In a newest-only group, ends the older runs, or this run if it is the older one. Returns false
/// in the latter case.
pub(super) fn supersede_older_runs(ledger: &mut Ledger, cx: &ApplyContext, id: RunId) -> bool {
    let run = ledger.runs.get(&id).expect("the caller holds an open run");
    let concurrency = run
        .pipeline
        .as_ref()
        .and_then(|pipeline| pipeline.concurrency.clone())
        .filter(|concurrency| concurrency.cancel_in_progress);
    let Some(concurrency) = concurrency else {
        return true;
    };
    let key = GroupKey {
        team: run.team.clone(),
        group: concurrency.group,
    };
    let others = ledger.index.group(&key).map(|group| group.runs());
    let mut others = others.unwrap_or_default();
    // A later run of an older commit deploys nothing, so it must not cancel the run that would.
    others.retain(|other| {
        let pair = ledger
            .runs
            .get(other.min(&id))
            .zip(ledger.runs.get(other.max(&id)));
        let standing = pair
            .filter(|(earlier, later)| earlier.repository == later.repository)
            .and_then(|(earlier, later)| {
                ledger.standing_against(
                    later,
                    earlier.origin.commit()?,
                    Some(earlier.origin.watched_ref()?),
                )
            });
        !matches!(
            standing,
            Some(CommitStanding::Behind | CommitStanding::Unordered)
        )
    });
    let superseded = |run: RunId| ReasonCode::RunSuperseded {
        run,
        group: key.group.to_string(),
    };
    if let Some(newer) = others.last().filter(|other| **other > id) {
        let reason = superseded(*newer);
        conclude(ledger, cx, id, EndStatus::Cancelled, reason, Vec::new());
        return false;
    }
    for other in others.into_iter().filter(|other| *other < id) {
        // A run that has published ends with its rollout, and the newer run waits for it.
        let open = ledger.runs.get(&other);
        if open.is_some_and(|run| run.phase() != RunPhase::RollingOut) {
            let reason = superseded(id);
            conclude(ledger, cx, other, EndStatus::Cancelled, reason, Vec::new());
        }
    }
    true
}

pub(super) fn source_done(ledger: &mut Ledger, cx: &ApplyContext, id: RunId, source: SourceOutput) {
    if let Some(history) = &source.history {
        record_history(ledger, id, history);
    }
    let run = ledger.runs.get(&id).expect("the caller holds an open run");
    let mut pipeline = source.pipeline;
    if ledger.has(Feature::DefaultBranches) && run.is_trigger_read() {
        if pipeline.team == run.team {
            reference::define_triggers(ledger, cx, id, &StartConditions::of(&pipeline), false);
        }
        let reason = ReasonCode::TriggersRead;
        return conclude(ledger, cx, id, EndStatus::Skipped, reason, Vec::new());
    }
    if !ledger.has(Feature::AlwaysSteps) {
        // Members of older versions do not know this field, and all members must store the same
        // state.
        let steps = pipeline.bake.steps.iter_mut();
        steps.for_each(|step| step.always = false);
    }
    let mut problems = source_problems(ledger, &run.team, &pipeline);
    problems.retain(|problem| {
        !matches!(problem, ReasonCode::UnknownFleet { fleet }
            if ledger.kept_from_lost_fleet(run, fleet).is_some())
    });
    if ledger.has(Feature::RolloutPreconditions) {
        // A fleet has no metrics before its first version.
        let serves = |doubt: &RolloutConcern| {
            let fleet = ledger.fleets.get(&doubt.fleet);
            fleet.is_some_and(|fleet| fleet.good.is_some())
        };
        let doubts = source.doubts.into_iter().filter(serves);
        problems.extend(doubts.map(|doubt| ReasonCode::rejected(doubt.said)));
    }
    let strict = ledger.has(Feature::IneffectiveValues) && !source.ineffective.is_empty();
    if strict && is_new_pipeline(ledger, id, &pipeline.publish.image) {
        problems.extend(source.ineffective.into_iter().map(ReasonCode::rejected));
    }
    if run.origin.pull_request().is_some() {
        pipeline.rollout.clear();
        // In a group it could delay or cancel the runs of branches.
        pipeline.concurrency = None;
    }
    let run = set_source(ledger, id, source.tree, SharedValue::new(pipeline));
    run.subject = source.subject;
    run.author = source.author;
    if ledger.has(Feature::DeclaredSchedules) {
        update_triggers(ledger, cx, id);
    }
    if !problems.is_empty() {
        let reason = problems.remove(0);
        let details = problems
            .into_iter()
            .map(|code| EndReason::from(code).stable_text());
        conclude(ledger, cx, id, EndStatus::Failed, reason, details.collect());
        return;
    }
    if !ledger.has(Feature::DeclaredSchedules) {
        record_triggers(ledger, cx, id);
    }
    if !supersede_older_runs(ledger, cx, id) {
        return;
    }
    // Wake runs that were waiting to learn which image this one builds.
    dependency::reevaluate_dependents(ledger, cx, id);
    if ledger.runs.contains(&id) {
        start_ready_stages(ledger, cx, id, None);
    }
}

/// Completes the source stage, and adds the stages that the pipeline asks for.
pub(super) fn set_source(
    ledger: &mut Ledger,
    id: RunId,
    tree: Digest,
    pipeline: SharedValue<Pipeline>,
) -> &mut Run {
    let stores_stages = ledger.has(Feature::RunStages);
    let is_ordered = ledger.has(Feature::OrderedRollouts);
    let run = open_run(ledger, id);
    run.stores_stages = stores_stages;
    run.stages = stage::plan_stages(Some(&pipeline), is_ordered);
    if run.origin.pull_request().is_some() {
        let mut stages = run.stages.iter();
        let publish = stages.position(|stage| stage.kind == StageKind::Publish);
        run.stages
            .truncate(publish.expect("every pipeline publishes"));
    }
    run.pipeline = Some(pipeline);
    run.supply(&StageKind::Source, StageOutput::Tree(tree));
    run
}

/// Updates the automatic triggers of the run's pipeline.
fn update_triggers(ledger: &mut Ledger, cx: &ApplyContext, id: RunId) {
    let run = ledger.runs.get(&id).expect("the caller holds an open run");
    let own = run.pipeline.as_ref();
    if let Some(pipeline) = own.filter(|pipeline| pipeline.team == run.team) {
        let starts = StartConditions::of(pipeline);
        reference::define_triggers(ledger, cx, id, &starts, true);
    }
}

/// Resumes a run whose input image dependency is resolved.
pub(crate) fn resume_after_dependency(ledger: &mut Ledger, cx: &ApplyContext, id: RunId) {
    // The run uses the current versions of its input images.
    update_triggers(ledger, cx, id);
    // A newer run of its group may have been read in the meantime.
    supersede_older_runs(ledger, cx, id);
}

/// A record for each base and step of the pipeline, by number.
pub(super) fn bake_steps(pipeline: &Pipeline) -> Vec<StepRecord> {
    let records = pipeline.bake.chains().flat_map(|chain| {
        chain.numbers().map(move |number| StepRecord {
            title: chain.title(number),
            phase: StepPhase::Pending,
            reads: None,
            started_at: None,
            stage: chain.stage.cloned(),
        })
    });
    records.collect()
}

/// Records the pipeline's automatic triggers (schedule and base image), which apply until the
/// repository's next commit.
fn record_triggers(ledger: &mut Ledger, cx: &ApplyContext, id: RunId) {
    let run = ledger.runs.get(&id).expect("the caller holds an open run");
    let (Some(pipeline), Some(_), RunOrigin::Git { .. }) =
        (&run.pipeline, &run.repository, &run.origin)
    else {
        return;
    };
    let crons: Vec<_> = pipeline
        .triggers
        .iter()
        .filter_map(|trigger| match trigger {
            PipelineTrigger::Cron(cron) => Some((cron.cron.clone(), cron.timezone.clone())),
            PipelineTrigger::Git(_) | PipelineTrigger::Base => None,
        })
        .collect();
    let base = match &pipeline.bake.from {
        BaseImage::Image { image, channel }
            if pipeline.triggers.contains(&PipelineTrigger::Base) =>
        {
            let baked = ledger.channel(image, channel);
            Some(BaseState {
                image: image.clone(),
                channel: channel.clone(),
                baked,
            })
        }
        _ => None,
    };
    let key = (run.team.clone(), pipeline.name.clone());
    if crons.is_empty() && base.is_none() {
        if ledger.crons.contains(&key) {
            ledger.crons.remove(&key);
        }
        return;
    }
    let submit = run.template();
    let fired = ledger.crons.get(&key).map_or(cx.now, |before| before.fired);
    ledger.crons.insert(
        key,
        CronState {
            crons,
            submit,
            fired,
            base,
            copies: Vec::new(),
            of_default: false,
        },
    );
}
