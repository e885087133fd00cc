//! Finds the programs that a farm runs, and offers to install those that are missing.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::Context;
use oast_client::fail::CliError;
use oast_client::output::ask_yes_no;
use oast_daemon::config::process_env;
use oast_platform::packages::{HostPackage, install_advice, install_command};
use oast_sandbox::preflight::{PreflightFinding, PreflightOutcome};
use rustix::process::geteuid;

use super::new_finding;

/// Programs that a farm runs, and the packages that provide them.
const PROGRAMS: [(&str, HostPackage); 8] = [
    ("git", HostPackage::Git),
    ("gpgv", HostPackage::Gpgv),
    ("mke2fs", HostPackage::E2fsprogs),
    ("debugfs", HostPackage::E2fsprogs),
    ("e2fsck", HostPackage::E2fsprogs),
    ("resize2fs", HostPackage::E2fsprogs),
    ("newuidmap", HostPackage::Uidmap),
    ("newgidmap", HostPackage::Uidmap),
];
/// Directories of administrative programs, which an ordinary user's PATH lacks.
const ADMIN_PATH: [&str; 3] = ["/usr/local/sbin", "/usr/sbin", "/sbin"];

/// The packages that a farm of root, or of an ordinary user, lacks.
fn missing_packages(for_root: bool) -> Vec<HostPackage> {
    let missing = PROGRAMS
        .iter()
        .filter(|(name, _)| find_program(name).is_none());
    let mut packages: Vec<HostPackage> = missing.map(|(_, package)| *package).collect();
    packages.retain(|package| !for_root || *package != HostPackage::Uidmap);
    packages.dedup();
    packages
}

/// Fails with one command that installs everything that this user lacks.
pub fn require_programs() -> Result<(), CliError> {
    match missing_packages(geteuid().is_root()).as_slice() {
        [] => Ok(()),
        missing => Err(CliError::failed(describe_missing(missing)).hint(install_advice(missing))),
    }
}

fn describe_missing(packages: &[HostPackage]) -> String {
    let names: Vec<&str> = packages.iter().map(|package| package.name()).collect();
    format!("required programs are missing: {}", names.join(", "))
}

/// On a terminal, asks whether to install the missing packages. The checks report any that remain.
pub fn offer_installation(for_root: bool) -> anyhow::Result<()> {
    let missing = missing_packages(for_root);
    if !missing.is_empty()
        && let Some(command) = install_command(&missing, !geteuid().is_root())
        && ask_yes_no(&format!(
            "Some {}.\nRun `{command}`?",
            describe_missing(&missing)
        ))? == Some(true)
    {
        let status = Command::new("sh").args(["-c", &command]).status();
        status.with_context(|| format!("cannot run `{command}`"))?;
    }
    Ok(())
}

fn find_program(name: &str) -> Option<PathBuf> {
    let path = process_env("PATH").unwrap_or_default();
    let folders = path.split(':').filter(|folder| !folder.is_empty());
    let mut files = folders
        .chain(ADMIN_PATH)
        .map(|folder| Path::new(folder).join(name));
    files.find(|file| file.is_file())
}

/// Checks every program of a worker.
pub fn check_programs() -> Vec<PreflightFinding> {
    PROGRAMS
        .map(|(name, package)| check_program(name, package))
        .into()
}

/// Checks one program.
pub fn check_program(name: &str, package: HostPackage) -> PreflightFinding {
    match find_program(name) {
        Some(file) => {
            let version = if name == "git" {
                version_of(&file)
            } else {
                file.display().to_string()
            };
            new_finding(name, PreflightOutcome::Passed, version, None)
        }
        None if package == HostPackage::Uidmap && geteuid().is_root() => new_finding(
            name,
            PreflightOutcome::Passed,
            "not needed when running as root".to_owned(),
            None,
        ),
        None => {
            let fix = install_advice(&[package]);
            new_finding(
                name,
                PreflightOutcome::Failed,
                "not found in PATH".to_owned(),
                Some(&fix),
            )
        }
    }
}

fn version_of(file: &Path) -> String {
    let output = Command::new(file)
        .arg("--version")
        .stdin(Stdio::null())
        .output();
    match output {
        Ok(output) if output.status.success() => {
            String::from_utf8_lossy(&output.stdout).trim().to_owned()
        }
        _ => file.display().to_string(),
    }
}
