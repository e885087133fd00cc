//! Workspace metadata from cargo and git.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde::Deserialize;

use crate::command::{capture_stdout, cargo_command, display_command, run_to_completion};

/// The workspace this program was built from.
#[derive(Debug)]
pub struct CargoWorkspace {
    /// Its root folder.
    pub root: PathBuf,
    /// Cargo's target directory.
    pub target: PathBuf,
    /// Every package of the resolved graph, ours and others'.
    pub packages: Vec<CargoPackage>,
}

/// The profile of a build.
#[derive(Clone, Copy, Debug)]
pub enum CargoProfile {
    Dev,
    Release,
}

/// One package, as `cargo metadata` reports it.
#[derive(Debug, Deserialize)]
pub struct CargoPackage {
    pub name: String,
    pub version: String,
    /// `None` for our own packages.
    pub source: Option<String>,
    pub license: Option<String>,
    pub manifest_path: PathBuf,
    pub dependencies: Vec<CargoDependency>,
    pub targets: Vec<CargoTarget>,
}

impl CargoPackage {
    /// The folder of its manifest.
    pub fn folder(&self) -> &Path {
        self.manifest_path.parent().unwrap_or(&self.manifest_path)
    }

    /// Names of the test targets with `harness = false`. Such a program is the
    /// process from which namespaces are created, and nextest cannot run it.
    pub fn programs_without_harness(&self) -> Vec<String> {
        let text = std::fs::read_to_string(&self.manifest_path).unwrap_or_default();
        text.split("[[test]]")
            .skip(1)
            .map(|section| section.split("\n[").next().unwrap_or(section))
            .filter(|section| section.lines().any(|line| line.trim() == "harness = false"))
            .filter_map(|section| {
                let line = section
                    .lines()
                    .find_map(|line| line.trim().strip_prefix("name = "))?;
                Some(line.trim_matches('"').to_owned())
            })
            .collect()
    }
}

/// A dependency as a manifest declares it.
#[derive(Debug, Deserialize)]
pub struct CargoDependency {
    pub name: String,
    /// None for a normal one, else "dev" or "build".
    pub kind: Option<String>,
    pub path: Option<PathBuf>,
}

/// Something cargo can build.
#[derive(Debug, Deserialize)]
pub struct CargoTarget {
    pub name: String,
    pub kind: Vec<String>,
    pub src_path: PathBuf,
}

#[derive(Deserialize)]
struct CargoMetadata {
    workspace_root: PathBuf,
    target_directory: PathBuf,
    packages: Vec<CargoPackage>,
}

impl CargoWorkspace {
    /// Queries cargo, for this machine's platform only.
    pub fn find() -> Result<CargoWorkspace> {
        let here = Path::new(env!("CARGO_MANIFEST_DIR"));
        let mut command = cargo_command();
        command.args([
            "metadata",
            "--format-version=1",
            "--locked",
            "--filter-platform",
        ]);
        command.arg(host_triple()?).current_dir(here);
        let text = capture_stdout(&mut command)?;
        let metadata: CargoMetadata =
            serde_json::from_str(&text).context("cannot read `cargo metadata`")?;
        Ok(CargoWorkspace {
            root: metadata.workspace_root,
            target: metadata.target_directory,
            packages: metadata.packages,
        })
    }

    /// Our own packages.
    pub fn members(&self) -> impl Iterator<Item = &CargoPackage> {
        self.packages
            .iter()
            .filter(|package| package.source.is_none())
    }

    /// Builds binaries, and returns their folder. The whole workspace is selected, so that features
    /// match those of every other build.
    pub fn build_binaries(&self, profile: CargoProfile, names: &[&str]) -> Result<PathBuf> {
        let (profile, folder) = match profile {
            CargoProfile::Dev => ("dev", "debug"),
            CargoProfile::Release => ("release", "release"),
        };
        let mut build = cargo_command();
        build
            .args(["build", "--locked", "--workspace", "--profile", profile])
            .args(names.iter().flat_map(|name| ["--bin", name]))
            .current_dir(&self.root);
        ensure!(
            run_to_completion(&mut build)?,
            "`{}` failed",
            display_command(&build)
        );
        Ok(self.target.join(folder))
    }

    /// Our package of this name.
    pub fn member(&self, name: &str) -> Option<&CargoPackage> {
        self.members().find(|package| package.name == name)
    }

    /// Every file that is or could be committed, relative to the root, in order.
    pub fn files(&self) -> Result<Vec<PathBuf>> {
        let mut git = Command::new("git");
        git.args([
            "ls-files",
            "-z",
            "--cached",
            "--others",
            "--exclude-standard",
        ]);
        let text = capture_stdout(git.current_dir(&self.root))?;
        let mut files: Vec<PathBuf> = text
            .split('\0')
            .filter(|f| !f.is_empty())
            .map(Into::into)
            .collect();
        // Deleted but not yet staged files are listed too.
        files.retain(|file| self.root.join(file).is_file());
        files.sort();
        files.dedup();
        Ok(files)
    }
}

/// The platform we run on, as rustc calls it.
fn host_triple() -> Result<String> {
    let text = capture_stdout(Command::new("rustc").arg("-vV"))?;
    let line = text.lines().find_map(|line| line.strip_prefix("host: "));
    Ok(line.context("`rustc -vV` names no host")?.to_owned())
}
