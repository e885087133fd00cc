//! Reads what an image's own configuration says about its boot.
//!
//! GRUB's settings are shell code, so the image's shell evaluates them, as `update-grub` would.

use oast_disk::image::{has_generated_initrd, initramfs_script};
use oast_disk::layer::{UnpackedLayer, stack};
use oast_disk_format::command_line;
use oast_model::bake::StepLabel;
use oast_model::pipeline::{BaseImage, RunStep, StepNetwork};
use oast_model::units::TimeSpan;

use super::SandboxBackend;
use crate::bake::disk::BootSettings;
use crate::bake::key::StepEnvironment;
use crate::bake::steps::run::{StepCommand, StepMounts};
use crate::runner::AttemptError;

const GRUB_FILE: &str = "etc/default/grub";
const GRUB_FOLDER: &str = "etc/default/grub.d";
const READ_GRUB: &str = r#"for file in /etc/default/grub /etc/default/grub.d/*.cfg; do
  if [ -f "$file" ]; then . "$file"; fi
done >&2
printf '%s\n%s' "$GRUB_CMDLINE_LINUX" "$GRUB_CMDLINE_LINUX_DEFAULT""#;
/// Far more than a command line holds.
const OUTPUT_BYTES_MAX: usize = 64 << 10;

impl SandboxBackend<'_> {
    /// The `kernelArgs` of the parent image, then the pipeline's own.
    pub(super) fn kernel_args(&self) -> Vec<String> {
        let bake = &self.request.bake;
        let parent = self.request.images.iter().find(|named| {
            matches!(&bake.from, BaseImage::Image { image, channel } if named.version.image == *image && named.channel == *channel)
        });
        let own = &bake.disk.kernel_args;
        let inherited = parent
            .into_iter()
            .flat_map(|named| &named.image.kernel_args);
        let inherited = inherited.filter(|argument| !own.contains(argument));
        inherited.chain(own).cloned().collect()
    }

    /// The settings of a disk with these layers, and the warnings about those that have no effect.
    pub(super) async fn boot_settings(
        &self,
        layers: &[UnpackedLayer],
    ) -> Result<(BootSettings, Vec<String>), AttemptError> {
        let mut warnings = Vec::new();
        let configured = match self.grub_arguments(layers).await {
            Err(AttemptError::Failed { reason, details }) if !self.attempt.is_strict => {
                warnings.push(format!(
                    "warning: {reason}; GRUB's settings are ignored until you correct them (for a \
                     new image, this is an error)"
                ));
                warnings.extend(details);
                Vec::new()
            }
            configured => configured?,
        };
        let (roots, mut arguments): (Vec<String>, Vec<String>) = configured
            .into_iter()
            .partition(|argument| argument.starts_with("root="));
        arguments.extend(self.kernel_args());
        warnings.extend(roots.first().map(|root| {
            format!(
                "warning: `{root}` in GRUB's settings is ignored, because the root file \
                system is located by its UUID"
            )
        }));
        let script = initramfs_script(layers);
        let uses_image_initrd = script.is_some() && has_generated_initrd(layers);
        warnings.extend(script.filter(|_| !uses_image_initrd).map(|script| {
            format!("warning: /{script} has no effect; install initramfs-tools and run `update-initramfs -c -k all` in a step")
        }));
        let settings = BootSettings {
            arguments,
            uses_image_initrd,
        };
        Ok((settings, warnings))
    }

    async fn grub_arguments(&self, layers: &[UnpackedLayer]) -> Result<Vec<String>, AttemptError> {
        if stack::visible_entry(layers, GRUB_FILE).is_none()
            && stack::files_inside(layers, GRUB_FOLDER).is_empty()
        {
            return Ok(Vec::new());
        }
        let label = StepLabel {
            number: self.bake.label_at(self.request.bake.steps.len()).number,
            title: format!("read the kernel's arguments from /{GRUB_FILE} and /{GRUB_FOLDER}"),
            place: None,
        };
        let run = RunStep {
            network: StepNetwork::None,
            timeout: TimeSpan::from_secs(60),
            shell: "/bin/sh -e".to_owned(),
            ..RunStep::new(READ_GRUB)
        };
        let order = StepCommand {
            label: &label,
            run: &run,
            state: &StepEnvironment::fresh(),
            below: layers,
            inherited: 0,
            found: &StepMounts::default(),
            folder: &self.path(&format!("grub-{}", layers.len())),
        };
        let context = &self.engine.step_context;
        let text = context.capture_stdout(order, OUTPUT_BYTES_MAX).await;
        let _ = std::fs::remove_dir_all(order.folder);
        Ok(command_line::from_grub(&String::from_utf8_lossy(&text?)))
    }
}
