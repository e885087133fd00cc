//! Prepares the inputs of an installer VM, from the commit and from URLs.

use std::fs;

use camino::{Utf8Component, Utf8Path, Utf8PathBuf};
use oast_artifacts::Digest;
use oast_model::bake::StepLabel;
use oast_model::pipeline::{Arch, IsoInstallation};
use oast_model::source::tree_path::normal_path;
use serde_json::json;

use super::SandboxBackend;
use crate::bake::installer::{DISK_BYTES, InstallRequest, IsoInstaller};
use crate::runner::AttemptError;

impl SandboxBackend<'_> {
    /// The inputs that determine the installation's result, except for the mirrors' current
    /// contents.
    pub(super) fn installation_content(
        &self,
        installation: &IsoInstallation,
    ) -> Result<String, AttemptError> {
        let answers = match &installation.answers {
            None => None,
            Some(folder) => {
                let content_digest = self.bake.tree.digest_under(normal_path(folder));
                let content_digest = content_digest.ok_or_else(|| {
                    AttemptError::failed(format!(
                        "bake.from.installer refers to {folder}, which does not exist in this \
                         commit"
                    ))
                })?;
                Some(content_digest.to_string())
            }
        };
        let parts = json!([
            self.content(&installation.disc)?,
            answers,
            installation.texts,
            installation.keys,
            installation.label,
            installation.firmware,
            installation.drive,
            self.installed_bytes(),
        ]);
        let digest = Digest::of(parts.to_string().as_bytes());
        Ok(format!("blake3:{digest}"))
    }

    fn installed_bytes(&self) -> u64 {
        let size = self.request.bake.disk.size;
        size.map_or(DISK_BYTES, |size| size.bytes())
    }

    /// Runs the installer and returns the disk.
    pub(super) async fn installed(
        &self,
        label: &StepLabel,
        installation: &IsoInstallation,
    ) -> Result<Utf8PathBuf, AttemptError> {
        if self.request.bake.arch != Arch::Amd64 {
            return Err(AttemptError::failed(format!(
                "{label}: installer VMs support only amd64, but this bake is for {}",
                self.request.bake.arch.as_str()
            )));
        }
        let disc = Box::pin(self.fetch_base_file(label, &installation.disc)).await?;
        let answers = match &installation.answers {
            Some(folder) => self.check_out(normal_path(folder), "answers").await?,
            None => self.path("answers"),
        };
        let io =
            |err| AttemptError::errored(format!("cannot write the installer's answers: {err}"));
        if !answers.exists() {
            fs::create_dir(&answers).map_err(io)?;
        }
        for (path, text) in &installation.texts {
            let place = inline_file_path(&answers, path).map_err(|why| {
                AttemptError::failed(format!("{label}: the answer file `{path}` {why}"))
            })?;
            let folder = place.parent().unwrap_or(&answers);
            fs::create_dir_all(folder).map_err(io)?;
            fs::write(&place, text).map_err(io)?;
        }
        let installer = IsoInstaller {
            hypervisor: &self.engine.hypervisor,
            proxy: &self.engine.step_context.proxy,
            clock: &self.engine.clock,
            tasks: &self.engine.tasks,
            attempt: self.attempt,
            step: label.number,
        };
        let order = InstallRequest {
            label,
            installation,
            disc,
            answers,
            disk_bytes: self.installed_bytes(),
            folder: self.path("installer"),
        };
        installer.run(order).await
    }
}

/// The path for an inline file. The directory's content is untrusted, so its links may point
/// anywhere.
fn inline_file_path(answers: &Utf8Path, path: &str) -> Result<Utf8PathBuf, &'static str> {
    let mut place = answers.to_owned();
    for part in Utf8Path::new(path).components() {
        let Utf8Component::Normal(part) = part else {
            return Err("is outside the answer directory");
        };
        place.push(part);
        if place.is_symlink() {
            return Err("goes through a symbolic link");
        }
    }
    match place.is_dir() {
        true => Err("is a directory"),
        false => Ok(place),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_text_is_written_outside_of_the_folder() {
        let top = tempfile::tempdir().unwrap();
        let answers = Utf8Path::from_path(top.path()).unwrap();
        fs::create_dir(answers.join("folder")).unwrap();
        std::os::unix::fs::symlink("/etc", answers.join("link")).unwrap();
        assert!(inline_file_path(answers, "folder/new/ks.cfg").is_ok());
        for path in [
            "../ks.cfg",
            "/etc/ks.cfg",
            "link/ks.cfg",
            "link",
            "folder",
            "",
        ] {
            assert!(inline_file_path(answers, path).is_err(), "{path}");
        }
    }
}
