//! What Windows VMs receive, run by real PowerShell. `windows/doubles.ps1` stands in for the parts
//! of Windows that Linux lacks.

mod guests;
mod keys;
mod machine;
mod services;
mod steps;
mod story;
mod user_data;

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Result, ensure};
use machine::{WindowsTools, suite_file};
use oast_tests::need;

const BASE: &str = "{ azure: { publisher: MicrosoftWindowsServer, offer: WindowsServer, \
                    sku: 2022-datacenter-g2, version: 20348.1.1, os: windows } }";
/// A text that every careless quoting changes.
const AWKWARD: &str = "Today’s “offers”: 'a' \"b\" $HOME `n %PATH% \\ 🍺\r\n2027-01-05T10:00:00Z\\";

#[test]
fn every_script_is_in_the_language_of_windows_powershell() -> Result<()> {
    let Some(tools) = WindowsTools::find("every_script_is_in_the_language_of_windows_powershell")
    else {
        return Ok(());
    };
    let home = tempfile::tempdir()?;
    let findings = |files: &[PathBuf]| -> Result<String> {
        let mut command = tools.command("pwsh", home.path());
        command
            .args(["-NoProfile", "-File"])
            .arg(suite_file("language.ps1"));
        let output = command.args(files).output()?;
        Ok(String::from_utf8([output.stdout, output.stderr].concat())?)
    };
    let mut list = Command::new("find");
    list.args([
        "worker",
        "crates",
        "examples",
        "-name",
        "*.ps1",
        "-not",
        "-path",
        "*/testdata/*",
    ]);
    let names = String::from_utf8(list.current_dir(need::workspace()).output()?.stdout)?;
    let files: Vec<PathBuf> = names
        .lines()
        .map(|name| need::workspace().join(name))
        .collect();
    let found = findings(&files)?;
    ensure!(files.len() > 10 && found.is_empty(), "{found}");

    let later = home.path().join("later.ps1");
    std::fs::write(
        &later,
        "$a ?? 1\na && b\n$a ? 1 : 2\n\"`e\"\nConvertFrom-Json -AsHashtable\n",
    )?;
    let found = findings(&[later])?;
    ensure!(found.lines().count() == 5, "{found}");
    Ok(())
}
