//! Examines this machine for `oast doctor` and `oast quickstart`, and leaves nothing behind.
//!
//! The farm's requirements are tested by exercising them ([`oast_sandbox::preflight`]); the rest is
//! looked up.

pub mod ports;
pub mod programs;
pub mod sudo_command;

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use oast_daemon::config::process_env;
use oast_sandbox::preflight::{
    self, PreflightFinding, PreflightOutcome, PreflightRequest, shell_word,
};
use oast_worker::bake::archives::check_base;
use oast_worker::config::BakeConfig;

/// Disk space that a farm with a few images needs.
const DISK_NEEDED: u64 = 6 << 30;
/// The base of the tour and of `oast init`.
const FIRST_BASE: &str = "debian-12";
/// The folders of a quickstart farm that show who has started it.
const TELLING_FOLDERS: [&str; 3] = ["tokens", "tls/member-1", "members/1"];

/// Examines this machine for a quickstart farm in `data`. A farm that is not about to bake, or that
/// may have its base already, can do without the package archive.
pub async fn examine_host(
    exe: &Path,
    data: &Path,
    will_bake: bool,
) -> anyhow::Result<Vec<PreflightFinding>> {
    let config = BakeConfig::from_env(&process_env)?;
    let without_archive = match will_bake && !data.join("workers").exists() {
        true => PreflightOutcome::Failed,
        false => PreflightOutcome::Limited,
    };
    let (machine, archive) = tokio::join!(
        check_machine(exe, data),
        check_archive(&config, without_archive)
    );
    let mut findings = machine?;
    if let Some(foreign) = check_data_owner(exe, data) {
        findings.retain(|finding| finding.name != foreign.name);
        findings.insert(0, foreign);
    }
    findings.extend(programs::check_programs());
    findings.push(archive);
    Ok(findings)
}

/// Checks that a bake would find and verify the usual base.
pub async fn check_archive(config: &BakeConfig, on_failure: PreflightOutcome) -> PreflightFinding {
    let name = "package archive";
    // A mirror of the distribution needs no key of its own.
    let vendor = match config.mirrors.iter().any(|one| !one.keyrings.is_empty()) {
        true => "; `packages` steps take a vendor's higher version unless they say NAME=VERSION",
        false => "",
    };
    match check_base(config, FIRST_BASE).await {
        Ok(url) => new_finding(
            name,
            PreflightOutcome::Passed,
            format!("{url} has {FIRST_BASE}{vendor}"),
            None,
        ),
        Err(problem) => new_finding(name, on_failure, problem.cause, Some(&problem.fix)),
    }
}

/// Fails if root has run the farm in `data`, whose files an ordinary user then cannot use or remove.
pub fn check_data_owner(exe: &Path, data: &Path) -> Option<PreflightFinding> {
    // The fix deletes the folder, so it must be a farm's.
    if rustix::process::geteuid().is_root() || !data.join("config/member-1.toml").exists() {
        return None;
    }
    let mut paths = TELLING_FOLDERS.iter().flat_map(|name| {
        let entries = data.join(name).read_dir().into_iter().flatten().flatten();
        entries.map(|entry| entry.path()).chain([data.join(name)])
    });
    paths.find(|path| path.symlink_metadata().is_ok_and(|file| file.uid() == 0))?;
    let [exe, data] = [exe, data].map(|path| shell_word(&path.to_string_lossy()));
    let fix = format!(
        "keep using sudo for this farm, choose another --data-dir, or delete it:\n\
         sudo {exe} quickstart --clean --data-dir {data}"
    );
    let cause = format!("the farm in {data} belongs to root");
    Some(new_finding(
        "data folder",
        PreflightOutcome::Failed,
        cause,
        Some(&fix),
    ))
}

/// Checks the kernel, this user's permissions and the data directory.
pub async fn check_machine(exe: &Path, data: &Path) -> anyhow::Result<Vec<PreflightFinding>> {
    let created_dirs = create_missing_dirs(data);
    if let Err((at, err)) = &created_dirs {
        let fix = "choose a writable directory with --data-dir DIR";
        return Ok(vec![new_finding(
            "data folder",
            PreflightOutcome::Failed,
            format!("mkdir {}: {err}", at.display()),
            Some(fix),
        )]);
    }
    let data = data.canonicalize()?;
    let report = preflight::run(
        exe,
        PreflightRequest {
            data: data.clone(),
            free_bytes: DISK_NEEDED,
        },
    )
    .await;
    remove_created_dirs(&created_dirs.unwrap_or_default());
    Ok(report?)
}

/// Creates the directory and returns the directories that did not exist before, outermost first.
fn create_missing_dirs(folder: &Path) -> Result<Vec<PathBuf>, (PathBuf, io::Error)> {
    let missing: Vec<PathBuf> = folder
        .ancestors()
        .filter(|part| !part.as_os_str().is_empty())
        .take_while(|part| !part.exists())
        .map(Path::to_owned)
        .collect();
    let mut created_dirs = Vec::new();
    for part in missing.into_iter().rev() {
        if let Err(err) = std::fs::create_dir(&part) {
            remove_created_dirs(&created_dirs);
            return Err((part, err));
        }
        created_dirs.push(part);
    }
    Ok(created_dirs)
}

/// Removes what [`create_missing_dirs`] created. Directories that are no longer empty stay.
fn remove_created_dirs(created_dirs: &[PathBuf]) {
    for folder in created_dirs.iter().rev() {
        let _ = std::fs::remove_dir(folder);
    }
}

/// The result of a check that involves no system call.
pub fn new_finding(
    name: &str,
    outcome: PreflightOutcome,
    call: String,
    fix: Option<&str>,
) -> PreflightFinding {
    PreflightFinding {
        name: name.to_owned(),
        outcome,
        call,
        errno: 0,
        fix: fix.map(str::to_owned),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn create_missing_dirs_returns_the_directories_that_it_created() {
        let root = tempfile::tempdir().expect("a folder");
        let made = create_missing_dirs(&root.path().join("a/b")).expect("made");
        assert_eq!(made, [root.path().join("a"), root.path().join("a/b")]);
        assert!(
            create_missing_dirs(&root.path().join("a/b"))
                .expect("there")
                .is_empty()
        );
    }
}
