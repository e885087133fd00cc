//! Maps a failed system call to one concrete fix.

use std::fs;
use std::path::Path;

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
        "newuidmap" => "sudo apt install uidmap".into(),
        "subordinate ids" => {
            format!("sudo usermod --add-subuids 100000-165535 --add-subgids 100000-165535 {}", machine.user)
        }
        "data folder" => "choose a writable directory with --data-dir DIR".into(),
        "disk" => "free up space there, or choose another file system with --data-dir DIR".into(),
        "overlay" if !denied => format!(
            "the data directory is on {}, which does not support overlays; choose ext4, xfs or \
             btrfs with --data-dir DIR",
            machine.file_system
        ),
        _ if machine.container => container_fix(machine.root),
        _ if denied && machine.apparmor_restricts && !machine.root => apparmor_fix(&machine.exe),
        "id map" if machine.root => {
            "give the container or user namespace 65,536 IDs (for example podman run \
             --userns=host)".into()
        }
        "id map" => "check that newuidmap and newgidmap are setuid root: sudo apt install --reinstall uidmap".into(),
        _ if machine.root => "run Oast outside this restricted environment (see the failing call \
            above)".into(),
        _ => format!("run as root: sudo {} quickstart (you will still own the files)", machine.exe),
    }
}

/// On Ubuntu 24.04 and later, the user namespaces of unconfined programs have no capabilities. A
/// profile grants them to this binary only.
fn apparmor_fix(exe: &str) -> String {
    format!(
        "AppArmor blocks user namespaces for programs without a profile. Either run\n  \
         sudo {exe} quickstart\n\
         or allow this binary:\n  \
         sudo tee /etc/apparmor.d/oast >/dev/null <<'END'\n\
         abi <abi/4.0>,\n\
         include <tunables/global>\n\
         profile oast \"{exe}\" flags=(unconfined) {{\n  \
         userns,\n  \
         include if exists <local/oast>\n\
         }}\n\
         END\n  \
         sudo apparmor_parser -r /etc/apparmor.d/oast"
    )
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
                .contains("sudo /opt/oast quickstart")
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
            text.contains("profile oast \"/opt/oast\" flags=(unconfined) {\n  userns,"),
            "{text}"
        );
        let root = HostFacts {
            root: true,
            ..ubuntu
        };
        assert!(!suggest_fix(&root, "root", &fault(libc::EACCES)).contains("AppArmor"));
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
