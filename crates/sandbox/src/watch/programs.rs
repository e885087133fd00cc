//! What a command line adds to the system calls that the watch has seen.
//!
//! The calls decide whether a program needs the kernel. Names matter only for programs that give up
//! before their first such call, and for telling a question from a change.

use super::KernelFacility;
use super::process::WRAPPERS;

/// Name prefixes of the devices that a sandbox lacks, below `/dev/`.
const DEVICES: [&str; 13] = [
    "disk/", "dm-", "fuse", "kvm", "loop", "mapper/", "md", "nbd", "net/tun", "nvme", "sd", "vd",
    "xvd",
];
/// Programs whose failure is an answer about a path.
const PROBES: [&str; 26] = [
    "[",
    "awk",
    "blkid",
    "blockdev",
    "cat",
    "df",
    "egrep",
    "file",
    "find",
    "findmnt",
    "fuser",
    "grep",
    "ls",
    "lsblk",
    "mountpoint",
    "readlink",
    "realpath",
    "rm",
    "sed",
    "sg_inq",
    "smartctl",
    "stat",
    "swapoff",
    "test",
    "udevadm",
    "umount",
];
/// Programs that work only on disks. They may get the root's source, which is no device here.
const DISK_TOOLS: [&str; 15] = [
    "cryptsetup",
    "dmsetup",
    "e2label",
    "growpart",
    "kpartx",
    "losetup",
    "lvcreate",
    "lvextend",
    "lvresize",
    "pvresize",
    "resize2fs",
    "tune2fs",
    "xfs_admin",
    "xfs_growfs",
    "zpool",
];
/// Name prefixes of programs that try to put themselves into namespaces. They or their callers
/// go on without.
const SELF_CONFINING: [&str; 6] = [
    "bwrap",
    "chrom",
    "electron",
    "firefox",
    "headless_shell",
    "linux-sandbox",
];
/// Words with which the client of a container engine only reads.
const ENGINE_QUERIES: [&str; 9] = [
    "--help",
    "--version",
    "images",
    "info",
    "inspect",
    "list",
    "ls",
    "ps",
    "version",
];
/// Words with which a firewall command fails because a rule or chain is absent or present.
const FIREWALL_QUERIES: [&str; 17] = [
    "-C",
    "-D",
    "-F",
    "-L",
    "-N",
    "-S",
    "-X",
    "-Z",
    "-nL",
    "--check",
    "--delete",
    "--flush",
    "--list",
    "--new-chain",
    "delete",
    "flush",
    "list",
];
/// Options with which `modprobe` loads nothing.
const MODULE_QUERIES: [&str; 5] = [
    "--remove",
    "--resolve-alias",
    "--show",
    "--show-depends",
    "--showconfig",
];
/// The clients of systemd's services.
const SYSTEMD_CLIENTS: [&str; 8] = [
    "busctl",
    "hostnamectl",
    "localectl",
    "loginctl",
    "networkctl",
    "resolvectl",
    "systemd-run",
    "timedatectl",
];
/// `systemctl` verbs that need a running systemd. Stopping a service that is not running counts as
/// done.
const NEEDS_SYSTEMD: [&str; 7] = [
    "start",
    "restart",
    "reload",
    "reload-or-restart",
    "isolate",
    "is-active",
    "is-system-running",
];

fn command_operands(words: &[String]) -> impl Iterator<Item = &str> {
    let words = words.iter().skip(1).map(String::as_str);
    words.filter(|word| !word.starts_with('-'))
}

fn has_word(words: &[String], candidates: &[&str]) -> bool {
    let mut arguments = words.iter().skip(1);
    arguments.any(|word| candidates.contains(&word.as_str()))
}

/// Whether the arguments hold one of these one-letter options, also within a group.
fn has_letter(words: &[String], letters: &[char]) -> bool {
    let mut groups = words.iter().filter(|word| !word.starts_with("--"));
    groups.any(|word| word.starts_with('-') && word.contains(letters))
}

pub(super) fn is_missing_device(path: &str) -> bool {
    let name = path.strip_prefix("/dev/");
    name.is_some_and(|name| DEVICES.iter().any(|prefix| name.starts_with(prefix)))
}

pub(super) fn is_engine_query(words: &[String]) -> bool {
    // Later words belong to a container's command, as in `docker run IMAGE ls`.
    let mut arguments = words.iter().skip(1).take(2).map(String::as_str);
    !has_word(words, &["run", "exec", "pull"])
        && arguments.any(|word| ENGINE_QUERIES.contains(&word))
}

pub(super) fn is_firewall_query(words: &[String]) -> bool {
    has_word(words, &FIREWALL_QUERIES)
}

pub(super) fn confines_itself(name: &str) -> bool {
    SELF_CONFINING.iter().any(|prefix| name.starts_with(prefix))
}

pub(super) fn is_systemd_client(name: &str) -> bool {
    SYSTEMD_CLIENTS.contains(&name)
}

/// Whether the words are those of a `systemctl` command that needs a running systemd.
pub(super) fn needs_systemd(words: &[String]) -> bool {
    let verb = command_operands(words).next();
    verb.is_some_and(|verb| NEEDS_SYSTEMD.contains(&verb))
}

/// Whether a `systemctl` command enables a unit and also starts it.
pub(super) fn enables_now(words: &[String]) -> bool {
    command_operands(words).next() == Some("enable") && has_word(words, &["--now"])
}

/// The modules that `modprobe` is asked for. It loads their dependencies too.
pub(super) fn requested_modules(words: &[String]) -> Vec<String> {
    let names = command_operands(words).filter(|word| !word.contains(['=', '/']));
    names.map(str::to_owned).collect()
}

/// The mount point of a `mount` command that only changes options.
pub(super) fn remount_target(words: &[String]) -> Option<String> {
    let is_remount = words.iter().any(|word| word.contains("remount"));
    let target = command_operands(words)
        .filter(|word| word.starts_with('/'))
        .last();
    target.filter(|_| is_remount).map(str::to_owned)
}

/// The facility that a failed program needed, if its command line shows that.
pub(super) fn facility_of_failed(name: &str, words: &[String]) -> Option<KernelFacility> {
    let is_unit = |word: &str| word.ends_with(".mount") || word.ends_with(".automount");
    let is_question = has_word(words, &["--help", "--version", "--dry-run"]);
    match name {
        _ if is_question || PROBES.contains(&name) || WRAPPERS.contains(&name) => None,
        "modprobe" | "insmod" => {
            let loads =
                !has_letter(words, &['r', 'n', 'c', 'D', 'R']) && !has_word(words, &MODULE_QUERIES);
            loads.then_some(KernelFacility::Modules)
        }
        "mount" | "systemd-mount" => Some(KernelFacility::Mounts),
        "systemctl" => (needs_systemd(words)
            && !has_word(words, &["is-active"])
            && command_operands(words).any(is_unit))
        .then_some(KernelFacility::Mounts),
        "swapon" => Some(KernelFacility::Swap),
        _ if DISK_TOOLS.contains(&name) => Some(KernelFacility::Devices),
        // It asks a service, whose calls the watch does not see.
        "firewall-cmd" => {
            let changes = ["--add-", "--change-", "--new-", "--remove-", "--set-"];
            let is_change = |word: &String| changes.iter().any(|start| word.starts_with(start));
            words
                .iter()
                .any(is_change)
                .then_some(KernelFacility::Firewall)
        }
        "podman" | "buildah" | "runc" | "crun" | "systemd-nspawn" => {
            (!is_engine_query(words)).then_some(KernelFacility::Containers)
        }
        "tee" if command_operands(words).any(|word| word.starts_with("/proc/sys/")) => {
            Some(KernelFacility::Sysctl)
        }
        _ => command_operands(words)
            .any(is_missing_device)
            .then_some(KernelFacility::Devices),
    }
}

/// The facility that a service provides, by its socket.
pub(super) fn facility_of_socket(path: &str) -> Option<KernelFacility> {
    const ENGINES: [&str; 8] = [
        "/docker.sock",
        "/containerd.sock",
        "/podman.sock",
        "/crio.sock",
        "/cri-dockerd.sock",
        "/buildkitd.sock",
        "/lxd/unix.socket",
        "/incus/unix.socket",
    ];
    if path.ends_with("/snapd.socket") {
        return Some(KernelFacility::Snaps);
    }
    let is_engine = ENGINES.iter().any(|name| path.ends_with(name));
    is_engine.then_some(KernelFacility::Containers)
}

#[cfg(test)]
mod tests {
    use super::KernelFacility::*;
    use super::*;

    fn words(line: &str) -> Vec<String> {
        line.split(' ').map(str::to_owned).collect()
    }

    #[test]
    fn a_failed_modifying_command_counts_and_a_failed_query_does_not() {
        for (line, wanted) in [
            ("modprobe -q dummy", Some(Modules)),
            ("modprobe -qr cramfs", None),
            ("modprobe --dry-run cramfs", None),
            ("modprobe --quiet --show-depends virtio", None),
            ("udevadm info --name /dev/vda", None),
            ("mount -o loop tools.iso /mnt", Some(Mounts)),
            ("systemctl start srv-data.mount", Some(Mounts)),
            ("systemctl is-active tmp.mount", None),
            ("systemctl start web", None),
            ("mkfs.ext4 -F /dev/sdc1", Some(Devices)),
            ("tune2fs -c 0 overlay", Some(Devices)),
            ("firewall-cmd --permanent --add-port=80/tcp", Some(Firewall)),
            ("firewall-cmd --query-port=80/tcp", None),
            ("test -b /dev/sdc", None),
            ("sudo test -b /dev/sdc", None),
            ("cp a /dev/stdout", None),
            ("podman run busybox ls", Some(Containers)),
            ("podman image inspect busybox", None),
        ] {
            let words = words(line);
            assert_eq!(facility_of_failed(&words[0], &words), wanted, "{line}");
        }
    }

    #[test]
    fn subjects_come_from_the_arguments() {
        let modules = requested_modules(&words("modprobe -a ip_vs bonding mode=1"));
        assert_eq!(modules, ["ip_vs", "bonding"]);
        let target = remount_target(&words("mount -o remount,ro /dev/sda1 /srv"));
        assert_eq!(target.as_deref(), Some("/srv"));
        assert_eq!(remount_target(&words("mount /dev/sda1 /srv")), None);
    }
}
