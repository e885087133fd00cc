//! Maps a failed system call to one concrete fix.

use std::fs;
use std::path::Path;

use oast_platform::packages::{HostPackage, install_advice};

use crate::isolate::SyscallError;

const APPARMOR: &str = "/proc/sys/kernel/apparmor_restrict_unprivileged_userns";
const USERNS_CLONE: &str = "/proc/sys/kernel/unprivileged_userns_clone";
const MAX_USERNS: &str = "/proc/sys/user/max_user_namespaces";

/// Facts about the machine, read once so that choosing a fix is a pure function.
#[derive(Debug, Clone, Default)]
pub struct HostFacts {
    /// The binary that will run the farm.
    pub exe: String,
    pub user: String,
    pub root: bool,
    pub container: bool,
    pub apparmor_restricts: bool,
    pub userns_clone_off: bool,
    pub no_user_namespaces: bool,
    pub file_system: String,
    /// How this host installs `newuidmap`.
    pub uidmap_advice: String,
    /// The text of `/etc/subuid` and `/etc/subgid`.
    pub subordinate_ids: String,
}

impl HostFacts {
    /// `root` and `user` are the caller's, before any namespace.
    pub fn read(user: String, root: bool, data: &Path) -> Self {
        let is = |path: &str, value: &str| {
            fs::read_to_string(path).is_ok_and(|text| text.trim() == value)
        };
        let exe = std::env::current_exe().map(|path| path.display().to_string());
        Self {
            exe: exe.unwrap_or_else(|_unreadable| "oast".into()),
            user,
            root,
            container: Path::new("/.dockerenv").exists()
                || Path::new("/run/.containerenv").exists(),
            apparmor_restricts: is(APPARMOR, "1"),
            userns_clone_off: is(USERNS_CLONE, "0"),
            no_user_namespaces: is(MAX_USERNS, "0"),
            file_system: file_system(data),
            uidmap_advice: install_advice(&[HostPackage::Uidmap]),
            subordinate_ids: ["/etc/subuid", "/etc/subgid"]
                .map(|file| fs::read_to_string(file).unwrap_or_default())
                .join("\n"),
        }
    }
}

/// The fix for a fault of the named check.
pub fn suggest_fix(machine: &HostFacts, check: &str, fault: &SyscallError) -> String {
    let denied = matches!(fault.errno, libc::EPERM | libc::EACCES);
    if machine.no_user_namespaces || fault.errno == libc::ENOSPC && check == "namespaces" {
        return "sudo sysctl -w user.max_user_namespaces=15000".into();
    }
    if denied && machine.userns_clone_off && !machine.root {
        return "sudo sysctl -w kernel.unprivileged_userns_clone=1".into();
    }
    match check {
        "newuidmap" => machine.uidmap_advice.clone(),
        "subordinate ids" => {
            let (range, user) = (free_id_range(&machine.subordinate_ids), &machine.user);
            format!("sudo usermod --add-subuids {range} --add-subgids {range} {user}")
        }
        "data folder" => "choose a writable directory with --data-dir DIR".into(),
        "disk" => "free up space there, or choose another file system with --data-dir DIR".into(),
        "overlay" if !denied => format!(
            "the data directory is on {}, which does not support overlays; choose ext4, xfs or \
             btrfs with --data-dir DIR",
            machine.file_system
        ),
        _ if machine.container => container_fix(machine.root),
        // `newuidmap` reports a denial only as text.
        _ if (denied || check == "id map") && machine.apparmor_restricts && !machine.root => {
            apparmor_fix(&machine.exe)
        }
        "id map" if machine.root => {
            "give the container or user namespace 65,536 IDs (for example podman run \
             --userns=host)"
                .into()
        }
        "id map" => "newuidmap and newgidmap must be setuid root: reinstall their package".into(),
        _ if machine.root => "run Oast outside this restricted environment (see the failing call \
            above)"
            .into(),
        _ => format!(
            "run as root: sudo -E {} quickstart",
            shell_word(&machine.exe)
        ),
    }
}

/// The fix for a host on which this process cannot create control groups.
pub fn control_group_fix(machine: &HostFacts) -> String {
    match machine.root {
        true => "mount a writable cgroup2 hierarchy on /sys/fs/cgroup".into(),
        false => format!("sudo -E {} quickstart", shell_word(&machine.exe)),
    }
}

/// On Ubuntu 24.04 and later, the user namespaces of unconfined programs have no capabilities. A
/// profile grants them to this binary only.
fn apparmor_fix(exe: &str) -> String {
    let profile = format!("abi <abi/4.0>, profile oast \"{exe}\" flags=(unconfined) {{ userns, }}");
    format!(
        "AppArmor blocks user namespaces for programs without a profile. Allow this binary:\n\
         echo {} | sudo tee /etc/apparmor.d/oast | sudo apparmor_parser -r",
        shell_word(&profile)
    )
}

/// Quotes a word of a suggested command, if a shell would otherwise change it.
pub fn shell_word(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/._-=:".contains(c);
    match !word.is_empty() && word.chars().all(is_plain) {
        true => word.to_owned(),
        false => format!("'{}'", word.replace('\'', r"'\''")),
    }
}

/// 65,536 subordinate IDs above those of all other users.
fn free_id_range(assigned: &str) -> String {
    let ends = assigned.lines().filter_map(|line| {
        let mut numbers = line.split(':').skip(1).map(str::parse::<u32>);
        Some(u64::from(numbers.next()?.ok()?) + u64::from(numbers.next()?.ok()?))
    });
    let first = ends.fold(100_000, u64::max);
    format!("{first}-{}", first + 65_535)
}

fn container_fix(root: bool) -> String {
    let flags = "--security-opt seccomp=unconfined --security-opt apparmor=unconfined \
                 --security-opt systempaths=unconfined";
    if root {
        format!(
            "start the container with: docker run --cap-add SYS_ADMIN --cap-add NET_ADMIN {flags} ..."
        )
    } else {
        format!("start the container with: docker run {flags} ... (or run as root in it)")
    }
}

/// The directory's file system, for the message.
fn file_system(folder: &Path) -> String {
    let Ok(folder) = folder.canonicalize() else {
        return "an unknown file system".into();
    };
    let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    mounts
        .lines()
        .filter_map(|line| {
            let mut words = line.split(' ').skip(1);
            Some((words.next()?, words.next()?))
        })
        .filter(|(place, _)| folder.starts_with(place))
        .max_by_key(|(place, _)| place.len())
        .map_or_else(
            || "an unknown file system".into(),
            |(_, kind)| kind.to_owned(),
        )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fault(errno: i32) -> SyscallError {
        SyscallError {
            call: "unshare".into(),
            path: None,
            errno,
            detail: None,
        }
    }

    fn machine() -> HostFacts {
        HostFacts {
            exe: "/opt/oast".into(),
            user: "ana".into(),
            uidmap_advice: "sudo apt install uidmap".into(),
            ..HostFacts::default()
        }
    }

    #[test]
    fn each_known_obstacle_has_its_own_fix() {
        let plain = machine();
        assert_eq!(
            suggest_fix(&plain, "newuidmap", &fault(0)),
            "sudo apt install uidmap"
        );
        assert!(suggest_fix(&plain, "subordinate ids", &fault(0)).ends_with("100000-165535 ana"));
        assert!(
            suggest_fix(&plain, "namespaces", &fault(libc::ENOSPC)).contains("max_user_namespaces")
        );
        assert!(
            suggest_fix(&plain, "namespaces", &fault(libc::EPERM))
                .contains("sudo -E /opt/oast quickstart")
        );
        let fat = HostFacts {
            file_system: "vfat".into(),
            ..machine()
        };
        assert!(suggest_fix(&fat, "overlay", &fault(libc::EINVAL)).contains("vfat"));
    }

    #[test]
    fn ubuntu_gets_a_profile_for_this_binary() {
        let ubuntu = HostFacts {
            apparmor_restricts: true,
            ..machine()
        };
        let text = suggest_fix(&ubuntu, "root", &fault(libc::EACCES));
        assert!(
            text.contains("profile oast \"/opt/oast\" flags=(unconfined) { userns, }' | sudo"),
            "{text}"
        );
        let root = HostFacts {
            root: true,
            ..ubuntu
        };
        assert!(!suggest_fix(&root, "root", &fault(libc::EACCES)).contains("AppArmor"));
    }

    #[test]
    fn suggested_ids_belong_to_no_other_user() {
        assert_eq!(free_id_range("bo:100000:65536\n\n"), "165536-231071");
    }

    #[test]
    fn a_path_stays_one_word_of_a_command() {
        assert_eq!(shell_word("/ana's code/oast"), r"'/ana'\''s code/oast'");
    }

    #[test]
    fn a_container_gets_its_flags() {
        let docker = HostFacts {
            container: true,
            root: true,
            ..machine()
        };
        let text = suggest_fix(&docker, "proc", &fault(libc::EPERM));
        assert!(
            text.contains("--cap-add SYS_ADMIN") && text.contains("systempaths=unconfined"),
            "{text}"
        );
    }
}
