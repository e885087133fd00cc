//! Checks a release, and writes its variables and files to memory.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::os::unix::fs::chown;

use oast_guest_protocol::app::{ImageApp, ImageService};
use oast_guest_protocol::{GuestRelease, layout};

use crate::system::account::UserAccount;
use crate::system::machine::{GuestMachine, make_directory, replace_file};
use crate::system::sys::error_context;

/// Linux refuses to start a program with a longer `NAME=VALUE`.
const MAX_VARIABLE: usize = (128 << 10) - 1;
/// In the daemon's directory in memory: the variables as JSON, for services in containers.
const VARIABLES_FILE: &str = "variables";

/// The image's services that the release selects.
pub(crate) fn selected_services<'a>(
    app: &'a ImageApp,
    release: &'a GuestRelease,
) -> impl Iterator<Item = (&'a String, &'a ImageService)> {
    let names = release.services.as_ref();
    let services = app.services.iter();
    services.filter(move |(name, _)| names.is_none_or(|names| names.contains(name)))
}

/// Returns why the release cannot be installed. The message contains no value.
pub(crate) fn validate_release(app: &ImageApp, release: &GuestRelease) -> Result<(), String> {
    let mut services = release.services.iter().flatten();
    if let Some(name) = services.find(|name| !app.services.contains_key(*name)) {
        let service_names = quoted_list(app.services.keys());
        return Err(format!(
            "the image has no service `{name}`; available services: {service_names}"
        ));
    }
    for variable in &release.variables {
        validate_variable(&variable.name, &variable.value)?;
    }
    let mut names = BTreeSet::new();
    for name in release.files.iter().map(|file| file.name.as_str()) {
        let is_plain = |part: &str| !matches!(part, "" | "." | "..") && part.len() <= 240;
        if !name.split('/').all(is_plain) || name.contains('\0') {
            return Err(format!("the file name {name:?} is not a relative path"));
        }
        if !names.insert(name) {
            return Err(format!("the file `{name}` is set twice"));
        }
    }
    for name in &names {
        let mut parents = name.match_indices('/').map(|(at, _)| &name[..at]);
        if let Some(parent) = parents.find(|parent| names.contains(parent)) {
            return Err(format!("`{parent}` is both a file and a directory"));
        }
    }
    Ok(())
}

/// Returns the names in backticks, or `none`.
pub(crate) fn quoted_list<'a>(names: impl Iterator<Item = &'a String>) -> String {
    let names: Vec<String> = names.map(|name| format!("`{name}`")).collect();
    if names.is_empty() {
        return "none".to_owned();
    }
    names.join(", ")
}

fn validate_variable(name: &str, value: &str) -> Result<(), String> {
    let is_name = name.starts_with(|c: char| !c.is_ascii_digit())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    // systemd rejects the whole environment file if it contains one of Unicode's noncharacters.
    let is_forbidden = |c: char| {
        c == '\0' || ('\u{fdd0}'..='\u{fdef}').contains(&c) || u32::from(c) & 0xfffe == 0xfffe
    };
    let problem = if !is_name {
        "has an invalid name: use only letters, digits and underscores"
    } else if value.contains(is_forbidden) {
        "contains a character that is not allowed in variables; use `settings.files`"
    } else if name.len() + 1 + value.len() > MAX_VARIABLE {
        "is larger than 128 KiB; use `settings.files`"
    } else {
        return Ok(());
    };
    Err(format!("the variable `{name}` {problem}"))
}

/// The variables of every service and command.
pub(crate) fn release_environment(
    machine: &GuestMachine,
    app: &ImageApp,
    release: &GuestRelease,
) -> BTreeMap<String, String> {
    let mut all = app.env.clone();
    let variables = release.variables.iter();
    all.extend(variables.map(|variable| (variable.name.clone(), variable.value.clone())));
    let host = machine
        .read("/proc/sys/kernel/hostname")
        .unwrap_or_default();
    let instance = Some(release.instance.as_str()).filter(|name| !name.is_empty());
    for (name, value) in [
        ("OAST_FLEET", release.id.fleet.as_str()),
        ("OAST_VERSION", &release.id.version),
        ("OAST_COMMIT", &release.id.commit),
        ("OAST_REVISION", &release.id.revision.to_string()),
        ("OAST_INSTANCE", instance.unwrap_or_else(|| host.trim())),
        ("OAST_FILES", layout::FILES_DIR),
    ] {
        all.insert(name.to_owned(), value.to_owned());
    }
    all
}

/// Writes the files and the environment file. It does nothing if an earlier process has done so
/// since the boot, because services may be reading them.
pub(crate) fn write_settings(
    machine: &GuestMachine,
    app: &ImageApp,
    release: &GuestRelease,
    user: &UserAccount,
) -> io::Result<()> {
    let environment_file = machine.run(layout::ENVIRONMENT_FILE);
    if environment_file.exists() {
        return Ok(());
    }
    // A container, or a hand-written unit such as Apache's, changes to a user that the daemon does
    // not know.
    let has_containers = !app.containers.is_empty();
    let is_shared = has_containers
        || selected_services(app, release).any(|(_, service)| service.unit.is_some());
    let (directory_mode, file_mode) = if is_shared {
        (0o755, 0o444)
    } else {
        (0o750, 0o440)
    };
    let directory = machine.path(layout::FILES_DIR);
    let _ = fs::remove_dir_all(&directory);
    make_directory(&directory, directory_mode)?;
    let share =
        |path| chown(path, None, Some(user.gid)).map_err(error_context("set a file's group"));
    share(directory.clone())?;
    for file in &release.files {
        let path = directory.join(&file.name);
        fs::create_dir_all(path.parent().unwrap_or(&directory))?;
        replace_file(&path, &file.content.0, file_mode)?;
        share(path)?;
    }
    let variables = release_environment(machine, app, release);
    if has_containers {
        let json = serde_json::to_vec(&variables)?;
        replace_file(&machine.run(VARIABLES_FILE), &json, 0o600)?;
    }
    let text = environment_text(&variables);
    replace_file(&environment_file, text.as_bytes(), 0o600)
}

/// The release's variables, without those that systemd adds for a unit.
pub(crate) fn read_variables(machine: &GuestMachine) -> io::Result<BTreeMap<String, String>> {
    let json = fs::read(machine.run(VARIABLES_FILE)).map_err(error_context("read the settings"))?;
    Ok(serde_json::from_slice(&json)?)
}

/// The syntax of systemd's `EnvironmentFile=`. Within double quotes, only four characters are
/// special, and a line break stands for itself.
fn environment_text(variables: &BTreeMap<String, String>) -> String {
    let mut text = String::new();
    for (name, value) in variables {
        text.extend([name, "=\""]);
        for c in value.chars() {
            if matches!(c, '"' | '\\' | '$' | '`') {
                text.push('\\');
            }
            text.push(c);
        }
        text.push_str("\"\n");
    }
    text
}
