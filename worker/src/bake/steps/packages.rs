//! `packages`: installed by the image's own apt, from files that the engine fetched and verified.

use oast_model::pipeline::{PackagesStep, RunStep, StepNetwork};
use oast_sandbox::BindMount;

use super::run::StepMounts;

/// The sandbox path of sources, lists and package files.
const APT: &str = "/run/oast-apt";

/// Checks explicitly, because the shell's own error would not suggest a fix.
const NEEDED: &str = "command -v apt-get >/dev/null || \
     { echo 'the image has no apt-get: packages are for Debian and Ubuntu; use run' >&2; exit 1; }\n";

/// No service starts while packages are installed (101: forbidden by policy). `noise` removes it.
const QUIET: &str = "policy=/usr/sbin/policy-rc.d\n\
     [ -e $policy ] || { printf '#!/bin/sh\\nexit 101\\n' > $policy; chmod 755 $policy; }\n";

/// The command that prints which files apt will need.
pub fn print_uris(packages: &PackagesStep) -> RunStep {
    let apt = apt_script(packages);
    offline_step(format!(
        "{NEEDED}{apt} -qq --print-uris -y install -- {}\n",
        package_arguments(packages)
    ))
}

/// The command that installs from the fetched files.
pub fn install_command(packages: &PackagesStep) -> RunStep {
    let apt = apt_script(packages);
    offline_step(format!(
        "{QUIET}{apt} -q -y --no-download install -- {}\n",
        package_arguments(packages)
    ))
}

/// The mounts for both commands: the directory with apt's sources, lists and files.
pub fn apt_mounts(folder: &camino::Utf8Path) -> StepMounts {
    StepMounts {
        binds: vec![BindMount::writable(folder.as_std_path(), APT)],
        ..StepMounts::default()
    }
}

fn offline_step(command: String) -> RunStep {
    RunStep {
        network: StepNetwork::None,
        ..RunStep::new(command)
    }
}

/// Package names without version, suite or architecture suffixes.
pub fn bare_names(packages: &PackagesStep) -> impl Iterator<Item = String> {
    let names = packages.install.iter();
    names.filter_map(|name| name.split(['=', '/', ':']).next().map(str::to_owned))
}

/// Valid package names contain no shell metacharacters.
fn package_arguments(packages: &PackagesStep) -> String {
    let quoted = packages.install.iter().map(|name| format!("'{name}'"));
    quoted.collect::<Vec<_>>().join(" ")
}

fn apt_script(packages: &PackagesStep) -> String {
    let recommends = packages.recommends;
    let options = [
        format!("Dir::Etc::SourceList={APT}/etc/apt/sources.list"),
        format!("Dir::Etc::SourceParts={APT}/etc/apt/sources.list.d"),
        format!("Dir::State::Lists={APT}/var/lib/apt/lists"),
        format!("Dir::Cache={APT}/cache"),
        format!("Dir::Log={APT}/cache/archives/log"),
        // The sandbox's root is not the machine's root.
        "APT::Sandbox::User=root".to_owned(),
        format!("APT::Install-Recommends={recommends}"),
        "Acquire::Languages=none".to_owned(),
        // Identify the requested files by a strong digest.
        "Acquire::ForceHash=SHA256".to_owned(),
        "Dpkg::Use-Pty=0".to_owned(),
        "Dpkg::Options::=--force-confold".to_owned(),
        "Dpkg::Options::=--force-unsafe-io".to_owned(),
        format!("Dpkg::Options::=--log={APT}/cache/archives/log/dpkg.log"),
    ];
    let options = options.iter().map(|option| format!(" -o {option}"));
    format!("apt-get{}", options.collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn download_and_install_commands_use_the_same_packages_and_options() {
        let packages = PackagesStep {
            install: vec!["jq".to_owned(), "curl=7.88.1-10".to_owned()],
            recommends: false,
        };
        for run in [print_uris(&packages), install_command(&packages)] {
            assert!(run.command.contains("install -- 'jq' 'curl=7.88.1-10'\n"));
            assert!(run.command.contains("-o APT::Install-Recommends=false"));
            assert_eq!(run.network, StepNetwork::None);
        }
    }
}
