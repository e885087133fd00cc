//! The registry images of a bake.
//!
//! ```text
//! before any step   every tag --> digest and configuration --ImagesResolved--> the ledger
//! an uncached base  digest --> layers from the blob cache or the registry --> one layer
//! ```
//!
//! Every attempt asks the registry, with the team's own login. A cached layer or blob therefore
//! never reaches a run that could not have pulled it. [`route`] decides where a request goes, and
//! [`access`] sends it.

mod access;
mod route;

use std::collections::BTreeMap;

use futures_util::future::try_join_all;
use oast_model::container::{ContainerConfig, ContainerHealthCheck};
use oast_model::pipeline::{BakeSpec, BaseImage, ImagePins, ImageReference, RegistryImage};
use oast_model::task::TaskReport;
use oast_model::units::TimeSpan;
use oast_registry::{OciSettings, RemoteImage};

pub(crate) use access::RegistryAccess;

use crate::runner::AttemptError;

/// The registry images of one bake.
#[derive(Clone, Debug, Default)]
pub struct RegistryBases {
    /// The digest of each image: first those of earlier attempts, and all once they are resolved.
    pub pins: ImagePins,
    /// By full name.
    images: BTreeMap<String, ResolvedImage>,
}

/// What a name means in this run.
#[derive(Clone, Debug)]
pub(crate) struct ResolvedImage {
    pub reference: ImageReference,
    pub remote: RemoteImage,
    pub config: ContainerConfig,
}

impl RegistryBases {
    /// Images that are not resolved yet, with the digests of earlier attempts.
    pub fn pinned(pins: ImagePins) -> RegistryBases {
        RegistryBases {
            pins,
            images: BTreeMap::new(),
        }
    }

    /// The configuration of an image, once it is resolved.
    pub fn config(&self, image: &RegistryImage) -> Option<&ContainerConfig> {
        self.get(image).ok().map(|resolved| &resolved.config)
    }

    pub(crate) fn get(&self, image: &RegistryImage) -> Result<&ResolvedImage, AttemptError> {
        let name = image.parse().ok().map(|reference| reference.to_string());
        let resolved = name.and_then(|name| self.images.get(&name));
        resolved.ok_or_else(|| {
            AttemptError::errored(format!("the image {image} has not been resolved"))
        })
    }

    /// Resolves all images of a recipe at the same time, and reports their digests.
    pub(crate) async fn resolve(
        &mut self,
        access: &RegistryAccess<'_>,
        bake: &BakeSpec,
    ) -> Result<(), AttemptError> {
        let references = named_images(bake)?;
        let mut lookups = Vec::new();
        for (reference, (image, _)) in &references {
            let pinned = self.pins.get(&reference.to_string());
            let version = pinned
                .or(reference.digest.as_ref())
                .or(reference.tag.as_ref());
            lookups.push(access.resolve(image, reference, version.cloned().unwrap_or_default()));
        }
        let remote_images = try_join_all(lookups).await?;
        let pin_count = self.pins.len();
        for ((reference, (_, step)), remote) in references.into_iter().zip(remote_images) {
            let name = reference.to_string();
            let line = format!("{name} is {}", remote.digest);
            access.attempt.log.engine(step, line);
            self.pins.insert(name.clone(), remote.digest.clone());
            let resolved = ResolvedImage {
                config: container_config(remote.settings.clone()),
                reference,
                remote,
            };
            self.images.insert(name, resolved);
        }
        if self.pins.len() > pin_count {
            let report = TaskReport::ImagesResolved(self.pins.clone());
            access.attempt.report(&report).await;
        }
        Ok(())
    }
}

impl ResolvedImage {
    /// Names the platform's image by its content, whichever tag led to it.
    pub(crate) fn exact_name(&self) -> String {
        let (reference, manifest) = (&self.reference, &self.remote.manifest);
        format!("{}/{}@{manifest}", reference.host, reference.repository)
    }
}

/// Each image of a recipe, with its first use and the number of that base.
fn named_images(
    bake: &BakeSpec,
) -> Result<BTreeMap<ImageReference, (&RegistryImage, u16)>, AttemptError> {
    let mut references = BTreeMap::new();
    for chain in bake.chains() {
        if let BaseImage::Registry(image) = chain.from {
            let reference = image.parse().map_err(|why| {
                AttemptError::failed(format!("the image {} {why}", describe_image(image)))
            })?;
            let step = u16::try_from(chain.first).unwrap_or(u16::MAX);
            references.entry(reference).or_insert((image, step));
        }
    }
    Ok(references)
}

/// An image and its place, for messages.
pub(crate) fn describe_image(image: &RegistryImage) -> String {
    match &image.place {
        Some(place) => format!("{image} ({place})"),
        None => image.to_string(),
    }
}

fn container_config(settings: OciSettings) -> ContainerConfig {
    let text = |value: String| (!value.is_empty()).then_some(value);
    let span = |nanos: u64| (nanos > 0).then(|| TimeSpan::from_millis(nanos.div_ceil(1_000_000)));
    // An entry without `=` only unsets its variable.
    let env = settings
        .env
        .iter()
        .filter_map(|entry| entry.split_once('='));
    let env = env.filter(|(name, _)| !name.is_empty());
    let ports = settings.exposed_ports.into_iter();
    let ports = ports.map(|port| match port.contains('/') {
        true => port.to_ascii_lowercase(),
        false => format!("{port}/tcp"),
    });
    let check = settings.healthcheck.filter(|check| !check.test.is_empty());
    let workdir = text(settings.working_dir);
    ContainerConfig {
        env: env
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect(),
        user: text(settings.user),
        workdir: workdir.map(|path| format!("/{}", path.trim_start_matches('/'))),
        shell: settings.shell,
        entrypoint: settings.entrypoint,
        cmd: settings.cmd,
        stop_signal: text(settings.stop_signal),
        exposed_ports: ports.collect(),
        health_check: check.map(|check| ContainerHealthCheck {
            test: check.test,
            interval: span(check.interval),
            timeout: span(check.timeout),
            start_period: span(check.start_period),
            start_interval: span(check.start_interval),
            retries: (check.retries > 0).then_some(check.retries),
        }),
        volumes: settings.volumes.into_iter().collect(),
        labels: settings.labels,
        on_build: settings.on_build,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn empty_settings_are_absent_and_the_others_are_normalized() {
        let settings = json!({
            "User": "", "WorkingDir": "app", "Entrypoint": null, "Cmd": "serve", "Labels": null,
            "Env": ["A=1", "UNSET", "B=x=y", "A=2"],
            "ExposedPorts": { "80": {}, "53/UDP": {} },
            "Healthcheck": { "Test": ["CMD", "true"], "Interval": 1_500_000_000, "Retries": 0 },
        });
        let config = container_config(serde_json::from_value(settings).unwrap());
        let expected = json!({
            "env": { "A": "2", "B": "x=y" },
            "workdir": "/app",
            "cmd": ["serve"],
            "exposed_ports": ["53/udp", "80/tcp"],
            "health_check": { "test": ["CMD", "true"], "interval": TimeSpan::from_millis(1500) },
        });
        assert_eq!(json!(config), expected);
    }
}
