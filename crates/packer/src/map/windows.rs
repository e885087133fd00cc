//! Windows provisioners, mapped to PowerShell steps that run in an Azure VM.

use std::fmt::Write as _;

use oast_model::document::text::decode;
use oast_model::pipeline::rules::COMMAND_BYTES_MAX;
use oast_model::pipeline::{BakeStep, RunStep, StepAction};
use oast_model::windows::{PowerShellValue, script_call};

use super::mapper::{BuildMapper, MapResult};
use super::upload::temp_disk_copy_command;
use super::{shell, sysprep};
use crate::files::FileKind;
use crate::problem::{ErrorReported, TemplateProblem};
use crate::settings::BlockSettings;
use crate::syntax::HclSpan;

/// The default update search, as in the plugin.
const UPDATES: &str = "BrowseOnly=0 and IsInstalled=0";
/// The number of update rounds, with a reboot between them, because some updates appear only after
/// others.
const ROUNDS: u32 = 3;

/// Why Sysprep is left out.
const SYSPREP: &str = "Sysprep is skipped: the farm runs it when all steps are done";

/// Known settings, including those for a script's user and upload. Azure's agent runs scripts as
/// the system user.
const KNOWN: [&str; 22] = [
    "binary",
    "debug_mode",
    "elevated_execute_command",
    "elevated_password",
    "elevated_user",
    "env",
    "env_var_format",
    "environment_vars",
    "execute_command",
    "execution_policy",
    "inline",
    "pause_after",
    "remote_env_var_path",
    "remote_path",
    "script",
    "scripts",
    "skip_clean",
    "start_retry_timeout",
    "use_pwsh",
    "valid_exit_codes",
    "use_env_var_file",
    "remote_folder",
];

/// `powershell` and `windows-shell`.
pub(super) fn map_script_provisioner(
    mapper: &mut BuildMapper<'_>,
    settings: &BlockSettings,
    notes: &mut Vec<String>,
) -> MapResult<Vec<BakeStep>> {
    settings.ignore(KNOWN);
    let mut common = shell::base_run_step(mapper, settings)?;
    let inline = mapper.texts(settings, "inline")?;
    let mut files = mapper.list(settings, "script")?;
    files.extend(mapper.list(settings, "scripts")?);
    let is_batch = settings.label == "windows-shell";
    if is_batch {
        "cmd".clone_into(&mut common.shell);
    }
    if inline.is_empty() && files.is_empty() && !mapper.is_open {
        let message = format!(
            "a `{}` provisioner requires `inline`, `script` or `scripts`",
            settings.label
        );
        return Err(mapper
            .problems
            .push(TemplateProblem::expression(settings.span, message)));
    }
    let mut steps = Vec::new();
    let text = inline.join("\n");
    let inline = match sysprep::strip_sysprep(&text.lines().collect::<Vec<_>>()) {
        Ok(None) => inline,
        Ok(Some(kept)) => {
            notes.push(SYSPREP.to_owned());
            kept.into_iter().map(str::to_owned).collect()
        }
        Err(line) => {
            let message = format!(
                "`{}` is combined with Sysprep, which the farm runs itself when all steps are done",
                shell::shorten_line(line)
            );
            let hint = "move it to an earlier provisioner that does not run Sysprep";
            return Err(mapper.refuse(settings.span, message, hint));
        }
    };
    let sealing = mapper.sealing.iter().find(|name| text.contains(*name));
    if let Some(name) = sealing.cloned() {
        return Err(refuse_sysprep(mapper, &name, settings.span));
    }
    if !inline.is_empty() {
        let mut run = common.clone();
        let command = format!("{}\n", inline.join("\n"));
        run.command = match names_temporary(mapper, &text) {
            true => temp_disk_copy_command(is_batch) + &command,
            false => command,
        };
        steps.push(mapper.step(
            settings,
            Some(title_from_first_line(&inline)),
            StepAction::Run(run),
        ));
    }
    for file in files {
        let raw_path = mapper.text_of(&file.value, file.span, &[])?;
        let (path, kind) = mapper.path(&raw_path, file.span)?;
        if kind == FileKind::Folder {
            let message = format!("`{raw_path}` is a directory, not a script");
            return Err(mapper
                .problems
                .push(TemplateProblem::expression(file.span, message)));
        }
        let text = script_text(&mapper.read(&path, file.span)?);
        if names_temporary(mapper, &text) {
            let message =
                format!("{path} looks for a file on D:, which is empty when the step's VM starts");
            let hint =
                "upload the file to a directory on C:, or put the script's lines in `inline`";
            return Err(mapper.refuse(file.span, message, hint));
        }
        let mut run = common.clone();
        let title = match sysprep::strip_sysprep(&text.lines().collect::<Vec<_>>()) {
            Ok(None) => {
                run.script = Some(path);
                None
            }
            Ok(Some(kept)) => {
                notes.push(SYSPREP.to_owned());
                if kept.is_empty() {
                    continue;
                }
                run.command = format!("{}\n", kept.join("\n"));
                if run.command.len() > COMMAND_BYTES_MAX {
                    return Err(refuse_sysprep(mapper, &path, file.span));
                }
                Some(format!("run {path} without Sysprep"))
            }
            Err(_) => return Err(refuse_sysprep(mapper, &path, file.span)),
        };
        steps.push(mapper.step(settings, title, StepAction::Run(run)));
    }
    Ok(steps)
}

/// The text of a script, which Windows editors also save as UTF-16.
pub(super) fn script_text(bytes: &[u8]) -> String {
    decode(bytes.to_vec()).unwrap_or_else(|_| String::from_utf8_lossy(bytes).into_owned())
}

/// Whether a script refers to files that were put on the temporary disk.
fn names_temporary(mapper: &BuildMapper<'_>, script: &str) -> bool {
    let script = script.to_lowercase().replace('\\', "/");
    let is_mentioned = |place: &String| script.contains(place.trim_end_matches('/'));
    mapper.laid_out.iter().any(is_mentioned)
}

fn refuse_sysprep(mapper: &mut BuildMapper<'_>, script: &str, span: HclSpan) -> ErrorReported {
    let message =
        format!("{script} runs Sysprep, after which the VM would restart as a new machine");
    let hint = "remove the Sysprep call: the farm runs Sysprep when all steps are done";
    mapper.refuse(span, message, hint)
}

fn title_from_first_line(lines: &[String]) -> String {
    let line = lines
        .iter()
        .map(|line| line.trim())
        .find(|line| !line.is_empty());
    format!("run {}", line.unwrap_or_default())
}

/// Maps `windows-update`: the search, and the filters that include or exclude updates.
pub(super) fn map_windows_update(
    mapper: &mut BuildMapper<'_>,
    settings: &BlockSettings,
) -> MapResult<Vec<BakeStep>> {
    settings.ignore([
        "search_criteria",
        "filters",
        "update_limit",
        "restart_timeout",
    ]);
    let search = mapper.text(settings, "search_criteria")?;
    let search = search.unwrap_or_else(|| UPDATES.to_owned());
    let limit = mapper.number(settings, "update_limit")?.unwrap_or(1000);
    let mut chosen = String::new();
    for filter in mapper.texts(settings, "filters")? {
        let (what, expression) = filter.split_once(':').unwrap_or(("", ""));
        let decides = match what.trim() {
            "include" => "$true",
            "exclude" => "$false",
            _ => {
                let message =
                    format!("the filter `{filter}` must begin with `include:` or `exclude:`");
                return Err(mapper
                    .problems
                    .push(TemplateProblem::expression(settings.span, message)));
            }
        };
        // The first matching filter decides, as in the plugin.
        let _ = writeln!(chosen, "if ({expression}) {{ return {decides} }}");
    }
    let otherwise = if chosen.is_empty() { "$true" } else { "$false" };
    let filter = PowerShellValue::Code(format!("{{\n{chosen}{otherwise}\n}}"));
    let parameters = [
        ("Search", search.into()),
        ("Limit", u64::from(limit).into()),
        ("Filter", filter),
    ];
    let command = script_call(include_str!("windows/update.ps1"), &parameters);
    let (timeout, retries) = mapper.limits(settings)?;
    let step = |round: u32| {
        let mut run = RunStep::new(command.clone());
        run.timeout = timeout;
        run.retries = retries;
        let name = format!("Windows updates, round {round} of {ROUNDS}");
        mapper.step(settings, Some(name), StepAction::Run(run))
    };
    Ok((1..=ROUNDS).map(step).collect())
}
