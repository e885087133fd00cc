//! Post-processors and other third-party plugins.

use oast_model::document::suggest::nearest_match;

use super::mapper::{BuildMapper, MapResult};
use super::unused;
use crate::problem::{ErrorReported, TemplateProblem};
use crate::settings::BlockSettings;

/// The hint for features that have no equivalent here.
pub(super) const FALLBACK: &str = "build it with your own Packer: `from: { packer: { image: \
    IMAGE-WITH-PACKER, channel: stable, template: TEMPLATE } }`";

/// The provisioners that Oast translates.
const PROVISIONERS: [&str; 9] = [
    "ansible",
    "ansible-local",
    "breakpoint",
    "file",
    "powershell",
    "shell",
    "windows-restart",
    "windows-shell",
    "windows-update",
];
/// The post-processors that Oast skips.
const PROCESSORS: [&str; 6] = [
    "artifice",
    "checksum",
    "compress",
    "manifest",
    "shell-local",
    "vagrant",
];

/// Reports a type that is almost one of `known_names`.
fn report_misspelled_type(
    mapper: &mut BuildMapper<'_>,
    settings: &BlockSettings,
    known_names: &[&str],
) -> Option<ErrorReported> {
    let near = nearest_match(&settings.label, known_names.iter().copied())?;
    let message = format!("unknown {} `{}`", settings.kind, settings.label);
    Some(mapper.refuse(settings.span, message, format!("did you mean `{near}`?")))
}

pub(super) fn refuse_provisioner(
    mapper: &mut BuildMapper<'_>,
    settings: &BlockSettings,
) -> ErrorReported {
    let label = settings.label.as_str();
    match label {
        "shell-local" => {
            let message = "`shell-local` runs on the machine where Packer runs, but steps cannot \
                run directly on a worker";
            let hint = "run these commands before you start the run (`oast run` uploads your \
                files), or in a `shell` provisioner";
            mapper.refuse(settings.span, message, hint)
        }
        "powershell" | "windows-shell" | "windows-restart" | "windows-update" => {
            let message = format!("`{label}` requires a Windows VM");
            mapper.refuse(settings.span, message, FALLBACK)
        }
        "remote-exec" | "local-exec" => {
            let message = format!("`{label}` is a Terraform provisioner, not a Packer provisioner");
            mapper.refuse(
                settings.span,
                message,
                "use Packer's `shell` provisioner instead",
            )
        }
        "" => ErrorReported,
        _ => {
            if let Some(reported) = report_misspelled_type(mapper, settings, &PROVISIONERS) {
                return reported;
            }
            let message = format!("the provisioner `{label}` is an unsupported plugin");
            mapper.refuse(settings.span, message, FALLBACK)
        }
    }
}

/// Notes the farm's equivalent of a post-processor, or rejects it.
pub(super) fn map_post_processor(
    mapper: &mut BuildMapper<'_>,
    settings: &BlockSettings,
    notes: &mut Vec<String>,
) -> MapResult<()> {
    let label = settings.label.as_str();
    let note = match label {
        "manifest" => "the farm records every version; see `oast image show NAME -o json`",
        "checksum" => {
            "the disk's digest is in the image's signed provenance; see `oast image \
             provenance NAME`"
        }
        "compress" => "disks are stored compressed; use `oast image export` to get one",
        "shell-local" | "artifice" | "vagrant" | "vagrant-cloud" | "vagrant-registry" => {
            let message = format!(
                "`{label}` is skipped: it only processes Packer's output files and does not affect the image"
            );
            let hint = "use `oast image export` to get the disk for other tools";
            let problem = TemplateProblem::refused(settings.span, message)
                .hint(hint)
                .warning();
            mapper.problems.push(problem);
            settings.ignore_all();
            "use `oast image export` to get the disk for further processing"
        }
        "" => return Err(ErrorReported),
        _ => {
            if let Some(reported) = report_misspelled_type(mapper, settings, &PROCESSORS) {
                return Err(reported);
            }
            let message = format!("the post-processor `{label}` is an unsupported plugin");
            let hint = format!(
                "exclude it with `except: [{label}]`; use `oast image export` to get the disk \
                 for other tools"
            );
            return Err(mapper.refuse(settings.span, message, hint));
        }
    };
    unused::warn_about_unknown(mapper, settings, label);
    notes.push(note.to_owned());
    Ok(())
}
