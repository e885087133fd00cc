//! The recent runs of a pipeline's branch: their durations, slowdowns and cache misses.

use std::collections::{BTreeMap, BTreeSet};

use oast_artifacts::Digest;
use oast_ledger::insights::{RunTiming, find_slowdowns, step_trends, with_newest_titles};
use oast_ledger::state::{Run, RunPhase, RunRecord};
use oast_model::ids::{RunId, Seq};
use oast_model::names::{RepositoryName, scoped};
use oast_model::pipeline::InputKind;
use oast_model::task::{EndStatus, RunOrigin, TaskKind};
use oast_proto::v1;
use tonic::Status;

use super::{to_count, to_millis};
use crate::api::auth::ApiCaller;
use crate::api::runs::service::bake_keys;
use crate::api::{InsightsApi, page};
use crate::archive::{ArchiveError, ArchiveQuery, HistoryArchive, IndexSelector, RunSummary};
use crate::ledger_client::FarmView;
use crate::{provenance, status};

/// Default number of runs.
const RUNS: usize = 30;
/// Maximum number of runs.
const RUNS_MAX: usize = 100;
/// The number of newest runs whose cache misses are explained. Each needs reads from the store.
const EXPLAINED_MAX: usize = 10;
/// The number of the farm's newest open runs that are examined.
const OPEN_RUNS_MAX: usize = 1000;

/// The key parts of layers, by their addresses.
type KeyParts = BTreeMap<Digest, BTreeMap<String, String>>;

/// A pipeline's branch, or its uploads.
#[derive(Clone, Debug)]
struct SelectedBranch {
    pipeline: v1::Pipeline,
    /// Empty for uploads.
    name: String,
}

impl SelectedBranch {
    /// Whether a run belongs to the pipeline. A repository has one pipeline file, whatever its name.
    fn has_pipeline(&self, run: &RunSummary) -> bool {
        run.team.as_str() == self.pipeline.team
            && match run.branch.is_empty() || run.repository.is_empty() {
                true => run.pipeline == self.pipeline.name,
                false => run.repository == self.pipeline.repository,
            }
    }

    fn has_run(&self, run: &RunSummary) -> bool {
        run.branch == self.name
            && self.has_pipeline(run)
            && !matches!(run.ending, EndStatus::Cancelled | EndStatus::Skipped)
    }

    fn index_selector(&self) -> IndexSelector {
        let mut branches = self.pipeline.branches.iter();
        if self.name.is_empty() {
            IndexSelector::Pipeline(self.pipeline.name.clone())
        } else if branches.any(|one| one.is_default && one.branch == self.name) {
            // Most repositories share the name of their default branch.
            IndexSelector::Repository(self.pipeline.repository.clone())
        } else {
            IndexSelector::Branch(self.name.clone())
        }
    }
}

impl InsightsApi {
    pub(super) async fn pipeline_history(
        &self,
        caller: ApiCaller,
        request: v1::GetPipelineHistoryRequest,
    ) -> Result<v1::PipelineHistory, Status> {
        if request.uploads && !request.branch.is_empty() {
            return Err(status::invalid_field("branch", "uploads have no branch"));
        }
        let pipeline = self.pipeline_named(&caller, &request).await?;
        let name = match pipeline.branches.first() {
            Some(first) if request.branch.is_empty() && !request.uploads => first.branch.clone(),
            _ => request.branch,
        };
        let branch = SelectedBranch { pipeline, name };
        let limit = page::effective_page_size(request.limit, RUNS, RUNS_MAX);
        // Listing the pipelines has brought this member up to date.
        let view = self.farm.view();
        let (ledger, selected) = (view.clone(), branch.clone());
        let reading = self.archive.read("read-pipeline-history", move |archive| {
            runs_of_branch(archive, &ledger, &caller, &selected, limit)
        });
        let (records, earlier) = reading.await?;
        let sequence: Vec<&RunRecord> = records.iter().chain(&earlier).collect();
        let mut misses = self.cache_misses(&sequence).await.into_iter();
        let timings = records.iter().map(|record| RunTiming::of(&record.tasks));
        let timings: Vec<RunTiming> = timings.collect();
        let runs = records.iter().zip(&timings).map(|(record, timing)| {
            let mut run = self.with_waits(&view, record, None);
            run.tasks.clear();
            v1::TimedRun {
                run: Some(run),
                built: is_built(&record.run),
                misses: misses.next().unwrap_or_default(),
                ..timing_to_proto(timing)
            }
        });
        let runs = runs.collect();
        let (slowdowns, steps) = summarize_builds(&records, &timings);
        // Tags and pull requests have labels with a colon.
        let repository = branch.pipeline.repository.parse::<RepositoryName>();
        let runnable = !branch.name.contains(':')
            && repository.is_ok_and(|name| view.refs().contains(&(name, branch.name.clone())));
        Ok(v1::PipelineHistory {
            pipeline: Some(branch.pipeline),
            branch: branch.name,
            runs,
            slowdowns,
            steps,
            inputs: declared_inputs(&records),
            runnable,
        })
    }

    async fn pipeline_named(
        &self,
        caller: &ApiCaller,
        request: &v1::GetPipelineHistoryRequest,
    ) -> Result<v1::Pipeline, Status> {
        let (owner, name) = scoped::split_team(&request.pipeline);
        let owner = self.optional_team(caller, owner.unwrap_or_default())?;
        let team = match owner {
            // Another team's pipeline does not exist for the caller.
            Some(owner) if !caller.finds("pipeline", name, &owner) => {
                return Err(status::not_found("pipeline", &request.pipeline));
            }
            Some(owner) => owner.to_string(),
            None => request.team.clone(),
        };
        let listing = v1::ListPipelinesRequest { team };
        let all = self.pipelines(caller.clone(), &listing).await?.pipelines;
        let mut matching: Vec<&v1::Pipeline> = all.iter().filter(|one| one.name == name).collect();
        matching.dedup_by(|a, b| a.team == b.team);
        match matching[..] {
            [pipeline] => Ok(pipeline.clone()),
            [] => {
                let names = all.iter().map(|one| one.name.clone());
                Err(status::not_found_near("pipeline", name, names))
            }
            _ => {
                let choices = matching.iter().map(|one| format!("{}/{name}", one.team));
                let choices = choices.collect::<Vec<_>>().join(", ");
                Err(status::ambiguous_name(format!(
                    "several teams have a pipeline named `{name}`: use one of {choices}"
                )))
            }
        }
    }

    /// The cache misses of the newest runs, each compared with the next one that finished a step.
    async fn cache_misses(&self, newest_first: &[&RunRecord]) -> Vec<Vec<v1::CacheMiss>> {
        let mut pairs = Vec::new();
        let mut addresses = BTreeSet::new();
        for (place, record) in newest_first.iter().copied().enumerate().take(EXPLAINED_MAX) {
            let mut older = newest_first[place + 1..].iter().copied();
            let earlier = older.find(|other| layer_address(other, 0).is_some());
            let keys = bake_keys(record, |_| BTreeMap::new());
            if let Some(earlier) = earlier {
                let earlier_keys = bake_keys(earlier, |_| BTreeMap::new());
                for step in keys.first_misses() {
                    addresses.extend(layer_address(record, step));
                    let other = keys.counterpart(step, &earlier_keys);
                    addresses.extend(other.and_then(|other| layer_address(earlier, other)));
                }
            }
            pairs.push((record, earlier));
        }
        let parts = self.read_key_parts(addresses).await;
        let keys_of = |record: &RunRecord| {
            bake_keys(record, |layer| {
                parts.get(&layer).cloned().unwrap_or_default()
            })
        };
        let misses = pairs.into_iter().map(|(record, earlier)| {
            let (keys, earlier) = (keys_of(record), earlier.map(keys_of));
            let explain = |step: usize| v1::CacheMiss {
                step: keys.steps[step].title.clone(),
                reason: keys.explain_miss(step, earlier.as_ref()).0,
            };
            keys.first_misses().into_iter().map(explain).collect()
        });
        misses.collect()
    }

    /// Leaves out the layers that cannot be read, so that durations are shown without the store.
    async fn read_key_parts(&self, addresses: BTreeSet<Digest>) -> KeyParts {
        let cache = &self.insights.key_parts;
        let (mut parts_by_address, mut missing) = (KeyParts::new(), Vec::new());
        for address in addresses {
            match cache.get(&address) {
                Some(parts) => drop(parts_by_address.insert(address, parts)),
                None => missing.push(address),
            }
        }
        if missing.is_empty() {
            return parts_by_address;
        }
        let store = self.artifacts.clone();
        let reading = self.on_store("read-key-parts", move || {
            let layers = missing.into_iter();
            let layers =
                layers.map(|address| (address, provenance::layer_key_parts(&store, address)));
            layers.collect::<KeyParts>()
        });
        for (address, parts) in reading.await.unwrap_or_default() {
            if !parts.is_empty() {
                cache.insert(address, parts.clone());
                parts_by_address.insert(address, parts);
            }
        }
        parts_by_address
    }
}

/// The newest runs, and the pipeline's successful run before them on any branch. Blocks.
fn runs_of_branch(
    archive: &HistoryArchive,
    view: &FarmView,
    caller: &ApiCaller,
    branch: &SelectedBranch,
    limit: usize,
) -> Result<(Vec<RunRecord>, Option<RunRecord>), ArchiveError> {
    let mut query = ArchiveQuery {
        by: branch.index_selector(),
        before: None,
        since: None,
        until: None,
        limit,
    };
    let is_visible = |id: Seq, run: &RunSummary| caller.can_view_record(view, &run.team, id);
    let finished = archive.list_by_id(&query, None, |id, run: &RunSummary| {
        branch.has_run(run) && is_visible(id, run)
    })?;
    let mut ids: BTreeSet<RunId> = finished.ids.into_iter().map(RunId).collect();
    // A run can wait for an approval long after its build.
    let open = view.runs().iter().rev().take(OPEN_RUNS_MAX);
    let open = open.filter(|(_, run)| is_built(run) && branch.has_run(&RunSummary::of(0, run)));
    ids.extend(open.map(|(id, _)| *id));
    let mut records = Vec::new();
    for id in ids.into_iter().rev().take(limit) {
        records.extend(archive.find_run(view, id)?);
    }
    let Some(oldest) = records.last() else {
        return Ok((records, None));
    };
    query.by = IndexSelector::Pipeline(branch.pipeline.name.clone());
    (query.before, query.limit) = (Some(oldest.run.id.0), 1);
    let earlier = archive.list_by_id(&query, None, |id, run: &RunSummary| {
        run.ending == EndStatus::Succeeded && branch.has_pipeline(run) && is_visible(id, run)
    })?;
    let earlier = match earlier.ids.first() {
        Some(id) => archive.find_run(view, RunId(*id))?,
        None => None,
    };
    Ok((records, earlier))
}

/// Whether a run's image is complete. A pull request succeeds without a version.
fn is_built(run: &Run) -> bool {
    run.version().is_some() || run.phase() == RunPhase::Ended(EndStatus::Succeeded)
}

fn layer_address(record: &RunRecord, step: usize) -> Option<Digest> {
    let bake = record
        .tasks
        .iter()
        .find(|task| task.kind == TaskKind::Bake)?;
    Some(bake.steps.get(step)?.layer()?.manifest)
}

fn timing_to_proto(timing: &RunTiming) -> v1::TimedRun {
    let steps = timing.finished_steps.iter();
    let executed = steps.filter(|step| step.duration.is_some()).count();
    v1::TimedRun {
        queue_ms: to_millis(timing.queue),
        source_ms: to_millis(timing.source),
        steps_ms: to_millis(timing.steps),
        disk_ms: to_millis(timing.disk),
        test_ms: to_millis(timing.test),
        publish_ms: to_millis(timing.publish),
        cached_steps: to_count(timing.finished_steps.len() - executed),
        executed_steps: to_count(executed),
        ..v1::TimedRun::default()
    }
}

/// The slowdowns and the steps of the successful builds. Both lists have the newest run first.
fn summarize_builds(
    records: &[RunRecord],
    timings: &[RunTiming],
) -> (Vec<v1::Slowdown>, Vec<v1::StepStatistics>) {
    let oldest_first = records.iter().map(|record| &record.run).zip(timings).rev();
    let (runs, timings): (Vec<&Run>, Vec<&RunTiming>) =
        oldest_first.filter(|(run, _)| is_built(run)).unzip();
    let timings = with_newest_titles(&timings);
    let timings: Vec<&RunTiming> = timings.iter().collect();
    let slowdowns = find_slowdowns(&timings).into_iter().map(|slowdown| {
        let run = runs[slowdown.since];
        v1::Slowdown {
            name: slowdown.name,
            is_step: slowdown.is_step,
            run: run.id.to_string(),
            commit: match &run.origin {
                RunOrigin::Git { commit, .. } => commit.clone(),
                // An upload can differ from the commit that it is based on.
                RunOrigin::Upload { .. } => String::new(),
            },
            before_ms: to_millis(slowdown.before),
            after_ms: to_millis(slowdown.after),
        }
    });
    let steps = step_trends(&timings).into_iter();
    let steps = steps.map(|step| v1::StepStatistics {
        title: step.title,
        executed: to_count(step.executed),
        cached: to_count(step.cached),
        latest_ms: step.latest.map(to_millis),
        median_ms: step.median.map(to_millis),
    });
    (slowdowns.collect(), steps.collect())
}

/// The inputs of the newest run that has read its pipeline.
fn declared_inputs(records: &[RunRecord]) -> Vec<v1::PipelineInput> {
    let newest = records.iter().find_map(|one| one.run.pipeline.as_ref());
    let inputs = newest.into_iter().flat_map(|pipeline| &pipeline.inputs);
    let inputs = inputs.map(|(name, input)| v1::PipelineInput {
        name: name.clone(),
        kind: match input.kind {
            InputKind::String => "string",
            InputKind::Bool => "bool",
            InputKind::Number => "number",
        }
        .to_owned(),
        default_value: input.default.as_ref().map(ToString::to_string),
        required: input.required,
        description: input.description.clone().unwrap_or_default(),
    });
    inputs.collect()
}
