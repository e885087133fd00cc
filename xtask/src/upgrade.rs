//! `cargo xtask upgrade`, `bench bakes` and `record farm`: the commands that need the binary of an
//! earlier version.
//!
//! ```text
//! bench bakes:  compares bake times of the two versions
//! upgrade:      upgrades a running farm of each release under load, and counts the outcomes
//! record farm:  records a small farm of the old version, for `tests/tests/released.rs`
//! ```
//!
//! The old binary is built from the repository's own history, once: it stays in `target/released/`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};

use crate::command::{capture_stdout, cargo_command, display_command, run_to_completion};
use crate::workspace::{CargoProfile, CargoWorkspace};

/// The commits of the releases with which every change must stay compatible, oldest first.
const RELEASES: [&str; 3] = ["d927742", "4a00c18", "6baa054e"];
const NEWEST_RELEASE: &str = RELEASES[RELEASES.len() - 1];

/// The flags that select an earlier version.
#[derive(Debug, Default)]
struct OldVersion {
    /// `--from`: its commit.
    commit: Option<String>,
    /// `--old`: its binary, if that is already built.
    binary: Option<PathBuf>,
}

impl OldVersion {
    fn parse(args: &[&str]) -> Result<OldVersion> {
        let mut old = OldVersion::default();
        for pair in args.chunks(2) {
            match pair {
                ["--from", commit] => old.commit = Some((*commit).to_owned()),
                ["--old", path] => {
                    old.binary = Some(fs::canonicalize(path).with_context(|| (*path).to_owned())?);
                }
                _ => bail!("usage: [--from COMMIT] [--old BINARY]"),
            }
        }
        Ok(old)
    }

    /// The selected commit, by default the newest release.
    fn commit(&self) -> &str {
        self.commit.as_deref().unwrap_or(NEWEST_RELEASE)
    }

    /// The selected binary, which is built if necessary.
    fn binary(&self, workspace: &CargoWorkspace) -> Result<PathBuf> {
        match &self.binary {
            Some(binary) => Ok(binary.clone()),
            None => build_commit_binary(workspace, self.commit()),
        }
    }
}

/// The versions to upgrade from: the one that the flags select, or else every release.
fn upgrade_sources(args: &[&str]) -> Result<Vec<OldVersion>> {
    match args {
        [] => RELEASES
            .iter()
            .map(|commit| OldVersion::parse(&["--from", commit]))
            .collect(),
        args => Ok(vec![OldVersion::parse(args)?]),
    }
}

/// Upgrades a farm of each selected version, and returns true if there were no errors.
pub fn run(workspace: &CargoWorkspace, args: &[&str]) -> Result<bool> {
    let mut passed = true;
    for old in upgrade_sources(args)? {
        let binary = old.binary(workspace)?;
        println!("upgrade: from {} to this tree", binary.display());
        passed &= run_to_completion(&mut scenario_command(
            workspace,
            CargoProfile::Dev,
            "upgrade",
            &binary,
        )?)?;
    }
    Ok(passed)
}

/// Bakes with both binaries and returns true if all bakes succeeded.
pub fn compare_bakes(workspace: &CargoWorkspace, args: &[&str]) -> Result<bool> {
    let (rounds, args) = match args {
        ["--rounds", rounds, rest @ ..] | [rest @ .., "--rounds", rounds] => (*rounds, rest),
        _ => ("10", args),
    };
    let binary = OldVersion::parse(args)?.binary(workspace)?;
    run_to_completion(
        scenario_command(workspace, CargoProfile::Release, "bakes", &binary)?
            .args(["--rounds", rounds]),
    )
}

/// Records a farm; true when it is written.
pub fn record_farm(workspace: &CargoWorkspace, args: &[&str]) -> Result<bool> {
    let old = OldVersion::parse(args)?;
    let archive = recording_path(&workspace.root, old.commit());
    let mut command = scenario_command(
        workspace,
        CargoProfile::Dev,
        "record",
        &old.binary(workspace)?,
    )?;
    run_to_completion(command.arg("--to").arg(archive))
}

/// The path of the recorded farm of a commit.
fn recording_path(root: &Path, commit: &str) -> PathBuf {
    root.join(format!("tests/testdata/released/{commit}.tar.zst"))
}

/// The binary of a commit.
fn build_commit_binary(workspace: &CargoWorkspace, from: &str) -> Result<PathBuf> {
    let mut resolve = Command::new("git");
    resolve.args(["rev-parse", "--short=12", "--verify"]);
    resolve.arg(format!("{from}^{{commit}}"));
    let commit = capture_stdout(resolve.current_dir(&workspace.root))
        .with_context(|| format!("{from} is not in this clone; `git fetch --unshallow` gets it"))?;
    let folder = workspace.target.join("released").join(commit.trim());
    let binary = folder.join("oast");
    if binary.exists() {
        return Ok(binary);
    }
    println!(
        "upgrade: builds {from} once, which takes some minutes; it stays in {}",
        folder.display()
    );
    let (source, target) = (folder.join("source"), folder.join("target"));
    check_out(workspace, commit.trim(), &source)?;
    let mut build = cargo_command();
    build
        .args(["build", "--release", "--locked", "--bin", "oast"])
        .env("CARGO_TARGET_DIR", &target)
        .env("OAST_BUILD_COMMIT", commit.trim())
        .current_dir(&source);
    if !run_to_completion(&mut build)? {
        bail!(
            "`{}` failed in {}",
            display_command(&build),
            source.display()
        );
    }
    fs::rename(target.join("release/oast"), &binary)?;
    fs::remove_dir_all(&source)?;
    fs::remove_dir_all(&target)?;
    Ok(binary)
}

/// Checks out a commit's files without touching this working copy.
fn check_out(workspace: &CargoWorkspace, commit: &str, source: &Path) -> Result<()> {
    if source.exists() {
        // Remove the leftovers of an interrupted build. Compiled artifacts are kept.
        fs::remove_dir_all(source)?;
    }
    fs::create_dir_all(source)?;
    let archive = source.with_extension("tar");
    let mut git = Command::new("git");
    git.args(["archive", "--format=tar", "--output"]);
    git.arg(&archive).arg(commit);
    capture_stdout(git.current_dir(&workspace.root))?;
    capture_stdout(
        Command::new("tar")
            .arg("-xf")
            .arg(&archive)
            .arg("-C")
            .arg(source),
    )?;
    fs::remove_file(&archive)?;
    Ok(())
}

/// Builds the program that drives both binaries, and returns its command.
fn scenario_command(
    workspace: &CargoWorkspace,
    profile: CargoProfile,
    what: &str,
    old: &Path,
) -> Result<Command> {
    let built = workspace.build_binaries(profile, &["oast", "oast-bench"])?;
    let mut scenario = Command::new(built.join("oast-bench"));
    scenario.arg(what).arg("--old").arg(old);
    scenario.arg("--oast").arg(built.join("oast"));
    Ok(scenario)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn commits(args: &[&str]) -> Vec<String> {
        let sources = upgrade_sources(args).expect("valid flags");
        sources.iter().map(|old| old.commit().to_owned()).collect()
    }

    #[test]
    fn an_upgrade_starts_from_every_release_unless_a_flag_selects_one() {
        assert_eq!(commits(&[]), RELEASES);
        assert_eq!(commits(&["--from", "d927742"]), ["d927742"]);
        assert_eq!(commits(&["--old", "/"]).len(), 1);
        assert!(upgrade_sources(&["--from"]).is_err());
    }

    #[test]
    fn every_release_has_a_recorded_farm() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        for commit in RELEASES {
            assert!(recording_path(&root, commit).is_file(), "{commit}");
        }
    }
}
