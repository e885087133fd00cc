//! The step of `app` in a sandbox: its files are mounted, and its script installs them.

use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt as _;

use camino::Utf8Path;
use oast_model::pipeline::{RunStep, StepNetwork};
use oast_sandbox::BindMount;

use super::run::StepMounts;
use crate::bake::app::AppLayer;

/// The sandbox path of the files.
const FILES: &str = "/run/oast-app";

/// Writes the layer's files into a new directory, and returns the step's command and mounts.
pub fn prepare_step_command(
    layer: AppLayer,
    folder: &Utf8Path,
) -> io::Result<(RunStep, StepMounts)> {
    // The sandbox's root is another user here, whatever the worker's umask.
    let share = |path: &Utf8Path| fs::set_permissions(path, fs::Permissions::from_mode(0o755));
    fs::create_dir(folder)?;
    share(folder)?;
    for file in &layer.files {
        let path = folder.join(&file.name);
        fs::write(&path, &file.content)?;
        share(&path)?;
    }
    let mounts = StepMounts {
        binds: vec![BindMount::read_only(folder.as_std_path(), FILES)],
        env: vec![("from".to_owned(), FILES.to_owned())],
        ..StepMounts::default()
    };
    let run = RunStep {
        network: StepNetwork::None,
        ..RunStep::new(layer.script)
    };
    Ok((run, mounts))
}
