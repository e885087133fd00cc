//! The packages that a farm needs, in the terms of the host's own package manager.

use std::fs;

/// A package with programs that a farm runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostPackage {
    Git,
    Gpgv,
    E2fsprogs,
    Uidmap,
}

#[derive(Clone, Copy, Debug)]
enum HostInstaller {
    Apt,
    Dnf,
    Pacman,
    Zypper,
}

impl HostPackage {
    /// Its name in Debian, which messages also use.
    pub fn name(self) -> &'static str {
        self.name_for(HostInstaller::Apt)
    }

    fn name_for(self, installer: HostInstaller) -> &'static str {
        match (self, installer) {
            (Self::Git, _) => "git",
            (Self::E2fsprogs, _) => "e2fsprogs",
            (Self::Gpgv, HostInstaller::Apt) => "gpgv",
            // Its package differs between releases, and dnf accepts a file.
            (Self::Gpgv, HostInstaller::Dnf) => "/usr/bin/gpgv",
            (Self::Gpgv, HostInstaller::Pacman) => "gnupg",
            (Self::Gpgv, HostInstaller::Zypper) => "gpg2",
            (Self::Uidmap, HostInstaller::Apt) => "uidmap",
            (Self::Uidmap, HostInstaller::Dnf) => "shadow-utils",
            (Self::Uidmap, HostInstaller::Pacman | HostInstaller::Zypper) => "shadow",
        }
    }
}

/// The shell command that installs these packages here. `None` on an unknown distribution.
pub fn install_command(packages: &[HostPackage], with_sudo: bool) -> Option<String> {
    let release = fs::read_to_string("/etc/os-release")
        .or_else(|_| fs::read_to_string("/usr/lib/os-release"));
    command_for(&release.ok()?, packages, with_sudo)
}

/// The fix for missing packages.
pub fn install_advice(packages: &[HostPackage]) -> String {
    install_command(packages, true).unwrap_or_else(|| {
        let names: Vec<&str> = packages.iter().map(|package| package.name()).collect();
        format!("install {} with your package manager", names.join(", "))
    })
}

fn command_for(os_release: &str, packages: &[HostPackage], with_sudo: bool) -> Option<String> {
    let lines = os_release.lines();
    let values = lines.filter_map(|line| {
        line.strip_prefix("ID=")
            .or_else(|| line.strip_prefix("ID_LIKE="))
    });
    let mut ids = values.flat_map(|value| value.split([' ', '"', '\'']));
    let installer = ids.find_map(|id| match id {
        "debian" | "ubuntu" => Some(HostInstaller::Apt),
        "fedora" | "rhel" => Some(HostInstaller::Dnf),
        "arch" => Some(HostInstaller::Pacman),
        "suse" | "opensuse" => Some(HostInstaller::Zypper),
        _ => None,
    })?;
    let names: Vec<&str> = packages
        .iter()
        .map(|package| package.name_for(installer))
        .collect();
    let (sudo, names) = (if with_sudo { "sudo " } else { "" }, names.join(" "));
    Some(match installer {
        // A new host has no package lists, and one broken source must not stop the installation.
        HostInstaller::Apt => format!("{sudo}apt update; {sudo}apt install {names}"),
        HostInstaller::Dnf => format!("{sudo}dnf install {names}"),
        HostInstaller::Pacman => format!("{sudo}pacman -S --needed {names}"),
        HostInstaller::Zypper => format!("{sudo}zypper install {names}"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_distribution_and_its_derivatives_get_their_own_package_manager() {
        let packages = [HostPackage::Gpgv, HostPackage::Uidmap];
        for (release, expected) in [
            (
                "ID=pop\nID_LIKE=\"ubuntu debian\"",
                Some("sudo apt update; sudo apt install gpgv uidmap"),
            ),
            (
                "VERSION_ID=42\nID=fedora",
                Some("sudo dnf install /usr/bin/gpgv shadow-utils"),
            ),
            (
                "ID=manjaro\nID_LIKE=arch",
                Some("sudo pacman -S --needed gnupg shadow"),
            ),
            (
                "ID=\"sles\"\nID_LIKE=\"suse\"",
                Some("sudo zypper install gpg2 shadow"),
            ),
            ("ID=nixos", None),
        ] {
            assert_eq!(command_for(release, &packages, true).as_deref(), expected);
        }
        let as_root = command_for("ID=fedora", &[HostPackage::Git], false);
        assert_eq!(as_root.as_deref(), Some("dnf install git"));
    }
}
