//! Steps that fetch from the image's distribution: packages, and Ansible for playbooks.

use std::collections::BTreeMap;
use std::time::Duration;

use camino::{Utf8Path, Utf8PathBuf};
use oast_daemon::telemetry::error_chain;
use oast_debian::distribution::DistributionRelease;
use oast_debian::{BaseContext, BaseError, BaseRequest, apt, noise};
use oast_disk::layer::UnpackedLayer;
use oast_model::bake::StepLabel;
use oast_model::pipeline::{AnsibleStep, BaseImage, PackagesStep};
use oast_model::source::tree_path::normal_path;
use oast_sandbox::root_tree::RootTree;

use super::SandboxBackend;
use crate::bake::key::StepEnvironment;
use crate::bake::steps::run::StepCommand;
use crate::bake::steps::{ansible, packages, view};
use crate::runner::AttemptError;

/// Maximum size of apt's list of requested files: tens of thousands of packages.
const ASKED_BYTES_MAX: usize = 4 << 20;
/// The distribution whose tools are used for an image with an unknown distribution.
const TOOLS_OF: &str = "debian-12";

impl SandboxBackend<'_> {
    /// The package request for the image's distribution, if the distribution is known.
    pub(super) fn distribution(
        &self,
        below: &[UnpackedLayer],
    ) -> Result<Result<BaseRequest, String>, AttemptError> {
        if let BaseImage::Distribution { .. } = self.request.bake.from {
            return self.base_request().map(Ok);
        }
        let name = view::read_distribution(below).map_err(|err| AttemptError::error(&err))?;
        if DistributionRelease::find(&name).is_none() {
            return Ok(Err(name));
        }
        self.request_of(&name).map(Ok)
    }

    /// The request for a distribution's tools, which are kept outside the image.
    pub(super) fn tools_request(
        &self,
        below: &[UnpackedLayer],
    ) -> Result<BaseRequest, AttemptError> {
        match self.distribution(below)? {
            Ok(request) => Ok(request),
            Err(_) => self.request_of(TOOLS_OF),
        }
    }

    pub(super) async fn install(
        &self,
        label: &StepLabel,
        packages_step: &PackagesStep,
        below: &[UnpackedLayer],
        folder: &Utf8Path,
        context: &BaseContext,
    ) -> Result<Utf8PathBuf, AttemptError> {
        let request = self.distribution(below)?.map_err(|name| {
            let release_names: Vec<&str> = DistributionRelease::names().collect();
            AttemptError::failed(format!(
                "{label}: the image is {name}, but `packages` supports only {}; use `run` with its own package manager",
                release_names.join(", ")
            ))
        })?;
        let failed = |err| attribute_to_step(label, self.base_error(&err));
        let lists = self.path(&format!("apt-{}", label.number));
        let installed = view::installed_packages(below).map_err(|err| AttemptError::error(&err))?;
        let names: Vec<String> = packages::bare_names(packages_step)
            .chain(installed)
            .collect();
        let mounts = packages::apt_mounts(&lists);
        let question = packages::print_uris(packages_step);
        let mut context = context.clone();
        loop {
            let index = apt::prepare_lists(&request, &context, &lists, names.clone())
                .await
                .map_err(failed)?;
            let asking = self.path(&format!("ask-{}", label.number));
            let order = StepCommand {
                label,
                run: &question,
                state: &StepEnvironment::fresh(),
                below,
                inherited: 0,
                found: &mounts,
                folder: &asking,
            };
            let uri_listing = match self
                .engine
                .step_context
                .capture_stdout(order, ASKED_BYTES_MAX)
                .await
            {
                Ok(uri_listing) => uri_listing,
                Err(halt) => return Err(with_similar(halt, &request, &context).await),
            };
            // Its upper directory is not needed.
            let _ = std::fs::remove_dir_all(&asking);
            let files = apt::parse_print_uris(&String::from_utf8_lossy(&uri_listing))
                .map_err(|err| AttemptError::errored(format!("{label}: {err}")))?;
            let bytes: u64 = files.iter().map(|file| file.size).sum();
            self.attempt.log.engine(
                label.number,
                format!(
                    "{} packages ({bytes} bytes) from indices {}",
                    files.len(),
                    short_digest(&index)
                ),
            );
            match apt::fetch_packages(&request, &context, files, &lists).await {
                // The archive replaced a package after it was queried, so retry with its current
                // contents.
                Err(BaseError::Fetch(err))
                    if err.is_replaced() && !context.index_max_age.is_zero() =>
                {
                    context.index_max_age = Duration::ZERO;
                }
                fetched => break fetched.map_err(failed)?,
            }
        }
        let install = packages::install_command(packages_step);
        let upper_dir = self
            .run_commands(
                label,
                &install,
                &StepEnvironment::fresh(),
                &mounts,
                below,
                folder,
            )
            .await;
        let _ = std::fs::remove_dir_all(&lists);
        let upper_dir = upper_dir?;
        let changes = RootTree::open(&upper_dir, context.host_base);
        let clean = changes.and_then(|changes| noise::remove_build_files(&changes));
        clean.map_err(|err| {
            AttemptError::errored(format!("{label}: cannot clean up {upper_dir}: {err}"))
        })?;
        Ok(upper_dir)
    }

    pub(super) async fn run_playbook(
        &self,
        label: &StepLabel,
        at: usize,
        play: &AnsibleStep,
        below: &[UnpackedLayer],
        folder: &Utf8Path,
        context: &BaseContext,
    ) -> Result<Utf8PathBuf, AttemptError> {
        let request = self.tools_request(below)?;
        let tool = oast_debian::unpack_toolbox(&request, context, &ansible::PACKAGES).await;
        let tool = tool.map_err(|err| {
            let why = error_chain(&err).to_string();
            match self.base_error(&err) {
                AttemptError::Failed { .. } => AttemptError::failed(format!(
                    "{label} needs Ansible from the packages of {}: {why}; add an archive and component that provide it, such as universe, to the worker's bake.mirrors, or install Ansible in the image and call it with `run`",
                    request.distribution
                )),
                halt => attribute_to_step(label, halt),
            }
        })?;
        let collections =
            match oast_debian::unpack_tools(&request, context, &[ansible::COLLECTIONS_PACKAGE])
                .await
            {
                Ok(folder) => {
                    Some(folder.join(ansible::COLLECTIONS_FOLDER)).filter(|folder| folder.is_dir())
                }
                Err(err) => match self.base_error(&err) {
                    // A mirror may have only `ansible-core`, which is enough for many plays.
                    AttemptError::Failed { .. } => {
                        let text = format!(
                            "community collections are not available to the play: {}",
                            error_chain(&err)
                        );
                        self.attempt.log.engine(label.number, text);
                        None
                    }
                    halt => return Err(attribute_to_step(label, halt)),
                },
            };
        let name = format!("play-{}", label.number);
        let prefix = normal_path(play.folder()).to_owned();
        let sources = self.check_out(&prefix, &name).await?;
        let ansible::PlaySources {
            config,
            outside_folders,
        } = ansible::PlaySources::find(&self.engine.store, &self.bake.tree, play);
        let mut around = BTreeMap::new();
        for path in outside_folders {
            let name = format!("{name}-{}", around.len());
            let folder = self.check_out(&path, &name).await?;
            around.insert(path, folder);
        }
        let inner = |path| {
            let path = normal_path(path);
            let inner = path.strip_prefix(prefix.as_str());
            inner.map_or(path, |rest| rest.trim_start_matches('/'))
        };
        let folders = ansible::PlayFolders {
            tool: &tool,
            collections: collections.as_deref(),
            play: &sources,
            prefix: &prefix,
            around: &around,
        };
        let setup = ansible::PlaySetup {
            playbook: inner(&play.playbook),
            requirements: play.requirements.as_deref().map(inner),
            config: config.as_ref(),
            folders,
            has_python: ansible::has_python(below),
        };
        let (run, mut mounts) = ansible::step_command(play, setup);
        mounts.kernel = Some(self.kernel_rules());
        let state = StepEnvironment {
            env: StepEnvironment::at(&self.request.bake, at).env,
            ..StepEnvironment::fresh()
        };
        let upper_dir = self
            .run_commands(label, &run, &state, &mounts, below, folder)
            .await;
        for folder in around.values().chain([&sources]) {
            let _ = std::fs::remove_dir_all(folder);
        }
        upper_dir
    }
}

/// Adds suggestions of similar names to apt's failure for an unknown package.
async fn with_similar(
    halt: AttemptError,
    request: &BaseRequest,
    context: &BaseContext,
) -> AttemptError {
    let AttemptError::Failed {
        reason,
        mut details,
    } = halt
    else {
        return halt;
    };
    let unknown = details
        .iter()
        .find_map(|line| line.split_once("Unable to locate package "))
        .map(|(_, name)| name.trim().to_owned());
    if let Some(unknown) = unknown {
        // Suggestions are optional, so ignore errors.
        let similar = oast_debian::similar_package_names(request, context, &unknown).await;
        let similar = similar.unwrap_or_default();
        if !similar.is_empty() {
            details.push(format!("did you mean {}?", similar.join(" or ")));
        }
        details.push(
            "`packages` reads only the base's archives; to use an archive that a step \
             added, call `apt-get install` in a `run` step"
                .to_owned(),
        );
    }
    AttemptError::Failed { reason, details }
}

/// Attributes a lower-level failure to a step.
pub(super) fn attribute_to_step(label: &StepLabel, halt: AttemptError) -> AttemptError {
    match halt {
        AttemptError::Failed { reason, details } => AttemptError::Failed {
            reason: format!("{label}: {reason}"),
            details,
        },
        AttemptError::Errored { reason } => AttemptError::errored(format!("{label}: {reason}")),
        AttemptError::Unavailable { reason } => {
            AttemptError::unavailable(format!("{label}: {reason}"))
        }
        AttemptError::Misconfigured { reason } => AttemptError::Misconfigured {
            reason: format!("{label}: {reason}"),
        },
        skipped => skipped,
    }
}

fn short_digest(digest: &str) -> &str {
    digest.get(..12).unwrap_or(digest)
}
