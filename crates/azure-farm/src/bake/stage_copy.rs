//! Brings the results of build stages to a VM.
//!
//! Stages run on the worker, which writes each `copy` step's files into a directory. They travel in
//! the archive of the commit's files, and the VM copies them like those.

use std::io;
use std::path::Path;

use oast_model::pipeline::{CopyFiles, StepAction};
use oast_worker::bake::StageExport;

/// The directory in the archive with the files of stages.
pub(super) const STAGE_FILES: &str = ".oast-stages";

/// The step that the VM runs in place of a `copy` from a stage.
pub(super) fn from_archive(index: usize, copy: &CopyFiles, export: &StageExport) -> StepAction {
    let from = format!("{STAGE_FILES}/{index}/{}", export.source);
    StepAction::Copy(CopyFiles {
        mode: copy.mode,
        owner: copy.owner.clone(),
        ..CopyFiles::new(from, copy.to.as_str())
    })
}

/// Adds a step's files to the archive, and subtracts their size from `left`.
pub(super) fn append_stage_files(
    archive: &mut tar::Builder<Vec<u8>>,
    index: usize,
    export: &StageExport,
    left: &mut u64,
) -> io::Result<()> {
    let folder = export.folder.as_std_path();
    *left = left.checked_sub(size_of_tree(folder)?).ok_or_else(|| {
        let advice =
            "the files exceed the size limit for copying to a VM; copy fewer files, or use \
             `engine: disk`";
        io::Error::new(io::ErrorKind::FileTooLarge, advice)
    })?;
    archive.follow_symlinks(false);
    archive.append_dir_all(format!("{STAGE_FILES}/{index}"), folder)
}

fn size_of_tree(folder: &Path) -> io::Result<u64> {
    let (mut size, mut open) = (0, vec![folder.to_owned()]);
    while let Some(folder) = open.pop() {
        for entry in std::fs::read_dir(folder)? {
            let entry = entry?;
            let metadata = entry.metadata()?;
            match metadata.is_dir() {
                true => open.push(entry.path()),
                false => size += metadata.len(),
            }
        }
    }
    Ok(size)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use camino::Utf8Path;

    use super::*;

    #[test]
    fn the_vm_finds_a_stages_files_where_its_step_looks_for_them() {
        let (made, vm) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let dist = made.path().join("files/dist");
        std::fs::create_dir_all(&dist).unwrap();
        std::fs::write(dist.join("server"), "program").unwrap();
        std::fs::set_permissions(dist.join("server"), PermissionsExt::from_mode(0o755)).unwrap();
        symlink("/nowhere", dist.join("link")).unwrap();
        let export = StageExport {
            folder: Utf8Path::from_path(made.path()).unwrap().to_owned(),
            source: "files/dist".to_owned(),
        };

        let mut archive = tar::Builder::new(Vec::new());
        let too_large = append_stage_files(&mut archive, 2, &export, &mut 6).unwrap_err();
        assert_eq!(too_large.kind(), io::ErrorKind::FileTooLarge);
        append_stage_files(&mut archive, 2, &export, &mut 1000).unwrap();
        let bytes = archive.into_inner().unwrap();
        tar::Archive::new(&bytes[..]).unpack(vm.path()).unwrap();

        let action = from_archive(2, &CopyFiles::new("/src/dist", "/app"), &export);
        let found = vm.path().join(action.sources()[0]);
        let program = std::fs::metadata(found.join("server")).unwrap();
        assert_eq!(
            (program.len(), program.permissions().mode() & 0o777),
            (7, 0o755)
        );
        assert_eq!(
            std::fs::read_link(found.join("link")).unwrap(),
            Path::new("/nowhere")
        );
    }
}
