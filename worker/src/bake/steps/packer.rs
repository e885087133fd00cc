//! Runs the user's own Packer from a team image: its arguments, its output and its artifact.
//!
//! Packer runs like a step, in a sandbox whose only network access is the engine's proxy, with a
//! writable copy of the template's directory. Builders that produce a disk file work (qemu, and
//! tools called by `shell-local`), without KVM. That file is the result.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, lchown};

use camino::{Utf8Path, Utf8PathBuf};
use oast_model::pipeline::{PackerBuild, RunStep};
use oast_sandbox::BindMount;

use super::run::StepMounts;

/// The sandbox path of the template's directory.
pub const FOLDER: &str = "/run/packer";
/// Smaller files are not considered disks.
const DISK_MIN: u64 = 1 << 20;

/// Versions 1.6 and older have no `init` and exit with 127.
const SCRIPT: &str = r#"set -e
export HOME=/run/packer-home CHECKPOINT_DISABLE=1 PACKER_CACHE_DIR=/run/packer-cache
mkdir -p "$HOME"
template=$1
shift
case "$template" in *.hcl) packer init "$template" || [ $? -eq 127 ] ;; esac
exec packer build -machine-readable -color=false "$@" "$template"
"#;

/// The command, with the template's folder on this machine at `folder`.
pub fn step_command(build: &PackerBuild, folder: &Utf8Path) -> (RunStep, StepMounts) {
    let template = Utf8Path::new(&build.template).file_name();
    let mut args = vec![template.unwrap_or(&build.template).to_owned()];
    for (name, value) in &build.variables {
        args.extend(["-var".to_owned(), format!("{name}={value}")]);
    }
    let run = RunStep {
        timeout: build.timeout,
        args,
        ..RunStep::new(SCRIPT)
    };
    let mounts = StepMounts {
        binds: vec![BindMount::writable(folder.as_std_path(), FOLDER)],
        reads: Some(ui_text),
        ..StepMounts::default()
    };
    (run, mounts)
}

/// The user-facing text in a line of Packer's machine-readable output: `TIME,TARGET,ui,say,TEXT`.
fn ui_text(line: &[u8]) -> Option<Vec<u8>> {
    let line = String::from_utf8_lossy(line);
    let mut parts = line.splitn(5, ',');
    let (time, _target, kind) = (parts.next()?, parts.next(), parts.next());
    let Some(kind) = kind.filter(|_| time.bytes().all(|byte| byte.is_ascii_digit())) else {
        // Other programs that run alongside Packer do not use this format.
        return Some(line.into_owned().into_bytes());
    };
    let (first, rest) = (
        parts.next().unwrap_or_default(),
        parts.next().unwrap_or_default(),
    );
    let text = match (kind, first) {
        ("ui", _) => rest,
        ("error", text) => text,
        _ => return None,
    };
    let text = text.replace("%!(PACKER_COMMA)", ",").replace("\\r", "");
    Some(text.replace("\\n", "\n").into_bytes())
}

/// Recursively changes a directory's owner to the sandbox's root, and lists its contents.
pub fn chown_tree(folder: &Utf8Path, owner: u32) -> io::Result<BTreeSet<Utf8PathBuf>> {
    let mut files = BTreeSet::new();
    let mut folders = vec![folder.to_owned()];
    while let Some(at) = folders.pop() {
        lchown(&at, Some(owner), Some(owner))?;
        for entry in at.read_dir_utf8()? {
            let entry = entry?;
            let path = entry.path().to_owned();
            match entry.file_type()?.is_dir() {
                true => folders.push(path),
                false => {
                    lchown(&path, Some(owner), Some(owner))?;
                    files.insert(path);
                }
            }
        }
    }
    Ok(files)
}

/// Finds the disk that a build left in `folder`, whose previous contents were `before`.
///
/// # Errors
/// A message that there is no disk, or more than one.
pub fn find_output_disk(
    build: &PackerBuild,
    folder: &Utf8Path,
    before: &BTreeSet<Utf8PathBuf>,
) -> Result<Utf8PathBuf, String> {
    let is_disk = |path: &Utf8Path| {
        let found = fs::symlink_metadata(path);
        found.is_ok_and(|file| file.is_file() && file.size() >= DISK_MIN)
    };
    if let Some(artifact) = &build.artifact {
        let path = folder.join(artifact);
        // Parent directories may be links that the build created.
        let real = [folder, &path].map(|path| path.canonicalize_utf8().unwrap_or_default());
        let inside = real[1].starts_with(&real[0]);
        return match inside && is_disk(&path) {
            true => Ok(path),
            false => Err(format!("it produced no disk at {artifact}")),
        };
    }
    let mut found = Vec::new();
    let mut folders = vec![folder.to_owned()];
    while let Some(at) = folders.pop() {
        for entry in at.read_dir_utf8().into_iter().flatten().flatten() {
            let path = entry.path().to_owned();
            match entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                true => folders.push(path),
                false if !before.contains(&path) && is_disk(&path) => found.push(path),
                false => {}
            }
        }
    }
    found.sort();
    match found.as_slice() {
        [one] => Ok(one.clone()),
        [] => {
            Err("it produced no file that could be a disk; specify it with `artifact`".to_owned())
        }
        several => {
            let names = several
                .iter()
                .filter_map(|path| path.strip_prefix(folder).ok());
            let names: Vec<&str> = names.map(Utf8Path::as_str).collect();
            Err(format!(
                "it produced several files that could be the disk ({}); specify one with `artifact`",
                names.join(", ")
            ))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build(artifact: Option<&str>) -> PackerBuild {
        PackerBuild {
            image: "tools".parse().unwrap(),
            channel: "stable".parse().unwrap(),
            template: "packer/web.pkr.hcl".to_owned(),
            variables: [("size".to_owned(), "a b".to_owned())].into(),
            artifact: artifact.map(str::to_owned),
            timeout: oast_model::pipeline::PACKER_TIMEOUT,
        }
    }

    #[test]
    fn only_ui_messages_of_packers_machine_readable_output_are_shown() {
        let rows = [
            (
                "1600000000,,ui,say,==> qemu: one%!(PACKER_COMMA) two",
                Some("==> qemu: one, two"),
            ),
            (
                "1600000000,qemu,error,no disk\\nat all",
                Some("no disk\nat all"),
            ),
            ("1600000000,qemu,artifact,0,files-count,1", None),
            ("sh: 1: packer: not found", Some("sh: 1: packer: not found")),
        ];
        for (line, wanted) in rows {
            let found = ui_text(line.as_bytes()).map(|text| String::from_utf8(text).unwrap());
            assert_eq!(found.as_deref(), wanted, "{line}");
        }
    }

    #[test]
    fn the_output_disk_is_found_among_the_newly_created_files() {
        let folder = tempfile::tempdir().unwrap();
        let folder = Utf8Path::from_path(folder.path())
            .unwrap()
            .canonicalize_utf8()
            .unwrap();
        let large = vec![1; 2 << 20];
        fs::write(folder.join("web.pkr.hcl"), "").unwrap();
        fs::write(folder.join("base.iso"), &large).unwrap();
        let owner = folder.metadata().unwrap().uid();
        let before = chown_tree(&folder, owner).unwrap();
        assert!(
            find_output_disk(&build(None), &folder, &before)
                .unwrap_err()
                .contains("no file")
        );
        fs::create_dir(folder.join("out")).unwrap();
        fs::write(folder.join("out/web"), &large).unwrap();
        fs::write(folder.join("out/manifest.json"), "{}").unwrap();
        assert_eq!(
            find_output_disk(&build(None), &folder, &before).unwrap(),
            folder.join("out/web")
        );
        fs::write(folder.join("out/second"), &large).unwrap();
        let why = find_output_disk(&build(None), &folder, &before).unwrap_err();
        assert!(why.contains("out/second, out/web"), "{why}");
        assert!(find_output_disk(&build(Some("out/web")), &folder, &before).is_ok());
        assert!(find_output_disk(&build(Some("out/manifest.json")), &folder, &before).is_err());
        let (run, _) = step_command(&build(None), &folder);
        assert_eq!(run.args, ["web.pkr.hcl", "-var", "size=a b"]);
    }
}
