//! Delivers the commit's files to a VM, as an archive on an attached disk.

use std::collections::BTreeMap;

use oast_artifacts::{ArtifactStore, Digest, EntryKind, TreeEntry};
use oast_azure::ArmName;
use oast_azure::blob::{SasUrl, UploadOptions, upload};
use oast_azure::compute::{disks, options, parse_model};
use oast_daemon::telemetry::error_chain;
use oast_model::pipeline::{CopyFiles, CopySource, OsFamily, StepAction};
use oast_model::source::tree_path::normal_path;
use oast_model::windows;
use oast_worker::bake::steps::copy::{CommitSelection, select_from_commit};
use oast_worker::runner::AttemptError;
use serde_json::{Value, json};

use super::backend::VmBackend;
use super::script::APP_FILES;
use super::{AzureBaker, SHORT, stage_copy};
use crate::refusal::attempt_error;
use crate::source::StoredDisk;

/// Lifetime of a disk's SAS URL.
const LINK_SECONDS: i32 = 3600;
/// Maximum total size of the commit's files that steps may use.
const FILES_MAX: u64 = 512 << 20;
/// The smallest disk that Azure accepts for an upload.
const DISK_MIN: usize = 20 << 20;

impl AzureBaker {
    /// Creates a disk with this content.
    pub(super) async fn create_disk_with(
        &self,
        store: &ArtifactStore,
        name: &ArmName,
        content: &[u8],
        tags: &Value,
    ) -> Result<(), AttemptError> {
        let mut bytes = vec![0; content.len().max(DISK_MIN).next_multiple_of(1 << 20)];
        bytes[..content.len()].copy_from_slice(content);
        let content = Digest::of(&bytes);
        let putting = store.clone();
        let stored = self
            .tasks
            .blocking("put-files", move || putting.put_bytes(&bytes));
        let stored = stored.await?.map_err(|err| AttemptError::error(&err))?;
        let source = StoredDisk::open(store, stored.blob, content, self.tasks.clone());
        let source = source.map_err(|err| AttemptError::error(&err))?;
        let size = oast_azure::blob::UploadSource::size(&source);
        let model = parse_model(json!({
            "location": self.region,
            "sku": {"name": "Standard_LRS"},
            "tags": tags,
            "properties": {"creationData": {"createOption": "Upload", "uploadSizeBytes": size}},
        }));
        let call = model.and_then(|model| disks::put(&self.scope, name, model));
        let call = call.map(|call| options::with_disk_options(call, &self.options.vm));
        self.ask
            .run_to_completion("create a disk for files", call, SHORT)
            .await?;
        let call = disks::grant_access(&self.scope, name, disks::DiskAccess::Write, LINK_SECONDS);
        let granted = self
            .ask
            .run_to_completion("request a SAS URL for the disk", call, SHORT)
            .await?;
        let link = disks::granted_sas_url(granted.as_ref());
        let link = link.map_err(|problem| attempt_error("parse the disk's SAS URL", &problem))?;
        let link = SasUrl::new(link.expose()).map_err(|err| AttemptError::error(&err))?;
        let sent = upload(&self.storage, &link, &source, UploadOptions::default()).await;
        sent.map_err(|err| {
            AttemptError::errored(format!("cannot upload files: {}", error_chain(&err)))
        })?;
        let call = disks::revoke_access(&self.scope, name);
        self.ask
            .run_to_completion("finish the upload", call, SHORT)
            .await
            .map(drop)
    }
}

impl VmBackend<'_> {
    /// The directory in the archive with what a step selects from the commit. That of an upload
    /// ends as its source does, because the name and a final `/` decide where it goes.
    fn selection_folder(&self, index: usize) -> String {
        let folder = format!(".oast-copy-{index}");
        match &self.bake.request.bake.steps[index].action {
            StepAction::Copy(copy) if copy.upload => {
                let name = copy.from.rsplit('/').next().unwrap_or_default();
                format!("{folder}/{name}")
            }
            _ => folder,
        }
    }

    /// What a step selects from the commit, if it is a copy with a list, a glob or exclusions. The
    /// worker selects, so that both engines copy the same files.
    fn selection(&self, index: usize) -> Result<Option<CommitSelection<'_>>, AttemptError> {
        match &self.bake.request.bake.steps[index].action {
            StepAction::Copy(copy)
                if copy.source == CopySource::Commit && self.bake.is_selective(copy) =>
            {
                let selection = select_from_commit(copy, &self.bake.tree);
                selection
                    .map(Some)
                    .map_err(|err| self.bake.selection_error(index, &err))
            }
            _ => Ok(None),
        }
    }

    /// The plain copy from the archive that stands for a step with a selection.
    pub(super) fn selected_copy(&self, index: usize) -> Result<Option<StepAction>, AttemptError> {
        let action = &self.bake.request.bake.steps[index].action;
        let (StepAction::Copy(copy), Some(selection)) = (action, self.selection(index)?) else {
            return Ok(None);
        };
        let folder = self.selection_folder(index);
        let from = match selection.entries.first() {
            Some((name, _)) if selection.is_single_file => {
                format!("{}/{name}", folder.trim_end_matches('/'))
            }
            _ => folder,
        };
        Ok(Some(StepAction::Copy(CopyFiles {
            mode: copy.mode,
            owner: copy.owner.clone(),
            upload: copy.upload,
            ..CopyFiles::new(from, &copy.to)
        })))
    }

    /// The commit's entries that this step and the later ones need, by their paths in the archive.
    /// `None` is a directory.
    fn commit_files(
        &self,
        first: usize,
    ) -> Result<BTreeMap<String, Option<&TreeEntry>>, AttemptError> {
        let mut files = BTreeMap::new();
        let steps = self.bake.request.bake.steps.iter().enumerate();
        for (index, step) in steps.skip(first) {
            if let Some(selection) = self.selection(index)? {
                let folder = self.selection_folder(index);
                for (path, entry) in selection.entries {
                    let path = format!("{}/{path}", folder.trim_end_matches('/'));
                    files.insert(path.trim_end_matches('/').to_owned(), entry);
                }
                continue;
            }
            for path in step.action.sources() {
                let entries = self.bake.tree.under(normal_path(path));
                files.extend(entries.map(|entry| (entry.path.clone(), Some(entry))));
            }
        }
        Ok(files)
    }

    /// The files that this step and the later ones need, as an archive.
    pub(super) fn archive(&self, index: usize) -> Result<Option<Vec<u8>>, AttemptError> {
        let selected_files = self.commit_files(index)?;
        let app_files = match self.bake.request.bake.steps.last().map(|step| &step.action) {
            Some(StepAction::App(app)) if app.has_daemon() => self.bake.app_layer(app)?.files,
            _ => Vec::new(),
        };
        let exports = self.bake.request.stages.exports.range(index..);
        if selected_files.is_empty() && app_files.is_empty() && exports.clone().next().is_none() {
            return Ok(None);
        }
        let mut archive = tar::Builder::new(Vec::new());
        let mut left = FILES_MAX;
        for (path, entry) in &selected_files {
            let mut header = tar::Header::new_gnu();
            // Files in a commit have no modification times.
            header.set_mtime(0);
            let added = match entry.map(|entry| (entry, &entry.kind)) {
                Some((
                    entry,
                    EntryKind::File {
                        size, executable, ..
                    },
                )) => {
                    let bytes =
                        self.bake
                            .context
                            .store
                            .read_file(&self.bake.tree, &entry.path, left);
                    let bytes = bytes.map_err(|err| {
                        let text = error_chain(&err).to_string();
                        AttemptError::failed(format!("cannot copy {} to a VM: {text}", entry.path))
                    })?;
                    left = left.saturating_sub(*size);
                    header.set_mode(if *executable { 0o755 } else { 0o644 });
                    header.set_size(bytes.len() as u64);
                    archive.append_data(&mut header, path, &bytes[..])
                }
                Some((_, EntryKind::Symlink { target })) => {
                    header.set_entry_type(tar::EntryType::Symlink);
                    header.set_mode(0o777);
                    header.set_size(0);
                    archive.append_link(&mut header, path, target)
                }
                Some((_, EntryKind::EmptyFolder)) | None => {
                    header.set_entry_type(tar::EntryType::Directory);
                    header.set_mode(0o755);
                    header.set_size(0);
                    archive.append_data(&mut header, path, std::io::empty())
                }
            };
            added.map_err(|err| AttemptError::errored(format!("pack {path}: {err}")))?;
        }
        for (index, export) in exports {
            stage_copy::append_stage_files(&mut archive, *index, export, &mut left).map_err(
                |err| {
                    let text = format!(
                        "{}: cannot copy its files to the VM: {err}",
                        self.bake.label(*index)
                    );
                    match err.kind() {
                        std::io::ErrorKind::FileTooLarge => AttemptError::failed(text),
                        _ => AttemptError::errored(text),
                    }
                },
            )?;
        }
        for file in app_files {
            let mut header = tar::Header::new_gnu();
            header.set_mtime(0);
            header.set_mode(0o644);
            header.set_size(file.content.len() as u64);
            let path = format!("{APP_FILES}/{}", file.name);
            let added = archive.append_data(&mut header, path, &file.content[..]);
            added.map_err(|err| AttemptError::errored(format!("pack {}: {err}", file.path)))?;
        }
        let failed = |err| AttemptError::errored(format!("cannot pack the commit's files: {err}"));
        let archive = archive.into_inner().map_err(failed)?;
        if self.base.os == OsFamily::Windows {
            let paths = archived_paths(&archive).map_err(failed)?;
            windows::check_tree(paths.iter().map(String::as_str)).map_err(|why| {
                AttemptError::failed(format!(
                    "{why}: rename the file, or exclude it from the copy"
                ))
            })?;
        }
        Ok(Some(archive))
    }
}

fn archived_paths(archive: &[u8]) -> std::io::Result<Vec<String>> {
    let mut archive = tar::Archive::new(archive);
    let entries = archive.entries()?;
    entries
        .map(|entry| Ok(String::from_utf8_lossy(&entry?.path_bytes()).into_owned()))
        .collect()
}
