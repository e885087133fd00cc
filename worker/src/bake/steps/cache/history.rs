//! Records which build filled a cache, and prepares the cache for the next.
//!
//! The history is absent while a cache is emptied or evicted. A cache without a readable one starts
//! empty, so a killed worker leaves no half of it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;

use camino::{Utf8Path, Utf8PathBuf};
use oast_artifacts::{Digest, SourceTree};
use oast_daemon::staging::remove_if_exists;
use serde::{Deserialize, Serialize};

use super::content::{age_entries, find_orphaned, holds_downloads};
use super::leftovers::{find_leaked, list_names};
use super::{CacheMount, HeldFolders};

pub(super) const HISTORY: &str = "history";
/// The paths that the first bake left in the cache. Absent until a second one uses it, and empty once
/// a source is gone, because any of them may be its result.
const FIRST_NAMES: &str = "first-names";

/// The bake that is about to use a cache.
#[derive(Clone, Copy, Debug)]
pub struct CacheUser<'a> {
    /// Its repository and pipeline.
    pub pipeline: &'a str,
    /// Its task.
    pub task: &'a str,
    /// Its commit.
    pub tree: &'a SourceTree,
    /// It takes nothing from other bakes.
    pub no_cache: bool,
}

/// A step's place in its bake.
#[derive(Debug)]
pub struct StepPosition {
    /// Its stage; empty for the image.
    pub stage: String,
    /// Its key.
    pub key: Digest,
    /// The keys of its stage's earlier steps.
    pub below: Vec<Digest>,
    /// The keys of the steps whose results it takes as up to date, because no sources came since.
    pub same_sources: Vec<Digest>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct CacheHistory {
    pipeline: String,
    task: String,
    /// For each stage, the keys of the steps whose files are there.
    steps: BTreeMap<String, Vec<Digest>>,
    /// The step that used the cache last, if it succeeded.
    last: Option<Digest>,
}

/// A cache that one step holds.
#[derive(Debug)]
pub struct OpenCache {
    folder: Utf8PathBuf,
    /// Its path in the step.
    target: String,
    history: CacheHistory,
    /// It may hold what was built from the commit, and not only downloads.
    has_results: bool,
    /// Why it was emptied, if the user did not ask for that.
    pub note: Option<String>,
}

impl OpenCache {
    /// Reads a held cache's history, and empties the cache if this bake must not see its files.
    /// Blocks.
    ///
    /// # Errors
    /// The directory cannot be changed.
    pub fn open(
        held: &HeldFolders,
        mount: &CacheMount<'_>,
        user: CacheUser<'_>,
    ) -> io::Result<OpenCache> {
        let folder = held.folder_of(mount);
        let stored = fs::read(folder.join(HISTORY)).unwrap_or_default();
        let history: Option<CacheHistory> = serde_json::from_slice(&stored).ok();
        let is_usable = history
            .as_ref()
            .is_some_and(|history| !user.no_cache || history.task == user.task);
        remove_if_exists(&folder.join(HISTORY))?;
        let mut cache = OpenCache {
            folder,
            target: mount.target.to_owned(),
            history: history.unwrap_or_default(),
            has_results: !holds_downloads(mount.target),
            note: None,
        };
        if cache.history.pipeline != user.pipeline {
            cache.history = CacheHistory::default();
        }
        if !is_usable {
            cache.empty()?;
        }
        if cache.has_results {
            cache.forget_removed_sources(user)?;
            cache.record_first_names(user)?;
        }
        user.pipeline.clone_into(&mut cache.history.pipeline);
        user.task.clone_into(&mut cache.history.task);
        cache.save()?;
        Ok(cache)
    }

    /// Whether `step` has run on the cache, and no other in its place since. If `next` takes its
    /// results as up to date, no results of another step may be among them.
    pub fn has_run(&self, step: &StepPosition, next: &StepPosition) -> bool {
        let steps = self.history.steps.get(&step.stage);
        let is_mixed = self.has_results
            && next.same_sources.contains(&step.key)
            && !self.was_left_by(&next.same_sources);
        steps.is_some_and(|steps| steps.contains(&step.key)) && !is_mixed
    }

    /// Prepares the cache for a step. Blocks.
    ///
    /// # Errors
    /// The directory cannot be changed.
    pub fn begin_step(&mut self, step: &StepPosition) -> io::Result<()> {
        let is_current = self.was_left_by(&step.same_sources);
        self.history.last = None;
        let steps = self.history.steps.entry(step.stage.clone()).or_default();
        steps.retain(|key| step.below.contains(key));
        self.save()?;
        match is_current {
            true => Ok(()),
            false => age_entries(&self.folder.join("data")),
        }
    }

    fn was_left_by(&self, steps: &[Digest]) -> bool {
        self.history.last.is_some_and(|last| steps.contains(&last))
    }

    /// Records that a step has succeeded. Blocks.
    ///
    /// # Errors
    /// The history cannot be written.
    pub fn finish_step(&mut self, step: &StepPosition) -> io::Result<()> {
        let steps = self.history.steps.entry(step.stage.clone()).or_default();
        steps.push(step.key);
        self.history.last = Some(step.key);
        self.save()
    }

    /// Empties the cache if a step's `upper` directory holds what may be a [leftover](super::leftovers)
    /// of it. Returns that file's path in the step. Blocks.
    ///
    /// # Errors
    /// A directory cannot be read or changed.
    pub fn empty_if_leaked(&mut self, upper: &Utf8Path) -> io::Result<Option<String>> {
        let first_names = match fs::read(self.folder.join(FIRST_NAMES)) {
            Err(err) if err.kind() == io::ErrorKind::NotFound => return Ok(None),
            names => names?,
        };
        let Some(leaked) = find_leaked(&self.folder.join("data"), &first_names, upper)? else {
            return Ok(None);
        };
        remove_if_exists(&self.folder.join(HISTORY))?;
        self.history.steps.clear();
        self.history.last = None;
        self.remove_files()?;
        self.save()?;
        Ok(Some(format!("{}/{}", self.target, leaked.display())))
    }

    fn record_first_names(&self, user: CacheUser<'_>) -> io::Result<()> {
        let file = self.folder.join(FIRST_NAMES);
        if self.history.task == user.task || file.exists() {
            return Ok(());
        }
        match list_names(&self.folder.join("data"))? {
            names if names.is_empty() => Ok(()),
            names => fs::write(file, names),
        }
    }

    fn forget_removed_sources(&mut self, user: CacheUser<'_>) -> io::Result<()> {
        let name = format!("sources-{}", Digest::of(user.pipeline.as_bytes()));
        let file = self.folder.join(name);
        let stored = fs::read_to_string(&file).unwrap_or_default();
        let before: BTreeSet<&str> = stored.split_terminator('\0').collect();
        let now: BTreeSet<&str> = user.tree.under("").map(|entry| &*entry.path).collect();
        if before == now {
            return Ok(());
        }
        let removed: Vec<&str> = before.difference(&now).copied().collect();
        if let Some(source) = find_orphaned(&self.folder.join("data"), &removed)? {
            self.empty()?;
            self.note = Some(format!(
                "the cache at {} starts empty: it may hold results of {source}, which this commit lacks",
                self.target
            ));
        } else if !removed.is_empty() && fs::read_dir(self.folder.join("data"))?.next().is_some() {
            fs::write(self.folder.join(FIRST_NAMES), "")?;
        }
        fs::write(file, Vec::from_iter(now).join("\0"))
    }

    fn empty(&mut self) -> io::Result<()> {
        self.history = CacheHistory::default();
        self.remove_files()
    }

    fn remove_files(&self) -> io::Result<()> {
        remove_if_exists(&self.folder.join(FIRST_NAMES))?;
        for entry in fs::read_dir(self.folder.join("data"))? {
            let entry = entry?;
            match entry.file_type()?.is_dir() {
                true => fs::remove_dir_all(entry.path())?,
                false => fs::remove_file(entry.path())?,
            }
        }
        Ok(())
    }

    fn save(&self) -> io::Result<()> {
        fs::write(
            self.folder.join(HISTORY),
            serde_json::to_vec(&self.history)?,
        )
    }
}
