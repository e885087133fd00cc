//! What the stages of one bake and its image know of each other.
//!
//! Each stage runs [the bake loop](super::driver) as a bake of its own. A step that reads a stage
//! waits here until that stage has published its layers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use camino::Utf8PathBuf;
use oast_model::bake::CachedLayer;
use oast_model::container::ContainerConfig;
use oast_model::pipeline::{BakeSpec, StageName};
use tokio::sync::{Semaphore, SemaphorePermit, watch};

use crate::runner::AttemptError;

/// The most steps of one bake that run at the same time. They share one slot of the worker.
const CONCURRENT_STEPS_MAX: usize = 8;

/// A stage whose steps are all finished.
#[derive(Clone, Debug)]
pub struct FinishedStage {
    /// Its name.
    pub name: StageName,
    /// Its layers, lowest first and each once, with those of its base.
    pub layers: Vec<CachedLayer>,
    /// For a stage that only collects files of the commit, how many of the last layers hold them.
    pub source_layers: usize,
    /// Its recipe, with the settings that it inherits.
    pub recipe: BakeSpec,
    /// The layer of its base, and of each step.
    pub steps: Vec<CachedLayer>,
}

/// The stages of one attempt. Clones share their progress.
#[derive(Clone, Debug, Default)]
pub struct BakeStages {
    /// The layers of the steps that earlier attempts finished, the base first.
    pub done: BTreeMap<StageName, Vec<CachedLayer>>,
    /// The final configuration of every stage. It is known before any of them starts.
    pub configs: BTreeMap<StageName, ContainerConfig>,
    /// For a backend that cannot read layers: the files that each `copy` step takes from a stage, by
    /// the step's index.
    pub exports: BTreeMap<usize, StageExport>,
    progress: Arc<StageProgress>,
}

/// The files that one step copies from a stage.
#[derive(Clone, Debug)]
pub struct StageExport {
    /// A directory on this worker. Its files must not be changed.
    pub folder: Utf8PathBuf,
    /// The file or directory in it that stands for the step's `from`.
    pub source: String,
}

#[derive(Debug)]
struct StageProgress {
    finished: watch::Sender<BTreeMap<StageName, Arc<FinishedStage>>>,
    /// The numbers of the steps that have started, and have neither finished nor failed.
    running: Mutex<BTreeSet<u16>>,
    turns: Semaphore,
}

impl Default for StageProgress {
    fn default() -> StageProgress {
        StageProgress {
            finished: watch::channel(BTreeMap::new()).0,
            running: Mutex::default(),
            turns: Semaphore::new(CONCURRENT_STEPS_MAX),
        }
    }
}

impl BakeStages {
    /// Stages of which earlier attempts finished these steps.
    pub fn resumed(finished_layers: BTreeMap<StageName, Vec<CachedLayer>>) -> BakeStages {
        BakeStages {
            done: finished_layers,
            ..BakeStages::default()
        }
    }

    /// A stage, if it is finished.
    pub fn finished(&self, name: &str) -> Option<Arc<FinishedStage>> {
        self.progress.finished.borrow().get(name).cloned()
    }

    /// Makes a stage's layers available to the steps that wait for it.
    pub fn publish(&self, stage: FinishedStage) {
        self.progress.finished.send_modify(|finished| {
            finished.insert(stage.name.clone(), Arc::new(stage));
        });
    }

    /// Waits until a stage is finished. If it fails, the bake ends and drops this future.
    pub(super) async fn wait_for(&self, name: &str) -> Result<(), AttemptError> {
        if self.finished(name).is_some() {
            return Ok(());
        }
        if !self.configs.contains_key(name) {
            return Err(AttemptError::failed(format!(
                "there is no stage `{name}`; define it in `bake.stages`"
            )));
        }
        let mut changes = self.progress.finished.subscribe();
        // `self` keeps the sender, so the channel stays open.
        let _ = changes.wait_for(|all| all.contains_key(name)).await;
        Ok(())
    }

    /// Waits until another step may run.
    pub(super) async fn take_turn(&self) -> Option<SemaphorePermit<'_>> {
        self.progress.turns.acquire().await.ok()
    }

    pub(super) fn running(&self) -> MutexGuard<'_, BTreeSet<u16>> {
        // Nothing under this lock panics.
        let running = self.progress.running.lock();
        running.unwrap_or_else(PoisonError::into_inner)
    }
}
