//! Records which build filled a cache, and prepares the cache for the next.
//!
//! The history is absent while a cache is emptied or evicted. A cache without a readable one starts
//! empty, so a killed worker leaves no half of it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;

use camino::Utf8PathBuf;
use oast_artifacts::{Digest, SourceTree};
use oast_daemon::staging::remove_if_exists;
use serde::{Deserialize, Serialize};

use super::content::{age_entries, find_orphaned, holds_downloads};
use super::{CacheMount, HeldFolders};

pub(super) const HISTORY: &str = "history";

/// The bake that is about to use a cache.
#[derive(Clone, Copy, Debug)]
pub struct CacheUser<'a> {
    /// Its repository and pipeline.
    pub pipeline: &'a str,
    /// Its task.
    pub task: &'a str,
    /// Its stage; empty for the image.
    pub stage: &'a str,
    /// Its commit.
    pub tree: &'a SourceTree,
    /// It takes nothing from other bakes.
    pub no_cache: bool,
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

/// A cache that one stage holds.
#[derive(Debug)]
pub struct OpenCache {
    folder: Utf8PathBuf,
    stage: String,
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
            stage: user.stage.to_owned(),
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
            cache.forget_removed_sources(user, mount.target)?;
        }
        user.pipeline.clone_into(&mut cache.history.pipeline);
        user.task.clone_into(&mut cache.history.task);
        cache.save()?;
        Ok(cache)
    }

    /// Whether the step with this key has run on the cache, and no other in its place since.
    /// `same_sources` are the steps whose results the next one takes as up to date. If this is one
    /// of them, no results of another step may be among those.
    pub fn has_run(&self, key: Digest, same_sources: &[Digest]) -> bool {
        let steps = self.history.steps.get(&self.stage);
        let is_mixed =
            self.has_results && same_sources.contains(&key) && !self.was_left_by(same_sources);
        steps.is_some_and(|steps| steps.contains(&key)) && !is_mixed
    }

    /// Prepares the cache for the step above those with the keys `below`. Blocks.
    ///
    /// # Errors
    /// The directory cannot be changed.
    pub fn begin_step(&mut self, below: &[Digest], same_sources: &[Digest]) -> io::Result<()> {
        let is_current = self.was_left_by(same_sources);
        self.history.last = None;
        let steps = self.history.steps.entry(self.stage.clone()).or_default();
        steps.retain(|key| below.contains(key));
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
    pub fn finish_step(&mut self, key: Digest) -> io::Result<()> {
        let steps = self.history.steps.entry(self.stage.clone()).or_default();
        steps.push(key);
        self.history.last = Some(key);
        self.save()
    }

    fn forget_removed_sources(&mut self, user: CacheUser<'_>, target: &str) -> io::Result<()> {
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
                "the cache at {target} starts empty: it may hold results of {source}, which this commit lacks"
            ));
        }
        fs::write(file, Vec::from_iter(now).join("\0"))
    }

    fn empty(&mut self) -> io::Result<()> {
        self.history = CacheHistory::default();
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
