//! The configuration with which an image repeats a kernel operation at every boot.

use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};

use super::{KernelFacility, settings};

/// Files, and directories of files, by what they configure.
const MODULES: [&str; 6] = [
    "etc/modules",
    "etc/modules-load.d",
    "lib/modules-load.d",
    "usr/lib/modules-load.d",
    "usr/local/lib/modules-load.d",
    "etc/initramfs-tools/modules",
];
const SYSCTL: [&str; 6] = [
    "etc/sysctl.conf",
    "etc/sysctl.d",
    "lib/sysctl.d",
    "usr/lib/sysctl.d",
    "usr/local/lib/sysctl.d",
    "etc/ufw/sysctl.conf",
];
/// Files that can write to any path at boot.
const STARTUP: [&str; 6] = [
    "usr/lib/tmpfiles.d",
    "etc/tmpfiles.d",
    "etc/rc.local",
    "etc/systemd/system",
    "etc/sysfs.conf",
    "etc/sysfs.d",
];
/// Longer files are read up to this size.
const FILE_BYTES: u64 = 1 << 20;

/// What an image does at boot, as the lines of its configuration without comments.
#[derive(Debug)]
pub(super) struct BootConfiguration {
    modules: Vec<String>,
    settings: Vec<PathBuf>,
    fstab: Vec<String>,
    startup: Vec<String>,
}

impl BootConfiguration {
    pub fn read(root: &Path) -> BootConfiguration {
        let sysctl = read_config_lines(root, &SYSCTL).join("\n");
        let settings = settings::sysctl_assignments(&sysctl).map(|(path, _)| path);
        BootConfiguration {
            modules: read_config_lines(root, &MODULES),
            settings: settings.collect(),
            fstab: read_config_lines(root, &["etc/fstab"]),
            startup: read_config_lines(root, &STARTUP),
        }
    }

    /// Whether the image loads this module, makes this setting, enables this swap file, or has
    /// options for this mount point.
    pub fn repeats(&self, facility: KernelFacility, subject: &str) -> bool {
        let has = |lines: &[String], field: usize, is_it: &dyn Fn(&str) -> bool| {
            let mut fields = lines.iter().map(|line| line.split_whitespace().nth(field));
            fields.any(|field| field.is_some_and(is_it))
        };
        let is_path = |field: &str| Path::new(field) == Path::new(subject);
        let at_startup = |text: &str| self.startup.iter().any(|line| line.contains(text));
        match facility {
            KernelFacility::Modules => has(&self.modules, 0, &|name| {
                name.replace('-', "_") == subject.replace('-', "_")
            }),
            KernelFacility::Sysctl => {
                let matches = |pattern: &PathBuf| is_match(pattern, Path::new(subject));
                self.settings.iter().any(matches) || at_startup(subject.trim_start_matches("/sys/"))
            }
            KernelFacility::Swap => {
                has(&self.fstab, 0, &is_path) || at_startup(&format!("What={subject}"))
            }
            KernelFacility::Mounts => has(&self.fstab, 1, &is_path),
            _ => false,
        }
    }
}

/// Compares two settings. A component of the first may end in `*`.
fn is_match(pattern: &Path, path: &Path) -> bool {
    let is_equal = |(pattern_part, part): (&std::ffi::OsStr, &std::ffi::OsStr)| match pattern_part
        .as_encoded_bytes()
        .strip_suffix(b"*")
    {
        Some(prefix) => part.as_encoded_bytes().starts_with(prefix),
        None => pattern_part == part,
    };
    pattern.iter().count() == path.iter().count() && pattern.iter().zip(path).all(is_equal)
}

fn read_config_lines(root: &Path, places: &[&str]) -> Vec<String> {
    let mut all = Vec::new();
    for place in places {
        let path = root.join(place);
        let files: Vec<PathBuf> = match fs::read_dir(&path) {
            Ok(entries) => entries
                .filter_map(|entry| Some(entry.ok()?.path()))
                // systemd reads only these from its `.d` directories.
                .filter(|file| !place.ends_with(".d") || file.extension() == Some("conf".as_ref()))
                .collect(),
            Err(_) => vec![path],
        };
        for file in files.iter().filter(|file| file.is_file()) {
            let mut bytes = Vec::new();
            // An unreadable file configures nothing.
            let _ =
                fs::File::open(file).and_then(|file| file.take(FILE_BYTES).read_to_end(&mut bytes));
            let text = String::from_utf8_lossy(&bytes);
            let lines = text.lines().map(str::trim);
            all.extend(
                lines
                    .filter(|line| !line.starts_with('#'))
                    .map(str::to_owned),
            );
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::KernelFacility::*;
    use super::*;

    #[test]
    fn only_what_a_boot_would_read_counts() {
        let root = tempfile::tempdir().unwrap();
        for (path, text) in [
            ("etc/modules-load.d/net.conf", "br-netfilter\n# dummy\n"),
            ("etc/modules-load.d/notes.txt", "bonding\n"),
            (
                "etc/sysctl.d/9.conf",
                "vm.swappiness = 1\nnet.ipv4.conf.*.rp_filter=2\n",
            ),
            ("etc/sysctl.conf", "#vm.overcommit_memory=1\n"),
            (
                "etc/tmpfiles.d/thp.conf",
                "w /sys/kernel/mm/x - - - - never\n",
            ),
            (
                "etc/fstab",
                "/swap none swap sw 0 0\nproc /proc proc hidepid=2 0 0\n",
            ),
        ] {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        let boot = BootConfiguration::read(root.path());
        for (facility, subject, wanted) in [
            (Modules, "br_netfilter", true),
            (Modules, "dummy", false),
            (Modules, "bonding", false),
            (Sysctl, "/proc/sys/vm/swappiness", true),
            (Sysctl, "/proc/sys/net/ipv4/conf/lo/rp_filter", true),
            (Sysctl, "/proc/sys/vm/overcommit_memory", false),
            (Sysctl, "/sys/kernel/mm/x", true),
            (Swap, "/swap", true),
            (Swap, "/proc", false),
            (Mounts, "/proc/", true),
            (Devices, "/swap", false),
        ] {
            assert_eq!(boot.repeats(facility, subject), wanted, "{subject}");
        }
    }
}
