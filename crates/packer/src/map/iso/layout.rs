//! Makes installers use a single ext4 root in a partition or volume, the only layout that steps can
//! modify.
//!
//! Answer files that specify another layout are rewritten, so the disk gets the farm's usual
//! partitions. Disk encryption is rejected instead of silently dropped.

/// Directories that steps write to, which must be on the root file system.
const APART: [&str; 5] = ["/etc", "/home", "/opt", "/usr", "/var"];
/// Kickstart commands that concern disks.
const DISKS: [&str; 11] = [
    "autopart",
    "btrfs",
    "clearpart",
    "ignoredisk",
    "logvol",
    "part",
    "partition",
    "raid",
    "reqpart",
    "volgroup",
    "zerombr",
];
/// Systems whose kickstart neither supports nor needs `reqpart`.
const OLD: [&str; 3] = ["centos-6", "rhel-server-6", "rhel-6"];
/// Appended to the answers for Debian's installer, which uses the last answer to each question.
const PRESEED: &str = "\nd-i partman-auto/method string regular\nd-i partman-auto/expert_recipe string\nd-i partman-auto/choose_recipe select atomic\nd-i partman/default_filesystem string ext4\n";

/// The assessment of the layout that an answer file requests.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum PartitionLayout {
    /// Steps can modify it.
    Fits,
    /// Steps could not modify it, so the answers were rewritten.
    Changed {
        /// The rewritten answers.
        text: String,
        /// The original layout.
        was: String,
    },
    /// The layout is unsupported.
    Refused(String),
}

/// The installation that the answers are for.
#[derive(Debug, Clone, Copy)]
pub(super) struct InstallerTarget<'a> {
    /// The ISO's URL.
    pub(super) disc: &'a str,
    /// The name of the target disk, such as `vda`.
    pub(super) disk: &'a str,
}

/// Checks the layout in an answer file, and rewrites the file if that is enough to fix it.
pub(super) fn check_layout(text: &str, target: InstallerTarget<'_>) -> PartitionLayout {
    let is_kickstart = text.lines().any(|line| {
        let command = line.split_whitespace().next().unwrap_or_default();
        line.starts_with("%packages") || DISKS.contains(&command)
    });
    let is_encrypted = match is_kickstart {
        true => text.contains("--encrypted"),
        false => {
            preseed_answer(text, "partman-auto/method").is_some_and(|method| method == "crypto")
        }
    };
    if is_encrypted {
        return PartitionLayout::Refused("an encrypted disk".to_owned());
    }
    let Some(was) = unsupported_layout(text) else {
        return PartitionLayout::Fits;
    };
    let changed = if is_kickstart {
        replace_kickstart_layout(text, target)
    } else if text.contains("partman-auto/") {
        format!("{}{PRESEED}", text.trim_end())
    } else {
        // Alpine's installer settings.
        ["xfs", "btrfs"]
            .iter()
            .fold(text.to_owned(), |text, system| {
                text.replace(&format!("ROOTFS={system}"), "ROOTFS=ext4")
            })
    };
    let is_preseed = !is_kickstart && text.contains("partman-auto/");
    match is_preseed || unsupported_layout(&changed).is_none() {
        true => PartitionLayout::Changed { text: changed, was },
        false => PartitionLayout::Refused(was),
    }
}

/// The last preseed answer to a question.
fn preseed_answer<'t>(text: &'t str, question: &str) -> Option<&'t str> {
    let answers = text.lines().filter(|line| !line.starts_with('#'));
    let mut answers = answers.filter_map(|line| line.split_once(question));
    answers.next_back()?.1.split_whitespace().nth(1)
}

/// The replacement layout for a kickstart: the partitions that the firmware needs, and the root.
fn single_root_layout(target: InstallerTarget<'_>) -> String {
    let (disk, disc) = (target.disk, target.disc.to_lowercase());
    let firmware = match OLD.iter().any(|old| disc.contains(old)) {
        true => "",
        false => "reqpart\n",
    };
    format!(
        "ignoredisk --only-use={disk}\nzerombr\nclearpart --all --initlabel --drives={disk}\n{firmware}part / --fstype=ext4 --size=2048 --grow\n"
    )
}

/// The kickstart with its layout replaced. Its sections, such as scripts, are unchanged.
fn replace_kickstart_layout(text: &str, target: InstallerTarget<'_>) -> String {
    let (mut changed, mut is_inside, mut is_told) = (String::new(), false, false);
    for line in text.lines() {
        if line.starts_with('%') {
            is_inside = !line.starts_with("%end") && !line.starts_with("%include");
        }
        let command = line.split_whitespace().next().unwrap_or_default();
        if is_inside || !DISKS.contains(&command) {
            changed += line;
            changed.push('\n');
        } else if !std::mem::replace(&mut is_told, true) {
            changed += &single_root_layout(target);
        }
    }
    changed
}

/// The requested root layout, if it is not a single ext4 file system.
fn unsupported_layout(text: &str) -> Option<String> {
    for line in text.lines().map(str::trim) {
        let words: Vec<&str> = line.split_whitespace().collect();
        let option = |name: &str| {
            let mut words = words.iter().enumerate();
            words.find_map(|(at, word)| match word.strip_prefix(name)? {
                "" => line.split_whitespace().nth(at + 1),
                rest => rest.strip_prefix('='),
            })
        };
        let system = match words.as_slice() {
            // Without options, all current releases use xfs.
            ["autopart", ..] => match option("--type") {
                None | Some("plain" | "partition" | "lvm") => {
                    Some(option("--fstype").unwrap_or("xfs"))
                }
                other => other,
            },
            ["part" | "partition" | "logvol", "/", ..] => Some(option("--fstype").unwrap_or("xfs")),
            ["btrfs", "/", ..] => Some("btrfs"),
            [_, "partman-auto/method", "string", "regular" | "lvm"] => None,
            [_, "partman-auto/method", "string", other] => Some(*other),
            [_, "partman/default_filesystem", "string", other] => Some(*other),
            // The syntax of Ubuntu's installer.
            ["fstype:" | "name:", system @ ("xfs" | "btrfs" | "zfs")] => Some(*system),
            _ => ["xfs", "btrfs", "f2fs"].into_iter().find(|system| {
                let ways = [format!("ROOTFS={system}"), format!("mkfs.{system}")];
                ways.iter().any(|way| line.contains(way))
            }),
        };
        if let Some(system) = system.filter(|system| *system != "ext4") {
            return Some(system.to_owned());
        }
        let mounted = match words.as_slice() {
            ["part" | "partition" | "logvol", place, ..] => Some(*place),
            _ => line
                .split_once("mountpoint{")
                .and_then(|(_, place)| place.split_whitespace().next()),
        };
        if let Some(place) = mounted.filter(|place| APART.contains(place)) {
            return Some(format!("several file systems (including {place})"));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    const TARGET: InstallerTarget<'_> = InstallerTarget {
        disc: "https://dl.example.com/rocky-9.iso",
        disk: "vda",
    };

    #[test]
    fn the_root_file_system_is_read_from_the_installer_answers() {
        let found = |text: &str| unsupported_layout(text).unwrap_or_default();
        for plain in [
            "part / --size=1 --grow --asprimary --fstype=ext4",
            "part /boot/efi --fstype=efi\npart / --fstype ext4",
            "autopart --type=plain --fstype=ext4",
            "logvol / --vgname=vg0 --fstype=ext4",
            "d-i partman-auto/method string lvm",
            "export ROOTFS=ext4",
        ] {
            assert_eq!(found(plain), "", "{plain}");
        }
        for (text, system) in [
            ("autopart", "xfs"),
            ("autopart --type=thinp --fstype=ext4", "thinp"),
            ("part / --size=1 --grow", "xfs"),
            ("#!/bin/sh\nexport ROOTFS=xfs\n", "xfs"),
            ("    layout:\n      name: zfs\n", "zfs"),
            (
                "logvol / --fstype=ext4 --name=root\nlogvol /var --fstype=ext4 --name=var",
                "several file systems (including /var)",
            ),
        ] {
            assert_eq!(found(text), system, "{text}");
        }
    }

    #[test]
    fn answers_are_served_with_a_layout_that_steps_can_change() {
        let changed = |text: &str| match check_layout(text, TARGET) {
            PartitionLayout::Changed { text, .. } => text,
            other => panic!("{text}: {other:?}"),
        };
        let kickstart = changed(
            "lang en_US\nclearpart --all\npart /boot --size=512\npart pv.0 --grow\nlogvol / --name=root\nreboot\n%packages\n@core\n%end\n%post\npart of a script\n%end\n",
        );
        let wanted = format!(
            "lang en_US\n{}reboot\n%packages\n@core\n%end\n%post\npart of a script\n%end\n",
            single_root_layout(TARGET)
        );
        assert_eq!(kickstart, wanted);
        let old = InstallerTarget {
            disc: "http://mirror.example.com/CentOS-6.6-x86_64-netinstall.iso",
            disk: "sda",
        };
        let old = check_layout("clearpart --all\nautopart\n", old);
        let layout = "ignoredisk --only-use=sda\nzerombr\nclearpart --all --initlabel --drives=sda\npart / --fstype=ext4 --size=2048 --grow\n";
        assert!(matches!(old, PartitionLayout::Changed { text, .. } if text == layout));
        let preseed = "d-i partman-auto/expert_recipe string x :: mountpoint{ /var } .\n";
        assert!(changed(preseed).ends_with(PRESEED));
        assert!(changed("export ROOTFS=xfs\nsetup-disk\n").starts_with("export ROOTFS=ext4\n"));
    }

    #[test]
    fn encrypted_or_unsupported_partition_layouts_are_refused() {
        for text in [
            "autopart --encrypted --passphrase=x\n%packages\n%end\n",
            "d-i partman-auto/method string crypto\n",
            "mkfs.xfs /dev/vda1\n",
        ] {
            assert!(
                matches!(check_layout(text, TARGET), PartitionLayout::Refused(_)),
                "{text}"
            );
        }
        assert_eq!(
            check_layout("d-i partman-auto/method string lvm\n", TARGET),
            PartitionLayout::Fits
        );
    }
}
