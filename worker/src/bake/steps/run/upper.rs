//! Prepares a step's upper directory, and completes it after the step.

use std::fs;
use std::io;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::Path;

use camino::{Utf8Path, Utf8PathBuf};
use oast_daemon::task::in_place;
use oast_disk::layer::{LayerNode, LinkedFiles};
use oast_sandbox::{IdMap, SandboxSpec};
use rustix::fs::{XattrFlags, setxattr};

use super::StepCommand;
use crate::bake::steps::view::LayerView;
use crate::runner::{AttemptError, TaskAttempt};

const TMP: &str = "tmp";
/// Maximum number of files that a warning names.
const NAMED_MAX: usize = 5;

/// The upper directory of one try of a step.
pub(super) struct StepUpper {
    path: Utf8PathBuf,
    linked: LinkedFiles,
    /// Its /tmp is the step's own, and no part of the layer.
    has_own_tmp: bool,
}

impl StepUpper {
    /// Fills the empty directory `path`. A /tmp in memory moves there, where it has more room.
    pub fn prepare(
        order: StepCommand<'_>,
        spec: &mut SandboxSpec,
        path: Utf8PathBuf,
        idmap: IdMap,
    ) -> Result<StepUpper, AttemptError> {
        let linked = in_place(|| LinkedFiles::prepare(order.below, &path, idmap.host_base()));
        let linked = linked.map_err(|err| AttemptError::error(&err))?;
        let target = Path::new("/").join(TMP);
        let image_tmp = LayerView(order.below).at(TMP);
        let has_own_tmp = order.run.container.is_none()
            && spec.tmpfs.iter().any(|tmpfs| tmpfs.target == target)
            && image_tmp.is_some_and(|(_, entry)| matches!(entry.node, LayerNode::Folder { .. }))
            && !path.join(TMP).exists();
        if has_own_tmp {
            spec.tmpfs.retain(|tmpfs| tmpfs.target != target);
            create_tmp(&path.join(TMP), idmap)
                .map_err(|err| AttemptError::errored(format!("create {path}/{TMP}: {err}")))?;
        }
        Ok(StepUpper {
            path,
            linked,
            has_own_tmp,
        })
    }

    /// Returns the directory, with only what the step has changed.
    pub fn finish(
        self,
        attempt: &TaskAttempt,
        order: StepCommand<'_>,
    ) -> Result<Utf8PathBuf, AttemptError> {
        let StepUpper {
            path,
            linked,
            has_own_tmp,
        } = self;
        if has_own_tmp {
            // Its files may have names in the image too, which must be their only ones.
            in_place(|| oast_daemon::staging::remove_if_exists(&path.join(TMP)))
                .map_err(|err| AttemptError::errored(format!("remove {path}/{TMP}: {err}")))?;
        }
        let separated = in_place(|| linked.finish()).map_err(|err| AttemptError::error(&err))?;
        if !separated.is_empty() {
            let names: Vec<String> = separated
                .iter()
                .take(NAMED_MAX)
                .map(|name| format!("/{name}"))
                .collect();
            let warning = format!(
                "warning: {} hard-linked files from earlier steps have become separate copies, such as {}; to keep large files linked, change them in the step that links them",
                separated.len(),
                names.join(", ")
            );
            attempt.log.engine(order.label.number, warning);
        }
        Ok(path)
    }
}

/// Creates an empty directory that hides the image's /tmp.
fn create_tmp(path: &Utf8Path, idmap: IdMap) -> io::Result<()> {
    let root = Some(idmap.host_id(0));
    fs::create_dir(path)?;
    setxattr(
        path.as_std_path(),
        "user.overlay.opaque",
        b"y",
        XattrFlags::empty(),
    )?;
    chown(path, root, root)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o1777))
}
