//! `cargo xtask dist`: builds the release packages in `target/packages`.
//!
//! ```text
//! oast-VERSION-linux-ARCH.tar.gz   binary, units, manual, completions, rules, dashboards, examples
//! oast_VERSION_ARCH.deb            the same, plus a user, its ids and package dependencies
//! oast-VERSION-ARCH.oci.tar        a container image for members and the CLI
//! SHA256SUMS
//! ```
//!
//! They are built with Debian's own tools. The build is reproducible, because timestamps come from
//! the commit.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};

use crate::command::{capture_stdout, is_installed};
use crate::workspace::{CargoProfile, CargoWorkspace};

/// The glibc version of Ubuntu 22.04.
const GLIBC: (u32, u32) = (2, 35);
const MIB: u64 = 1 << 20;
/// Largest binary that is released.
const BINARY_MAX: u64 = 45 * MIB;
/// The packages that workers need in addition to those that `dpkg-shlibdeps` finds.
const DEPENDS: &str = "git, e2fsprogs, gpgv, uidmap, ca-certificates, passwd, mawk | awk";
const MAINTAINER: &str = "The Oast developers <oast@example.invalid>";
const SUMMARY: &str = "build farm that bakes virtual-machine images and rolls them out";
/// Units and related files, with their install directories.
const FILES: [(&str, &str); 6] = [
    ("oast-coordinator.service", "usr/lib/systemd/system"),
    ("oast-worker.service", "usr/lib/systemd/system"),
    ("oast-local-cloud.service", "usr/lib/systemd/system"),
    ("oast-ship.service", "usr/lib/systemd/system"),
    ("oast.sysusers", "usr/lib/sysusers.d/oast.conf"),
    ("oast.tmpfiles", "usr/lib/tmpfiles.d/oast.conf"),
];
const COMPLETIONS: [(&str, &str); 3] = [
    ("bash", "usr/share/bash-completion/completions/oast"),
    ("zsh", "usr/share/zsh/vendor-completions/_oast"),
    ("fish", "usr/share/fish/vendor_completions.d/oast.fish"),
];

/// Makes the packages, and the container image if this user can; `--image` requires it. `--binary
/// FILE` packs an existing binary, by default without the image. `--any-size` accepts a binary
/// over `BINARY_MAX`.
pub fn run(workspace: &CargoWorkspace, args: &[&str]) -> Result<bool> {
    let (mut binary, mut image) = (None, None);
    let mut size_max = BINARY_MAX;
    let mut args = args.iter();
    while let Some(arg) = args.next() {
        match *arg {
            "--binary" => binary = args.next().map(PathBuf::from),
            "--image" => image = Some(true),
            "--no-image" => image = Some(false),
            "--any-size" => size_max = u64::MAX,
            _ => bail!("usage: dist [--binary FILE] [--any-size] [--image | --no-image]"),
        }
    }
    // Check before the build, which takes minutes.
    let wants_image = image.unwrap_or_else(|| binary.is_none());
    let obstacle = image_obstacle()?.filter(|_| wants_image);
    if let (Some(true), Some(obstacle)) = (image, &obstacle) {
        bail!("cannot build the container image: {obstacle}");
    }
    let is_release = binary.is_none();
    let binary = match binary {
        Some(binary) => fs::canonicalize(&binary).with_context(|| binary.display().to_string())?,
        None => workspace
            .build_binaries(CargoProfile::Release, &["oast"])?
            .join("oast"),
    };
    let out = workspace.target.join("packages");
    let _ = fs::remove_dir_all(&out);
    fs::create_dir_all(&out)?;
    let package = PackageTree::of(workspace, &out, &binary, is_release)?;
    package.check(size_max)?;
    let mut packages = vec![package.tarball()?, package.deb()?];
    match obstacle {
        Some(obstacle) => println!("dist: the container image is left out: {obstacle}"),
        None if wants_image => packages.push(package.image()?),
        None => {}
    }
    let names = packages.iter().filter_map(|path| path.file_name());
    let sums = capture_stdout(Command::new("sha256sum").args(names).current_dir(&out))?;
    fs::write(out.join("SHA256SUMS"), &sums)?;
    fs::remove_dir_all(&package.root)?;
    println!("dist: in {}\n{}", out.display(), sums.trim());
    Ok(true)
}

/// Why the container image cannot be built here.
fn image_obstacle() -> Result<Option<String>> {
    if capture_stdout(Command::new("id").arg("-u"))?.trim() != "0" {
        return Ok(Some("it needs root".to_owned()));
    }
    let mut tools = ["mmdebstrap", "umoci"].into_iter();
    let missing = tools.find(|tool| !is_installed(tool));
    Ok(missing.map(|tool| format!("{tool} is missing: apt-get install {tool}")))
}

/// The most recently built Debian package.
pub fn latest_debian_package(workspace: &CargoWorkspace) -> Result<PathBuf> {
    let packages = fs::read_dir(workspace.target.join("packages"))?.flatten();
    let mut packages = packages.map(|entry| entry.path());
    let package = packages.find(|path| path.extension().is_some_and(|end| end == "deb"));
    package.context("there is no package")
}

/// The package contents, in their installed layout.
struct PackageTree {
    out: PathBuf,
    root: PathBuf,
    source: PathBuf,
    version: String,
    /// The architecture, by its Debian name.
    arch: String,
    /// The commit's time, in seconds since 1970.
    time: String,
    /// Whether to spend half a minute on stronger compression.
    small: bool,
}

impl PackageTree {
    fn of(
        workspace: &CargoWorkspace,
        out: &Path,
        binary: &Path,
        small: bool,
    ) -> Result<PackageTree> {
        let own = workspace
            .packages
            .iter()
            .find(|package| package.name == "oast");
        let version = own.context("there is no package `oast`")?.version.clone();
        let time = capture_stdout(
            Command::new("git")
                .args(["log", "-1", "--format=%ct"])
                .current_dir(&workspace.root),
        );
        let package = PackageTree {
            out: out.to_owned(),
            root: out.join("root"),
            source: workspace.root.join("deploy/package"),
            small,
            version,
            arch: capture_stdout(Command::new("dpkg").arg("--print-architecture"))?
                .trim()
                .to_owned(),
            // Use zero if there is no Git history, as in a source archive.
            time: time.map_or_else(|_| "0".to_owned(), |time| time.trim().to_owned()),
        };
        package.lay_out(&workspace.root, binary)?;
        Ok(package)
    }

    /// Returns a file's path in the tree, creating its directory.
    fn place(&self, path: &str) -> Result<PathBuf> {
        let path = self.root.join(path);
        fs::create_dir_all(path.parent().context("a file is in a folder")?)?;
        Ok(path)
    }

    fn lay_out(&self, source: &Path, binary: &Path) -> Result<()> {
        let oast = self.place("usr/bin/oast")?;
        capture_stdout(Command::new("strip").arg("-o").arg(&oast).arg(binary))?;
        fs::set_permissions(&oast, fs::Permissions::from_mode(0o755))?;
        for (name, to) in FILES {
            let to = match to.ends_with(".conf") {
                true => to.to_owned(),
                false => format!("{to}/{name}"),
            };
            fs::copy(self.source.join(name), self.place(&to)?)?;
        }
        let manual = self.place("usr/share/man/man1/oast.1")?;
        let manual = manual.parent().context("it is in a folder")?;
        capture_stdout(Command::new(&oast).arg("man").arg(manual))?;
        let pages = fs::read_dir(manual)?.flatten().map(|entry| entry.path());
        capture_stdout(Command::new("gzip").arg("-9n").args(pages))?;
        for (shell, to) in COMPLETIONS {
            let script = capture_stdout(Command::new(&oast).args(["completion", shell]))?;
            fs::write(self.place(to)?, script)?;
        }
        for (from, to) in [
            ("deploy/prometheus", "usr/share/oast/prometheus"),
            ("deploy/grafana", "usr/share/oast/grafana"),
            ("deploy/package/config", "usr/share/oast/examples/config"),
            ("examples/web", "usr/share/oast/examples/web"),
            ("examples/hello", "usr/share/oast/examples/hello"),
            ("LICENSE", "usr/share/doc/oast/copyright"),
            ("README.md", "usr/share/doc/oast/README.md"),
            ("CHANGELOG.md", "usr/share/doc/oast/changelog"),
        ] {
            let to = self.place(to)?;
            capture_stdout(Command::new("cp").arg("-r").arg(source.join(from)).arg(to))?;
        }
        capture_stdout(
            Command::new("gzip")
                .arg("-9n")
                .arg(self.root.join("usr/share/doc/oast/changelog")),
        )?;
        Ok(())
    }

    /// Rejects a binary that is too large or that older machines cannot run.
    fn check(&self, most: u64) -> Result<()> {
        let oast = self.root.join("usr/bin/oast");
        let size = fs::metadata(&oast)?.len();
        let mib = |bytes: u64| format!("{}.{:02} MiB", bytes >> 20, ((bytes % MIB) * 100) >> 20);
        ensure!(
            size <= most,
            "the stripped binary has {}, more than the limit of {}; `--any-size` packs it anyway",
            mib(size),
            mib(most)
        );
        println!("dist: the stripped binary has {}", mib(size));
        // The loader checks these version references. Some of them belong to no symbol.
        let headers = capture_stdout(Command::new("objdump").arg("-p").arg(&oast))?;
        let missing = unsupported_glibc_versions(&headers);
        ensure!(
            missing.is_empty(),
            "the binary needs {}, which glibc {}.{} of Ubuntu 22.04 lacks: `objdump -T` lists the functions; build it with the default linker, without `-z pack-relative-relocs`",
            missing.join(", "),
            GLIBC.0,
            GLIBC.1
        );
        Ok(())
    }

    fn tarball(&self) -> Result<PathBuf> {
        let name = format!("oast-{}-linux-{}", self.version, self.arch);
        let to = self.out.join(format!("{name}.tar.gz"));
        capture_stdout(
            self.tar(&to)
                .arg(format!("--transform=s,^\\.,{name},"))
                .arg("."),
        )?;
        Ok(to)
    }

    /// A tar command with reproducible output.
    fn tar(&self, to: &Path) -> Command {
        let mut tar = Command::new("tar");
        tar.args(["--sort=name", "--owner=0", "--group=0", "--numeric-owner"])
            .arg(format!("--mtime=@{}", self.time))
            .args(["-I", if self.small { "gzip -9n" } else { "gzip -1n" }])
            .arg("-cf")
            .arg(to)
            .arg("-C")
            .arg(&self.root);
        tar
    }

    fn deb(&self) -> Result<PathBuf> {
        let control = self.root.join("DEBIAN");
        fs::create_dir_all(&control)?;
        for script in ["postinst", "prerm", "postrm"] {
            let to = control.join(script);
            fs::copy(self.source.join(script), &to)?;
            fs::set_permissions(&to, fs::Permissions::from_mode(0o755))?;
        }
        let libraries = self.libraries()?;
        let size = capture_stdout(
            Command::new("du")
                .args(["-sk", "--exclude=DEBIAN"])
                .arg(&self.root),
        )?;
        let size = size.split_whitespace().next().unwrap_or("0");
        let text = format!(
            "Package: oast\nVersion: {}\nArchitecture: {}\nMaintainer: {MAINTAINER}\nInstalled-Size: {size}\n\
             Depends: {libraries}, {DEPENDS}\nRecommends: apparmor\nSuggests: qemu-system-x86, ovmf, qemu-utils\n\
             Section: admin\nPriority: optional\nDescription: {SUMMARY}\n A push to Git becomes a tested, signed machine image, and the image\n becomes the running fleet. \
             This package has members, workers and the\n command line; `man oast` is the manual.\n",
            self.version, self.arch
        );
        fs::write(control.join("control"), text)?;
        let to = self
            .out
            .join(format!("oast_{}_{}.deb", self.version, self.arch));
        capture_stdout(
            Command::new("dpkg-deb")
                .args([
                    "--root-owner-group",
                    if self.small { "-Zxz" } else { "-Zgzip" },
                ])
                .args(["-z", if self.small { "6" } else { "1" }, "--build"])
                .arg(&self.root)
                .arg(&to)
                .env("SOURCE_DATE_EPOCH", &self.time),
        )?;
        fs::remove_dir_all(&control)?;
        Ok(to)
    }

    /// The packages of the shared libraries that the binary needs.
    fn libraries(&self) -> Result<String> {
        ensure!(
            is_installed("dpkg-shlibdeps"),
            "dpkg-shlibdeps is missing: apt-get install dpkg-dev"
        );
        // It must run in a package's source directory.
        let source = self.out.join("source");
        fs::create_dir_all(source.join("debian"))?;
        fs::write(
            source.join("debian/control"),
            "Source: oast\nPackage: oast\n",
        )?;
        let stdout = capture_stdout(
            Command::new("dpkg-shlibdeps")
                .arg("-O")
                .arg(self.root.join("usr/bin/oast"))
                .current_dir(&source),
        )?;
        fs::remove_dir_all(&source)?;
        let libraries = stdout.trim().strip_prefix("shlibs:Depends=");
        Ok(libraries.context("dpkg-shlibdeps says nothing")?.to_owned())
    }

    /// Builds a container image for members and the CLI. Workers need their own namespaces.
    fn image(&self) -> Result<PathBuf> {
        let (root, layout) = (self.out.join("image-root"), self.out.join("image"));
        capture_stdout(
            Command::new("mmdebstrap")
                .args([
                    "--variant=minbase",
                    "--include=git,ca-certificates",
                    "bookworm",
                ])
                .arg(&root)
                .env("SOURCE_DATE_EPOCH", &self.time),
        )?;
        fs::copy(self.root.join("usr/bin/oast"), root.join("usr/bin/oast"))?;
        // A member runs as this user and needs a writable data folder.
        capture_stdout(
            Command::new("install")
                .args(["-d", "-o", "65532", "-g", "65532"])
                .arg(root.join("var/lib/oast")),
        )?;
        let tag = format!("{}:{}", layout.display(), self.version);
        let umoci = |args: &[&str]| capture_stdout(Command::new("umoci").args(args));
        umoci(&["init", "--layout", &layout.display().to_string()])?;
        umoci(&["new", "--image", &tag])?;
        umoci(&["insert", "--image", &tag, &root.display().to_string(), "/"])?;
        umoci(&[
            "config",
            "--image",
            &tag,
            "--config.entrypoint",
            "/usr/bin/oast",
            "--config.cmd",
            "--help",
            "--config.user",
            "65532:65532",
            "--config.workingdir",
            "/tmp",
        ])?;
        let to = self
            .out
            .join(format!("oast-{}-{}.oci.tar", self.version, self.arch));
        capture_stdout(
            Command::new("tar")
                .arg("-cf")
                .arg(&to)
                .arg("-C")
                .arg(&layout)
                .arg("."),
        )?;
        fs::remove_dir_all(&root)?;
        fs::remove_dir_all(&layout)?;
        Ok(to)
    }
}

/// The version references in the output of `objdump -p` that [`GLIBC`] does not define. Names
/// without a number, such as `GLIBC_ABI_DT_RELR`, are all newer or private.
fn unsupported_glibc_versions(headers: &str) -> Vec<&str> {
    let number = |version: &str| -> Option<(u32, u32)> {
        let mut parts = version.split('.');
        Some((parts.next()?.parse().ok()?, parts.next()?.parse().ok()?))
    };
    let is_unsupported = |word: &&str| {
        let version = word.strip_prefix("GLIBC_");
        version.is_some_and(|version| number(version).is_none_or(|number| number > GLIBC))
    };
    headers.split_whitespace().filter(is_unsupported).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn glibc_versions_that_ubuntu_22_04_lacks_are_found() {
        let supported = "Version References:
  required from libc.so.6:
    0x09691a75 0x00 03 GLIBC_2.2.5
    0x0d696919 0x00 11 GLIBC_2.9
    0x069691b5 0x00 02 GLIBC_2.35
";
        assert_eq!(unsupported_glibc_versions(supported), [""; 0]);
        let newer = format!(
            "{supported}    0x069691b6 0x00 04 GLIBC_2.36\n    0x00fd0e42 0x00 30 GLIBC_ABI_DT_RELR\n"
        );
        assert_eq!(
            unsupported_glibc_versions(&newer),
            ["GLIBC_2.36", "GLIBC_ABI_DT_RELR"]
        );
    }
}
