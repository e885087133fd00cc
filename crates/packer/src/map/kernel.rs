//! Finds commands that need a kernel of their own.
//!
//! The sandbox detects them by their system calls. This only reads a script for the usual ones, so
//! that `lint` and `explain` can warn before a bake.

use oast_model::pipeline::KernelOperationKind;

use super::mapper::BuildMapper;
use super::script::simple_commands;
use crate::problem::TemplateProblem;
use crate::syntax::HclSpan;

/// Parts of the arguments of a `mount` that works in a booted step.
const POSSIBLE_MOUNTS: [&str; 8] = [
    "bind", "devpts", "make-", "overlay", "proc", "remount", "sysfs", "tmpfs",
];
const DISKS: [&str; 6] = [
    "/dev/disk/",
    "/dev/mapper/",
    "/dev/nvme",
    "/dev/sd",
    "/dev/vd",
    "/dev/xvd",
];

/// Configuration of an installed system that Oast's distribution bases do not read, with its replacement.
const UNREAD_PATHS: [(&str, &str); 2] = [
    (
        "/etc/network/interfaces",
        "configure systemd-networkd in /etc/systemd/network",
    ),
    (
        "/etc/grub.d",
        "set kernel arguments in /etc/default/grub, or use a disk image as the base",
    ),
];

/// Warns about each kind of kernel operation in a script, and about boot configuration that would
/// have no effect. `owner` names the script.
pub(super) fn warn_about_kernel_use(
    mapper: &mut BuildMapper<'_>,
    span: HclSpan,
    script: &str,
    owner: &str,
) {
    if mapper.on_azure {
        return;
    }
    let is_used = |path: &str| {
        let mut lines = script.lines().map(str::trim_start);
        lines.any(|line| !line.starts_with('#') && line.contains(path))
    };
    let has_disk_base = mapper.has_disk_base;
    for (path, hint) in UNREAD_PATHS
        .iter()
        .filter(|(path, _)| !has_disk_base && is_used(path))
    {
        let message = format!(
            "{owner} uses {path}, which has no effect in a base that Oast builds from packages"
        );
        let problem = TemplateProblem::refused(span, message).hint(*hint);
        mapper.problems.push(problem.warning());
    }
    for (program, kind) in kernel_operations(script) {
        let message = match kind {
            KernelOperationKind::Firewall => format!(
                "`{program}` in {owner} needs its own firewall, so the step will fail \
                 unless the worker can boot the image and the image's kernel has the required \
                 modules"
            ),
            KernelOperationKind::Mounts => format!(
                "`{program}` in {owner} needs a kernel of its own, so the step will fail unless \
                 it is a bind mount, a remount or an in-memory file system"
            ),
            _ => format!("`{program}` in {owner} needs a kernel of its own, so the step will fail"),
        };
        let hint = format!(
            "do this at boot, bake with `engine: azure-vm`, or list `{}` in `bake.ignoreKernelOperations`",
            kind.as_str()
        );
        let problem = TemplateProblem::refused(span, message).hint(hint);
        mapper.problems.push(problem.warning());
    }
}

/// The first program of each kind of operation that the script does not also configure for the boot.
fn kernel_operations(script: &str) -> Vec<(&str, KernelOperationKind)> {
    let mut operations: Vec<(&str, KernelOperationKind)> = Vec::new();
    for (program, arguments) in simple_commands(script) {
        if let Some(kind) = kind_of(program, &arguments)
            && !is_configured(script, kind)
            && operations.iter().all(|(_, known)| *known != kind)
        {
            operations.push((program, kind));
        }
    }
    operations
}

fn kind_of(program: &str, arguments: &[&str]) -> Option<KernelOperationKind> {
    use KernelOperationKind::*;
    let has = |words: &[&str]| arguments.iter().any(|word| words.contains(word));
    let has_part = |parts: &[&str]| {
        let holds = |word: &&str| parts.iter().any(|part| word.contains(part));
        arguments.iter().any(holds)
    };
    let has_operand = arguments.iter().any(|word| !word.starts_with(['-', '>']));
    let sets_key = |word: &&str| {
        word.contains('=') && !word.starts_with(['-', '"']) && !word.starts_with("net.")
    };
    let writes = program == "tee" || has_part(&[">"]);
    let (kind, is_used) = match program {
        "modprobe" | "insmod" => (Modules, has_operand && !has(&["-r", "-n", "--remove"])),
        "sysctl" => (Sysctl, arguments.iter().any(sets_key)),
        "echo" | "printf" | "tee" => (
            Sysctl,
            writes
                && arguments.last().is_some_and(|file| {
                    let file = file.trim_start_matches('>');
                    (file.starts_with("/proc/sys/") || file.starts_with("/sys/"))
                        && !file.contains("/net/")
                        && !file.ends_with("drop_caches")
                }),
        ),
        "swapon" => (Swap, has_operand),
        "mount" => (Mounts, has_operand && !has_part(&POSSIBLE_MOUNTS)),
        "losetup" | "kpartx" | "dmsetup" => (Devices, has_operand),
        "mknod" => (Devices, has(&["b", "c"])),
        "cryptsetup" | "fdisk" | "growpart" | "parted" | "pvcreate" | "resize2fs" | "sgdisk" => {
            (Devices, has_part(&DISKS))
        }
        _ if program.starts_with("mkfs") => (Devices, has_part(&DISKS)),
        "iptables" | "ip6tables" | "iptables-restore" | "nft" => (Firewall, !has(&["--version"])),
        "ufw" => (Firewall, has(&["enable"])),
        "buildah" | "crictl" | "ctr" | "docker" | "docker-compose" | "kubeadm" | "nerdctl"
        | "podman" => (
            Containers,
            has(&["build", "create", "import", "load", "pull", "run", "up"]),
        ),
        "snap" => (Snaps, has(&["install", "refresh", "remove"])),
        "chattr" => (Attributes, has_part(&["+i", "+a"])),
        _ => return None,
    };
    is_used.then_some(kind)
}

fn is_configured(script: &str, kind: KernelOperationKind) -> bool {
    let files: &[&str] = match kind {
        KernelOperationKind::Modules => &["/etc/modules"],
        KernelOperationKind::Sysctl => &["/etc/sysctl", "/etc/tmpfiles.d"],
        KernelOperationKind::Swap => &["/etc/fstab"],
        _ => &[],
    };
    files.iter().any(|file| script.contains(file))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(script: &str) -> String {
        let all = kernel_operations(script).into_iter();
        let all = all.map(|(program, kind)| format!("{program} {}", kind.as_str()));
        all.collect::<Vec<String>>().join(", ")
    }

    #[test]
    fn each_kind_is_named_once_with_its_program() {
        for (script, wanted) in [
            ("sudo modprobe ip_vs\nmodprobe bonding", "modprobe modules"),
            ("sysctl -w vm.swappiness=1 || true", "sysctl sysctl"),
            ("echo never > /sys/kernel/mm/x", "echo sysctl"),
            ("echo 1 | sudo tee /proc/sys/vm/x", "tee sysctl"),
            (
                "mkfs.xfs /dev/sdc && mount /dev/sdc /srv",
                "mkfs.xfs devices, mount mounts",
            ),
            ("ufw --force enable", "ufw firewall"),
            ("for i in a b; do docker pull $i; done", "docker containers"),
            (
                "snap install hello; chattr +i /etc/hosts",
                "snap snaps, chattr attributes",
            ),
        ] {
            assert_eq!(found(script), wanted, "{script}");
        }
    }

    #[test]
    fn supported_or_persisted_kernel_operations_get_no_warning() {
        for script in [
            "echo ip_vs > /etc/modules-load.d/a.conf\nmodprobe ip_vs",
            "swapon /swap\necho '/swap none swap sw' >> /etc/fstab",
            "sysctl --system; sysctl -w net.ipv4.ip_forward=1; swapoff -a",
            "mount -t tmpfs none /mnt; mount | grep -q /srv",
            "echo 3 > /proc/sys/vm/drop_caches",
            "docker --version; mkfs.ext4 /srv/disk.img",
        ] {
            assert_eq!(found(script), "", "{script}");
        }
    }
}
