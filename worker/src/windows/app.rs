//! The scripts that install an image's `app`, and that give an instance its release and its mode.

use oast_guest_protocol::{GuestMode, GuestRelease};
use oast_model::pipeline::{AppCommand, AppService, AppSpec, MAIN_SERVICE};
use oast_model::windows::{PowerShellValue, native_path, script_call};

use super::execution::NO_RELEASE;
use super::script::named_value;
use super::step::RUN;
use super::{ScriptKey, WindowsScript};

/// The functions that these scripts share.
pub(super) const SERVICES: &str = include_str!("scripts/services.ps1");
/// The directory of `settings.files`.
const FILES: &str = r"C:\ProgramData\Oast\files";
/// The exit code of [`release_script`] in an instance that has another release.
pub const OTHER_RELEASE: u8 = 64;
/// Masking a shorter line of a secret would hide ordinary words.
const MASK_BYTES_MIN: usize = 4;

/// The name of the Windows service that a unit's name stands for.
pub(super) fn service_name(unit: &str) -> &str {
    unit.strip_suffix(".service").unwrap_or(unit)
}

/// Whether a service keeps running on a standby instance.
pub fn runs_on_standby(name: &str, service: &AppService) -> bool {
    let serves = service.site.is_some() || name == MAIN_SERVICE;
    service.standby.unwrap_or(serves)
}

fn describe_service((name, service): (&String, &AppService)) -> PowerShellValue {
    let seconds = service.stop_timeout.duration().as_secs();
    let mut entries = vec![
        ("Name", name.into()),
        ("Standby", runs_on_standby(name, service).into()),
        ("StopSeconds", seconds.into()),
    ];
    if let Some(site) = &service.site {
        entries.push(("Site", site.into()));
    }
    if let Some(unit) = &service.unit {
        entries.push(("Unit", service_name(unit).into()));
    }
    if let Some(command) = &service.command {
        entries.push(("Unit", format!("app-{name}").into()));
        entries.push(("Command", command.into()));
    }
    PowerShellValue::Table(entries)
}

/// The statements of the step of `app`. They are all of that step's inputs.
pub fn install_statements(app: &AppSpec) -> String {
    let describe_command = |(name, command): (&String, &AppCommand)| {
        let text = PowerShellValue::from(&command.command);
        PowerShellValue::Table(vec![("Name", name.into()), ("Text", text)])
    };
    let services = app.services.iter().map(describe_service);
    let commands = app.commands.iter().map(describe_command);
    let parameters = [
        ("Directory", native_path(app.workdir()).into()),
        ("Services", PowerShellValue::list(services)),
        ("Commands", PowerShellValue::list(commands)),
    ];
    SERVICES.to_owned() + &script_call(include_str!("scripts/app.ps1"), &parameters)
}

/// The variables of a release, with those that Oast sets.
fn variables(release: &GuestRelease, value: &dyn Fn(&str) -> PowerShellValue) -> PowerShellValue {
    let revision = release.id.revision.to_string();
    let own = [
        ("OAST_FLEET", release.id.fleet.as_str()),
        ("OAST_VERSION", &release.id.version),
        ("OAST_COMMIT", &release.id.commit),
        ("OAST_REVISION", &revision),
        ("OAST_INSTANCE", &release.instance),
        ("OAST_FILES", FILES),
    ];
    let declared = release.variables.iter();
    let declared = declared.map(|one| (one.name.as_str(), one.value.as_str()));
    let all: std::collections::BTreeMap<&str, &str> = own.into_iter().chain(declared).collect();
    let all = all.into_iter();
    PowerShellValue::list(all.map(|(name, text)| named_value(name, value(text))))
}

/// What a command's output must not show, the longest first.
fn masks(release: &GuestRelease) -> Vec<String> {
    let variables = release.variables.iter().filter(|one| one.secret);
    let files = release.files.iter().filter(|one| one.secret);
    let values = variables.map(|one| one.value.as_bytes());
    let values = values.chain(files.map(|one| one.content.0.as_slice()));
    let lines = values.flat_map(|value| value.split(|byte| *byte == b'\n'));
    let lines = lines.map(<[u8]>::trim_ascii);
    let lines = lines.filter(|line| line.len() >= MASK_BYTES_MIN);
    let all = lines.chain(release.masks.iter().map(|mask| mask.0.as_slice()));
    let all = all.filter(|mask| !mask.is_empty());
    let mut masks: Vec<String> = all
        .map(|mask| String::from_utf8_lossy(mask).into())
        .collect();
    masks.sort_by(|one, other| (other.len(), other).cmp(&(one.len(), one)));
    masks.dedup();
    masks
}

fn mode_name(mode: GuestMode) -> PowerShellValue {
    PowerShellValue::from(match mode {
        GuestMode::Serving => "Serving",
        GuestMode::Standby => "Standby",
        GuestMode::Stopped => "Stopped",
    })
}

fn release_statements(
    release: &GuestRelease,
    mode: GuestMode,
    value: &dyn Fn(&str) -> PowerShellValue,
) -> String {
    let files = release.files.iter();
    let files =
        files.map(|file| named_value(&file.name, value(&String::from_utf8_lossy(&file.content.0))));
    let masks = masks(release);
    let masks = masks.iter().map(|mask| value(mask));
    let ports = release.ports.iter().map(|port| u64::from(*port));
    let id = format!("{}+{}", release.id.version, release.id.revision);
    let parameters = [
        ("Id", id.into()),
        ("Variables", variables(release, value)),
        ("FilesDirectory", FILES.into()),
        ("Files", PowerShellValue::list(files)),
        ("Masks", PowerShellValue::list(masks)),
        (
            "Selected",
            PowerShellValue::list(release.services.iter().flatten()),
        ),
        ("Ports", PowerShellValue::list(ports)),
        ("Mode", mode_name(mode)),
        ("OtherRelease", u64::from(OTHER_RELEASE).into()),
    ];
    SERVICES.to_owned() + &script_call(include_str!("scripts/release.ps1"), &parameters)
}

/// Stores a release unless the instance has one, and runs the services of `mode`.
pub fn release_script(release: &GuestRelease, mode: GuestMode) -> WindowsScript {
    let key = ScriptKey::generate();
    let statements = release_statements(release, mode, &|text| key.seal(text));
    WindowsScript::new(&statements, Some(key))
}

/// The same for a boot test, whose settings are public.
pub fn test_release_script(release: &GuestRelease, mode: GuestMode) -> String {
    let statements = release_statements(release, mode, &|text| text.into());
    WindowsScript::new(&statements, None).text
}

/// Runs a command of `app` with a boot test's settings.
pub fn test_command_script(app: &AppSpec, command: &AppCommand, release: &GuestRelease) -> String {
    let parameters = [
        ("OastCommand", (&command.command).into()),
        ("OastDirectory", native_path(app.workdir()).into()),
        ("OastVariables", variables(release, &|text| text.into())),
    ];
    WindowsScript::new(&script_call(RUN, &parameters), None).text
}

/// Checks that all services of `app` run.
pub fn running_services_script() -> String {
    let call = script_call(include_str!("scripts/check-app.ps1"), &[]);
    WindowsScript::new(&format!("{SERVICES}{call}"), None).text
}

/// Starts and stops services as `mode` requires, and waits for that.
pub fn mode_script(mode: GuestMode) -> WindowsScript {
    let parameters = [("Mode", mode_name(mode))];
    let call = script_call(include_str!("scripts/mode.ps1"), &parameters);
    WindowsScript::new(&format!("{SERVICES}{call}"), None)
}

/// Prints the state of the services that should run. It changes none of them.
pub fn status_script() -> WindowsScript {
    let parameters = [("NoRelease", u64::from(NO_RELEASE).into())];
    let call = script_call(include_str!("scripts/status.ps1"), &parameters);
    WindowsScript::new(&format!("{SERVICES}{call}"), None)
}
