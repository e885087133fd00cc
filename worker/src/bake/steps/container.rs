//! The sandbox of a Dockerfile's `RUN`: Docker's environment and mounts, of which nothing stays in the
//! layer.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use oast_model::pipeline::{
    ContainerMount, ContainerMountKind, ContainerProcess, CopyFiles, DockerCopy, DockerSource,
    MountAccess,
};
use oast_sandbox::{PlacedFile, SandboxNetwork, SandboxSpec, SecretFile, TmpfsMount};

use super::account;
use super::copy::CopyError;
use super::view::LayerView;

/// The name, in its upper directory, of what [`bind_as_copy`] copies.
pub const BOUND_FILES: &str = "files";
/// The size limit of a `tmpfs` mount that names none.
const TMPFS_BYTES: u64 = 4 << 30;
/// What the sandbox mounts in every root.
const SYSTEM_FOLDERS: [&str; 3] = ["/dev", "/proc", "/sys"];
const RESOLVER: &str = "/etc/resolv.conf";

/// The copy that gives a bind mount its files. It also determines the mount's part of the cache key.
pub fn bind_as_copy(mount: &ContainerMount) -> Option<CopyFiles> {
    let ContainerMountKind::Bind {
        source,
        from,
        context,
        ..
    } = &mount.kind
    else {
        return None;
    };
    let rules = DockerCopy {
        sources: vec![DockerSource::Path(literal_pattern(from))],
        context: context.clone(),
        ..DockerCopy::default()
    };
    Some(CopyFiles {
        source: source.clone(),
        docker: Some(Box::new(rules)),
        ..CopyFiles::new(from, format!("/{BOUND_FILES}"))
    })
}

/// A pattern that matches only this path.
fn literal_pattern(path: &str) -> String {
    let mut pattern = String::new();
    for character in path.chars() {
        match character {
            '*' | '?' | '[' => pattern.extend(['[', '\\', character, ']']),
            _ => pattern.push(character),
        }
    }
    pattern
}

/// Replaces the defaults of a step's sandbox by Docker's. Call it before adding variables.
pub(super) fn apply_docker_defaults(
    spec: &mut SandboxSpec,
    process: &ContainerProcess,
    view: LayerView<'_>,
) -> Result<(), CopyError> {
    let user = process.user.as_deref().unwrap_or("0");
    let account = account::find_account(view.0, user)?;
    // A group after the colon replaces all of the user's groups.
    if !user.contains(':') {
        spec.groups = account::supplementary_groups(view.0, account.uid)?;
    }
    (spec.uid, spec.gid) = (account.uid, account.gid);
    let home = match (account.uid, account.home.as_str()) {
        (0, "" | account::NO_HOME) => "/root",
        (_, home) => home,
    };
    spec.env.retain(|name, _| name == "PATH");
    spec.env.insert("HOME".to_owned(), home.to_owned());
    spec.cwd = PathBuf::from(&process.workdir);
    spec.creates_cwd = true;

    spec.tmpfs.clear();
    for mount in &process.mounts {
        if let ContainerMountKind::Tmpfs { size } = mount.kind {
            spec.tmpfs.push(TmpfsMount {
                target: PathBuf::from(&mount.target),
                mode: 0o1777,
                size_bytes: size.unwrap_or(TMPFS_BYTES),
            });
        }
    }
    let name = &spec.hostname;
    let hosts = format!("127.0.0.1\tlocalhost {name}\n::1\tlocalhost ip6-localhost ip6-loopback\n");
    let mut files = vec![
        ("/etc/hosts", hosts),
        ("/etc/hostname", format!("{name}\n")),
    ];
    if spec.network != SandboxNetwork::Host {
        files.push((RESOLVER, String::new()));
    }
    let access = MountAccess {
        mode: 0o644,
        ..MountAccess::ROOT_FOLDER
    };
    for (target, text) in files {
        spec.placed
            .push(placed_file(target, access, text.into_bytes()));
    }
    Ok(())
}

/// A file in memory that is mounted at `target`.
pub(super) fn placed_file(target: &str, access: MountAccess, data: Vec<u8>) -> PlacedFile {
    PlacedFile {
        file: SecretFile {
            target: PathBuf::from(target),
            mode: access.mode,
            data,
        },
        uid: access.uid,
        gid: access.gid,
    }
}

/// The paths that the sandbox creates only to mount something on them.
#[derive(Debug, Default)]
pub(super) struct MountPoints(BTreeSet<String>);

impl MountPoints {
    /// Resolves the symbolic links in the targets of all mounts, and notes which the image lacks.
    pub fn resolve(spec: &mut SandboxSpec, view: LayerView<'_>) -> Result<MountPoints, CopyError> {
        let mut fixed: Vec<PathBuf> = SYSTEM_FOLDERS.map(PathBuf::from).to_vec();
        fixed.push(PathBuf::from(RESOLVER));
        let binds = spec.binds.iter_mut().map(|bind| &mut bind.target);
        let tmpfs = spec.tmpfs.iter_mut().map(|tmpfs| &mut tmpfs.target);
        let placed = spec.placed.iter_mut().map(|placed| &mut placed.file.target);
        let mut missing = BTreeSet::new();
        for target in binds.chain(tmpfs).chain(placed).chain(&mut fixed) {
            let real = view.real_path(&target.to_string_lossy())?;
            if real.is_empty() {
                return Err(CopyError::Path {
                    path: "/".to_owned(),
                    why: "cannot be the target of a mount; specify a directory, or set WORKDIR"
                        .to_owned(),
                });
            }
            let lacking = with_ancestors(&real).filter(|path| view.at(path).is_none());
            missing.extend(lacking.map(str::to_owned));
            *target = Path::new("/").join(&real);
        }
        // The working directory stays, even if it is empty.
        let workdir = view.real_path(&spec.cwd.to_string_lossy())?;
        for path in with_ancestors(&workdir) {
            missing.remove(path);
        }
        Ok(MountPoints(missing))
    }

    /// Removes those that are still empty from the upper directory of a step that has ended.
    pub fn remove_from(&self, upper: &Path) -> io::Result<()> {
        for path in self.0.iter().rev() {
            // The step may have replaced a directory by a link to anywhere on this machine.
            let mut above = path
                .match_indices('/')
                .map(|(end, _)| upper.join(&path[..end]));
            if !above.all(|folder| folder.symlink_metadata().is_ok_and(|found| found.is_dir())) {
                continue;
            }
            let point = upper.join(path);
            match point.symlink_metadata() {
                Ok(found) if found.is_file() && found.len() == 0 => fs::remove_file(&point)?,
                Ok(found) if found.is_dir() && fs::read_dir(&point)?.next().is_none() => {
                    fs::remove_dir(&point)?;
                }
                _ => {}
            }
        }
        Ok(())
    }
}

fn with_ancestors(path: &str) -> impl Iterator<Item = &str> {
    let above = path.match_indices('/').map(move |(end, _)| &path[..end]);
    above.chain([path])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_empty_mount_points_are_removed_and_no_link_is_followed() {
        let folder = tempfile::tempdir().unwrap();
        let (upper, outside) = (folder.path().join("upper"), folder.path().join("outside"));
        for path in ["proc", "run/secrets", "root/.cache/pip", "root/.cache/kept"] {
            fs::create_dir_all(upper.join(path)).unwrap();
        }
        fs::write(upper.join("run/secrets/token"), "").unwrap();
        fs::create_dir_all(outside.join("point")).unwrap();
        std::os::unix::fs::symlink(&outside, upper.join("moved")).unwrap();
        let targets = [
            "proc",
            "run/secrets/token",
            "root/.cache/pip",
            "moved/point",
        ];
        let points = targets.into_iter().flat_map(with_ancestors);

        let points = MountPoints(points.map(str::to_owned).collect());
        points.remove_from(&upper).unwrap();

        for gone in ["proc", "run", "root/.cache/pip"] {
            assert!(!upper.join(gone).exists(), "{gone}");
        }
        assert!(upper.join("root/.cache/kept").exists());
        assert!(outside.join("point").exists());
    }

    #[test]
    fn the_source_of_a_bind_mount_is_no_pattern() {
        let pattern = literal_pattern("[id]*.js");
        assert!(oast_dockerfile::matches_name(&pattern, "[id]*.js"));
        assert!(!oast_dockerfile::matches_name(&pattern, "index.js"));
    }
}
