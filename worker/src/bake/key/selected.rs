//! The key inputs of steps that select files: copies with lists, globs or a stage, and bind mounts.

use oast_artifacts::{Digest, TreeEntry};
use oast_daemon::telemetry::error_chain;
use oast_model::pipeline::{CopyFiles, CopySource, StepAction};
use oast_model::source::tree_path::normal_path;

use crate::bake::ActiveBake;
use crate::bake::steps::container::bind_as_copy;
use crate::bake::steps::copy::{CopyError, digest_in_layers, select_from_commit};
use crate::runner::AttemptError;

impl ActiveBake<'_> {
    /// Whether a copy is keyed by what it selects. Any other has the key of released versions.
    pub fn is_selective(&self, copy: &CopyFiles) -> bool {
        match copy.source {
            CopySource::Stage { .. } => true,
            CopySource::Image { .. } => !copy.is_plain(),
            CopySource::Url { .. } => false,
            CopySource::Commit if copy.upload => true,
            CopySource::Commit if copy.is_plain() => false,
            // A name with `*` in it takes precedence over the glob.
            CopySource::Commit => {
                let has_options =
                    !copy.list.is_empty() || !copy.exclude.is_empty() || copy.docker.is_some();
                has_options || self.tree.under(normal_path(&copy.from)).next().is_none()
            }
        }
    }

    /// The selections of a step, each with its name in the key.
    fn selections(&self, index: usize) -> Vec<(String, CopyFiles)> {
        match &self.request.bake.steps[index].action {
            StepAction::Copy(copy) if self.is_selective(copy) => {
                vec![("selected files".to_owned(), copy.clone())]
            }
            StepAction::Run(run) => {
                let binds = run.mounts().iter().filter_map(|mount| {
                    Some((format!("mount {}", mount.target), bind_as_copy(mount)?))
                });
                binds.collect()
            }
            _ => Vec::new(),
        }
    }

    /// The paths of the commit that a step reads whole, without selecting.
    pub(super) fn whole_sources(&self, index: usize) -> Vec<&str> {
        match &self.request.bake.steps[index].action {
            StepAction::Copy(copy) if self.is_selective(copy) => Vec::new(),
            StepAction::Copy(copy) if copy.source == CopySource::Commit => vec![copy.from.as_str()],
            StepAction::Run(run) => run.script.as_deref().into_iter().collect(),
            action => action.sources(),
        }
    }

    /// The digests of what a step selects from the commit.
    pub(super) fn commit_selections(
        &self,
        index: usize,
    ) -> Result<Vec<(String, Digest)>, AttemptError> {
        let mut digests = Vec::new();
        for (name, copy) in self.selections(index) {
            if copy.source == CopySource::Commit {
                let selection = select_from_commit(&copy, &self.tree);
                let selection = selection.map_err(|err| self.selection_error(index, &err))?;
                digests.push((name, selection.digest));
            }
        }
        Ok(digests)
    }

    /// The digests of what a step selects from stages and images. Its stages must be finished.
    pub(super) async fn layer_selections(
        &self,
        index: usize,
    ) -> Result<Vec<(String, Digest)>, AttemptError> {
        let mut digests = Vec::new();
        for (name, copy) in self.selections(index) {
            let manifests: Vec<Digest> = match &copy.source {
                CopySource::Commit | CopySource::Url { .. } => continue,
                CopySource::Stage { stage } => {
                    let stage = self.stage(stage)?;
                    stage.layers.iter().map(|layer| layer.manifest).collect()
                }
                CopySource::Image { image, channel } => {
                    let named_image =
                        self.named_image(image, channel, &self.label(index).to_string())?;
                    // As with a plain copy, a layer belongs to the version that it was copied from.
                    digests.push((
                        format!("image of {name}"),
                        super::chain::layers_digest(named_image),
                    ));
                    named_image.image.layers.clone()
                }
            };
            let (store, indexes) = (self.context.store.clone(), self.context.indexes.clone());
            let hashing = move || -> Result<Result<Digest, CopyError>, AttemptError> {
                let layers = manifests.iter().map(|layer| indexes.load(&store, *layer));
                let layers = layers.collect::<Result<Vec<_>, _>>()?;
                Ok(digest_in_layers(&copy, &store, &layers))
            };
            let digest = self
                .context
                .tasks
                .blocking("hash-selection", hashing)
                .await??;
            digests.push((
                name,
                digest.map_err(|err| self.selection_error(index, &err))?,
            ));
        }
        Ok(digests)
    }

    /// Records which files of the commit went into a step's key, to explain a later cache miss.
    pub(super) fn record_files(&self, index: usize, key: Digest) {
        for path in self.whole_sources(index) {
            self.key_inputs
                .files(key, self.tree.under(normal_path(path)));
        }
        for (_, copy) in self.selections(index) {
            if copy.source == CopySource::Commit
                && let Ok(selection) = select_from_commit(&copy, &self.tree)
            {
                let files: Vec<&TreeEntry> = selection
                    .entries
                    .iter()
                    .filter_map(|(_, entry)| *entry)
                    .collect();
                self.key_inputs.files(key, files.into_iter());
            }
        }
    }

    /// The failure of a step whose files cannot be selected.
    pub fn selection_error(&self, index: usize, err: &CopyError) -> AttemptError {
        let text = format!("{}: {}", self.label(index), error_chain(err));
        match err.is_user_error() {
            true => AttemptError::failed(text),
            false => AttemptError::errored(text),
        }
    }
}
