//! Removes build-specific files that package scripts leave in a step's changes, so that images are
//! reproducible.
//!
//! Only the step's own writes are removed. A file that existed before reverts to its previous
//! content.

use std::io;

use oast_artifacts::FIXED_TIME;
use oast_sandbox::root_tree::RootTree;

/// Keeps services from being started while packages are installed.
pub const POLICY: &str = "usr/sbin/policy-rc.d";

const FILES: &[&str] = &[
    POLICY,
    "etc/.pwd.lock",
    "etc/group-",
    "etc/gshadow-",
    "etc/passwd-",
    "etc/shadow-",
    "etc/subgid-",
    "etc/subuid-",
    // The kernel's scripts create these for an initramfs that does not exist.
    "initrd.img",
    "initrd.img.old",
    "vmlinuz.old",
    "var/cache/ldconfig/aux-cache",
    "var/lib/systemd/credential.secret",
    "var/lib/systemd/random-seed",
    "var/log/alternatives.log",
    "var/log/bootstrap.log",
    "var/log/dpkg.log",
];
/// Directories whose programs keep the previous version of a file as `NAME-old`.
const WITH_OLD: &[&str] = &["var/cache/debconf", "var/lib/dpkg"];
const SHADOW: &str = "etc/shadow";
const DAY_SECONDS: i64 = 24 * 60 * 60;

/// Removes the build-specific files from `changes`, the upper directory of an overlay.
pub fn remove_build_files(changes: &RootTree) -> io::Result<()> {
    for path in FILES {
        match changes.remove(path) {
            // A directory with that name is something else, so keep it.
            Err(error) if error.kind() == io::ErrorKind::IsADirectory => {}
            other => other?,
        }
    }
    for folder in WITH_OLD {
        changes.remove_files(folder, |name| name.ends_with("-old"))?;
    }
    if let Some(shadow) = changes.read(SHADOW)? {
        let settled = normalize_shadow(&String::from_utf8_lossy(&shadow));
        if settled.as_bytes() != shadow {
            changes.overwrite(SHADOW, settled.as_bytes())?;
        }
    }
    Ok(())
}

/// The shadow file without password change dates for accounts that have no password.
fn normalize_shadow(shadow: &str) -> String {
    let day = (FIXED_TIME / DAY_SECONDS).to_string();
    let line = |line: &str| {
        let mut fields: Vec<&str> = line.split(':').collect();
        let locked = fields
            .get(1)
            .is_some_and(|hash| hash.starts_with(['*', '!']));
        if let Some(changed) = fields
            .get_mut(2)
            .filter(|changed| locked && !changed.is_empty())
        {
            *changed = &day;
        }
        fields.join(":")
    };
    shadow.split('\n').map(line).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use camino::Utf8Path;

    use oast_sandbox::root_tree::EntryAttributes;

    use super::*;

    #[test]
    fn shadow_dates_are_normalized_only_for_accounts_without_a_password() {
        let text =
            "root:*:20808:0:99999:7:::\napp:!:20808::::::\nann:$y$x:20808::::::\nold:!*:::::::\n";
        assert_eq!(
            normalize_shadow(text),
            "root:*:19723:0:99999:7:::\napp:!:19723::::::\nann:$y$x:20808::::::\nold:!*:::::::\n"
        );
    }

    #[test]
    fn only_noise_is_removed() {
        let folder = tempfile::tempdir().unwrap();
        let root = Utf8Path::from_path(folder.path()).unwrap();
        let tree = RootTree::open(root, rustix::process::getuid().as_raw()).unwrap();
        let own = EntryAttributes::root(0o640, 7);
        for path in [
            "etc/passwd",
            "etc/passwd-",
            "etc/shadow",
            "var/log/dpkg.log/a-folder",
            "var/log/app.log",
            "var/lib/dpkg/status",
            "var/lib/dpkg/status-old",
        ] {
            tree.write(path, b"x:!:20808:", own).unwrap();
        }
        remove_build_files(&tree).unwrap();
        let left = |path| tree.read(path).unwrap().is_some();
        assert!(!left("etc/passwd-") && !left("var/lib/dpkg/status-old"));
        assert!(left("etc/passwd") && left("var/log/app.log") && left("var/lib/dpkg/status"));
        assert!(left("var/log/dpkg.log/a-folder"));
        assert_eq!(tree.read("etc/shadow").unwrap().unwrap(), b"x:!:19723:");
    }
}
