//! Run dependencies: a run waits for the run that builds its base image.
//!
//! ```text
//! bake task of a run that uses web@stable --waits for--> an open run that publishes web@stable
//!     it publishes, or has nothing to do   the task can be leased
//!     it ends without a version            the waiting run is skipped, because its image would
//!                                          contain the previous commit's program
//! ```
//!
//! One push may start both runs in any order, so a later run counts if it has the same source.
//! Until that run's pipeline file is read, it is treated as a possible producer of the image,
//! unless another repository is known to produce it.
//!
//! A producer may also end before the dependent run is read. Its repository therefore keeps a record
//! of recent pushes that published nothing, and the outcome does not depend on the order.
//!
//! A run that has its image can wait too, for a later run that [overtook it](super::lineage).
//!
//! Once a run waits for no other, [`super::input_version`] selects the versions for its commit.

use std::collections::{BTreeMap, BTreeSet};

use oast_model::feature::Feature;
use oast_model::fleet::VersionRef;
use oast_model::ids::RunId;
use oast_model::names::{ChannelName, ImageName, RepositoryName};
use oast_model::pipeline::{CopySource, StepAction};
use oast_model::reason::{EndReason, ReasonCode};
use oast_model::task::{EndStatus, RunOrigin};
use serde::{Deserialize, Serialize};

use super::input_version::{self, InputVersion};
use super::run;
use crate::state::{ApplyContext, Ledger, Run, RunPhase};

/// Failed pushes that a repository remembers.
const FAILED_PUSHES_MAX: usize = 64;
/// Characters of a producer's reason that are repeated in a dependent run's reason.
const REASON_MAX: usize = 400;

/// A push whose run should have published a version and did not.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedPush {
    /// The run.
    pub run: RunId,
    /// The pushed branch.
    pub branch: String,
    /// The pushed commit.
    pub commit: String,
    /// The image and channel that it publishes; absent if its pipeline was never read.
    pub output: Option<(ImageName, ChannelName)>,
    /// Its input images, if it was skipped because one of them was missing.
    pub inputs: Vec<ImageName>,
    /// How it ended, such as `failed: exit code 1`.
    pub outcome: EndReason,
}

/// A lookup key for active runs.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum DependencyKey {
    /// The run publishes a version of this image.
    Makes(ImageName),
    /// The run reads this source, and its pipeline is not known yet.
    Reads(String),
    /// Like `Reads`, but keyed by the run's repository.
    ReadsOf(RepositoryName),
    /// The run waits for this other run.
    After(RunId),
    /// It waits for any run, and uses this image.
    Needs(ImageName),
}

/// Open runs by their dependency keys. Derived from the table.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct DependencyIndex {
    runs: BTreeMap<DependencyKey, BTreeSet<RunId>>,
    /// Each run's dependency keys and the inputs that they derive from, which most updates leave
    /// unchanged.
    known: BTreeMap<RunId, (bool, Option<RunId>, Vec<DependencyKey>)>,
}

/// Identifies a run's source. All runs of one push share it.
fn source_key(run: &Run) -> String {
    match &run.origin {
        RunOrigin::Git { commit, .. } => commit.clone(),
        RunOrigin::Upload { tree, .. } => tree.to_string(),
    }
}

/// The team's own images and channels that a run's recipe uses. Runs never wait for another team.
fn input_channels<'a>(
    ledger: &'a Ledger,
    run: &'a Run,
) -> impl Iterator<Item = (&'a ImageName, &'a ChannelName)> {
    all_inputs(run).filter(|(image, _)| ledger.is_own_input(&run.team, image))
}

fn all_inputs(run: &Run) -> impl Iterator<Item = (&ImageName, &ChannelName)> {
    let pipeline = run.pipeline.iter();
    pipeline.flat_map(|pipeline| pipeline.bake.images())
}

/// The image and channel that a run publishes, once its pipeline is read.
fn output_channel(run: &Run) -> Option<(&ImageName, &ChannelName)> {
    let publish = &run.pipeline.as_ref()?.publish;
    Some((&publish.image, &publish.channel))
}

fn dependency_keys(run: &Run) -> Vec<DependencyKey> {
    let mut marks = match &run.pipeline {
        Some(pipeline) => vec![DependencyKey::Makes(pipeline.publish.image.clone())],
        None => {
            let repository = run.repository.clone().map(DependencyKey::ReadsOf);
            let reads = std::iter::once(DependencyKey::Reads(source_key(run)));
            reads.chain(repository).collect()
        }
    };
    if let Some(after) = run.after {
        marks.push(DependencyKey::After(after));
        let images: BTreeSet<&ImageName> = all_inputs(run).map(|(image, _)| image).collect();
        marks.extend(images.into_iter().cloned().map(DependencyKey::Needs));
    }
    marks
}

impl DependencyIndex {
    /// Updates the index for a changed run.
    pub(crate) fn follow(&mut self, id: RunId, run: Option<&Run>) {
        let now = run.map(|run| (run.pipeline.is_some(), run.after));
        let tracked_state = self.known.get(&id);
        if tracked_state.map(|(read, after, _)| (*read, *after)) == now {
            return;
        }
        for mark in self
            .known
            .remove(&id)
            .into_iter()
            .flat_map(|tracked_state| tracked_state.2)
        {
            let runs = self
                .runs
                .get_mut(&mark)
                .expect("a run is indexed under its marks");
            runs.remove(&id);
            if runs.is_empty() {
                self.runs.remove(&mark);
            }
        }
        if let Some(run) = run {
            let marks = dependency_keys(run);
            for mark in &marks {
                self.runs.entry(mark.clone()).or_default().insert(id);
            }
            let tracked_state = (run.pipeline.is_some(), run.after, marks);
            self.known.insert(id, tracked_state);
        }
    }

    fn get<'m>(&'m self, mark: &DependencyKey) -> impl Iterator<Item = RunId> + use<'m> {
        self.runs.get(mark).into_iter().flatten().copied()
    }

    /// The next `count` runs after this one that publish its image.
    pub(super) fn runs_after(&self, run: &Run, count: usize) -> impl Iterator<Item = RunId> {
        let mark = output_channel(run).map(|(image, _)| DependencyKey::Makes(image.clone()));
        let runs = mark.and_then(|mark| self.runs.get(&mark));
        let id = run.id;
        let later = runs.into_iter().flat_map(move |runs| runs.range(id..));
        later.copied().filter(move |other| *other != id).take(count)
    }

    /// All runs that wait for another run.
    fn held(&self) -> impl Iterator<Item = RunId> {
        let marks = self.runs.iter();
        let after_marks = marks.filter(|(mark, _)| matches!(mark, DependencyKey::After(_)));
        after_marks.flat_map(|(_, runs)| runs).copied()
    }
}

/// An open or finished run, as seen from a run that may depend on it.
struct ProducerView<'a> {
    repository: Option<&'a RepositoryName>,
    output: Option<(&'a ImageName, &'a ChannelName)>,
    /// Both runs read the same pipeline file.
    same_file: bool,
    /// Both runs have the same source.
    same_source: bool,
}

impl ProducerView<'_> {
    /// Whether the producer publishes, or may publish, this input of `run`.
    fn makes(&self, ledger: &Ledger, run: &Run, input: (&ImageName, &ChannelName)) -> bool {
        match self.output {
            // A run never waits for the previous version of its own image.
            Some(theirs) => {
                theirs == input && output_channel(run).is_some_and(|own| own.0 != theirs.0)
            }
            None if self.same_file => false,
            None => {
                let image_record = ledger.images.get(input.0);
                match image_record.and_then(|image| image.repository.as_ref()) {
                    Some(maker) => self.repository == Some(maker),
                    None => self.same_source,
                }
            }
        }
    }
}

/// Whether `run` must get this input from `other`, which has not published yet.
fn made_by(ledger: &Ledger, run: &Run, input: (&ImageName, &ChannelName), other: &Run) -> bool {
    if other.id == run.id || other.team != run.team || other.complete_version().is_some() {
        return false;
    }
    if other.origin.pull_request().is_some() {
        return false;
    }
    let producer = ProducerView {
        repository: other.repository.as_ref(),
        output: output_channel(other),
        same_file: other.repository == run.repository && other.path == run.path,
        same_source: source_key(other) == source_key(run),
    };
    (producer.same_source || other.id < run.id) && producer.makes(ledger, run, input)
}

/// The open runs that have to publish this input before `run` is baked, oldest first.
fn producer_runs<'a>(
    ledger: &'a Ledger,
    run: &'a Run,
    input: (&'a ImageName, &'a ChannelName),
) -> impl Iterator<Item = RunId> {
    let image_record = ledger.images.get(input.0);
    let repository = image_record.and_then(|image_record| image_record.repository.clone());
    let marks = [
        Some(DependencyKey::Makes(input.0.clone())),
        Some(DependencyKey::Reads(source_key(run))),
        repository.map(DependencyKey::ReadsOf),
    ];
    let mut makers: BTreeSet<RunId> = run.after.into_iter().collect();
    for mark in marks.iter().flatten() {
        makers.extend(ledger.known.marks.get(mark));
    }
    makers.into_iter().filter(move |other| {
        let open = ledger.runs.get(other);
        open.is_some_and(|other| made_by(ledger, run, input, other))
            && !waits_for(ledger, *other, run.id)
    })
}

/// The oldest open run that must publish before this one bakes.
fn oldest_producer_run(ledger: &Ledger, run: &Run) -> Option<RunId> {
    let oldest =
        input_channels(ledger, run).filter_map(|input| producer_runs(ledger, run, input).next());
    oldest.min()
}

/// Whether `run` can do without the version that the run `failed` did not publish.
fn is_replaced(
    ledger: &Ledger,
    run: &Run,
    input: (&ImageName, &ChannelName),
    failed: RunId,
) -> bool {
    let (image, channel) = input;
    let record = ledger.images.get(image);
    let pinned = record.is_some_and(|record| record.pinned.contains(channel));
    let current = ledger.channel(image, channel).and_then(|number| {
        let image = image.clone();
        ledger.versions.get(&VersionRef { image, number })
    });
    let published = current.is_some_and(|current| {
        let commit = match &run.origin {
            RunOrigin::Git { commit, .. } => Some(commit),
            RunOrigin::Upload { .. } => None,
        };
        current.run > failed || (commit.is_some() && current.commit.as_ref() == commit)
    });
    // An unread run is a likely replacement only if it belongs to the image's repository.
    let replaces = |other: RunId| {
        let open = ledger.runs.get(&other).filter(|_| other > failed);
        let repository = record.and_then(|record| record.repository.as_ref());
        open.is_some_and(|open| open.pipeline.is_some() || repository.is_some())
    };
    pinned || published || producer_runs(ledger, run, input).any(replaces)
}

/// Explains why `run` must be skipped if a producer of its own commit has already failed.
fn failed_input(ledger: &Ledger, run: &Run) -> Option<ReasonCode> {
    let RunOrigin::Git { commit, .. } = &run.origin else {
        return None;
    };
    input_channels(ledger, run).next()?;
    let (own_image, _) = output_channel(run)?;
    let repositories = ledger.repositories.iter();
    let mut failures = repositories
        .filter(|(_, record)| record.spec.team == run.team)
        .flat_map(|(name, record)| record.failed_pushes.iter().map(move |push| (name, push)))
        .filter(|(_, push)| push.commit == *commit)
        // Of two pipelines that use each other's images, one must be able to run again.
        .filter(|(_, push)| !push.inputs.contains(own_image));
    failures.find_map(|(repository, push)| {
        let producer = ProducerView {
            repository: Some(repository),
            output: push.output.as_ref().map(|(image, to)| (image, to)),
            same_file: run.repository.as_ref() == Some(repository),
            same_source: true,
        };
        let (image, _) = input_channels(ledger, run).find(|input| {
            producer.makes(ledger, run, *input) && !is_replaced(ledger, run, *input, push.run)
        })?;
        Some(skip_reason(push.run, image, &push.outcome))
    })
}

/// Explains why `run` must be skipped if an input has no version for its commit.
fn unbuilt_input(ledger: &Ledger, run: &Run) -> Option<ReasonCode> {
    input_channels(ledger, run).find_map(|(image, channel)| {
        let InputVersion::Missing(producer, commit) = ledger.input_version(run, image, channel)
        else {
            return None;
        };
        Some(ReasonCode::InputNotBuilt {
            image: image.clone(),
            commit: commit.to_owned(),
            producer,
        })
    })
}

fn skip_reason(producer: RunId, image: &ImageName, outcome: &EndReason) -> ReasonCode {
    ReasonCode::InputFailed {
        producer,
        image: image.clone(),
        cause: Box::new(outcome.clone()),
    }
}

/// Whether a run transitively waits for another. Used to avoid dependency deadlocks.
fn waits_for(ledger: &Ledger, run: RunId, other: RunId) -> bool {
    let after = |run: &RunId| ledger.runs.get(run)?.after;
    std::iter::successors(after(&run), after)
        .take(ledger.runs.len())
        .any(|after| after == other)
}

fn dependent_runs(ledger: &Ledger, id: RunId) -> Vec<RunId> {
    let mut waiting: BTreeSet<RunId> = ledger.known.marks.get(&DependencyKey::After(id)).collect();
    // The index lacks the runs that began to wait during this command.
    if ledger.has(Feature::OvertakenBakes) {
        waiting.extend(ledger.runs.touched());
    }
    let still = |run: &RunId| {
        ledger
            .runs
            .get(run)
            .is_some_and(|run| run.after == Some(id))
    };
    waiting.into_iter().filter(still).collect()
}

/// Holds a run before its bake if another run is building one of its input images. Returns false if
/// the run was skipped instead, because that build has failed.
pub(super) fn hold_for_inputs(ledger: &mut Ledger, cx: &ApplyContext, id: RunId) -> bool {
    if !ledger.has(Feature::FailedInputs) {
        return true;
    }
    let run = ledger.runs.get(&id).expect("the caller holds an open run");
    // A pull request is checked against what is published, whatever other runs do.
    if run.origin.pull_request().is_some() {
        return true;
    }
    if let Some(reason) = failed_input(ledger, run) {
        run::conclude(ledger, cx, id, EndStatus::Skipped, reason, Vec::new());
        return false;
    }
    if let Some(maker) = oldest_producer_run(ledger, run) {
        let run = ledger.runs.get_mut(&id).expect("found above");
        run.after = Some(maker);
    } else if let Some(reason) = unbuilt_input(ledger, run) {
        run::conclude(ledger, cx, id, EndStatus::Skipped, reason, Vec::new());
        return false;
    }
    true
}

/// Re-evaluates dependent runs after a run's pipeline was read or its image published.
pub(super) fn reevaluate_dependents(ledger: &mut Ledger, cx: &ApplyContext, id: RunId) {
    for waiting in dependent_runs(ledger, id) {
        update_dependency(ledger, cx, waiting);
    }
}

fn update_dependency(ledger: &mut Ledger, cx: &ApplyContext, id: RunId) {
    // Handling an earlier dependent run may have ended this one.
    let Some(run) = ledger.runs.get(&id) else {
        return;
    };
    if run.image().is_some() {
        let after = ledger.overtaking_run(run);
        set_awaited_run(ledger, cx, id, after);
        return;
    }
    if let Some(reason) = failed_input(ledger, run) {
        run::conclude(ledger, cx, id, EndStatus::Skipped, reason, Vec::new());
        return;
    }
    let after = oldest_producer_run(ledger, run);
    if after.is_none()
        && let Some(reason) = unbuilt_input(ledger, run)
    {
        run::conclude(ledger, cx, id, EndStatus::Skipped, reason, Vec::new());
        return;
    }
    if set_awaited_run(ledger, cx, id, after) && after.is_none() {
        run::resume_after_dependency(ledger, cx, id);
    }
}

/// Makes a run wait for another one, or for none. Returns whether that is a change.
fn set_awaited_run(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    id: RunId,
    after: Option<RunId>,
) -> bool {
    let Some(run) = ledger.runs.get_mut(&id).filter(|run| run.after != after) else {
        return false;
    };
    run.after = after;
    run.changed = cx.seq;
    if after.is_none() {
        for task in run.tasks.clone() {
            // Touch the task so that it is reindexed.
            let _ = ledger.tasks.get_mut(&task);
        }
    }
    true
}

/// Handles the end of a run: its dependents either continue or have lost their input.
pub(super) fn on_run_ended(ledger: &mut Ledger, cx: &ApplyContext, over: &Run) {
    input_version::record_result(ledger, over);
    if let Some(outcome) = describe_failure(over).filter(|_| ledger.has(Feature::FailedInputs)) {
        let outcome = cx.stored(outcome);
        record_failed_push(ledger, over, &outcome);
        // A run with several producers waits for only one of them at a time.
        let marks = &ledger.known.marks;
        let waiting_runs: BTreeSet<RunId> = match output_channel(over) {
            Some((image, _)) => marks.get(&DependencyKey::Needs(image.clone())).collect(),
            None => marks.held().collect(),
        };
        for id in waiting_runs {
            let run = ledger.runs.get(&id).filter(|run| run.awaits_inputs());
            if let Some(image) = run.and_then(|run| lost_input(ledger, run, over)) {
                let reason = skip_reason(over.id, image, &outcome);
                run::conclude(ledger, cx, id, EndStatus::Skipped, reason, Vec::new());
            }
        }
    }
    reevaluate_dependents(ledger, cx, over.id);
}

/// Describes the end of a run that should have published a version and did not.
fn describe_failure(over: &Run) -> Option<ReasonCode> {
    let how = match over.phase() {
        _ if over.complete_version().is_some() => return None,
        RunPhase::Ended(EndStatus::Failed) => "failed",
        RunPhase::Ended(EndStatus::Errored) => "errored",
        RunPhase::Ended(EndStatus::Cancelled) => "was cancelled",
        // A run that no trigger wants ends without a pipeline. This one lost an input.
        RunPhase::Ended(EndStatus::Skipped) if over.pipeline.is_some() => "was skipped",
        _ => return None,
    };
    let cause = over
        .reason
        .clone()
        .unwrap_or_else(|| "no reason was given".into());
    Some(ReasonCode::ProducerEnded {
        ending: how.to_owned(),
        cause: Box::new(cause.truncated(REASON_MAX)),
    })
}

/// An input image of `run` that is out of date because `over` failed.
fn lost_input<'r>(ledger: &'r Ledger, run: &'r Run, over: &Run) -> Option<&'r ImageName> {
    let lost = input_channels(ledger, run).find(|input| {
        // An older base is acceptable. A copied file is a program whose update the user is waiting
        // for.
        made_by(ledger, run, *input, over)
            && (source_key(over) == source_key(run) || copies_from_image(run, input.0))
            && !is_replaced(ledger, run, *input, over.id)
    });
    lost.map(|(image, _)| image)
}

/// Records a failed push for dependent runs of the same commit that are read later.
fn record_failed_push(ledger: &mut Ledger, over: &Run, outcome: &EndReason) {
    let (Some(name), RunOrigin::Git { branch, commit, .. }) = (&over.repository, &over.origin)
    else {
        return;
    };
    if !over.is_push() {
        return;
    }
    let skipped = over.phase() == RunPhase::Ended(EndStatus::Skipped);
    let inputs = input_channels(ledger, over).filter(|_| skipped);
    let inputs = inputs.map(|(image, _)| image.clone()).collect();
    let Some(record) = ledger.repositories.get_mut(name) else {
        return;
    };
    let pushes = &mut record.failed_pushes;
    if pushes.len() >= FAILED_PUSHES_MAX {
        let outdated = pushes.iter().position(|push| {
            let head = ledger.refs.get(&(name.clone(), push.branch.clone()));
            head.is_none_or(|head| head.commit != push.commit)
        });
        pushes.remove(outdated.unwrap_or(0));
    }
    pushes.push(FailedPush {
        run: over.id,
        branch: branch.clone(),
        commit: commit.clone(),
        output: output_channel(over).map(|(image, channel)| (image.clone(), channel.clone())),
        inputs,
        outcome: outcome.to_owned(),
    });
}

/// Whether a run's recipe copies files from an image.
fn copies_from_image(run: &Run, image: &ImageName) -> bool {
    let steps = run
        .pipeline
        .iter()
        .flat_map(|pipeline| pipeline.bake.all_steps());
    let mut sources = steps.filter_map(|step| match &step.action {
        StepAction::Copy(copy) => Some(&copy.source),
        _ => None,
    });
    sources.any(|source| matches!(source, CopySource::Image { image: from, .. } if from == image))
}
