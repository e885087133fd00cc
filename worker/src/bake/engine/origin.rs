//! Resolves a bake's base: distribution packages, an imported file, or another pipeline's image.
//!
//! An image contributes its whole layer chain. The top layer acts as the base layer; the `parents`
//! below it are never built here.

use std::collections::BTreeMap;
use std::time::SystemTime;

use camino::{Utf8Path, Utf8PathBuf};
use oast_artifacts::Digest;
use oast_daemon::telemetry::error_chain;
use oast_debian::BaseContext;
use oast_disk::import::{BaseImport, TarLimits};
use oast_disk::layer::{BaseDisk, UnpackedLayer, manifest};
use oast_model::bake::{CachedLayer, StepLabel};
use oast_model::pipeline::{BaseFile, BaseImage, Checksum, FileFormat, FilePlace, PackerBuild};
use oast_model::resource::ProviderKind;
use oast_model::source::tree_path::normal_path;
use oast_model::task::NamedImage;

use super::keep::UpperFolder;
use super::{DiskEngine, SandboxBackend};
use crate::bake::key::{self, StepEnvironment};
use crate::bake::steps::{download, packer};
use crate::fleets::provider::missing_provider_message;
use crate::runner::{AttemptError, TaskAttempt};

/// The top-level directories of a root file system. An archive without any of them has a different
/// layout.
const TOPS: [&str; 4] = ["usr", "etc", "bin", "sbin"];
/// Maximum layers in one chain.
const CHAIN_MAX: usize = 20_000;

/// The error for an unresolved template, which the source task should have replaced with a base.
fn unresolved_template_error() -> AttemptError {
    AttemptError::errored("this bake's Packer template was not read by its source task")
}

/// A template's directory in the commit; empty for the root.
fn template_folder(build: &PackerBuild) -> &str {
    let template = normal_path(&build.template);
    template.rsplit_once('/').map_or("", |(folder, _)| folder)
}

/// The name of a base file in the image's records.
fn file_name_of(place: &FilePlace) -> &str {
    match place {
        FilePlace::Path(path) => path,
        FilePlace::Url { url, .. } => url,
        FilePlace::Packer(build) => &build.template,
        FilePlace::Installer(_) => "installer",
    }
}

impl DiskEngine {
    /// Looks up the base file's checksum in its checksum list, so that its key and record identify
    /// the actual file.
    pub(super) async fn look_up(
        &self,
        attempt: &TaskAttempt,
        number: u16,
        from: &mut BaseImage,
    ) -> Result<(), AttemptError> {
        let BaseImage::File(BaseFile { place, .. }) = from else {
            return Ok(());
        };
        let place = match place {
            FilePlace::Installer(installation) => &mut installation.disc,
            place => place,
        };
        let FilePlace::Url { url, checksum } = place else {
            return Ok(());
        };
        let Checksum::List(list) = &*checksum else {
            return Ok(());
        };
        let step_context = &self.step_context;
        let text = download::get_text(
            &step_context.proxy,
            &self.tasks,
            &self.download_folder,
            list,
            attempt.deferred_delays.clone(),
        )
        .await;
        let text = text.map_err(|err| {
            let text = format!("bake.from: {}", error_chain(&err));
            match err.is_user_error() {
                _ if err.is_outage() => AttemptError::unavailable(text),
                true => AttemptError::failed(text),
                false => AttemptError::errored(text),
            }
        })?;
        let listed_checksum = Checksum::in_list(&text, url).ok_or_else(|| {
            AttemptError::failed(format!("bake.from: {list} has no entry for {url}"))
        })?;
        attempt.log.engine(
            number,
            format!("{url} has the checksum {listed_checksum} according to {list}"),
        );
        *checksum = listed_checksum;
        Ok(())
    }
}

impl SandboxBackend<'_> {
    pub(super) async fn base_key(&mut self) -> Result<Digest, AttemptError> {
        match &self.request.bake.from {
            BaseImage::Distribution { .. } => self.distribution_key().await,
            BaseImage::Scratch => Ok(key::for_scratch(self.bake.key_scope())),
            BaseImage::Registry(image) => self.registry_key(image),
            BaseImage::Image { .. } | BaseImage::Stage(_) => {
                let top = self.parents.last();
                let top =
                    top.ok_or_else(|| AttemptError::errored("the parent image has no layers"))?;
                Ok(top.key)
            }
            BaseImage::File(file) => {
                let mut content = self.content(&file.place)?;
                // A build's downloads change over time, as packages on such a base do.
                if let FilePlace::Packer(_) | FilePlace::Installer(_) = file.place {
                    content = format!("{content} {}", self.bake.freshness());
                }
                Ok(key::for_base_file(
                    self.bake.key_scope(),
                    file.format,
                    &content,
                ))
            }
            BaseImage::Template => Err(unresolved_template_error()),
            // Versions are immutable, and a pipeline must name one.
            BaseImage::Azure(azure) => {
                let content = format!("azure:{}", azure.image);
                Ok(key::for_base_file(
                    self.bake.key_scope(),
                    FileFormat::Disk,
                    &content,
                ))
            }
        }
    }

    /// A base file's digest, with the name of its hash function.
    pub(super) fn content(&self, place: &FilePlace) -> Result<String, AttemptError> {
        match place {
            FilePlace::Installer(installation) => self.installation_content(installation),
            FilePlace::Url { checksum, .. } => Ok(checksum.to_string()),
            FilePlace::Path(path) => {
                let digest = self.bake.tree.digest_under(normal_path(path));
                let digest = digest.ok_or_else(|| {
                    AttemptError::failed(format!(
                        "{} refers to {path}, which does not exist in this commit",
                        self.bake.base_path()
                    ))
                })?;
                Ok(format!("blake3:{digest}"))
            }
            FilePlace::Packer(build) => {
                let folder = template_folder(build);
                let source = self.bake.tree.digest_under(folder).filter(|_| {
                    let template = normal_path(&build.template);
                    self.bake.tree.digest_under(template).is_some()
                });
                let source = source.ok_or_else(|| {
                    AttemptError::failed(format!(
                        "bake.from.packer refers to {}, which does not exist in this commit",
                        build.template
                    ))
                })?;
                let tools =
                    self.bake
                        .named_image(&build.image, &build.channel, "bake.from.packer")?;
                let parts = serde_json::json!([
                    source.to_string(),
                    build.template,
                    build.variables,
                    build.artifact,
                    tools.image.disk_digest.to_string(),
                ]);
                Ok(format!(
                    "blake3:{}",
                    Digest::of(parts.to_string().as_bytes())
                ))
            }
        }
    }

    /// The base's inputs other than packages, for the provenance.
    pub(super) fn base_inputs(&self) -> Result<BTreeMap<String, String>, AttemptError> {
        Ok(match &self.request.bake.from {
            BaseImage::File(file) => {
                let input = |place| {
                    Ok::<_, AttemptError>((file_name_of(place).to_owned(), self.content(place)?))
                };
                let mut inputs = BTreeMap::from([input(&file.place)?]);
                if let FilePlace::Installer(installation) = &file.place {
                    inputs.extend([input(&installation.disc)?]);
                }
                inputs
            }
            BaseImage::Azure(azure) => {
                BTreeMap::from([("image".to_owned(), azure.image.to_string())])
            }
            BaseImage::Registry(image) => {
                let name = self.request.registry.get(image)?.exact_name();
                BTreeMap::from([("image".to_owned(), name)])
            }
            _ => BTreeMap::new(),
        })
    }

    /// Produces the base's files and the disk whose root they are.
    pub(super) async fn make_base(
        &self,
        key: Digest,
        began: SystemTime,
        context: &BaseContext,
    ) -> Result<UpperFolder, AttemptError> {
        let label = self.bake.base_label();
        let (path, format) = match &self.request.bake.from {
            BaseImage::Distribution { .. } => {
                return self.make_distribution(key, began, context).await;
            }
            BaseImage::Image { image, .. } => {
                return Err(AttemptError::errored(format!(
                    "the image {image} cannot be built as a base layer"
                )));
            }
            BaseImage::Stage(name) => {
                return Err(AttemptError::errored(format!(
                    "the stage {name} cannot be built as a base layer"
                )));
            }
            BaseImage::Scratch => {
                return Ok(UpperFolder {
                    folder: self.make_empty_root()?,
                    below: None,
                    disk: None,
                });
            }
            BaseImage::Registry(image) => return self.make_registry_base(image, context).await,
            BaseImage::Template => return Err(unresolved_template_error()),
            BaseImage::File(file) => (
                self.fetch_base_file(&label, &file.place).await?,
                file.format,
            ),
            BaseImage::Azure(azure) => {
                let cloud = self.engine.cloud.as_ref();
                let cloud = cloud.ok_or_else(|| {
                    AttemptError::errored(missing_provider_message(ProviderKind::Azure))
                })?;
                let path = self.path("azure.vhd");
                let options = &self.request.bake.azure;
                cloud
                    .disk(self.attempt, label.number, azure, options, &path)
                    .await?;
                (path, FileFormat::Disk)
            }
        };
        let folder = self.path("base");
        let disk = self.import(&label, &path, format, context, &folder);
        Ok(UpperFolder {
            disk: disk.await?,
            folder,
            below: None,
        })
    }

    /// Fetches a base file to this machine.
    pub(super) async fn fetch_base_file(
        &self,
        label: &StepLabel,
        place: &FilePlace,
    ) -> Result<Utf8PathBuf, AttemptError> {
        match place {
            FilePlace::Installer(installation) => self.installed(label, installation).await,
            FilePlace::Url { url, checksum } => {
                let digits = checksum.digits();
                let digits = digits.ok_or_else(|| {
                    AttemptError::errored("the base file's checksum has not been resolved")
                })?;
                self.download(label, url, digits).await
            }
            FilePlace::Path(path) => self.check_out(normal_path(path), "base-file").await,
            FilePlace::Packer(build) => self.packer(label, build).await,
        }
    }

    async fn import(
        &self,
        label: &StepLabel,
        file: &Utf8Path,
        format: FileFormat,
        context: &BaseContext,
        root: &Utf8Path,
    ) -> Result<Option<BaseDisk>, AttemptError> {
        let (path, architecture) = (file.to_owned(), self.request.bake.arch.as_str());
        let (host_base, cancel) = (context.host_base, context.cancel.clone());
        let (scratch, target) = (self.path("base-parts"), root.to_owned());
        let importing = move || {
            let import = BaseImport {
                format,
                file: &path,
                architecture,
                scratch: &scratch,
                host_base,
                limits: TarLimits::default(),
                cancel: &cancel,
            };
            import.run(&target)
        };
        let imported = self.engine.tasks.blocking("import-base", importing).await?;
        let imported = imported.map_err(|err| {
            let text = format!("{label}: {}", error_chain(&err));
            if err.is_user_error() {
                AttemptError::failed(text)
            } else {
                AttemptError::errored(text)
            }
        })?;
        for line in imported.left_out {
            self.bake.log_base(line);
        }
        if !TOPS
            .iter()
            .any(|top| root.join(top).symlink_metadata().is_ok())
        {
            return Err(AttemptError::failed(format!(
                "{label}: the archive has none of {} at its top level; archive the root file system itself, not its parent directory",
                TOPS.join(", ")
            )));
        }
        let Some((raw, imported_layout)) = imported.disk else {
            return Ok(None);
        };
        let store = self.engine.store.clone();
        let keeping = move || {
            let stored = store.put_sparse_file(&raw);
            // The file is as large as the disk, and the store now has a copy.
            let _ = std::fs::remove_file(&raw);
            stored
        };
        let stored = self.engine.tasks.blocking("keep-disk", keeping).await?;
        let stored = stored.map_err(|err| AttemptError::error(&err))?;
        self.bake.log_base(format!(
            "keeping the disk ({} bytes); its root file system occupies {} bytes at offset {}",
            stored.len, imported_layout.root_len, imported_layout.root_start
        ));
        Ok(Some(BaseDisk {
            blob: stored.blob,
            size: stored.len,
            kept: imported_layout,
        }))
    }

    /// Checks out the commit's `path` locally.
    pub(super) async fn check_out(
        &self,
        path: &str,
        name: &str,
    ) -> Result<Utf8PathBuf, AttemptError> {
        let target = self.path(name);
        let (store, tree) = (self.engine.store.clone(), self.bake.tree.clone());
        let (of, to) = (path.to_owned(), target.clone());
        let writing = move || store.checkout(&tree, &of, &to);
        let tasks = &self.engine.tasks;
        let write_result = tasks.blocking("check-out-base", writing).await?;
        write_result.map_err(|err| AttemptError::error(&err))?;
        Ok(target)
    }

    /// Builds a template with the user's own Packer and finds the resulting disk.
    async fn packer(
        &self,
        label: &StepLabel,
        build: &PackerBuild,
    ) -> Result<Utf8PathBuf, AttemptError> {
        let tools = self
            .bake
            .named_image(&build.image, &build.channel, "bake.from.packer")?;
        let layers = self.layers_of(tools).await?;
        let folder = self.check_out(template_folder(build), "packer").await?;
        let (work_dir, owner) = (
            folder.clone(),
            self.engine.step_context.launcher.idmap().host_id(0),
        );
        let giving = move || packer::chown_tree(&work_dir, owner);
        let before = self.engine.tasks.blocking("give-folder", giving).await?;
        let before = before.map_err(|err| {
            AttemptError::errored(format!(
                "cannot change the owner of the template's directory: {err}"
            ))
        })?;
        let (run, mounts) = packer::step_command(build, &folder);
        let state = StepEnvironment {
            workdir: packer::FOLDER.to_owned(),
            ..StepEnvironment::fresh()
        };
        let scratch = self.path("packer-root");
        let cooked = self.run_commands(label, &run, &state, &mounts, &layers, &scratch);
        cooked.await?;
        packer::find_output_disk(build, &folder, &before)
            .map_err(|why| AttemptError::failed(format!("{label}: Packer succeeded, but {why}")))
    }

    /// The base's layer chain; empty unless the base is an image or a stage.
    pub(super) async fn parents(
        &self,
        finished: Option<&CachedLayer>,
    ) -> Result<Vec<CachedLayer>, AttemptError> {
        if let Some(stage) = self.request.bake.from.stage() {
            return Ok(self.bake.stage(stage)?.layers.clone());
        }
        let BaseImage::Image { image, channel } = &self.request.bake.from else {
            return Ok(Vec::new());
        };
        if let Some(top) = finished {
            return self.chain_below(top).await;
        }
        let named_image = self
            .bake
            .named_image(image, channel, &self.bake.base_path())?;
        self.bake.log_base(format!(
            "base {image}@{channel} is version {}",
            named_image.version.number
        ));
        let title = format!("base {image}@{channel}");
        let layers = named_image.image.layers.iter();
        layers
            .map(|address| self.load_layer(*address, &title))
            .collect()
    }

    /// Loads a layer from its record in the store.
    fn load_layer(&self, manifest: Digest, title: &str) -> Result<CachedLayer, AttemptError> {
        let record = manifest::read_record(&self.engine.store, manifest);
        let record = record.map_err(|err| AttemptError::error(&err))?;
        Ok(self
            .bake
            .describe_layer(manifest, &record, title.to_owned()))
    }

    /// The chain as it was when the bake started, although the channel may have moved since. Each
    /// layer record names its exact parent; for older records that do not, the farm looks up the
    /// key.
    pub(super) async fn chain_below(
        &self,
        top: &CachedLayer,
    ) -> Result<Vec<CachedLayer>, AttemptError> {
        let title = format!("base {}", self.request.bake.from);
        let mut chain = vec![top.clone()];
        while let Some(layer) = chain.last()
            && let Some(key) = layer.parent
        {
            let record = manifest::read_record(&self.engine.store, layer.manifest);
            let below = match record.map_err(|err| AttemptError::error(&err))?.below {
                Some(below) => Some(self.load_layer(below, &title)?),
                None => {
                    let token = self.attempt.lease.token;
                    let first = self.request.bake.own_chain().first;
                    let cached_layers = self.bake.context.finder.find(first, &[key], token).await;
                    cached_layers.get(&key).cloned()
                }
            };
            let below = below.filter(|_| chain.len() < CHAIN_MAX).ok_or_else(|| {
                AttemptError::failed(format!(
                    "layer {} of {} is no longer available; start a new run",
                    key.short(),
                    self.request.bake.from
                ))
            })?;
            chain.push(below);
        }
        chain.reverse();
        Ok(chain)
    }

    /// The layers of another image, unpacked.
    pub(super) async fn layers_of(
        &self,
        named_image: &NamedImage,
    ) -> Result<Vec<UnpackedLayer>, AttemptError> {
        let mut layers = Vec::new();
        for address in named_image.image.all_layers() {
            layers.push(self.engine.layers.get(*address).await?);
        }
        Ok(layers)
    }
}
