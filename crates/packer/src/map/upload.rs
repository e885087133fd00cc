//! The `file` provisioner, which copies repository files or an inline text into the image.

use oast_model::pipeline::{BakeStep, CopyFiles, OsFamily, RunStep, StepAction};
use oast_model::windows::{native_path, script_call};

use super::command::shell_quote;
use super::launcher::quote_path;
use super::mapper::{BuildMapper, MapResult};
use super::sysprep;
use super::windows::script_text;
use crate::files::FileKind;
use crate::problem::TemplateProblem;
use crate::settings::BlockSettings;

pub(super) fn map_file_provisioner(
    mapper: &mut BuildMapper<'_>,
    settings: &BlockSettings,
    notes: &mut Vec<String>,
) -> MapResult<Vec<BakeStep>> {
    settings.ignore([
        "content",
        "destination",
        "direction",
        "generated",
        "source",
        "sources",
    ]);
    let Some(to) = mapper.text(settings, "destination")? else {
        let message = "a `file` provisioner requires `destination`";
        return Err(mapper
            .problems
            .push(TemplateProblem::expression(settings.span, message)));
    };
    if mapper
        .text(settings, "direction")?
        .is_some_and(|direction| direction != "upload")
    {
        let note =
            "it downloads files from the machine; use `oast image export` to get the image's files";
        notes.push(note.to_owned());
        return Ok(Vec::new());
    }
    let mut to = target_path(mapper, settings, &to)?;
    let is_on_d = to.to_lowercase().starts_with("d:") && is_temporary(&to);
    if mapper.on_azure && mapper.os == OsFamily::Windows && is_on_d {
        let note = format!(
            "a VM's D: drive is empty at boot: this file is restored there for scripts that refer \
             to D:, and a copy is kept in {KEPT}"
        );
        notes.push(note);
        mapper.laid_out.push(to.to_lowercase().replace('\\', "/"));
        to.replace_range(.."D:".len(), KEPT);
    }
    if mapper.on_azure && is_temporary(&to) {
        let message = format!(
            "`{to}` is on the VM's temporary disk, which is empty when a later step starts on another VM"
        );
        let hint = "use a directory on the OS disk";
        return Err(mapper.refuse(settings.span, message, hint));
    }
    if let Some(content) = mapper.text(settings, "content")?
        && mapper.os == OsFamily::Windows
    {
        let parameters = [("Path", (&to).into()), ("Content", content.into())];
        let script = include_str!("windows/write-file.ps1");
        let run = RunStep::new(script_call(script, &parameters));
        let name = format!("write {to}");
        return Ok(vec![mapper.step(
            settings,
            Some(name),
            StepAction::Run(run),
        )]);
    }
    if let Some(content) = mapper.text(settings, "content")? {
        // Packer uploads a temporary file, which only its owner can read.
        let umask = mapper.login.as_ref().map_or("", |_| "umask 077\n");
        let (content, file) = (shell_quote(&content), quote_path(&to));
        let mut run = RunStep::new(format!("{umask}printf '%s' {content} > {file}\n"));
        run.login.clone_from(&mapper.login);
        run.machine = true;
        run.network = oast_model::pipeline::StepNetwork::None;
        let name = format!("write {to}");
        return Ok(vec![mapper.step(
            settings,
            Some(name),
            StepAction::Run(run),
        )]);
    }
    let mut sources = mapper.list(settings, "source")?;
    sources.extend(mapper.list(settings, "sources")?);
    if sources.is_empty() {
        let message = "a `file` provisioner requires `source`, `sources` or `content`";
        return Err(mapper
            .problems
            .push(TemplateProblem::expression(settings.span, message)));
    }
    let mut steps = Vec::new();
    let target = to;
    for source in sources {
        let to = &target;
        let raw_path = mapper.text_of(&source.value, source.span, &[])?;
        let (from, kind) = mapper.path(&raw_path, source.span)?;
        let name = from.rsplit('/').next().unwrap_or(&from).to_owned();
        if mapper.os == OsFamily::Windows && kind == FileKind::File {
            let text = script_text(&mapper.read(&from, source.span)?);
            let lines: Vec<&str> = text.lines().collect();
            if sysprep::strip_sysprep(&lines) != Ok(None) {
                mapper.sealing.push(name.clone());
            }
        }
        if mapper.has_logins && mapper.os == OsFamily::Linux {
            let copy = upload_copy(mapper, &from, &raw_path, to);
            steps.push(mapper.step(settings, None, StepAction::Copy(copy)));
            continue;
        }
        // `folder/` copies the directory's content. `folder` is copied into the target if that
        // exists, and otherwise becomes the target.
        let is_named = kind == FileKind::Folder && !raw_path.ends_with('/') && !name.is_empty();
        let inside = format!("{}/{name}", to.trim_end_matches('/'));
        let is_there = mapper.os == OsFamily::Windows || THERE.contains(&to.trim_end_matches('/'));
        let (to, then) = match is_named {
            true if is_there => (inside, None),
            true => (MEANWHILE.to_owned(), Some(copy_directory_step(to, &inside))),
            false => (to.clone(), None),
        };
        let copy = CopyFiles::new(if from.is_empty() { "." } else { &from }, to);
        let title = then.is_some().then(|| format!("fetch {}", copy.from));
        steps.push(mapper.step(settings, title, StepAction::Copy(copy)));
        if let Some(run) = then {
            let title = format!("upload {name} to {target}");
            steps.push(mapper.step(settings, Some(title), StepAction::Run(run)));
        }
    }
    Ok(steps)
}

/// The upload of the repository's path `from`, which the template names as `raw_path`.
fn upload_copy(mapper: &BuildMapper<'_>, from: &str, raw_path: &str, to: &str) -> CopyFiles {
    // `folder/` and `folder/.` mean the directory's content, and the top directory has no name.
    let is_content = raw_path.ends_with('/') || raw_path.rsplit('/').next() == Some(".");
    let from = match from {
        "" => "./".to_owned(),
        from if is_content => format!("{from}/"),
        from => from.to_owned(),
    };
    CopyFiles {
        owner: Some(mapper.login.clone().unwrap_or_else(|| "root".to_owned())),
        upload: true,
        ..CopyFiles::new(from, to)
    }
}

/// The staging directory for files that belong on the Windows temporary disk.
const KEPT: &str = "C:/Windows/Temp/oast-d";

/// The command that copies those files to the temporary disk before a script.
pub(super) fn temp_disk_copy_command(is_batch: bool) -> String {
    match is_batch {
        true => format!("xcopy {} D:\\ /e /q /y\n", native_path(KEPT)),
        false => format!("Copy-Item -Recurse -Force '{KEPT}/*' 'D:/'\n"),
    }
}

/// Whether a path is on an Azure VM's temporary disk.
fn is_temporary(path: &str) -> bool {
    let path = path.to_lowercase().replace('\\', "/");
    path.starts_with("d:/") || path == "/mnt" || path.starts_with("/mnt/")
}

/// Folders that every system has.
const THERE: [&str; 15] = [
    "",
    "/etc",
    "/home",
    "/mnt",
    "/opt",
    "/root",
    "/srv",
    "/tmp",
    "/usr",
    "/usr/local",
    "/usr/local/bin",
    "/usr/share",
    "/var",
    "/var/lib",
    "/var/tmp",
];
/// The staging location of a directory until it is known whether its target exists.
const MEANWHILE: &str = "/var/tmp/oast-upload";

/// Copies the directory into its target, or to the target's path if that does not exist.
fn copy_directory_step(to: &str, inside: &str) -> RunStep {
    let mut run = RunStep::new(format!(
        "to={}\nif [ -d \"$to\" ]; then to={}; fi\nmkdir -p \"$to\"\ncp -a {MEANWHILE}/. \"$to/\"\nrm -rf {MEANWHILE}\n",
        shell_quote(to),
        shell_quote(inside),
    ));
    run.machine = true;
    run.network = oast_model::pipeline::StepNetwork::None;
    run
}

/// The path in the image. A relative path is in the home directory, which is `~` for a login.
fn target_path(
    mapper: &mut BuildMapper<'_>,
    settings: &BlockSettings,
    to: &str,
) -> MapResult<String> {
    if mapper.os == OsFamily::Windows {
        return Ok(to.to_owned());
    }
    if to.contains('\\') || to.get(1..2) == Some(":") {
        let message = format!("`{to}` is a Windows path");
        return Err(mapper.refuse(
            settings.span,
            message,
            "set `os_type = \"Windows\"` in the source",
        ));
    }
    let home = match mapper.has_logins {
        true => "~",
        false => "/root",
    };
    let inner = to.strip_prefix("~/").or_else(|| (to == "~").then_some(""));
    Ok(match inner {
        Some(inner) => format!("{home}/{inner}"),
        None if to.starts_with('/') || to.starts_with("${") => to.to_owned(),
        None => format!("{home}/{}", to.trim_start_matches("./")),
    })
}
