//! Reports the settings of a source that nothing has read, so that none is dropped silently.

use oast_model::document::suggest::nearest_match;

use super::mapper::BuildMapper;
use super::{PartOutcome, TemplatePart};
use crate::problem::TemplateProblem;
use crate::settings::BlockSettings;
use crate::syntax::HclSpan;
use crate::value::HclValue;

/// The settings that Packer's plugins have. Each paragraph begins with the sources, blocks or
/// post-processors that it is for.
const KNOWN: &str = include_str!("source-settings.txt");

const BY_PROVISIONER: &str = "use a `shell` provisioner instead";
/// Settings that change Packer's image or the machines made from it: their names, the consequence
/// of ignoring them, and the alternative.
const LASTING: [(&str, &str, &str); 7] = [
    (
        "ami_block_device_mappings disk_additional_luns disk_additional_size disk_attachment launch_block_device_mappings",
        "the image has only its system disk",
        "attach data disks to the scale set",
    ),
    (
        "azure_tag azure_tags disk_encryption_set_id encryption_at_host license_type plan_info secure_boot_enabled security_encryption_type security_type vtpm_enabled",
        "this Azure option is not applied to the image",
        "set it in the pipeline's `bake.azure` or `publish.azure`",
    ),
    (
        "shared_gallery_image_version_end_of_life_date shared_gallery_image_version_exclude_from_latest shared_image_gallery_replica_count",
        "the pipeline decides how a version is published",
        "configure this in the pipeline's `publish.azure`",
    ),
    (
        "chroot_mounts copy_files post_mount_commands pre_mount_commands pre_unmount_commands",
        "a bake does not run commands on the worker or copy files from it",
        BY_PROVISIONER,
    ),
    (
        "boot_command boot_steps",
        "its keystrokes do not affect the image",
        BY_PROVISIONER,
    ),
    (
        "changes metadata metadata_files startup_script_file vapp",
        "it does not affect the image",
        BY_PROVISIONER,
    ),
    (
        "shutdown_command",
        "any other commands in it do not affect the image",
        "move those commands into a final `shell` provisioner",
    ),
];

/// Warns about unread settings that are misspelled or would change the image. Returns a part that
/// names the others.
pub(super) fn report_unused_settings(
    mapper: &mut BuildMapper<'_>,
    source: &BlockSettings,
) -> Option<TemplatePart> {
    let known_names = known_settings(&source.label);
    let mut harmless: Vec<String> = Vec::new();
    for (name, span) in source.unknown() {
        let is_unknown = !known_names.is_empty() && !known_names.contains(&name.as_str());
        let problem = match is_unknown {
            true => Some(unknown_setting_problem(source, &name, span, &known_names)),
            false => misspelled_login(source, &name, span)
                .or_else(|| lasting_effect_problem(source, &name, span)),
        };
        match problem {
            Some(problem) => _ = mapper.problems.push(problem.warning()),
            None => harmless.push(format!("`{name}`")),
        }
    }
    for block in source
        .inner_blocks()
        .iter()
        .filter(|_| !known_names.is_empty())
    {
        warn_about_unknown(mapper, block, &block.kind);
    }
    harmless.dedup();
    (!harmless.is_empty()).then(|| TemplatePart {
        kind: "source".to_owned(),
        label: source.label.clone(),
        span: source.span,
        fate: PartOutcome::Nothing,
        notes: vec![format!(
            "these settings for Packer's own machine are not used: {}",
            harmless.join(", ")
        )],
    })
}

/// Warns about the settings that a block of this type does not have, if the type is known.
pub(super) fn warn_about_unknown(mapper: &mut BuildMapper<'_>, block: &BlockSettings, kind: &str) {
    let known_names = known_settings(kind);
    for (name, span) in block.unknown() {
        if !known_names.is_empty() && !known_names.contains(&name.as_str()) {
            let near = nearest_match(&name, known_names.iter().copied());
            let problem = TemplateProblem::unknown_key(span, &name, &format!("`{kind}`"), near);
            mapper.problems.push(problem.warning());
        }
    }
}

/// The settings of a type of block; empty if the type is not known.
fn known_settings(kind: &str) -> Vec<&'static str> {
    let paragraphs = KNOWN.split("\n\n").filter_map(|text| text.split_once(':'));
    paragraphs
        .filter(|(kinds, _)| kinds.split_whitespace().any(|known| known == kind))
        .flat_map(|(_, names)| names.split_whitespace())
        .collect()
}

fn unknown_setting_problem(
    source: &BlockSettings,
    name: &str,
    span: HclSpan,
    known_names: &[&str],
) -> TemplateProblem {
    let owner = format!("source `{}`", source.label);
    TemplateProblem::unknown_key(
        span,
        name,
        &owner,
        nearest_match(name, known_names.iter().copied()),
    )
}

/// The settings of most sources are not known, but a mistake in this one changes who runs the steps.
fn misspelled_login(source: &BlockSettings, name: &str, span: HclSpan) -> Option<TemplateProblem> {
    const LOGIN: &str = "ssh_username";
    let is_near = name.starts_with("ssh") && nearest_match(name, [LOGIN]).is_some();
    (is_near && source.get(LOGIN).is_none())
        .then(|| unknown_setting_problem(source, name, span, &[LOGIN]))
}

/// Warns if a provisioner's `only` or `except` names none of the template's `builds`.
pub(super) fn warn_about_filters(
    mapper: &mut BuildMapper<'_>,
    provisioner: &BlockSettings,
    builds: &[String],
) {
    for key in ["only", "except"] {
        let Some(setting) = provisioner.get(key) else {
            continue;
        };
        let HclValue::List(items) = &setting.value else {
            continue;
        };
        for name in items.iter().filter_map(HclValue::to_text) {
            let ending = format!(".{name}");
            if !builds.iter().any(|it| *it == name || it.ends_with(&ending)) {
                let message = format!("`{key}` refers to `{name}`, but no build uses that source");
                let mut problem = TemplateProblem::reference(setting.span, message);
                if let Some(near) = nearest_match(&name, builds.iter().map(String::as_str)) {
                    problem = problem.hint(format!("did you mean `{near}`?"));
                }
                mapper.problems.push(problem.warning());
            }
        }
    }
}

fn lasting_effect_problem(
    source: &BlockSettings,
    name: &str,
    span: HclSpan,
) -> Option<TemplateProblem> {
    let mut rules = LASTING.iter();
    let (_, consequence, hint) =
        rules.find(|(names, ..)| names.split(' ').any(|known| known == name))?;
    let is_idle = match source.get(name).map(|setting| &setting.value) {
        // A block has no value of its own.
        None => source.blocks(name).next().is_none(),
        Some(HclValue::List(items)) => items.is_empty(),
        Some(HclValue::Object(items)) => items.is_empty(),
        Some(value) if name == "shutdown_command" => only_shuts_down(&display_text(value)),
        Some(value) => matches!(display_text(value).as_str(), "" | "false"),
    };
    let message = format!("`{name}` is ignored: {consequence}");
    (!is_idle).then(|| TemplateProblem::refused(span, message).hint(*hint))
}

fn display_text(value: &HclValue) -> String {
    match value {
        HclValue::Later(later) => later.to_string(),
        value => value.to_text().unwrap_or_default(),
    }
}

/// Whether a `shutdown_command` has no other effect. A password may be piped to `sudo`.
fn only_shuts_down(command: &str) -> bool {
    const HARMLESS: [&str; 8] = [
        "echo", "halt", "init", "poweroff", "printf", "shutdown", "sleep", "sync",
    ];
    command.split([';', '&', '|', '\n']).all(|single| {
        let mut words = single.split(|c: char| !c.is_ascii_alphanumeric());
        let is_harmless = words.any(|word| HARMLESS.contains(&word));
        let writes = single.contains('>') && !single.contains("shutdown");
        single.trim().is_empty() || (is_harmless && !writes)
    })
}
