//! Uploads a client's file tree into the artifact store.
//!
//! Small files are buffered in memory up to a limit. The rest go to a temporary directory next to
//! the store, which is removed when the call ends. Nothing is visible until the whole tree is
//! stored.

use std::path::PathBuf;

use camino::Utf8PathBuf;
use oast_artifacts::{FileSource, InvalidPath, SourceFile, TreeError, normal_path};
use oast_daemon::random;
use oast_daemon::task::TaskRegistry;
use oast_model::names::TeamName;
use oast_model::principal::{AccessVerb, authorize_access};
use oast_proto::v1;
use oast_proto::v1::upload_tree_request::Message;
use tokio::io::AsyncWriteExt as _;
use tonic::{Code, Status, Streaming};

use crate::api::auth::ApiCaller;
use crate::api::{RunsApi, status};

/// Maximum files per tree.
const FILES_MAX: usize = 100_000;
/// Maximum size of a tree.
const TREE_MAX: u64 = 4 << 30;
/// Files up to this size stay in memory...
const SMALL: u64 = 64 << 10;
/// ...while all of them together stay below this.
const MEMORY_MAX: u64 = 32 << 20;
/// Longest path or link.
const PATH_MAX: usize = 4096;

/// The temporary directory of one upload, removed however the call ends.
struct UploadFolder(PathBuf, TaskRegistry);

impl UploadFolder {
    /// Blocks.
    fn remove_now(mut self) {
        // As on drop, a leftover is swept later.
        let _ = std::fs::remove_dir_all(std::mem::take(&mut self.0));
    }
}

impl Drop for UploadFolder {
    fn drop(&mut self) {
        let folder = self.0.clone();
        // Best effort: leftovers are in the store's temporary directory, which is swept by age.
        let remove = move || drop(std::fs::remove_dir_all(folder));
        if !self.0.as_os_str().is_empty() {
            self.1.detach("remove-upload", remove);
        }
    }
}

/// A file that is still being received.
struct OpenFile {
    path: String,
    executable: bool,
    left: u64,
    place: UploadLocation,
}

enum UploadLocation {
    Memory(Vec<u8>),
    Disk(Utf8PathBuf, tokio::fs::File),
}

impl RunsApi {
    pub(super) async fn store_upload(
        &self,
        caller: &ApiCaller,
        messages: Streaming<v1::UploadTreeRequest>,
    ) -> Result<v1::UploadTreeResponse, Status> {
        let store = self.farm.store();
        store.require_room()?;
        store.check().await?;
        store
            .unless_hanging(self.receive_upload(caller, messages))
            .await?
    }

    async fn receive_upload(
        &self,
        caller: &ApiCaller,
        mut messages: Streaming<v1::UploadTreeRequest>,
    ) -> Result<v1::UploadTreeResponse, Status> {
        let place = self.artifacts.root().join("tmp");
        let place = place.join(format!("upload-{:016x}", random::number()));
        let folder = UploadFolder(place.clone().into_std_path_buf(), self.tasks.clone());
        let mut files = Vec::new();
        let mut open: Option<OpenFile> = None;
        let (mut total, mut memory) = (0_u64, 0_u64);
        let mut team = None;
        while let Some(message) = messages.message().await? {
            if team.is_none() && !message.team.is_empty() {
                team = self.optional_team(caller, &message.team)?;
                caller.may(AccessVerb::Run, team.as_ref())?;
            }
            match message.message {
                Some(Message::File(file)) => {
                    finish_open_file(open.take(), &mut files).await?;
                    validate_upload_file(&file, files.len())?;
                    total = total.saturating_add(file.size);
                    if total > TREE_MAX {
                        let message = format!("an uploaded tree can be at most {TREE_MAX} bytes");
                        return Err(status::invalid_field("file", message));
                    }
                    if !file.symlink.is_empty() {
                        let source = FileSource::Symlink {
                            target: file.symlink,
                        };
                        files.push(SourceFile {
                            path: file.path,
                            source,
                        });
                        continue;
                    }
                    let small = file.size <= SMALL && memory + file.size <= MEMORY_MAX;
                    let location = if small {
                        memory += file.size;
                        UploadLocation::Memory(Vec::new())
                    } else {
                        tokio::fs::create_dir_all(&place)
                            .await
                            .map_err(|err| status::internal_error(&err))?;
                        let path = place.join(files.len().to_string());
                        let file_result = tokio::fs::File::create_new(&path).await;
                        UploadLocation::Disk(
                            path,
                            file_result.map_err(|err| status::internal_error(&err))?,
                        )
                    };
                    open = Some(OpenFile {
                        path: file.path,
                        executable: file.mode & 0o111 != 0,
                        left: file.size,
                        place: location,
                    });
                }
                Some(Message::Chunk(chunk)) => {
                    let Some(file) = &mut open else {
                        return Err(status::invalid_field(
                            "chunk",
                            "the chunk does not belong to a file",
                        ));
                    };
                    file.append_chunk(&chunk).await?;
                }
                None => return Err(status::invalid_field("message", "the message is empty")),
            }
        }
        finish_open_file(open, &mut files).await?;
        let count = files.len();
        // This member may not have applied the team's creation yet.
        let view = self.farm.read().await?;
        let teams = teams_of_upload(caller, team).into_iter();
        let owners = teams.map(|team| team.map(|team| view.cache_owner(&team)));
        let (store, owners) = (self.artifacts.clone(), owners.collect::<Vec<_>>());
        drop(view);
        let stored = self
            .on_store("store-upload", move || {
                let stored = store.put_files(files);
                folder.remove_now();
                let stored = stored?;
                for owner in owners {
                    store.record_upload(stored.blob, owner.as_deref())?;
                }
                Ok(stored)
            })
            .await?
            .map_err(tree_error_status)?;
        Ok(v1::UploadTreeResponse {
            tree: stored.blob.to_string(),
            files: u32::try_from(count).unwrap_or(u32::MAX),
            bytes: total,
        })
    }
}

/// The teams that may run an uploaded tree; None stands for all.
fn teams_of_upload(caller: &ApiCaller, named_team: Option<TeamName>) -> Vec<Option<TeamName>> {
    if named_team.is_some() {
        return vec![named_team];
    }
    let teams = caller.principal.grants().map(|(_, team)| team);
    let teams =
        teams.filter(|team| authorize_access(&caller.principal, AccessVerb::Run, *team).is_ok());
    teams.map(|team| team.cloned()).collect()
}

impl OpenFile {
    async fn append_chunk(&mut self, chunk: &[u8]) -> Result<(), Status> {
        let left = self.left.checked_sub(chunk.len() as u64);
        let Some(left) = left else {
            let message = format!("{} is larger than declared", self.path);
            return Err(status::invalid_field("chunk", message));
        };
        self.left = left;
        match &mut self.place {
            UploadLocation::Memory(bytes) => bytes.extend_from_slice(chunk),
            UploadLocation::Disk(_, file) => {
                let write_result = file.write_all(chunk).await;
                write_result.map_err(|err| status::internal_error(&err))?;
            }
        }
        Ok(())
    }
}

async fn finish_open_file(
    open: Option<OpenFile>,
    files: &mut Vec<SourceFile>,
) -> Result<(), Status> {
    let Some(open) = open else {
        return Ok(());
    };
    if open.left > 0 {
        let message = format!("{} is {} bytes shorter than declared", open.path, open.left);
        return Err(status::invalid_field("chunk", message));
    }
    let executable = open.executable;
    let source = match open.place {
        UploadLocation::Memory(bytes) => FileSource::Bytes { bytes, executable },
        UploadLocation::Disk(path, mut file) => {
            let flushed = file.flush().await;
            flushed.map_err(|err| status::internal_error(&err))?;
            FileSource::OnDisk { path, executable }
        }
    };
    files.push(SourceFile {
        path: open.path,
        source,
    });
    Ok(())
}

fn validate_upload_file(file: &v1::UploadFile, before: usize) -> Result<(), Status> {
    if before >= FILES_MAX {
        let message = format!("an uploaded tree can contain at most {FILES_MAX} files");
        return Err(status::invalid_field("file", message));
    }
    if file.path.len() > PATH_MAX || file.symlink.len() > PATH_MAX {
        return Err(status::invalid_field("file.path", "the path is too long"));
    }
    let wrong = |err: InvalidPath| status::invalid_field("file.path", err.to_string());
    normal_path(&file.path).map_err(wrong)
}

fn tree_error_status(err: TreeError) -> Status {
    match err {
        TreeError::Path(_) | TreeError::Twice { .. } | TreeError::UnderFile { .. } => {
            status::invalid_field("file.path", err.to_string())
        }
        TreeError::Store(oast_artifacts::StoreError::NoSpace { .. }) => {
            status::with_reason(Code::ResourceExhausted, "NO_SPACE", err.to_string())
        }
        err => status::internal_error(&err),
    }
}
