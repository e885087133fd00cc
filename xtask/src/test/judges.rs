//! Third-party programs that validate our output, each set in its own environment.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};

use crate::command::{display_command, is_installed, run_to_completion};
use crate::workspace::CargoWorkspace;

/// A set of packages and the tests that use it.
#[derive(Debug)]
pub struct ExternalChecker {
    /// The packages to install, with versions.
    requirements: &'static str,
    /// The package manager.
    installer: PackageInstaller,
    /// The environment, below the target folder. It is also its name in `tests/suites.toml`.
    folder: &'static str,
    /// The variable that gives the tests the location of its programs.
    pub variable: &'static str,
}

/// The package manager for a set of packages.
#[derive(Clone, Copy, Debug)]
enum PackageInstaller {
    /// pip, which installs a requirements file into a virtual environment.
    Pip,
    /// npm, which installs from a `package.json`. Package scripts are not run.
    Npm,
    /// micromamba, which installs one conda-forge package per line.
    Conda,
}

/// Validates SBOMs and signatures.
pub const ATTEST: ExternalChecker = ExternalChecker {
    requirements: "crates/attest/tests/judges/requirements.txt",
    installer: PackageInstaller::Pip,
    folder: "judges",
    variable: "OAST_JUDGES",
};

/// Microsoft's own client validates the simulated cloud.
pub const AZURE: ExternalChecker = ExternalChecker {
    requirements: "tests/azure-sim/tests/sdk/requirements.txt",
    installer: PackageInstaller::Pip,
    folder: "azure-sdk",
    variable: "OAST_AZURE_SDK",
};

/// A later release of that client, for the calls that need a newer API version.
pub const AZURE_RECENT: ExternalChecker = ExternalChecker {
    requirements: "tests/azure-sim/tests/sdk/requirements-recent.txt",
    folder: "azure-sdk-recent",
    variable: "OAST_AZURE_SDK_RECENT",
    ..AZURE
};

/// Microsoft's own emulator validates disk image uploads.
pub const AZURITE: ExternalChecker = ExternalChecker {
    requirements: "crates/azure/tests/azurite/package.json",
    installer: PackageInstaller::Npm,
    folder: "azurite",
    variable: "OAST_AZURITE",
};

/// A real Terraform plans and applies.
pub const TERRAFORM: ExternalChecker = ExternalChecker {
    requirements: "cli/client/tests/terraform/requirements.txt",
    installer: PackageInstaller::Pip,
    folder: "terraform",
    variable: "OAST_TERRAFORM",
};

/// OpenTofu with the azurerm provider, which manages a scale set in the simulated cloud.
pub const OPENTOFU: ExternalChecker = ExternalChecker {
    requirements: "tests/tests/opentofu/packages.txt",
    installer: PackageInstaller::Conda,
    folder: "opentofu",
    variable: "OAST_OPENTOFU",
};

/// A buildah that knows heredocs, which Debian 12's does not.
pub const BUILDAH: ExternalChecker = ExternalChecker {
    requirements: "worker/tests/steps/dockerfiles/packages.txt",
    installer: PackageInstaller::Conda,
    folder: "buildah",
    variable: "OAST_BUILDAH",
};

/// A current Packer, which records what provisioners do in a VM.
pub const PACKER: ExternalChecker = ExternalChecker {
    requirements: "worker/tests/steps/provisioners/packages.txt",
    installer: PackageInstaller::Conda,
    folder: "current-packer",
    variable: "OAST_PACKER",
};

/// A real Git host, which sends webhooks and takes statuses.
pub const GITEA: ExternalChecker = ExternalChecker {
    requirements: "tests/tests/gitea/packages.txt",
    installer: PackageInstaller::Conda,
    folder: "gitea",
    variable: "OAST_GITEA",
};

/// GitHub's description of its API.
pub const GITHUB_API: ExternalChecker = ExternalChecker {
    requirements: "crates/git-host/tests/github_api/package.json",
    installer: PackageInstaller::Npm,
    folder: "github-api",
    variable: "OAST_GITHUB_API",
};

/// A real mail server receives notifications.
pub const MAILPIT: ExternalChecker = ExternalChecker {
    requirements: "tests/tests/notifications/packages.txt",
    installer: PackageInstaller::Conda,
    folder: "mailpit",
    variable: "OAST_MAILPIT",
};

/// The last Packer that includes the Ansible provisioner.
pub const PACKER_ANSIBLE: ExternalChecker = ExternalChecker {
    requirements: "worker/tests/steps/provisioners/packages-ansible.txt",
    folder: "packer-ansible",
    variable: "OAST_PACKER_ANSIBLE",
    ..PACKER
};

/// Tools that users run: a browser driver, `buf`, an editor's language server and a Kusto parser.
pub const TOOLS: ExternalChecker = ExternalChecker {
    requirements: "tests/tests/tools/package.json",
    installer: PackageInstaller::Npm,
    folder: "tools",
    variable: "OAST_TOOLS",
};

/// Google's Python client, which has no prior knowledge of the API, and the schemas of CI systems.
pub const GRPC: ExternalChecker = ExternalChecker {
    requirements: "tests/tests/tools/requirements.txt",
    installer: PackageInstaller::Pip,
    folder: "grpc-client",
    variable: "OAST_GRPC",
};

/// PowerShell, the `tar` of Windows, and .NET, which run what Windows VMs receive.
pub const POWERSHELL: ExternalChecker = ExternalChecker {
    requirements: "tests/tests/windows/packages.txt",
    installer: PackageInstaller::Conda,
    folder: "powershell",
    variable: "OAST_POWERSHELL",
};

/// conda-forge's Rust with its libraries for macOS and Windows, which fit only that compiler.
pub const CROSS_RUST: ExternalChecker = ExternalChecker {
    requirements: "tests/tests/platforms/packages.txt",
    installer: PackageInstaller::Conda,
    folder: "cross-rust",
    variable: "OAST_CROSS_RUST",
};

/// Checks the GitHub workflows.
pub const ACTIONLINT: ExternalChecker = ExternalChecker {
    requirements: ".ci/packages.txt",
    installer: PackageInstaller::Conda,
    folder: "actionlint",
    variable: "OAST_ACTIONLINT",
};

/// The checker with this name.
pub fn checker(name: &str) -> Option<&'static ExternalChecker> {
    let all = [
        &ATTEST,
        &AZURE,
        &AZURE_RECENT,
        &AZURITE,
        &TERRAFORM,
        &OPENTOFU,
        &MAILPIT,
        &BUILDAH,
        &GITEA,
        &GITHUB_API,
        &TOOLS,
        &GRPC,
        &CROSS_RUST,
        &POWERSHELL,
    ];
    all.into_iter().find(|checker| checker.folder == name)
}

/// Records the requirements that the environment was built for; written last.
const STAMP: &str = "requirements.txt";

/// The environment's folder of programs, rebuilt when the requirements have changed.
pub fn provide(workspace: &CargoWorkspace, judge: &ExternalChecker) -> Result<PathBuf> {
    let name = judge.requirements;
    let requirements = workspace.root.join(name);
    let wanted =
        std::fs::read_to_string(&requirements).with_context(|| format!("cannot read {name}"))?;
    let folder = workspace.target.join(judge.folder);
    let stamp = folder.join(STAMP);
    if std::fs::read_to_string(&stamp).is_ok_and(|made| made == wanted) {
        return Ok(programs(judge, &folder));
    }
    match std::fs::remove_dir_all(&folder) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            return Err(error).with_context(|| format!("cannot remove {}", folder.display()));
        }
        _ => {}
    }
    println!("test: judges: installing {name} into {}", folder.display());
    match judge.installer {
        PackageInstaller::Pip => pip(&folder, &requirements)?,
        PackageInstaller::Npm => npm(&folder, &wanted)?,
        PackageInstaller::Conda => conda(&folder, &requirements)?,
    }
    std::fs::write(&stamp, wanted)?;
    Ok(programs(judge, &folder))
}

fn programs(judge: &ExternalChecker, folder: &Path) -> PathBuf {
    match judge.installer {
        PackageInstaller::Pip | PackageInstaller::Conda => folder.join("bin"),
        PackageInstaller::Npm => folder.join("node_modules/.bin"),
    }
}

fn pip(folder: &Path, requirements: &Path) -> Result<()> {
    run(Command::new("python3").args(["-m", "venv"]).arg(folder))?;
    let mut install = Command::new(folder.join("bin/python"));
    install.args([
        "-m",
        "pip",
        "install",
        "--quiet",
        "--disable-pip-version-check",
        // Most of the installed code is never run.
        "--no-compile",
    ]);
    run(install.arg("-r").arg(requirements))
}

fn npm(folder: &Path, wanted: &str) -> Result<()> {
    std::fs::create_dir_all(folder)?;
    std::fs::write(folder.join("package.json"), wanted)?;
    let mut install = Command::new("npm");
    install.args([
        "install",
        "--engine-strict",
        "--ignore-scripts",
        "--no-audit",
        "--no-fund",
        "--loglevel=error",
    ]);
    run(install.current_dir(folder))
}

fn conda(folder: &Path, requirements: &Path) -> Result<()> {
    let installers = ["micromamba", "mamba", "conda"];
    let Some(installer) = installers.into_iter().find(|name| is_installed(name)) else {
        bail!(
            "{} lists conda-forge packages: put micromamba, mamba or conda on PATH",
            requirements.display()
        );
    };
    let mut install = Command::new(installer);
    install.args(["create", "--yes", "--quiet"]);
    install.args(["--override-channels", "--channel", "conda-forge"]);
    install.arg("--prefix").arg(folder);
    run(install.arg("--file").arg(requirements))
}

fn run(command: &mut Command) -> Result<()> {
    println!("test: {}", display_command(command));
    match run_to_completion(command)? {
        true => Ok(()),
        false => bail!("`{}` failed", display_command(command)),
    }
}
