//! Programs that the suites need from the machine, and the Debian package each comes with.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Result;

use super::apt::AptInstaller;
use crate::command::is_installed;

/// A prerequisite for running a suite in full.
#[derive(Debug)]
pub struct SuiteRequirement {
    /// A program, searched for on PATH and in the sbin directories, or the full path of a file.
    pub what: &'static str,
    /// The Debian and Ubuntu package that has it.
    pub package: &'static str,
    /// What it is for.
    pub why: &'static str,
}

pub const GIT: SuiteRequirement = SuiteRequirement {
    what: "git",
    package: "git",
    why: "pushes are made with it",
};
pub const GIT_LFS: SuiteRequirement = SuiteRequirement {
    what: "git-lfs",
    package: "git-lfs",
    why: "pushes large files as people do",
};
pub const UIDMAP: SuiteRequirement = SuiteRequirement {
    what: "newuidmap",
    package: "uidmap",
    why: "maps a range of user ids, so that an ordinary user can bake",
};
pub const E2FSPROGS: SuiteRequirement = SuiteRequirement {
    what: "debugfs",
    package: "e2fsprogs",
    why: "makes, patches and checks the ext4 file system of an image",
};
pub const QEMU_IMG: SuiteRequirement = SuiteRequirement {
    what: "qemu-img",
    package: "qemu-utils",
    why: "an independent judge of the disk formats we write",
};
pub const QEMU: SuiteRequirement = SuiteRequirement {
    what: "qemu-system-x86_64",
    package: "qemu-system-x86",
    why: "boots a baked disk",
};
pub const OVMF: SuiteRequirement = SuiteRequirement {
    what: "/usr/share/OVMF/OVMF_CODE_4M.fd",
    package: "ovmf",
    why: "the firmware that the booted disk is started by",
};
pub const ISOLINUX: SuiteRequirement = SuiteRequirement {
    what: "/usr/lib/ISOLINUX/isolinux.bin",
    package: "isolinux",
    why: "starts the disc of a small installer",
};
/// The loader's package only recommends this one, so it is missing if recommended packages are not
/// installed.
pub const SYSLINUX: SuiteRequirement = SuiteRequirement {
    what: "/usr/lib/syslinux/modules/bios/ldlinux.c32",
    package: "syslinux-common",
    why: "is what that loader loads first",
};
pub const XORRISO: SuiteRequirement = SuiteRequirement {
    what: "xorriso",
    package: "xorriso",
    why: "writes that disc",
};
pub const IP: SuiteRequirement = SuiteRequirement {
    what: "ip",
    package: "iproute2",
    why: "makes the networks of members that are cut off from each other",
};
pub const SSH: SuiteRequirement = SuiteRequirement {
    what: "ssh",
    package: "openssh-client",
    why: "logs in to the emulated machine that follows the README",
};
pub const NSPAWN: SuiteRequirement = SuiteRequirement {
    what: "systemd-nspawn",
    package: "systemd-container",
    why: "runs hosts with a systemd of their own, on which a farm is installed",
};
pub const MMDEBSTRAP: SuiteRequirement = SuiteRequirement {
    what: "mmdebstrap",
    package: "mmdebstrap",
    why: "makes their root file system",
};
pub const SHLIBDEPS: SuiteRequirement = SuiteRequirement {
    what: "dpkg-shlibdeps",
    package: "dpkg-dev",
    why: "says what the package depends on",
};
pub const NFT: SuiteRequirement = SuiteRequirement {
    what: "nft",
    package: "nftables",
    why: "cuts them off, one direction at a time",
};

pub const OPENSSL: SuiteRequirement = SuiteRequirement {
    what: "openssl",
    package: "openssl",
    why: "verifies a signed checksum",
};
pub const TINYPROXY: SuiteRequirement = SuiteRequirement {
    what: "tinyproxy",
    package: "tinyproxy-bin",
    why: "acts as a company's proxy",
};
pub const POSTGRESQL: SuiteRequirement = SuiteRequirement {
    what: "pg_createcluster",
    package: "postgresql",
    why: "is the database that fleets share",
};
pub const MARIADB: SuiteRequirement = SuiteRequirement {
    what: "/usr/sbin/mariadbd",
    package: "mariadb-server-core",
    why: "is WordPress's database",
};
pub const MARIADB_CLIENT: SuiteRequirement = SuiteRequirement {
    what: "mariadb",
    package: "mariadb-client-core",
    why: "creates its users",
};

pub const PYTHON: SuiteRequirement = SuiteRequirement {
    what: "python3",
    package: "python3-venv",
    why: "runs the tools of others that judge our attestations and the simulated Azure",
};

pub const JQ: SuiteRequirement = SuiteRequirement {
    what: "jq",
    package: "jq",
    why: "the page of examples/azure uses it",
};

pub const NPM: SuiteRequirement = SuiteRequirement {
    what: "npm",
    package: "npm",
    why: "installs Azurite, which judges uploads of disk images, and what judges pages, API and schemas",
};

pub const CHROMIUM: SuiteRequirement = SuiteRequirement {
    what: "/usr/lib/chromium/chromium",
    package: "chromium",
    why: "opens the pages as people do",
};

pub const PACKER: SuiteRequirement = SuiteRequirement {
    what: "packer",
    package: "packer",
    why: "judges how its expressions are evaluated here",
};

/// Only `cargo xtask record packer` needs it, so it is not in [`ALL`].
pub const ANSIBLE: SuiteRequirement = SuiteRequirement {
    what: "ansible-community",
    package: "ansible",
    why: "runs plays for Packer, with the community's collections",
};

pub const SKOPEO: SuiteRequirement = SuiteRequirement {
    what: "skopeo",
    package: "skopeo",
    why: "pushes container images, and judges how they are pulled",
};
pub const HTPASSWD: SuiteRequirement = SuiteRequirement {
    what: "htpasswd",
    package: "apache2-utils",
    why: "hashes the password of a container registry",
};
pub const BUSYBOX: SuiteRequirement = SuiteRequirement {
    what: "/usr/share/doc/busybox-static/copyright",
    package: "busybox-static",
    why: "is the system of small container images",
};
pub const MUSL: SuiteRequirement = SuiteRequirement {
    what: "musl-gcc",
    package: "musl-tools",
    why: "builds the stand-in for Alpine",
};

pub const NETAVARK: SuiteRequirement = SuiteRequirement {
    what: "/usr/lib/podman/netavark",
    package: "netavark",
    why: "buildah does not start without it",
};

pub const WINE: SuiteRequirement = SuiteRequirement {
    what: "wine",
    package: "wine",
    why: "runs the client for Windows",
};
pub const MINGW: SuiteRequirement = SuiteRequirement {
    what: "x86_64-w64-mingw32-gcc",
    package: "gcc-mingw-w64-x86-64-win32",
    why: "compiles its C code, and has its C runtime",
};

impl SuiteRequirement {
    fn present(&self) -> bool {
        match self.what.starts_with('/') {
            true => Path::new(self.what).exists(),
            false => is_installed(self.what),
        }
    }
}

/// The requirements of all suites.
pub const ALL: &[&SuiteRequirement] = &[
    &GIT,
    &GIT_LFS,
    &UIDMAP,
    &E2FSPROGS,
    &QEMU_IMG,
    &QEMU,
    &OVMF,
    &ISOLINUX,
    &SYSLINUX,
    &XORRISO,
    &IP,
    &SSH,
    &NFT,
    &PYTHON,
    &JQ,
    &NPM,
    &CHROMIUM,
    &PACKER,
    &NSPAWN,
    &MMDEBSTRAP,
    &SHLIBDEPS,
    &OPENSSL,
    &TINYPROXY,
    &SKOPEO,
    &HTPASSWD,
    &BUSYBOX,
    &MUSL,
    &NETAVARK,
    &POSTGRESQL,
    &MARIADB,
    &MARIADB_CLIENT,
    &WINE,
    &MINGW,
];

/// The name in `needs` for everything that `oast_registry::testing` uses.
pub const REGISTRY: &str = "registry";

/// Replaces [`REGISTRY`] with its packages.
pub fn expand(names: &mut Vec<String>) {
    if let Some(index) = names.iter().position(|name| name == REGISTRY) {
        "docker-registry".clone_into(&mut names[index]);
        let packages = [&SKOPEO, &HTPASSWD, &OPENSSL, &BUSYBOX, &MUSL];
        names.extend(packages.map(|need| need.package.to_owned()));
    }
}

/// The requirement that this Debian package provides.
pub fn package(name: &str) -> Option<&'static SuiteRequirement> {
    ALL.iter().copied().find(|need| need.package == name)
}

/// Installs missing requirements if that is allowed, and returns those still missing.
pub fn provide(needed: &[&'static SuiteRequirement]) -> Result<Vec<String>> {
    let needs: BTreeMap<&str, &'static SuiteRequirement> =
        needed.iter().map(|need| (need.package, *need)).collect();
    let absent =
        |needs: &BTreeMap<&str, &'static SuiteRequirement>| -> Vec<&'static SuiteRequirement> {
            needs
                .values()
                .copied()
                .filter(|need| !need.present())
                .collect()
        };
    let missing = absent(&needs);
    if missing.is_empty() {
        return Ok(Vec::new());
    }
    for need in &missing {
        println!(
            "test: {} is not here; package {}: {}",
            need.what, need.package, need.why
        );
    }
    match AptInstaller::allowed() {
        Ok(mut apt) => {
            let packages: Vec<&str> = missing.iter().map(|need| need.package).collect();
            if let Err(error) = apt.install_together(&packages) {
                println!("test: they cannot be installed together: {error:#}");
            }
            for need in absent(&needs) {
                if let Err(error) = apt.install(need.package) {
                    println!("test: {} cannot be installed: {error:#}", need.package);
                }
            }
        }
        Err(why) => println!("test: not installing anything: {why}"),
    }
    let still: Vec<String> = absent(&needs)
        .iter()
        .map(|need| format!("{} (package {})", need.what, need.package))
        .collect();
    for what in &still {
        println!("test: going on without {what}; tests that need it skip themselves");
    }
    Ok(still)
}
