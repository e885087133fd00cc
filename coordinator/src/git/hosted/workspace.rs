//! A bare repository for one request: the refs of one ledger view, and links to its packs.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs::{self, File};
use std::io;
use std::process::Stdio;

use camino::{Utf8Path, Utf8PathBuf};
use futures_util::future::join_all;
use oast_daemon::staging::ScratchFolder;
use oast_daemon::task::{TaskPolicy, in_place};
use oast_ledger::state::{FIRST_HEAD, HostedBlob, HostedRef, HostedRefUpdate, Ledger};
use tokio::process::Command;
use tokio::sync::oneshot;

use super::{HostedError, HostedRepositories, file_error};
use crate::git::process::{GitError, git_command, run_for_output};
use crate::ledger_client::FarmView;

/// A push stays one pack, and nothing here needs to survive a crash or be tidied. Forced pushes are
/// refused as in `git_dir`, where `git init --shared` writes that setting.
const CONFIG: &str = "[core]\nrepositoryformatversion = 0\nbare = true\nfsync = none\n\
    [receive]\ndenyNonFastForwards = true\nunpackLimit = 1\nautogc = false\n\
    [pack]\nwriteReverseIndex = false\n";
/// The start of the names of linked packs. Git names those that it receives `pack-`.
const LINKED: &str = "stored-";
/// The length of a pack without objects.
const EMPTY_PACK_BYTES: u64 = 32;

/// Refs by full name.
pub(super) type RefTable = BTreeMap<String, HostedRef>;

/// A temporary repository, removed when it is dropped.
#[derive(Debug)]
pub(in crate::git) struct Workspace {
    _scratch: ScratchFolder,
    path: Utf8PathBuf,
    packs: Vec<HostedBlob>,
    /// The refs that it began with.
    pub(super) refs: RefTable,
}

impl Workspace {
    /// The Git directory.
    pub(in crate::git) fn path(&self) -> &Utf8Path {
        &self.path
    }

    pub(super) fn git(&self) -> Command {
        let mut command = git_command(self.path.as_std_path());
        command.arg("--git-dir").arg(&self.path);
        command
    }

    pub(super) fn pack_path(&self, pack: HostedBlob) -> Utf8PathBuf {
        let name = format!("objects/pack/{LINKED}{}.pack", pack.blob);
        self.path.join(name)
    }

    /// The pack that `git receive-pack` has added, if any.
    pub(super) fn received_pack(&self) -> Result<Option<Utf8PathBuf>, HostedError> {
        let folder = self.path.join("objects/pack");
        let find = || {
            for entry in folder.read_dir_utf8()? {
                let entry = entry?;
                if entry.file_name().starts_with("pack-") && entry.file_name().ends_with(".pack") {
                    return Ok(Some(entry.into_path()));
                }
            }
            Ok(None)
        };
        in_place(find).map_err(file_error(&folder))
    }

    /// A file with this text, as the input of a git process.
    pub(super) fn input(&self, text: &str) -> Result<File, HostedError> {
        let path = self.path.join("input");
        let file_result = in_place(|| fs::write(&path, text).and_then(|()| File::open(&path)));
        file_result.map_err(file_error(&path))
    }

    /// Runs `git pack-objects` with these options and this input. Returns the pack, which is
    /// verified and indexed, unless it is empty.
    pub(super) async fn make_pack(
        &self,
        mut git: Command,
        options: &[&str],
        input: &str,
    ) -> Result<Option<Utf8PathBuf>, HostedError> {
        let path = self.path.join("made.pack");
        let file = in_place(|| File::create(&path)).map_err(file_error(&path))?;
        git.args(["pack-objects", "--stdout", "-q", "--delta-base-offset"])
            .args(options)
            .stdin(self.input(input)?)
            .stdout(file)
            .stderr(Stdio::piped());
        let child = git.spawn().map_err(GitError::Start)?;
        let output = child.wait_with_output().await.map_err(GitError::Start)?;
        if !output.status.success() {
            let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
            let verb = "pack-objects".to_owned();
            return Err(GitError::Failed { verb, said: stderr }.into());
        }
        let metadata = in_place(|| fs::metadata(&path)).map_err(file_error(&path))?;
        if metadata.len() == EMPTY_PACK_BYTES {
            return Ok(None);
        }
        index_pack(&path).await?;
        Ok(Some(path))
    }
}

/// Verifies a pack and writes its index beside it.
pub(super) async fn index_pack(pack: &Utf8Path) -> Result<(), HostedError> {
    let folder = pack.parent().unwrap_or(pack);
    let mut command = git_command(folder.as_std_path());
    // Otherwise git would take its settings from any repository around the data directory.
    command.env("GIT_DIR", "/dev/null");
    run_for_output(command, ["index-pack", pack.as_str()]).await?;
    Ok(())
}

/// The refs of the repository that `git` works on, without pushers.
pub(super) async fn read_refs(mut git: Command) -> Result<RefTable, HostedError> {
    // Older versions of Git omit a ref whose object they cannot find, as if it were deleted.
    git.env("GIT_REF_PARANOIA", "1");
    let format = "--format=%(refname) %(objectname) %(*objectname)";
    let listing = run_for_output(git, ["for-each-ref", format]).await?;
    let mut refs = RefTable::new();
    for line in listing.split(|byte| *byte == b'\n') {
        let text = String::from_utf8_lossy(line);
        let mut words = text.split(' ').filter(|word| !word.is_empty());
        let (Some(name), Some(object)) = (words.next(), words.next()) else {
            continue;
        };
        if text.as_bytes() != line {
            return Err(HostedError::RefName(name.to_owned()));
        }
        let target = HostedRef {
            object: object.to_owned(),
            peeled: words.next().map(str::to_owned),
            pusher: None,
        };
        refs.insert(name.to_owned(), target);
    }
    Ok(refs)
}

pub(super) fn refs_in(view: &Ledger, repository: &str) -> RefTable {
    let refs = view.hosted_refs(repository, "");
    refs.map(|(name, target)| (name.to_owned(), target.clone()))
        .collect()
}

/// The updates that turn `before` into `after`.
pub(super) fn ref_updates_between(
    before: &RefTable,
    after: &RefTable,
) -> BTreeMap<String, HostedRefUpdate> {
    let update = |name: &String| {
        let (old, new) = (before.get(name).map(|it| &it.object), after.get(name));
        (old != new.map(|it| &it.object)).then(|| {
            let (old, new) = (old.cloned(), new.cloned());
            (name.clone(), HostedRefUpdate { old, new })
        })
    };
    let names = before.keys().chain(after.keys());
    names.filter_map(update).collect()
}

fn lay_out(path: &Utf8Path, head: &str, refs: &RefTable) -> io::Result<()> {
    fs::create_dir_all(path.join("objects/pack"))?;
    fs::create_dir(path.join("refs"))?;
    fs::write(path.join("config"), CONFIG)?;
    fs::write(path.join("HEAD"), format!("ref: refs/heads/{head}\n"))?;
    let mut lines = String::new();
    for (name, target) in refs {
        // Writing to a String does not fail.
        let _ = writeln!(lines, "{} {name}", target.object);
    }
    fs::write(path.join("packed-refs"), lines)
}

impl HostedRepositories {
    /// An empty workspace.
    pub(in crate::git) async fn scratch(&self) -> Result<Workspace, HostedError> {
        self.workspace(FIRST_HEAD, RefTable::new(), &[]).await
    }

    pub(super) async fn workspace(
        &self,
        head: &str,
        refs: RefTable,
        packs: &[HostedBlob],
    ) -> Result<Workspace, HostedError> {
        let (work, tasks) = (self.0.work.clone(), self.0.tasks.clone());
        let (head, packs) = (head.to_owned(), packs.to_vec());
        let making = move || {
            fs::create_dir_all(&work)?;
            let (scratch, path) = ScratchFolder::make(&work, "", &tasks)?;
            lay_out(&path, &head, &refs)?;
            Ok(Workspace {
                _scratch: scratch,
                path,
                packs,
                refs,
            })
        };
        let workspace_result = self.0.tasks.blocking("make-workspace", making).await?;
        let workspace = workspace_result.map_err(file_error(&self.0.work))?;
        let mut links = Vec::new();
        for pack in &workspace.packs {
            links.push(self.link_pack(*pack, workspace.pack_path(*pack)));
        }
        let linked = join_all(links).await;
        linked.into_iter().collect::<Result<(), _>>()?;
        Ok(workspace)
    }

    /// The repository as `view` has it, or newer.
    pub(in crate::git) async fn open(
        &self,
        repository: &str,
        view: FarmView,
    ) -> Result<Workspace, HostedError> {
        let (this, repository) = (self.clone(), repository.to_owned());
        let (give, opened) = oneshot::channel();
        // Loading goes on if the client gives up, so that its next attempt finds the packs.
        let opening = async move {
            let mut opened = this.open_at(&repository, &view).await;
            let newer = this.0.farm.view();
            // The packs may have been merged and collected meanwhile.
            if matches!(opened, Err(HostedError::LostPack { .. }))
                && newer.seq() > view.seq()
                && newer.owner_of_hosted(&repository) == view.owner_of_hosted(&repository)
            {
                opened = this.open_at(&repository, &newer).await;
            }
            let _ = give.send(opened);
        };
        let tasks = &self.0.tasks;
        tasks.spawn("open-repository", TaskPolicy::BACKGROUND, opening);
        opened.await.map_err(|_| HostedError::Stopped)?
    }

    async fn open_at(&self, repository: &str, view: &Ledger) -> Result<Workspace, HostedError> {
        let Some(record) = view.hosted_records().get(repository) else {
            return self.scratch().await;
        };
        let refs = refs_in(view, repository);
        self.workspace(&record.head, refs, &record.packs).await
    }

    /// Notes that git has failed in this workspace, which a damaged pack may have caused.
    pub(in crate::git) async fn distrust(&self, workspace: &Workspace) {
        for pack in &workspace.packs {
            self.0.cache.distrust(pack.blob).await;
        }
    }
}
