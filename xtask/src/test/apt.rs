//! Installs Debian packages without ever removing or downgrading one.
//!
//! If a package's regular version would break an installed newer one (qemu-system-x86 with a
//! qemu-utils from backports), it is taken from the release's backports. These are listed in a
//! private sources directory for that one call, so the machine's configuration is unchanged.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};

use crate::command::{capture_stdout, display_command, is_installed, run_to_completion};

/// Where apt reads its sources.
const PARTS: &str = "/etc/apt/sources.list.d";
/// The arguments that precede the package names.
const PLAIN: [&str; 4] = ["-y", "--no-remove", "--no-install-recommends", "install"];
/// A fresh machine often runs its unattended upgrades at the same time.
const WAIT_FOR_LOCK: &str = "--option=DPkg::Lock::Timeout=300";

/// An installer with permission to install packages.
pub struct AptInstaller {
    sudo: bool,
    updated: bool,
    backports: Option<PathBuf>,
}

impl AptInstaller {
    /// Checks that we may install packages: apt is available, and we are root or sudo needs no
    /// password.
    pub fn allowed() -> Result<AptInstaller, &'static str> {
        if !is_installed("apt-get") {
            return Err("this machine has no apt-get; install the packages by its own means");
        }
        let root = capture_stdout(Command::new("id").arg("-u")).is_ok_and(|uid| uid.trim() == "0");
        let sudo = !root && capture_stdout(Command::new("sudo").args(["-n", "true"])).is_ok();
        match root || sudo {
            true => Ok(AptInstaller {
                sudo,
                updated: false,
                backports: None,
            }),
            false => Err("neither root nor sudo without a password; install the packages by hand"),
        }
    }

    /// Reads the archive's lists, once per run.
    pub fn update(&mut self) -> Result<()> {
        if !self.updated {
            self.privileged(&["apt-get", "update", "-q"], None)?;
            self.updated = true;
        }
        Ok(())
    }

    /// Installs packages in one call, which is much faster than one call each. Returns false if
    /// that would remove or downgrade a package.
    pub fn install_together(&mut self, packages: &[&str]) -> Result<bool> {
        self.update()?;
        let plain = [&PLAIN[..], packages].concat();
        if !harmless(&plain, None)? {
            return Ok(false);
        }
        self.privileged(&[&["apt-get", "-q"], &plain[..]].concat(), None)?;
        Ok(true)
    }

    /// Installs one package by the first method that removes and downgrades nothing.
    pub fn install(&mut self, package: &str) -> Result<()> {
        self.update()?;
        let plain = [&PLAIN[..], &[package]].concat();
        if harmless(&plain, None)? {
            return self.privileged(&[&["apt-get", "-q"], &plain[..]].concat(), None);
        }
        let suite = format!("{}-backports", os_release("VERSION_CODENAME")?);
        println!("test: {package} would replace something newer; trying {suite}");
        let parts = self.backports(&suite)?;
        let target = format!("--target-release={suite}");
        let backported = [&[target.as_str()], &plain[..]].concat();
        if !harmless(&backported, Some(&parts))? {
            bail!("every way to install it would remove or downgrade an installed package");
        }
        self.privileged(
            &[&["apt-get", "-q"], &backported[..]].concat(),
            Some(&parts),
        )
    }

    /// A sources folder that also names `suite`, read once per run.
    fn backports(&mut self, suite: &str) -> Result<PathBuf> {
        if let Some(parts) = &self.backports {
            return Ok(parts.clone());
        }
        if os_release("ID")? != "debian" {
            bail!("only Debian's backports are known here");
        }
        let parts = std::env::temp_dir().join(format!("oast-xtask-sources-{}", std::process::id()));
        std::fs::create_dir_all(&parts)?;
        for entry in std::fs::read_dir(PARTS).into_iter().flatten().flatten() {
            std::fs::copy(entry.path(), parts.join(entry.file_name()))?;
        }
        let line = format!(
            "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] {} {suite} main\n",
            archive(suite.trim_end_matches("-backports"))?
        );
        std::fs::write(parts.join("oast-backports.list"), line)?;
        self.privileged(&["apt-get", "update", "-q"], Some(&parts))?;
        self.backports = Some(parts.clone());
        Ok(parts)
    }

    fn privileged(&self, words: &[&str], parts: Option<&Path>) -> Result<()> {
        let mut command = match self.sudo {
            true => Command::new("sudo"),
            false => Command::new("env"),
        };
        if self.sudo {
            command.args(["-n", "env"]);
        }
        command
            .arg("DEBIAN_FRONTEND=noninteractive")
            .args(words)
            .arg(WAIT_FOR_LOCK)
            .args(with_parts(parts));
        println!("test: {}", display_command(&command));
        match run_to_completion(&mut command)? {
            true => Ok(()),
            false => bail!("`{}` failed", display_command(&command)),
        }
    }
}

impl Drop for AptInstaller {
    fn drop(&mut self) {
        if let Some(parts) = &self.backports {
            // A leftover sources directory is harmless.
            let _ = std::fs::remove_dir_all(parts);
        }
    }
}

fn with_parts(parts: Option<&Path>) -> Vec<String> {
    let option = |parts: &Path| {
        vec![
            "-o".to_owned(),
            format!("Dir::Etc::sourceparts={}", parts.display()),
        ]
    };
    parts.map(option).unwrap_or_default()
}

/// Whether apt's own simulation removes and downgrades nothing.
fn harmless(args: &[&str], parts: Option<&Path>) -> Result<bool> {
    let mut simulation = Command::new("apt-get");
    simulation
        // The warning about downgrades is translated.
        .env("LC_ALL", "C")
        .arg("--simulate")
        .args(args)
        .args(with_parts(parts));
    let out = simulation.output().context("cannot start apt-get")?;
    Ok(out.status.success() && only_adds(&String::from_utf8_lossy(&out.stdout)))
}

/// Whether the output of a simulation has no removal and no downgrade.
fn only_adds(plan: &str) -> bool {
    !plan.lines().any(|line| line.starts_with("Remv ")) && !plan.contains("DOWNGRADED")
}

/// The address of the archive that carries `suite`, from apt's own configuration.
fn archive(suite: &str) -> Result<String> {
    let mut command = Command::new("apt-get");
    command.args([
        "indextargets",
        "--format",
        "$(REPO_URI) $(RELEASE)",
        "Created-By: Packages",
    ]);
    let text = capture_stdout(&mut command)?;
    let uri = text
        .lines()
        .find_map(|line| line.strip_suffix(suite).map(str::trim));
    Ok(uri
        .with_context(|| format!("apt has no source for {suite}"))?
        .to_owned())
}

/// One value of /etc/os-release.
fn os_release(key: &str) -> Result<String> {
    let text = std::fs::read_to_string("/etc/os-release").context("cannot read /etc/os-release")?;
    let value = text
        .lines()
        .find_map(|line| line.strip_prefix(key)?.strip_prefix('='));
    Ok(value
        .with_context(|| format!("/etc/os-release has no {key}"))?
        .trim_matches('"')
        .to_owned())
}

#[cfg(test)]
mod tests {
    use super::only_adds;

    #[test]
    fn a_plan_that_removes_or_downgrades_a_package_is_refused() {
        let install = "Inst jq (1.6-2.1 Debian:12 [amd64])\n";
        assert!(only_adds(install));
        assert!(!only_adds(&format!("{install}Remv yq [3.1.0-3]\n")));
        let warning = "The following packages will be DOWNGRADED:\n  libjq1\n";
        assert!(!only_adds(&format!("{warning}{install}")));
    }
}
