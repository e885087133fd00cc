//! Configures unpacked packages, and leaves a clean image behind.
//!
//! Maintainer scripts are the distribution's programs, so they run confined: [`ConfinedRunner`] is
//! a namespace sandbox in the worker. dpkg decides the order and does the work. The engine only
//! performs the steps that dpkg would have run earlier (`preinst` scripts, in one process instead
//! of one per package) and removes files that must not be in an image.
//!
//! The base has no initramfs generator, because the engine builds the initramfs when it writes the
//! disk. A stand-in package provides `linux-initramfs-tool`, so that apt also considers the
//! kernel's dependency satisfied.

use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt;

use camino::{Utf8Path, Utf8PathBuf};
use oast_artifacts::FIXED_TIME;
use oast_sandbox::root_tree::{EntryAttributes, RootTree};
use tokio_util::sync::CancellationToken;

use super::database::{DatabaseError, StandIn};
use super::index::ControlStanzas;
use super::noise::{self, POLICY};
use super::preinst::PreinstPlan;
use super::unpack::UnpackedPackage;

/// The stand-in for the initramfs generator that kernels depend on.
pub const RAMDISK: StandIn = StandIn {
    name: "oast-initramfs",
    provides: "linux-initramfs-tool",
    summary: "the initial ramdisk is made when the image's disk is written",
};

/// Package names that the stand-ins provide to the solver.
pub const PROVIDED: &[&str] = &[RAMDISK.provides];

/// Runs programs of an image with the image as their root and nothing else in reach.
pub trait ConfinedRunner: Send + Sync {
    /// Runs a program to completion. Blocks, and returns early if the bake is cancelled.
    fn run(&self, command: &ConfinedCommand<'_>) -> Result<ConfinedOutput, ConfineError>;
}

/// One program to run.
#[derive(Clone, Copy, Debug)]
pub struct ConfinedCommand<'a> {
    /// The image's root; only read.
    pub root: &'a Utf8Path,
    /// Gets what the program changes.
    pub upper: &'a Utf8Path,
    /// An empty folder beside `upper`, for the sandbox's own use; removed afterwards.
    pub scratch: &'a Utf8Path,
    pub argv: &'a [&'a str],
    pub env: &'a [(&'a str, &'a str)],
    /// Ends the program early.
    pub cancel: &'a CancellationToken,
}

/// How it ended.
#[derive(Clone, Debug)]
pub struct ConfinedOutput {
    /// Exit status; 128 + number for a signal.
    pub status: i32,
    /// Standard output and error, perhaps only their end.
    pub output: Vec<u8>,
}

/// A sandbox that could not be made, as opposed to a program that failed in it.
#[derive(Debug, thiserror::Error)]
#[error("cannot run {program} in a sandbox: {reason}")]
pub struct ConfineError {
    pub program: String,
    pub reason: String,
}

/// Packages that cannot be configured.
#[derive(Debug, thiserror::Error)]
pub enum ConfigureError {
    #[error(transparent)]
    Confine(#[from] ConfineError),
    #[error(transparent)]
    Database(#[from] DatabaseError),
    #[error("cannot configure the base system: {what} exited with status {status}:\n{output}")]
    Failed {
        what: &'static str,
        status: i32,
        output: String,
    },
    #[error(
        "cannot configure the base system: the preinst script of {package} exited with status \
         {status}; try installing that package in a `packages` step. It printed{}",
        if output.is_empty() { " nothing".to_owned() } else { format!(":\n{output}") }
    )]
    Preinst {
        package: String,
        status: i32,
        output: String,
    },
    #[error("cannot configure the base system: {packages} remained unconfigured:\n{output}")]
    Incomplete { packages: String, output: String },
    #[error("cannot write {path} while configuring the base system")]
    Write {
        path: String,
        #[source]
        source: io::Error,
    },
}

/// What to configure and where.
#[derive(Clone, Copy)]
pub struct ConfigureJob<'a> {
    /// The unpacked packages; only read.
    pub root: &'a Utf8Path,
    /// Is made, and gets what changes.
    pub folder: &'a Utf8Path,
    /// The image's id 0 is this id of this machine.
    pub host_base: u32,
    pub confined: &'a dyn ConfinedRunner,
    pub cancel: &'a CancellationToken,
}

impl std::fmt::Debug for ConfigureJob<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ConfigureJob")
            .field("root", &self.root)
            .finish_non_exhaustive()
    }
}

/// Lines of a failed program's output that its error repeats.
const OUTPUT_LINES: usize = 40;

/// The environment of maintainer scripts.
const ENVIRONMENT: &[(&str, &str)] = &[
    (
        "PATH",
        "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
    ),
    ("HOME", "/root"),
    ("LC_ALL", "C"),
    ("DEBIAN_FRONTEND", "noninteractive"),
    ("DEBCONF_NONINTERACTIVE_SEEN", "true"),
    ("DEBCONF_NOWARNINGS", "yes"),
    ("SYSTEMD_OFFLINE", "1"),
    ("DPKG_ROOT", ""),
    ("DPKG_ADMINDIR", "/var/lib/dpkg"),
];

/// Configures the packages that follow.
const CONFIGURE: &[&str] = &[
    "/usr/bin/dpkg",
    "--configure",
    "--force-unsafe-io",
    "--force-confold",
    // Scripts of essential packages may need each other before dpkg can satisfy the dependency
    // order.
    "--force-depends",
];

/// Creates the files that maintainer scripts expect before any script has run. `packages` are the
/// packages in the tree.
pub fn prepare_tree(
    tree: &RootTree,
    packages: &[UnpackedPackage],
    modified: i64,
) -> Result<(), ConfigureError> {
    let shipped = |path: &[u8]| {
        packages
            .iter()
            .any(|package| package.paths.iter().any(|known| known == path))
    };
    let writer = ConfigWriter { tree, modified };
    // Create the link of the awk alternative early: scripts use awk before mawk's own script has
    // run.
    if shipped(b"usr/bin/mawk") && !shipped(b"usr/bin/awk") {
        writer.link("usr/bin/awk", "/etc/alternatives/awk")?;
        writer.link("etc/alternatives/awk", "/usr/bin/mawk")?;
    }
    if !shipped(b"bin/sh") && !shipped(b"usr/bin/sh") {
        writer.link("usr/bin/sh", "dash")?;
    }
    // Scripts that read the machine ID or the name servers find empty files.
    writer.file(MACHINE_ID, "", 0o444)?;
    if !shipped(b"etc/hosts") {
        writer.file("etc/hosts", HOSTS, 0o644)?;
    }
    writer.file(NETWORK, NETWORK_TEXT, 0o644)?;
    writer.file("etc/default/locale", "LANG=C.UTF-8\n", 0o644)
}

impl ConfigureJob<'_> {
    /// Configures all packages, which must already be in dpkg's database. Returns the directory
    /// with the changes.
    pub fn run(&self, packages: &[UnpackedPackage]) -> Result<Utf8PathBuf, ConfigureError> {
        let upper = self.create_upper()?;
        let tree = RootTree::open(&upper, self.host_base).map_err(write_error(upper.as_str()))?;
        let writer = ConfigWriter {
            tree: &tree,
            modified: FIXED_TIME,
        };
        // Prevent services from starting during the build (101: forbidden by policy).
        writer.file(POLICY, "#!/bin/sh\nexit 101\n", 0o755)?;
        self.run_preinst_scripts(&upper, &PreinstPlan::of(packages)?)?;
        let pending = [CONFIGURE, &["--pending"]].concat();
        let output = self.run_confined(&upper, "dpkg --configure", &pending)?;
        check_all_installed(&tree, &output)?;
        self.run_confined(&upper, "systemctl enable", &["/bin/sh", "-c", ENABLE])?;
        noise::remove_build_files(&tree).map_err(write_error("var"))?;
        // The file is empty instead of absent, and the first boot generates the machine ID.
        writer.file(MACHINE_ID, "", 0o444)?;
        writer.link("var/lib/dbus/machine-id", "/etc/machine-id")?;
        Ok(upper)
    }

    fn run_preinst_scripts(
        &self,
        upper: &Utf8Path,
        plan: &PreinstPlan<'_>,
    ) -> Result<(), ConfigureError> {
        let Some(script) = plan.first_pass() else {
            return Ok(());
        };
        let shell = |script: &str| {
            self.run_confined(upper, "the preinst scripts", &["/bin/sh", "-c", script])
        };
        for (package, needed) in plan.second_pass(&shell(&script)?) {
            if !needed.is_empty() {
                self.run_confined(upper, "dpkg --configure", &[CONFIGURE, &needed].concat())?;
            }
            shell(&plan.command(package)).map_err(|error| match error {
                ConfigureError::Failed { status, output, .. } => ConfigureError::Preinst {
                    package: package.to_owned(),
                    status,
                    output,
                },
                error => error,
            })?;
        }
        Ok(())
    }

    /// Creates the overlay's upper directory.
    fn create_upper(&self) -> Result<Utf8PathBuf, ConfigureError> {
        let upper = self.folder.join("upper");
        let make = || {
            // The sandbox's root user traverses the first directory and owns the second.
            for (folder, mode) in [(self.folder, 0o711), (&upper, 0o755)] {
                std::fs::create_dir(folder)?;
                std::fs::set_permissions(folder, Permissions::from_mode(mode))?;
            }
            let owner = Some(self.host_base);
            std::os::unix::fs::chown(&upper, owner, owner)
        };
        make().map_err(write_error(upper.as_str()))?;
        Ok(upper)
    }

    fn run_confined(
        &self,
        upper: &Utf8Path,
        what: &'static str,
        argv: &[&str],
    ) -> Result<String, ConfigureError> {
        // The work folder of an overlay belongs to the sandbox's root, so it is re-created.
        let scratch = self.folder.join("work");
        std::fs::create_dir(&scratch).map_err(write_error(scratch.as_str()))?;
        let command = ConfinedCommand {
            root: self.root,
            upper,
            scratch: &scratch,
            argv,
            env: ENVIRONMENT,
            cancel: self.cancel,
        };
        let result = self.confined.run(&command);
        std::fs::remove_dir_all(&scratch).map_err(write_error(scratch.as_str()))?;
        let output = result?;
        let text = String::from_utf8_lossy(&output.output).into_owned();
        tracing::debug!(what, status = output.status, "A sandboxed program exited.");
        if output.status != 0 {
            return Err(ConfigureError::Failed {
                what,
                status: output.status,
                output: last_lines(&text),
            });
        }
        Ok(text)
    }
}

/// Checks that every package is installed. dpkg's exit code alone does not prove that.
fn check_all_installed(tree: &RootTree, output: &str) -> Result<(), ConfigureError> {
    let path = "var/lib/dpkg/status";
    let status = tree.read(path).map_err(write_error(path))?;
    let status = status.as_deref().map(String::from_utf8_lossy);
    let left: Vec<_> = match &status {
        // dpkg rewrites it with the first package.
        None => vec!["all packages".to_owned()],
        Some(status) => ControlStanzas::new(status)
            .filter(|stanza| stanza.get("Status") != Some("install ok installed"))
            .map(|stanza| stanza.get("Package").unwrap_or_default().to_owned())
            .collect(),
    };
    if left.is_empty() {
        return Ok(());
    }
    Err(ConfigureError::Incomplete {
        packages: left.join(", "),
        output: last_lines(output),
    })
}

/// Writes files of the engine's own.
struct ConfigWriter<'a> {
    tree: &'a RootTree,
    modified: i64,
}

impl ConfigWriter<'_> {
    fn file(&self, path: &str, text: &str, mode: u32) -> Result<(), ConfigureError> {
        self.tree
            .write(
                path,
                text.as_bytes(),
                EntryAttributes::root(mode, self.modified),
            )
            .map_err(write_error(path))
    }

    fn link(&self, path: &str, target: &str) -> Result<(), ConfigureError> {
        self.tree
            .link(path, target, self.modified)
            .map_err(write_error(path))
    }
}

fn write_error(path: &str) -> impl FnOnce(io::Error) -> ConfigureError + '_ {
    move |source| ConfigureError::Write {
        path: path.to_owned(),
        source,
    }
}

const MACHINE_ID: &str = "etc/machine-id";
const HOSTS: &str = "127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\n";

const NETWORK: &str = "etc/systemd/network/80-dhcp.network";
const NETWORK_TEXT: &str = "[Match]\nType=ether\nKind=!*\n\n[Network]\nDHCP=yes\n";

/// Without `/run/systemd` the command only creates links. It is skipped if the base has no
/// networkd.
const ENABLE: &str = "if [ -e /usr/lib/systemd/system/systemd-networkd.service ] || \
                      [ -e /lib/systemd/system/systemd-networkd.service ]; then \
                      systemctl enable systemd-networkd.service; fi";

fn last_lines(text: &str) -> String {
    let lines: Vec<_> = text.lines().collect();
    lines[lines.len().saturating_sub(OUTPUT_LINES)..].join("\n")
}
