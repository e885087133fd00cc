//! Tells a bake which images it may replace, so that its changed files get later dates than theirs.
//!
//! Only earlier runs count, because a run that publishes after a later one moves no channel.

use super::{Lease, Ledger, Run};
use crate::digest::Digest;
use crate::fleet::VersionRef;
use crate::pipeline::PublishSpec;
use crate::task::{BakeLineage, PreviousImage, RunOrigin, Task, TaskKind, TaskOwner};

/// How many open runs before a bake are examined, for its image and for its repository.
const EARLIER_RUNS_MAX: usize = 8;

impl Ledger {
    /// The present lineage of the bake under a lease; none for other work.
    pub fn lineage_under(&self, lease: &Lease) -> Option<BakeLineage> {
        let task = self.tasks.get(&lease.task)?;
        let (TaskOwner::Run(id), TaskKind::Bake) = (&task.owner, &task.kind) else {
            return None;
        };
        let run = self.runs.get(id)?;
        let pipeline = run.pipeline.as_ref()?;
        let repository = match &run.origin {
            RunOrigin::Git { url, .. } => url.as_str(),
            // An upload has only the names in its pipeline.
            _ => pipeline.publish.image.as_str(),
        };
        let mut lineage = BakeLineage {
            pipeline: Digest::of(format!("{repository}\0{}", pipeline.name).as_bytes()).to_string(),
            previous: Vec::new(),
            is_incomplete: false,
            awaited: None,
        };
        // A pull request publishes nothing, and must not read what branches made with secrets.
        if run.origin.pull_request().is_some() {
            return Some(lineage);
        }
        let published = self.published_before(run, &pipeline.publish);
        lineage.previous.extend(published);
        let candidates = self.known.marks.runs_before(run, EARLIER_RUNS_MAX);
        let candidates = candidates.iter().filter_map(|id| self.runs.get(id));
        for other in candidates.filter(|other| may_publish_like(other, run, &pipeline.publish)) {
            let mut tasks = other.tasks.iter().filter_map(|id| self.tasks.get(id));
            if let Some(image) = other.image() {
                // A retry can take its image from another run.
                let bake = tasks.find(|task| task.kind == TaskKind::Bake);
                lineage.previous.push(PreviousImage {
                    image: image.clone(),
                    complete_at: (bake.and_then(|task| task.ended_at)).unwrap_or(other.started_at),
                });
            } else {
                lineage.is_incomplete = true;
                if tasks.any(|task: &Task| task.token().is_some()) {
                    lineage.awaited = Some(other.id);
                }
            }
        }
        Some(lineage)
    }

    fn published_before(&self, run: &Run, publish: &PublishSpec) -> Option<PreviousImage> {
        let image = self.images.get(&publish.image);
        let image = image.filter(|image| image.team == run.team)?;
        let number = image.channels.get(&publish.channel);
        let version = self.versions.get(&VersionRef {
            image: image.name.clone(),
            number: number.copied().unwrap_or(image.newest),
        })?;
        Some(PreviousImage {
            image: version.image.clone(),
            complete_at: version.published_at,
        })
    }
}

/// Whether `other` may still move the channel that `run` publishes to.
fn may_publish_like(other: &Run, run: &Run, publish: &PublishSpec) -> bool {
    let is_alike = match &other.pipeline {
        Some(theirs) => {
            (&theirs.publish.image, &theirs.publish.channel) == (&publish.image, &publish.channel)
        }
        None => other.path == run.path,
    };
    is_alike
        && other.team == run.team
        && other.origin.pull_request().is_none()
        && other.complete_version().is_none()
}
