//! Selects the version of an input image that another pipeline of the same remote produces.
//!
//! A channel points to the producer's newest version, which may not be the one for a consumer's
//! commit: the producer may have failed since, or built a later push or another branch. Each
//! Repository that shares its remote therefore keeps its recent pushes.
//!
//! ```text
//! pushes of the producer:  c1 built   c2 unwanted   c3 unwanted   c4 built
//! a consumer at c3 needs a version of c1, c2 or c3
//! ```
//!
//! The channel still decides if a user has pinned it, moved it back or published to it by hand.

use oast_model::feature::Feature;
use oast_model::fleet::VersionRef;
use oast_model::ids::RunId;
use oast_model::names::{ChannelName, ImageName, RepositoryName};
use oast_model::task::{EndStatus, RunOrigin};
use serde::{Deserialize, Serialize};

use crate::state::{ImageVersion, Ledger, RepositoryRecord, Run};

/// Pushes that a repository remembers.
const PUSHES_MAX: usize = 128;

/// A push, and what its run made of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordedPush {
    run: RunId,
    branch: String,
    commit: String,
    result: PushResult,
    /// The image and channel that it publishes, if its run ended with a pipeline.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    output: Option<(ImageName, ChannelName)>,
    /// Its input images, if it was skipped because one of them was missing.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    inputs: Vec<ImageName>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum PushResult {
    /// Its run has not ended.
    Open,
    /// No trigger wanted it, so the version of the previous push stays right.
    Unwanted,
    Published,
    Failed,
}

/// The version of an input image for a run.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum InputVersion<'a> {
    /// The one that the channel points to.
    Channel,
    /// This one, which was built from the run's files.
    Number(u32),
    /// This run should have built it from this commit, and there is none.
    Missing(RunId, &'a str),
}

/// Records a push, if another pipeline may use the repository's image.
pub(crate) fn record_push(
    ledger: &mut Ledger,
    name: &RepositoryName,
    run: RunId,
    branch: &str,
    commit: &str,
) {
    let Some(own) = ledger.repositories.get(name).map(|record| &record.spec) else {
        return;
    };
    let is_shared = ledger.repositories.iter().any(|(other, record)| {
        other != name && record.spec.url == own.url && record.spec.team == own.team
    });
    if !ledger.has(Feature::CommitInputs) {
        return;
    }
    if !is_shared {
        // A list with a gap would be misread.
        let has_pushes = |record: &RepositoryRecord| !record.pushes.is_empty();
        if ledger.repositories.get(name).is_some_and(has_pushes) {
            let record = ledger.repositories.get_mut(name).expect("found above");
            record.pushes.clear();
        }
        return;
    }
    let record = ledger.repositories.get_mut(name).expect("found above");
    let pushes = &mut record.pushes;
    if pushes.len() >= PUSHES_MAX {
        // Keep each existing branch's head, and its last push that a trigger wanted.
        let is_dispensable = |(at, push): (usize, &RecordedPush)| {
            let mut later = pushes[at + 1..]
                .iter()
                .filter(|it| it.branch == push.branch);
            let is_unwanted = push.result == PushResult::Unwanted;
            later.any(|later| is_unwanted || later.result != PushResult::Unwanted)
                || !ledger.refs.contains(&(name.clone(), push.branch.clone()))
        };
        let oldest = pushes.iter().enumerate().position(is_dispensable);
        pushes.remove(oldest.unwrap_or(0));
    }
    pushes.push(RecordedPush {
        run,
        branch: branch.to_owned(),
        commit: commit.to_owned(),
        result: PushResult::Open,
        output: None,
        inputs: Vec::new(),
    });
}

/// Records the result of a push whose run has ended.
pub(crate) fn record_result(ledger: &mut Ledger, ended_run: &Run) {
    let Some(name) = &ended_run.repository else {
        return;
    };
    let position = |record: &RepositoryRecord| {
        let mut pushes = record.pushes.iter();
        pushes.position(|push| push.run == ended_run.id)
    };
    let Some(position) = ledger.repositories.get(name).and_then(position) else {
        return;
    };
    let record = ledger.repositories.get_mut(name).expect("found above");
    let push = &mut record.pushes[position];
    let is_skipped = ended_run.ending == Some(EndStatus::Skipped);
    push.result = match (ended_run.complete_version(), &ended_run.pipeline) {
        (Some(_), _) => PushResult::Published,
        (None, None) if is_skipped => PushResult::Unwanted,
        (None, _) => PushResult::Failed,
    };
    if let Some(pipeline) = &ended_run.pipeline {
        let publish = &pipeline.publish;
        push.output = Some((publish.image.clone(), publish.channel.clone()));
        let inputs = pipeline.bake.images().into_iter().filter(|_| is_skipped);
        push.inputs = inputs.map(|(image, _)| image.clone()).collect();
    }
}

impl Ledger {
    /// The version of an input image that a run must use.
    pub(crate) fn input_version(
        &self,
        run: &Run,
        image: &ImageName,
        channel: &ChannelName,
    ) -> InputVersion<'_> {
        let selected = self.version_of_commit(run, image, channel);
        selected.unwrap_or(InputVersion::Channel)
    }

    /// `None` if the channel decides.
    fn version_of_commit(
        &self,
        run: &Run,
        image: &ImageName,
        channel: &ChannelName,
    ) -> Option<InputVersion<'_>> {
        let RunOrigin::Git {
            url,
            branch,
            commit,
            ..
        } = &run.origin
        else {
            return None;
        };
        let own_image = &run.pipeline.as_ref()?.publish.image;
        let lineage = self.images.get(image)?;
        let name = lineage.repository.as_ref()?;
        let producer = self.repositories.get(name)?;
        let applies = self.has(Feature::CommitInputs)
            && producer.spec.url == *url
            && producer.spec.team == run.team
            && run.repository.as_ref() != Some(name)
            && own_image != image
            && !lineage.pinned.contains(channel);
        if !applies {
            return None;
        }
        let current = self.versions.get(&VersionRef {
            image: image.clone(),
            number: self.channel(image, channel)?,
        })?;
        let pushes = producer.pushes.iter().rev();
        let pushes = pushes.filter(|push| push.branch == *branch);
        // The run's commit, back to the last one that changed the producer's files.
        let mut equivalent: Vec<&RecordedPush> = Vec::new();
        for push in pushes.skip_while(|push| push.commit != *commit) {
            equivalent.push(push);
            if push.result != PushResult::Unwanted {
                break;
            }
        }
        let is_right = |version: &ImageVersion| {
            let built = version.commit.as_ref();
            built == Some(commit) || equivalent.iter().any(|push| built == Some(&push.commit))
        };
        if is_right(current) {
            return None;
        }
        let is_recorded = |version: &ImageVersion| {
            let mut pushes = producer.pushes.iter();
            pushes.any(|push| version.commit.as_ref() == Some(&push.commit))
        };
        let mut versions = self.versions_of(lineage);
        let needed = equivalent.last();
        let Some(needed) = needed.filter(|push| push.result != PushResult::Unwanted) else {
            // The producer's files last changed before the first recorded push.
            let until = equivalent.first().map_or(run.id, |push| push.run);
            let is_later_push = |later: &RecordedPush| later.branch == *branch && later.run > until;
            let mut later = producer.pushes.iter().filter(|push| is_later_push(push));
            let is_newer = later.any(|push| current.commit.as_ref() == Some(&push.commit));
            let earlier = match is_newer {
                true => versions.find(|version| version.run < until)?,
                false => current,
            };
            let mut failures = producer.failed_pushes.iter().rev();
            let failure = failures.find(|failure| {
                let output = failure.output.as_ref();
                failure.branch == *branch
                    && (earlier.run < failure.run && failure.run < until)
                    && output.is_some_and(|(made, to)| made == image && to == channel)
                    && !failure.inputs.contains(own_image)
            });
            return Some(match failure {
                Some(failure) => InputVersion::Missing(failure.run, &failure.commit),
                None => InputVersion::Number(earlier.version.number),
            });
        };
        let by_hand = current.run > needed.run && !is_recorded(current);
        if by_hand || !self.publishes_to(producer, needed, image, channel) {
            return None;
        }
        match (versions.find(|version| is_right(version)), needed.result) {
            // Only a user or a revocation moves a channel to the version of an earlier run.
            (Some(right), _) if current.run < right.run => None,
            (Some(right), _) => Some(InputVersion::Number(right.version.number)),
            // The right version was deleted.
            (None, PushResult::Published) if current.run < needed.run => None,
            // Of two pipelines that use each other's images, one must be able to go first.
            (None, PushResult::Open | PushResult::Unwanted) => None,
            (None, PushResult::Failed) if needed.inputs.contains(own_image) => None,
            (None, PushResult::Published | PushResult::Failed) => {
                Some(InputVersion::Missing(needed.run, &needed.commit))
            }
        }
    }

    /// Whether a push of the producer publishes to this channel, as far as is known.
    fn publishes_to(
        &self,
        producer: &RepositoryRecord,
        push: &RecordedPush,
        image: &ImageName,
        channel: &ChannelName,
    ) -> bool {
        if let Some(pipeline) = self.runs.get(&push.run).and_then(|it| it.pipeline.as_ref()) {
            return pipeline.publish.image == *image && pipeline.publish.channel == *channel;
        }
        // A pipeline that could not be read is taken to publish where its branch last did.
        let earlier = producer.pushes.iter().rev();
        let mut earlier = earlier.filter(|it| it.branch == push.branch && it.run <= push.run);
        let output = earlier.find_map(|it| it.output.as_ref());
        output.is_none_or(|(made, to)| made == image && to == channel)
    }
}
