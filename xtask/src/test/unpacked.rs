//! Programs from Debian packages that a suite starts itself. They are unpacked below the target
//! directory and never installed, because installing them would start a service.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, bail};

use super::apt::AptInstaller;
use crate::command::{display_command, is_installed, run_to_completion};
use crate::workspace::CargoWorkspace;

/// A package and where its programs go.
#[derive(Debug)]
pub struct UnpackedTool {
    /// The Debian and Ubuntu package.
    pub package: &'static str,
    /// One of its programs, which is first searched for on PATH.
    program: &'static str,
    /// The variable that gives the tests the directory of its programs.
    pub variable: &'static str,
}

/// Scrapes a live farm and evaluates every rule and dashboard.
const PROMETHEUS: UnpackedTool = UnpackedTool {
    package: "prometheus",
    program: "promtool",
    variable: "OAST_PROMETHEUS",
};

/// Serves container images on loopback.
pub const REGISTRY: UnpackedTool = UnpackedTool {
    package: "docker-registry",
    program: "docker-registry",
    variable: "OAST_DOCKER_REGISTRY",
};

/// The tool that this Debian package provides.
pub fn tool(package: &str) -> Option<&'static UnpackedTool> {
    [&PROMETHEUS, &REGISTRY]
        .into_iter()
        .find(|tool| tool.package == package)
}

/// The folder of its programs; none when they are on PATH.
pub fn provide(workspace: &CargoWorkspace, wanted: &UnpackedTool) -> Result<Option<PathBuf>> {
    let UnpackedTool {
        package, program, ..
    } = wanted;
    if is_installed(program) {
        return Ok(None);
    }
    let folder = workspace.target.join("unpacked").join(package);
    let programs = folder.join("usr/bin");
    if programs.join(program).exists() {
        return Ok(Some(programs));
    }
    if !is_installed("apt-get") || !is_installed("dpkg-deb") {
        bail!("{program} is not on PATH, and only Debian's packages can be unpacked here");
    }
    std::fs::create_dir_all(&folder)
        .with_context(|| format!("cannot make {}", folder.display()))?;
    println!(
        "test: unpacking package {package} into {}",
        folder.display()
    );
    let download = || {
        let mut download = Command::new("apt-get");
        download
            .args(["-q", "download", package])
            .current_dir(&folder);
        println!("test: {}", display_command(&download));
        run_to_completion(&mut download)
    };
    if !download()? {
        let mut apt = AptInstaller::allowed().map_err(anyhow::Error::msg)?;
        apt.update()?;
        if !download()? {
            bail!("package {package} cannot be had");
        }
    }
    let files = std::fs::read_dir(&folder)?;
    let archive = files
        .filter_map(|entry| Some(entry.ok()?.path()))
        .find(|path| path.extension().is_some_and(|e| e == "deb"))
        .context("apt-get left no package")?;
    let mut unpack = Command::new("dpkg-deb");
    unpack.arg("-x").arg(&archive).arg(&folder);
    if !run_to_completion(&mut unpack)? {
        bail!("`{}` failed", display_command(&unpack));
    }
    std::fs::remove_file(&archive)?;
    Ok(Some(programs))
}
