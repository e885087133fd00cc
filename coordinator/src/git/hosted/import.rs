//! Copies the repositories in `git_dir` into the ledger and the store, during a migration.
//!
//! A pass copies only what differs, and never changes the folder. Pushes go on until the last pass,
//! which [`crate::store_switch`] separates from them.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use camino::{Utf8Path, Utf8PathBuf};
use oast_ledger::state::{
    HostedAction, HostedRefUpdate, LFS_BATCH_MAX, Ledger, check_hosted_limits,
};
use oast_model::names::TeamName;
use tokio::process::Command;

use super::workspace::{RefTable, read_refs, ref_updates_between, refs_in};
use super::{HostedError, HostedRepositories, Workspace, file_error};
use crate::git::process::{git_command, run_for_output};
use crate::git::pusher;
use crate::shared_folder::repository_path;

/// Refs in one command.
const REFS_AT_ONCE: usize = 1_000;
/// Bytes of LFS objects in one write, so that it ends long before it would expire.
const LFS_BYTES_AT_ONCE: u64 = 1 << 30;

/// What one pass has changed in the ledger.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ImportStats {
    /// Refs that were created, moved or deleted.
    pub refs: usize,
    /// LFS objects.
    pub lfs_objects: usize,
    /// Azure cleanup records.
    pub cleanup_records: usize,
}

/// The import of one repository.
struct RepositoryImport<'a> {
    repositories: &'a HostedRepositories,
    key: String,
    team: TeamName,
    place: PathBuf,
}

/// What a repository in the folder has, apart from its Git objects.
struct FolderContents {
    /// The text of `HEAD`.
    head: String,
    refs: RefTable,
    /// By id.
    lfs_files: BTreeMap<String, Utf8PathBuf>,
}

impl HostedRepositories {
    /// Makes the ledger's repositories and cleanup records equal to those in the folders. May be
    /// interrupted and repeated.
    ///
    /// # Errors
    /// [`HostedError`], also if the store is not migrating.
    pub async fn import(&self) -> Result<ImportStats, HostedError> {
        let mut stats = ImportStats::default();
        let view = self.0.farm.read().await?;
        let gate = self.0.farm.git_folder();
        for import in self.imports(&view) {
            let imported = gate.unless_hanging(Box::pin(import.run(&mut stats)));
            imported.await?.map_err(|err| import.failure(err))?;
        }
        if !view.hosts_repositories() {
            // In another folder, every repository would have looked empty.
            gate.check().await?;
        }
        stats.cleanup_records = self.cleanup_records().import().await?;
        Ok(stats)
    }

    /// Checks that the ledger can hold every repository, before a migration copies anything.
    ///
    /// # Errors
    /// [`HostedError`], which names the first repository that exceeds a limit.
    pub async fn check_import(&self) -> Result<(), HostedError> {
        let view = self.0.farm.read().await?;
        let gate = self.0.farm.git_folder();
        for import in self.imports(&view) {
            let read = gate.unless_hanging(Box::pin(import.read()));
            read.await?.map_err(|err| import.failure(err))?;
        }
        Ok(())
    }

    fn imports(&self, view: &Ledger) -> Vec<RepositoryImport<'_>> {
        // A farm that was restored from an account into a folder has kept them in the ledger.
        if view.hosts_repositories() {
            return Vec::new();
        }
        let import = |(key, team): (String, TeamName)| RepositoryImport {
            repositories: self,
            place: repository_path(&self.0.git_dir, &key),
            key,
            team,
        };
        view.hosted_owners().into_iter().map(import).collect()
    }
}

impl RepositoryImport<'_> {
    fn failure(&self, err: HostedError) -> HostedError {
        HostedError::Import {
            repository: self.key.clone(),
            err: Box::new(err),
        }
    }

    fn git(&self) -> Command {
        let mut command = git_command(&self.repositories.0.git_dir);
        command.arg("--git-dir").arg(&self.place);
        command
    }

    /// Reads the repository and checks its limits. Returns None if it was never used.
    async fn read(&self) -> Result<Option<FolderContents>, HostedError> {
        let (farm, tasks) = (&self.repositories.0.farm, &self.repositories.0.tasks);
        let place = self.place.clone();
        let listing = move || read_head_and_lfs_objects(&place).map_err(file_error(&place));
        let listing_result = farm.git_folder().run(tasks, "list-repository", listing);
        let Some((head, lfs_files)) = listing_result.await?? else {
            return Ok(None);
        };
        let refs = read_refs(self.git()).await?;
        check_hosted_limits(&refs, lfs_files.len())?;
        Ok(Some(FolderContents {
            head,
            refs,
            lfs_files,
        }))
    }

    async fn run(&self, stats: &mut ImportStats) -> Result<(), HostedError> {
        let farm = &self.repositories.0.farm;
        // The ledger is read before the folder, so a slow pass cannot undo a newer one.
        let view = farm.read().await?;
        let Some(FolderContents {
            head,
            refs,
            lfs_files: mut files,
        }) = self.read().await?
        else {
            return Ok(());
        };
        stats.refs += self.copy_refs(&refs_in(&view, &self.key), &refs).await?;
        files.retain(|oid, _| view.lfs_object(&self.key, oid).is_none());
        stats.lfs_objects += files.len();
        self.copy_lfs_objects(files).await?;
        let current = farm.view().hosted_records().get(&self.key).cloned();
        if let Some(branch) = head.trim_end().strip_prefix("ref: refs/heads/")
            && current.is_some_and(|record| record.head != branch)
        {
            let branch = branch.to_owned();
            let set = HostedAction::SetHead { branch };
            self.repositories.change(&self.key, true, set).await?;
        }
        Ok(())
    }

    /// Returns the number of changed refs.
    async fn copy_refs(
        &self,
        known_refs: &RefTable,
        source_refs: &RefTable,
    ) -> Result<usize, HostedError> {
        let updates = ref_updates_between(known_refs, source_refs);
        let mut updates: Vec<(String, HostedRefUpdate)> = updates.into_iter().collect();
        // A deleted name may be the directory of a new one.
        updates.sort_by_key(|(_, update)| update.new.is_some());
        let mut new_objects = Vec::new();
        for (name, update) in &mut updates {
            let Some(new) = &mut update.new else { continue };
            if let Some(branch) = name.strip_prefix("refs/heads/") {
                new.pusher = pusher::find_pusher(&self.place, branch, &new.object).await;
            }
            new_objects.push(new.object.clone());
        }
        for part in updates.chunks(REFS_AT_ONCE) {
            let (write, _) = self.repositories.begin(&self.key, &self.team, true).await?;
            let mut pack = None;
            // The first command brings the objects of all.
            if !new_objects.is_empty() {
                let workspace = self.repositories.scratch().await?;
                if let Some(file) = self.pack(&workspace, &new_objects, known_refs).await? {
                    pack = Some(self.repositories.put(&file).await?);
                }
                new_objects.clear();
            }
            let push = |write: u64| HostedAction::Push {
                write,
                pack,
                updates: part.iter().cloned().collect(),
            };
            write.commit(push).await?;
        }
        Ok(updates.len())
    }

    /// Packs what `new_objects` reaches and `known_refs` does not. The reflogs add commits that were
    /// force-pushed away, which a run may still need.
    async fn pack(
        &self,
        workspace: &Workspace,
        new_objects: &[String],
        known_refs: &RefTable,
    ) -> Result<Option<Utf8PathBuf>, HostedError> {
        if known_refs.is_empty() {
            let counts = run_for_output(self.git(), ["count-objects", "-v"]).await?;
            self.repositories.require_room(size_in(&counts))?;
        }
        // Git may have pruned a known object since the last pass.
        let known_refs: BTreeSet<String> = known_refs
            .values()
            .map(|it| it.object.clone() + "\n")
            .collect();
        let mut finding = self.git();
        finding.stdin(workspace.input(&String::from_iter(known_refs))?);
        let check_output =
            run_for_output(finding, ["cat-file", "--batch-check=^%(objectname)"]).await?;
        let check_output = String::from_utf8_lossy(&check_output);
        let mut lines: Vec<&str> = check_output
            .lines()
            .filter(|it| it.starts_with('^'))
            .collect();
        lines.extend(new_objects.iter().map(String::as_str));
        let input = lines.join("\n") + "\n";
        let options = ["--revs", "--reflog"];
        workspace.make_pack(self.git(), &options, &input).await
    }

    async fn copy_lfs_objects(
        &self,
        mut files: BTreeMap<String, Utf8PathBuf>,
    ) -> Result<(), HostedError> {
        while !files.is_empty() {
            let (write, _) = self.repositories.begin(&self.key, &self.team, true).await?;
            let (mut objects, mut bytes) = (BTreeMap::new(), 0);
            while objects.len() < LFS_BATCH_MAX
                && bytes < LFS_BYTES_AT_ONCE
                && let Some((oid, file)) = files.pop_first()
            {
                let object = self.repositories.put(&file).await?;
                bytes += object.bytes;
                objects.insert(oid, object);
            }
            let add = |write: u64| HostedAction::AddLfsObjects { write, objects };
            write.commit(add).await?;
        }
        Ok(())
    }
}

/// The bytes of a repository's objects, from the output of `git count-objects -v`.
fn size_in(counts: &[u8]) -> u64 {
    let kibibytes = |line: &str| match line.split_once(": ")? {
        ("size" | "size-pack", number) => number.parse::<u64>().ok(),
        _ => None,
    };
    let text = String::from_utf8_lossy(counts);
    text.lines().filter_map(kibibytes).sum::<u64>() << 10
}

/// A repository's `HEAD` and its LFS objects by id; None if it was never used. Blocks.
fn read_head_and_lfs_objects(
    place: &Path,
) -> io::Result<Option<(String, BTreeMap<String, Utf8PathBuf>)>> {
    // Unlike `exists`, this tells a missing repository from a failing mount.
    if !place.join("objects/info").try_exists()? {
        return Ok(None);
    }
    let head = std::fs::read_to_string(place.join("HEAD"))?;
    let top = Utf8Path::new(&*place.to_string_lossy()).join("lfs/objects");
    let mut folders = Vec::from_iter(top.try_exists()?.then_some(top));
    let mut files = BTreeMap::new();
    while let Some(folder) = folders.pop() {
        for entry in folder.read_dir_utf8()? {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                folders.push(entry.into_path());
            } else if crate::git::path::is_lfs_oid(entry.file_name()) {
                files.insert(entry.file_name().to_owned(), entry.into_path());
            }
        }
    }
    Ok(Some((head, files)))
}
