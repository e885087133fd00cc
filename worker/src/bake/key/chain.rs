//! The keys of a bake's steps, each derived from the one before. All backends share them.

use oast_artifacts::Digest;
use oast_disk::layer::LayerRecord;
use oast_model::pipeline::{BaseImage, OsFamily, StepAction};
use oast_model::source::tree_path::normal_path;
use oast_model::task::NamedImage;

use crate::bake::ActiveBake;
use crate::bake::dates::dates_key_input;
use crate::bake::key::{self, StepEnvironment};
use crate::bake::steps::ansible::PlaySources;
use crate::bake::steps::script::conversion_input;
use crate::runner::AttemptError;
use crate::windows::app::install_statements;

/// One day in milliseconds.
const DAY_MS: u64 = 24 * 60 * 60 * 1000;
/// Increase this when a change to the boot changes layers.
const BOOT_VERSION: &str = "2";
/// Increase this when a change to the scripts of steps changes layers.
const WINDOWS_VERSION: &str = "1";

impl ActiveBake<'_> {
    /// The key of a step on the key before it. A settings step has its parent's. The stages that the
    /// step reads must be finished. `boots` tells whether machine steps boot in a sandbox.
    pub(in crate::bake) async fn layer_key(
        &self,
        index: usize,
        parent: Digest,
        os: OsFamily,
        boots: bool,
    ) -> Result<Digest, AttemptError> {
        let step = &self.request.bake.steps[index];
        if step.action.is_setting() {
            return Ok(parent);
        }
        let mut key = self.with_disk_files(index, self.step_key(index, parent, os).await?);
        if boots && step.action.needs_machine() {
            key = self
                .key_inputs
                .extend_key(key, "booted system", BOOT_VERSION);
        }
        if os == OsFamily::Windows {
            let rules = match step.file {
                Some(_) => "of Packer",
                None => "of Oast",
            };
            let rules = format!("{WINDOWS_VERSION} {rules}");
            key = self
                .key_inputs
                .extend_key(key, LayerRecord::WINDOWS_PART, &rules);
        }
        if let Some(secrets) = self.secrets_key_input(index, os) {
            key = self.key_inputs.extend_key(key, "secret values", &secrets);
        }
        if let Some(rules) = self.kernel_key_input(index) {
            key = self.key_inputs.extend_key(key, "kernel operations", &rules);
        }
        if let Some(rule) = dates_key_input(&self.request.bake, index) {
            key = self
                .key_inputs
                .extend_key(key, LayerRecord::DATES_PART, rule);
        }
        if step.always {
            let run = self.attempt.run.map(|run| run.to_string());
            let run = run.unwrap_or_else(|| self.attempt.task.to_string());
            key = key::each_time(self.key_scope(), key, &run);
        }
        self.record_files(index, key);
        // A finished step keeps its key, whichever engine version built it on whichever day.
        let finished = self.request.done.get(index + 1);
        Ok(finished.map_or(key, |layer| layer.key))
    }

    async fn step_key(
        &self,
        index: usize,
        parent: Digest,
        os: OsFamily,
    ) -> Result<Digest, AttemptError> {
        let (bake, scope) = (&self.request.bake, self.key_scope());
        let mut files = self.step_files(index)?;
        files.extend(self.layer_selections(index).await?);
        Ok(match &bake.steps[index].action {
            StepAction::Run(run) => {
                if os == OsFamily::Linux {
                    files.extend(conversion_input(&self.context.store, &self.tree, run));
                }
                let state = match run.container {
                    Some(_) => StepEnvironment::fresh(),
                    None => StepEnvironment::at(bake, index),
                };
                key::for_run_step(scope, parent, run, &state, &files)
            }
            StepAction::Systemd(units) => key::for_systemd_step(scope, parent, units, &files),
            StepAction::Copy(copy) if self.is_selective(copy) => {
                key::selective_copy(scope, parent, copy, &files)
            }
            StepAction::Copy(copy) => {
                let image = self.copied_image(index)?.map(layers_digest);
                key::for_copy_step(scope, parent, copy, &self.tree, image)
                    .ok_or_else(|| self.missing_file_error(index, &copy.from))?
            }
            StepAction::Env(_) | StepAction::Workdir(_) | StepAction::User(_) => parent,
            StepAction::Instruction(instruction) => {
                let text = format!("the instruction `{instruction}` was not translated");
                return Err(AttemptError::errored(text));
            }
            StepAction::Packages(packages) => {
                key::for_packages_step(scope, parent, packages, &self.freshness())
            }
            StepAction::Ansible(play) => {
                let state = StepEnvironment::at(bake, index);
                key::for_ansible_step(scope, parent, play, &state, &files, &self.freshness())
            }
            StepAction::App(app) if os == OsFamily::Windows => {
                let script = Digest::of(install_statements(app).as_bytes());
                key::for_app_step(scope, parent, &[("script".to_owned(), script)])
            }
            StepAction::App(app) => {
                key::for_app_step(scope, parent, &self.app_layer(app)?.inputs())
            }
        })
    }

    /// The files of the commit that a step reads, by path, in the order in which it names them.
    pub fn step_files(&self, index: usize) -> Result<Vec<(String, Digest)>, AttemptError> {
        let action = &self.request.bake.steps[index].action;
        let mut files = self.commit_selections(index)?;
        for path in self.whole_sources(index) {
            let digest = self.tree.digest_under(normal_path(path));
            let digest = digest.ok_or_else(|| self.missing_file_error(index, path))?;
            files.push((path.to_owned(), digest));
        }
        if let StepAction::Ansible(play) = action {
            let sources = PlaySources::find(&self.context.store, &self.tree, play);
            files.extend(sources.extra_inputs(&self.tree, play));
        }
        Ok(files)
    }

    fn missing_file_error(&self, index: usize, path: &str) -> AttemptError {
        let label = self.label(index);
        AttemptError::failed(format!(
            "{label} needs {path}, which does not exist in this commit"
        ))
    }

    /// The key input that keeps layers from hiding updates of what they download. A distribution's
    /// key, and so every later key, already includes the digest of its package indices. With any
    /// other base, such layers are cached for one day.
    pub fn freshness(&self) -> String {
        match self.request.bake.from {
            BaseImage::Distribution { .. } => String::new(),
            _ => format!("day {}", self.context.clock.wall().as_millis() / DAY_MS),
        }
    }
}

/// A digest that identifies an image's layers.
pub(super) fn layers_digest(named_image: &NamedImage) -> Digest {
    let mut hasher = blake3::Hasher::new();
    for layer in named_image.image.all_layers() {
        hasher.update(layer.as_bytes());
    }
    Digest::from_bytes(*hasher.finalize().as_bytes())
}
