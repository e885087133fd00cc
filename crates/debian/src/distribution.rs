//! The distributions that the engine knows by name, as data.
//!
//! The host names below are the public Debian and Ubuntu archives. An image has them in its own
//! package sources, and a bake falls back to them ([`super::locate`]).

/// A distribution, whatever its release.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DistributionFamily {
    Debian,
    Ubuntu,
}

impl DistributionFamily {
    /// The name in lower case.
    pub fn name(self) -> &'static str {
        match self {
            Self::Debian => "debian",
            Self::Ubuntu => "ubuntu",
        }
    }

    /// The archive's public keys as a binary keyring. `keys/README.md` explains how to update them.
    pub fn archive_keys(self) -> &'static [u8] {
        match self {
            Self::Debian => include_bytes!("../keys/debian-archive-keyring.gpg"),
            Self::Ubuntu => include_bytes!("../keys/ubuntu-archive-keyring.gpg"),
        }
    }
}

/// A distribution release that a pipeline can name in `from:`.
#[derive(Debug, PartialEq, Eq)]
pub struct DistributionRelease {
    /// What the pipeline writes, e.g. `debian-12`.
    pub name: &'static str,
    pub family: DistributionFamily,
    /// The suite that everything is taken from, e.g. `bookworm`.
    pub suite: &'static str,
    /// Additional suites, used if a source carries them.
    pub overlays: &'static [&'static str],
    /// The components to use if a mirror specifies none.
    pub components: &'static [&'static str],
    /// The package sources of the image, unless the pipeline gives its own.
    pub image_sources: &'static [ImageSource],
    /// Packages installed in addition to the essential and required ones.
    pub packages: &'static [&'static str],
    /// Packages preferred among a dependency's alternatives. The root is created with a merged
    /// `/usr`, so the package that converts an old system (and pulls in all of Perl) is
    /// unnecessary.
    pub preferred: &'static [&'static str],
    /// The kernel's package on each architecture, by the machine's Debian architecture name.
    pub kernels: &'static [(&'static str, &'static str)],
    /// Directories of `/` that are links into `/usr`.
    pub merged: &'static [&'static str],
}

/// One deb822 stanza of the image's own package sources.
#[derive(Debug, PartialEq, Eq)]
pub struct ImageSource {
    pub uri: &'static str,
    pub suites: &'static [&'static str],
    pub components: &'static [&'static str],
    /// The keyring, as a path inside the image.
    pub signed_by: &'static str,
}

/// The packages that make a minimal system bootable and able to install packages. As in container
/// images, public CA certificates are left to pipelines (`packages: [ca-certificates]`): the
/// archives are signed and fetched over HTTP, and the certificates' scripts take a third of the
/// configuration time.
pub const SYSTEM_PACKAGES: &[&str] = &[
    "apt",
    "dbus",
    "e2fsprogs",
    "systemd",
    "systemd-resolved",
    "systemd-sysv",
    "udev",
];

/// Ubuntu 22.04 has the resolver inside the `systemd` package.
const PACKAGES_JAMMY: &[&str] = &[
    "apt",
    "dbus",
    "e2fsprogs",
    "systemd",
    "systemd-sysv",
    "udev",
];

const MERGED: &[&str] = &["bin", "sbin", "lib", "lib64"];

const DEBIAN_KEYRING: &str = "/usr/share/keyrings/debian-archive-keyring.gpg";
const UBUNTU_KEYRING: &str = "/usr/share/keyrings/ubuntu-archive-keyring.gpg";

const DEBIAN_KERNELS: &[(&str, &str)] = &[
    ("amd64", "linux-image-cloud-amd64"),
    ("arm64", "linux-image-cloud-arm64"),
];
const UBUNTU_KERNELS: &[(&str, &str)] = &[
    ("amd64", "linux-image-virtual"),
    ("arm64", "linux-image-virtual"),
];

static DISTRIBUTIONS: &[DistributionRelease] = &[
    DistributionRelease {
        name: "debian-12",
        family: DistributionFamily::Debian,
        suite: "bookworm",
        overlays: &["bookworm-updates", "bookworm-security"],
        components: &["main"],
        image_sources: &[
            ImageSource {
                uri: "http://deb.debian.org/debian",
                suites: &["bookworm", "bookworm-updates"],
                components: &["main"],
                signed_by: DEBIAN_KEYRING,
            },
            ImageSource {
                uri: "http://deb.debian.org/debian-security",
                suites: &["bookworm-security"],
                components: &["main"],
                signed_by: DEBIAN_KEYRING,
            },
        ],
        packages: SYSTEM_PACKAGES,
        preferred: &["usr-is-merged"],
        kernels: DEBIAN_KERNELS,
        merged: MERGED,
    },
    DistributionRelease {
        name: "debian-13",
        family: DistributionFamily::Debian,
        suite: "trixie",
        overlays: &["trixie-updates", "trixie-security"],
        components: &["main"],
        image_sources: &[
            ImageSource {
                uri: "http://deb.debian.org/debian",
                suites: &["trixie", "trixie-updates"],
                components: &["main"],
                signed_by: DEBIAN_KEYRING,
            },
            ImageSource {
                uri: "http://deb.debian.org/debian-security",
                suites: &["trixie-security"],
                components: &["main"],
                signed_by: DEBIAN_KEYRING,
            },
        ],
        packages: SYSTEM_PACKAGES,
        preferred: &["usr-is-merged"],
        kernels: DEBIAN_KERNELS,
        merged: MERGED,
    },
    DistributionRelease {
        name: "ubuntu-22.04",
        family: DistributionFamily::Ubuntu,
        suite: "jammy",
        overlays: &["jammy-updates", "jammy-security"],
        components: &["main", "universe"],
        image_sources: &[ImageSource {
            uri: "http://archive.ubuntu.com/ubuntu",
            suites: &["jammy", "jammy-updates", "jammy-security"],
            components: &["main", "universe"],
            signed_by: UBUNTU_KEYRING,
        }],
        packages: PACKAGES_JAMMY,
        preferred: &["usr-is-merged"],
        kernels: UBUNTU_KERNELS,
        merged: MERGED,
    },
    DistributionRelease {
        name: "ubuntu-24.04",
        family: DistributionFamily::Ubuntu,
        suite: "noble",
        overlays: &["noble-updates", "noble-security"],
        components: &["main", "universe"],
        image_sources: &[ImageSource {
            uri: "http://archive.ubuntu.com/ubuntu",
            suites: &["noble", "noble-updates", "noble-security"],
            components: &["main", "universe"],
            signed_by: UBUNTU_KEYRING,
        }],
        packages: SYSTEM_PACKAGES,
        preferred: &["usr-is-merged"],
        kernels: UBUNTU_KERNELS,
        merged: MERGED,
    },
    DistributionRelease {
        name: "ubuntu-26.04",
        family: DistributionFamily::Ubuntu,
        suite: "resolute",
        overlays: &["resolute-updates", "resolute-security"],
        components: &["main", "universe"],
        image_sources: &[ImageSource {
            uri: "http://archive.ubuntu.com/ubuntu",
            suites: &["resolute", "resolute-updates", "resolute-security"],
            components: &["main", "universe"],
            signed_by: UBUNTU_KEYRING,
        }],
        packages: SYSTEM_PACKAGES,
        preferred: &["usr-is-merged"],
        kernels: UBUNTU_KERNELS,
        merged: MERGED,
    },
];

impl DistributionRelease {
    /// Finds a distribution by the name that pipelines use.
    pub fn find(name: &str) -> Option<&'static Self> {
        DISTRIBUTIONS.iter().find(|known| known.name == name)
    }

    /// Every name that [`DistributionRelease::find`] knows, for messages and the schema.
    pub fn names() -> impl Iterator<Item = &'static str> {
        DISTRIBUTIONS.iter().map(|known| known.name)
    }

    /// The kernel's package for an architecture, if the distribution has one.
    pub fn kernel(&self, architecture: &str) -> Option<&'static str> {
        self.kernels
            .iter()
            .find(|(known, _)| *known == architecture)
            .map(|(_, name)| *name)
    }
}

/// Debian's name of the architecture that this program was compiled for.
pub fn native_architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "riscv64" => "riscv64",
        "s390x" => "s390x",
        "powerpc64" => "ppc64el",
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_distribution_has_sources_for_its_own_suites() {
        for name in DistributionRelease::names() {
            let distribution = DistributionRelease::find(name).unwrap();
            let suites: Vec<_> = distribution
                .image_sources
                .iter()
                .flat_map(|source| source.suites)
                .collect();
            assert!(suites.contains(&&distribution.suite), "{name}");
            for overlay in distribution.overlays {
                assert!(suites.contains(&overlay), "{name}: {overlay}");
            }
            assert!(distribution.kernel("amd64").is_some(), "{name}");
        }
        assert!(DistributionRelease::find("debian-3").is_none());
    }
}
