//! For each step kind: its inputs for the provenance, and how its upper directory is produced.

use std::collections::BTreeMap;

use camino::{Utf8Path, Utf8PathBuf};
use oast_daemon::task::in_place;
use oast_daemon::telemetry::error_chain;
use oast_disk::layer::UnpackedLayer;
use oast_model::bake::StepLabel;
use oast_model::pipeline::{
    ContainerMountKind, CopyFiles, CopySource, RunStep, StepAction, SystemdStep,
};
use oast_model::source::tree_path::normal_path;
use oast_sandbox::BindMount;

use super::SandboxBackend;
use crate::bake::key::StepEnvironment;
use crate::bake::leaks::find_leaks;
use crate::bake::steps::container::{BOUND_FILES, bind_as_copy};
use crate::bake::steps::disk_files::{DiskFiles, SHARED_HOST_NAME};
use crate::bake::steps::run::{KernelRules, StepCommand, StepMounts};
use crate::bake::steps::script::{SCRIPT_BYTES_MAX, unix_text};
use crate::bake::steps::{app, copy, download, systemd, view};
use crate::runner::AttemptError;

/// The variable with the image's default host name, for a step that sees that name.
const DEFAULT_HOSTNAME: &str = "OAST_DEFAULT_HOSTNAME";

impl SandboxBackend<'_> {
    /// The inputs that determine a step's layer, apart from the layers below and the step itself.
    pub(super) fn inputs(&self, place: usize) -> Result<BTreeMap<String, String>, AttemptError> {
        let mut inputs = BTreeMap::new();
        let Some(at) = place.checked_sub(1) else {
            let indices = self.indices.clone();
            inputs.extend(indices.map(|digest| ("packageIndices".to_owned(), digest)));
            let keyring = self.keyring.map(|digest| digest.to_string());
            inputs.extend(keyring.map(|digest| ("keyring".to_owned(), digest)));
            inputs.extend(self.base_inputs()?);
            return Ok(inputs);
        };
        let files = self.bake.step_files(at)?.into_iter();
        inputs.extend(files.map(|(path, digest)| (path, digest.to_string())));
        if let StepAction::Copy(CopyFiles {
            from,
            source: CopySource::Url { sha256 },
            ..
        }) = &self.request.bake.steps[at].action
        {
            inputs.insert(from.clone(), format!("sha256:{sha256}"));
        }
        if let (StepAction::App(_), Some(daemon)) = (
            &self.request.bake.steps[at].action,
            self.bake.context.guest_daemon,
        ) {
            let digest = oast_artifacts::Digest::of(daemon.bytes);
            inputs.insert("guestDaemon".to_owned(), digest.to_string());
        }
        if let Some(named_image) = self.bake.copied_image(at)? {
            let disk = named_image.image.disk_digest;
            inputs.insert(named_image.version.to_string(), format!("blake3:{disk}"));
        }
        Ok(inputs)
    }

    /// Produces a step's upper directory. `caches` are held for it.
    pub(super) async fn make_upper(
        &self,
        at: usize,
        caches: Vec<BindMount>,
    ) -> Result<Utf8PathBuf, AttemptError> {
        let (label, context) = (self.bake.label(at), &self.base_context);
        let mut below = self.below_step(at).await?;
        below.extend(self.newer_sources(at, &below).await?);
        let folder = self.unused_path(&format!("step-{}", label.number))?;
        let host = self.bake.named_host(at);
        let disk_files = self.disk_files(at, host, &below)?;
        below.extend(disk_files.iter().map(|files| files.layer.clone()));
        let has_labels = view::needs_relabel(&below).map_err(|err| AttemptError::error(&err))?;
        let upper = match &self.request.bake.steps[at].action {
            StepAction::Run(run) => {
                let mut step_mounts = StepMounts {
                    kernel: Some(self.kernel_rules()),
                    ..StepMounts::default()
                };
                if let Some(script) = &run.script {
                    let script = self.file(&label, script, SCRIPT_BYTES_MAX).await?;
                    step_mounts.script = Some(unix_text(script));
                }
                step_mounts.binds = self.bind_mounts(at, run).await?;
                step_mounts.binds.extend(caches);
                let host = host.map(|name| (DEFAULT_HOSTNAME.to_owned(), name.to_owned()));
                step_mounts.env.extend(host);
                let state = StepEnvironment::at(&self.request.bake, at);
                self.run_commands(&label, run, &state, &step_mounts, &below, &folder)
                    .await
            }
            StepAction::Copy(copy) => self.copy(at, copy, below, folder).await,
            StepAction::Systemd(units) => {
                let (run, step_mounts) = self.units(&label, units).await?;
                self.run_commands(
                    &label,
                    &run,
                    &StepEnvironment::fresh(),
                    &step_mounts,
                    &below,
                    &folder,
                )
                .await
            }
            StepAction::Env(_)
            | StepAction::Workdir(_)
            | StepAction::User(_)
            | StepAction::Instruction(_) => Err(AttemptError::errored(format!(
                "{label} has nothing to build"
            ))),
            StepAction::Packages(wanted) => {
                self.install(&label, wanted, &below, &folder, context).await
            }
            StepAction::Ansible(play) => {
                self.run_playbook(&label, at, play, &below, &folder, context)
                    .await
            }
            StepAction::App(spec) => {
                let (layer, files) = (self.bake.app_layer(spec)?, self.path("app"));
                let writing = move || app::prepare_step_command(layer, &files);
                let write_result = self.engine.tasks.blocking("write-app", writing).await?;
                let (run, mounts) = write_result.map_err(|err| step_error(&label, &err, false))?;
                let state = StepEnvironment::fresh();
                self.run_commands(&label, &run, &state, &mounts, &below, &folder)
                    .await
            }
        }?;
        if let Some(files) = disk_files {
            let removed = files.remove_from(&upper);
            removed.map_err(|err| {
                AttemptError::errored(format!("{label}: cannot clean up {upper}: {err}"))
            })?;
        }
        self.check_for_leaks(at, &upper).await?;
        // A stage never boots, and its tree must hold only what its steps wrote.
        if has_labels && !self.is_stage() {
            let owner = self.engine.step_context.launcher.idmap().host_id(0);
            view::request_relabel(&upper, owner).map_err(|err| {
                AttemptError::errored(format!("{label}: cannot request SELinux relabeling: {err}"))
            })?;
        }
        Ok(upper)
    }

    /// A path in the workspace, without what an earlier run of the step has left there.
    pub(super) fn unused_path(&self, name: &str) -> Result<Utf8PathBuf, AttemptError> {
        let path = self.path(name);
        match in_place(|| oast_daemon::staging::remove_if_exists(&path)) {
            Ok(()) => Ok(path),
            Err(err) => Err(AttemptError::errored(format!("remove {path}: {err}"))),
        }
    }

    /// The generated files of a step that runs commands. A Dockerfile's step has Docker's instead.
    fn disk_files(
        &self,
        at: usize,
        host: Option<&str>,
        below: &[UnpackedLayer],
    ) -> Result<Option<DiskFiles>, AttemptError> {
        match &self.request.bake.steps[at].action {
            StepAction::Copy(_) => return Ok(None),
            StepAction::Run(run) if run.container.is_some() => return Ok(None),
            _ => {}
        }
        let has_defaults = !self.is_stage() && self.base_disk()?.is_none();
        let name = has_defaults.then_some(host.unwrap_or(SHARED_HOST_NAME));
        let root = self.unused_path(&format!("step-{}-files", self.bake.label(at).number))?;
        let host_base = self.base_context.host_base;
        in_place(|| DiskFiles::write(below, name, &root, host_base)).map(Some)
    }

    /// Searches a step's files for its secrets, before they are stored.
    async fn check_for_leaks(&self, at: usize, upper: &Utf8Path) -> Result<(), AttemptError> {
        let (secrets, upper) = (self.bake.watched_secrets(at), upper.to_owned());
        if secrets.is_empty() {
            return Ok(());
        }
        let searching = move || find_leaks(upper.as_std_path(), &secrets);
        let leaks = self.engine.tasks.blocking("find-leaks", searching).await?;
        let leaks = leaks.map_err(|err| {
            let label = self.bake.label(at);
            AttemptError::errored(format!(
                "cannot search the files of {label} for secrets: {err}"
            ))
        })?;
        self.bake.report_leaks(at, &leaks)
    }

    /// The rules for the pipeline's own commands.
    pub(super) fn kernel_rules(&self) -> KernelRules {
        let metrics = self.bake.context.metrics.clone();
        KernelRules::new(&self.request.bake, self.attempt.is_strict, Some(metrics))
    }

    /// Runs commands over the layers below.
    pub(super) async fn run_commands(
        &self,
        label: &StepLabel,
        run: &RunStep,
        state: &StepEnvironment,
        mounts: &StepMounts,
        below: &[UnpackedLayer],
        folder: &Utf8Path,
    ) -> Result<Utf8PathBuf, AttemptError> {
        let order = StepCommand {
            label,
            run,
            state,
            below,
            inherited: self.parents.len(),
            found: mounts,
            folder,
        };
        self.engine.step_context.run(self.attempt, order).await
    }

    /// Reads a whole file from the commit for a step.
    async fn file(
        &self,
        label: &StepLabel,
        path: &str,
        bytes_max: u64,
    ) -> Result<Vec<u8>, AttemptError> {
        let store = self.engine.store.clone();
        let tree = self.bake.tree.clone();
        let normalized_path = normal_path(path).to_owned();
        let reading = move || store.read_file(&tree, &normalized_path, bytes_max);
        let read = self.engine.tasks.blocking("read-file", reading).await?;
        read.map_err(|err| {
            AttemptError::failed(format!("{label} cannot read {path}: {}", error_chain(&err)))
        })
    }

    async fn units(
        &self,
        label: &StepLabel,
        units: &SystemdStep,
    ) -> Result<(RunStep, StepMounts), AttemptError> {
        let mut texts = Vec::new();
        for path in &units.install {
            texts.push(self.file(label, path, systemd::UNIT_BYTES_MAX).await?);
        }
        Ok(systemd::step_command(units, texts))
    }

    /// Gives each bind mount a private copy of its files, so that the step can change no layer.
    async fn bind_mounts(&self, at: usize, run: &RunStep) -> Result<Vec<BindMount>, AttemptError> {
        let number = self.bake.label(at).number;
        let mut binds = Vec::new();
        for (position, mount) in run.mounts().iter().enumerate() {
            let Some(files) = bind_as_copy(mount) else {
                continue;
            };
            let folder = self.unused_path(&format!("step-{number}-mount-{position}"))?;
            let source = self
                .copy(at, &files, Vec::new(), folder)
                .await?
                .join(BOUND_FILES);
            // The sandbox's helper would follow a link on this machine.
            if !source
                .symlink_metadata()
                .is_ok_and(|found| found.is_dir() || found.is_file())
            {
                return Err(AttemptError::failed(format!(
                    "{}: the source {} of the mount at {} is neither a file nor a directory; correct its path",
                    self.bake.label(at),
                    files.from,
                    mount.target
                )));
            }
            binds.push(BindMount {
                writable: matches!(mount.kind, ContainerMountKind::Bind { writable: true, .. }),
                ..BindMount::read_only(source.as_std_path(), mount.target.as_str())
            });
        }
        Ok(binds)
    }

    async fn copy(
        &self,
        at: usize,
        copy: &CopyFiles,
        below: Vec<UnpackedLayer>,
        upper: Utf8PathBuf,
    ) -> Result<Utf8PathBuf, AttemptError> {
        let label = &self.bake.label(at);
        let source = match &copy.source {
            CopySource::Commit => copy::CopyOrigin::Commit,
            CopySource::Url { sha256 } => {
                copy::CopyOrigin::Fetched(self.download(label, &copy.from, sha256).await?)
            }
            CopySource::Image { image, channel } => {
                let named_image = self.bake.named_image(image, channel, &label.to_string())?;
                copy::CopyOrigin::Image(self.layers_of(named_image).await?)
            }
            CopySource::Stage { stage } => {
                copy::CopyOrigin::Image(self.layers_of_stage(stage).await?)
            }
        };
        let dates = self.copy_dates(at, copy).await?;
        let mut copy = copy.clone();
        if let Err(err) = copy::check_upload(&copy, &self.bake.tree, &below) {
            if self.attempt.is_strict || !matches!(err, copy::CopyError::Denied { .. }) {
                return Err(step_error(label, &err, err.is_user_error()));
            }
            let warning = format!(
                "warning: {err}; the upload runs as root instead (for a new image, this is an \
                 error)"
            );
            self.attempt.log.engine(label.number, warning);
            copy.to =
                copy::upload_target(&copy, &below).map_err(|err| step_error(label, &err, true))?;
            copy.owner = None;
        }
        let tree = self.bake.tree.clone();
        let store = self.engine.store.clone();
        let host_base = self.engine.step_context.launcher.idmap().host_base();
        let upper_path = upper.clone();
        let (layers, step) = (self.engine.layers.clone(), self.large_copy_name(at));
        let copying = move || {
            let spare =
                step.and_then(|step| layers.take_spare(&step, upper.with_extension("spare")));
            copy::build_upper_directory(copy::CopyRequest {
                copy: &copy,
                tree: &tree,
                store: &store,
                source: &source,
                below: &below,
                upper: &upper,
                host_base,
                dates,
                spare: spare.as_ref(),
            })
        };
        let copied = self.engine.tasks.blocking("copy-step", copying).await?;
        for warning in copied.map_err(|err| step_error(label, &err, err.is_user_error()))? {
            self.attempt
                .log
                .engine(label.number, format!("warning: {warning}"));
        }
        Ok(upper_path)
    }

    /// What a `copy` step is called in every bake that may take files from its last result.
    pub(super) fn large_copy_name(&self, at: usize) -> Option<String> {
        let bake = &self.request.bake;
        let is_copy = matches!(bake.steps[at].action, StepAction::Copy(_));
        let stage = bake.scope.as_ref().map_or("", |scope| &scope.name);
        let scope = self.reuse_scope().filter(|_| is_copy)?;
        Some(format!("{scope} {stage} {at}"))
    }

    /// Downloads a remote file.
    pub(super) async fn download(
        &self,
        label: &StepLabel,
        url: &str,
        digits: &str,
    ) -> Result<Utf8PathBuf, AttemptError> {
        let engine = self.engine;
        let transfer = download::fetch_cached(
            &engine.step_context.proxy,
            &engine.tasks,
            &engine.download_folder,
            engine.config.package_cache.bytes(),
            download::DownloadRequest {
                url,
                digits,
                deferred_delays: self.attempt.deferred_delays.clone(),
            },
        );
        transfer.await.map_err(|err| match err.is_outage() {
            true => AttemptError::unavailable(format!("{label}: {}", error_chain(&err))),
            false => step_error(label, &err, err.is_user_error()),
        })
    }
}

fn step_error(
    label: &StepLabel,
    err: &(dyn std::error::Error + 'static),
    recipe: bool,
) -> AttemptError {
    let text = format!("{label}: {}", error_chain(err));
    if recipe {
        AttemptError::failed(text)
    } else {
        AttemptError::errored(text)
    }
}
