//! The scripts of a boot test's checks. Each exits with 0, or says what is wrong.

use oast_model::windows::{native_path, script_call};

use super::WindowsScript;
use super::app::service_name;
use super::step::RUN;

fn plain_script(statements: &str) -> String {
    WindowsScript::new(statements, None).text
}

/// Runs a command as a step does.
pub fn command_script(command: &str) -> String {
    plain_script(&script_call(RUN, &[("OastCommand", command.into())]))
}

/// Checks that a file exists, and contains a text.
pub fn file_script(path: &str, contains: Option<&str>) -> String {
    let parameters = [
        ("Path", native_path(path).into()),
        ("Contains", contains.unwrap_or_default().into()),
    ];
    let script = include_str!("scripts/check-file.ps1");
    plain_script(&script_call(script, &parameters))
}

/// Checks that the service of a unit's name runs.
pub fn service_script(unit: &str) -> String {
    let script = include_str!("scripts/check-service.ps1");
    plain_script(&script_call(script, &[("Name", service_name(unit).into())]))
}
